"""The messages of elastic agents: nodes report, and the lighthouse forms rounds of them.

As all messages they are ``NamedTuple`` with a bound for each field; see ``messages``.
"""

from __future__ import annotations

from enum import IntEnum
from typing import NamedTuple

from procguard.wire.messages import Incarnation, Name, Opaque, Seconds, Text, Token, UInt63, optional_fields


class RunLimits(NamedTuple):
    """What the nodes of a run agree on: their number, and how they come together."""

    min_nodes: UInt63
    max_nodes: UInt63
    last_call_s: Seconds
    """Once there are ``min_nodes``, more of them have so long to join."""
    max_restarts: UInt63 | None
    """So often the workers may fail, on whichever node; None: nobody counts."""


@optional_fields()
class HostedReplica(NamedTuple):
    """The replica group that a run's workers form."""

    job_id: Name
    group: Name
    quorum_timeout_s: Seconds


@optional_fields("keep_alive_s", "replica")
class NodeOffer(NamedTuple):
    """A node as it asks for a place in the next round."""

    address: Text
    port: UInt63
    """Free there, for the workers to meet at should this node be the first."""
    local_world_size: UInt63
    node_rank: UInt63 | None
    """The group rank that it wants; None: any."""
    limits: RunLimits
    keep_alive_s: Seconds = 0.0
    """How long a node of this run may be silent before it is evicted; 0: the lighthouse's own timeouts."""
    replica: HostedReplica | None = None


class RoundNode(NamedTuple):
    """A node as the round shows it to the others."""

    name: Name
    incarnation: Incarnation
    serial: UInt63
    """Of the report by which it asked for this place."""
    offer: NodeOffer


class RoundId(NamedTuple):
    """Names one round of a run; greater for a later one.

    The number alone does not: a lighthouse that has restarted, and heard of no earlier round in time, counts
    anew.
    """

    epoch: UInt63
    number: UInt63


class Round(NamedTuple):
    """One formation of a run's nodes."""

    id: RoundId
    restart_count: UInt63
    """How often workers have failed in this run, on whichever node."""
    nodes: tuple[RoundNode, ...]
    """The index is the group rank."""


class RunEnd(IntEnum):
    """Whether a run is over for all its nodes."""

    OPEN = 0
    SUCCEEDED = 1
    FAILED = 2


class Finish(IntEnum):
    """Whether the workers of a node have ended well."""

    NOT_YET = 0
    FOR_NOW = 1
    """They have; should the round be called off, they run again with the others."""
    FOR_GOOD = 2


class NodeReport(NamedTuple):
    """All that the lighthouse has to know of an agent's node, said again until it is answered."""

    token: Token
    incarnation: Incarnation
    serial: UInt63
    """Grows with each change of what follows."""
    round: UInt63
    """The last one that this node was in; 0 before the first."""
    offer: NodeOffer | None
    """It asks for a place in the next round; None: it does not."""
    finish: Finish
    """Of its workers in that round."""
    failure: Text
    """How its workers have failed in that round; empty: they have not."""
    end: RunEnd
    """It ends the run for everybody."""
    end_reason: Text
    claim: Round | None
    """That round in full, for a lighthouse that may have forgotten it."""


NOTES_PREFIX = "procguard/notes/"
"""A SET of one key with this prefix replaces the node's own note. The answer has every node's note and an
``amount`` of 1. An older lighthouse treats it as an ordinary SET and answers with 0."""


class StoreOperation(IntEnum):
    SET = 0
    ADD = 1
    """Add to a number, which starts at 0, and return the sum."""
    GET = 2
    """Return the values once all keys have one."""


class StoreRequest(NamedTuple):
    """Something to do in the key-value store of a round; said again until it is answered."""

    token: Token
    round: UInt63
    serial: UInt63
    """Grows with each request of this node. The one before is given up."""
    operation: StoreOperation
    keys: tuple[Name, ...]
    values: tuple[Opaque, ...]
    """As many as there are keys, for SET."""
    amount: UInt63


class RoundReason(IntEnum):
    """Why the next round has not formed yet."""

    GOES_ON = 0
    """The present one is full, or about to end: whoever waits is a spare."""
    TOO_FEW_NODES = 1
    NODES_MISSING = 2
    """Nodes of the last round have yet to stop their workers, or have lost their connection."""
    LAST_CALL = 3
    """There are enough nodes, and more may come."""
    SETTLING = 4


class RoundWaiting(NamedTuple):
    reason: RoundReason
    have: UInt63
    need: UInt63
    missing: tuple[Name, ...]


class RunStatus(NamedTuple):
    """How a run stands; to all its nodes when that changes, and to one that has reported."""

    epoch: UInt63
    answers: UInt63
    """The serial of the report that this answers; 0: of none."""
    round: RoundId
    """The last one; (0, 0): there was none, or the lighthouse has forgotten it."""
    called_off: Text
    """Why that round is over; empty: it goes on."""
    restart_count: UInt63
    end: RunEnd
    end_reason: Text
    waiting: RoundWaiting


class RoundFormed(NamedTuple):
    """To all nodes of a new round."""

    epoch: UInt63
    round: Round


class StoreAnswer(NamedTuple):
    """What came of a StoreRequest."""

    round: UInt63
    serial: UInt63
    values: tuple[Opaque, ...]
    amount: UInt63
    problem: Text
    """Why there is none; empty: all is well."""
    round_over: bool
    """The problem is that this round is over."""
