"""Decides which replica heals from which. It uses only the quorum, so all replicas get the same result.

To *heal* is to load the training state from an up-to-date replica, the *source*.

A replica is up to date if it has the greatest ``(step, committed_in)``. The step alone is not enough. Suppose
that replica A commits step 10, while its peers abort step 10 and repeat it in a later quorum. All are then at
step 10, but A has different weights and must heal. ``committed_in``, the quorum of the last commit, shows the
difference.

A replica can opt in to healing after a divergence (see ``divergence``). If the state checksum of such a
replica differs from the majority's, the replica is not up to date, whatever its step.

Healing replicas are spread over the sources. A replica whose steps keep failing rotates to the next source,
because the network path to the previous one may be broken.

One source cannot serve a thousand replicas within a step. Single-rank replicas may still all try at once:
some transfers succeed, and those replicas become sources in the next step. A multi-rank group heals only if
the transfers of all its ranks succeed, which is unlikely when the source is overloaded. Each failed step
therefore lowers the number of groups that may heal at a time, and the other groups wait.

With an asynchronous quorum, a rank can take part in healing only if it has read its own state dict before the
step begins. A rank does so only when it expects healing. A rank that has not read its state dict marks its
quorum request as ``DEFERRED``, and healing waits for the next step.
"""

from __future__ import annotations

from typing import NamedTuple

from procguard.wire.divergence import divergence_among
from procguard.wire.messages import BROKEN_QUORUM, Divergence, Participant, Quorum

HEALERS_MAX, HEALERS_MIN = 64, 4
"""Bounds on the number of groups that may heal from one source in a step.

The limit starts at ``HEALERS_MAX``, the number of connections that a source accepts. Each failed step halves
the limit, down to ``HEALERS_MIN``, the number of transfers that a source runs concurrently.
"""
DEFERRED = "procguard:deferred"
"""Replaces the checkpoint metadata of a rank that can neither send nor load a state in this step."""


class RecoveryPlan(NamedTuple):
    """One replica's part in a quorum. Here a rank is a replica's index among the quorum's participants."""

    replica_rank: int
    replica_world_size: int
    step: int
    """The step that all replicas are at after healing."""
    up_to_date: tuple[int, ...]
    source: int | None
    """The rank to heal from. None if this replica is up to date or must wait for a later step."""
    healers: tuple[int, ...]
    """The ranks that heal from this replica."""
    waiting: tuple[int, ...]
    """The ranks that are behind and heal in a later step."""
    contributors: tuple[int, ...]
    """The ranks that need no healing. Their gradients count while the other ranks heal.

    The same as ``up_to_date``, except that only the first of those ranks contributes if ``initial`` is set.
    """
    initial: bool
    """No step has been committed yet, and all replicas start from one replica's state."""
    divergence: Divergence | None = None
    """Describes the replicas whose states should be identical but differ."""
    is_deferred: bool = False
    """Some replica heals in a later step, because it cannot load a state yet or no source can send one."""

    @property
    def has_healers(self) -> bool:
        """Some replica has to heal, now or later."""
        return len(self.contributors) < self.replica_world_size

    @property
    def is_behind(self) -> bool:
        """This replica has to heal, now or later."""
        return self.replica_rank not in self.contributors


def recovery_plan(quorum: Quorum, replica_id: str, group_rank: int, init_sync: bool) -> RecoveryPlan:
    """Return the plan of ``replica_id``.

    Args:
        group_rank: spreads the ranks of one group over the sources, if there are several.
        init_sync: before the first commit, all replicas load the state of one replica.

    Raises:
        KeyError: ``replica_id`` is not in the quorum.
    """
    participants = quorum.participants
    ranks = {participant.replica_id: rank for rank, participant in enumerate(participants)}
    newest = max(_state_of(participant) for participant in participants)
    divergence = divergence_among(participants)
    wrong = divergence.healing if divergence else ()
    up_to_date = tuple(
        [rank for rank, p in enumerate(participants) if _state_of(p) == newest and p.replica_id not in wrong]
    )
    initial = newest[0] == 0 and init_sync
    contributors = up_to_date[:1] if initial else up_to_date
    behind = sorted({*range(len(participants))} - {*contributors})
    sources = [rank for rank in contributors if behind and _can_heal(participants[rank])]
    ready = [rank for rank in behind if sources and _can_heal(participants[rank])]
    source_of = {
        rank: sources[(nth + group_rank + participants[rank].commit_failures) % len(sources)]
        for nth, rank in enumerate(_admitted_healers(quorum, ready, len(sources)))
    }
    me = ranks[replica_id]
    return RecoveryPlan(
        replica_rank=me,
        replica_world_size=len(participants),
        step=newest[0],
        up_to_date=up_to_date,
        source=source_of.get(me),
        healers=tuple([rank for rank, source in source_of.items() if source == me]),
        waiting=tuple([rank for rank in behind if rank not in source_of]),
        contributors=contributors,
        initial=initial,
        divergence=divergence,
        is_deferred=ready != behind,
    )


def _can_heal(participant: Participant) -> bool:
    return all(rank.checkpoint_metadata != DEFERRED for rank in participant.ranks)


def _admitted_healers(quorum: Quorum, behind: list[int], source_count: int) -> list[int]:
    """Return the ranks that heal in this quorum: all of ``behind``, unless that overloads the sources."""
    participants = quorum.participants
    failures = max([participants[rank].commit_failures % BROKEN_QUORUM for rank in behind], default=0)
    most = source_count * max(HEALERS_MIN, HEALERS_MAX >> min(failures, HEALERS_MAX))
    if participants[0].world_size == 1 or len(behind) <= most:
        return behind
    first = quorum.quorum_id.number * most % len(behind)
    return (behind[first:] + behind[:first])[:most]


def _state_of(participant: Participant) -> tuple[int, int]:
    return participant.step, participant.committed_in
