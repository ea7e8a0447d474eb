"""Validates an *offer*: a node's request to join the next rendezvous round. ``Run.report`` calls this."""

from __future__ import annotations

from collections.abc import Mapping

from procguard.wire.messages import Rejected, Rejection
from procguard.wire.rendezvous_messages import (
    NodeOffer,
    RunLimits,
)


def check_offer(offer: NodeOffer, others: Mapping[str, NodeOffer]) -> Rejected | None:
    """Return a rejection if ``offer`` is invalid or conflicts with ``others``, the other nodes' offers."""
    limits = offer.limits
    if not 1 <= limits.min_nodes <= limits.max_nodes:
        return _conflict(
            f"--nnodes {limits.min_nodes}:{limits.max_nodes} is invalid. Use MIN:MAX with 1 <= MIN <= MAX."
        )
    for name, other in others.items():
        if other.limits != limits:
            return _conflict(
                f"this node has {_format_limits(limits)}, but {name} has {_format_limits(other.limits)}; "
                "use the same settings on all nodes"
            )
        if offer.node_rank is not None and other.node_rank == offer.node_rank:
            return _conflict(
                f"node rank {offer.node_rank} is already used by {name}. Use a unique --node-rank."
            )
    return None


def _conflict(text: str) -> Rejected:
    return Rejected(Rejection.RUN_CONFLICT, text, "", 0)


def _format_limits(limits: RunLimits) -> str:
    restarts = "unlimited" if limits.max_restarts is None else limits.max_restarts
    nodes = f"{limits.min_nodes}:{limits.max_nodes} nodes"
    return f"{nodes}, {restarts} restarts, last_call_timeout={limits.last_call_s:g}"
