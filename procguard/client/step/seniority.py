"""Decides which members of a quorum give way when their collectives or settings disagree. No I/O.

A and B have trained for a day, and C restarts from an edited script. All three see the mismatch, but only C
must exit, because A and B hold the job's state. The state cannot tell them apart, since C may have healed or
resumed. Each member therefore reports the quorum in which its process first committed a step.

An earlier release does not report that. With such a member, all count as equally senior.
"""

from __future__ import annotations

from math import inf

from procguard.client.step.description import first_commit_of
from procguard.client.step.heal_plan import RecoveryPlan
from procguard.wire.messages import Participant, Quorum


class Seniority:
    """The order in which the members of a quorum began to train, as seen by the owner of ``plan``."""

    def __init__(self, quorum: Quorum, plan: RecoveryPlan) -> None:
        self._members = quorum.participants
        self._up_to_date = frozenset(plan.up_to_date)
        reported = [first_commit_of(member) for member in self._members]
        is_known = None not in reported
        self._since = [quorum_id if is_known and quorum_id else inf for quorum_id in reported]
        self._own = self._since[plan.replica_rank]

    @property
    def has_junior(self) -> bool:
        """Whether another member began to train later than this replica, or has yet to begin."""
        return self._own < max(self._since)

    @property
    def has_joining_peer(self) -> bool:
        """Whether this replica has committed a step, and another member has not."""
        return self.has_junior and inf in self._since

    @property
    def has_trained_member(self) -> bool:
        return min(self._since) < inf

    @property
    def is_joining_step(self) -> bool:
        """Whether some members have committed a step, and others have not. All members agree on this."""
        return self.has_trained_member and inf in self._since

    @property
    def reference(self) -> Participant:
        """The member whose model, data and settings are the job's."""

        def precedence(rank: int) -> tuple[bool, bool, float]:
            is_joining = self._since[rank] == inf
            return is_joining, rank not in self._up_to_date, self._since[rank]

        return self._members[min(range(len(self._members)), key=precedence)]
