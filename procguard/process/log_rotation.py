"""Size-based rotation of the workers' stdout and stderr files.

Workers append directly to their files instead of writing to a pipe, so their logging keeps working if the
supervisor hangs or is killed. Because a worker keeps its file open, the file is rotated in place rather than
renamed; see ``log_file``.

Rotation runs on its own thread, so that large copies do not delay failure detection. It checks a file again
when that is expected to reach its limit, and at least once per second. If the disk is full, old output is
discarded and the workers keep running.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from pathlib import Path

from procguard.errors import UsageError
from procguard.process.log_file import LogFile
from procguard.process.log_offsets import LogPart
from procguard.process.log_position import size_of
from procguard.process.output.forwarder import Forwarder
from procguard.system.files import is_disk_full, is_stream, open_for_appending
from procguard.system.threads import report_background_error

_log = logging.getLogger(__name__)

CHECK_INTERVAL_S = 1.0
CHECK_INTERVAL_S_MIN = 0.05
REPORT_INTERVAL_S = 60.0
JOIN_TIMEOUT_S = 10.0


class LogFiles:
    """Manages the log files of all workers.

    Thread-safe. ``tail``, ``read`` and ``close`` block during a rotation, but ``open`` does not.
    """

    def __init__(self) -> None:
        self._files: dict[Path, LogFile] = {}
        self._lock = threading.Lock()
        self._closing = threading.Event()
        self._thread: threading.Thread | None = None
        self._next_report_at: dict[str, float] = {}
        self._forwarders: dict[Path, Forwarder] = {}
        self.full_directories: tuple[Path, ...] = ()
        """Log directories whose disk was full at the last check."""

    def open(self, path: Path, *, bytes_max: int, backups: int) -> int:
        """Open a log file for a worker that is about to start, and begin rotating it.

        The caller must close the returned file descriptor.

        Raises:
            UsageError: The file cannot be written.
        """
        try:
            descriptor = open_for_appending(path)
        except OSError as error:
            if error.errno in _NO_SPACE:
                self._log_throttled(str(path), f"{path}: no space left; discarding the worker's output")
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
            descriptor: For a new worker process, the file descriptor that it will write to.
            writer: For a worker that is already running, its ``(pid, fd)`` for this file.
        """
        file = self._file(path)
        # A *run* is one process's output. ``tail`` omits what the file held before a new process.
        file.begin_run(descriptor, writer)
        file.bytes_max = bytes_max
        file.backups = backups
        with self._lock:
            if self._thread is None:
                self._thread = threading.Thread(target=self._run, name="procguard-output", daemon=True)
                self._thread.start()

    def forward(self, path: Path, destination: Path | None) -> None:
        """Tee the file's new output to ``destination``, such as ``/dev/stdout``. None turns this off."""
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
        """Call this when the worker that writes to ``path`` has exited."""
        if file := self._files.get(path):
            file.end_run()

    def remove(self, path: Path) -> None:
        self.end_run(path)
        self.forward(path, None)
        with self._lock:
            self._files.pop(path, None)

    def tail(self, path: Path, bytes_max: int, *, wait: bool = True) -> bytes:
        """Return up to ``bytes_max`` bytes from the end of the output since the worker last started.

        With ``wait=False``, return ``b""`` instead of blocking on a rotation.
        """
        return self._file(path).tail(bytes_max, wait=wait)

    def read(self, path: Path, offset: int | None, bytes_max: int) -> LogPart:
        """Read from ``offset``, counted from the first byte ever written. None reads the end of the log."""
        return self._file(path).read(offset, bytes_max)

    def advance(self, path: Path, offset: int) -> None:
        """Keep offsets monotonic after the log was deleted and recreated. See ``LogFile.advance``."""
        self._file(path).advance(offset)

    def close(self) -> None:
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
            if file.bytes_max is None:  # it was read or forwarded, but not passed to ``add``
                continue
            file.reconcile()  # finishes an interrupted rotation, and detects other programs' changes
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
        pause_s = CHECK_INTERVAL_S
        checked_at = time.monotonic()
        while not self._closing.wait(pause_s):
            now = time.monotonic()
            try:
                pause_s = self.rotate(now - checked_at)
            except Exception as error:  # noqa: BLE001 - log the bug and keep rotating
                report_background_error(error)
                _log.exception("Internal error while rotating log files; please report this bug")
                pause_s = CHECK_INTERVAL_S
            checked_at = now

    def _rotate_file(self, file: LogFile) -> None:
        try:
            try:
                file.cut_front(keep=file.backups > 0)
            except OSError as error:
                self._log_throttled(
                    str(file.path),
                    f"{file.path}: could not be rotated ({error.strerror}); discarding its oldest output",
                )
                file.drop_unfinished_backup()
                if error.errno in _NO_SPACE:
                    file.drop_oldest_backup()
                file.cut_front(keep=False)
        except OSError as error:
            self._log_throttled(
                str(file.path), f"{file.path}: cannot enforce the size limit: {error.strerror}"
            )

    def _check_free_space(self, folders: set[Path]) -> None:
        self.full_directories = tuple(sorted(filter(is_disk_full, folders)))
        for folder in self.full_directories:
            self._log_throttled(f"space {folder}", f"{folder}: the disk is full; worker output may be lost")

    def _log_throttled(self, about: str, text: str) -> None:
        """Log ``text`` as an error, at most once per minute for each ``about`` key."""
        now = time.monotonic()
        if now >= self._next_report_at.get(about, now):
            self._next_report_at[about] = now + REPORT_INTERVAL_S
            _log.error("%s", text)


def next_check_s(size: int, grown: int, elapsed_s: float, bytes_max: int) -> float:
    """Return the delay until the next size check of a file that grew by ``grown`` bytes in ``elapsed_s``."""
    if grown <= 0 or elapsed_s <= 0:
        return CHECK_INTERVAL_S
    room_s = max(0, bytes_max - size) / (grown / elapsed_s)
    return min(CHECK_INTERVAL_S, max(CHECK_INTERVAL_S_MIN, room_s))


_NO_SPACE = {28, 122}  # ENOSPC, EDQUOT
