"""``Tee`` follows the workers' log files and copies each line to the console, with a per-worker prefix."""

from __future__ import annotations

import os
import select
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from procguard.agent.workers.output import LINE_BYTES_MAX, Sink, Tee
from tests.harness.waiting import DEADLINE_S

MORE_THAN_A_PIPE_HOLDS = b"x" * (1 << 18) + b"\n"


@pytest.fixture
def tee() -> Iterator[Tee]:
    made = Tee()
    yield made
    made.close()


def console_output(tee: Tee, path: Path, *parts: bytes, filters: tuple[bytes, ...] = ()) -> bytes:
    """Write ``parts`` to a followed file and return the console output."""
    path.write_bytes(b"")
    console = path.with_suffix(".console")
    fd = os.open(console, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
    try:
        tee.follow(path, "[w0]:", [Sink(fd, filters)])
        with path.open("ab", buffering=0) as file:
            for part in parts:
                file.write(part)
        tee.flush_and_close_files()
    finally:
        os.close(fd)
    return console.read_bytes()


def test_partial_writes_are_joined_into_whole_lines(tee: Tee, tmp_path: Path) -> None:
    assert (
        console_output(tee, tmp_path / "a", b"on", b"e\ntwo\nthr", b"ee")
        == b"[w0]:one\n[w0]:two\n[w0]:three\n"
    )


def test_each_update_of_a_progress_bar_is_shown_on_its_own_line(tee: Tee, tmp_path: Path) -> None:
    assert console_output(tee, tmp_path / "a", b"10%\r20%\r\n") == b"[w0]:10%\n[w0]:20%\n"


def test_a_line_longer_than_the_line_length_limit_is_split_without_losing_bytes(
    tee: Tee, tmp_path: Path
) -> None:
    text = b"x" * (3 * LINE_BYTES_MAX)
    lines = [line.removeprefix(b"[w0]:") for line in console_output(tee, tmp_path / "a", text).splitlines()]
    assert max(map(len, lines)) < 2 * LINE_BYTES_MAX, "the limit can be exceeded by less than one read"
    assert b"".join(lines) == text


def test_only_lines_that_match_a_filter_are_copied_and_the_prefix_is_not_searched(
    tee: Tee, tmp_path: Path
) -> None:
    found = console_output(tee, tmp_path / "a", b"loss 1\nw0\nstep\n", filters=(b"loss", b"step", b"[w0]"))
    assert found == b"[w0]:loss 1\n[w0]:step\n"


def test_writing_to_a_closed_console_marks_it_closed_without_raising(tee: Tee, tmp_path: Path) -> None:
    path = tmp_path / "a"
    path.write_bytes(b"x\n")
    reading, writing = os.pipe()
    os.close(reading)
    sink = Sink(writing)
    tee.follow(path, "", [sink])
    tee.flush_and_close_files()
    os.close(writing)
    assert sink.is_broken


def test_a_blocked_console_does_not_block_switching_log_files_and_no_output_is_lost(
    tee: Tee, tmp_path: Path
) -> None:
    before, after = tmp_path / "before", tmp_path / "after"
    before.write_bytes(MORE_THAN_A_PIPE_HOLDS)
    after.write_bytes(b"started again\n")
    reading, writing = os.pipe()
    tee.follow(before, "", [Sink(writing)])
    assert select.select([reading], [], [], DEADLINE_S)[0], "the tee thread must fill the pipe and block"

    def restart() -> None:
        assert not tee.flush_and_close_files(timeout_s=0.0)
        tee.follow(after, "", [Sink(writing)])

    agent = threading.Thread(target=restart, daemon=True)
    agent.start()
    agent.join(DEADLINE_S)
    assert not agent.is_alive()
    with os.fdopen(reading, "rb") as console:
        assert console.readline() == MORE_THAN_A_PIPE_HOLDS
        assert console.readline() == b"started again\n"
        assert tee.flush_and_close_files()
    os.close(writing)


def test_a_nonblocking_console_receives_all_output(tee: Tee, tmp_path: Path) -> None:
    path = tmp_path / "a"
    path.write_bytes(MORE_THAN_A_PIPE_HOLDS)
    reading, writing = os.pipe()
    os.set_blocking(writing, False)
    tee.follow(path, "", [Sink(writing)])

    def flush_and_close() -> None:
        tee.flush_and_close_files(DEADLINE_S)
        os.close(writing)

    threading.Thread(target=flush_and_close, daemon=True).start()
    with os.fdopen(reading, "rb") as console:
        assert console.read() == MORE_THAN_A_PIPE_HOLDS


def test_the_latest_update_of_a_progress_bar_is_shown_immediately_and_only_once(
    tee: Tee, tmp_path: Path
) -> None:
    path = tmp_path / "a"
    reading, writing = os.pipe()
    with path.open("wb", buffering=0) as file:
        tee.follow(path, "", [Sink(writing)])
        for written, expected in ((b"\r1/2", b"1/2\n"), (b"\r2/2", b"2/2\n"), (b"\ndone\n", b"done\n")):
            file.write(written)
            assert select.select([reading], [], [], DEADLINE_S)[0]
            assert os.read(reading, 100) == expected
    tee.flush_and_close_files()
    os.close(reading)
    os.close(writing)
