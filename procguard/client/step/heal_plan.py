"""Assigns each outdated replica a source to heal from.

Every replica derives the same plan from the quorum.

To *heal* is to load the training state from an up-to-date replica, the *source*. A replica is up to date if
it has the greatest ``(step, committed_in)``, where ``committed_in`` is the ID of the quorum in which it last
committed. The step alone is not enough. Suppose that only replica A commits step 10, and its peers redo that
step in a later quorum. All replicas are then at step 10, but A has different weights. Optionally, a replica
also heals if its state checksum differs from the majority's.

Healing replicas are spread evenly over the sources. A replica moves to the next source after each failed
step, in case the network path to the previous one is broken. A replica whose state differs from the
majority's is *outvoted*, and is a source only if no other replica is up to date.

Healing is throttled for multi-rank replicas. Such a replica recovers only if the transfers to all of its
ranks succeed. An overloaded source could drop one transfer to each replica, and then no replica would
recover. Single-rank replicas need no throttling: some transfers succeed, and those replicas become sources in
the next step.
"""

from __future__ import annotations

from typing import NamedTuple

from procguard.wire.divergence import divergence_among, outvoted_among
from procguard.wire.messages import BROKEN_QUORUM_MULTIPLIER, Divergence, Participant, Quorum

DESTINATIONS_MAX = 64
DESTINATIONS_MIN = 4
"""Bounds on the number of multi-rank replicas that may heal from one source in a step.

The limit starts at ``DESTINATIONS_MAX``, the number of connections that a source accepts. Each failed step
halves the limit, down to ``DESTINATIONS_MIN``, the number of transfers that a source runs concurrently.
"""
DEFERRED = "procguard:deferred"
"""Sent in place of checkpoint metadata by a rank that takes no part in healing during this step.

With an asynchronous quorum, healing overlaps with training. To send or receive state, a rank needs a snapshot
of its state from before the step. A rank that did not expect any healing has no snapshot.
"""


class RecoveryPlan(NamedTuple):
    """One replica's role in healing. Replicas are identified by their index in ``Quorum.participants``."""

    replica_rank: int
    replica_world_size: int
    step: int
    """The step that all replicas are at after healing."""
    up_to_date: tuple[int, ...]
    source: int | None
    """The replica to heal from. None if this replica is up to date or must wait for a later step."""
    destinations: tuple[int, ...]
    """The replicas that heal from this replica."""
    waiting: tuple[int, ...]
    """The replicas that are behind and will heal in a later step."""
    contributors: tuple[int, ...]
    """The replicas that need no heal: all of ``up_to_date``, or just the first if ``is_initial_sync``.

    Normally, their gradients are those that count. ``machine`` adjusts that for a synchronous quorum, for
    spares and for replicas that abstain.
    """
    is_initial_sync: bool
    """Whether no step has been committed yet, and all replicas must first load one replica's state."""
    divergence: Divergence | None = None
    """The replicas whose state checksums unexpectedly differ, if any."""
    is_deferred: bool = False
    """Whether ``DEFERRED`` metadata prevents an outdated replica from healing in this step."""
    outvoted: tuple[int, ...] = ()
    """The contributors that differed from a strict majority in the last comparison that had one."""

    @property
    def has_outdated_replicas(self) -> bool:
        """Whether any replica has to heal, in this step or a later one."""
        return len(self.contributors) < self.replica_world_size

    @property
    def is_behind(self) -> bool:
        """Whether this replica has to heal, in this step or a later one."""
        return self.replica_rank not in self.contributors


def recovery_plan(quorum: Quorum, replica_id: str, group_rank: int, init_sync: bool) -> RecoveryPlan:
    """Return the plan of ``replica_id``. Raises ``KeyError`` if that replica is not in the quorum.

    Args:
        group_rank: the caller's rank within its replica. Different ranks use different sources if possible.
        init_sync: whether all replicas load one replica's state before the first step.
    """
    participants = quorum.participants
    ranks = {participant.replica_id: rank for rank, participant in enumerate(participants)}
    newest = max(_state_version(participant) for participant in participants)
    divergence = divergence_among(participants)
    diverged = divergence.healing if divergence else ()
    up_to_date = tuple(
        [
            rank
            for rank, p in enumerate(participants)
            if _state_version(p) == newest and p.replica_id not in diverged
        ]
    )
    newest_step, _ = newest
    is_initial_sync = newest_step == 0 and init_sync
    contributors = up_to_date[:1] if is_initial_sync else up_to_date
    behind = sorted({*range(len(participants))} - {*contributors})
    outvoted_names = outvoted_among(participants, divergence)
    outvoted = tuple([rank for rank in contributors if participants[rank].replica_id in outvoted_names])
    trusted = [rank for rank in contributors if rank not in outvoted] or contributors
    sources = [rank for rank in trusted if behind and _can_heal(participants[rank])]
    ready = [rank for rank in behind if sources and _can_heal(participants[rank])]
    source_of = {
        rank: sources[(index + group_rank + participants[rank].commit_failures) % len(sources)]
        for index, rank in enumerate(_admitted_destinations(quorum, ready, len(sources)))
    }
    own_rank = ranks[replica_id]
    return RecoveryPlan(
        replica_rank=own_rank,
        replica_world_size=len(participants),
        step=newest_step,
        up_to_date=up_to_date,
        source=source_of.get(own_rank),
        destinations=tuple([rank for rank, source in source_of.items() if source == own_rank]),
        waiting=tuple([rank for rank in behind if rank not in source_of]),
        contributors=contributors,
        is_initial_sync=is_initial_sync,
        divergence=divergence,
        is_deferred=ready != behind,
        outvoted=outvoted,
    )


def _can_heal(participant: Participant) -> bool:
    return all(rank.checkpoint_metadata != DEFERRED for rank in participant.ranks)


def _admitted_destinations(quorum: Quorum, behind: list[int], source_count: int) -> list[int]:
    """Return the replicas in ``behind`` that may heal in this step. The choice rotates with the quorum."""
    participants = quorum.participants
    # The remainder counts the failed steps, without the quorums that broke before their use.
    failures = max(
        [participants[rank].commit_failures % BROKEN_QUORUM_MULTIPLIER for rank in behind], default=0
    )
    limit = source_count * max(DESTINATIONS_MIN, DESTINATIONS_MAX >> min(failures, DESTINATIONS_MAX))
    if participants[0].world_size == 1 or len(behind) <= limit:
        return behind
    first = quorum.quorum_id.number * limit % len(behind)
    return (behind[first:] + behind[:first])[:limit]


def _state_version(participant: Participant) -> tuple[int, int]:
    return participant.step, participant.committed_in
