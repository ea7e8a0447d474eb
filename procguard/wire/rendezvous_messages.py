"""The messages between elastic agents and the lighthouse, which acts as their rendezvous server.

A *run* is the set of nodes that rendezvous with each other. A *round* is one completed rendezvous, which
assigns each node a group rank. When a round is *canceled*, all nodes stop their workers.

A ``token`` is the unique ID of an agent's process. An ``incarnation`` lasts from when a node joins until it
fails or leaves. The ``epoch`` increases with every start of the lighthouse.

An agent repeats a ``NodeReport``. It receives a ``RunStatus`` in reply, and ``RoundFormed`` when it has a
place in a round.

``client.rendezvous.session`` and ``lighthouse.rendezvous`` are the two sides. ``optional_fields`` lists the
fields that earlier releases do not send. Releases are named by their Git commits.
"""

from __future__ import annotations

from enum import IntEnum
from typing import NamedTuple

from procguard.wire.messages import Incarnation, Name, Opaque, Seconds, Text, Token, UInt63, optional_fields
from procguard.wire.recovery_messages import AttemptReport, Decision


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
    """Identifies the replica group that the run's workers form, if they are part of a fault-tolerant job."""

    job_id: Name
    group: Name
    quorum_timeout_s: Seconds


@optional_fields(
    "keep_alive_s",
    "replica",
    "has_default_keep_alive",
    "launcher",
    "host",
    "last_round",
    "trained_rounds",
    "was_spare",
    "release",
)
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
    """A lower bound for the heartbeat timeouts of all nodes in the run.

    The largest value of any node applies. If all are 0, the lighthouse's own timeouts apply.
    """
    replica: HostedReplica | None = None
    has_default_keep_alive: bool = False
    """Whether the user has left ``keep_alive_s`` unset, so that a spare may replace a node sooner."""
    launcher: Text = ""
    """The token with which the node would hold the lighthouse's lease, if the job has one."""
    host: Text = ""
    """The node's host name. It is set only if the node can be excluded, and can take part in a drain."""
    last_round: UInt63 | None = None
    """The last round that the node was in. 0 if it is new or was evicted, and None from earlier releases."""
    trained_rounds: UInt63 = 0
    """The node's consecutive rounds up to ``last_round``, since its workers first reported a step."""
    was_spare: bool = False
    """Whether the node has seen the job run without it. Only the job's record depends on this."""
    release: Text = ""
    """The version of ProcGuard in a job without replicas. Empty up to release c66d7425."""


class RoundNode(NamedTuple):
    name: Name
    incarnation: Incarnation
    serial: UInt63
    """The ``serial`` of the ``NodeReport`` that carried ``offer``."""
    offer: NodeOffer


class RoundId(NamedTuple):
    """Identifies a round. Later rounds have greater IDs.

    The ID includes ``epoch`` because ``number`` may start over after a lighthouse restart.
    """

    epoch: UInt63
    number: UInt63


# A cold retry starts new interpreters, after workers forked from the standby have failed before their first
# step.
COLD_RETRY = "cold retry"
DRAIN = "drain"
"""The *purposes* of a restart that is not a failure. As strings, any release can decode them."""


@optional_fields()
class FailureOrigin(NamedTuple):
    """Where a failure began: on one node, or on the links between nodes."""

    node: Text = ""
    rank: UInt63 | None = None
    """The global rank on ``node`` that failed first, if it is known."""
    links: tuple[tuple[Name, Name], ...] = ()
    """The pairs of nodes that cannot exchange data."""
    shared_cause: Text = ""
    """Describes a failure for which no node is to blame, such as NaN weights."""


class Exclusion(NamedTuple):
    """A live node that is left out of a round. ``reason`` is a clause, such as "it was drained"."""

    node: Name
    reason: Text


@optional_fields("followers")
class Trial(NamedTuple):
    """A test of whether a failure belongs to a node or to the rank that ran on it.

    ``rank`` has failed on ``node``. The failure follows it if it fails elsewhere within ``length_s``.
    """

    node: Name
    rank: UInt63
    length_s: Seconds
    followers: tuple[Name, ...] = ()
    """The nodes on which that has happened."""


@optional_fields("suspects", "reasons")
class NodeHistory(NamedTuple):
    """The state of ``lighthouse.recovery.nodes``. Each node has a copy, so it survives a takeover."""

    failures: tuple[Name, ...] = ()
    """The node on which each failure began."""
    links: tuple[tuple[Name, Name], ...] = ()
    drained: tuple[Exclusion, ...] = ()
    excluded: tuple[Exclusion, ...] = ()
    trial: Trial | None = None
    is_script_at_fault: bool = False
    """Only release c66d7425 uses this."""
    actions: tuple[tuple[UInt63, Text], ...] = ()
    """The latest decisions as numbered sentences, for the console and the report."""
    expiries: tuple[tuple[Text, Seconds], ...] = ()
    """The training time until each node's failures expire."""
    suspects: tuple[Name, ...] = ()
    """The nodes on which a failure has ever begun, the most recent last."""
    reasons: tuple[Exclusion, ...] = ()
    """Why each node with too many ``failures`` is unwanted."""


class Absence(NamedTuple):
    """A node that dropped out of a round after something else had canceled it."""

    node: Name
    was_requested: bool


@optional_fields("purpose", "history", "absences", "decision")
class RoundAssignment(NamedTuple):
    """A round's nodes and settings. All of its nodes receive the same assignment."""

    id: RoundId
    restart_count: UInt63
    """The number of worker failures in this run, across all nodes."""
    nodes: tuple[RoundNode, ...]
    """Ordered by group rank."""
    purpose: Text = ""
    """The purpose for which the previous round was ended, if any."""
    history: NodeHistory | None = None
    absences: tuple[Absence, ...] = ()
    """The nodes that dropped out of the previous round after it was canceled."""
    decision: Decision | None = None
    """None unless the nodes have sent an ``AttemptReport``."""


class RunEnd(IntEnum):
    """Whether and how a run has ended for all its nodes."""

    OPEN = 0
    """The run has not ended."""
    SUCCEEDED = 1
    FAILED = 2


class Finish(IntEnum):
    """Whether a node's workers have succeeded."""

    NOT_YET = 0
    """The workers have not started, are still running, or have failed."""
    PROVISIONAL = 1
    """The workers have succeeded, but will be restarted if the round is canceled, e.g. by another node."""
    FINAL = 2
    """The workers have succeeded, and will not restart."""


class CancelKind(IntEnum):
    """Why a round ended early."""

    OTHER = 0
    """No failure is known. For example, a node is waiting to join."""
    WORKER_FAILED = 1
    WORKER_KILLED = 2
    """A worker died of SIGKILL."""
    WORKERS_HUNG = 3
    NODE_LOST = 4
    NODE_LEFT = 5
    """A launcher was stopped on request."""
    WORKER_TERMINATED = 6
    """A worker died of SIGTERM, which its launcher may be about to receive too."""

    @property
    def is_worker_failure(self) -> bool:
        return self not in (CancelKind.OTHER, CancelKind.NODE_LOST, CancelKind.NODE_LEFT)


@optional_fields("shared_cause")
class CancelCause(NamedTuple):
    kind: CancelKind = CancelKind.OTHER
    node: Text = ""
    """The node that caused it, if any."""
    shared_cause: Text = ""
    """See ``FailureOrigin``. If it is set, ``node`` has only noticed the failure first."""


@optional_fields(
    "failure_kind",
    "step",
    "mirrored_step",
    "is_mirror_saved",
    "purpose",
    "origin",
    "has_handed_over",
    "attempt",
)
class NodeReport(NamedTuple):
    """A node's full state. The agent resends it until the lighthouse replies."""

    token: Token
    incarnation: Incarnation
    serial: UInt63
    """A version number that increases whenever the state changes."""
    round: UInt63
    """The last round that this node was in, or 0 before the first."""
    offer: NodeOffer | None
    """Set if the node wants to join the next round."""
    finish: Finish
    """Whether the node's workers have succeeded in ``round``."""
    failure: Text
    """Why the node's workers failed in ``round``, or empty if they did not."""
    end: RunEnd
    """If not ``OPEN``, ends the run for all nodes."""
    end_reason: Text
    claim: RoundAssignment | None
    """The node's copy of the assignment for ``round``, from which a restarted lighthouse recovers."""
    failure_kind: CancelKind = CancelKind.WORKER_FAILED
    step: UInt63 = 0
    mirrored_step: UInt63 | None = None
    """The step of the other node's snapshot that this one holds. Neither step changes ``serial``."""
    is_mirror_saved: bool = False
    """Whether the job has a checkpoint that is as recent as its mirrors. It does not change ``serial``."""
    purpose: Text = ""
    """If set, ends ``round`` for this purpose. No failure in that round counts."""
    origin: FailureOrigin | None = None
    """Where the failure of ``round`` began, if this node knows."""
    has_handed_over: bool = False
    """Whether the next round can get this excluded node's snapshots. It does not change ``serial``."""
    attempt: AttemptReport | None = None
    """Accompanies the ``offer`` of a launcher that follows the recovery policy."""


NOTES_PREFIX = "procguard/notes/"
"""The prefix of the store keys through which nodes share *notes*, such as the state of their workers.

Each node has one note per key, and notes outlive the round. A SET of a single key works like a non-blocking
all-gather: it replaces the sender's note, and returns the nonempty notes of all nodes. A lighthouse that is
too old to support notes performs an ordinary SET.
"""


class StoreOperation(IntEnum):
    SET = 0
    ADD = 1
    """Add to a counter, which starts at 0, and return its new value."""
    GET = 2
    """Wait until all keys are set, and return their values."""


class StoreRequest(NamedTuple):
    """An operation on a round's key-value store. The agent resends it until the lighthouse replies."""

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
    """The current round is still going on. It is full or about to finish, so additional nodes must wait.

    If ``need`` is not 0, the run is a replica with too few nodes, and another replica's round is going on.
    """
    TOO_FEW_NODES = 1
    NODES_MISSING = 2
    """Nodes of the last round have yet to stop their workers, or have lost their connection."""
    LAST_CALL = 3
    """``min_nodes`` have arrived, and the lighthouse waits ``last_call_s`` for more."""
    SETTLING = 4
    """The lighthouse is checking which nodes are alive."""


class RoundWaiting(NamedTuple):
    reason: RoundReason
    have: UInt63
    """The number of nodes that are ready to join the next round."""
    need: UInt63
    """The number of ready nodes that the lighthouse waits for. 0 while the current round continues."""
    missing: tuple[Name, ...]


@optional_fields("cancel_cause", "purpose", "excluded", "absences")
class RunStatus(NamedTuple):
    """A run's status. It is broadcast when it changes, and sent in reply to a ``NodeReport``."""

    epoch: UInt63
    answers: UInt63
    """The ``serial`` of the ``NodeReport`` that this status answers, or 0 if it is not a reply."""
    round: RoundId
    """The last round, or (0, 0) if the lighthouse knows of none."""
    called_off: Text
    """The reason why ``round`` was called off (canceled), or empty while it is running."""
    restart_count: UInt63
    end: RunEnd
    end_reason: Text
    waiting: RoundWaiting
    cancel_cause: CancelCause | None = None
    """The cause that ``called_off`` describes. None from release f66c57f3."""
    purpose: Text = ""
    """The purpose for which ``round`` was ended, if any."""
    excluded: tuple[Exclusion, ...] = ()
    """The nodes that ``round`` has left out, or that the next round is about to."""
    absences: tuple[Absence, ...] = ()
    """The first nodes that dropped out of ``round``, in case this lighthouse exits before the next round."""


class RoundFormed(NamedTuple):
    """Sent to all nodes of a new round."""

    epoch: UInt63
    round: RoundAssignment


class StoreAnswer(NamedTuple):
    round: UInt63
    serial: UInt63
    values: tuple[Opaque, ...]
    amount: UInt63
    """For ADD, the counter's new value. For SET, a flag: 1 if ``values`` holds the notes of all nodes."""
    problem: Text
    """The error message, or empty on success."""
    round_over: bool
    """Whether the request failed because its round has ended."""
