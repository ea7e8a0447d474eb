"""One worker on another machine, as its launcher reports it, and the commands that are still to be confirmed.

Pure: reports and commands come in with the time, effects go out in the order in which things happened. A
launcher that is silent for the heartbeat timeout is lost: its worker may live, and nobody can say so. Then
whoever waits for a command is answered, and the commands wait for the launcher's return.

A lost launcher is a failure only to a guard that hears others. One that hears nobody is cut off itself: it
waits until somebody is back, and then for the same time again.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from math import inf
from typing import Any, TypeAlias

from procguard.errors import Conflict, NotRegistered
from procguard.process.events import (
    WorkerEnded,
    WorkerEvent,
    WorkerStarted,
    WorkerStatus,
    WorkerUnkillable,
)
from procguard.process.exits import Exit, ExitKind, WorkerState
from procguard.process.health.events import HealthStatus
from procguard.process.remote_messages import (
    CommandVerb,
    EventKind,
    ExitReport,
    Heartbeat,
    Registration,
    RemoteCommand,
    RemoteEvent,
    WorkerReport,
)

COMMANDS_COUNT_MAX = 1_000
"""Of one worker, not confirmed."""
_AT_REST = frozenset({WorkerState.STOPPED, WorkerState.FINISHED, WorkerState.FAILED})
_UNKNOWN_EXIT = Exit(ExitKind.UNKNOWN, text="exited with unknown status")


@dataclass(frozen=True, slots=True)
class Publish:
    """Something has happened to the worker's process."""

    event: WorkerEvent


@dataclass(frozen=True, slots=True)
class HasFailed:
    """The worker has failed; ``hung``: its process lives, or may."""

    worker_id: str
    pid: int | None
    text: str
    hung: bool
    at: float
    """Unix seconds of the launcher's machine; 0 for a launcher that is lost."""
    report: Mapping[str, Any] | None = None
    silent: bool = False
    """Its launcher is lost, and that is all that is known."""


@dataclass(frozen=True, slots=True)
class HealthChanged:
    """The worker's health is another one."""

    worker_id: str
    health: HealthStatus
    reasons: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class CommandDone:
    """Whoever waits for this command is answered."""

    worker_id: str
    number: int
    ok: bool
    error: str = ""


@dataclass(frozen=True, slots=True)
class LauncherBack:
    """The launcher is in touch, again or for the first time: what was decided meanwhile can be done."""

    worker_id: str


@dataclass(frozen=True, slots=True)
class Forgotten:
    """An operator has struck the worker off."""

    worker_id: str


Effect: TypeAlias = Publish | HasFailed | HealthChanged | CommandDone | LauncherBack | Forgotten


class RemoteSession:
    """One remote worker.

    Args:
        registration: the launcher's.
        now: monotonic seconds, as in every later call.
        lost: its launcher was lost when the guard before this one ended; nobody is told again.
        commands: what has waited for the launcher's return since then.
    """

    def __init__(
        self,
        registration: Registration,
        heartbeat_timeout_s: float,
        now: float,
        *,
        lost: bool = False,
        commands: Sequence[RemoteCommand] = (),
    ) -> None:
        self.registration = registration
        self.worker = registration.worker
        self.lost = lost
        self.heard_at = now
        self.event_seq = registration.next_event - 1
        self._timeout_s = heartbeat_timeout_s
        self._commands = {command.number: command for command in commands}
        """Those without a result yet, by number."""
        self._number = max(self._commands, default=0)
        self._answered = set(self._commands)
        """Those of them for which nobody waits any more."""
        self._process_is_known = False
        """The worker's process, if it has one, has been published."""
        self._is_excused = False
        """It was lost together with all others."""
        self._blamed_at = inf
        """Then it has failed after all."""

    @property
    def worker_id(self) -> str:
        return self.registration.worker_id

    # --- from the launcher

    def register(self, registration: Registration, now: float) -> tuple[Effect, ...]:
        """The launcher, or another one in its place, introduces itself again.

        Raises:
            Conflict: another launcher that is in touch has this worker.
        """
        known = self.registration
        if registration.launcher_id != known.launcher_id:
            if not self.lost and now < self.heard_at + self._timeout_s:
                raise Conflict(
                    f"worker_id = {self.worker_id!r} is in use by a launcher on {known.host} (pid "
                    f"{known.pid}); use another --worker-id, or stop that launcher"
                )
            self.event_seq = registration.next_event - 1
            self._process_is_known = False
        self.registration = registration
        self.event_seq = max(self.event_seq, registration.next_event - 1)
        return self._heard(registration.worker, now)

    def heartbeat(self, heartbeat: Heartbeat, now: float) -> tuple[Effect, ...]:
        """A report of the launcher.

        Raises:
            NotRegistered: it is of another launcher than the one that is registered.
        """
        if heartbeat.launcher_id != self.registration.launcher_id:
            raise NotRegistered(f"{self.worker_id}: this launcher is not registered; register first")
        effects: list[Effect] = []
        for event in heartbeat.events:
            if event.seq > self.event_seq:
                self.event_seq = event.seq
                effects += self._happened(event)
        if not heartbeat.events and not self._process_is_known:
            effects += self._adopted(heartbeat.worker)
        is_late = 0 < heartbeat.worker.number < self.worker.number
        effects += self._heard(self.worker if is_late else heartbeat.worker, now)
        for result in heartbeat.results:
            if self._commands.pop(result.number, None) is not None:
                effects += self._answer(result.number, result.ok, result.error)
        return tuple(effects)

    def _heard(self, worker: WorkerReport, now: float) -> tuple[Effect, ...]:
        was_lost, before = self.lost, self.health
        self.worker, self.heard_at, self.lost = worker, now, False
        self._is_excused, self._blamed_at = False, inf
        effects: list[Effect] = [LauncherBack(self.worker_id)] if was_lost else []
        if self.health is not before:
            effects.append(HealthChanged(self.worker_id, worker.health, worker.reasons))
        return tuple(effects)

    def _happened(self, event: RemoteEvent) -> list[Effect]:
        self._process_is_known = True
        if event.kind is EventKind.STARTED and event.pid is not None:
            return [Publish(WorkerStarted(self.worker_id, event.pid, event.at, event.adopted))]
        if event.kind is EventKind.ENDED:
            exit_ = exit_of(event.exit) or _UNKNOWN_EXIT
            return [Publish(WorkerEnded(self.worker_id, exit_, event.at))]
        if event.kind is EventKind.UNKILLABLE:
            return [Publish(WorkerUnkillable(self.worker_id, event.pid, event.at))]
        if event.kind is EventKind.FAILED:
            return [HasFailed(self.worker_id, event.pid, event.text, event.hung, event.at, event.report)]
        return []

    def _adopted(self, worker: WorkerReport) -> list[Effect]:
        """A process that has run since before this guard knew its launcher."""
        self._process_is_known = True
        if worker.pid is None:
            return []
        started = WorkerStarted(self.worker_id, worker.pid, worker.started_at or 0.0, adopted=True)
        return [Publish(started)]

    # --- commands

    def command(self, command: RemoteCommand) -> tuple[int, tuple[Effect, ...]]:
        """Have the launcher do this; its number is given here. While the launcher is lost, a start and a stop
        wait for its return, and whoever asks is answered at once.

        Raises:
            Conflict: too many commands wait.
        """
        if len(self._commands) >= COMMANDS_COUNT_MAX:
            raise Conflict(
                f"{self.worker_id}: {COMMANDS_COUNT_MAX} commands are already queued for its launcher"
            )
        self._number += 1
        number = self._number
        if self.lost and command.verb is CommandVerb.SIGNAL:
            return number, (self._unreachable(number, command),)
        if self.lost:
            self._forget_superseded(command.verb)
        self._commands[number] = command.model_copy(update={"number": number})
        if not self.lost:
            return number, ()
        self._answered.add(number)
        return number, (self._unreachable(number, command),)

    def commands_after(self, received: int) -> tuple[RemoteCommand, ...]:
        """Those that the launcher has not heard."""
        return tuple([command for number, command in self._commands.items() if number > received])

    def _forget_superseded(self, verb: CommandVerb) -> None:
        """Of starts and stops that no launcher hears, a stop makes all before it needless, a start the last
        start."""
        gone = (CommandVerb.START, CommandVerb.STOP) if verb is CommandVerb.STOP else (CommandVerb.START,)
        for number in [n for n, command in self._commands.items() if command.verb in gone]:
            del self._commands[number]
            self._answered.discard(number)

    def _answer(self, number: int, ok: bool, error: str = "") -> list[Effect]:
        if number in self._answered:
            self._answered.discard(number)
            return []
        return [CommandDone(self.worker_id, number, ok, error)]

    def _unreachable(self, number: int, command: RemoteCommand) -> CommandDone:
        """A start will happen when the launcher is back, as one with a delay does. A stop has not, unless
        nothing lives."""
        is_so = command.verb is CommandVerb.START or (command.verb is CommandVerb.STOP and self._is_down)
        return CommandDone(self.worker_id, number, is_so, "" if is_so else self.silence_text)

    # --- time

    def next_deadline(self) -> float:
        """When the launcher is lost, if it stays silent, or its silence is a failure."""
        return self._blamed_at if self.lost else self.heard_at + self._timeout_s

    def hears_again(self, now: float) -> None:
        """The guard, which heard nobody, is in touch with another launcher."""
        if self._is_excused and self._blamed_at == inf:
            self._blamed_at = now + self._timeout_s

    def time_passed(self, now: float, *, hears_others: bool = True) -> tuple[Effect, ...]:
        """A launcher that has been silent for too long is lost, and its worker has failed with it.

        Args:
            hears_others: the guard is not cut off itself.
        """
        if now < self.next_deadline():
            return ()
        effects = [] if self.lost else self._lose()
        self._is_excused, self._blamed_at = not hears_others, inf
        if hears_others and self.worker.state not in _AT_REST:
            pid, text = self.worker.pid, self.silence_text
            effects.append(HasFailed(self.worker_id, pid, text, hung=True, at=0.0, silent=True))
        return tuple(effects)

    def _lose(self) -> list[Effect]:
        self.lost = True
        effects: list[Effect] = []
        for number, command in list(self._commands.items()):
            effects += [self._unreachable(number, command)] if number not in self._answered else []
            self._answered.add(number)
            if command.verb is CommandVerb.SIGNAL:
                del self._commands[number]
                self._answered.discard(number)
        effects.append(HealthChanged(self.worker_id, HealthStatus.UNKNOWN, (self.silence_text,)))
        return effects

    # --- what is known

    @property
    def silence_text(self) -> str:
        return f"no heartbeat from its launcher on {self.registration.host} for {self._timeout_s:g} s"

    @property
    def _is_down(self) -> bool:
        """Nothing of it lives, and its launcher starts it only by command; none is under way."""
        starts = any(command.verb is CommandVerb.START for command in self._commands.values())
        return self.worker.state in _AT_REST and self.worker.stays_down and not starts

    @property
    def health(self) -> HealthStatus:
        """As the launcher says; unknown while that is lost."""
        return HealthStatus.UNKNOWN if self.lost else self.worker.health

    @property
    def reasons(self) -> tuple[str, ...]:
        """Why it is not healthy; for people."""
        return (self.silence_text,) if self.lost else self.worker.reasons

    def status(self, unix_now: float) -> WorkerStatus:
        """The worker as a process manager has it; without log files."""
        worker = self.worker
        due_s = worker.next_start_in_s
        status = WorkerStatus(
            worker_id=self.worker_id,
            state=worker.state,
            pid=worker.pid,
            started_at=worker.started_at,
            restarts=worker.restarts,
            last_exit=exit_of(worker.last_exit),
            adopted=worker.adopted,
            next_start_at=None if due_s is None else unix_now + due_s,
            host=self.registration.host,
        )
        if self.lost and not self._is_down:
            return replace(status, state=WorkerState.UNREACHABLE, next_start_at=None)
        return status


def exit_of(report: ExitReport | None) -> Exit | None:
    """The exit that a launcher reports."""
    if report is None:
        return None
    return Exit(report.kind, report.code, report.signal, report.core_dumped, report.text)
