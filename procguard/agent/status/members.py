"""Derives a job's nodes, its spares and the awaited rank from the lighthouse's status. Does no I/O.

Without replicas, the lighthouse's members are the launchers, and those outside the current round are spares.
The states up to ``SUSPECT`` are those of members that have neither failed nor left.
"""

from __future__ import annotations

from procguard.report.facts import Awaited
from procguard.wire.messages import Phase
from procguard.wire.snapshot_messages import JobView, MemberState

Hosts = tuple[str, ...]


def nodes_and_spares(job: JobView) -> tuple[Hosts, Hosts]:
    """Return the hosts that train, and those that wait as spares. ``job.run`` is its rendezvous, if any."""
    alive = [member for member in job.members if member.state <= MemberState.SUSPECT and member.ranks]
    if job.run is None:
        return tuple(dict.fromkeys(rank.process.host for replica in alive for rank in replica.ranks)), ()
    hosts = {replica.replica_id: replica.ranks[0].process.host for replica in alive}
    nodes = tuple(hosts.pop(name) for name in job.run.nodes if name in hosts)
    excluded = {exclusion.node for exclusion in job.run.status.excluded}
    return nodes, tuple(host for name, host in hosts.items() if name not in excluded)


def awaited_rank(job: JobView, now: float) -> Awaited | None:
    """Return the rank that stalls a job with replicas. If all replicas are busy, none is waiting."""
    health = job.health
    alive = {member.replica_id: member for member in job.members if member.state <= MemberState.SUSPECT}
    if health is None or not health.waited_for or alive.keys() <= set(health.waited_for):
        return None
    member = alive.get(health.waited_for[0])
    if member is None or not member.ranks:
        return None
    # Prefer a silent rank, and then one that is not itself waiting for its peers.
    rank = max(
        member.ranks, key=lambda rank: (rank.suspect, rank.phase not in (Phase.QUORUM, Phase.COLLECTIVE))
    )
    since = now - (health.commit_age_s or health.in_state_s)
    detail = "it sends no heartbeats" if rank.suspect else ""
    return Awaited(rank.group_rank, rank.process.host, since, member.replica_id, detail)
