"""Computes torchft's ``QuorumResult`` for one rank: which replicas are up to date, and which heal from which.

To *heal* is to load state from an up-to-date replica. Replicas are compared by ``(step, committed_in)``,
where ``committed_in`` is the ID of the quorum that committed the step. The step alone is not enough: if one
replica commits a step and the others retry it in a new quorum, their weights may differ.

Before the job's first commit, every replica is reported as up to date, even those that are about to load
their initial state from a peer. This matches torchft, and matters because training scripts scale their
learning rate by the number of up-to-date replicas.
"""

from __future__ import annotations

from procguard.adapters.torchft.results import QuorumResult, get_store_address
from procguard.errors import ProtocolError
from procguard.wire.messages import Participant, Quorum


def compute_quorum_result(quorum: Quorum, replica_id: str, group_rank: int, init_sync: bool) -> QuorumResult:
    """Return the result for rank ``group_rank`` of replica ``replica_id``.

    Args:
        init_sync: if True, all replicas start from the same replica's initial state.

    Raises:
        ProtocolError: another replica has too few ranks to provide a peer for ``group_rank``.
    """
    members = quorum.participants
    newest = max(weights_version(member) for member in members)
    max_step, _ = newest
    up_to_date = [rank for rank, member in enumerate(members) if weights_version(member) == newest]
    # The offset by ``group_rank`` spreads a replica's ranks over the up-to-date replicas.
    primary = up_to_date[group_rank % len(up_to_date)]
    sources = [primary] if init_sync and max_step == 0 else up_to_date
    behind = [rank for rank in range(len(members)) if rank not in sources]
    source_of = {rank: sources[(index + group_rank) % len(sources)] for index, rank in enumerate(behind)}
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
        store_address=get_store_address(members[primary]),
        max_step=max_step,
        max_replica_rank=up_to_date.index(own_rank) if own_rank in up_to_date else None,
        max_world_size=len(up_to_date),
        heal=source is not None,
        commit_failures=max(member.commit_failures for member in members),
        replica_ids=[member.replica_id for member in members],
        reconfigure_handles=[_reconfigure_handle(member, group_rank) for member in members],
    )


def weights_version(member: Participant) -> tuple[int, int]:
    """Return ``(step, committed_in)``, which is greater for newer weights."""
    return member.step, member.committed_in


def _reconfigure_handle(member: Participant, group_rank: int) -> str:
    if group_rank >= len(member.ranks):
        raise ProtocolError(
            f"replica {member.replica_id} has {len(member.ranks)} ranks, so it has no peer for rank "
            f"{group_rank}; use the same world size for all replica groups of a job"
        )
    return member.ranks[group_rank].handle
