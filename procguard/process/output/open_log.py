"""The file that a running worker writes to, tracked by descriptor because its path can change.

A worker cannot be made to reopen its output. After ``rm`` or ``logrotate`` it keeps writing to the deleted or
renamed file, which is called *detached* here. This module moves new output from the detached file to the
configured path.
"""

from __future__ import annotations

import contextlib
import logging
import os
import re
from pathlib import Path

from procguard.system.after_fork import own
from procguard.system.files import is_at_path
from procguard.system.kernel_calls import collapse_range

_log = logging.getLogger(__name__)

BLOCK_BYTES = 4096
COPY_BYTES = 1 << 20
_DETACHED_SUFFIX = r"([.-][\d-]+)?( \(deleted\))?"


class OpenLog:
    """A descriptor for the file that a worker writes to. Not thread-safe.

    Args:
        path: The configured location of the log.
        source: A path that currently opens the worker's file.

    Raises:
        OSError: ``source`` cannot be opened.
    """

    def __init__(self, path: Path, source: Path) -> None:
        self._path = path
        self._fd = os.open(source, os.O_RDWR | os.O_NONBLOCK)
        status = os.fstat(self._fd)
        self.delivered = status.st_size if status.st_nlink else 0
        """The position up to which the file's content has reached the configured path."""
        self._archived: int | None = None
        """The file's size when it was detached, or None. A renamed file is never shrunk below this size."""
        own(self)

    @classmethod
    def of_process(cls, path: Path, pid: int, fd: int) -> OpenLog:
        """Find the log of an adopted worker, even if it was detached while no guard was running."""
        link = Path(f"/proc/{pid}/fd/{fd}")
        with contextlib.suppress(OSError):
            # Matches "x.log (deleted)" and "x.log.1", but not a file that the worker opened itself.
            if re.fullmatch(re.escape(os.path.realpath(path)) + _DETACHED_SUFFIX, os.readlink(link)):
                return cls(path, link)
        return cls(path, path)

    @property
    def is_attached(self) -> bool:
        """Whether the configured path still names this file."""
        return is_at_path(self._fd, self._path)

    def mark_attached(self, size: int) -> None:
        """Record that the file was seen at the configured path with this size."""
        self.delivered, self._archived = size, None

    def move_output(self, slack_bytes: int) -> None:
        """Append new output to the configured path, and shrink the detached file.

        Args:
            slack_bytes: How much new output may accumulate in the detached file before it is shrunk. Some
                file systems can shrink a file only by truncating it, which may lose output.
        """
        status = os.fstat(self._fd)
        if self._archived is None:
            _log.warning("%s was deleted or renamed; new output continues at the same path", self._path)
            self._archived = self.delivered
        if status.st_size < self.delivered:  # truncated by another program
            self.delivered = self._archived = 0
        keep = self._archived if status.st_nlink else 0
        self._copy()
        if keep == 0:
            blocks = (self.delivered - 1) // BLOCK_BYTES * BLOCK_BYTES
            if blocks > 0 and collapse_range(self._fd, 0, blocks):
                self.delivered -= blocks
        if os.fstat(self._fd).st_size - keep > slack_bytes:
            self._shrink(keep, is_final=slack_bytes == 0)

    def close(self) -> None:
        """Release the descriptor."""
        fd, self._fd = self._fd, -1
        if fd >= 0:
            os.close(fd)

    def _shrink(self, keep: int, *, is_final: bool) -> None:
        start = -(-keep // BLOCK_BYTES) * BLOCK_BYTES
        blocks = (self.delivered - start - 1) // BLOCK_BYTES * BLOCK_BYTES
        if not is_final and blocks > 0 and collapse_range(self._fd, start, blocks):
            self.delivered -= blocks
        elif self._copy() or keep == 0:  # do not truncate a renamed file if its output was not copied
            os.ftruncate(self._fd, keep)
            self.delivered = keep

    def _copy(self) -> bool:
        """Append new output to the configured path. Return False if that fails, as on a full disk."""
        if os.fstat(self._fd).st_size <= self.delivered:
            return True
        try:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            with self._path.open("ab", buffering=0) as target:
                for _ in range(2):  # the second pass takes what was written during the first
                    end = os.fstat(self._fd).st_size
                    while self.delivered < end and (chunk := os.pread(self._fd, COPY_BYTES, self.delivered)):
                        self.delivered += target.write(chunk)
        except OSError:
            return False
        return True
