"""Finds NaN and infinite values in the arrays or tensors that ``Manager.allreduce`` averages."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any


def floating(buffers: Sequence[Any]) -> list[Any]:
    """Return the floating-point buffers."""
    return [buffer for buffer in buffers if "float" in str(getattr(buffer, "dtype", ""))]


def is_finite(buffer: Any) -> bool:
    """Return whether all elements are finite. One pass suffices unless their sum is not."""
    if hasattr(buffer, "isfinite"):
        return math.isfinite(buffer.sum()) or bool(buffer.isfinite().all())
    import numpy as np  # the caller has it, and other trainers need not load it

    with np.errstate(all="ignore"):
        return math.isfinite(np.vdot(buffer, buffer)) or bool(np.isfinite(buffer).all())


def counter_like(buffer: Any, value: int) -> Any:
    """Return a one-element float32 buffer of the same library, on the same device."""
    if hasattr(buffer, "new_full"):
        return buffer.new_full((1,), value).float()
    import numpy as np

    return np.full(1, value, np.float32)
