"""Plans how a starting replica gets the job's state and warms up while its peers keep training. No I/O.

1. Transfer quorum: the replica joins one quorum as an observer, which fetches the state but does not train.
   Later quorums do not wait for the replica.
2. Setup: the script's setup code sees the job's state, step and epoch.
3. Rehearsal: the replica runs one step alone and uncommitted, to compile and to start its data loader.
4. First quorum: the replica requests a regular quorum as the rehearsal ends, so that the next iteration of
   the training loop sees the job's current step.
"""

from __future__ import annotations

from typing import NamedTuple

from procguard.client.step.description import difference
from procguard.client.step.heal_plan import RecoveryPlan, recovery_plan
from procguard.wire.messages import Directive, Participant, Quorum, QuorumId


class Transfer(NamedTuple):
    """The members of a transfer quorum that can exchange state, and this replica's plan."""

    quorum: Quorum
    plan: RecoveryPlan


def observers_of(quorum: Quorum) -> tuple[str, ...]:
    """Return the replicas that only fetch state. Empty unless this is a transfer quorum."""
    return quorum.directive.observers if quorum.directive else ()


def peers_of(quorum: Quorum) -> list[Participant]:
    """Return the members of a transfer quorum that train the job."""
    return [each for each in quorum.participants if each.replica_id not in observers_of(quorum)]


def plan_transfer(quorum: Quorum, replica_id: str, group_rank: int) -> Transfer | None:
    """Plan this replica's part in a transfer quorum. Return None if it has nothing to send or fetch.

    An observer is left out of the transfer if it differs from the training replicas, for example in its model
    or its number of ranks. That observer reports the difference in its first step.
    """
    sources = [each for each in peers_of(quorum) if each.ranks]
    if not sources:
        return None
    compatible = [
        each
        for each in quorum.participants
        if len(each.ranks) == len(sources[0].ranks) and not difference(each, sources[0])
    ]
    if all(each.replica_id != replica_id for each in compatible):
        return None
    quorum = quorum._replace(participants=tuple(compatible))
    plan = recovery_plan(quorum, replica_id, group_rank, init_sync=False)
    return Transfer(quorum, plan) if plan.healers or plan.source is not None else None


def plan_rehearsal(quorum: Quorum, replica_id: str, step: int) -> tuple[Quorum, RecoveryPlan]:
    """Return a placeholder quorum and a plan in which this replica is behind and contributes nothing."""
    absent = tuple({replica_id, *observers_of(quorum)})
    names = [each.replica_id for each in quorum.participants]
    peers = tuple([rank for rank, name in enumerate(names) if name not in absent])
    waiting = tuple([rank for rank, name in enumerate(names) if name in absent])
    plan = RecoveryPlan(names.index(replica_id), len(names), step, peers, None, (), waiting, peers, False)
    stand_in = Quorum(
        QuorumId(0, 0), quorum.job_id, quorum.participants, directive=Directive(observers=absent)
    )
    return stand_in, plan
