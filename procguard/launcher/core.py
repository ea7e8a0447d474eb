"""Decides what a launcher does: which commands, events and answers are open, and who restarts the worker.

As long as the guard is in touch and recovers workers, it alone decides on a failure: it may have to stop
others first, or to move tasks. When it has been silent for its heartbeat timeout, or does not recover, the
launcher restarts the worker by the same rules. So a guard that dies between a failure and its command leaves
no worker dead, and there are never two who decide.

Nothing is lost and nothing is done twice: a command is remembered before it counts as received, and its
answer until the guard has confirmed it. ``Save`` comes before what must not happen without it.

Pure: events and the time come in, effects go out.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from math import inf
from typing import Any, TypeAlias

from procguard.launcher.record import LauncherRecord
from procguard.process.exits import ExitKind, StopReason
from procguard.process.remote_messages import (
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
from procguard.process.restart_policy import RestartHistory, RestartPolicy, decide_restart

EVENTS_WAITING_MAX = 1_000
"""While the guard is away; beyond that the oldest are dropped."""
GUARD_DECIDES_S = 300.0
"""A guard in touch that has left a failed worker alone for so long means it."""
INTERRUPTED = "the launcher was restarted; the signal may not have been sent"
_FINAL = (StopReason.OPERATOR, StopReason.GAVE_UP, StopReason.SHUTDOWN)
"""Who stops a worker for these reasons wants it to stay down."""

# --- what can happen ---


@dataclass(frozen=True, slots=True)
class Begun:
    """The launcher has started; ``lives``: the worker's process was there, and was adopted."""

    lives: bool


@dataclass(frozen=True, slots=True)
class Happened:
    """Something has happened to the worker; the event's number is given here."""

    event: RemoteEvent


@dataclass(frozen=True, slots=True)
class GuardRegistered:
    """The guard knows us."""

    answer: Registered


@dataclass(frozen=True, slots=True)
class GuardAnswered:
    """It has answered this heartbeat."""

    heartbeat: Heartbeat
    answer: HeartbeatAnswer


@dataclass(frozen=True, slots=True)
class GuardForgot:
    """It has answered a heartbeat of this epoch with: register first."""

    epoch: int


@dataclass(frozen=True, slots=True)
class CommandDone:
    """What came of a command."""

    epoch: int
    number: int
    ok: bool
    error: str = ""


@dataclass(frozen=True, slots=True)
class Ending:
    """The launcher is about to end, with its worker."""


@dataclass(frozen=True, slots=True)
class Tick:
    """Time has passed."""


Event: TypeAlias = (
    Begun | Happened | GuardRegistered | GuardAnswered | GuardForgot | CommandDone | Ending | Tick
)

# --- what should be done ---


@dataclass(frozen=True, slots=True)
class Save:
    """Remember this before anything that follows."""

    record: LauncherRecord


@dataclass(frozen=True, slots=True)
class Start:
    """Have the worker run; ``number`` is that of the guard's command, if it is one."""

    delay_s: float
    environment: Mapping[str, str]
    tasks: tuple[Mapping[str, Any], ...]
    epoch: int = 0
    number: int | None = None


@dataclass(frozen=True, slots=True)
class Stop:
    """Stop it."""

    reason: StopReason
    because: str
    force: bool = False
    epoch: int = 0
    number: int | None = None


@dataclass(frozen=True, slots=True)
class Signal:
    """Send this to its process."""

    signal: int
    epoch: int
    number: int


@dataclass(frozen=True, slots=True)
class Say:
    """For people."""

    text: str
    is_warning: bool = False


Effect: TypeAlias = Save | Start | Stop | Signal | Say


@dataclass(frozen=True, slots=True)
class _Failure:
    """The worker is down, or hangs, and somebody has to have it run again."""

    at: float
    delay_s: float | None
    """Until the restart; None: it has failed too often."""
    hung: str = ""
    """It has to be stopped first, for this reason."""
    stopped_by_guard: bool = False
    """To start it again, also if that restarts no worker that has failed."""


class LauncherCore:
    """One worker, its launcher's side.

    Args:
        record: of the launcher before this one, or a new one.
        policy: how often and how fast the worker may restart.
        jitter: from 0 to below 1, at random.

    Attributes:
        record: as it is to be remembered; every change comes out as ``Save``.
        events: what the guard has not confirmed.
    """

    def __init__(self, record: LauncherRecord, policy: RestartPolicy, jitter: Callable[[], float]) -> None:
        self.record = record
        self.events: tuple[RemoteEvent, ...] = ()
        self._policy = policy
        self._jitter = jitter
        self._guard: Registered | None = None
        self._recovers = False
        self._timeout_s = 0.0
        """The guard's heartbeat timeout, as it last said."""
        self._heard_at = -inf
        self._failure: _Failure | None = None
        self._ending = False
        self._effects: list[Effect] = []

    def step(self, event: Event, now: float) -> tuple[Effect, ...]:
        """Take in one event; ``now`` is monotonic seconds."""
        before = self.record
        match event:
            case Begun():
                self._begun(event, now)
            case Happened():
                self._happened(event.event, now)
            case GuardRegistered():
                self._registered(event.answer, now)
            case GuardAnswered():
                self._answered(event.heartbeat, event.answer, now)
            case GuardForgot():
                if self._guard is not None and self._guard.epoch == event.epoch:
                    self._guard = None
            case CommandDone():
                self._done(event)
            case Ending():
                self._ending, self._failure = True, None
                self._change(finished=False)  # who starts a launcher wants to see its worker run
        self._decide(now)
        effects, self._effects = self._effects, []
        return (Save(self.record), *effects) if self.record != before else tuple(effects)

    # --- what is known

    @property
    def guard(self) -> Registered | None:
        """What it said when we registered; None: we have to register."""
        return self._guard

    @property
    def timeout_s(self) -> float:
        """The guard's heartbeat timeout; 0 as long as none has said it."""
        return self._timeout_s

    @property
    def next_event(self) -> int:
        """The number of the first event that the guard does not have."""
        return self.events[0].seq if self.events else self.record.next_event

    @property
    def has_news(self) -> bool:
        """There is something that the guard has not confirmed."""
        return bool(self.events or self.record.results)

    @property
    def stays_down(self) -> bool:
        """Once the worker is down, only a command starts it."""
        return self._ending or not self.record.wanted or self.record.finished

    def in_touch(self, now: float) -> bool:
        """The guard was heard within its timeout."""
        return now < self._heard_at + self._timeout_s

    def next_deadline(self) -> float:
        """When to step with ``Tick``."""
        if self._failure is None:
            return inf
        return min(self._heard_at + self._timeout_s, self._failure.at + GUARD_DECIDES_S)

    def heartbeat(self, worker: WorkerReport, wait_s: float) -> Heartbeat | None:
        """What to send; None: we have to register first."""
        if self._guard is None:
            return None
        return Heartbeat(
            launcher_id=self.record.launcher_id,
            epoch=self._guard.epoch,
            received=self.record.received,
            worker=worker,
            events=self.events[:EVENTS_COUNT_MAX],
            results=self.record.results[:RESULTS_COUNT_MAX],
            wait_s=wait_s,
        )

    # --- the worker

    def _begun(self, event: Begun, now: float) -> None:
        """Go on with what the launcher before us had begun."""
        record = self.record
        signals = [command for command in record.pending if command.verb is CommandVerb.SIGNAL]
        results = [CommandResult(number=each.number, ok=False, error=INTERRUPTED) for each in signals]
        self._change(
            pending=tuple([each for each in record.pending if each not in signals]),
            results=(*record.results, *results),
        )
        if not (event.lives or self.record.pending):
            if not record.wanted:
                self._effects.append(Say("the worker is stopped; run `procguard start` to start it"))
            elif record.finished:
                self._effects.append(Say("the worker has finished; run `procguard start` to restart it"))
            else:
                self._start(0.0)
        for command in self.record.pending:
            self._do(command, now)

    def _happened(self, event: RemoteEvent, now: float) -> None:
        event = event.model_copy(update={"seq": self.record.next_event})
        self.events = (*self.events, event)[-EVENTS_WAITING_MAX:]
        self._change(next_event=event.seq + 1)
        if event.kind is EventKind.STARTED:
            self._failure = None
            self._change(finished=False)
        elif event.kind is EventKind.ENDED:
            is_clean = event.exit is not None and event.exit.kind is ExitKind.CLEAN
            self._change(finished=is_clean and not self._ending)
        elif event.kind is EventKind.FAILED and self.record.wanted and not self._ending:
            self._failed(event, now)

    def _failed(self, event: RemoteEvent, now: float) -> None:
        """Counted also where the guard decides, for it may be gone the next time."""
        history = RestartHistory(self.record.restarts_due, self.record.failures_in_a_row)
        decision = decide_restart(history, self._policy, now, self._jitter())
        self._change(restarts_due=decision.restarts.due, failures_in_a_row=decision.restarts.in_a_row)
        self._failure = _Failure(now, decision.delay_s, event.text if event.hung else "")

    def _decide(self, now: float) -> None:
        """Do what the guard does not do, if there is something."""
        failure = self._failure
        if failure is None:
            return
        if not (self.in_touch(now) and (self._recovers or failure.stopped_by_guard)):
            self._recover(failure)
        elif now >= failure.at + GUARD_DECIDES_S:
            self._failure = None

    def _recover(self, failure: _Failure) -> None:
        self._failure = None
        if failure.hung:
            self._effects.append(Stop(StopReason.WATCHDOG, failure.hung))
        if failure.delay_s is None:
            self._effects.append(Say(f"the worker {self._policy.limit_text}", is_warning=True))
        else:
            self._start(failure.delay_s)

    def _start(self, delay_s: float) -> None:
        self._effects.append(Start(delay_s, self.record.environment, self.record.tasks))

    # --- the guard

    def _registered(self, answer: Registered, now: float) -> None:
        self._guard, self._heard_at = answer, now
        self._recovers, self._timeout_s = answer.recovers, answer.heartbeat_timeout_s
        if answer.epoch != self.record.epoch:  # another guard, which has commands of its own
            self._change(epoch=answer.epoch, received=0, pending=(), results=())

    def _answered(self, heartbeat: Heartbeat, answer: HeartbeatAnswer, now: float) -> None:
        """Answers may come in another order than the heartbeats were sent."""
        if self._guard is None or answer.epoch != self._guard.epoch or heartbeat.epoch != answer.epoch:
            return
        self._heard_at = now
        self.events = tuple([event for event in self.events if event.seq > answer.event_seq])
        if heartbeat.results:
            confirmed = {result.number for result in heartbeat.results}
            self._change(results=tuple([r for r in self.record.results if r.number not in confirmed]))
        for command in sorted(answer.commands, key=lambda each: each.number):
            if command.number > self.record.received and not self._ending:
                self._change(received=command.number, pending=(*self.record.pending, command))
                self._do(command, now)

    def _do(self, command: RemoteCommand, now: float) -> None:
        epoch, number = self.record.epoch, command.number
        if command.verb is CommandVerb.SIGNAL:
            self._effects.append(Signal(command.signal or 0, epoch, number))
        elif command.verb is CommandVerb.START:
            self._failure = None
            self._change(wanted=True, environment=command.environment, tasks=command.tasks)
            start = Start(command.delay_s, command.environment, command.tasks, epoch, number)
            self._effects.append(start)
        else:
            is_final = command.reason in _FINAL
            # A guard that stops a worker to start it again may be gone before it does.
            self._failure = None if is_final else _Failure(now, 0.0, stopped_by_guard=True)
            self._change(wanted=not is_final)
            self._effects.append(Stop(command.reason, command.because, command.force, epoch, number))

    def _done(self, done: CommandDone) -> None:
        if done.epoch != self.record.epoch:
            return
        pending = tuple([command for command in self.record.pending if command.number != done.number])
        result = CommandResult(number=done.number, ok=done.ok, error=done.error[:TEXT_CHARS_MAX])
        self._change(pending=pending, results=(*self.record.results, result))

    def _change(self, **changes: object) -> None:
        self.record = self.record.model_copy(update=changes)
