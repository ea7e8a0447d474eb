"""Chooses the order in which all replicas all-reduce their gradient buckets, like DDP's bucket rebuilding.

The first step of each quorum measures when the buckets become ready, and later steps use the average order.
A replica that joins or misses a commit causes a new quorum, so the order needs no healing.
"""

from __future__ import annotations

from collections.abc import Sequence


class LaunchOrder:
    def __init__(self) -> None:
        self._learned: tuple[int, list[int]] | None = None
        self._proposed: tuple[int, list[int]] | None = None

    def begin(self, quorum_id: int, count: int) -> list[int] | None:
        """Start a step's reduction. Return the bucket order, or None if it has yet to be measured."""
        self._proposed = None
        if self._learned is not None and (self._learned[0], len(self._learned[1])) == (quorum_id, count):
            return self._learned[1]
        return None

    def propose(self, quorum_id: int, positions: Sequence[float]) -> None:
        """Record a tentative order. ``positions[i]`` is bucket ``i``'s position, summed over replicas."""
        self._proposed = quorum_id, sorted(range(len(positions)), key=positions.__getitem__)

    def commit(self) -> None:
        """Adopt the tentative order. Call this once the step has committed."""
        self._learned = self._proposed or self._learned
        self._proposed = None
