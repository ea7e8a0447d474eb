"""Finds the GPUs that this process uses, without initializing any other."""

from __future__ import annotations

import sys
from typing import Any


def initialized_cuda() -> Any:
    """Return ``torch.cuda`` if this process has initialized it, and otherwise None."""
    cuda: Any = getattr(sys.modules.get("torch"), "cuda", None)
    return cuda if cuda is not None and cuda.is_initialized() else None


def devices_with_context() -> list[int]:
    """Return the GPUs that this process has used. The query itself creates no context."""
    if (cuda := initialized_cuda()) is None:
        return []
    return list(filter(sys.modules["torch"]._C._cuda_hasPrimaryContext, range(cuda.device_count())))


def used_device() -> int | None:
    """Return this thread's GPU if the process has used it, or else one that it has used.

    A script that only calls ``model.to(rank)`` leaves even its main thread on GPU 0.
    """
    if not (devices := devices_with_context()):
        return None
    current: int = initialized_cuda().current_device()
    return current if current in devices else devices[0]
