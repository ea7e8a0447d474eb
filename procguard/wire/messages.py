"""The messages between members and the lighthouse, and the records that all messages are made of.

Those of elastic agents and those for dashboards have modules of their own; ``protocol`` lists them all.

All of them are ``NamedTuple``: frozen, without a ``__dict__``, and already in the shape that msgpack packs,
an array of fields. Two messages of different kinds can be equal as tuples, so dispatch is by type.

The annotation of a field holds its bounds, and ``codec`` refuses a frame with a field outside them. So no
field is a plain ``int``, ``float``, ``str`` or ``bytes``. No message carries a time of day, because clocks of
two hosts are never compared.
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
"""The highest level in ``capabilities.ADDED_VALUES``, which this release announces to its peers."""
DEFAULT_PORT = 29510
FRAME_BYTES_MAX = 1 << 20
"""What a member may send. The lighthouse's own answers may be larger (a quorum of thousands)."""
ANSWER_BYTES_MAX = 1 << 26
DATA_BYTES_MAX = 1 << 16
NAMED_MAX = 6
"""Replicas that one sentence names."""
BROKEN_QUORUM = (1 << 32) + 1
"""What ``commit_failures`` grows by for a quorum that was over before its step had begun. As after a step
that did not commit, another quorum id and another source to heal from are wanted; but no step was lost."""
STOP_DEADLINE_S = 5.0
"""How long a stopping replica waits for its peers in total. Schedulers often allow it only 30 seconds."""
QUORUM_NUMBER_BITS = 21
EPOCH_MAX = (1 << (63 - QUORUM_NUMBER_BITS)) - 1


UInt63 = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]
Seconds = Annotated[float, Meta(ge=0, le=sys.float_info.max)]
"""Finite: the upper bound refuses infinity, the lower one NaN."""
Share = Annotated[float, Meta(ge=0, le=1)]
Token = Annotated[bytes, Meta(min_length=16, max_length=16)]
Name = Annotated[str, Meta(min_length=1, max_length=255)]
Text = Annotated[str, Meta(max_length=4096)]
Topic = Annotated[bytes, Meta(max_length=64)]
Opaque = Annotated[bytes, Meta(max_length=DATA_BYTES_MAX)]

TEXT_MAX = 4096

R = TypeVar("R", bound=tuple[Any, ...])


def optional_fields(*names: str) -> Callable[[type[R]], type[R]]:
    """Declares which fields at the end of a record may be missing in a frame. Their defaults then apply.

    These are the fields that were added later: peers of an older version do not send them. The defaults of
    all other fields are for callers in Python only.
    """

    def declare(record: type[R]) -> type[R]:
        defaults = record._field_defaults  # type: ignore[attr-defined]
        for name in defaults.keys() - set(names):
            del defaults[name]  # msgspec reads these; the constructor has its own
        if "capability_level" in defaults:
            defaults["capability_level"] = 0  # the level of a peer that announces none
        return record

    return declare


def clipped(text: str, length_max: int = TEXT_MAX) -> str:
    """Return ``text`` as valid UTF-8 that fits into a ``Text`` field."""
    return text[:length_max].encode(errors="replace").decode()


class Incarnation(NamedTuple):
    """The number a member gets at each (re)join; a greater one is a later life."""

    epoch: UInt63
    number: UInt63

    def __str__(self) -> str:
        return f"{self.epoch}.{self.number}"


class QuorumId(NamedTuple):
    """Names one membership for ever: no lighthouse, restarted or not, gives it twice."""

    epoch: UInt63
    number: UInt63

    @property
    def packed(self) -> int:
        """Both halves in one int64, where a library wants one int; keeps the order."""
        return self.epoch << QUORUM_NUMBER_BITS | self.number

    @classmethod
    def of_packed(cls, packed: int) -> QuorumId:
        """The id that ``packed`` is of, to be shown to people the way the lighthouse shows it."""
        return cls(packed >> QUORUM_NUMBER_BITS, packed & ((1 << QUORUM_NUMBER_BITS) - 1))

    def __str__(self) -> str:
        return f"{self.epoch}.{self.number}"


@optional_fields("pid_namespace")
class Process(NamedTuple):
    """Which process, on which boot of which machine: a pid alone is reused."""

    host: Text
    boot_id: Text
    pid: UInt63
    start_time: UInt63
    """Clock ticks after boot (/proc/PID/stat, field 22); 0 where unknown."""
    pid_namespace: UInt63 = 0
    """Its inode; 0 where unknown. Two containers of one host count their pids each for itself."""


class CauseKind(IntEnum):
    """Why a member is no longer one."""

    LEFT = 0
    PROCESS_EXIT = 1
    PROCESS_REPLACED = 2
    HEARTBEAT_TIMEOUT = 3
    CONNECTION_LOST = 4
    STOPPED = 5
    STALLED = 6
    SUPERSEDED = 7
    LOST_IN_RESTART = 8
    OPERATOR = 9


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
    """A cause with what is known of it; ``text`` is the trainer's last word, such as its exception."""

    kind: CauseKind
    exit_code: UInt63 | None = None
    signal: UInt63 | None = None
    core_dumped: bool = False
    text: Text = ""

    @property
    def is_suspicion(self) -> bool:
        """Whether the member's processes may all be alive, so that it can rejoin in place."""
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
    QUORUM = 2
    COLLECTIVE = 3
    HEAL = 4
    PAUSED = 5


PHASE_SIGNALS = dict.fromkeys(Phase, Signal.PAUSE) | {
    Phase.COMPUTE: Signal.RESUME,
    Phase.QUORUM: Signal.WAIT,
    Phase.COLLECTIVE: Signal.WAIT,
}


@optional_fields("formation", "lease_s")
class QuorumClaim(NamedTuple):
    """The last quorum a member was in, told to a lighthouse that may have forgotten it."""

    quorum_id: QuorumId
    members: tuple[tuple[Name, Incarnation], ...]
    formation: UInt63 = 0
    """As in ``Quorum``."""
    lease_s: Seconds = 0.0
    """Likewise."""


class Claim(NamedTuple):
    """ "I am this incarnation already": asks to go on, never to be reborn."""

    incarnation: Incarnation
    quorum: QuorumClaim | None


@optional_fields()
class Provenance(NamedTuple):
    """What a trainer's launcher has told it about its start. Empty fields are unknown."""

    launch_id: Text = ""
    group: Text = ""
    """The launcher's name for the replica group. Unlike a replica ID, it survives restarts."""
    attempt: Text = ""
    """Equal on all ranks of one start of the group, and different after a restart."""
    is_restart: bool = False
    exited_attempt: Text = ""
    """The last attempt whose script exited by its own choice, rather than by a signal or an exception."""


@optional_fields("capability_level", "provenance", "rounds", "has_auto_timeout")
class Hello(NamedTuple):
    """A process presents itself. Without a claim it joins; with one it goes on where it was.

    Sent by the trainer's own connection (``topic`` empty) and by its listener, whose ``topic`` is the
    one that only it subscribes: its loss is the loss of the listener's connection.
    """

    job_id: Name
    replica_id: Name
    token: Token
    process: Process
    group_rank: UInt63 = 0
    group_world_size: UInt63 = 1
    group_run: Text = ""
    claim: Claim | None = None
    topic: Topic = b""
    group_address: Text = ""
    """Where this process serves its replica group (rank 0's session); empty where it does not."""
    epoch: UInt63 = 0
    """The highest epoch seen so far; a lighthouse below it raises its own."""
    min_replicas: UInt63 = 0
    progress_timeout_s: Seconds = 0.0
    """0: off."""
    capability_level: UInt63 = CAPABILITY_LEVEL
    provenance: Provenance | None = None
    rounds: UInt63 = 0
    """The quorum requests that this rank of a group has begun. If not 0, it rejoins in place."""
    has_auto_timeout: bool = False
    """``progress_timeout`` is "auto". Only an earlier lighthouse then enforces ``progress_timeout_s``."""


class StopScope(IntEnum):
    """What is to end in good order, after a step."""

    NONE = 0
    GROUP = 1
    """Its own replica: all ranks of it."""
    JOB = 2
    """All replicas of the job."""


@optional_fields("stops")
class Heartbeat(NamedTuple):
    token: Token
    incarnation: Incarnation
    threaded: bool
    """True when a thread of the trainer beats, which the GIL can hold up: the longer lease applies."""
    stopped: bool
    """The kernel says the trainer is in state T (SIGSTOP); a debugger's ``t`` does not count."""
    phase: Phase
    progress: UInt63
    step: UInt63
    stops: StopScope = StopScope.NONE
    """What the trainer wants to end, since it has got a signal, say."""


class Rank(NamedTuple):
    """What a quorum tells of one rank of a replica group."""

    handle: Text
    checkpoint_metadata: Text


class Failure(IntEnum):
    """Why a step failed on one rank. A greater value says more about the cause."""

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
    """A replica's account of its last step, sent with its next quorum request."""

    accepts_probes: bool = False
    """Its process group's handle is a TCP address that tolerates probes."""
    quorum: UInt63 = 0
    """Packed ID of the step's quorum. 0 before the first step and after a trial step."""
    failure: Failure = Failure.NONE
    error: Text = ""
    silent_peers: tuple[Name, ...] = ()
    """The first few replicas that did not respond while the process group was connecting."""
    compute_s: Seconds = 0.0
    """Time in the step that was not spent waiting or in a declared pause."""
    timeout_s: Seconds = 0.0
    nonfinite_steps: UInt63 = 0
    """Consecutive steps in which its gradients were excluded as non-finite."""
    has_healed: bool = False
    batch: UInt63 | None = None
    """The job-wide number of its batch, if the step failed and a data loader named the samples."""
    samples: Text = ""
    serves_observers: bool = False
    """It can take part in a transfer quorum."""
    observes: bool = False
    """It requests only the job's state, and no place in a quorum."""
    waited_s: Seconds = 0.0
    """How long the step waited in collectives, if it failed."""


@optional_fields("can_stand", "stops", "stop_reason", "report")
class Participant(NamedTuple):
    """A member as it asks for a quorum, and as the quorum shows it to the others."""

    replica_id: Name
    incarnation: Incarnation
    round: UInt63
    """Counts one member's quorum requests; the same round asked again gets the same answer."""
    step: UInt63
    committed_in: UInt63
    """Packed id of the quorum in which ``step`` was committed; 0 before the first commit."""
    world_size: UInt63
    address: Text
    shrink_only: bool
    commit_failures: UInt63
    data: Opaque
    ranks: tuple[Rank, ...]
    can_stand: bool = False
    """It can go on in the quorum without asking for each step, and hears when that is over."""
    stops: StopScope = StopScope.NONE
    stop_reason: Text = ""
    """Why, for people; empty where nobody has said."""
    report: StepReport | None = None
    """Only in a request. None from an earlier release."""

    @property
    def gave_up_step(self) -> bool:
        """Its last quorum's step was begun and did not commit."""
        return 0 < self.commit_failures < BROKEN_QUORUM

    def stop_deadline(self, now: float) -> float:
        """Return when a replica that is stopping withdraws this request."""
        return now + max(0.0, STOP_DEADLINE_S - (self.report.waited_s if self.report else 0.0))


class QuorumRequest(NamedTuple):
    token: Token
    ttl_s: Seconds
    """0: the request for this round is taken back."""
    participant: Participant


class LeaveReason(IntEnum):
    """Why a replica leaves its job."""

    UNSTATED = 0
    """It exited with 0 without ``shutdown()``, or runs an earlier release."""
    FINISHED = 1
    STOPPED = 2
    JOB_STOPPED = 3
    FAILED = 4


@optional_fields("reason")
class Leave(NamedTuple):
    token: Token
    incarnation: Incarnation
    step: UInt63
    reason: LeaveReason = LeaveReason.UNSTATED


class Blocked(NamedTuple):
    """A rank asks for its replica to be evicted, because its other ranks cannot end a failed step."""

    token: Token
    incarnation: Incarnation
    text: Text


@optional_fields("step")
class Obituary(NamedTuple):
    """A statement, from the kernel, that a process has ended. Names it by token or by process."""

    job_id: Name
    token: Annotated[bytes, Meta(max_length=16)]
    process: Process
    cause: Cause
    step: UInt63 = 0
    """The steps that it had committed. 0: unknown."""


@optional_fields("asked_at")
class Resync(NamedTuple):
    """A listener missed notices, or wants to know that it has not: give all after this one."""

    token: Token
    epoch: UInt63
    seq: UInt63
    asked_at: Seconds = 0.0
    """By the listener's clock, for ``NoticeBatch``; 0: it does not matter."""


class Lookup(NamedTuple):
    """A rank of a replica group asks where its rank 0 serves."""

    token: Token


class AnswerWanted(NamedTuple):
    """A group's server that has just taken over asks whether this round was answered to the one before."""

    token: Token
    incarnation: Incarnation
    round: UInt63


class Kill(NamedTuple):
    """An operator ends an incarnation, and no later one if it is said again. From others it is refused."""

    job_id: Name
    replica_id: Name
    incarnation: Incarnation


class Drain(NamedTuple):
    """An operator asks a replica, or all of its job, to end in good order, after a step. The lighthouse tells
    one that waits for the quorum which is to say so: that may not come."""

    job_id: Name
    replica_id: Name
    incarnation: Incarnation
    scope: StopScope
    reason: Text


@optional_fields("standing_lease_s", "observer_wait_s")
class Settings(NamedTuple):
    """Cluster-wide, given by the lighthouse, so that it and its members cannot disagree. Seconds."""

    heartbeat_interval_s: Seconds
    heartbeat_timeout_s: Seconds
    thread_heartbeat_timeout_s: Seconds
    disconnect_grace_s: Seconds
    join_timeout_s: Seconds
    standing_lease_s: Seconds = 0.0
    """How long a member goes on in its quorum without a word of the lighthouse; 0: it asks for each step."""
    observer_wait_s: Seconds = 0.0
    """How long an observer waits for peers that take no step; 0: observers are not supported."""


@optional_fields("capability_level")
class Welcome(NamedTuple):
    epoch: UInt63
    incarnation: Incarnation
    notice_port: UInt63
    seq: UInt63
    settings: Settings
    capability_level: UInt63 = CAPABILITY_LEVEL


class Rejection(IntEnum):
    ID_IN_USE = 0
    MIN_REPLICAS_CONFLICT = 1
    BURIED = 2
    UNSUPPORTED = 3
    FULL = 4
    RUN_CONFLICT = 5
    """Another node of the run says otherwise, or has the node rank."""


class Rejected(NamedTuple):
    """Hello refused. ``host`` and ``pid`` are of the process that holds the id."""

    reason: Rejection
    text: Text
    host: Text
    pid: UInt63


class Rejoin(NamedTuple):
    """Your incarnation is over: abort, fall silent, say Hello at the next start_quorum."""

    token: Token
    incarnation: Incarnation
    cause: Cause


class HelloWanted(NamedTuple):
    """I do not know this token (a lighthouse restarted): say Hello with your claim."""

    epoch: UInt63


class BadBatch(NamedTuple):
    """A batch on which steps fail, whichever replica processes it."""

    number: UInt63
    text: Text
    is_certain: bool
    """False if all batches of the step fail, so that the cause may be something else."""


@optional_fields("loss", "observers")
class Directive(NamedTuple):
    """The lighthouse's instructions to replicas that send step reports."""

    quarantine: Text = ""
    """If not empty, this is not a real quorum. Its only member is quarantined for this reason, and runs a
    trial step that does not commit."""
    must_exit: bool = False
    """The quarantined replica will not be readmitted."""
    batch_shift: UInt63 = 0
    """The contributors rotate their batch numbers by this many places."""
    bad_batches: tuple[BadBatch, ...] = ()
    lost_step: UInt63 = 0
    """If not 0, this quorum starts from an earlier step although the job had reached this one."""
    is_late: bool = False
    """The job ended at ``lost_step`` without these members, so they must not train."""
    loss: Text = ""
    """Explains either of the two."""
    observers: tuple[Name, ...] = ()
    """If not empty, this is a transfer quorum: these replicas fetch the others' state, and no step runs."""


@optional_fields("formation", "lease_s", "directive")
class Quorum(NamedTuple):
    quorum_id: QuorumId
    job_id: Name
    participants: tuple[Participant, ...]
    """Sorted by replica_id; the index is the replica rank."""
    formation: UInt63 = 0
    """Not 0: the quorum stands. Its members take step after step in it without asking, until it is called
    off. The same members keep their quorum id when they ask again, and this number grows."""
    lease_s: Seconds = 0.0
    """If it stands: a member that has not heard the lighthouse for so long asks, whatever the lighthouse has
    been told to give since."""
    directive: Directive | None = None

    @property
    def is_trial(self) -> bool:
        """Whether no step can commit in it, because it is for a quarantined replica or for observers."""
        return self.directive is not None and bool(self.directive.quarantine or self.directive.observers)

    @property
    def claim(self) -> QuorumClaim:
        """What its members tell a lighthouse that may have forgotten it."""
        members = tuple([(p.replica_id, p.incarnation) for p in self.participants])
        return QuorumClaim(self.quorum_id, members, self.formation, self.lease_s)


class Regroup(NamedTuple):
    """The end of a standing quorum in one formation: whoever has committed so many steps asks for a quorum.

    Every earlier formation is over, too, whatever its step.
    """

    quorum_id: QuorumId
    formation: UInt63
    at_step: UInt63
    is_over: bool
    """A member has asked there: nobody can complete that step, so whoever has begun it need not go on."""

    @property
    def order(self) -> tuple[int, int]:
        """Greater for a later formation of the same job."""
        return self.quorum_id.epoch, self.formation


class QuorumFormed(NamedTuple):
    epoch: UInt63
    quorum: Quorum


class Reason(IntEnum):
    """Why there is no quorum yet."""

    NOBODY_ASKED = 0
    TOO_FEW_REPLICAS = 1
    NO_MAJORITY = 2
    PREVIOUS_MEMBERS_MISSING = 3
    MEMBERS_MISSING = 4
    SETTLING = 5
    QUORUM_STANDS = 6
    """The members of the last quorum train on in it, and do not ask yet."""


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
    """Not yet: ``have`` of ``need`` are there; ``missing`` names some of those waited for."""

    reason: Reason
    have: UInt63
    need: UInt63
    missing: tuple[Name, ...]

    def __str__(self) -> str:
        replicas = "replica" if len(self.missing) == 1 else "replicas"
        missing = f"; missing: {replicas} {', '.join(self.missing)}" if self.missing else ""
        return f"{_WAITS_FOR[self.reason]}, {self.have} of {self.need}{missing}"


class Excluded(NamedTuple):
    """Your quorum is over, though you live: a later one forms, or has formed, and you are not asking."""

    token: Token
    quorum_id: QuorumId


@optional_fields("peer_step")
class LookedUp(NamedTuple):
    """Where rank 0 of that incarnation serves its group; an empty address: it has not said so yet."""

    incarnation: Incarnation
    group_address: Text
    peer_step: UInt63 | None = None
    """Below this step, another live replica can replace this one's state. None from an earlier release."""


class Ack(NamedTuple):
    """Got it: the ``kind`` number of a Leave or an Obituary, or of a QuorumRequest that was taken back."""

    kind: UInt63
    token: Annotated[bytes, Meta(max_length=16)]


class OperatorResult(IntEnum):
    DONE = 0
    """Or over already, by whatever cause."""
    NOT_ALLOWED = 1
    UNKNOWN = 2


class OperatorAnswer(NamedTuple):
    """What came of a Kill or a Drain. To a Kill it is told once all listeners have been."""

    replica_id: Name
    incarnation: Incarnation
    result: OperatorResult


class Notice(NamedTuple):
    """One incarnation of a member is over."""

    replica_id: Name
    incarnation: Incarnation
    cause: Cause
    step: UInt63
    """The last step known of it; of one that left, the step it had reached."""

    @property
    def left(self) -> bool:
        return self.cause.kind is CauseKind.LEFT

    @property
    def left_in_good_order(self) -> bool:
        """By its own decision, between two steps. A signal ends a process in the middle of a collective."""
        return self.left and self.cause.signal is None

    def __str__(self) -> str:
        return f"{self.replica_id}: {self.cause}, step {self.step}"


@optional_fields("regroup", "asked_at")
class NoticeBatch(NamedTuple):
    """All notices of one lighthouse step; ``seq`` counts a job's batches within the epoch."""

    epoch: UInt63
    seq: UInt63
    notices: tuple[Notice, ...]
    regroup: Regroup | None = None
    """The last one that the job had so far, if it is new to the listener."""
    asked_at: Seconds = 0.0
    """As in the ``Resync`` that this answers: all that was published until then is in it. So a standing lease
    counts from there, however long the answer took."""


class Beacon(NamedTuple):
    """Twice a second to each job: a listener whose ``seq`` differs has missed something."""

    epoch: UInt63
    seq: UInt63


class Divergence(NamedTuple):
    """Replicas that should hold the same state after this step, and do not."""

    step: UInt63
    odd: tuple[Name, ...]
    """Who differs from the majority; all that were compared where there is none."""
    majority: tuple[Name, ...]
    """More than half of those compared, alike to the last bit."""
    healing: tuple[Name, ...]
    """Of the odd ones, those that take over the majority's state."""

    def __str__(self) -> str:
        odd, when = _enumerated(self.odd), f"after step {self.step}"
        if not self.majority:
            return f"the states of {odd} differ {when}; there is no majority, so no replica is healed"
        cure = f"; {_enumerated(self.healing)} will heal" if self.healing else ""
        return f"the state of {odd} differs from that of {_enumerated(self.majority)} {when}{cure}"


def _enumerated(names: tuple[str, ...]) -> str:
    """``a, b and c``; of many, some."""
    if len(names) > NAMED_MAX:
        names = (*names[: NAMED_MAX - 1], f"{len(names) - NAMED_MAX + 1} more")
    return " and ".join(filter(None, [", ".join(names[:-1]), names[-1]]))


def notice_topic(job_id: str) -> bytes:
    """What a job's notices begin with: a subscriber to ``train`` must not hear ``train2``."""
    return job_id.encode() + b"\0"


def listener_topic(nonce: bytes) -> bytes:
    """The topic that only one listener subscribes. No job id is empty, so it meets no notice."""
    return b"\0" + nonce
