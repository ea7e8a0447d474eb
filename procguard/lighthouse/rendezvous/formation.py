"""Pure functions that decide when a round forms and assign group ranks.

A round is one formation of the worker group across all nodes. Each restart of the workers begins a new round.

1. A round needs at least ``min_nodes`` nodes.
2. The round waits for the live nodes of the previous round, which must first stop their workers. A node that
   takes longer than ``STOP_S`` joins later as a new node.
3. Once all live nodes of the previous round have requested to join, the round forms immediately and includes
   any waiting nodes. A first round with fewer than ``max_nodes`` nodes waits ``last_call_s`` for more nodes.

Nodes of the previous round take priority, so a new node never displaces them. A node gets its requested rank,
or else its previous rank. The remaining nodes get the unused ranks.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import inf
from typing import NamedTuple

from procguard.wire.rendezvous_messages import RoundReason, RoundWaiting, RunLimits

MISSING_SHOWN_MAX = 20
STOP_S = 45.0
"""How long a round waits for nodes to stop their workers. Agents kill their workers after 30 s."""


class Candidate(NamedTuple):
    """A live node that requests to join the next round."""

    name: str
    suspect: bool
    """Whether its connection is lost and its grace period is running."""
    node_rank: int | None
    """The requested rank."""
    last_rank: int | None
    """The rank that it had in the last round."""


def decide(
    candidates: Sequence[Candidate], absent: Sequence[str], limits: RunLimits, *, wait_expired: bool
) -> tuple[str, ...] | RoundWaiting:
    """Return the node names of the next round in group rank order, or what the round waits for.

    Args:
        candidates: in order of arrival.
        absent: live nodes of the last round that have not requested to join yet.
        wait_expired: the previous call returned ``RoundWaiting``, and that wait has timed out.
    """
    ready = [candidate for candidate in candidates if not candidate.suspect]
    missing = (*absent, *(candidate.name for candidate in candidates if candidate.suspect))
    have, shown = len(ready), missing[:MISSING_SHOWN_MAX]
    if have < limits.min_nodes:
        return RoundWaiting(RoundReason.TOO_FEW_NODES, have, limits.min_nodes, shown)
    if missing and not wait_expired:
        return RoundWaiting(RoundReason.NODES_MISSING, have, have + len(missing), shown)
    is_first = all(candidate.last_rank is None for candidate in ready)
    if is_first and have < limits.max_nodes and limits.last_call_s > 0 and not wait_expired:
        return RoundWaiting(RoundReason.LAST_CALL, have, limits.max_nodes, ())
    incumbents_first = sorted(ready, key=lambda node: (node.last_rank is None, _or_last(node.node_rank)))
    return by_rank(incumbents_first[: limits.max_nodes])


def wait_timeout_s(waiting: RoundWaiting, limits: RunLimits) -> float | None:
    """Return the timeout for this kind of wait, or None to wait indefinitely."""
    return {RoundReason.NODES_MISSING: STOP_S, RoundReason.LAST_CALL: limits.last_call_s}.get(waiting.reason)


def by_rank(nodes: Sequence[Candidate]) -> tuple[str, ...]:
    """Return the node names, indexed by group rank."""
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
    others.sort(key=lambda node: min(_or_last(node.node_rank), _or_last(node.last_rank)))
    gaps = [rank for rank in range(len(nodes)) if rank not in places]
    places.update(zip(gaps, (node.name for node in others), strict=True))
    return tuple([places[rank] for rank in range(len(nodes))])


def _or_last(rank: int | None) -> float:
    return inf if rank is None else rank


def should_grow(joining: int, nodes: int, limits: RunLimits) -> bool:
    """Return whether to cancel a running round to admit new nodes. A full round is never canceled."""
    return joining > 0 and nodes < limits.max_nodes
