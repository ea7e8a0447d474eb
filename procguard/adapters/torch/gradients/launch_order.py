"""Chooses the order in which all replicas all-reduce their gradient buckets, like DDP's bucket rebuilding.

The first step of each quorum uses parameter order, and each replica records the order in which its buckets
become ready. Later steps sort the buckets by their average position across the replicas.

A recovering replica does not need to restore the order. Its arrival starts a new quorum, in which all
replicas measure the order again. A replica that misses a commit also causes a new quorum.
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
        self._learned, self._proposed = self._proposed or self._learned, None
