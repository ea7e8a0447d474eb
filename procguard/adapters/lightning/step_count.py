"""Counts the optimizer steps of a ``fit``, for ``Trainer.estimated_stepping_batches``, without I/O."""

from __future__ import annotations

from collections.abc import Sequence
from math import inf


def count_steps(sizes: Sequence[tuple[int, int]], epochs: int, per_epoch: float = inf) -> int:
    """Return the steps until the last epoch ends.

    A step may span two epochs, so the count is rounded up once for the whole job and not per epoch.

    Args:
        sizes: a pair (samples per epoch, samples per step) for each training loader.
        per_epoch: the most steps that an epoch may take.
    """
    steps = 0
    for epoch in range(1, epochs + 1):
        end = max(-(-epoch * samples // step_size) for samples, step_size in sizes)
        steps += int(min(max(1, end - steps), per_epoch))
    return steps
