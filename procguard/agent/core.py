"""The agent's decisions: when the workers of its node start and stop, and how the run ends.

- ``JOINING``: a round of all nodes is being formed. Next: a round, no round in time, or a signal.
- ``RUNNING``: the workers run, or some have ended well. Next: the last one ends well, one fails, the round is
  called off, or a signal.
- ``STOPPING``: what is left of the workers is ended. Next: none of them lives.
- ``FINISHED``: all workers here have ended well, those of other nodes perhaps not yet. Next: they end too, or
  the round is called off.
- ``ENDED``: nothing follows.

Workers start and stop as one: where one fails, all are started again, in a new round. A call-off (a node is
gone, another one came, workers failed elsewhere) does the same and is no failure of ours.

Pure: what happens comes in, what is to be done goes out.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum, auto

from procguard.agent.spec import WorkerState
from procguard.client.rendezvous.rounds import Round
from procguard.exit_codes import DO_NOT_RETRY, UNFIT_NODE, USAGE
from procguard.process.exits import Exit, ExitKind


class Phase(Enum):
    """See the module's list."""

    JOINING = auto()
    RUNNING = auto()
    STOPPING = auto()
    FINISHED = auto()
    ENDED = auto()


class Ending(Enum):
    """How a run ends on this node."""

    SUCCEEDED = auto()
    FAILED = auto()
    """Workers failed, and there are no restarts left."""
    UNFIT = auto()
    """This node is not fit for the job, which goes on without it."""
    SIGNALLED = auto()
    NOT_STARTED = auto()
    """The workers cannot be started: nothing that a restart would mend."""
    NO_ROOM = auto()
    """They cannot be started on this node, as its disk or another limit of it is full."""
    NO_ROUND = auto()
    """The nodes did not come together."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """``text`` is for people; ``signal`` is the one that the agent got."""

    ending: Ending
    text: str = ""
    signal: int | None = None


# --- what happens ---


@dataclass(frozen=True, slots=True)
class Begun:
    """The agent is ready."""


@dataclass(frozen=True, slots=True)
class Joined:
    """The answer to ``Join``."""

    round: Round


@dataclass(frozen=True, slots=True)
class Adopted:
    """Workers of an agent that died run on; ``running`` are the local ranks of those that have not ended
    well."""

    round: Round
    running: frozenset[int]


@dataclass(frozen=True, slots=True)
class NotJoined:
    """The other answer to ``Join``. ``ending``: where the run is over for all nodes, how."""

    why: str
    ending: Ending = Ending.NO_ROUND


@dataclass(frozen=True, slots=True)
class NotStarted:
    """A worker could not be started."""

    why: str
    ending: Ending = Ending.NOT_STARTED


@dataclass(frozen=True, slots=True)
class WorkerExited:
    """A worker has ended by itself."""

    local_rank: int
    exit: Exit


@dataclass(frozen=True, slots=True)
class WorkerHangs:
    """A worker lives, and is past a bound. ``is_stuck``: in a system call that nothing ends, so that no other
    worker could have its devices."""

    local_rank: int
    why: str
    is_stuck: bool = False


@dataclass(frozen=True, slots=True)
class FailureCounted:
    """The answer to ``CountFailure``."""

    may_restart: bool


@dataclass(frozen=True, slots=True)
class WorkersStopped:
    """The answer to ``StopWorkers``; ``unkillable`` are the local ranks of which something lives on."""

    unkillable: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class CalledOff:
    """The present round is over."""

    why: str


@dataclass(frozen=True, slots=True)
class OthersFinished:
    """The answer to ``AwaitOthers``."""

    ending: Ending = Ending.SUCCEEDED
    why: str = ""


@dataclass(frozen=True, slots=True)
class Signalled:
    """The agent was told to end."""

    number: int


Event = (
    Begun
    | Joined
    | Adopted
    | NotJoined
    | NotStarted
    | WorkerExited
    | WorkerHangs
    | FailureCounted
    | WorkersStopped
    | CalledOff
    | OthersFinished
    | Signalled
)


# --- what is to be done ---


@dataclass(frozen=True, slots=True)
class Join:
    """Ask for the next round; answer ``Joined`` or ``NotJoined``."""


@dataclass(frozen=True, slots=True)
class StartWorkers:
    """Start all of them; answer ``NotStarted`` if one cannot be."""

    round: Round


@dataclass(frozen=True, slots=True)
class StopWorkers:
    """End what lives of them; answer ``WorkersStopped``.

    ``signal``: in the place of SIGTERM. ``for_good``: there will be no restart.
    """

    because: str
    signal: int | None = None
    for_good: bool = False


@dataclass(frozen=True, slots=True)
class KillWorkers:
    """SIGKILL to all of them, at once."""


@dataclass(frozen=True, slots=True)
class CountFailure:
    """Tell all nodes of the failure; answer ``FailureCounted``."""

    text: str


@dataclass(frozen=True, slots=True)
class Leave:
    """Tell the other nodes that this one goes, before its workers end and theirs lose them."""


@dataclass(frozen=True, slots=True)
class AwaitOthers:
    """Say that our workers have ended well, and wait for those of other nodes; answer ``OthersFinished``."""


@dataclass(frozen=True, slots=True)
class Say:
    """A line for the log."""

    text: str


@dataclass(frozen=True, slots=True)
class End:
    """The run is over on this node."""

    outcome: Outcome


Effect = Join | StartWorkers | StopWorkers | KillWorkers | CountFailure | Leave | AwaitOthers | Say | End


class AgentCore:
    """One run's."""

    def __init__(self) -> None:
        self.phase = Phase.JOINING
        self.state = WorkerState.INIT
        self._running: set[int] = set()
        self._is_stopped = True
        self._may_restart: bool | None = True
        """None as long as the failure is being counted."""
        self._outcome: Outcome | None = None
        """How the run ends when the workers have."""
        self._failure = ""

    def step(self, event: Event) -> tuple[Effect, ...]:
        """Take in what has happened; the effects are to be performed in their order."""
        if self.phase is Phase.ENDED:
            return ()
        return tuple(self._step(event))

    def _step(self, event: Event) -> Iterator[Effect]:
        match event:
            case Begun():
                yield Join()
            case Joined() | Adopted():
                yield from self._joined(event)
            case NotStarted():
                yield from self._not_started(event)
            case WorkerExited():
                yield from self._worker_exited(event)
            case WorkerHangs():
                if self.phase is Phase.RUNNING:
                    yield from self._failed(event.why, WorkerState.UNHEALTHY, may_restart=not event.is_stuck)
            case CalledOff():
                yield from self._called_off(event.why)
            case Signalled():
                yield from self._signalled(event.number)
            case _:
                yield from self._answered(event)

    def _answered(
        self, answer: NotJoined | FailureCounted | WorkersStopped | OthersFinished
    ) -> Iterator[Effect]:
        """To what was asked for some time ago."""
        match answer:
            case NotJoined():
                if self.phase is Phase.JOINING:
                    yield self._end(Outcome(answer.ending, answer.why))
            case FailureCounted():
                self._may_restart = answer.may_restart
                yield from self._go_on()
            case WorkersStopped():
                yield from self._workers_stopped(answer)
            case OthersFinished():
                if self.phase is Phase.FINISHED:
                    yield self._end(Outcome(answer.ending, answer.why))

    # --- a round ---

    def _joined(self, event: Joined | Adopted) -> Iterator[Effect]:
        if self.phase is not Phase.JOINING:
            return
        self.phase, self.state, self._is_stopped = Phase.RUNNING, WorkerState.HEALTHY, False
        if isinstance(event, Adopted):
            self._running = set(event.running)
            return
        self._running = set(range(event.round.nodes[event.round.group_rank].local_world_size))
        yield StartWorkers(event.round)

    def _worker_exited(self, event: WorkerExited) -> Iterator[Effect]:
        if self.phase is not Phase.RUNNING:
            return
        if event.exit.code == UNFIT_NODE:
            self.phase, self.state = Phase.STOPPING, WorkerState.FAILED
            text = f"local rank {event.local_rank} reported that it cannot run on this node"
            self._outcome = Outcome(Ending.UNFIT, text)
            yield Say(f"This node is leaving the job: {text}")
            yield Leave()
            yield StopWorkers(text, for_good=True)
            return
        if event.exit.kind is not ExitKind.CLEAN:
            may_restart = event.exit.code not in (USAGE, DO_NOT_RETRY)
            text = f"local rank {event.local_rank}: {event.exit.text}"
            yield from self._failed(text, WorkerState.FAILED, may_restart=may_restart)
            return
        self._running.discard(event.local_rank)
        if not self._running:
            self.phase, self.state = Phase.FINISHED, WorkerState.SUCCEEDED
            yield AwaitOthers()

    def _called_off(self, why: str) -> Iterator[Effect]:
        if self.phase is Phase.FINISHED:
            yield Say(f"The workers on this node succeeded, but the round failed: {why}")
            self.phase, self.state = Phase.JOINING, WorkerState.STOPPED
            yield Join()
        elif self.phase is Phase.RUNNING:
            yield Say(f"Stopping all workers: {why}")  # whether a restart is left is not known yet
            self.phase = Phase.STOPPING
            yield StopWorkers(why)

    # --- failures ---

    def _failed(self, text: str, state: WorkerState, *, may_restart: bool) -> Iterator[Effect]:
        self.phase, self.state, self._failure = Phase.STOPPING, state, text
        if may_restart:
            self._may_restart = None
            yield CountFailure(text)  # first, for the others wait in a collective
        else:
            self._outcome = Outcome(Ending.FAILED, text)
        yield StopWorkers(text, for_good=not may_restart)

    def _not_started(self, event: NotStarted) -> Iterator[Effect]:
        if self.phase is Phase.RUNNING:
            self.phase, self._outcome = Phase.STOPPING, Outcome(event.ending, event.why)
            yield StopWorkers(event.why, for_good=True)

    def _workers_stopped(self, event: WorkersStopped) -> Iterator[Effect]:
        self._is_stopped = True
        if event.unkillable:
            ranks = ", ".join(map(str, event.unkillable))
            why = f"local rank {ranks} is still running after SIGKILL (blocked in a system call)"
            self._outcome = self._outcome or Outcome(Ending.FAILED, why)
        yield from self._go_on()

    def _go_on(self) -> Iterator[Effect]:
        """Once nothing lives, and it is known whether there may be a restart."""
        if self.phase is not Phase.STOPPING or not self._is_stopped:
            return
        if self._outcome is not None:
            yield self._end(self._outcome)
        elif self._may_restart:
            if self._failure:
                yield Say(f"Restarting all workers after a failure: {self._failure}")
            self.phase, self.state, self._failure = Phase.JOINING, WorkerState.STOPPED, ""
            yield Join()
        elif self._may_restart is not None:
            yield self._end(Outcome(Ending.FAILED, self._failure))

    # --- the end ---

    def _signalled(self, number: int) -> Iterator[Effect]:
        if self._outcome is not None and self._outcome.ending is Ending.SIGNALLED:
            yield KillWorkers()  # whoever says it twice means now
            return
        self._outcome = Outcome(Ending.SIGNALLED, signal=number)
        if self._is_stopped or self.phase is Phase.FINISHED:
            yield self._end(self._outcome)
        else:
            self.phase = Phase.STOPPING
            yield Leave()
            yield StopWorkers("the agent received a stop signal", signal=number, for_good=True)

    def _end(self, outcome: Outcome) -> Effect:
        self.phase = Phase.ENDED
        if outcome.ending is Ending.SUCCEEDED:
            self.state = WorkerState.SUCCEEDED
        else:
            self.state = WorkerState.STOPPED if outcome.signal else WorkerState.FAILED
        return End(outcome)
