"""The messages with which a replica registers, stays alive and leaves, or is removed by an operator.

The lighthouse (the quorum server) answers each rank's ``Hello`` with ``Welcome`` or ``Rejected``. The rank's
*listener*, a helper process or thread, then sends heartbeats. The package's docstring defines the other
terms.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Annotated, NamedTuple

from msgspec import Meta

from procguard.system.progress import Signal
from procguard.system.signals import signal_name
from procguard.wire.messages.fields import (
    CAPABILITY_LEVEL,
    Incarnation,
    Name,
    QuorumId,
    Seconds,
    Text,
    Token,
    Topic,
    UInt63,
    optional_fields,
)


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


# How each phase affects the hang watchdog (``system.progress``). Unlisted phases suspend it.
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
    """A rank's periodic sign of life, with its progress."""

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


@optional_fields("reason", "is_main")
class Leave(NamedTuple):
    """Announces that a rank, and with it its replica, leaves the job."""

    token: Token
    incarnation: Incarnation
    step: UInt63
    reason: LeaveReason = LeaveReason.UNSTATED
    is_main: bool | None = None
    """Whether the sender is the main process, whose exit code decides the job's result. None if unstated."""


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


class Lookup(NamedTuple):
    """From a rank: requests the address of its group server."""

    token: Token


@optional_fields("sender")
class Kill(NamedTuple):
    """An operator's request to evict a replica. It names the incarnation, so a retry is harmless."""

    job_id: Name
    replica_id: Name
    incarnation: Incarnation
    sender: Text = ""
    """The user and host. The lighthouse uses it only for a job key, which names no operator."""


@optional_fields("sender")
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
    sender: Text = ""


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
    """Accepts a ``Hello``. The failure notifications after number ``seq`` appear on ``notice_port``."""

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
