"""The order in which all replicas reduce their buckets.

The first step of a quorum reduces the buckets in parameter order. Meanwhile, each replica records the order
in which its buckets became complete. Each bucket's position in that order is summed over the replicas, and
later steps of the quorum sort the buckets by these sums.

The order never has to be healed or saved, because a replica that joins or misses a commit always causes a new
quorum.
"""

from __future__ import annotations

from collections.abc import Sequence


class LaunchOrder:
    """The order of one model's buckets."""

    def __init__(self) -> None:
        self._learned: tuple[int, list[int]] | None = None
        self._proposed: tuple[int, list[int]] | None = None

    def begin(self, quorum_id: int, count: int) -> list[int] | None:
        """Start a reduction. Return the learned order, or None if this reduction must measure it."""
        self._proposed = None
        if self._learned is not None and (self._learned[0], len(self._learned[1])) == (quorum_id, count):
            return self._learned[1]
        return None

    def propose(self, quorum_id: int, positions: Sequence[float]) -> None:
        """Propose an order, given each bucket's position summed over all replicas."""
        self._proposed = quorum_id, sorted(range(len(positions)), key=positions.__getitem__)

    def commit(self) -> None:
        """Adopt the proposal of a step that has committed."""
        self._learned, self._proposed = self._proposed or self._learned, None
