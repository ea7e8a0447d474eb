"""``RotatingFile`` follows a log file like ``tail -F``, without losing or repeating output.

``tail()`` returns the last lines, and ``read()`` returns the data appended since the previous call. A log
rotation moves old contents to a backup file.
"""

from __future__ import annotations

import os
import random
from collections.abc import Iterator
from pathlib import Path

import pytest

from procguard.guard.cli.follow_logs import BACKUP_WAIT_POLLS_MAX, RotatingFile
from procguard.process.log_position import backup


@pytest.fixture
def log(tmp_path: Path) -> Path:
    return tmp_path / "w.log"


@pytest.fixture
def log_file(log: Path) -> Iterator[RotatingFile]:
    log.write_bytes(b"")
    found = RotatingFile(log)
    yield found
    found.close()


def append(path: Path, content: bytes) -> None:
    with path.open("ab") as file:
        file.write(content)


def copy_to_backup(path: Path, content: bytes) -> None:
    unfinished = path.with_name("unfinished")
    unfinished.write_bytes(content)
    for number in range(8, 0, -1):
        if backup(path, number).exists():
            backup(path, number).rename(backup(path, number + 1))
    unfinished.rename(backup(path, 1))


def cut_all(path: Path) -> None:
    """Simulate a rotation that copies the whole log to a backup and truncates the log."""
    whole = path.read_bytes()
    os.truncate(path, 0)
    copy_to_backup(path, whole)


def cut_front(path: Path, size: int) -> None:
    """Simulate a rotation that removes the first ``size`` bytes of the log and then creates their backup."""
    whole = path.read_bytes()
    with path.open("r+b") as file:
        file.write(whole[size:])
        file.truncate()
    copy_to_backup(path, whole[:size])


# --- the tail


def tail(path: Path, count: int) -> bytes:
    log_file = RotatingFile(path)
    lines = log_file.tail(count)
    log_file.close()
    return lines


@pytest.mark.parametrize(
    ("content", "count", "lines"),
    [
        (b"", 5, b""),
        (b"a\nb\nc\n", 2, b"b\nc\n"),
        (b"a\nb\nc", 2, b"b\nc"),
        (b"a\nb\nc\n", 9, b"a\nb\nc\n"),
        (b"a\nb\n", 0, b""),
        (b"a\n10%\r20%\r30%\nb\n", 2, b"10%\r20%\r30%\nb\n"),
        (b"\n\n\n", 2, b"\n\n"),
    ],
)
def test_tail_returns_the_last_lines(log: Path, content: bytes, count: int, lines: bytes) -> None:
    log.write_bytes(content)
    assert tail(log, count) == lines


def test_tail_returns_the_last_lines_of_a_large_file(log: Path) -> None:
    log.write_bytes(b"".join(b"%06d\n" % number for number in range(100_000)))
    assert tail(log, 20_000) == b"".join(b"%06d\n" % number for number in range(80_000, 100_000))


def test_tail_continues_into_the_backup_after_a_rotation(log: Path) -> None:
    log.write_bytes(b"3\n4\n")
    backup(log, 1).write_bytes(b"0\n1\n2\n")
    assert tail(log, 4) == b"1\n2\n3\n4\n"
    assert tail(log, 1) == b"4\n"


def test_a_path_that_is_not_a_regular_file_has_no_lines(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "fifo")
    for path in (tmp_path, tmp_path / "fifo", tmp_path / "nothing", Path("/dev/zero")):
        assert tail(path, 5) == b""
        log_file = RotatingFile(path)
        assert log_file.read() == b""
        log_file.close()


# --- following


def test_read_returns_appended_data(log: Path, log_file: RotatingFile) -> None:
    assert log_file.read() == b""
    append(log, b"one\n")
    assert log_file.read() == b"one\n"
    assert log_file.read() == b""
    append(log, b"half")
    assert log_file.read() == b"half"


def test_read_after_tail_returns_only_newly_appended_data(log: Path) -> None:
    log.write_bytes(b"old\n" * 100)
    log_file = RotatingFile(log)
    assert log_file.tail(3) == b"old\n" * 3
    append(log, b"new\n")
    assert log_file.read() == b"new\n"
    log_file.close()


def test_a_file_created_later_is_followed(tmp_path: Path) -> None:
    log_file = RotatingFile(tmp_path / "later.log")
    assert log_file.read() == b""
    append(tmp_path / "later.log", b"here\n")
    assert log_file.read() == b"here\n"
    log_file.close()


def test_unread_data_survives_a_copy_and_truncate_rotation(log: Path, log_file: RotatingFile) -> None:
    append(log, b"one\n")
    log_file.read()
    append(log, b"unread\n")
    cut_all(log)
    append(log, b"two\n")
    assert log_file.read() == b"unread\ntwo\n"


def test_truncation_is_detected_after_the_file_grows_past_the_old_offset(
    log: Path, log_file: RotatingFile
) -> None:
    append(log, b"one\n")
    log_file.read()
    cut_all(log)
    append(log, b"two, and more than there was before\n")
    assert log_file.read() == b"two, and more than there was before\n"


@pytest.mark.parametrize("size", [1, 4, 5, 8])
def test_no_output_is_lost_or_repeated_when_rotation_moves_the_start_of_the_log_to_a_backup(
    log: Path, log_file: RotatingFile, size: int
) -> None:
    append(log, b"one\ntwo\n")
    assert log_file.read() == b"one\ntwo\n"
    append(log, b"three\n")
    cut_front(log, size)
    append(log, b"four\n")
    assert log_file.read() == b"three\nfour\n"
    append(log, b"five\n")
    assert log_file.read() == b"five\n"


def test_read_returns_nothing_after_a_rotation_until_the_backup_file_appears(
    log: Path, log_file: RotatingFile
) -> None:
    append(log, b"one\ntwo\n")
    log_file.read()
    append(log, b"three\n")
    cut_front(log, 8)
    copy = backup(log, 1).rename(log.with_name("unfinished"))
    assert log_file.read() == b""
    copy.rename(backup(log, 1))
    assert log_file.read() == b"three\n"


def test_read_resumes_after_truncation_without_a_backup(log: Path, log_file: RotatingFile) -> None:
    append(log, b"one\ntwo\n")
    log_file.read()
    os.truncate(log, 0)
    append(log, b"three\n")
    assert b"".join(log_file.read() for _ in range(BACKUP_WAIT_POLLS_MAX + 1)) == b"three\n"


def test_a_renamed_and_recreated_file_is_followed(log: Path, log_file: RotatingFile) -> None:
    append(log, b"one\n")
    log_file.read()
    append(log, b"two\n")
    log.rename(backup(log, 1))
    log.write_bytes(b"three\n")
    assert log_file.read() + log_file.read() == b"two\nthree\n"


def test_a_removed_and_recreated_file_is_followed(log: Path, log_file: RotatingFile) -> None:
    append(log, b"one\n")
    log_file.read()
    log.unlink()
    assert log_file.read() == b""
    log.write_bytes(b"two\n")
    assert log_file.read() == b"two\n"


@pytest.mark.parametrize("seed", range(20))
def test_each_line_is_read_exactly_once_across_random_rotations(
    log: Path, log_file: RotatingFile, seed: int
) -> None:
    rng = random.Random(seed)
    written, read = b"", b""
    for number in range(300):
        line = b"%d %s\n" % (number, b"x" * rng.randrange(40))
        append(log, line)
        written += line
        if rng.random() < 0.05:
            if rng.random() < 0.5:
                cut_all(log)
            else:
                cut_front(log, rng.randrange(log.stat().st_size) + 1)
            if rng.random() < 0.5:
                read += log_file.read()
        elif rng.random() < 0.3:
            read += log_file.read()
    assert read + log_file.read() == written, f"seed {seed}"
