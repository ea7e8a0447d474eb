"""Stores the output of a remote worker on the machine of the guard (the process supervisor).

The files rotate like those of a local worker: ``x.log``, ``x.log.1`` and so on. An *offset* is a byte
position in the worker's entire output, across rotations. Offsets remain valid even if the guard is killed in
the middle of a rotation.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from math import inf
from pathlib import Path

from procguard.process.log_offsets import LogPart
from procguard.process.log_position import (
    Position,
    Stage,
    keep_as_backup,
    read_part,
    read_position,
    size_of,
    write_position,
)
from procguard.system.files import opened

_log = logging.getLogger(__name__)

ERROR_LOG_INTERVAL_S = 60.0


class LogCopy:
    """A rotating log file. Thread-safe; use one instance per file. Write errors are logged, not raised.

    Args:
        bytes_max: the size above which the file is rotated.
    """

    def __init__(self, path: Path, bytes_max: int, backups: int) -> None:
        self._path = path
        self._bytes_max = bytes_max
        self._backups = backups
        self._lock = threading.Lock()
        self._suppress_errors_until = -inf
        self._position = read_position(path)
        try:
            self._finish_rotation()
        except OSError as error:
            self._log_error(error)

    @property
    def end(self) -> int:
        """The offset just past the last stored byte."""
        with self._lock:
            return self._end()

    def append(self, offset: int, content: bytes) -> int:
        """Append ``content``, which starts at ``offset``, and return the new end offset.

        Bytes that are already stored are skipped. If ``offset`` is past the end, some output was lost, and
        ``read`` no longer returns the data from before that gap. If the disk is full, the end offset does not
        advance.
        """
        with self._lock:
            try:
                self._append(offset, content)
            except OSError as error:
                self._log_error(error)
            return self._end()

    def read(self, offset: int | None, bytes_max: int) -> LogPart:
        """Read up to ``bytes_max`` bytes from ``offset``, or the tail of the log if ``offset`` is None.

        If the data at ``offset`` is no longer available, start at the next available byte.
        """
        with self._lock:
            return read_part(self._path, self._position, offset, bytes_max)

    def _end(self) -> int:
        return self._position.start + size_of(self._path)

    def _append(self, offset: int, content: bytes) -> None:
        self._path.parent.mkdir(parents=True, exist_ok=True)
        self._finish_rotation()
        new = memoryview(content)[max(0, self._end() - offset) :]
        if offset > self._end():
            # Shift the file's start so that it ends at ``offset``, and make ``offset`` the lowest readable
            # byte.
            self._save_position(Position(offset - size_of(self._path), offset))
        if new:
            with opened(self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT) as descriptor:
                while new:
                    new = new[os.write(descriptor, new) :]
        if size_of(self._path) > self._bytes_max:
            # Record the rotation and the file's size first, so that a restarted guard can finish it.
            self._save_position(self._position._replace(stage=Stage.MOVING, cut=size_of(self._path)))
            self._finish_rotation()

    def _finish_rotation(self) -> None:
        """Complete any pending rotation. Call this before writing to the log file."""
        if self._position.stage is not Stage.MOVING:
            return
        if self._backups:
            keep_as_backup(self._path, self._path, self._backups)
        else:
            self._path.unlink(missing_ok=True)
        after = self._position.after_cut(self._position.cut, kept=bool(self._backups))
        self._save_position(after._replace(stage=Stage.IDLE))

    def _save_position(self, position: Position) -> None:
        write_position(self._path, position)
        self._position = position

    def _log_error(self, error: OSError) -> None:
        now = time.monotonic()
        if now >= self._suppress_errors_until:
            self._suppress_errors_until = now + ERROR_LOG_INTERVAL_S
            _log.error("%s: cannot save remote worker output (%s)", self._path, error.strerror)
