"""``LogFiles``, which opens the log files of worker processes and rotates them, tested with real files.

Rotation moves the content of a log that exceeds its size limit to numbered backup files (``x.log.1`` and so
on). The tail is the most recent output of a worker.
"""

from __future__ import annotations

import errno
import logging
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from procguard.errors import UsageError
from procguard.process import log_file
from procguard.process import log_rotation as output
from procguard.process.log_rotation import (
    CHECK_INTERVAL_S,
    CHECK_INTERVAL_S_MIN,
    LogFiles,
    next_check_s,
)
from procguard.process.manager import ProcessManager
from tests.guard.processes import EventRecorder
from tests.harness.leaks import Leaks
from tests.harness.waiting import until

SIZE_MAX = 64 << 10


@pytest.fixture
def log_files() -> Iterator[LogFiles]:
    running = LogFiles()
    yield running
    running.close()


def write(path: Path, content: bytes) -> None:
    with path.open("ab") as file:
        file.write(content)


def can_collapse(directory: Path) -> bool:
    """Return whether the file system can remove blocks from the front of a file in place."""
    path = directory / "probe"
    write(path, bytes(8192))
    with path.open("r+b") as file:
        return log_file.collapse_front(file.fileno(), 4096)


@pytest.mark.parametrize("collapse", [True, False])
def test_oversized_log_is_rotated_into_the_configured_number_of_backup_files(
    log_files: LogFiles, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, collapse: bool
) -> None:
    """Rotation works whether or not the file system supports ``FALLOC_FL_COLLAPSE_RANGE``."""
    if not collapse:
        monkeypatch.setattr(log_file, "collapse_front", lambda descriptor, size: False)
    path = tmp_path / "x.log"
    os.close(log_files.open(path, bytes_max=SIZE_MAX, backups=2))
    written = b""
    for turn in range(4):
        content = b"".join(b"%d %d\n" % (turn, line) for line in range(12_000))
        write(path, content)
        written += content
        log_files.rotate(1.0)
        kept = [tmp_path / name for name in ("x.log.2", "x.log.1", "x.log")]
        assert written.endswith(b"".join(file.read_bytes() for file in kept if file.exists()))
        assert path.stat().st_size <= 4096
    assert sorted(file.name for file in tmp_path.glob("[!.]*")) == ["x.log", "x.log.1", "x.log.2"]


def test_rotation_with_zero_backups_discards_the_oldest_content(log_files: LogFiles, tmp_path: Path) -> None:
    path = tmp_path / "x.log"
    os.close(log_files.open(path, bytes_max=SIZE_MAX, backups=0))
    write(path, bytes(SIZE_MAX) + b"the end")
    log_files.rotate(1.0)
    assert list(tmp_path.glob("[!.]*")) == [path]
    assert path.stat().st_size < 4096 + len(b"the end")


def test_the_tail_includes_the_backup_file_but_not_the_output_of_an_earlier_run(
    log_files: LogFiles, tmp_path: Path
) -> None:
    path = tmp_path / "x.log"
    write(path, b"an earlier run's\n")
    os.close(log_files.open(path, bytes_max=SIZE_MAX, backups=1))
    assert log_files.tail(path, 100) == b""
    content = b"".join(b"%d\n" % line for line in range(20_000))
    write(path, content)
    assert log_files.tail(path, 1 << 20) == content
    log_files.rotate(1.0)
    assert log_files.tail(path, 1 << 20) == content
    assert log_files.tail(path, 50_000) == content[-50_000:]


def test_rotation_of_a_fast_writing_worker_keeps_its_output(
    manager: ProcessManager, event_recorder: EventRecorder, tmp_path: Path
) -> None:
    lines = 300_000
    config = {"command": ["seq", str(lines)], "log_rotation": {"max_bytes": 200_000, "backups": 1000}}
    manager.register_worker_config("w0", config)
    manager.start_worker("w0")
    log = manager.state_dir / "logs" / "w0.log"
    event_recorder.end_of("w0")
    until(lambda: log.stat().st_size <= 200_000 and not log.with_name("w0.log.tmp").exists(), "the rotation")
    backups = sorted(log.parent.glob("w0.log.[0-9]*"), key=lambda path: -int(path.suffix[1:]))
    assert backups
    content = b"".join(path.read_bytes() for path in (*backups, log))
    if can_collapse(tmp_path):
        assert content.split() == [b"%d" % line for line in range(1, lines + 1)]
    else:
        assert content.endswith(b"%d\n" % lines)


def test_rotation_loses_no_line_while_another_process_writes_rapidly(
    log_files: LogFiles, tmp_path: Path
) -> None:
    if not can_collapse(tmp_path):
        pytest.skip("this file system cannot take a range out of a file")
    path = tmp_path / "x.log"
    descriptor = log_files.open(path, bytes_max=SIZE_MAX, backups=1000)
    flood = subprocess.Popen(["seq", "200000"], stdout=descriptor)
    os.close(descriptor)
    while flood.poll() is None:
        log_files.rotate(0.01)
    backups = sorted(tmp_path.glob("x.log.[0-9]*"), key=lambda file: -int(file.suffix[1:]))
    content = b"".join(file.read_bytes() for file in (*backups, path))
    assert content.split() == [b"%d" % line for line in range(1, 200_001)]


def test_full_disk_drops_backups_and_still_enforces_the_size_limit(
    log_files: LogFiles, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def no_space(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    path = tmp_path / "x.log"
    os.close(log_files.open(path, bytes_max=SIZE_MAX, backups=2))
    (tmp_path / "x.log.1").write_text("old")
    (tmp_path / "x.log.2").write_text("older")
    write(path, bytes(2 * SIZE_MAX))
    monkeypatch.setattr(log_file, "copy", no_space)
    with caplog.at_level(logging.ERROR):
        log_files.rotate(1.0)
        write(path, bytes(2 * SIZE_MAX))
        log_files.rotate(1.0)
    assert path.stat().st_size <= 4096
    assert not (tmp_path / "x.log.2").exists()
    assert not (tmp_path / "x.log.tmp").exists()
    (message,) = [record.getMessage() for record in caplog.records]
    assert "could not be rotated (No space left on device)" in message


def test_output_is_discarded_if_a_full_disk_prevents_creating_the_log(
    log_files: LogFiles, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def no_space(path: Path) -> int:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(output, "open_for_appending", no_space)
    descriptor = log_files.open(tmp_path / "x.log", bytes_max=SIZE_MAX, backups=2)
    assert os.path.samestat(os.fstat(descriptor), os.stat(os.devnull))
    os.close(descriptor)
    assert "no space" in caplog.text


def test_dev_null_is_not_rotated_and_a_fifo_without_a_reader_is_rejected(
    log_files: LogFiles, tmp_path: Path
) -> None:
    os.close(log_files.open(Path(os.devnull), bytes_max=4096, backups=1))
    assert log_files.rotate(1.0) == CHECK_INTERVAL_S
    os.mkfifo(tmp_path / "fifo")
    with pytest.raises(UsageError, match=r"log_file: .* cannot be written"):
        log_files.open(tmp_path / "fifo", bytes_max=4096, backups=1)


def test_fast_growing_log_shortens_the_interval_between_size_checks(
    log_files: LogFiles, tmp_path: Path
) -> None:
    path = tmp_path / "x.log"
    os.close(log_files.open(path, bytes_max=SIZE_MAX, backups=0))
    write(path, bytes(4 * SIZE_MAX))
    assert log_files.rotate(1.0) == pytest.approx(0.25, rel=0.1)


def test_deleted_log_file_does_not_break_rotation_and_has_an_empty_tail(
    log_files: LogFiles, tmp_path: Path
) -> None:
    path = tmp_path / "x.log"
    os.close(log_files.open(path, bytes_max=4096, backups=1))
    path.unlink()
    assert log_files.rotate(1.0) == CHECK_INTERVAL_S
    assert log_files.tail(path, 100) == b""


def test_next_size_check_is_scheduled_from_the_growth_rate_and_size_limit_of_the_log() -> None:
    assert next_check_s(0, 0, 1.0, 1000) == CHECK_INTERVAL_S
    assert next_check_s(100, 10, 1.0, 1000) == CHECK_INTERVAL_S
    assert next_check_s(600, 800, 1.0, 1000) == 0.5
    assert next_check_s(5000, 800, 1.0, 1000) == CHECK_INTERVAL_S_MIN
    assert next_check_s(100, 10, 0.0, 1000) == CHECK_INTERVAL_S


def test_close_stops_the_rotation_thread(tmp_path: Path) -> None:
    leaks = Leaks()
    log_files = LogFiles()
    os.close(log_files.open(tmp_path / "x.log", bytes_max=4096, backups=1))
    assert len(leaks.threads()) == 1
    log_files.close()
    assert not leaks.threads()
