"""Recovers a worker's output after its log file was deleted or renamed, as by ``rm`` or ``logrotate``.

A worker cannot be told to reopen its log, so it keeps writing to the old, *detached* file. This module holds
that file open, and moves its new output to a new file at the configured log path.

``process.log_file`` calls ``mark_attached`` while the file is in place, and ``move_output`` once it is
detached. That also shrinks the old file, which would otherwise grow without limit. The caller passes
``slack_bytes=0`` after the worker's exit, when truncation can lose nothing.
"""

from __future__ import annotations

import contextlib
import logging
import os
import re
from pathlib import Path

from procguard.system.after_fork import close_in_children
from procguard.system.files import is_at_path
from procguard.system.kernel_calls import collapse_range

_log = logging.getLogger(__name__)

BLOCK_BYTES = 4096
COPY_BYTES = 1 << 20
_DETACHED_SUFFIX = r"([.-][\d-]+)?( \(deleted\))?"


class OpenLog:
    """An open descriptor of the file that a worker writes to. Not thread-safe.

    Args:
        path: The configured log path.
        source: The path to open: ``path`` itself, or ``/proc/PID/fd/N``, which works for a detached file too.

    Raises:
        OSError: ``source`` cannot be opened.
    """

    def __init__(self, path: Path, source: Path) -> None:
        self._path = path
        self._fd = os.open(source, os.O_RDWR | os.O_NONBLOCK)
        status = os.fstat(self._fd)
        self.delivered = status.st_size if status.st_nlink else 0
        """The offset of the first byte that still has to be copied to the configured log path."""
        self._size_when_detached: int | None = None
        """The file's size when it was detached, or None while attached.

        A renamed file is never shrunk below this size, so that it keeps its earlier content.
        """
        close_in_children(self)

    @classmethod
    def of_process(cls, path: Path, pid: int, fd: int) -> OpenLog:
        """Open the log of a worker that is already running, even if the file is detached."""
        link = Path(f"/proc/{pid}/fd/{fd}")
        with contextlib.suppress(OSError):
            # Accept "x.log (deleted)" and "x.log.1", but not an unrelated file that the worker redirected to.
            if re.fullmatch(re.escape(os.path.realpath(path)) + _DETACHED_SUFFIX, os.readlink(link)):
                return cls(path, link)
        return cls(path, path)

    @property
    def is_attached(self) -> bool:
        """Whether the configured log path still refers to this file."""
        return is_at_path(self._fd, self._path)

    def mark_attached(self, size: int) -> None:
        """Record that the first ``size`` bytes were visible at the configured path, and need no copy."""
        self.delivered = size
        self._size_when_detached = None

    def move_output(self, slack_bytes: int) -> None:
        """Copy new output from the detached file to the configured log path, and shrink the detached file.

        Shrinking uses ``FALLOC_FL_COLLAPSE_RANGE`` where supported. The fallback, truncation, may lose
        concurrent writes, so it is delayed until the file has grown by more than ``slack_bytes``. If
        ``slack_bytes`` is 0, truncation is used on every file system.
        """
        status = os.fstat(self._fd)
        if self._size_when_detached is None:
            _log.warning("%s was deleted or renamed; new output continues at the same path", self._path)
            self._size_when_detached = self.delivered
        if status.st_size < self.delivered:  # another program truncated the file
            self.delivered = self._size_when_detached = 0
        # A file without links was deleted, so nothing in it needs to be kept.
        keep = self._size_when_detached if status.st_nlink else 0
        self._copy()
        if keep == 0:
            # The kernel collapses only whole blocks, and rejects a range that reaches the end of the file.
            blocks = (self.delivered - 1) // BLOCK_BYTES * BLOCK_BYTES
            if blocks > 0 and collapse_range(self._fd, 0, blocks):
                self.delivered -= blocks
        if os.fstat(self._fd).st_size - keep > slack_bytes:
            self._shrink(keep, must_truncate=slack_bytes == 0)

    def close(self) -> None:
        fd, self._fd = self._fd, -1
        if fd >= 0:
            os.close(fd)

    def _shrink(self, keep: int, *, must_truncate: bool) -> None:
        """Remove the copied output from the detached file, except for its first ``keep`` bytes."""
        start = -(-keep // BLOCK_BYTES) * BLOCK_BYTES
        blocks = (self.delivered - start - 1) // BLOCK_BYTES * BLOCK_BYTES
        if not must_truncate and blocks > 0 and collapse_range(self._fd, start, blocks):
            self.delivered -= blocks
        # If the copy fails, a renamed file is left intact, so that the uncopied output can still be read. A
        # file with no bytes to keep, such as a deleted file, is truncated regardless, which frees its disk
        # space.
        elif self._copy() or keep == 0:
            os.ftruncate(self._fd, keep)
            self.delivered = keep

    def _copy(self) -> bool:
        """Append new output to the configured log path. Return False on errors, such as a full disk."""
        if os.fstat(self._fd).st_size <= self.delivered:
            return True
        try:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            with self._path.open("ab", buffering=0) as target:
                for _ in range(2):  # the second pass copies output that arrived during the first
                    end = os.fstat(self._fd).st_size
                    while self.delivered < end and (chunk := os.pread(self._fd, COPY_BYTES, self.delivered)):
                        self.delivered += target.write(chunk)
        except OSError:
            return False
        return True
