"""The remote agent's state machine: takes events and returns *effects* (actions to perform), without I/O.

The agent runs one worker on behalf of a remote supervisor, the guard. Only one of them is responsible for
restarting a failed worker:

* Normally the guard restarts the worker, because a restart may affect other workers and their tasks.
* If the guard is unreachable for a full heartbeat timeout, or has recovery disabled, the agent restarts
  the worker itself, using the same restart policy.

The guard's commands must not be lost or duplicated. The remote agent therefore persists each command before
acknowledging it, and keeps the result until the guard confirms receipt.

In class and field names, *launcher* means this remote agent.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from math import inf
from typing import Any, TypeAlias

from pydantic import BaseModel, ConfigDict

from procguard.guard.remote.messages import (
    EVENTS_COUNT_MAX,
    RESULTS_COUNT_MAX,
    TEXT_CHARS_MAX,
    CommandResult,
    CommandVerb,
    EventKind,
    Heartbeat,
    HeartbeatAnswer,
    Registered,
    RemoteCommand,
    RemoteEvent,
    WorkerReport,
)
from procguard.process.exits import ExitKind, StopReason
from procguard.process.restart_policy import RestartHistory, RestartPolicy, decide_restart

EVENTS_WAITING_MAX = 1_000
"""The maximum number of events buffered while the guard is unreachable. The oldest are dropped first."""
GUARD_RESTART_TIMEOUT_S = 300.0
"""How long the remote agent waits for a reachable guard to restart a failed worker.

After that, the remote agent assumes that the guard wants the worker to stay down.
"""
SIGNAL_INTERRUPTED_ERROR = "the launcher was restarted; the signal may not have been sent"
_FINAL_STOP_REASONS = (StopReason.OPERATOR, StopReason.GAVE_UP, StopReason.SHUTDOWN)
"""A worker that is stopped for one of these reasons is not restarted automatically."""


class LauncherRecord(BaseModel):
    """The state that persists across remote agent restarts. Fields added by newer versions are ignored."""

    model_config = ConfigDict(extra="ignore", frozen=True)

    launcher_id: str
    wanted: bool
    """Whether the worker should run. False once an operator has stopped it."""
    finished: bool = False
    """The worker exited with code 0 and has not been started since."""
    next_event: int = 1
    epoch: int = 0
    """Changes whenever the guard restarts. Command numbering starts over in each epoch."""
    received: int = 0
    """The highest command number received from the guard."""
    pending: tuple[RemoteCommand, ...] = ()
    """Unfinished commands, in order."""
    results: tuple[CommandResult, ...] = ()
    """Command results that the guard has not confirmed."""
    environment: dict[str, str] = {}
    """The worker's environment variables, from the guard's last start command."""
    tasks: tuple[dict[str, object], ...] = ()
    """The worker's assigned tasks, from the guard's last start command."""
    restarts_due: tuple[float, ...] = ()
    """The scheduled start times of recent restarts, in monotonic seconds. Cleared on reboot."""
    failures_in_a_row: int = 0
    boot_id: str = ""


# --- events ---


@dataclass(frozen=True, slots=True)
class LauncherStarted:
    """The agent has started. ``adopted`` is True if the previous agent's worker is still running."""

    adopted: bool


@dataclass(frozen=True, slots=True)
class GuardAnswered:
    heartbeat: Heartbeat
    answer: HeartbeatAnswer


@dataclass(frozen=True, slots=True)
class RegistrationLost:
    """The guard rejected a heartbeat, so the remote agent must register again."""

    epoch: int


@dataclass(frozen=True, slots=True)
class CommandDone:
    epoch: int
    number: int
    ok: bool
    error: str = ""


@dataclass(frozen=True, slots=True)
class ShuttingDown:
    """The remote agent is shutting down and will stop its worker."""


@dataclass(frozen=True, slots=True)
class Tick:
    """A timer event that lets the state machine check its deadlines."""


Event: TypeAlias = (
    LauncherStarted
    | RemoteEvent
    | Registered
    | GuardAnswered
    | RegistrationLost
    | CommandDone
    | ShuttingDown
    | Tick
)

# --- effects ---


@dataclass(frozen=True, slots=True)
class Save:
    """Save this record before performing the effects that follow."""

    record: LauncherRecord


@dataclass(frozen=True, slots=True)
class StartWorker:
    """``number`` is the guard's command number, or None if the remote agent initiated the start."""

    delay_s: float
    environment: Mapping[str, str]
    tasks: tuple[Mapping[str, Any], ...]
    epoch: int = 0
    number: int | None = None


@dataclass(frozen=True, slots=True)
class StopWorker:
    reason: StopReason
    because: str
    """A human-readable explanation of the stop."""
    force: bool = False
    epoch: int = 0
    number: int | None = None


@dataclass(frozen=True, slots=True)
class SignalWorker:
    signal: int
    epoch: int
    number: int


@dataclass(frozen=True, slots=True)
class Log:
    text: str
    is_warning: bool = False


Effect: TypeAlias = Save | StartWorker | StopWorker | SignalWorker | Log


@dataclass(frozen=True, slots=True)
class _Failure:
    """A worker failure that is waiting to be handled by the guard or the remote agent."""

    at: float
    delay_s: float | None
    """The restart delay, or None if the restart limit has been reached."""
    hang_reason: str = ""
    """Empty unless the worker is hung, in which case it must be stopped before it is restarted."""
    stopped_by_guard: bool = False
    """Whether the guard stopped the worker in order to restart it, for example at an operator's request.

    If so, the remote agent expects a start command, even from a guard that has automatic recovery disabled.
    """


class LauncherCore:
    """The state machine for one worker.

    Args:
        record: the state saved by the previous remote agent, or a new record.
        jitter: returns a random number in [0, 1).

    Attributes:
        record: the persistent state. Every change produces a ``Save`` effect.
        events: the worker events that the guard has not confirmed.
    """

    def __init__(self, record: LauncherRecord, policy: RestartPolicy, jitter: Callable[[], float]) -> None:
        self.record = record
        self.events: tuple[RemoteEvent, ...] = ()
        self._policy = policy
        self._jitter = jitter
        self.guard: Registered | None = None
        """The guard's registration response, or None if the remote agent must register."""
        self._guard_has_recovery = False
        self.timeout_s = 0.0
        """The guard's heartbeat timeout, or 0 before the first registration."""
        self._last_response_at = -inf
        self._failure: _Failure | None = None
        self._shutting_down = False
        self._finished_earlier = record.finished
        """Whether the worker finished under the previous remote agent, and was not started since."""
        self._effects: list[Effect] = []

    def step(self, event: Event, now: float) -> tuple[Effect, ...]:
        """Process one event and return its effects. ``now`` is in monotonic seconds."""
        before = self.record
        match event:
            case LauncherStarted():
                self._on_launcher_started(event, now)
            case RemoteEvent():
                self._on_worker_event(event, now)
            case Registered():
                self._on_registered(event, now)
            case GuardAnswered():
                self._on_heartbeat_response(event.heartbeat, event.answer, now)
            case RegistrationLost():
                if self.guard is not None and self.guard.epoch == event.epoch:
                    self.guard = None
            case CommandDone():
                self._on_command_done(event)
            case ShuttingDown():
                self._shutting_down = True
                self._failure = None
                # After a graceful shutdown, the next remote agent should rerun even a finished worker.
                self._update_record(finished=False)
        self._recover_if_needed(now)
        effects, self._effects = self._effects, []
        return (Save(self.record), *effects) if self.record != before else tuple(effects)

    # --- status

    @property
    def next_event(self) -> int:
        """The sequence number of the first event that the guard has not confirmed."""
        return self.events[0].seq if self.events else self.record.next_event

    @property
    def has_unconfirmed(self) -> bool:
        """Whether the guard has yet to confirm any worker events or command results."""
        return bool(self.events or self.record.results)

    @property
    def stays_down(self) -> bool:
        """Whether automatic restarts are disabled, so that the worker needs a start command to run again."""
        return self._shutting_down or not self.record.wanted or self.record.finished

    def is_connected(self, now: float) -> bool:
        """Return whether the guard has responded within its heartbeat timeout."""
        return now < self._last_response_at + self.timeout_s

    def next_deadline(self) -> float:
        """Return when the next ``Tick`` is due."""
        if self._failure is None:
            return inf
        return min(self._last_response_at + self.timeout_s, self._failure.at + GUARD_RESTART_TIMEOUT_S)

    def heartbeat(self, worker: WorkerReport, wait_s: float) -> Heartbeat | None:
        """Return the next heartbeat, or None if the remote agent must register first."""
        if self.guard is None:
            return None
        return Heartbeat(
            launcher_id=self.record.launcher_id,
            epoch=self.guard.epoch,
            received=self.record.received,
            worker=worker,
            events=self.events[:EVENTS_COUNT_MAX],
            results=self.record.results[:RESULTS_COUNT_MAX],
            wait_s=wait_s,
        )

    # --- the worker

    def _on_launcher_started(self, event: LauncherStarted, now: float) -> None:
        record = self.record
        # Starts and stops are safe to repeat. A signal may already have been sent, so it fails instead.
        signals = [command for command in record.pending if command.verb is CommandVerb.SIGNAL]
        results = [
            CommandResult(number=signal.number, ok=False, error=SIGNAL_INTERRUPTED_ERROR)
            for signal in signals
        ]
        self._update_record(
            pending=tuple([pending for pending in record.pending if pending not in signals]),
            results=(*record.results, *results),
        )
        if not (event.adopted or self.record.pending):
            if not record.wanted:
                self._effects.append(Log("the worker is stopped; run `procguard start` to start it"))
            elif record.finished:
                self._effects.append(Log("the worker has finished; run `procguard start` to restart it"))
            else:
                self._start(0.0)
        for command in self.record.pending:
            self._execute(command, now)

    def _on_worker_event(self, event: RemoteEvent, now: float) -> None:
        # A worker's process record outlives its exit by a moment. An agent that died in that moment leaves
        # the record to its successor, which then sees the same exit again, without a status.
        if self._finished_earlier and event.kind in (EventKind.ENDED, EventKind.FAILED):
            return
        event = event.model_copy(update={"seq": self.record.next_event})
        self.events = (*self.events, event)[-EVENTS_WAITING_MAX:]
        self._update_record(next_event=event.seq + 1)
        if event.kind is EventKind.STARTED:
            self._failure = None
            self._finished_earlier = False
            self._update_record(finished=False)
        elif event.kind is EventKind.ENDED:
            is_clean = event.exit is not None and event.exit.kind is ExitKind.CLEAN
            self._update_record(finished=is_clean and not self._shutting_down)
        elif event.kind is EventKind.FAILED and self.record.wanted and not self._shutting_down:
            self._on_worker_failed(event, now)

    def _on_worker_failed(self, event: RemoteEvent, now: float) -> None:
        """Add a failure to the local restart history, even if the guard handles the restart.

        The guard may be unreachable at the next failure, and the remote agent then needs the full history.
        """
        history = RestartHistory(self.record.restarts_due, self.record.failures_in_a_row)
        decision = decide_restart(history, self._policy, now, self._jitter())
        self._update_record(restarts_due=decision.restarts.due, failures_in_a_row=decision.restarts.in_a_row)
        self._failure = _Failure(now, decision.delay_s, event.text if event.hung else "")

    def _recover_if_needed(self, now: float) -> None:
        failure = self._failure
        if failure is None:
            return
        if not (self.is_connected(now) and (self._guard_has_recovery or failure.stopped_by_guard)):
            self._recover(failure)
        elif now >= failure.at + GUARD_RESTART_TIMEOUT_S:
            self._failure = None

    def _recover(self, failure: _Failure) -> None:
        self._failure = None
        if failure.hang_reason:
            self._effects.append(StopWorker(StopReason.WATCHDOG, failure.hang_reason))
        if failure.delay_s is None:
            self._effects.append(Log(f"the worker {self._policy.limit_text}", is_warning=True))
        else:
            self._start(failure.delay_s)

    def _start(self, delay_s: float) -> None:
        self._effects.append(StartWorker(delay_s, self.record.environment, self.record.tasks))

    # --- the guard

    def _on_registered(self, answer: Registered, now: float) -> None:
        self.guard = answer
        self._last_response_at = now
        self._guard_has_recovery = answer.recovers
        self.timeout_s = answer.heartbeat_timeout_s
        if answer.epoch != self.record.epoch:  # a restarted guard resets its command numbers
            self._update_record(epoch=answer.epoch, received=0, pending=(), results=())

    def _on_heartbeat_response(self, heartbeat: Heartbeat, answer: HeartbeatAnswer, now: float) -> None:
        """Handle a heartbeat response. Responses may arrive out of order."""
        if self.guard is None or answer.epoch != self.guard.epoch or heartbeat.epoch != answer.epoch:
            return
        self._last_response_at = now
        self.events = tuple([event for event in self.events if event.seq > answer.event_seq])
        if heartbeat.results:
            # Any response confirms the results that its heartbeat carried.
            confirmed = {result.number for result in heartbeat.results}
            self._update_record(results=tuple([r for r in self.record.results if r.number not in confirmed]))
        for command in sorted(answer.commands, key=lambda pending: pending.number):
            if command.number > self.record.received and not self._shutting_down:
                self._update_record(received=command.number, pending=(*self.record.pending, command))
                self._execute(command, now)

    def _execute(self, command: RemoteCommand, now: float) -> None:
        epoch = self.record.epoch
        number = command.number
        if command.verb is CommandVerb.SIGNAL:
            self._effects.append(SignalWorker(command.signal or 0, epoch, number))
        elif command.verb is CommandVerb.START:
            self._failure = None
            self._finished_earlier = False
            self._update_record(wanted=True, environment=command.environment, tasks=command.tasks)
            start = StartWorker(command.delay_s, command.environment, command.tasks, epoch, number)
            self._effects.append(start)
        else:
            is_final = command.reason in _FINAL_STOP_REASONS
            # The guard may die between the stop and start commands of a restart. Record a failure, so that
            # the remote agent starts the worker in that case.
            self._failure = None if is_final else _Failure(now, 0.0, stopped_by_guard=True)
            self._update_record(wanted=not is_final)
            self._effects.append(StopWorker(command.reason, command.because, command.force, epoch, number))

    def _on_command_done(self, done: CommandDone) -> None:
        if done.epoch != self.record.epoch:
            return
        pending = tuple([command for command in self.record.pending if command.number != done.number])
        result = CommandResult(number=done.number, ok=done.ok, error=done.error[:TEXT_CHARS_MAX])
        self._update_record(pending=pending, results=(*self.record.results, result))

    def _update_record(self, **changes: object) -> None:
        self.record = self.record.model_copy(update=changes)
