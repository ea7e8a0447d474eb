"""Copies workers' log files to a stream, such as stdout, a named pipe or a terminal.

Workers write only to their log files, so a slow or missing reader never blocks them. The forwarded offset is
saved next to each log, so that forwarding resumes there after the supervisor restarts.
"""

from __future__ import annotations

import contextlib
import logging
import os
import threading
import time
from collections.abc import Callable
from pathlib import Path

from procguard.process.log_offsets import LogPart
from procguard.process.output.follower import LogFollower
from procguard.system.files import is_at_path, open_for_appending, write_some

_log = logging.getLogger(__name__)

POLL_INTERVAL_S = 0.1
CHUNK_BYTES = 64 << 10
PARTIAL_LINE_S = 1.0
"""How long an unfinished line is held back, so that lines from different workers do not interleave."""
STALL_S = 1.0
"""``close`` gives up once the destination has accepted no data for this long."""
CLOSE_TIMEOUT_S = 10.0

ReadLog = Callable[[int | None, int], LogPart]
"""``read(offset, max_bytes)`` returns a range of a log, or its tail if ``offset`` is None."""


class _Source:
    """One log and how much of it has been forwarded."""

    def __init__(self, path: Path, read: ReadLog) -> None:
        self.path = path
        self.read = read
        self.end: int | None = None
        """The offset at which forwarding stops. Set when the log is removed from the forwarder."""
        self.offset_file = path.with_name(f".{path.name}.forwarded")
        self.follower = LogFollower(path, self._read_up_to_end, CHUNK_BYTES, hold_s=PARTIAL_LINE_S)
        self.unwritten = b""
        """Output that has been read from the log, but not yet written to the destination."""
        self.follower.offset = read(None, 0).end
        with contextlib.suppress(OSError, ValueError):
            self.follower.offset = min(self.follower.offset, int(self.offset_file.read_text()))
        self.advance(0)

    def _read_up_to_end(self, offset: int, size: int) -> LogPart:
        end = self.end
        return self.read(offset, size if end is None else min(size, max(0, end - offset)))

    def advance(self, count: int) -> None:
        """Record that ``count`` more bytes were written, and save the offset."""
        self.unwritten = self.unwritten[count:]
        offset = self.follower.offset - len(self.unwritten)
        with (
            contextlib.suppress(OSError),
            open(os.open(self.offset_file, os.O_WRONLY | os.O_CREAT, 0o644), "w") as file,
        ):
            file.write(f"{offset:20d}")  # a fixed-width overwrite succeeds even on a full disk


class Forwarder:
    """Forwards any number of logs to one destination from a background thread. Thread-safe."""

    def __init__(self, destination: Path) -> None:
        self._destination = destination
        self._fd: int | None = None
        self._failing = False
        self._bytes_written = 0
        self._lock = threading.Lock()
        self._sources: dict[Path, _Source] = {}
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._run, name="procguard-forward", daemon=True)
        self._thread.start()

    def add(self, path: Path, read: ReadLog) -> None:
        """Start forwarding a log from its saved offset, or from its current end if no offset was saved."""
        with self._lock:
            if source := self._sources.get(path):
                source.read = read
                source.end = None
            else:
                self._sources[path] = _Source(path, read)

    def remove(self, path: Path) -> None:
        """Stop forwarding a log once its current contents have been forwarded."""
        with self._lock:
            if (source := self._sources.get(path)) and source.end is None:
                source.end = source.read(None, 0).end

    def close(self) -> None:
        """Flush the remaining output and stop. Waits for about ``CLOSE_TIMEOUT_S`` at most."""
        self._closing.set()
        written = -1
        deadline = time.monotonic() + CLOSE_TIMEOUT_S
        while written != self._bytes_written and time.monotonic() < deadline:
            written = self._bytes_written
            self._thread.join(STALL_S)

    def _run(self) -> None:
        while True:
            closing = self._closing.is_set()
            written = self._bytes_written
            try:
                for source in list(self._sources.values()):
                    self._forward(source, flush=closing)
            except OSError as error:
                if not self._failing:
                    _log.warning(
                        "Cannot write to log_file %s (%s); retrying", self._destination, error.strerror
                    )
                self._failing = True
                if self._fd is not None and not is_at_path(self._fd, self._destination):
                    self._disconnect()  # the named pipe was deleted or replaced, so reopen it
            if written == self._bytes_written:
                if closing:
                    break
                self._closing.wait(POLL_INTERVAL_S)
        self._disconnect()

    def _forward(self, source: _Source, *, flush: bool) -> None:
        source.unwritten = source.unwritten or source.follower.poll(flush=flush or source.end is not None)
        while source.unwritten:
            if self._fd is None:
                self._fd = open_for_appending(self._destination, create=False)
            count = write_some(self._fd, source.unwritten)
            source.advance(count)
            self._bytes_written = self._bytes_written + count
            self._failing = False
        with self._lock:
            if source.end is not None and source.follower.offset >= source.end:
                del self._sources[source.path]
                source.offset_file.unlink(missing_ok=True)

    def _disconnect(self) -> None:
        fd, self._fd = self._fd, None
        if fd is not None:
            os.close(fd)
