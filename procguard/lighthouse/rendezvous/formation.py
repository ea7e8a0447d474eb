"""Pure functions that decide when a rendezvous round forms, and assign each node its group rank.

A *round* is one attempt to run the workers on a fixed set of nodes. Every restart begins a new round.

1. A round needs at least ``min_nodes`` nodes.
2. The first round waits up to ``last_call_s`` for more nodes, unless it already has ``max_nodes``.
3. A later round forms as soon as all surviving nodes have stopped their workers and asked to rejoin. A node
   that takes longer than ``WORKER_STOP_TIMEOUT_S`` is left out, and joins later as a new node.

New nodes never displace nodes of the previous round. A node gets the rank that it requested, or else its
previous rank, or else an unused one.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import inf
from typing import NamedTuple

from procguard.wire.rendezvous_messages import RoundReason, RoundWaiting, RunLimits

MISSING_SHOWN_MAX = 20
WORKER_STOP_TIMEOUT_S = 45.0
"""How long a round waits for nodes to stop their workers. By default, agents kill workers after 30 s."""


class Candidate(NamedTuple):
    """A live node that has asked to join the next round."""

    name: str
    suspect: bool
    """Whether the node is disconnected but still within its grace period for reconnecting."""
    node_rank: int | None
    """The rank that the node requested, if any."""
    last_rank: int | None
    """The node's rank in the previous round, or None for a new node."""


def reason_to_wait(
    candidates: Sequence[Candidate], absent: Sequence[str], limits: RunLimits, *, wait_expired: bool
) -> RoundWaiting | None:
    """Return why the next round cannot form yet, or None if it can.

    Args:
        candidates: the nodes that have asked to join, in order of arrival.
        absent: live nodes of the previous round that have not yet asked to rejoin.
        wait_expired: whether the timeout given by ``wait_timeout_s`` has expired.
    """
    ready = [candidate for candidate in candidates if not candidate.suspect]
    missing = (*absent, *(candidate.name for candidate in candidates if candidate.suspect))
    have = len(ready)
    shown = missing[:MISSING_SHOWN_MAX]
    if have < limits.min_nodes:
        return RoundWaiting(RoundReason.TOO_FEW_NODES, have, limits.min_nodes, shown)
    if missing and not wait_expired:
        return RoundWaiting(RoundReason.NODES_MISSING, have, have + len(missing), shown)
    is_first = all(candidate.last_rank is None for candidate in ready)
    if is_first and have < limits.max_nodes and limits.last_call_s > 0 and not wait_expired:
        return RoundWaiting(RoundReason.LAST_CALL, have, limits.max_nodes, ())
    return None


def by_precedence(nodes: Sequence[Candidate]) -> list[Candidate]:
    """Put the nodes of the previous round first, and then those that have requested a rank."""
    return sorted(nodes, key=lambda node: (node.last_rank is None, _rank_or_inf(node.node_rank)))


def wait_timeout_s(waiting: RoundWaiting, limits: RunLimits) -> float | None:
    """Return the timeout for this kind of wait, or None to wait indefinitely."""
    return {RoundReason.NODES_MISSING: WORKER_STOP_TIMEOUT_S, RoundReason.LAST_CALL: limits.last_call_s}.get(
        waiting.reason
    )


def assign_ranks(nodes: Sequence[Candidate]) -> tuple[str, ...]:
    """Return the node names in group rank order."""
    places: dict[int, str] = {}
    preferences: list[Mapping[str, int | None]] = [
        {node.name: node.node_rank for node in nodes},
        {node.name: node.last_rank for node in nodes if node.node_rank is None},
    ]
    for preferred in preferences:
        for name, rank in preferred.items():
            if rank is not None and rank < len(nodes):
                places.setdefault(rank, name)
    placed = set(places.values())
    others = [node for node in nodes if node.name not in placed]
    others.sort(key=lambda node: min(_rank_or_inf(node.node_rank), _rank_or_inf(node.last_rank)))
    gaps = [rank for rank in range(len(nodes)) if rank not in places]
    places.update(zip(gaps, (node.name for node in others), strict=True))
    return tuple([places[rank] for rank in range(len(nodes))])


def _rank_or_inf(rank: int | None) -> float:
    return inf if rank is None else rank


def should_grow(joining: int, nodes: int, limits: RunLimits) -> bool:
    """Return whether to restart the running workers in order to admit the nodes that are waiting to join."""
    return joining > 0 and nodes < limits.max_nodes
