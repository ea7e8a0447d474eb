"""The messages between members and the lighthouse, and the records that all messages share.

A *member* is a replica that has joined a job. Its *listener* is a helper process or thread that sends its
heartbeats and receives failure notifications. A *token* is a random ID of one registered process. The *epoch*
is a number that increases with every start of the lighthouse, and is unrelated to training epochs. A
*round* is one quorum request of a member. A *standing quorum* is a quorum that its members reuse for many
steps, and a *formation* is one uninterrupted period of that reuse.

Messages for elastic agents and dashboards are in separate modules, and ``protocol`` lists them all. Every
message is a ``NamedTuple``: immutable, without a ``__dict__``, and already an array of fields for msgpack.
Messages of different kinds can compare equal as tuples, so dispatch on the type.

Each field's annotation holds its bounds, which ``codec`` enforces, so no field is a plain ``int``, ``float``,
``str`` or ``bytes``. No message carries wall-clock time, because the clocks of two hosts are never compared.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from enum import IntEnum
from typing import Annotated, Any, NamedTuple, TypeVar

from msgspec import Meta

from procguard.system.progress import Signal
from procguard.system.signals import signal_name

CAPABILITY_LEVEL = 0
"""Announced to peers, so that they send only enum values that this release can decode.

It must equal the highest level in ``capabilities.ADDED_VALUES``.
"""
DEFAULT_PORT = 29510
FRAME_BYTES_MAX = 1 << 20
"""The size limit for a member's frames. The lighthouse's answers, such as a large quorum, may exceed it."""
ANSWER_BYTES_MAX = 1 << 26
DATA_BYTES_MAX = 1 << 16
NAMED_MAX = 6
"""The maximum number of replicas that one message names."""
BROKEN_QUORUM = (1 << 32) + 1
"""The amount that is added to ``commit_failures`` when a quorum was invalidated before its step began.

Like a failed commit, the increase forces a new quorum ID and a different peer to heal from. Unlike a failed
commit, it is not counted as a lost step. The number of failed commits is ``commit_failures % BROKEN_QUORUM``.
"""
STOP_DEADLINE_S = 5.0
"""The total time that a stopping replica waits for its peers. Schedulers often kill it after 30 seconds."""
QUORUM_NUMBER_BITS = 21
EPOCH_MAX = (1 << (63 - QUORUM_NUMBER_BITS)) - 1


UInt63 = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]
Seconds = Annotated[float, Meta(ge=0, le=sys.float_info.max)]
"""Always finite: the upper bound rejects infinity, and the lower bound rejects NaN."""
Share = Annotated[float, Meta(ge=0, le=1)]
Token = Annotated[bytes, Meta(min_length=16, max_length=16)]
Name = Annotated[str, Meta(min_length=1, max_length=255)]
Text = Annotated[str, Meta(max_length=4096)]
Topic = Annotated[bytes, Meta(max_length=64)]
Opaque = Annotated[bytes, Meta(max_length=DATA_BYTES_MAX)]

TEXT_MAX = 4096

R = TypeVar("R", bound=tuple[Any, ...])


def optional_fields(*names: str) -> Callable[[type[R]], type[R]]:
    """Declare the trailing fields of a record that older peers do not send.

    If a frame lacks one of these fields, the decoder uses the field's default. All other fields are required
    in a frame, even if the constructor has a default for them.
    """

    def declare(record: type[R]) -> type[R]:
        defaults = record._field_defaults  # type: ignore[attr-defined]
        for name in defaults.keys() - set(names):
            # msgspec reads ``_field_defaults``. The constructor keeps a separate copy of the defaults.
            del defaults[name]
        if "capability_level" in defaults:
            defaults["capability_level"] = 0  # the level of a peer that announces none
        return record

    return declare


def clipped(text: str, length_max: int = TEXT_MAX) -> str:
    """Return ``text`` as valid UTF-8 that fits into a ``Text`` field."""
    return text[:length_max].encode(errors="replace").decode()


class Incarnation(NamedTuple):
    """Identifies one membership of a replica. The replica gets a greater incarnation each time it rejoins."""

    epoch: UInt63
    number: UInt63

    def __str__(self) -> str:
        return f"{self.epoch}.{self.number}"


class QuorumId(NamedTuple):
    """Identifies a quorum. The ID changes when the members change or a commit fails.

    An earlier ID is never assigned again, even after a lighthouse restart.
    """

    epoch: UInt63
    number: UInt63

    @property
    def packed(self) -> int:
        """Both fields packed into one order-preserving int64, for libraries that need a single integer."""
        return self.epoch << QUORUM_NUMBER_BITS | self.number

    @classmethod
    def of_packed(cls, packed: int) -> QuorumId:
        """Unpack an ID, so that it can be displayed the way the lighthouse displays it."""
        return cls(packed >> QUORUM_NUMBER_BITS, packed & ((1 << QUORUM_NUMBER_BITS) - 1))

    def __str__(self) -> str:
        return f"{self.epoch}.{self.number}"


@optional_fields("pid_namespace")
class Process(NamedTuple):
    """Identifies a process by machine, boot and start time, because PIDs are reused."""

    host: Text
    boot_id: Text
    pid: UInt63
    start_time: UInt63
    """Clock ticks after boot (/proc/PID/stat, field 22); 0 where unknown."""
    pid_namespace: UInt63 = 0
    """The namespace's inode, or 0 if unknown. Containers on one host can have the same PIDs."""


class CauseKind(IntEnum):
    """Why a membership ended."""

    LEFT = 0
    """The replica announced that it was leaving, exited with code 0, or exited on a termination signal."""
    PROCESS_EXIT = 1
    PROCESS_REPLACED = 2
    """The process replaced itself with another program by calling ``exec``."""
    HEARTBEAT_TIMEOUT = 3
    CONNECTION_LOST = 4
    STOPPED = 5
    """The process stayed suspended (SIGSTOP) for too long."""
    STALLED = 6
    """The process made no progress, or kept its peers waiting, for too long."""
    SUPERSEDED = 7
    """A newer incarnation took the replica ID."""
    LOST_IN_RESTART = 8
    """The replica did not reconnect with all of its ranks in time after a lighthouse restart."""
    OPERATOR = 9
    """An operator evicted the replica with a ``Kill`` request."""


_IN_WORDS = {
    CauseKind.LEFT: "left",
    CauseKind.PROCESS_EXIT: "process exited",
    CauseKind.PROCESS_REPLACED: "process replaced itself (exec)",
    CauseKind.HEARTBEAT_TIMEOUT: "heartbeat timed out",
    CauseKind.CONNECTION_LOST: "connection lost",
    CauseKind.STOPPED: "process stopped (SIGSTOP)",
    CauseKind.STALLED: "no progress",
    CauseKind.SUPERSEDED: "superseded by a new process",
    CauseKind.LOST_IN_RESTART: "did not come back after the lighthouse restarted",
    CauseKind.OPERATOR: "ended by an operator",
}


@optional_fields()
class Cause(NamedTuple):
    """Why a membership ended, with details. ``text`` is, for example, the trainer's exception."""

    kind: CauseKind
    exit_code: UInt63 | None = None
    signal: UInt63 | None = None
    core_dumped: bool = False
    text: Text = ""

    @property
    def is_suspicion(self) -> bool:
        """Whether the failure is only suspected. A member that is alive can rejoin without a restart."""
        return self.kind not in (CauseKind.LEFT, CauseKind.PROCESS_EXIT, CauseKind.PROCESS_REPLACED)

    def __str__(self) -> str:
        words = _IN_WORDS[self.kind]
        if self.kind is CauseKind.LEFT and self.signal is not None:
            words = f"left after receiving {signal_name(self.signal)}"
        elif self.signal is not None:
            words = f"killed by {signal_name(self.signal)}"
        elif self.exit_code is not None:
            words = f"exited with code {self.exit_code}"
        if self.core_dumped:
            words += ", core dumped"
        return f"{words} ({self.text})" if self.text else words


class Phase(IntEnum):
    """What a trainer is doing; only time spent in COMPUTE counts against its ``progress_timeout``."""

    STARTING = 0
    COMPUTE = 1
    """Running the training script's own code, such as data loading or the forward and backward passes."""
    QUORUM = 2
    """Waiting for a quorum to form."""
    COLLECTIVE = 3
    """Waiting for peers in a collective or in the commit vote."""
    HEAL = 4
    """Sending training state to a peer, or fetching and loading a peer's state."""
    PAUSED = 5
    """In a declared pause, such as a ``pause_progress()`` block."""


PHASE_SIGNALS = dict.fromkeys(Phase, Signal.PAUSE) | {
    Phase.COMPUTE: Signal.RESUME,
    Phase.QUORUM: Signal.WAIT,
    Phase.COLLECTIVE: Signal.WAIT,
}


@optional_fields("formation", "lease_s")
class QuorumClaim(NamedTuple):
    """A member's last quorum, reported to a lighthouse that may have restarted."""

    quorum_id: QuorumId
    members: tuple[tuple[Name, Incarnation], ...]
    formation: UInt63 = 0
    """The standing quorum's formation number, or 0 if the quorum is valid for only one step."""
    lease_s: Seconds = 0.0
    """How long a member reuses the quorum without hearing from the lighthouse."""


class Claim(NamedTuple):
    """A member's request to continue with its existing incarnation. A claim never creates an incarnation."""

    incarnation: Incarnation
    quorum: QuorumClaim | None


@optional_fields()
class Provenance(NamedTuple):
    """The launch details that a trainer gets from its launcher. Empty fields are unknown."""

    launch_id: Text = ""
    group: Text = ""
    """The launcher's name for the replica group. Unlike a replica ID, it survives restarts."""
    attempt: Text = ""
    """Identifies one start of the group. All of its ranks share the value, and a restart changes it."""
    is_restart: bool = False
    exited_attempt: Text = ""
    """The last attempt whose script exited deliberately, rather than by a signal or an exception."""


@optional_fields("capability_level", "provenance", "rounds", "has_auto_timeout")
class Hello(NamedTuple):
    """Registers a process. The process joins the job, or keeps its existing incarnation if ``claim`` is set.

    A trainer's Hello has an empty ``topic``. A listener's Hello has a topic that no other process subscribes
    to. When that subscription ends, the lighthouse knows that the listener has disconnected.
    """

    job_id: Name
    replica_id: Name
    token: Token
    process: Process
    group_rank: UInt63 = 0
    group_world_size: UInt63 = 1
    group_run: Text = ""
    """An ID shared by the ranks that were launched together. Empty for a group with one rank."""
    claim: Claim | None = None
    topic: Topic = b""
    group_address: Text = ""
    """The address of the group server that this process runs (rank 0's session), or empty."""
    epoch: UInt63 = 0
    """The highest epoch that the sender has seen. A lighthouse with a lower epoch increases its own."""
    min_replicas: UInt63 = 0
    progress_timeout_s: Seconds = 0.0
    """0 disables the timeout."""
    capability_level: UInt63 = CAPABILITY_LEVEL
    provenance: Provenance | None = None
    rounds: UInt63 = 0
    """The number of quorum requests that the rank has made. Nonzero if it rejoins without restarting."""
    has_auto_timeout: bool = False
    """Whether ``progress_timeout`` is "auto".

    If so, ``progress_timeout_s`` is only a fallback, for example for a lighthouse that lacks "auto".
    """


class StopScope(IntEnum):
    """What stops gracefully after a step."""

    NONE = 0
    GROUP = 1
    """All ranks of this replica."""
    JOB = 2
    """All replicas of the job."""


@optional_fields("stops")
class Heartbeat(NamedTuple):
    token: Token
    incarnation: Incarnation
    threaded: bool
    """Whether the heartbeats come from a thread in the trainer's own process, which the GIL can delay.

    If True, ``Settings.thread_heartbeat_timeout_s`` applies instead of the normal heartbeat timeout.
    """
    stopped: bool
    """Whether the trainer is stopped by a signal (process state T), as opposed to a debugger (state t)."""
    phase: Phase
    progress: UInt63
    """A counter that increases whenever the trainer makes progress. It is used to detect hangs."""
    step: UInt63
    stops: StopScope = StopScope.NONE
    """The stop that the trainer requests, for example after a signal."""


class Rank(NamedTuple):
    """The connection details of one rank of a replica group, as listed in a quorum."""

    handle: Text
    checkpoint_metadata: Text


class Failure(IntEnum):
    """Why a step failed on one rank. A greater value is more specific about the cause."""

    NONE = 0
    PEER = 1
    """A collective failed or was aborted."""
    TIMEOUT = 2
    """A peer did not arrive in time."""
    HEAL = 3
    """The state could not be fetched."""
    LOCAL = 4
    """The training loop reported an error."""


@optional_fields("serves_observers", "observes", "waited_s")
class StepReport(NamedTuple):
    """A replica's report about its last step, sent with its next quorum request."""

    accepts_probes: bool = False
    """Whether the handle of the replica's process group is a TCP address that accepts test connections."""
    quorum: UInt63 = 0
    """The ID of the step's quorum, as returned by ``QuorumId.packed``.

    0 before the first step, and after a quorum that was formed for a quarantined replica or for observers.
    """
    failure: Failure = Failure.NONE
    error: Text = ""
    silent_peers: tuple[Name, ...] = ()
    """The first few replicas that did not respond while the process group was connecting."""
    compute_s: Seconds = 0.0
    """Time in the step that was not spent waiting or in a declared pause."""
    timeout_s: Seconds = 0.0
    nonfinite_steps: UInt63 = 0
    """Consecutive steps in which the replica's gradients were excluded as non-finite."""
    has_healed: bool = False
    batch: UInt63 | None = None
    """The batch's job-wide number. Set if the step failed and a data loader reported the batch's indices."""
    samples: Text = ""
    """The first sample indices of the batch, for display. Set only if ``failure`` is ``LOCAL``."""
    serves_observers: bool = False
    """Whether the replica can send its state to observers: starting replicas that are not in a quorum yet."""
    observes: bool = False
    """Whether the replica is an observer, which requests the job's state but not membership in a quorum."""
    waited_s: Seconds = 0.0
    """The time that the step spent waiting in collectives. Set only for a failed step."""


@optional_fields("can_stand", "stops", "stop_reason", "report")
class Participant(NamedTuple):
    """A member's quorum request, and its entry in the resulting quorum."""

    replica_id: Name
    incarnation: Incarnation
    round: UInt63
    """The sequence number of the request. A request that repeats a number gets the same answer again."""
    step: UInt63
    committed_in: UInt63
    """Packed id of the quorum in which ``step`` was committed; 0 before the first commit."""
    world_size: UInt63
    address: Text
    """The replica's host. A torchft ``LighthouseClient`` sends a manager address instead."""
    shrink_only: bool
    commit_failures: UInt63
    data: Opaque
    """Data for the other members, such as a description of the replica's model and data."""
    ranks: tuple[Rank, ...]
    can_stand: bool = False
    """Whether the member supports standing quorums, which are reused without a request per step."""
    stops: StopScope = StopScope.NONE
    stop_reason: Text = ""
    """A human-readable reason for the stop, or empty."""
    report: StepReport | None = None
    """Set only in a request, not in a quorum. Earlier releases send None."""

    @property
    def gave_up_step(self) -> bool:
        """Whether the member began a step in its last quorum and did not commit it."""
        return 0 < self.commit_failures < BROKEN_QUORUM

    def stop_deadline(self, now: float) -> float:
        """Return when a replica that is stopping withdraws this request."""
        return now + max(0.0, STOP_DEADLINE_S - (self.report.waited_s if self.report else 0.0))


class QuorumRequest(NamedTuple):
    token: Token
    ttl_s: Seconds
    """How long the request stays valid. 0 withdraws the request for this round."""
    participant: Participant


class LeaveReason(IntEnum):
    """Why a replica leaves its job."""

    UNSTATED = 0
    """The replica exited with code 0 without calling ``shutdown()``, or runs an earlier release."""
    FINISHED = 1
    """The replica completed its training loop."""
    STOPPED = 2
    """This replica stopped gracefully before the end of training."""
    JOB_STOPPED = 3
    """The replica stopped because a graceful stop was agreed for the whole job."""
    FAILED = 4


@optional_fields("reason")
class Leave(NamedTuple):
    token: Token
    incarnation: Incarnation
    step: UInt63
    reason: LeaveReason = LeaveReason.UNSTATED


class Blocked(NamedTuple):
    """A rank's request to evict its replica, because the replica's other ranks are stuck in a failed step."""

    token: Token
    incarnation: Incarnation
    text: Text


@optional_fields("step")
class Obituary(NamedTuple):
    """An exit report: the kernel confirms that the process given by ``token`` or ``process`` has exited."""

    job_id: Name
    token: Annotated[bytes, Meta(max_length=16)]
    process: Process
    cause: Cause
    step: UInt63 = 0
    """The number of steps that the process had committed, or 0 if unknown."""


@optional_fields("asked_at")
class Resync(NamedTuple):
    """A listener's request for all notifications after ``seq``, to catch up or to confirm it missed none."""

    token: Token
    epoch: UInt63
    seq: UInt63
    asked_at: Seconds = 0.0
    """The send time on the listener's clock, echoed in ``NoticeBatch``. 0 if no echo is needed."""


class Lookup(NamedTuple):
    """A rank's request for the address of its group's server on rank 0."""

    token: Token


class AnswerWanted(NamedTuple):
    """A new group server's request to resend the quorum that the old server got for ``round``, if any."""

    token: Token
    incarnation: Incarnation
    round: UInt63


class Kill(NamedTuple):
    """An operator's request to evict one incarnation. Repeating it cannot affect a later incarnation."""

    job_id: Name
    replica_id: Name
    incarnation: Incarnation


class Drain(NamedTuple):
    """An operator's request that a replica or its whole job stop gracefully after a step.

    A replica normally learns of the stop from its next quorum. The lighthouse also sends this message to a
    replica that is waiting for a quorum, because that quorum may never form.
    """

    job_id: Name
    replica_id: Name
    incarnation: Incarnation
    scope: StopScope
    reason: Text


@optional_fields("standing_lease_s", "observer_wait_s")
class Settings(NamedTuple):
    """Cluster-wide settings in seconds. The lighthouse distributes them, so that members cannot disagree."""

    heartbeat_interval_s: Seconds
    heartbeat_timeout_s: Seconds
    thread_heartbeat_timeout_s: Seconds
    disconnect_grace_s: Seconds
    join_timeout_s: Seconds
    standing_lease_s: Seconds = 0.0
    """How long a member reuses its quorum without hearing from the lighthouse. 0 disables reuse."""
    observer_wait_s: Seconds = 0.0
    """How long an observer waits for its peers to reach a step boundary and send their state.

    An observer is a starting replica that fetches the job's state before it joins a quorum. The lighthouse
    adds a multiple of the step time to this wait. 0 means that the lighthouse does not support observers.
    """


@optional_fields("capability_level")
class Welcome(NamedTuple):
    epoch: UInt63
    incarnation: Incarnation
    notice_port: UInt63
    seq: UInt63
    settings: Settings
    capability_level: UInt63 = CAPABILITY_LEVEL


class Rejection(IntEnum):
    """Why a registration request (``Hello``) was rejected."""

    ID_IN_USE = 0
    """Another live process has the replica ID."""
    MIN_REPLICAS_CONFLICT = 1
    """The replica's minimum number of replicas conflicts with the job's."""
    BURIED = 2
    """The lighthouse has already received an exit report for this process."""
    UNSUPPORTED = 3
    """The server cannot serve this client, for example because their versions are incompatible."""
    FULL = 4
    """The lighthouse has reached its limit on jobs or members."""
    RUN_CONFLICT = 5
    """The node's settings conflict with those of another node in the run, or its node rank is taken."""


class Rejected(NamedTuple):
    """Rejects a Hello. ``host`` and ``pid`` identify the process that holds the replica ID."""

    reason: Rejection
    text: Text
    host: Text
    pid: UInt63


class Rejoin(NamedTuple):
    """The incarnation has ended. The member aborts, stops heartbeats, and rejoins at ``start_quorum``."""

    token: Token
    incarnation: Incarnation
    cause: Cause


class HelloWanted(NamedTuple):
    """Requests a Hello with a claim, because the lighthouse does not know the token, as after a restart."""

    epoch: UInt63


class BadBatch(NamedTuple):
    """A batch on which steps fail, whichever replica processes it."""

    number: UInt63
    text: Text
    is_certain: bool
    """Whether the batch is known to be the cause. False if, for example, all batches of the step fail."""


@optional_fields("loss", "observers")
class Directive(NamedTuple):
    """The lighthouse's instructions to replicas that send step reports."""

    quarantine: Text = ""
    """The reason why the replica is quarantined, or empty.

    A quarantined replica is the only member of its quorum. It runs a trial step that does not commit.
    """
    must_exit: bool = False
    """The quarantined replica will not be readmitted."""
    batch_shift: UInt63 = 0
    """The number of positions by which the step's batches are rotated among the contributing replicas."""
    bad_batches: tuple[BadBatch, ...] = ()
    lost_step: UInt63 = 0
    """The step that the job had already reached, if this quorum starts from an earlier step. Otherwise 0."""
    is_late: bool = False
    """Whether the job ended at ``lost_step`` without this quorum's members. If so, they must not train."""
    loss: Text = ""
    """A message that explains why the job rolled back, or why the members must not train (``is_late``)."""
    observers: tuple[Name, ...] = ()
    """The starting replicas that fetch the other members' state. If not empty, the quorum runs no step."""


@optional_fields("formation", "lease_s", "directive")
class Quorum(NamedTuple):
    quorum_id: QuorumId
    job_id: Name
    participants: tuple[Participant, ...]
    """Sorted by replica_id; the index is the replica rank."""
    formation: UInt63 = 0
    """The standing quorum's formation number, or 0 if the quorum is valid for only one step.

    Members reuse a standing quorum until it is invalidated. If the same members then form a quorum again,
    ``quorum_id`` stays the same and ``formation`` increases.
    """
    lease_s: Seconds = 0.0
    """How long a member reuses a standing quorum without hearing from the lighthouse.

    This value applies even if the lighthouse's setting has changed since.
    """
    directive: Directive | None = None

    @property
    def is_trial(self) -> bool:
        """Whether this quorum is for a quarantined replica or for observers. No step commits in either."""
        return self.directive is not None and bool(self.directive.quarantine or self.directive.observers)

    @property
    def claim(self) -> QuorumClaim:
        """The description of this quorum that its members send to a restarted lighthouse."""
        members = tuple([(p.replica_id, p.incarnation) for p in self.participants])
        return QuorumClaim(self.quorum_id, members, self.formation, self.lease_s)


class Regroup(NamedTuple):
    """Ends one formation of a standing quorum: members request a new quorum after ``at_step`` commits.

    A formation is one period of reuse, numbered by ``Quorum.formation``. A member that is still in an earlier
    formation must request a new quorum too, whichever step it has reached.
    """

    quorum_id: QuorumId
    formation: UInt63
    at_step: UInt63
    is_over: bool
    """Whether a member has already requested a new quorum, so that the others can abandon their step."""

    @property
    def order(self) -> tuple[int, int]:
        """A sort key that is greater for a later formation of the same job."""
        return self.quorum_id.epoch, self.formation


class QuorumFormed(NamedTuple):
    epoch: UInt63
    quorum: Quorum


class Reason(IntEnum):
    """Why there is no quorum yet."""

    NOBODY_ASKED = 0
    """No eligible replica has requested a quorum."""
    TOO_FEW_REPLICAS = 1
    """Fewer than ``min_replicas`` replicas are ready, or the only up-to-date replica is not ready."""
    NO_MAJORITY = 2
    """The requesting replicas are not a majority of the live replicas."""
    PREVIOUS_MEMBERS_MISSING = 3
    """Some members of the last quorum have not requested a new one yet."""
    MEMBERS_MISSING = 4
    """Enough replicas have requested a quorum, but the lighthouse still waits for other replicas."""
    SETTLING = 5
    """The lighthouse has restarted, and is waiting for its members to reconnect."""
    QUORUM_STANDS = 6
    """The members of the last quorum are still training in it and have not requested a new one."""


_WAITS_FOR = {
    Reason.NOBODY_ASKED: "no replica has requested a quorum",
    Reason.TOO_FEW_REPLICAS: "too few replicas are ready",
    Reason.NO_MAJORITY: "the requesting replicas are not a majority",
    Reason.PREVIOUS_MEMBERS_MISSING: "members of the last quorum have not sent a request yet",
    Reason.MEMBERS_MISSING: "live replicas have not sent a request yet",
    Reason.SETTLING: "the lighthouse restarted and is waiting for its members to reconnect",
    Reason.QUORUM_STANDS: "the current quorum admits new replicas at the next step boundary",
}


class QuorumWaiting(NamedTuple):
    """No quorum yet: ``have`` of ``need`` members are ready, and ``missing`` names some of the others."""

    reason: Reason
    have: UInt63
    need: UInt63
    missing: tuple[Name, ...]

    def __str__(self) -> str:
        replicas = "replica" if len(self.missing) == 1 else "replicas"
        missing = f"; missing: {replicas} {', '.join(self.missing)}" if self.missing else ""
        return f"{_WAITS_FOR[self.reason]}, {self.have} of {self.need}{missing}"


class Excluded(NamedTuple):
    """Notifies a live member that a newer quorum does not include it.

    Sent only to a member that has no pending quorum request. The quorum may not have formed yet.
    """

    token: Token
    quorum_id: QuorumId


@optional_fields("peer_step")
class LookedUp(NamedTuple):
    """The address of this incarnation's group server. It is empty until rank 0 has reported it."""

    incarnation: Incarnation
    group_address: Text
    peer_step: UInt63 | None = None
    """The highest step that another live replica has reached, plus 1 if that replica is requesting a quorum.

    A replica whose step is below ``peer_step`` can heal from a peer. A lighthouse of an earlier release sends
    no value, which is decoded as None.
    """


class Ack(NamedTuple):
    """Acknowledges a Leave, an Obituary or a withdrawn QuorumRequest, identified by its ``kind`` number."""

    kind: UInt63
    token: Annotated[bytes, Meta(max_length=16)]


class OperatorResult(IntEnum):
    DONE = 0
    """Also returned if the incarnation had already ended, for any reason."""
    NOT_ALLOWED = 1
    """The request was not sent with an operator's key."""
    UNKNOWN = 2
    """The lighthouse does not know the job, the replica or the incarnation."""


class OperatorAnswer(NamedTuple):
    """The result of a Kill or a Drain. For a Kill, it is sent after the failure notification."""

    replica_id: Name
    incarnation: Incarnation
    result: OperatorResult


class Notice(NamedTuple):
    """A notification that one incarnation of a member has failed or left."""

    replica_id: Name
    incarnation: Incarnation
    cause: Cause
    step: UInt63
    """The member's last known step. The value is exact if the member left instead of failing."""

    @property
    def left(self) -> bool:
        return self.cause.kind is CauseKind.LEFT

    @property
    def left_in_good_order(self) -> bool:
        """Whether the member left voluntarily between two steps.

        An exit by a signal does not count, because it can happen during a collective.
        """
        return self.left and self.cause.signal is None

    def __str__(self) -> str:
        return f"{self.replica_id}: {self.cause}, step {self.step}"


@optional_fields("regroup", "asked_at")
class NoticeBatch(NamedTuple):
    """A job's notifications that are published together. ``seq`` numbers the batches within the epoch."""

    epoch: UInt63
    seq: UInt63
    notices: tuple[Notice, ...]
    regroup: Regroup | None = None
    """The job's latest ``Regroup``, if the listener has not received it yet."""
    asked_at: Seconds = 0.0
    """The send time of the ``Resync`` that this batch answers, on the listener's clock.

    The batch contains everything that was published before that time. The lease of a standing quorum
    therefore starts at ``asked_at``, not when the batch arrives.
    """


class Beacon(NamedTuple):
    """The ``seq`` of a job's last ``NoticeBatch``, published twice per second to reveal missed batches."""

    epoch: UInt63
    seq: UInt63


class Divergence(NamedTuple):
    """Replicas whose states should be identical after this step, but differ."""

    step: UInt63
    odd: tuple[Name, ...]
    """The replicas that differ from the majority, or all compared replicas if there is no majority."""
    majority: tuple[Name, ...]
    """The replicas whose state counts as correct. Normally, they are over half of the compared replicas."""
    healing: tuple[Name, ...]
    """The replicas in ``odd`` that load the majority's state."""

    def __str__(self) -> str:
        odd, when = _enumerated(self.odd), f"after step {self.step}"
        if not self.majority:
            return f"the states of {odd} differ {when}; there is no majority, so no replica is healed"
        healing_note = f"; {_enumerated(self.healing)} will heal" if self.healing else ""
        return f"the state of {odd} differs from that of {_enumerated(self.majority)} {when}{healing_note}"


def _enumerated(names: tuple[str, ...]) -> str:
    """Format names as ``a, b and c``, truncating long lists."""
    if len(names) > NAMED_MAX:
        names = (*names[: NAMED_MAX - 1], f"{len(names) - NAMED_MAX + 1} more")
    return " and ".join(filter(None, [", ".join(names[:-1]), names[-1]]))


def notice_topic(job_id: str) -> bytes:
    """Return a job's topic. It ends with a terminator, so that ``train`` does not match ``train2``."""
    return job_id.encode() + b"\0"


def listener_topic(nonce: bytes) -> bytes:
    """Return a listener's private topic. It cannot match a job's topic, because job IDs are never empty."""
    return b"\0" + nonce
