"""Finds NaN and infinite values in the arrays or tensors that ``Manager.allreduce`` averages."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any


def floating(buffers: Sequence[Any]) -> list[Any]:
    """Return the floating-point buffers."""
    return [buffer for buffer in buffers if "float" in str(getattr(buffer, "dtype", ""))]


def is_finite(buffer: Any) -> bool:
    """Return whether all elements are finite."""
    if hasattr(buffer, "isfinite"):  # a tensor: one pass suffices unless the sum overflows
        return math.isfinite(buffer.sum()) or bool(buffer.isfinite().all())
    return math.isfinite(buffer.max(initial=0)) and math.isfinite(buffer.min(initial=0))


def counter_like(buffer: Any, value: int) -> Any:
    """Return a one-element float32 buffer of the same library, on the same device."""
    if hasattr(buffer, "new_full"):
        return buffer.new_full((1,), value).float()
    return buffer.flat[:0].astype("float32").sum(keepdims=True, initial=value)
