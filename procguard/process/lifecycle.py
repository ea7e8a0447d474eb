"""The start/stop state machine of one worker process. Does no I/O.

``process.worker`` feeds it events with the current monotonic time, and performs the effects that it returns.
Start and stop commands are idempotent and run in order.

A worker has one *main process*. Descendants that outlive it are *orphans*. To stop a worker:

1. Only the main process gets the stop signal, so that it can shut down its children cleanly. (For a
   foreground command that is not Python, ``process.worker`` signals the whole process group.)
2. Once the main process has exited, the orphans get the stop signal too. They may not have been told to stop
   yet, because the main process may be just a shell wrapper.
3. Whatever is still alive after ``stop_timeout_s`` gets SIGKILL.

If the main process exits on its own, orphans are killed immediately, because they may hold GPU memory or a
port. A new start waits until all orphans have exited.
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
    not_started,
    state_after,
    with_timeout_note,
)

KILL_WAIT_S = 5.0
"""Seconds after SIGKILL before a surviving process is reported as unkillable."""


class Stage(Enum):
    """The internal state of a worker.

    - ``IDLE``: nothing is running.
    - ``WAITING``: a delayed start is scheduled.
    - ``RUNNING``: the main process is running.
    - ``STOPPING``: the main process was signaled and has not exited yet.
    - ``CLEANUP``: the main process has exited, but orphans may remain.
    - ``UNKILLABLE``: a process has survived SIGKILL.
    """

    IDLE = auto()
    WAITING = auto()
    RUNNING = auto()
    STOPPING = auto()
    CLEANUP = auto()
    UNKILLABLE = auto()


# --- events ---


@dataclass(frozen=True, slots=True)
class StartRequested:
    """A request to start the worker. ``command`` is a request ID, which is echoed in ``CommandDone``."""

    command: int
    delay_s: float = 0.0


@dataclass(frozen=True, slots=True)
class StopRequested:
    """A request to stop the worker. ``force`` sends SIGKILL immediately, even during a graceful stop."""

    command: int
    stop: Stop
    """Why the worker is being stopped."""
    force: bool = False


@dataclass(frozen=True, slots=True)
class Spawned:
    """The process was started, or was found still running after the supervisor restarted."""


@dataclass(frozen=True, slots=True)
class SpawnFailed:
    """The process could not be started. ``why`` is the error message."""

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
    """Reports how many orphans remain. Sent in response to ``EndOrphans``, and whenever orphans exit."""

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
    """All processes have exited. Reap the main process and delete the worker's on-disk process record."""


@dataclass(frozen=True, slots=True)
class CommandDone:
    """A start or stop request has completed. If a start failed, ``error`` is the exception message."""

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
    """The state machine of one worker. Call ``step`` for each event, and with a ``Tick`` when due."""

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
        self._pending_stop_ids: list[int] = []
        self._stop_cause: Stop | None = None
        self._killed = False
        self._main_process_running = False
        self._deadline = inf

    @property
    def state(self) -> WorkerState:
        """The state that is shown to users."""
        if self.stage is Stage.IDLE:
            return WorkerState.STARTING if self._spawning else self._idle_state
        if self.stage is Stage.CLEANUP:
            return self._idle_state if self._stop_cause is None else WorkerState.STOPPING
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
            # Kill now, because this request may be queued behind a start that waits for the running stop.
            if event.force and self._pending_stop_ids and not self._killed:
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
        yield from self._run_queued_commands(now)

    # --- commands ---

    def _run_queued_commands(self, now: float) -> Iterator[Effect]:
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
            self.stage = Stage.WAITING
            self.start_at = now + command.delay_s
            yield CommandDone(command.command, True)
        else:
            self.stage = Stage.IDLE
            self.start_at = inf
            self._spawning = command
            yield Spawn()

    def _begin_stop(self, command: StopRequested, now: float) -> Iterator[Effect]:
        if self.stage in (Stage.IDLE, Stage.WAITING):
            if self.stage is Stage.WAITING:
                self._idle_state = WorkerState.STOPPED
            self.stage = Stage.IDLE
            self.start_at = inf
            yield CommandDone(command.command, True)
        elif self.stage is Stage.UNKILLABLE:
            yield CommandDone(command.command, False)
            yield self._kill_all()  # retry SIGKILL on the stuck process
        else:
            self._pending_stop_ids.append(command.command)
            if self.stage is Stage.RUNNING:
                self._stop_cause = command.stop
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
        self.stage = Stage.RUNNING
        self._idle_state = WorkerState.STOPPED
        self._main_process_running = True
        self._stop_cause = None
        self._killed = False
        self._deadline = inf
        yield PublishStarted()
        if self._spawning and self._spawning.command:
            yield CommandDone(self._spawning.command, True)
        self._spawning = None

    def _spawn_failed(self, why: str) -> Iterator[Effect]:
        assert self._spawning is not None, "SpawnFailed arrived without a pending Spawn"
        self.last_exit = not_started(why)
        self._idle_state = WorkerState.FAILED
        command = self._spawning.command
        self._spawning = None
        # No caller is waiting on a delayed start, so report its failure as an exit event.
        yield CommandDone(command, False, why) if command else PublishExit(self.last_exit)

    def _main_process_exited(self, event: MainProcessExited, now: float) -> Iterator[Effect]:
        self._main_process_running = False
        self.last_exit = classify(event.status, stop=self._stop_cause, oom=event.oom, message=event.message)
        self._idle_state = state_after(self.last_exit)
        yield PublishExit(self.last_exit)
        graceful = self._stop_cause is not None and not self._killed and now < self._deadline
        self.stage = Stage.CLEANUP
        if not graceful:
            self._killed = True
            self._deadline = now + KILL_WAIT_S
        yield EndOrphans(kill=not graceful)

    def _orphans_found(self, count: int) -> Iterator[Effect]:
        if count or self._main_process_running or self.stage not in (Stage.CLEANUP, Stage.UNKILLABLE):
            return
        self.stage = Stage.IDLE
        self._deadline = inf
        yield CleanUp()
        yield from self._complete_pending_stops(True)

    def _complete_pending_stops(self, ok: bool) -> Iterator[Effect]:
        commands, self._pending_stop_ids = self._pending_stop_ids, []
        for command in commands:
            yield CommandDone(command, ok)

    def _deadline_passed(self, now: float) -> Iterator[Effect]:
        if self.stage is Stage.WAITING:
            # ID 0 means that no caller waits: the request was answered when the start was scheduled.
            yield from self._start(StartRequested(command=0), now)
        elif not self._killed:
            if self._main_process_running and self._stop_cause is not None:
                self._stop_cause = with_timeout_note(self._stop_cause, self.stop_timeout_s)
            yield from self._kill(now)
        else:
            self.stage = Stage.UNKILLABLE
            self._deadline = inf
            if self._main_process_running:
                self.last_exit = Exit(
                    ExitKind.UNKILLABLE,
                    text="still running after SIGKILL, in uninterruptible sleep (state D)",
                )
            yield PublishUnkillable()
            yield from self._complete_pending_stops(False)
