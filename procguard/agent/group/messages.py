"""The input and output of ``GroupMachine``, which decides when a group's workers start, stop and restart.

An *event* is something that has happened, and ``Observed`` holds the facts that are not events. An *effect*
is an instruction to ``GroupLoop``, which answers most effects with a later event. A *round* is one attempt to
run the workers on all nodes, and the *agent* is the loop that supervises them on this node.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple

from procguard.client.rendezvous.rounds import Round
from procguard.process.exits import Exit
from procguard.wire.rendezvous_messages import CancelKind, FailureOrigin


class OutcomeKind(Enum):
    SUCCEEDED = auto()
    FAILED = auto()
    """Workers failed and will not be restarted."""
    UNFIT = auto()
    """This node leaves the job, because it failed a health check or a worker reported it as unusable."""
    SIGNALED = auto()
    NOT_STARTED = auto()
    """The workers cannot be started, and a restart would not help."""
    NO_RESOURCES = auto()
    """The workers cannot be started because of a problem on this node, such as a full disk."""
    RENDEZVOUS_FAILED = auto()


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of a run. ``signal`` is the signal that stopped the agent, if any."""

    ending: OutcomeKind
    text: str = ""
    signal: int | None = None


class Observed(NamedTuple):
    """What the loop knows about the current round. It updates this before each event."""

    has_stepped: bool = False
    stalled_restarts_on_failure: int = 0
    """The consecutive restarts without a new step, including this attempt if it failed now."""
    highest_step: int = -1
    has_snapshot: bool = True
    """False only if a restart needs saved state, and there is none."""
    is_stop_requested: bool = False
    """Whether the workers have announced that they are exiting on request."""
    has_job_ended: bool = False
    """Whether the launcher has learned that the whole job has ended, which rules out a restart."""
    drain: RoundCanceled | None = None
    """Set if a node is drained or preempted. Workers that exit on request are then restarted."""
    is_on_trial: bool = False
    """Whether the workers are *warm* (forked from the standby), and have yet to complete a step.

    The fork could then be the cause of a failure, which is therefore retried *cold*, in new processes.
    """
    warm_difference: str = ""
    """How warm workers have found themselves to differ from new processes, if they have."""
    reached_limit: str = ""
    """Without replicas, the option that would end the job if the workers failed now."""
    is_searching: bool = False
    """Whether an earlier launch's checkpoint may yet be found, which would count as ``has_snapshot``."""
    can_hand_over: bool = False
    """Whether the workers save at a signal, and the other nodes can continue from that step."""
    is_stop_partial: bool = False
    """Whether the workers stop for a signal that only some ranks have got, and not from this launcher."""
    missing_node: RoundCanceled | None = None
    """Set if a node has dropped out while the stopping workers still need it."""
    has_quit_debugger: bool = False


# --- events ---


@dataclass(frozen=True, slots=True)
class Ready:
    """The agent has started, and there are no workers to adopt from a crashed agent."""


@dataclass(frozen=True, slots=True)
class Joined:
    """The result of a successful ``Join``. ``stalled_restarts`` in a row have reached no new step."""

    round: Round
    stalled_restarts: int = 0


@dataclass(frozen=True, slots=True)
class PauseEnded:
    """The result of ``Pause``."""


@dataclass(frozen=True, slots=True)
class SearchEnded:
    """The search for an earlier launch's checkpoint has ended. ``Observed`` has its result."""


@dataclass(frozen=True, slots=True)
class Adopted:
    """This agent adopted the workers of a crashed agent. ``running`` holds the live local ranks."""

    round: Round
    running: frozenset[int]


@dataclass(frozen=True, slots=True)
class NotJoined:
    """The result of a failed ``Join``. If the job had already ended, ``ending`` is the job's outcome."""

    why: str
    ending: OutcomeKind = OutcomeKind.RENDEZVOUS_FAILED


@dataclass(frozen=True, slots=True)
class NotStarted:
    """A worker could not be started."""

    why: str
    ending: OutcomeKind = OutcomeKind.NOT_STARTED


@dataclass(frozen=True, slots=True)
class WorkerExited:
    """A worker has exited."""

    local_rank: int
    exit: Exit


@dataclass(frozen=True, slots=True)
class WorkerHangs:
    """A worker is alive but has exceeded a timeout.

    If it is in uninterruptible sleep (D state), it cannot release its devices, so no restart is attempted.
    """

    local_rank: int
    why: str
    is_uninterruptible: bool = False
    origin: FailureOrigin | None = None


@dataclass(frozen=True, slots=True)
class RestartRequested:
    """A worker's weights are NaN, so it asks to go back to saved state, and waits for ``AnswerRestart``."""

    why: str


@dataclass(frozen=True, slots=True)
class FailureReported:
    """The result of ``ReportFailure`` or ``RetryCold``."""

    may_restart: bool


@dataclass(frozen=True, slots=True)
class WorkersStopped:
    """The result of ``StopWorkers``. ``unkillable`` holds the local ranks that survived SIGKILL."""

    unkillable: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class RoundCanceled:
    """The current round was canceled, because of ``node`` if that is known."""

    why: str
    kind: CancelKind = CancelKind.OTHER
    node: str = ""
    shared_cause: str = ""
    """Describes a failure for which no node is to blame, such as NaN weights."""
    is_cold_retry: bool = False
    """Whether a failed warm restart is repeated with new processes, which counts toward no limit."""


@dataclass(frozen=True, slots=True)
class OthersFinished:
    """The result of ``AwaitOthers``."""

    ending: OutcomeKind = OutcomeKind.SUCCEEDED
    why: str = ""


@dataclass(frozen=True, slots=True)
class Signaled:
    """The agent received a stop signal."""

    number: int


@dataclass(frozen=True, slots=True)
class StopResolved:
    """The result of ``ResolveStop``. Without a ``cancellation``, the whole job stops."""

    cancellation: RoundCanceled | None = None


Event = (
    Ready
    | Joined
    | PauseEnded
    | SearchEnded
    | Adopted
    | NotJoined
    | NotStarted
    | WorkerExited
    | WorkerHangs
    | RestartRequested
    | FailureReported
    | WorkersStopped
    | RoundCanceled
    | OthersFinished
    | Signaled
    | StopResolved
)


# --- effects ---


@dataclass(frozen=True, slots=True)
class Join:
    """Join the next round, and respond with ``Joined`` or ``NotJoined``."""


@dataclass(frozen=True, slots=True)
class Pause:
    """Save the newest snapshot, wait for at least ``seconds``, and respond with ``PauseEnded``."""

    seconds: float


@dataclass(frozen=True, slots=True)
class StartWorkers:
    """Start all workers, and respond with ``NotStarted`` if that fails."""

    round: Round


@dataclass(frozen=True, slots=True)
class StopWorkers:
    """Terminate the remaining workers, and respond with ``WorkersStopped``.

    ``signal`` is sent instead of SIGTERM. ``is_final`` means that no restart follows. With ``awaits_step``,
    the workers get the time to complete and save their step, although a restart follows.
    """

    reason: str
    signal: int | None = None
    is_final: bool = False
    kind: CancelKind = CancelKind.OTHER
    awaits_step: bool = False


@dataclass(frozen=True, slots=True)
class AnswerRestart:
    """Answer ``RestartRequested``.

    ``obstacle`` is why no restart is possible, such as a reached limit. The worker then keeps running with
    the weights that it has. Without one, it exits, and the report records ``failure``.
    """

    obstacle: str = ""
    failure: str = ""


@dataclass(frozen=True, slots=True)
class KillWorkers:
    """Send SIGKILL to all workers immediately."""


@dataclass(frozen=True, slots=True)
class ReportFailure:
    """Report a worker failure to all nodes, and respond with ``FailureReported``."""

    text: str
    kind: CancelKind
    origin: FailureOrigin | None = None


@dataclass(frozen=True, slots=True)
class RetryCold:
    """Restart all nodes cold, without counting a failure, and respond with ``FailureReported``."""


@dataclass(frozen=True, slots=True)
class ShowCancellation:
    """Tell the console and the report why the round has ended, although no local worker has failed."""

    event: RoundCanceled


@dataclass(frozen=True, slots=True)
class Leave:
    """Notify the other nodes that this node is leaving, before they see its workers disconnect."""

    has_failed: bool = False


@dataclass(frozen=True, slots=True)
class HandOver:
    """Have the other nodes complete and save their step, and then continue without this one."""


@dataclass(frozen=True, slots=True)
class ResolveStop:
    """Learn if a signal to some workers stops the job, and answer ``StopResolved`` or ``Signaled``."""


@dataclass(frozen=True, slots=True)
class AwaitOthers:
    """Report local success, wait for the other nodes, and respond with ``OthersFinished``."""


@dataclass(frozen=True, slots=True)
class Log:
    text: str


@dataclass(frozen=True, slots=True)
class End:
    """End the run on this node."""

    outcome: Outcome


Effect = (
    Join
    | Pause
    | StartWorkers
    | StopWorkers
    | AnswerRestart
    | KillWorkers
    | ReportFailure
    | RetryCold
    | ShowCancellation
    | Leave
    | HandOver
    | ResolveStop
    | AwaitOthers
    | Log
    | End
)
