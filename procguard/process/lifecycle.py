"""The state machine for one worker: takes events and ``now`` (monotonic seconds), and returns effects.

Commands are queued and run in order, so none is rejected as busy. Starting a running worker or stopping a
stopped one succeeds immediately.

==========  =========================================  ====================================================
stage       what is running                            what ends the stage
==========  =========================================  ====================================================
IDLE        nothing                                    a start
WAITING     nothing; a start is scheduled              the end of the delay; a start; a stop (cancels it)
RUNNING     the main process                           its exit; a stop
STOPPING    the main process, after a stop request     its exit; the main process surviving SIGKILL
CLEANUP     orphans of the main process, if any        the last orphan's exit; an orphan surviving SIGKILL
UNKILLABLE  a process that survived SIGKILL            its exit
==========  =========================================  ====================================================

A stop signals only the main process, so that it can shut down its children without seeing them crash.
SIGKILL follows at the stop's deadline.

Descendants that outlive the main process are called orphans. They get the same stop signal and deadline,
because the main process may be just a shell wrapper. After a *crash*, orphans are killed immediately, because
they may hold GPU memory or a port that the replacement needs. A start waits until all orphans have exited.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum, auto
from math import inf

from procguard.process.exits import (
    Exit,
    ExitKind,
    Stop,
    WorkerState,
    classify,
    killed_late,
    not_started,
    state_after,
)

KILL_WAIT_S = 5.0
"""Seconds after SIGKILL before a surviving process is reported as unkillable."""


class Stage(Enum):
    """Lifecycle stages. See the table in the module docstring."""

    IDLE = auto()
    WAITING = auto()
    RUNNING = auto()
    STOPPING = auto()
    CLEANUP = auto()
    UNKILLABLE = auto()


# --- events ---


@dataclass(frozen=True, slots=True)
class StartRequested:
    """A request to start the worker. ``command`` is a caller-chosen ID that ``CommandDone`` returns."""

    command: int
    delay_s: float = 0.0


@dataclass(frozen=True, slots=True)
class StopRequested:
    """A request to stop the worker. ``force`` sends SIGKILL immediately, even during an earlier stop."""

    command: int
    stop: Stop
    """Why the worker is being stopped."""
    force: bool = False


@dataclass(frozen=True, slots=True)
class Spawned:
    """``Spawn`` succeeded, or a running worker was adopted from a previous guard (supervisor process)."""


@dataclass(frozen=True, slots=True)
class SpawnFailed:
    """``Spawn`` failed."""

    why: str


@dataclass(frozen=True, slots=True)
class MainProcessExited:
    """The main process exited. ``status`` is its wait status, or None if unknown."""

    status: int | None
    oom: bool = False
    message: str = ""
    """The cause of the exit, taken from the process's stderr."""


@dataclass(frozen=True, slots=True)
class OrphansFound:
    """The number of orphans left. Sent in response to ``EndOrphans``, and again after orphans exit."""

    count: int


@dataclass(frozen=True, slots=True)
class Tick:
    """A timer event that makes the lifecycle check its deadlines."""


Event = StartRequested | StopRequested | Spawned | SpawnFailed | MainProcessExited | OrphansFound | Tick


# --- effects ---


@dataclass(frozen=True, slots=True)
class Spawn:
    """Start the process; answer with ``Spawned`` or ``SpawnFailed``."""


@dataclass(frozen=True, slots=True)
class SendStopSignal:
    """Send the stop signal to the main process."""


@dataclass(frozen=True, slots=True)
class KillProcessGroup:
    """Send SIGKILL to the main process and all of its process group."""


@dataclass(frozen=True, slots=True)
class EndOrphans:
    """Find the orphans, signal them, and answer with ``OrphansFound``.

    With ``kill``, send SIGKILL. Otherwise, send the stop signal, at most once per orphan.
    """

    kill: bool


@dataclass(frozen=True, slots=True)
class PublishStarted:
    """Notify subscribers that the process is running."""


@dataclass(frozen=True, slots=True)
class PublishExit:
    """Notify subscribers of the exit."""

    exit: Exit


@dataclass(frozen=True, slots=True)
class PublishUnkillable:
    """Notify subscribers that a process survived SIGKILL."""


@dataclass(frozen=True, slots=True)
class CleanUp:
    """Reap the main process and remove its records, now that all processes have exited."""


@dataclass(frozen=True, slots=True)
class CommandDone:
    """A command completed. If a start failed, ``error`` is the message to raise to its caller."""

    command: int
    ok: bool
    error: str = ""


Effect = (
    Spawn
    | SendStopSignal
    | KillProcessGroup
    | EndOrphans
    | PublishStarted
    | PublishExit
    | PublishUnkillable
    | CleanUp
    | CommandDone
)


class Lifecycle:
    """One worker's state machine. ``stop_timeout_s`` is the time between the stop signal and SIGKILL."""

    def __init__(self, stop_timeout_s: float) -> None:
        self.stop_timeout_s = stop_timeout_s
        self.stage = Stage.IDLE
        self.last_exit: Exit | None = None
        self.start_at = inf
        """When a delayed start is due (monotonic seconds)."""
        self._idle_state = WorkerState.STOPPED
        """The state to report when no process is running and no start is scheduled."""
        self._queue: deque[StartRequested | StopRequested] = deque()
        self._spawning: StartRequested | None = None
        self._stopping: list[int] = []
        """IDs of the stop commands that are waiting for all processes to exit."""
        self._stop: Stop | None = None
        self._killed = False
        self._main_process_running = False
        self._deadline = inf

    @property
    def state(self) -> WorkerState:
        """The state that is shown to users."""
        if self.stage is Stage.IDLE:
            return WorkerState.STARTING if self._spawning else self._idle_state
        if self.stage is Stage.CLEANUP:
            return self._idle_state if self._stop is None else WorkerState.STOPPING
        return {
            Stage.WAITING: WorkerState.WAITING,
            Stage.RUNNING: WorkerState.RUNNING,
            Stage.STOPPING: WorkerState.STOPPING,
            Stage.UNKILLABLE: WorkerState.UNKILLABLE,
        }[self.stage]

    @property
    def stoppable(self) -> bool:
        """Whether the worker has a process, orphans, a scheduled start, or a queued command."""
        return self.stage is not Stage.IDLE or bool(self._queue)

    def next_deadline(self) -> float:
        """Return when the next ``Tick`` is due."""
        return self.start_at if self.stage is Stage.WAITING else self._deadline

    def step(self, event: Event, now: float) -> tuple[Effect, ...]:
        """Process an event and return the effects, which must be performed in order."""
        return tuple(self._step(event, now))

    def _step(self, event: Event, now: float) -> Iterator[Effect]:
        if isinstance(event, StopRequested):
            self._queue.append(event)
            if event.force and self._stopping and not self._killed:
                yield from self._kill(now)
        elif isinstance(event, StartRequested):
            self._queue.append(event)
        elif isinstance(event, Spawned):
            yield from self._spawned()
        elif isinstance(event, SpawnFailed):
            yield from self._spawn_failed(event.why)
        elif isinstance(event, MainProcessExited):
            yield from self._main_process_exited(event, now)
        elif isinstance(event, OrphansFound):
            yield from self._orphans_found(event.count)
        elif now >= self.next_deadline():
            yield from self._deadline_passed(now)
        yield from self._take_commands(now)

    # --- commands ---

    def _take_commands(self, now: float) -> Iterator[Effect]:
        while self._queue and not self._spawning:
            command = self._queue[0]
            if isinstance(command, StartRequested):
                if self.stage in (Stage.STOPPING, Stage.CLEANUP):
                    return
                self._queue.popleft()
                yield from self._start(command, now)
            else:
                self._queue.popleft()
                yield from self._begin_stop(command, now)

    def _start(self, command: StartRequested, now: float) -> Iterator[Effect]:
        if self.stage is Stage.RUNNING:
            yield CommandDone(command.command, True)
        elif self.stage is Stage.UNKILLABLE:
            yield CommandDone(command.command, False)
        elif command.delay_s > 0:
            self.stage, self.start_at = Stage.WAITING, now + command.delay_s
            yield CommandDone(command.command, True)
        else:
            self.stage, self.start_at = Stage.IDLE, inf
            self._spawning = command
            yield Spawn()

    def _begin_stop(self, command: StopRequested, now: float) -> Iterator[Effect]:
        if self.stage in (Stage.IDLE, Stage.WAITING):
            if self.stage is Stage.WAITING:
                self._idle_state = WorkerState.STOPPED
            self.stage, self.start_at = Stage.IDLE, inf
            yield CommandDone(command.command, True)
        elif self.stage is Stage.UNKILLABLE:
            yield CommandDone(command.command, False)
            yield self._kill_all()  # the process may have become killable
        else:
            self._stopping.append(command.command)
            if self.stage is Stage.RUNNING:
                self._stop = command.stop
                self.stage = Stage.STOPPING
                self._deadline = now + self.stop_timeout_s
                if not command.force:
                    yield SendStopSignal()
            if command.force and not self._killed:
                yield from self._kill(now)

    def _kill(self, now: float) -> Iterator[Effect]:
        self._killed = True
        self._deadline = now + KILL_WAIT_S
        yield self._kill_all()

    def _kill_all(self) -> Effect:
        return KillProcessGroup() if self._main_process_running else EndOrphans(kill=True)

    # --- process events ---

    def _spawned(self) -> Iterator[Effect]:
        self.stage, self._idle_state = Stage.RUNNING, WorkerState.STOPPED
        self._main_process_running, self._stop, self._killed, self._deadline = True, None, False, inf
        yield PublishStarted()
        if self._spawning and self._spawning.command:
            yield CommandDone(self._spawning.command, True)
        self._spawning = None

    def _spawn_failed(self, why: str) -> Iterator[Effect]:
        assert self._spawning is not None, "SpawnFailed arrived without a pending Spawn"
        self.last_exit = not_started(why)
        self._idle_state = WorkerState.FAILED
        command, self._spawning = self._spawning.command, None
        # No caller waits for a delayed start, so publish the error as a failed exit instead of raising it.
        yield CommandDone(command, False, why) if command else PublishExit(self.last_exit)

    def _main_process_exited(self, event: MainProcessExited, now: float) -> Iterator[Effect]:
        self._main_process_running = False
        self.last_exit = classify(event.status, stop=self._stop, oom=event.oom, message=event.message)
        self._idle_state = state_after(self.last_exit)
        yield PublishExit(self.last_exit)
        graceful = self._stop is not None and not self._killed and now < self._deadline
        self.stage = Stage.CLEANUP
        if not graceful:
            self._killed = True
            self._deadline = now + KILL_WAIT_S
        yield EndOrphans(kill=not graceful)

    def _orphans_found(self, count: int) -> Iterator[Effect]:
        if count or self._main_process_running or self.stage not in (Stage.CLEANUP, Stage.UNKILLABLE):
            return
        self.stage, self._deadline = Stage.IDLE, inf
        yield CleanUp()
        yield from self._answer_stops(True)

    def _answer_stops(self, ok: bool) -> Iterator[Effect]:
        commands, self._stopping = self._stopping, []
        for command in commands:
            yield CommandDone(command, ok)

    def _deadline_passed(self, now: float) -> Iterator[Effect]:
        if self.stage is Stage.WAITING:
            yield from self._start(StartRequested(command=0), now)
        elif not self._killed:
            if self._main_process_running and self._stop is not None:
                self._stop = killed_late(self._stop, self.stop_timeout_s)
            yield from self._kill(now)
        else:
            self.stage, self._deadline = Stage.UNKILLABLE, inf
            if self._main_process_running:
                self.last_exit = Exit(
                    ExitKind.UNKILLABLE,
                    text="still running after SIGKILL, in uninterruptible sleep (state D)",
                )
            yield PublishUnkillable()
            yield from self._answer_stops(False)
