"""Chooses the order in which all replicas all-reduce their gradient buckets, like DDP's bucket rebuilding.

The first step of each quorum measures when the buckets become ready, and later steps use the average order.
A replica that joins or misses a commit causes a new quorum, so the order needs no healing.

``Reduction`` calls ``begin`` and ``propose``, and ``ddp`` calls ``commit``. The measurement travels with the
gradients, so after a failed step the replicas may not all have the same one.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple


class _Order(NamedTuple):
    quorum_id: int
    buckets: list[int]


class LaunchOrder:
    """The bucket order of one model. A measured order takes effect only once its step has committed."""

    def __init__(self) -> None:
        self._learned: _Order | None = None
        self._proposed: _Order | None = None

    def begin(self, quorum_id: int, count: int) -> list[int] | None:
        """Start a step's reduction. Return the bucket order, or None if it has yet to be measured."""
        self._proposed = None
        learned = self._learned
        if learned is not None and learned.quorum_id == quorum_id and len(learned.buckets) == count:
            return learned.buckets
        return None

    def propose(self, quorum_id: int, positions: Sequence[float]) -> None:
        """Record a tentative order. ``positions[i]`` is bucket ``i``'s position, summed over replicas."""
        self._proposed = _Order(quorum_id, sorted(range(len(positions)), key=positions.__getitem__))

    def commit(self) -> None:
        """Adopt the tentative order. Call this once the step has committed."""
        self._learned = self._proposed or self._learned
        self._proposed = None
