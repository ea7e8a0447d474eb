"""Samples how much of its time the main thread waits for other ranks, which reveals a straggler.

The samples are taken on the hook's thread, so they add nothing to a step and never synchronize a device.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection
from contextlib import suppress

INTERVAL_S = 0.2


class WaitCounts:
    """``pending_backends`` returns the backends with an unfinished collective, or None if that is unknown."""

    def __init__(self, pending_backends: Callable[[], Collection[str] | None]) -> None:
        self._pending_backends = pending_backends
        self._is_on = False
        self._samples = self._waiting = 0

    def delay_s(self) -> float:
        """Return the time until the next sample. A fixed time could hit the same phase of every step."""
        return INTERVAL_S * (0.5 + os.urandom(1)[0] / 255) if self._is_on else float("inf")

    def sample(self) -> None:
        if self._is_on and (backends := self._pending_backends()) is not None:
            self._samples += 1
            # Gloo's collectives overlap with computation on the host. A wait for a GPU spins.
            self._waiting += "nccl" in backends or (bool(backends) and is_main_thread_parked())

    def take(self) -> tuple[int, int]:
        """Return and reset the counts of all samples and of those in a wait. The first call starts them."""
        counts = self._samples, self._waiting
        self._is_on = True
        self._samples = 0
        self._waiting = 0
        return counts


def is_main_thread_parked() -> bool:
    """Whether the main thread waits for another thread, as opposed to computing, reading or sleeping."""
    with suppress(OSError), open("/proc/self/wchan", "rb", buffering=0) as file:
        return b"futex" in file.readall()
    return False
