"""Computes the number of optimizer steps in a ``fit``, for ``Trainer.estimated_stepping_batches``."""

from __future__ import annotations

from collections.abc import Sequence
from math import inf


def count_steps(sizes: Sequence[tuple[int, int]], epochs: int, max_steps_per_epoch: float = inf) -> int:
    """Return the number of optimizer steps needed to train for ``epochs`` epochs.

    A step may span an epoch boundary. For example, 2 epochs of 10 samples at 4 samples per step take 5 steps,
    not 6.

    Args:
        sizes: ``(samples per epoch, samples per step)`` for each training loader.
    """
    steps = 0
    for epoch in range(1, epochs + 1):
        end = max(-(-epoch * samples // step_size) for samples, step_size in sizes)
        steps += int(min(max(1, end - steps), max_steps_per_epoch))
    return steps
