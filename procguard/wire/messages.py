"""The messages between replicas and the lighthouse (the quorum server), and their shared field types.

- A *member* is a replica that has joined a job. If it has several ranks, a *group server* on rank 0
  coordinates them.
- A *listener* is a helper process or thread that sends a rank's heartbeats and receives notifications.
- A *token* is the random ID of a registered process.
- The *epoch* increases with every start of the lighthouse. It is unrelated to training epochs.
- A *round* is the sequence number of a member's quorum request.
- A *standing quorum* is reused for many steps, without a request per step. Its members hold a *lease*, which
  expires if they lose contact with the lighthouse.
- An *observer* is a starting replica that fetches the training state before it joins a quorum.
- A *quarantined* replica is suspected of being faulty. It runs trial steps alone, which never commit.

Messages are named tuples, so two messages of different types can compare equal. Every field's annotation must
declare its bounds, which ``codec`` enforces. No message carries wall-clock time, because the clocks of two
hosts are never compared.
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
"""The size limit for messages to the lighthouse. Its replies, such as a large quorum, may exceed this."""
ANSWER_BYTES_MAX = 1 << 26
DATA_BYTES_MAX = 1 << 16
NAMES_SHOWN_MAX = 6
"""Lists of replica names in status and error messages are truncated to this length."""
BROKEN_QUORUM_MULTIPLIER = (1 << 32) + 1
"""Packs two counters into the single field ``Participant.commit_failures``.

The field holds ``failed_commits + broken_quorums * BROKEN_QUORUM_MULTIPLIER``. A quorum is *broken* if it is
invalidated before its step begins. If the field is nonzero, the next quorum gets a new ID. A broken quorum
also makes the replica heal from a different peer, as a failed commit does. Unlike a failed commit, a broken
quorum does not count as a lost step.
"""
STOP_DEADLINE_S = 5.0
"""How long a stopping replica waits for its peers. Well below the 30 s grace period of many schedulers."""
QUORUM_NUMBER_BITS = 21
EPOCH_MAX = (1 << (63 - QUORUM_NUMBER_BITS)) - 1


UInt63 = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]
Seconds = Annotated[float, Meta(ge=0, le=sys.float_info.max)]
"""Always finite: the upper bound rejects infinity, and the lower bound rejects NaN."""
Fraction = Annotated[float, Meta(ge=0, le=1)]
Token = Annotated[bytes, Meta(min_length=16, max_length=16)]
Name = Annotated[str, Meta(min_length=1, max_length=255)]
Text = Annotated[str, Meta(max_length=4096)]
Topic = Annotated[bytes, Meta(max_length=64)]
Opaque = Annotated[bytes, Meta(max_length=DATA_BYTES_MAX)]

TEXT_MAX = 4096

R = TypeVar("R", bound=tuple[Any, ...])


def optional_fields(*names: str) -> Callable[[type[R]], type[R]]:
    """Class decorator that names the trailing fields that older peers do not send.

    The decoder fills in their defaults. It requires all other fields, even those that have a default.
    """

    def declare(record: type[R]) -> type[R]:
        defaults = record._field_defaults  # type: ignore[attr-defined]
        for name in defaults.keys() - set(names):
            # msgspec reads ``_field_defaults``, but a ``NamedTuple`` constructor stores its defaults
            # separately. Deleting an entry therefore makes the field required only for decoding.
            del defaults[name]
        if "capability_level" in defaults:
            defaults["capability_level"] = 0  # a peer that sends no capability level has level 0
        return record

    return declare


def clipped(text: str, length_max: int = TEXT_MAX) -> str:
    """Truncate ``text`` and replace any characters that cannot be encoded as UTF-8."""
    return text[:length_max].encode(errors="replace").decode()


class Incarnation(NamedTuple):
    """Identifies one period of a replica's membership in a job.

    It increases each time the replica rejoins.
    """

    epoch: UInt63
    number: UInt63

    def __str__(self) -> str:
        return f"{self.epoch}.{self.number}"


class QuorumId(NamedTuple):
    """Changes when a quorum's members change or a commit fails. Never reused, even across restarts."""

    epoch: UInt63
    number: UInt63

    @property
    def packed(self) -> int:
        """The ID as an order-preserving int64, for libraries that need a single integer."""
        return self.epoch << QUORUM_NUMBER_BITS | self.number

    @classmethod
    def of_packed(cls, packed: int) -> QuorumId:
        """The inverse of ``packed``."""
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
    """Why a replica stopped being a member of its job."""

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
    """The replica was replaced by a newer incarnation with the same replica ID."""
    LOST_IN_RESTART = 8
    """The replica did not reconnect with all of its ranks in time after a lighthouse restart."""
    OPERATOR = 9
    """An operator sent a ``Kill`` request."""


_CAUSE_DESCRIPTIONS = {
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


class LeaveReason(IntEnum):
    UNSTATED = 0
    """The replica exited with code 0 without calling ``shutdown()``, or runs an earlier release."""
    FINISHED = 1
    STOPPED = 2
    """This replica stopped gracefully before the end of training."""
    JOB_STOPPED = 3
    """The replica stopped because a graceful stop was agreed for the whole job."""
    FAILED = 4


@optional_fields("leave_reason")
class Cause(NamedTuple):
    """A ``CauseKind`` with details. ``text`` is, for example, the trainer's exception."""

    kind: CauseKind
    exit_code: UInt63 | None = None
    signal: UInt63 | None = None
    core_dumped: bool = False
    text: Text = ""
    leave_reason: LeaveReason = LeaveReason.UNSTATED

    @property
    def is_suspicion(self) -> bool:
        """Whether the process may still be alive, in which case it can rejoin without a restart."""
        return self.kind not in (CauseKind.LEFT, CauseKind.PROCESS_EXIT, CauseKind.PROCESS_REPLACED)

    def __str__(self) -> str:
        words = _CAUSE_DESCRIPTIONS[self.kind]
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
    COLLECTIVE = 3
    """Waiting for peers in a collective or in the commit vote."""
    HEAL = 4
    """Sending training state to a peer, or fetching and loading a peer's state."""
    PAUSED = 5
    """The script has suspended the progress timeout, for example with ``pause_progress()``."""


PHASE_SIGNALS = dict.fromkeys(Phase, Signal.PAUSE) | {
    Phase.COMPUTE: Signal.RESUME,
    Phase.QUORUM: Signal.WAIT,
    Phase.COLLECTIVE: Signal.WAIT,
}


@optional_fields("formation", "lease_s")
class QuorumClaim(NamedTuple):
    """A member's last quorum, from which a restarted lighthouse recovers. See ``Quorum`` for the fields."""

    quorum_id: QuorumId
    members: tuple[tuple[Name, Incarnation], ...]
    formation: UInt63 = 0
    lease_s: Seconds = 0.0


class Claim(NamedTuple):
    """Sent by a member that reconnects, to keep its existing incarnation. It never creates a new one."""

    incarnation: Incarnation
    quorum: QuorumClaim | None


@optional_fields("replicas")
class Provenance(NamedTuple):
    """The launch details that a trainer gets from its launcher. Empty fields are unknown."""

    launch_id: Text = ""
    group: Text = ""
    """The launcher's name for the replica group. Unlike a replica ID, it survives restarts."""
    attempt: Text = ""
    """Identifies one start of the group. All of its ranks share the value, and a restart changes it."""
    is_restart: bool = False
    exited_attempt: Text = ""
    """The last ``attempt`` in which the script exited deliberately.

    Attempts that were terminated by a signal or an uncaught exception are not recorded here.
    """
    replicas: UInt63 = 0
    """The number of replicas that the job was launched with."""


@optional_fields("capability_level", "provenance", "rounds", "has_auto_timeout")
class Hello(NamedTuple):
    """Registers a process with the lighthouse.

    If the process is reconnecting, ``claim`` describes the membership that it wants to keep.

    ``topic`` is the private ZeroMQ topic that the rank's listener subscribes to, or empty. The lighthouse
    detects a disconnected listener by the loss of that subscription.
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
    """The group server's address, if this process runs it."""
    epoch: UInt63 = 0
    """The highest epoch that the sender has seen. The lighthouse raises its own epoch if it is lower."""
    min_replicas: UInt63 = 0
    progress_timeout_s: Seconds = 0.0
    """0 disables the timeout."""
    capability_level: UInt63 = CAPABILITY_LEVEL
    provenance: Provenance | None = None
    rounds: UInt63 = 0
    """The number of quorum requests that the rank has made. Nonzero if it rejoins without restarting."""
    has_auto_timeout: bool = False
    """Whether the progress timeout is derived from step times. ``progress_timeout_s`` is then a fallback."""


class StopScope(IntEnum):
    """The scope of a graceful stop, which takes effect at the end of a step."""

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
    """Whether the listener is a thread, which the GIL can delay. If so, a separate timeout applies."""
    stopped: bool
    """Whether the trainer is suspended by a signal such as SIGSTOP. A pause in a debugger does not count."""
    phase: Phase
    progress: UInt63
    """A counter that increases whenever the trainer makes progress, for hang detection."""
    step: UInt63
    stops: StopScope = StopScope.NONE
    """What the trainer wants to stop gracefully: nothing, its own replica, or the whole job."""


class Rank(NamedTuple):
    """The connection details of one rank of a replica group, as listed in a quorum."""

    handle: Text
    checkpoint_metadata: Text


class Failure(IntEnum):
    """Why a step failed on one rank. Greater values are more specific about the cause."""

    NONE = 0
    PEER = 1
    """A collective failed or was aborted."""
    TIMEOUT = 2
    """A peer did not arrive in time."""
    HEAL = 3
    """The training state could not be fetched from a peer."""
    LOCAL = 4
    """The training loop reported an error."""


@optional_fields("serves_observers", "observes", "waited_s", "had_wrong_result")
class StepReport(NamedTuple):
    """A replica's report about its last step, sent with its next quorum request."""

    accepts_probes: bool = False
    """Whether peers may open TCP connections to ``Rank.handle`` to test the network."""
    quorum: UInt63 = 0
    """The step's ``QuorumId.packed``. 0 before the first step, or if ``Quorum.is_trial`` was true."""
    failure: Failure = Failure.NONE
    error: Text = ""
    silent_peers: tuple[Name, ...] = ()
    """The first few replicas that did not respond while the process group was connecting."""
    compute_s: Seconds = 0.0
    """The step's duration, excluding waits and pauses."""
    timeout_s: Seconds = 0.0
    nonfinite_steps: UInt63 = 0
    """The number of consecutive steps in which the replica's gradients were dropped due to NaN or Inf."""
    has_healed: bool = False
    batch: UInt63 | None = None
    """The job-wide index of the failed step's batch. None if the step succeeded or the batch is unknown."""
    samples: Text = ""
    """The first sample indices of the batch, for display. Set only if ``failure`` is ``LOCAL``."""
    serves_observers: bool = False
    """Whether the replica can send its training state to observers."""
    observes: bool = False
    """Whether the replica is an observer."""
    waited_s: Seconds = 0.0
    """The time that the step spent waiting in collectives. Set only for a failed step."""
    had_wrong_result: bool = False
    """Whether the step was a repeat, which showed that the replica had computed wrong gradients."""


@optional_fields("can_stand", "stops", "stop_reason", "report")
class Participant(NamedTuple):
    """A member's quorum request, and its entry in the resulting quorum."""

    replica_id: Name
    incarnation: Incarnation
    round: UInt63
    """Makes the request idempotent: a retry with the same number gets the same reply."""
    step: UInt63
    committed_in: UInt63
    """The ``QuorumId.packed`` of the quorum that committed ``step``, or 0 before the first commit."""
    world_size: UInt63
    address: Text
    """The replica's host. A torchft ``LighthouseClient`` sends a manager address instead."""
    shrink_only: bool
    commit_failures: UInt63
    data: Opaque
    """An opaque payload for the other members, such as a description of the replica's model and dataset."""
    ranks: tuple[Rank, ...]
    can_stand: bool = False
    """Whether the member can be part of a standing quorum, which is reused for many steps."""
    stops: StopScope = StopScope.NONE
    stop_reason: Text = ""
    report: StepReport | None = None
    """None in the entries of a ``Quorum``. Also None if the member runs an earlier release."""

    @property
    def gave_up_step(self) -> bool:
        """Whether the member began a step in its last quorum and did not commit it."""
        return 0 < self.commit_failures < BROKEN_QUORUM_MULTIPLIER

    def stop_deadline(self, now: float) -> float:
        """Return the time at which a stopping replica gives up on this quorum request."""
        return now + max(0.0, STOP_DEADLINE_S - (self.report.waited_s if self.report else 0.0))


class QuorumRequest(NamedTuple):
    token: Token
    ttl_s: Seconds
    """How long the request stays valid. Send 0 to withdraw it."""
    participant: Participant


@optional_fields("reason")
class Leave(NamedTuple):
    token: Token
    incarnation: Incarnation
    step: UInt63
    reason: LeaveReason = LeaveReason.UNSTATED


class Blocked(NamedTuple):
    """Asks the lighthouse to evict the sender's replica, because the replica's ranks appear to be blocked.

    A rank sends this if its step has failed and the other ranks of its replica do not end that step in time.
    Those ranks may be waiting for the sender in a collective.
    """

    token: Token
    incarnation: Incarnation
    text: Text


@optional_fields("step")
class Obituary(NamedTuple):
    """An *obituary* (exit report): the process identified by ``token`` or ``process`` has exited."""

    job_id: Name
    token: Annotated[bytes, Meta(max_length=16)]
    process: Process
    cause: Cause
    step: UInt63 = 0
    """The number of steps that the process had committed, or 0 if unknown."""


@optional_fields("asked_at")
class Resync(NamedTuple):
    """From a listener: requests any ``NoticeBatch`` after ``seq`` that it may have missed."""

    token: Token
    epoch: UInt63
    seq: UInt63
    asked_at: Seconds = 0.0
    """The send time on the listener's clock, echoed in ``NoticeBatch``. 0 if no echo is needed."""


class Lookup(NamedTuple):
    """From a rank: requests the address of its group server."""

    token: Token


class AnswerWanted(NamedTuple):
    """From a restarted group server: asks the lighthouse to resend its reply to quorum request ``round``."""

    token: Token
    incarnation: Incarnation
    round: UInt63


class Kill(NamedTuple):
    """An operator's request to evict a replica. It names the incarnation, so a retry is harmless."""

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
    """The base timeout for an observer to get a peer's state. 0 if observers are not supported.

    The lighthouse extends this timeout by a few step times, because peers send state only between steps.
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
    """The process is considered dead, because the lighthouse has received an exit report for it."""
    UNSUPPORTED = 3
    """The server cannot serve this client, for example because their versions are incompatible."""
    FULL = 4
    """The lighthouse has reached its limit on jobs or members."""
    RUN_CONFLICT = 5
    """An elastic agent's settings conflict with those of another node, or its node rank is taken."""


class Rejected(NamedTuple):
    """Rejects a ``Hello``. With ``ID_IN_USE``, ``host`` and ``pid`` identify the process that has the ID."""

    reason: Rejection
    text: Text
    host: Text
    pid: UInt63


class Rejoin(NamedTuple):
    """Tells a member that it was removed from the job. It aborts its step, and rejoins for the next one."""

    token: Token
    incarnation: Incarnation
    cause: Cause


class HelloWanted(NamedTuple):
    """Asks an unknown process to resend its ``Hello``, typically after a lighthouse restart."""

    epoch: UInt63


SUSPECT_BATCH_FAILURES_MIN = 5
"""A batch that fails this many times is reported as possibly bad, even without conclusive evidence."""


class BadBatch(NamedTuple):
    """A batch that is known or suspected to make a step fail on any replica that processes it."""

    number: UInt63
    text: Text
    is_certain: bool
    """True if the failures were traced to this batch. False if the batch is only suspected."""


@optional_fields("loss", "observers")
class Directive(NamedTuple):
    """Instructions that the lighthouse attaches to a quorum, for replicas that send a ``StepReport``."""

    quarantine: Text = ""
    """Why the quorum's only member is quarantined, or empty if it is not."""
    must_exit: bool = False
    """Whether the quarantined replica must exit, because it will not be readmitted."""
    batch_shift: UInt63 = 0
    """Rotates the batches among the replicas on a retry, to distinguish a bad batch from a bad replica."""
    bad_batches: tuple[BadBatch, ...] = ()
    lost_step: UInt63 = 0
    """The highest step that the job had reached, if this quorum starts from an earlier step. Otherwise 0.

    If ``is_late`` is set, this is the step at which the job ended.
    """
    is_late: bool = False
    """Whether this quorum's members joined after the job had already ended. If so, they must not train."""
    loss: Text = ""
    """A message about lost training progress (not a loss value), for a quorum that rolls training back.

    If ``is_late`` is set, the message describes how the job ended instead.
    """
    observers: tuple[Name, ...] = ()
    """If not empty, the quorum runs no step, and only sends the training state to these observers."""


@optional_fields("formation", "lease_s", "directive")
class Quorum(NamedTuple):
    quorum_id: QuorumId
    job_id: Name
    participants: tuple[Participant, ...]
    """Sorted by replica_id; the index is the replica rank."""
    formation: UInt63 = 0
    """The sequence number of a standing quorum, or 0 if the quorum is valid for only one step.

    Unlike ``quorum_id``, it increases even if the same members form a quorum again.
    """
    lease_s: Seconds = 0.0
    """The value of ``Settings.standing_lease_s`` for this quorum, even if the setting changes later."""
    directive: Directive | None = None

    @property
    def is_trial(self) -> bool:
        """Whether this quorum commits no step.

        There are two kinds: a trial run of a quarantined replica, and a quorum that only sends the training
        state to observers.
        """
        return self.directive is not None and bool(self.directive.quarantine or self.directive.observers)

    @property
    def claim(self) -> QuorumClaim:
        members = tuple([(p.replica_id, p.incarnation) for p in self.participants])
        return QuorumClaim(self.quorum_id, members, self.formation, self.lease_s)


class Regroup(NamedTuple):
    """Tells the members of a standing quorum to request a new quorum once they reach step ``at_step``.

    ``formation`` is the standing quorum's sequence number. A member that is still in an older standing quorum
    must request a new quorum immediately.
    """

    quorum_id: QuorumId
    formation: UInt63
    at_step: UInt63
    is_over: bool
    """Whether the standing quorum is already over, for example because a member has requested a new quorum.

    If so, the remaining members can abandon their current step.
    """

    @property
    def order(self) -> tuple[int, int]:
        """A sort key that is greater for a later standing quorum."""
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


_REASON_DESCRIPTIONS = {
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
        return f"{_REASON_DESCRIPTIONS[self.reason]}, {self.have} of {self.need}{missing}"


class Excluded(NamedTuple):
    """Tells a member that a newer quorum has formed, or is forming, without it.

    It is sent only if the member has no pending quorum request.
    """

    token: Token
    quorum_id: QuorumId


@optional_fields("peer_step")
class LookedUp(NamedTuple):
    """The reply to a ``Lookup``. ``group_address`` is empty until rank 0 has reported it."""

    incarnation: Incarnation
    group_address: Text
    peer_step: UInt63 | None = None
    """The step of the most advanced healthy peer. None if the lighthouse runs an earlier release.

    A rank compares this value with its own step before it gives up waiting and restarts its replica. If a
    peer is ahead, the restart loses no progress. A peer at the same step is just as good, provided that it is
    not hung. A peer that is requesting a quorum cannot be hung, so the lighthouse adds 1 to its step to make
    it count as ahead.
    """


class Ack(NamedTuple):
    """Acknowledges a Leave, an Obituary or a withdrawn QuorumRequest, identified by its ``kind`` number."""

    kind: UInt63
    token: Annotated[bytes, Meta(max_length=16)]


class OperatorResult(IntEnum):
    """The outcome of a ``Kill`` or ``Drain`` request."""

    DONE = 0
    """The request succeeded, or the replica had already failed or left."""
    NOT_ALLOWED = 1
    """The request was not sent with an operator's key."""
    UNKNOWN = 2
    """The lighthouse does not know the job, the replica or the incarnation."""


class OperatorAnswer(NamedTuple):
    """The reply to a ``Kill`` or ``Drain``. For a ``Kill``, it is sent after the peers have been notified."""

    replica_id: Name
    incarnation: Incarnation
    result: OperatorResult


class Notice(NamedTuple):
    """A notification that a member has failed or left."""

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

    @property
    def has_finished(self) -> bool:
        """Whether the member left because its training was complete."""
        if self.cause.leave_reason is not LeaveReason.UNSTATED:
            return self.cause.leave_reason is LeaveReason.FINISHED
        # An earlier lighthouse sends no reason, but gives every other departure a text.
        return self.left_in_good_order and not self.cause.text

    def __str__(self) -> str:
        return f"{self.replica_id}: {self.cause}, step {self.step}"


@optional_fields("regroup", "asked_at")
class NoticeBatch(NamedTuple):
    """Notifications that are published together. ``seq`` counts a job's batches within one epoch."""

    epoch: UInt63
    seq: UInt63
    notices: tuple[Notice, ...]
    regroup: Regroup | None = None
    """The job's latest ``Regroup``, if the listener has not received it yet."""
    asked_at: Seconds = 0.0
    """If this batch is the reply to a ``Resync``, the time at which the listener sent that request.

    The listener counts its renewed lease from this time, so that a delayed reply cannot lengthen the lease.
    """


class Beacon(NamedTuple):
    """Announces the latest ``NoticeBatch.seq`` twice per second, so that listeners detect lost batches."""

    epoch: UInt63
    seq: UInt63


class Divergence(NamedTuple):
    """Replicas whose states should be identical after this step, but differ."""

    step: UInt63
    odd: tuple[Name, ...]
    """The replicas that differ from the majority, or all compared replicas if there is no majority."""
    majority: tuple[Name, ...]
    """The replicas whose state is taken to be correct. Empty if that cannot be determined."""
    healing: tuple[Name, ...]
    """The replicas in ``odd`` that load the majority's state."""

    def __str__(self) -> str:
        odd, when = _format_names(self.odd), f"after step {self.step}"
        if not self.majority:
            return f"the states of {odd} differ {when}; there is no majority, so no replica is healed"
        healing_note = f"; {_format_names(self.healing)} will heal" if self.healing else ""
        return f"the state of {odd} differs from that of {_format_names(self.majority)} {when}{healing_note}"


def _format_names(names: tuple[str, ...]) -> str:
    if len(names) > NAMES_SHOWN_MAX:
        names = (*names[: NAMES_SHOWN_MAX - 1], f"{len(names) - NAMES_SHOWN_MAX + 1} more")
    return " and ".join(filter(None, [", ".join(names[:-1]), names[-1]]))


def notice_topic(job_id: str) -> bytes:
    """Return a job's ZeroMQ topic. The terminator keeps ``train`` from prefix-matching ``train2``."""
    return job_id.encode() + b"\0"


def listener_topic(nonce: bytes) -> bytes:
    """Return a listener's private topic. It cannot match a job's topic, because job IDs are never empty."""
    return b"\0" + nonce
