"""Measures the peak of each worker's anonymous memory, for which snapshots must leave room.

The kernel records only the peak of all resident pages. That includes mapped weight files, which the ranks
share and the kernel can drop. The launcher takes the samples, because it sees a worker from its start.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress

from procguard.containment.parts import SNAPSHOTS
from procguard.snapshots.memory import anonymous_bytes, peak_file
from procguard.system.threads import start_thread

PAUSE_S_MIN = 0.05
PAUSE_S_MAX = 10.0
PAUSE_FRACTION = 0.01
"""Samples become rarer with time, because memory peaks while a model loads and in the first steps."""
GROWTH_BYTES_MIN = 1 << 20
"""A write costs far more than a sample, and a training process often grows by a few pages."""


class MemoryPeaks:
    """Keeps each worker's peak in a file next to the server's socket, whose path ``socket_path`` returns."""

    def __init__(self, pids: Callable[[], Iterable[int]], socket_path: Callable[[], str]) -> None:
        self._pids = pids
        self._socket_path = socket_path
        self._peaks: dict[tuple[str, int], int] = {}
        """The stored peaks, by socket path and process ID."""
        self._began_at = time.monotonic()
        self._is_closed = False
        self._wakeup = threading.Event()
        self._thread = start_thread("procguard-memory", self._run)

    def expect_growth(self) -> None:
        """Sample frequently again. Call when workers start, and when they begin to train."""
        self._began_at = time.monotonic()
        self._wakeup.set()

    def close(self) -> None:
        self._is_closed = True
        self._wakeup.set()
        self._thread.join(PAUSE_S_MAX)

    def _run(self) -> None:
        while not self._is_closed:
            if socket_path := self._socket_path():
                self._sample({(socket_path, pid) for pid in self._pids()})
            pause_s = PAUSE_FRACTION * (time.monotonic() - self._began_at)
            self._wakeup.wait(min(max(pause_s, PAUSE_S_MIN), PAUSE_S_MAX))
            self._wakeup.clear()

    @SNAPSHOTS.function()
    def _sample(self, workers: set[tuple[str, int]]) -> None:
        for socket_path, pid in self._peaks.keys() - workers:
            del self._peaks[socket_path, pid]
            with suppress(OSError):
                peak_file(socket_path, pid).unlink()
        for socket_path, pid in workers:
            with suppress(OSError):  # the worker has exited, or will use the kernel's peak
                used = anonymous_bytes(pid)
                if used - self._peaks.get((socket_path, pid), 0) >= GROWTH_BYTES_MIN:
                    file = peak_file(socket_path, pid)
                    temporary = file.with_suffix(".new")
                    temporary.write_text(str(used))
                    temporary.replace(file)
                    self._peaks[socket_path, pid] = used
