"""Reading a worker's log by offset across rotations, external changes and simulated crashes.

An offset is a position in all the output ever written to a log, including output that was rotated out. A log
copy (``LogCopy``) is the supervisor's local copy of a remote worker's log.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from procguard.guard.remote.log_copy import LogCopy
from procguard.process import log_file, log_position
from procguard.process.log_file import LogFile
from procguard.process.log_offsets import LogPart
from procguard.process.manager import ProcessManager
from tests.harness.waiting import until

ALL = 1 << 30
CALLS_PER_ROTATION = 60
"""Upper bound on the number of system calls in one rotation."""


class Killed(BaseException):
    """Simulates SIGKILL."""


class KilledOs:
    """A proxy for ``os`` that raises Killed after a given number of calls."""

    def __init__(self, calls_left: int) -> None:
        self.calls_left = calls_left

    def __getattr__(self, name: str) -> Any:
        value = getattr(os, name)
        return self.counted(value) if callable(value) and name != "close" else value

    def counted(self, call: Callable[..., Any]) -> Callable[..., Any]:
        def count(*arguments: Any, **options: Any) -> Any:
            if self.calls_left <= 0:
                raise Killed
            self.calls_left -= 1
            return call(*arguments, **options)

        return count


@contextmanager
def killed_after(calls: int, *, collapse: bool = True) -> Iterator[None]:
    """Abort the block after ``calls`` system calls, leaving the files as they are."""
    system = KilledOs(calls)
    cut = log_file.collapse_front if collapse else lambda descriptor, size: False
    with (
        patch.object(log_file, "os", system),
        patch.object(log_position, "os", system),
        patch.object(log_file, "collapse_front", system.counted(cut)),
        patch.object(Path, "rename", system.counted(Path.rename)),
        patch.object(Path, "unlink", system.counted(Path.unlink)),
        suppress(Killed),
    ):
        yield


def lines(first: int, count: int) -> bytes:
    return b"".join(b"%09d\n" % line for line in range(first, first + count))


def append(path: Path, content: bytes) -> None:
    with path.open("ab") as file:
        file.write(content)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "x.log"


def test_offsets_stay_valid_across_rotations(path: Path) -> None:
    log = LogFile(path)
    log.backups = 2
    written = b""
    for turn in range(5):
        append(path, lines(turn * 1000, 1000))
        written += lines(turn * 1000, 1000)
        log.cut_front(keep=True)
        part = log.read(0, ALL)
        assert part.end == len(written)
        assert part.content == written[part.offset :]
        assert log.read(None, 100) == LogPart(len(written) - 100, written[-100:], len(written))
        assert log.read(len(written) - 7000, 10).content == written[-7000:-6990]
        assert log.read(ALL, 10) == LogPart(len(written), b"", len(written))
    assert part.offset > 0


def test_offsets_stay_valid_if_a_rotation_discards_output_instead_of_keeping_a_backup(path: Path) -> None:
    log = LogFile(path)
    log.backups = 2
    for first, keep in ((0, True), (1000, False), (2000, True)):
        append(path, lines(first, 1000))
        log.cut_front(keep=keep)
    part = log.read(0, ALL)
    assert part == LogPart(part.offset, lines(0, 3000)[part.offset :], 30_000)
    assert part.offset >= 10_000


@pytest.mark.parametrize("external_change", ["truncated", "removed"])
def test_offsets_continue_after_external_truncation_or_removal(path: Path, external_change: str) -> None:
    log = LogFile(path)
    append(path, lines(0, 100))
    assert log.read(0, ALL).end == 1000
    path.write_bytes(b"") if external_change == "truncated" else path.unlink()
    append(path, b"new")
    assert log.read(500, ALL) == LogPart(1000, b"new", 1003)
    assert LogFile(path).read(0, ALL) == LogPart(1000, b"new", 1003)


def test_advance_renumbers_a_log_to_start_at_the_given_offset_only_if_it_ends_before_it(path: Path) -> None:
    append(path, b"new")
    log = LogFile(path)
    log.advance(3)
    assert log.read(0, ALL).end == 3
    log.advance(5000)
    assert log.read(0, ALL) == LogPart(5000, b"new", 5003)


@pytest.mark.parametrize(
    "content", [b"", b"{", b"[1]", b'["a", 0, "idle", "", 0]', b'[-1, 0, "idle", "", 0]']
)
def test_a_log_is_read_from_offset_zero_if_the_file_that_stores_its_offsets_is_corrupt(
    path: Path, content: bytes
) -> None:
    append(path, b"text")
    log_position.position_file(path).write_bytes(content)
    assert LogFile(path).read(0, ALL) == LogPart(0, b"text", 4)


@pytest.mark.parametrize("keep", [True, False])
@pytest.mark.parametrize("collapse", [True, False])
@pytest.mark.parametrize("repeated", [True, False], ids=["repeated content", "distinct lines"])
def test_log_stays_consistent_if_a_rotation_is_killed_between_any_two_system_calls(
    tmp_path: Path, keep: bool, collapse: bool, repeated: bool
) -> None:
    """A new reader gets the correct bytes at the correct offsets after the interrupted rotation.

    ``keep`` selects whether the rotation makes a backup. ``collapse`` selects whether it may cut the front
    off the file with ``FALLOC_FL_COLLAPSE_RANGE``. ``repeated`` fills the log with identical bytes.
    """
    for calls in range(CALLS_PER_ROTATION):
        path = tmp_path / f"{calls}.log"
        written = b"x" * 50_000 if repeated else lines(0, 5000)
        append(path, written[:20_000])
        log = LogFile(path)
        log.backups = 3
        log.cut_front(keep=True)
        append(path, written[20_000:40_000])
        with killed_after(calls, collapse=collapse):
            log.cut_front(keep=keep)
        append(path, written[40_000:])
        later = LogFile(path)
        later.backups = 3
        part = later.read(0, ALL)
        assert (calls, part.end) == (calls, len(written))
        assert part.content == written[part.offset :]
        assert part.offset == 0 or not keep


operations = st.lists(
    st.tuples(st.integers(0, 30_000), st.integers(0, 2 * CALLS_PER_ROTATION), st.booleans()), max_size=6
)


@settings(max_examples=40, deadline=None)
@given(operations)
def test_no_output_is_lost_if_several_rotations_are_interrupted_by_a_kill(
    operations: list[tuple[int, int, bool]],
) -> None:
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory, "x.log")
        written = b""
        for size, calls, collapse in operations:
            content = lines(len(written) // 10, size // 10)
            append(path, content)
            written += content
            log = LogFile(path)
            log.backups = 10
            with killed_after(calls, collapse=collapse):
                log.cut_front(keep=True)
        log = LogFile(path)
        log.backups = 10
        assert log.read(0, ALL) == LogPart(0, written, len(written))


@settings(max_examples=100, deadline=None)
@given(st.lists(st.tuples(st.integers(-3000, 3000), st.integers(0, 9000), st.integers(0, 60)), max_size=12))
@pytest.mark.slow
def test_log_copy_has_no_gaps_or_duplicates_after_a_kill_at_any_point(
    operations: list[tuple[int, int, int]],
) -> None:
    source = lines(0, 20_000)
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory, "logs", "x.log")
        kept_from = 0
        for shift, size, calls in operations:
            before = LogCopy(path, 4096, 100).end
            offset = max(0, before + shift)
            with killed_after(calls):
                LogCopy(path, 4096, 100).append(offset, source[offset : offset + size])
            copy = LogCopy(path, 4096, 100)
            assert before <= copy.end <= max(before, offset + size)
            if copy.end > before and offset > before:
                kept_from = offset
            part = copy.read(0, ALL)
            assert part == LogPart(kept_from, source[kept_from : copy.end], copy.end)
            assert copy.read(None, 10).content == source[max(kept_from, copy.end - 10) : copy.end]


def test_log_copy_without_backups_keeps_only_the_newest_output(path: Path) -> None:
    copy = LogCopy(path, 4096, 0)
    assert copy.append(0, lines(0, 1000)) == 10_000
    assert copy.append(9_990, lines(999, 2)) == 10_010
    assert copy.read(0, ALL) == LogPart(10_000, lines(1000, 1), 10_010)


def test_a_log_copy_that_cannot_be_written_logs_the_error_only_once(
    path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    path.parent.joinpath("file").touch()
    copy = LogCopy(path.parent / "file" / "x.log", 4096, 1)
    assert copy.append(0, b"text") == copy.append(0, b"text") == 0
    (message,) = [record.getMessage() for record in caplog.records]
    assert "(File exists)" in message or "(Not a directory)" in message


def test_offsets_continue_across_the_restarts_of_a_worker(manager: ProcessManager) -> None:
    manager.register_worker_config("w0", {"command": ["echo", "hello"]})
    assert manager.read_log("w0", "stdout") == LogPart(0, b"", 0)
    for _ in range(2):
        manager.start_worker("w0")
        until(lambda: manager.get_worker_status("w0").pid is None, "the worker exits")
    manager.advance_log("w0", "stderr", 100)
    assert manager.read_log("w0", "stderr").end == 100
    assert manager.read_log("w0", "stdout", 3) == LogPart(3, b"lo\nhello\n", 12)
