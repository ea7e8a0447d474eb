"""The rendezvous messages between elastic agents and the lighthouse.

A run is the set of nodes that rendezvous with each other. Each node's agent reports its state. From these
reports the lighthouse forms a round, which is one assignment of group ranks to the nodes.

A ``token`` is the unique ID of an agent's process. An ``incarnation`` lasts from when a node joins until it
fails or leaves. An ``epoch`` distinguishes one start of the lighthouse from the next.

Like all messages, these are ``NamedTuple`` classes with bounded fields. See ``messages``.
"""

from __future__ import annotations

from enum import IntEnum
from typing import NamedTuple

from procguard.wire.messages import Incarnation, Name, Opaque, Seconds, Text, Token, UInt63, optional_fields


class RunLimits(NamedTuple):
    """The size and restart settings on which all nodes of a run must agree."""

    min_nodes: UInt63
    max_nodes: UInt63
    last_call_s: Seconds
    """How long to wait for more nodes once ``min_nodes`` have arrived."""
    max_restarts: UInt63 | None
    """The number of worker failures allowed across all nodes, or None for no limit."""


@optional_fields()
class HostedReplica(NamedTuple):
    """The replica group that a run's workers form."""

    job_id: Name
    group: Name
    quorum_timeout_s: Seconds


@optional_fields("keep_alive_s", "replica")
class NodeOffer(NamedTuple):
    """A node's request to join the next round."""

    address: Text
    port: UInt63
    """A free port, which becomes the workers' ``MASTER_PORT`` if this node gets group rank 0."""
    local_world_size: UInt63
    node_rank: UInt63 | None
    """The requested group rank, or None for any."""
    limits: RunLimits
    keep_alive_s: Seconds = 0.0
    """How long a node may be silent before it is evicted. With 0, the lighthouse's own timeouts apply."""
    replica: HostedReplica | None = None


class RoundNode(NamedTuple):
    """A node's entry in a round."""

    name: Name
    incarnation: Incarnation
    serial: UInt63
    """The ``serial`` of the ``NodeReport`` in which the node requested to join."""
    offer: NodeOffer


class RoundId(NamedTuple):
    """Identifies a round of a run. Later rounds have greater IDs.

    ``number`` alone is not unique. A restarted lighthouse restarts the numbering, unless a node reports an
    earlier round before the next round forms.
    """

    epoch: UInt63
    """Distinguishes one start of the lighthouse from the next."""
    number: UInt63


class RoundAssignment(NamedTuple):
    """One assignment of group ranks to a run's nodes."""

    id: RoundId
    restart_count: UInt63
    """The number of worker failures in this run, across all nodes."""
    nodes: tuple[RoundNode, ...]
    """The index is the group rank."""


class RunEnd(IntEnum):
    """Whether and how a run has ended for all its nodes."""

    OPEN = 0
    """The run has not ended."""
    SUCCEEDED = 1
    FAILED = 2


class Finish(IntEnum):
    """Whether a node's workers have succeeded."""

    NOT_YET = 0
    """The workers have not all succeeded: they have yet to start, are running, or have failed."""
    FOR_NOW = 1
    """The workers have succeeded, but will restart with all other workers if the round is canceled."""
    FOR_GOOD = 2
    """The workers have succeeded, and will not restart."""


class NodeReport(NamedTuple):
    """The full state of an agent's node. It is repeated until the lighthouse answers."""

    token: Token
    incarnation: Incarnation
    serial: UInt63
    """Increases whenever one of the following fields changes."""
    round: UInt63
    """The last round that this node was in, or 0 before the first."""
    offer: NodeOffer | None
    """The node's request to join the next round, if any."""
    finish: Finish
    """Whether the node's workers have succeeded in ``round``."""
    failure: Text
    """Why the node's workers failed in ``round``, or empty if they did not."""
    end: RunEnd
    """If not ``OPEN``, ends the run for all nodes."""
    end_reason: Text
    claim: RoundAssignment | None
    """The full assignment of ``round``, from which a restarted lighthouse restores the round."""


NOTES_PREFIX = "procguard/notes/"
"""The key prefix of notes, which are values that the nodes of a run share outside of a round's store.

A SET of one key with this prefix replaces the node's own note. The answer holds all nodes' nonempty notes
for that key. The answer's ``amount`` is 1 if the lighthouse supports notes. An older lighthouse performs an
ordinary SET, and answers with ``amount`` 0.
"""


class StoreOperation(IntEnum):
    SET = 0
    ADD = 1
    """Add to a number, which starts at 0, and return the sum."""
    GET = 2
    """Wait until all keys are set, and return their values."""


class StoreRequest(NamedTuple):
    """An operation on a round's key-value store. It is repeated until the lighthouse answers."""

    token: Token
    round: UInt63
    serial: UInt63
    """Increases with each request of this node. A new request cancels the previous one."""
    operation: StoreOperation
    keys: tuple[Name, ...]
    values: tuple[Opaque, ...]
    """For SET, one value per key."""
    amount: UInt63
    """For ADD, the number to add."""


class RoundReason(IntEnum):
    """Why the next round has not formed yet."""

    GOES_ON = 0
    """The current round is full or about to finish, so additional nodes must wait."""
    TOO_FEW_NODES = 1
    NODES_MISSING = 2
    """Nodes of the last round have yet to stop their workers, or have lost their connection."""
    LAST_CALL = 3
    """There are enough nodes, and more may come."""
    SETTLING = 4
    """The lighthouse is checking which nodes are alive."""


class RoundWaiting(NamedTuple):
    reason: RoundReason
    have: UInt63
    """The number of nodes that are ready to join the next round."""
    need: UInt63
    """The number of nodes that the lighthouse is waiting to reach, or 0 with ``GOES_ON``."""
    missing: tuple[Name, ...]


class RunStatus(NamedTuple):
    """A run's status. It is broadcast when it changes, and sent in answer to a report."""

    epoch: UInt63
    answers: UInt63
    """The ``serial`` of the ``NodeReport`` that this status answers, or 0."""
    round: RoundId
    """The last round, or (0, 0) if the lighthouse knows of none."""
    called_off: Text
    """Why ``round`` was canceled, or empty while it is running."""
    restart_count: UInt63
    end: RunEnd
    end_reason: Text
    waiting: RoundWaiting


class RoundFormed(NamedTuple):
    """Sent to all nodes of a new round."""

    epoch: UInt63
    round: RoundAssignment


class StoreAnswer(NamedTuple):
    """The result of a ``StoreRequest``."""

    round: UInt63
    serial: UInt63
    values: tuple[Opaque, ...]
    amount: UInt63
    """For ADD, the sum. For SET, see ``NOTES_PREFIX``."""
    problem: Text
    """The error message, or empty on success."""
    round_over: bool
    """Whether the request failed because its round has ended."""
