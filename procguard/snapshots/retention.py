"""Decides which checkpoints are kept. Pure.

Besides the newest ones, these are the *milestones* that ``keep_every`` requests, the last checkpoint before
gradient outliers began, and the last one before the weights became NaN. ``scan`` finds NaN while a checkpoint
is written.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

_EXPONENTS = {
    "float16": (2, 0x7C00),
    "bfloat16": (2, 0x7F80),
    "float32": (4, 0x7F80),
    "float64": (8, 0x7FF0),
    "complex64": (4, 0x7F80),
    "complex128": (8, 0x7FF0),
}
"""The size of a number, and the bits of its last two bytes that are all set in NaN and in infinities."""
_HAS_BITS = {
    mask: bytes(byte & mask == mask for byte in range(256))
    for _, bits in _EXPONENTS.values()
    for mask in divmod(bits, 256)
}
"""For each mask, a table for ``bytes.translate`` that gives 1 for the bytes that have all of its bits."""


class Merits(NamedTuple):
    """The reasons to keep a checkpoint that is not among the newest."""

    is_milestone: bool
    non_finite: float
    """How many of the model's tensors hold NaN or an infinity. Infinite for a damaged checkpoint."""
    published_at: float = 0.0


def expired(
    steps: Sequence[int], keep: int, merits: Callable[[int], Merits], trusted_until: int = -1
) -> list[int]:
    """Return the steps to delete. ``steps`` are in descending order.

    The newest checkpoint with the fewest non-finite tensors stays. That number need not be 0, because a mask
    may always be infinite. ``trusted_until`` is the step at which gradient outliers began, or -1.
    """
    if len(steps) <= keep:
        return []
    healthiest = steps[0]
    if merits(healthiest).non_finite:
        healthiest = min(steps, key=lambda step: merits(step).non_finite)
    kept = healthiest, next((step for step in steps if step <= trusted_until), None)
    return [step for step in steps[keep:] if step not in kept and not merits(step).is_milestone]


def is_milestone(step: int, every: int, steps: Iterable[int], merits: Callable[[int], Merits]) -> bool:
    """Whether ``step`` is the first checkpoint at or after a multiple of ``every``, which is 0 for none."""
    if not 0 < every <= step:
        return False
    return not any(merits(earlier).is_milestone for earlier in steps if step - step % every <= earlier < step)


def is_timed_milestone(
    now: float, every_s: float, steps: Iterable[int], merits: Callable[[int], Merits]
) -> bool:
    """Whether a checkpoint is the first since the Unix time passed a multiple of ``every_s`` (0: never).

    Fixed periods do not drift, and need no timer that outlives a restart. ``steps`` are in descending order.
    """
    if not every_s:
        return False
    latest = next((earlier for earlier in map(merits, steps) if earlier.is_milestone), None)
    return latest is None or latest.published_at // every_s != now // every_s


def scan(
    pieces: Iterable[bytes | memoryview], dtype: str, on_non_finite: Callable[[], object]
) -> Iterator[bytes | memoryview]:
    """Pass on the bytes of a tensor, in pieces of whole numbers, and report NaN and infinities."""
    for piece in pieces:
        if dtype in _EXPONENTS and not _is_finite(bytes(piece), *_EXPONENTS[dtype]):
            on_non_finite()
        yield piece


def _is_finite(data: bytes, size: int, bits: int) -> bool:
    """Return whether no number of ``size`` bytes has all of the exponent ``bits`` set.

    The launcher has no NumPy. A slice and a search of ``bytes`` avoid a loop in Python.
    """
    high_mask, low_mask = divmod(bits, 256)
    high = data[size - 1 :: size]
    if not any(byte in high for byte in range(high_mask, 256) if byte & high_mask == high_mask):
        return True
    high = high.translate(_HAS_BITS[high_mask])
    low = data[size - 2 :: size].translate(_HAS_BITS[low_mask])
    return not int.from_bytes(high, "little") & int.from_bytes(low, "little")
