"""Plans how a new replica joins a running job without stalling its peers during its own startup. No I/O.

1. The replica fetches the training state from a peer, but does not train yet. Such a replica is called an
   *observer*. The fetch happens in a one-off *transfer quorum*, after which the peers resume training.
2. The script runs its setup code, with the fetched state already loaded.
3. The replica runs a *rehearsal*: a local warm-up step that compiles the model and starts the data loader,
   but does not commit.
4. The replica joins a regular quorum, fetches the latest state and starts training.

``StepDriver.catch_up`` starts this sequence, and ``lighthouse.quorum.observers`` is the other side.
"""

from __future__ import annotations

from typing import NamedTuple

from procguard.client.step.description import difference
from procguard.client.step.heal_plan import RecoveryPlan, recovery_plan
from procguard.wire.messages import Directive, Participant, Quorum, QuorumId


class Transfer(NamedTuple):
    """This replica's plan for a state transfer. ``quorum`` includes only the compatible replicas."""

    quorum: Quorum
    plan: RecoveryPlan


def observers_of(quorum: Quorum) -> tuple[str, ...]:
    """Return the observers' replica IDs. Empty unless this is a transfer quorum."""
    return quorum.directive.observers if quorum.directive else ()


def peers_of(quorum: Quorum) -> list[Participant]:
    """Return the members that are not observers."""
    return [
        participant
        for participant in quorum.participants
        if participant.replica_id not in observers_of(quorum)
    ]


def plan_transfer(quorum: Quorum, replica_id: str, group_rank: int) -> Transfer | None:
    """Plan this replica's part in a transfer quorum. Return None if it has nothing to send or fetch.

    An incompatible observer, such as one with a different model or world size, receives no state. It raises
    an error later, in its first step.
    """
    # The lighthouse lists a peer without its ranks if that peer cannot send its state now.
    sources = [peer for peer in peers_of(quorum) if peer.ranks]
    if not sources:
        return None
    compatible = [
        participant
        for participant in quorum.participants
        if len(participant.ranks) == len(sources[0].ranks) and not difference(participant, sources[0])
    ]
    if all(peer.replica_id != replica_id for peer in compatible):
        return None
    quorum = quorum._replace(participants=tuple(compatible))
    plan = recovery_plan(quorum, replica_id, group_rank, init_sync=False)
    return Transfer(quorum, plan) if plan.destinations or plan.source is not None else None


def plan_rehearsal(quorum: Quorum, replica_id: str, step: int) -> tuple[Quorum, RecoveryPlan]:
    """Return a placeholder quorum and a recovery plan for a rehearsal, whose gradients are discarded."""
    absent = tuple({replica_id, *observers_of(quorum)})
    names = [participant.replica_id for participant in quorum.participants]
    peers = tuple([rank for rank, name in enumerate(names) if name not in absent])
    waiting = tuple([rank for rank, name in enumerate(names) if name in absent])
    plan = RecoveryPlan(
        replica_rank=names.index(replica_id),
        replica_world_size=len(names),
        step=step,
        up_to_date=peers,
        source=None,
        destinations=(),
        waiting=waiting,
        contributors=peers,
        is_initial_sync=False,
    )
    # A quorum with observers never commits. Listing the peers gives the script the job's real size.
    placeholder = Quorum(
        QuorumId(0, 0), quorum.job_id, quorum.participants, directive=Directive(observers=absent)
    )
    return placeholder, plan
