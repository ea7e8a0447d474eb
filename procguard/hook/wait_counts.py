"""Counts how much of its time a rank waits for other ranks, which reveals a straggler.

Under Gloo, the hook's thread samples the main thread, which adds nothing to a step. Under NCCL, the host runs
ahead of its GPU, so only the times that the training session has measured on the device count.

That thread (``hook.monitor``) calls ``sample`` after each ``delay_s``, and ``take`` at the launcher's
request.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from contextlib import suppress

from .flight_recorder import uses_nccl

INTERVAL_S = 0.2
DEVICE_WAITS = "procguard.adapters.torch.model.device_waits"


class WaitCounts:
    """The samples of one worker since the launcher last took them.

    ``has_pending_call`` returns whether a collective is unfinished, or None if that is unknown.
    """

    def __init__(self, has_pending_call: Callable[[], bool | None]) -> None:
        self._has_pending_call = has_pending_call
        self._is_on = False
        self._samples = 0
        self._waiting = 0
        self._taken_s = 0.0
        self._taken_waiting_s = 0.0

    def delay_s(self) -> float:
        """Return the time until the next sample. A fixed time could hit the same phase of every step."""
        return INTERVAL_S * (0.5 + os.urandom(1)[0] / 255) if self._is_on else float("inf")

    def sample(self) -> None:
        if self._is_on and (is_pending := self._has_pending_call()) is not None:
            self._samples += 1
            if is_pending and is_main_thread_parked():  # collectives also overlap with computation
                self._waiting += 1

    def take(self) -> tuple[int, float]:
        """Return and reset the counts of all samples and of those in a wait. The first call starts them."""
        counts = self._samples, self._waiting
        self._is_on = not uses_nccl()
        self._samples = 0
        self._waiting = 0
        return counts if self._is_on else self._take_from_device()

    def _take_from_device(self) -> tuple[int, float]:
        """Return the counts that sampling the device would have given."""
        if (waits := getattr(sys.modules.get(DEVICE_WAITS), "DeviceWaits", None)) is None:
            return 0, 0
        totals = waits.totals
        measured_s = totals.measured_s - self._taken_s
        waiting_s = totals.waiting_s - self._taken_waiting_s
        self._taken_s = totals.measured_s
        self._taken_waiting_s = totals.waiting_s
        samples = round(measured_s / INTERVAL_S)
        return samples, samples * waiting_s / measured_s if samples else 0


def is_main_thread_parked() -> bool:
    """Whether the main thread waits for another thread, as opposed to computing, reading or sleeping."""
    with suppress(OSError), open("/proc/self/wchan", "rb", buffering=0) as file:
        return b"futex" in file.readall()
    return False
