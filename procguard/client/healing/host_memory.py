"""Allocates the arrays that a heal receives, within the memory budget of the snapshots.

In a *heal*, a replica downloads a peer's training state, and so briefly holds two copies of it.

An array that exceeds the budget is backed by a temporary file, whose pages the kernel can evict. The whole
state is thus still verified before any of it is loaded. If the disk is full too, the array stays in memory,
because a replica that does not heal can never train.
"""

from __future__ import annotations

import logging
import mmap
import os
import sys
import tempfile
import weakref
from typing import Any

from procguard.client.healing.stream import in_memory
from procguard.env import LOCAL_WORLD_SIZE
from procguard.snapshots.memory import spare_bytes
from procguard.system.kernel_calls import posix_fallocate

GRANT_BYTES = 64 << 20
"""The budget is read again after this many bytes, because other ranks and replicas allocate concurrently."""
FILE_BYTES = 1 << 30
"""Arrays share files of this size, because each mapping keeps a file descriptor open."""
SPILLED_BYTES_MIN = 64 << 10

_log = logging.getLogger(__name__)


class HostMemory:
    """The memory for one fetch. A file is deleted when the last of its arrays is freed."""

    def __init__(self) -> None:
        self._granted_bytes = 0
        self._file: _SpillFile | None = None
        self._has_disk = True

    def place(self, empty: Any) -> tuple[Any, memoryview]:
        """Decide where a new, untouched NumPy array or tensor lives. This is a ``stream.Place`` function.

        Returns ``empty`` or a file-backed replacement, and the memory into which to write its contents.
        """
        if empty.nbytes >= SPILLED_BYTES_MIN and self._has_disk:
            try:
                if not self._fits(empty.nbytes):
                    return self._spill(empty)
            except OSError as error:
                self._has_disk = False
                reason = str(error)  # a stored log record must not keep the state alive through a traceback
                _log.warning("A heal may exceed the memory budget: %s; set TMPDIR to a local disk", reason)
        return in_memory(empty)

    def _fits(self, length: int) -> bool:
        """Take ``length`` bytes from the memory budget, and return whether that was possible."""
        if length > self._granted_bytes:
            ranks = LOCAL_WORLD_SIZE.read(os.environ)
            ranks = ranks if isinstance(ranks, int) else 1
            wanted = max(length, GRANT_BYTES)
            # All ranks of the node heal together, so assume that each needs as much.
            if ranks * wanted > spare_bytes(ranks):
                return False
            self._granted_bytes = wanted
        self._granted_bytes -= length
        return True

    def _spill(self, empty: Any) -> tuple[Any, memoryview]:
        """Do the work of ``place`` for an array that goes into a file."""
        if self._file is None:
            _log.warning("Memory is short, so this heal keeps part of the state in %s", tempfile.gettempdir())
        if self._file is None or self._file.free_bytes < empty.nbytes:
            self._file = _SpillFile(max(FILE_BYTES, empty.nbytes))
        content, target = self._file.take(empty.nbytes)
        if hasattr(empty, "strides"):  # a NumPy array
            return sys.modules["numpy"].ndarray(empty.shape, empty.dtype, content, 0, empty.strides), target
        return sys.modules["torch"].frombuffer(content, dtype=empty.dtype).view(empty.shape), target


class _SpillFile:
    """A file that is filled through a shared mapping, and then used through a private one.

    An optimizer on the CPU keeps the tensors that it loads. Its updates must not be written to the disk.
    """

    def __init__(self, size: int) -> None:
        self._file = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115 - closed with this object
        weakref.finalize(self, self._file.close)
        self._file.truncate(size)
        self._shared = memoryview(mmap.mmap(self._file.fileno(), size, access=mmap.ACCESS_WRITE))
        self._private = memoryview(mmap.mmap(self._file.fileno(), size, access=mmap.ACCESS_COPY))
        self.free_bytes = size

    def take(self, length: int) -> tuple[memoryview, memoryview]:
        """Return the private and the shared view of ``length`` unused bytes, which begin at a page."""
        start = len(self._shared) - self.free_bytes
        posix_fallocate(self._file.fileno(), start, length)  # otherwise a full disk would cause SIGBUS
        padding = -length % mmap.PAGESIZE
        self.free_bytes -= length + padding
        return self._private[start : start + length], self._shared[start : start + length]
