"""What one replica does in a quorum: derived from the quorum and a name, alike on every replica. Pure.

Up to date is the greatest ``(step, committed_in)``, not the greatest step: a replica that committed a step
which its peers aborted holds other weights than they would have after repeating it, so either all follow it
or it follows them, and nobody trains on beside another state.

A replica whose state differs from that of the majority (``divergence``), and that wants to be healed of it,
is not up to date either, however far it is.

Those who heal are spread over the sources. One whose steps keep failing moves on to the next source, because
the way to the last one may be what is broken.

A thousand replicas cannot heal from one within a step. Some get through to it, and are sources in the next
step; but of a group each rank would get through by luck, and all of them never. So the more steps have
failed, the fewer groups heal at a time, each with all its ranks, and the others wait until it is their turn.

With an asynchronous quorum, a rank can only send or load a state if it read its own before the step. It does
so when it expects healing. Otherwise it says so in its request, and healing waits for the next step.
"""

from __future__ import annotations

from typing import NamedTuple

from procguard.wire.divergence import divergence_among
from procguard.wire.messages import BROKEN_QUORUM, Divergence, Participant, Quorum

HEALERS_MAX, HEALERS_MIN = 64, 4
"""Of one source in a step: so many connections it takes, and so many states it sends at a time."""
DEFERRED = "procguard:deferred"
"""In place of its checkpoint metadata: this rank can neither send nor load a state in this step."""


class RecoveryPlan(NamedTuple):
    """One replica's part in a quorum. Ranks are replica ranks: indices into the participants."""

    replica_rank: int
    replica_world_size: int
    step: int
    """The step that all are at once those who heal have healed."""
    up_to_date: tuple[int, ...]
    source: int | None
    """From whom to heal in this step; None: nothing to heal, or it is the turn of others."""
    healers: tuple[int, ...]
    """Who heals from this replica."""
    waiting: tuple[int, ...]
    """Who is behind, and heals in a later step."""
    contributors: tuple[int, ...]
    """Those whose state is right before healing is over: their gradients count while others heal."""
    initial: bool
    """Nobody has committed a step yet, and all start from one replica's state."""
    divergence: Divergence | None = None
    """Replicas that should be alike and are not."""
    is_deferred: bool = False
    """A replica is behind, but it or all of its sources cannot heal before the next step."""

    @property
    def has_healers(self) -> bool:
        """Some replica has to heal, now or later."""
        return len(self.contributors) < self.replica_world_size

    @property
    def is_behind(self) -> bool:
        """This replica has to heal, now or later."""
        return self.replica_rank not in self.contributors


def recovery_plan(quorum: Quorum, replica_id: str, group_rank: int, init_sync: bool) -> RecoveryPlan:
    """The plan of ``replica_id``.

    Args:
        group_rank: spreads the ranks of one group over different sources, once there are several.
        init_sync: before the first commit, all take over the state of one replica.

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
        for nth, rank in enumerate(_whose_turn(quorum, ready, len(sources)))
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


def _whose_turn(quorum: Quorum, behind: list[int], source_count: int) -> list[int]:
    """Who heals in this quorum: all that are behind, unless they are too many groups for their sources."""
    participants = quorum.participants
    failures = max([participants[rank].commit_failures % BROKEN_QUORUM for rank in behind], default=0)
    most = source_count * max(HEALERS_MIN, HEALERS_MAX >> min(failures, HEALERS_MAX))
    if participants[0].world_size == 1 or len(behind) <= most:
        return behind
    first = quorum.quorum_id.number * most % len(behind)
    return (behind[first:] + behind[:first])[:most]


def _state_of(participant: Participant) -> tuple[int, int]:
    return participant.step, participant.committed_in
