"""What the lighthouse (the rendezvous server) knows about each node of a ``Run``.

A ``LiveNode`` comes from the heartbeats, and a ``Node`` from the node's own reports. Both carry the node's
*incarnation*, an ID that changes whenever the node registers again. A *round* is one start of the workers.
"""

from __future__ import annotations

from typing import NamedTuple

from procguard.wire.messages import Incarnation
from procguard.wire.recovery_messages import AttemptReport
from procguard.wire.rendezvous_messages import (
    NodeOffer,
    RoundNode,
)


class LiveNode(NamedTuple):
    """A node that has neither failed nor left."""

    incarnation: Incarnation
    suspect: bool
    """Whether the node is disconnected but still within its grace period for reconnecting."""


class Node:
    """The state that a node has last reported."""

    __slots__ = (
        "attempt",
        "can_restart",
        "has_handed_over",
        "host",
        "incarnation",
        "is_mirror_saved",
        "mirrored_step",
        "offer",
        "peer",
        "serial",
        "step",
    )

    def __init__(self, incarnation: Incarnation) -> None:
        self.incarnation = incarnation
        self.peer = b""
        """The ID of the connection on which the node's last report arrived."""
        self.serial = 0
        """The sequence number of the node's last report."""
        self.can_restart = True
        """False once the node's torchrun agent is in its exit barrier, where it cannot restart workers."""
        self.offer: NodeOffer | None = None
        """The node's request to join the next round."""
        self.attempt: AttemptReport | None = None
        """How the node's last round went, for the recovery policy."""
        self.step = 0
        self.mirrored_step: int | None = None
        """The step of the *mirror* that this node holds, which is a copy of another node's snapshot."""
        self.is_mirror_saved = False
        """Whether the job has a checkpoint that is as recent as its mirrors."""
        self.has_handed_over = False
        """Whether this node is excluded, and has made its snapshots available to the next round."""
        self.host = ""


def is_alive(node: Node | RoundNode, live: LiveNode | None) -> bool:
    """Return whether ``node`` is the incarnation that is now ``live`` under its name."""
    return live is not None and live.incarnation == node.incarnation
