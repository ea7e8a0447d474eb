"""Finds out whether this rank's GPU waits for its peers, or is still running the rank's own kernels."""

from __future__ import annotations

import sys
from contextlib import suppress
from typing import TYPE_CHECKING

from ..wait_counts import DEVICE_WAITS

if TYPE_CHECKING:
    from procguard.system.cuda import threads
else:
    from ..cuda import threads


def awaits_gradients() -> bool:
    """Whether the GPU has finished a backward pass of DDP, whose all-reduces have not completed.

    Unlike the flight recorder, this needs no support from the NCCL backend.
    """
    waits = getattr(sys.modules.get(DEVICE_WAITS), "DeviceWaits", None)
    if waits is not None and (passes := waits.passes.copy()):
        with suppress(RuntimeError), threads.on_device(passes[0].computed.device):  # the GPU may have a fault
            return any(backward.computed.query() and not backward.reduced.query() for backward in passes)
    return False
