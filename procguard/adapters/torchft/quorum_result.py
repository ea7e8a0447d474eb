"""Computes one rank's role in a quorum by torchft's rules, without I/O.

The rules differ from ``client.step.heal_plan``. Before the first commit, torchft counts every replica as up
to date, even though all but one replica load state from a peer. This module does the same, because training
scripts scale their learning rate by the number of up-to-date replicas.

After the first commit, the replicas with the greatest ``(step, committed_in)`` are up to date, as in
``heal_plan``. ``committed_in`` is the ID of the quorum that committed the step. The step alone is not enough,
because replicas at the same step may have different weights.
"""

from __future__ import annotations

from procguard.adapters.torchft.results import QuorumResult, store_of
from procguard.errors import ProtocolError
from procguard.wire.messages import Participant, Quorum


def result_of(quorum: Quorum, replica_id: str, group_rank: int, init_sync: bool) -> QuorumResult:
    """Return the quorum as seen by this rank of ``replica_id``.

    Args:
        init_sync: if True, then before the first commit all replicas load one replica's state.

    Raises:
        ProtocolError: a member lacks rank ``group_rank``, so no collective could be formed with it.
    """
    members = quorum.participants
    newest = max(state_of(member) for member in members)
    up_to_date = [rank for rank, member in enumerate(members) if state_of(member) == newest]
    primary = up_to_date[group_rank % len(up_to_date)]
    sources = [primary] if init_sync and newest[0] == 0 else up_to_date
    behind = [rank for rank in range(len(members)) if rank not in sources]
    source_of = {rank: sources[(nth + group_rank) % len(sources)] for nth, rank in enumerate(behind)}
    own_rank = next(rank for rank, member in enumerate(members) if member.replica_id == replica_id)
    source = source_of.get(own_rank)
    return QuorumResult(
        quorum_id=quorum.quorum_id.packed,
        replica_rank=own_rank,
        replica_world_size=len(members),
        recover_src_manager_address=members[source].address if source is not None else "",
        recover_src_replica_rank=source,
        recover_dst_replica_ranks=[
            rank for rank, source_rank in source_of.items() if source_rank == own_rank
        ],
        store_address=store_of(members[primary]),
        max_step=newest[0],
        max_replica_rank=up_to_date.index(own_rank) if own_rank in up_to_date else None,
        max_world_size=len(up_to_date),
        heal=source is not None,
        commit_failures=max(member.commit_failures for member in members),
        replica_ids=[member.replica_id for member in members],
        reconfigure_handles=[_handle(member, group_rank) for member in members],
    )


def state_of(member: Participant) -> tuple[int, int]:
    """Return a key that identifies a member's weights. Newer weights have a greater key."""
    return member.step, member.committed_in


def _handle(member: Participant, group_rank: int) -> str:
    """Return the string with which peers connect to the process group of this rank of ``member``."""
    if group_rank >= len(member.ranks):
        raise ProtocolError(
            f"replica {member.replica_id} has {len(member.ranks)} ranks, so it has no peer for rank "
            f"{group_rank}; use the same world size for all replica groups of a job"
        )
    return member.ranks[group_rank].handle
