"""Log files for worker stdout and stderr, rotated by size.

A worker appends directly to its file (O_APPEND) instead of writing to a pipe. The guard therefore does no
work per write, and cannot block the worker. Logging also continues if the guard is killed. However, rotation
cannot rename the file, because the worker keeps it open. Instead, ``log_file`` copies the oldest part to
``x.log.1`` and removes it in place.

Rotation has its own thread, so that copying tens of megabytes does not delay failure detection. It checks
sizes every second, or more often if a file grows quickly. On a full disk it logs an error, deletes old
backups, and discards rotated output. Workers keep running.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Callable
from pathlib import Path

from procguard.errors import UsageError
from procguard.process.log_file import LogFile
from procguard.process.log_offsets import LogPart
from procguard.process.log_position import size_of
from procguard.process.output.forwarder import Forwarder
from procguard.system.files import is_disk_full, is_stream, open_for_appending

_log = logging.getLogger(__name__)

CHECK_INTERVAL_S = 1.0
CHECK_INTERVAL_S_MIN = 0.05
REPORT_INTERVAL_S = 60.0
JOIN_TIMEOUT_S = 10.0


class LogFiles:
    """The log files of all workers, and the rotation thread, which starts with the first file.

    Thread-safe. Opening a file does not wait for a rotation, but ``tail``, ``read`` and ``close`` do.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._files: dict[Path, LogFile] = {}
        self._lock = threading.Lock()
        self._closing = threading.Event()
        self._thread: threading.Thread | None = None
        self._next_report_at: dict[str, float] = {}
        self._forwarders: dict[Path, Forwarder] = {}
        self.full_directories: tuple[Path, ...] = ()
        """Log directories whose disk was full at the last check."""

    def open(self, path: Path, *, bytes_max: int, backups: int) -> int:
        """Open a file for a worker's next process (a new *run*) to append to, and start rotating the file.

        The caller closes the returned descriptor.

        Raises:
            UsageError: The file cannot be written.
        """
        try:
            descriptor = open_for_appending(path)
        except OSError as error:
            if error.errno in _NO_SPACE:
                self._report(str(path), f"{path}: no space left; discarding the worker's output")
                return os.open(os.devnull, os.O_WRONLY | os.O_CLOEXEC)
            raise UsageError(
                f"log_file: {str(path)!r} cannot be written ({error.strerror}); specify a writable file"
            ) from None
        if not is_stream(path):
            self.add(path, bytes_max=bytes_max, backups=backups, descriptor=descriptor)
        return descriptor

    def add(
        self,
        path: Path,
        *,
        bytes_max: int,
        backups: int,
        descriptor: int | None = None,
        writer: tuple[int, int] | None = None,
    ) -> None:
        """Start rotating a file.

        Args:
            descriptor: The descriptor that a newly started worker will write to. If given, the file's
                existing content belongs to earlier runs of the worker.
            writer: The PID of an adopted worker, and its descriptor for this file.
        """
        file = self._file(path)
        file.begin_run(descriptor, writer)
        file.bytes_max, file.backups = bytes_max, backups
        with self._lock:
            if self._thread is None:
                self._thread = threading.Thread(target=self._run, name="procguard-output", daemon=True)
                self._thread.start()

    def forward(self, path: Path, destination: Path | None) -> None:
        """Copy the file's new output to a stream from now on. None stops forwarding."""
        with self._lock:
            if destination is not None and destination not in self._forwarders:
                self._forwarders[destination] = Forwarder(destination)
            forwarders = dict(self._forwarders)
        for stream, forwarder in forwarders.items():
            if stream == destination:
                forwarder.add(path, self._file(path).read)
            else:
                forwarder.remove(path)

    def end_run(self, path: Path) -> None:
        """Record that the worker that wrote to the file has exited."""
        if file := self._files.get(path):
            file.end_run()

    def remove(self, path: Path) -> None:
        """Stop managing a file that is no longer written to."""
        self.end_run(path)
        self.forward(path, None)
        with self._lock:
            self._files.pop(path, None)

    def tail(self, path: Path, bytes_max: int, *, wait: bool = True) -> bytes:
        """Return up to ``bytes_max`` of the last retained bytes of the current run's output.

        During a rotation, ``wait=False`` returns no bytes instead of blocking.
        """
        return self._file(path).tail(bytes_max, wait=wait)

    def read(self, path: Path, offset: int | None, bytes_max: int) -> LogPart:
        """Read from ``offset``, skipping discarded bytes. With ``offset=None``, read the end of the log."""
        return self._file(path).read(offset, bytes_max)

    def advance(self, path: Path, offset: int) -> None:
        """If the log ends before ``offset``, assume it was recreated and number its bytes from ``offset``."""
        self._file(path).advance(offset)

    def close(self) -> None:
        """Stop the rotation thread, release the files, and flush the forwarders."""
        self._closing.set()
        if self._thread is not None:
            self._thread.join(JOIN_TIMEOUT_S)
        for path in list(self._files):
            self.end_run(path)
        for forwarder in self._forwarders.values():
            forwarder.close()

    def rotate(self, elapsed_s: float) -> float:
        """Rotate oversized files, and return the seconds until the next check.

        ``elapsed_s`` is the time since the previous check.
        """
        with self._lock:
            files = list(self._files.values())
        pause_s = CHECK_INTERVAL_S
        for file in files:
            if file.bytes_max is None:
                continue
            file.settle()
            size = size_of(file.path)
            grown = size - file.size_seen
            if size > file.bytes_max:
                self._rotate_file(file)
                size = size_of(file.path)
            pause_s = min(pause_s, next_check_s(size, grown, elapsed_s, file.bytes_max))
            file.size_seen = size
        self._check_free_space({file.path.parent for file in files})
        return pause_s

    def _file(self, path: Path) -> LogFile:
        with self._lock:
            return self._files.setdefault(path, LogFile(path))

    def _run(self) -> None:
        pause_s, checked_at = CHECK_INTERVAL_S, self._clock()
        while not self._closing.wait(pause_s):
            now = self._clock()
            try:
                pause_s = self.rotate(now - checked_at)
            except Exception:  # noqa: BLE001 - log the bug and keep rotating
                _log.exception("Internal error while rotating log files; please report this bug")
                pause_s = CHECK_INTERVAL_S
            checked_at = now

    def _rotate_file(self, file: LogFile) -> None:
        try:
            try:
                file.cut_front(keep=file.backups > 0)
            except OSError as error:
                self._report(
                    str(file.path),
                    f"{file.path}: could not be rotated ({error.strerror}); discarding its oldest output",
                )
                file.drop_unfinished_backup()
                if error.errno in _NO_SPACE:
                    file.drop_oldest_backup()
                file.cut_front(keep=False)
        except OSError as error:
            self._report(str(file.path), f"{file.path}: cannot enforce the size limit: {error.strerror}")

    def _check_free_space(self, folders: set[Path]) -> None:
        self.full_directories = tuple(sorted(filter(is_disk_full, folders)))
        for folder in self.full_directories:
            self._report(f"space {folder}", f"{folder}: the disk is full; worker output may be lost")

    def _report(self, about: str, text: str) -> None:
        """Log an error at most once per minute for each ``about`` key."""
        now = self._clock()
        if now >= self._next_report_at.get(about, now):
            self._next_report_at[about] = now + REPORT_INTERVAL_S
            _log.error("%s", text)


def next_check_s(size: int, grown: int, elapsed_s: float, bytes_max: int) -> float:
    """Return the seconds until a file's next size check, based on how fast it approaches ``bytes_max``."""
    if grown <= 0 or elapsed_s <= 0:
        return CHECK_INTERVAL_S
    room_s = max(0, bytes_max - size) / (grown / elapsed_s)
    return min(CHECK_INTERVAL_S, max(CHECK_INTERVAL_S_MIN, room_s))


_NO_SPACE = {28, 122}  # ENOSPC, EDQUOT
