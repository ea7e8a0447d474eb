"""Recognizes a job that starts over from step 0, and a replica that restarts after its job finished. Pure.

Both look like a deliberate new run with the same job ID. The difference is in the members: a new run includes
a replica that finished the last one, or one that the last run never had.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

REPLICAS_KEPT_MAX = 10_000


class Restart(NamedTuple):
    """How a quorum relates to the job's earlier progress."""

    lost_step: int = 0
    """If not 0, the quorum starts from step 0 although the job had reached this step."""
    is_late: bool = False
    """The job finished at that step without these replicas, so they must not train."""


class Restarts:
    """Remembers how the replicas of one job's current run ended."""

    def __init__(self) -> None:
        self._reached = 0
        self._finished_at: dict[str, int] = {}
        """For each replica that has ended, the step at which it finished, or 0 if it did not finish."""

    def ended(self, replica_id: str, step: int, *, has_finished: bool) -> None:
        """Record a replica's end. ``has_finished``: it left gracefully, without a stop request."""
        self._reached = max(self._reached, step)
        self._finished_at.pop(replica_id, None)
        self._finished_at[replica_id] = step if has_finished else 0
        if len(self._finished_at) > REPLICAS_KEPT_MAX:
            del self._finished_at[next(iter(self._finished_at))]

    @property
    def has_finished(self) -> bool:
        """Whether a replica finished at the job's last known step."""
        return self._reached > 0 and self._reached in self._finished_at.values()

    def assess(self, replica_ids: Collection[str], step: int) -> Restart:
        """Assess a quorum whose most advanced member is at ``step``."""
        if step or not self._reached:
            return Restart()
        missed_end = all(self._finished_at.get(name, self._reached) < self._reached for name in replica_ids)
        return Restart(self._reached, missed_end and self.has_finished)

    def formed(self, step: int) -> None:
        """Record a quorum that trains. One that is behind the job repeats its steps."""
        if step == 0 < self._reached:
            self._finished_at.clear()
        elif step < self._reached:
            self._finished_at = dict.fromkeys(self._finished_at, 0)
        self._reached = step
