"""The state machine with which the guard (the process supervisor) tracks one remote worker.

A *launcher* on the worker's machine sends heartbeats and executes the guard's start, stop and signal
commands. This module does no I/O. Its methods return *effects*: notifications for ``Launchers`` to deliver in
order.

A launcher is *lost* when its heartbeats time out. Its worker is then reported as failed, although it may
still be running. Commands return immediately while the launcher is lost, but starts and stops stay queued and
run when it reconnects. Signals fail, and are dropped.

If all workers are unreachable, the guard assumes that its own network is down (it is *isolated*) and reports
no failures. Once one launcher reconnects, the others must reconnect within the heartbeat timeout, or their
workers are reported as failed.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from math import inf
from typing import Any, TypeAlias

from procguard.errors import Conflict, NotRegistered
from procguard.guard.remote.messages import (
    CommandVerb,
    EventKind,
    ExitReport,
    Heartbeat,
    Registration,
    RemoteCommand,
    RemoteEvent,
    WorkerReport,
)
from procguard.process.events import (
    WorkerEnded,
    WorkerEvent,
    WorkerStarted,
    WorkerStatus,
    WorkerUnkillable,
)
from procguard.process.exits import Exit, ExitKind, WorkerState
from procguard.process.health.events import HealthStatus

COMMANDS_COUNT_MAX = 1_000
"""The maximum number of outstanding commands per worker."""
_ENDED = frozenset({WorkerState.FINISHED, WorkerState.FAILED})
_INACTIVE = _ENDED | {WorkerState.STOPPED}
_UNKNOWN_EXIT = Exit(ExitKind.UNKNOWN, text="exited with unknown status")


@dataclass(frozen=True, slots=True)
class WorkerFailed:
    """The worker has failed. ``hung`` means that its process is, or may be, still running."""

    worker_id: str
    pid: int | None
    text: str
    hung: bool
    at: float
    """The Unix time of the failure on the launcher's clock, or 0 if the launcher is lost."""
    report: Mapping[str, Any] | None = None
    launcher_lost: bool = False


@dataclass(frozen=True, slots=True)
class HealthChanged:
    worker_id: str
    health: HealthStatus
    reasons: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class CommandDone:
    worker_id: str
    number: int
    ok: bool
    error: str = ""


@dataclass(frozen=True, slots=True)
class LauncherConnected:
    worker_id: str


@dataclass(frozen=True, slots=True)
class Forgotten:
    """An operator has removed the worker."""

    worker_id: str


Effect: TypeAlias = WorkerEvent | WorkerFailed | HealthChanged | CommandDone | LauncherConnected | Forgotten


class RemoteSession:
    """The state and command queue of one remote worker.

    Args:
        now: the monotonic time in seconds.
        lost: whether the launcher was already lost before the guard restarted. If so, the failure is not
            reported again.
        commands: the commands that were queued for a lost launcher before the guard restarted.
        ending: the ``ending`` that the previous guard had saved.

    Attributes:
        ending: the worker's latest event, if it is a failure or a clean exit. The launcher does not repeat
            an acknowledged event, so the next guard needs it if this one is killed before it reacts.
    """

    def __init__(
        self,
        registration: Registration,
        heartbeat_timeout_s: float,
        now: float,
        *,
        lost: bool = False,
        commands: Sequence[RemoteCommand] = (),
        ending: RemoteEvent | None = None,
    ) -> None:
        self.registration = registration
        self.worker = registration.worker
        self.lost = lost
        self.heard_at = now
        self.event_seq = registration.next_event - 1
        self.ending = ending
        self._inherited_ending = ending
        self._timeout_s = heartbeat_timeout_s
        self._commands = {command.number: command for command in commands}
        self._last_number = max(self._commands, default=0)
        self._returned_early = set(self._commands)
        """Commands whose callers were answered early, while the launcher was lost. They remain queued."""
        self._process_announced = False
        """Whether subscribers have been notified of the worker's current process."""
        self._lost_while_isolated = False
        self._reconnect_deadline = inf
        """Applies only if the launcher was lost while the guard was isolated."""

    @property
    def worker_id(self) -> str:
        return self.registration.worker_id

    # --- from the launcher

    def register(self, registration: Registration, now: float) -> tuple[Effect, ...]:
        """Handle a new registration by the same launcher or by its replacement.

        Raises:
            Conflict: another connected launcher has registered this worker ID.
        """
        known = self.registration
        if registration.launcher_id != known.launcher_id:
            if not self.lost and now < self.heard_at + self._timeout_s:
                raise Conflict(
                    f"worker_id = {self.worker_id!r} is in use by a launcher on {known.host} (pid "
                    f"{known.pid}); use another --worker-id, or stop that launcher"
                )
            self.event_seq = registration.next_event - 1
            self._process_announced = False
        self.registration = registration
        self.event_seq = max(self.event_seq, registration.next_event - 1)
        repeated = self._repeat_ending(registration)
        return (*self._on_report(registration.worker, now), *repeated)

    def _repeat_ending(self, registration: Registration) -> list[Effect]:
        """Report the saved ``ending`` again, if nothing has happened to the worker since."""
        ending = self._inherited_ending
        self._inherited_ending = None
        if ending is None or self._commands or registration.next_event <= ending.seq:
            return []  # this guard is already acting, or the launcher will repeat the event itself
        worker = registration.worker
        is_unchanged = worker.pid == ending.pid if ending.hung else worker.state in _ENDED
        return self._on_event(ending) if is_unchanged else []

    def heartbeat(self, heartbeat: Heartbeat, now: float) -> tuple[Effect, ...]:
        """Process the worker status, events and command results in a heartbeat.

        Raises:
            NotRegistered: the heartbeat is not from the registered launcher.
        """
        if heartbeat.launcher_id != self.registration.launcher_id:
            raise NotRegistered(f"{self.worker_id}: this launcher is not registered; register first")
        effects: list[Effect] = []
        for event in heartbeat.events:
            # The launcher repeats each event until an answer acknowledges it, so skip those already seen.
            if event.seq > self.event_seq:
                self.event_seq = event.seq
                effects += self._on_event(event)
        if not heartbeat.events and not self._process_announced:
            effects += self._adopt_process(heartbeat.worker)
        # Heartbeats use two connections, so an older status can arrive last. Number 0 means unnumbered.
        is_late = 0 < heartbeat.worker.number < self.worker.number
        effects += self._on_report(self.worker if is_late else heartbeat.worker, now)
        for result in heartbeat.results:
            if self._commands.pop(result.number, None) is not None:
                effects += self._complete_command(result.number, result.ok, result.error)
        return tuple(effects)

    def _on_report(self, worker: WorkerReport, now: float) -> tuple[Effect, ...]:
        was_lost = self.lost
        before = self.health
        self.worker = worker
        self.heard_at = now
        self.lost = False
        self._lost_while_isolated = False
        self._reconnect_deadline = inf
        effects: list[Effect] = [LauncherConnected(self.worker_id)] if was_lost else []
        if self.health is not before:
            effects.append(HealthChanged(self.worker_id, worker.health, worker.reasons))
        return tuple(effects)

    def _on_event(self, event: RemoteEvent) -> list[Effect]:
        self._process_announced = True
        is_clean_exit = event.exit is not None and event.exit.kind is ExitKind.CLEAN
        self.ending = event if is_clean_exit or event.kind is EventKind.FAILED else None
        if event.kind is EventKind.STARTED and event.pid is not None:
            return [WorkerStarted(self.worker_id, event.pid, event.at, event.adopted)]
        if event.kind is EventKind.ENDED:
            exit_ = exit_from_report(event.exit) or _UNKNOWN_EXIT
            return [WorkerEnded(self.worker_id, exit_, event.at)]
        if event.kind is EventKind.UNKILLABLE:
            return [WorkerUnkillable(self.worker_id, event.pid, event.at)]
        if event.kind is EventKind.FAILED:
            return [WorkerFailed(self.worker_id, event.pid, event.text, event.hung, event.at, event.report)]
        return []

    def _adopt_process(self, worker: WorkerReport) -> list[Effect]:
        """Publish a start event for a process that was already running when its launcher registered."""
        self._process_announced = True
        if worker.pid is None:
            return []
        started = WorkerStarted(self.worker_id, worker.pid, worker.started_at or 0.0, adopted=True)
        return [started]

    # --- commands

    def command(self, command: RemoteCommand) -> tuple[int, tuple[Effect, ...]]:
        """Queue a command for the launcher. Returns the command's sequence number and any effects.

        If the launcher is lost, the effects include an immediate ``CommandDone``.

        Raises:
            Conflict: too many commands are queued.
        """
        if len(self._commands) >= COMMANDS_COUNT_MAX:
            raise Conflict(
                f"{self.worker_id}: {COMMANDS_COUNT_MAX} commands are already queued for its launcher"
            )
        self._last_number += 1
        number = self._last_number
        if self.lost and command.verb is CommandVerb.SIGNAL:
            return number, (self._result_while_lost(number, command),)
        if self.lost:
            self._forget_superseded(command.verb)
        self._commands[number] = command.model_copy(update={"number": number})
        if not self.lost:
            return number, ()
        self._returned_early.add(number)
        return number, (self._result_while_lost(number, command),)

    def commands_after(self, received: int) -> tuple[RemoteCommand, ...]:
        """Return the queued commands whose sequence number is greater than ``received``."""
        return tuple([command for number, command in self._commands.items() if number > received])

    def _forget_superseded(self, verb: CommandVerb) -> None:
        """Drop the queued commands that a new command makes pointless.

        A new stop supersedes queued starts and stops. A new start supersedes only queued starts.
        """
        gone = (CommandVerb.START, CommandVerb.STOP) if verb is CommandVerb.STOP else (CommandVerb.START,)
        for number in [n for n, command in self._commands.items() if command.verb in gone]:
            del self._commands[number]
            self._returned_early.discard(number)

    def _complete_command(self, number: int, ok: bool, error: str = "") -> list[Effect]:
        if number in self._returned_early:
            self._returned_early.discard(number)
            return []
        return [CommandDone(self.worker_id, number, ok, error)]

    def _result_while_lost(self, number: int, command: RemoteCommand) -> CommandDone:
        """Build the immediate result for a command that cannot be delivered because the launcher is lost.

        A start is reported as successful, because the launcher will execute it after reconnecting. A stop
        succeeds only if the worker is already down.
        """
        ok = command.verb is CommandVerb.START or (command.verb is CommandVerb.STOP and self._is_down)
        return CommandDone(self.worker_id, number, ok, "" if ok else self.timeout_text)

    # --- time

    def next_deadline(self) -> float:
        """Return when ``time_passed`` must next be called."""
        return self._reconnect_deadline if self.lost else self.heard_at + self._timeout_s

    def isolation_ended(self, now: float) -> None:
        """Start the reconnect timeout if the launcher was lost while the guard was isolated."""
        if self._lost_while_isolated and self._reconnect_deadline == inf:
            self._reconnect_deadline = now + self._timeout_s

    def time_passed(self, now: float, *, reaches_others: bool = True) -> tuple[Effect, ...]:
        """If the launcher has timed out, mark it as lost and report its worker as failed.

        A worker that had already exited is not reported.

        Args:
            reaches_others: whether the guard can reach other workers. If False, the failure is deferred.
        """
        if now < self.next_deadline():
            return ()
        effects = [] if self.lost else self._mark_lost()
        self._lost_while_isolated = not reaches_others
        self._reconnect_deadline = inf
        if reaches_others and self.worker.state not in _INACTIVE:
            pid = self.worker.pid
            text = self.timeout_text
            effects.append(WorkerFailed(self.worker_id, pid, text, hung=True, at=0.0, launcher_lost=True))
        return tuple(effects)

    def _mark_lost(self) -> list[Effect]:
        self.lost = True
        effects: list[Effect] = []
        for number, command in list(self._commands.items()):
            if number not in self._returned_early:
                effects.append(self._result_while_lost(number, command))
            self._returned_early.add(number)
            if command.verb is CommandVerb.SIGNAL:
                del self._commands[number]
                self._returned_early.discard(number)
        effects.append(HealthChanged(self.worker_id, HealthStatus.UNKNOWN, (self.timeout_text,)))
        return effects

    # --- status

    @property
    def facts(self) -> tuple[object, ...]:
        """What a restarted guard acts on. It must be saved whenever it changes."""
        return self.lost, self.event_seq, self.worker.state, self.worker.pid, self.worker.stays_down

    @property
    def timeout_text(self) -> str:
        return f"no heartbeat from its launcher on {self.registration.host} for {self._timeout_s:g} s"

    @property
    def _is_down(self) -> bool:
        """Whether the worker is down, with no automatic restart expected and no start command queued."""
        starts = any(command.verb is CommandVerb.START for command in self._commands.values())
        return self.worker.state in _INACTIVE and self.worker.stays_down and not starts

    @property
    def health(self) -> HealthStatus:
        """The health that the launcher reported, or ``UNKNOWN`` while it is lost."""
        return HealthStatus.UNKNOWN if self.lost else self.worker.health

    @property
    def reasons(self) -> tuple[str, ...]:
        return (self.timeout_text,) if self.lost else self.worker.reasons

    def status(self, unix_now: float) -> WorkerStatus:
        """Return the worker's status, with the log file paths left unset."""
        worker = self.worker
        due_s = worker.next_start_in_s
        status = WorkerStatus(
            worker_id=self.worker_id,
            state=worker.state,
            pid=worker.pid,
            started_at=worker.started_at,
            restarts=worker.restarts,
            last_exit=exit_from_report(worker.last_exit),
            adopted=worker.adopted,
            next_start_at=None if due_s is None else unix_now + due_s,
            host=self.registration.host,
        )
        if self.lost and not self._is_down:
            return replace(status, state=WorkerState.UNREACHABLE, next_start_at=None)
        return status


def exit_from_report(report: ExitReport | None) -> Exit | None:
    if report is None:
        return None
    return Exit(report.kind, report.code, report.signal, report.core_dumped, report.text)
