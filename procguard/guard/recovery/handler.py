"""Recovers failed workers, and starts and stops workers for operators: one thing at a time, in order.

Whoever calls waits for its turn and gets the outcome. Failures that come together are one chain. One that
comes while a chain is under way joins it as long as workers are still being stopped, and also later where all
stop for one; otherwise the next chain is about it, unless the worker has been replaced since. A worker that
has ended in good order and is to run again joins none: it starts with all the others, or after the chain.

A stop by an operator is remembered the moment it is asked for, so that the chain in progress does not start
that worker again, and carried out without waiting for that chain.

After the guard has been killed the next one calls ``resume``, which ends the chain that was under way, starts
what should be running, and takes what died unseen for a failure.

All starts of workers should come through here: they hand out the tasks. Not to be called from the callback
of a ``ProcessManager``, whose thread must not wait; from a hook of the chain itself a failure may be
reported.
"""

from __future__ import annotations

import logging
import random
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any

from pydantic import ValidationError

from procguard.config.guard import RecoveryConfig
from procguard.errors import GuardError, StateError, UsageError
from procguard.guard.process.exits import StopReason
from procguard.guard.recovery.chain import EXIT_GAVE_UP, Chain
from procguard.guard.recovery.desired_state import Completion, DesiredState
from procguard.guard.recovery.failures import FailureQueue, FailureReport, OutcomeKind, RecoveryOutcome
from procguard.guard.recovery.hooks import Checkpoints, Hooks, in_hook
from procguard.guard.recovery.state import StateManager
from procguard.guard.recovery.state_file import PermanentFailure
from procguard.guard.recovery.workers import (
    POLL_S,
    Clock,
    ConfigOf,
    EnvironmentOf,
    HealthOf,
    ManagesProcesses,
    Workers,
)

__all__ = ["EXIT_GAVE_UP", "FailureHandler", "OutcomeKind", "RecoveryOutcome"]

_log = logging.getLogger(__name__)

HISTORY_COUNT_MAX = 100
_NOTHING = RecoveryOutcome(OutcomeKind.NOTHING_TO_DO)


class FailureHandler:
    """Recovers from failures, by the rules of ``recovery_config``. Thread-safe.

    Args:
        recovery_config: keys of the YAML's ``recovery``; all optional.
        adapter: a ``CommunicationAdapter``: its ``wait_ready`` is waited for after a restart, and its
            ``environment`` goes to the workers.
        checkpoint: a ``CheckpointAdapter``, called before a stop and after a restart.
        worker_config: a worker's settings; None: asked of the process manager if it can tell.
        environment: variables for a worker's start besides all others.
        health: a worker's health; one that runs and is not ready by this is waited for by those that depend
            on it. None: all that run are ready.
        clock: monotonic seconds.
        wall_clock: Unix seconds.
        chance: from 0 to below 1, at random.
        pause: lets that many seconds pass; None: really, and no longer than until ``close``.

    Raises:
        UsageError: a key of the configuration that cannot be.
    """

    def __init__(
        self,
        state_manager: StateManager,
        process_manager: ManagesProcesses,
        recovery_config: Mapping[str, Any] | None = None,
        *,
        adapter: Any = None,
        checkpoint: Checkpoints | None = None,
        worker_config: ConfigOf | None = None,
        environment: EnvironmentOf | None = None,
        health: HealthOf | None = None,
        clock: Callable[[], float] = time.monotonic,
        wall_clock: Callable[[], float] = time.time,
        chance: Callable[[], float] = random.random,
        pause: Callable[[float], object] | None = None,
    ) -> None:
        self.settings = _settings_of(recovery_config)
        self._state = state_manager
        self._closing = threading.Event()
        self._clock = Clock(clock, wall_clock, pause or self._closing.wait, chance, self._closing)
        self._hooks = Hooks(adapter, checkpoint, environment, self._clock)
        self._workers = Workers(
            process_manager,
            state_manager,
            self._clock,
            config_of=worker_config
            or getattr(process_manager, "worker_config", None)
            or (lambda worker_id: None),
            environment_of=self._hooks.environment,
            health_of=health,
        )
        self._desired = DesiredState(
            state_manager, self._workers, self._clock, self.settings.recovery_timeout
        )
        self._failures = FailureQueue(self._workers, self._desired.start_queue)
        self._waiting_threads: set[int] = set()
        self._chain = Chain(
            self._state,
            self._workers,
            self._desired,
            self._failures,
            self._hooks,
            self.settings,
            self._clock,
            others_waiting=lambda: bool(self._waiting_threads),
        )
        self._turn = threading.Lock()
        """Held while workers are recovered, started or restarted."""
        self._lock = threading.Lock()  # for what follows; held for moments only
        self._background: list[threading.Thread] = []
        self._returned: set[str] = set()
        """Who is in touch again, and has not been looked at yet."""
        self._history: deque[RecoveryOutcome] = deque(maxlen=HISTORY_COUNT_MAX)
        self._subscribers: list[Callable[[RecoveryOutcome], object]] = []

    # --- what is going on

    @property
    def in_progress(self) -> bool:
        """A chain is under way, or was when the last guard ended."""
        return self._state.document.recovery is not None

    @property
    def history(self) -> list[RecoveryOutcome]:
        """The last outcomes, oldest first."""
        with self._lock:
            return list(self._history)

    @property
    def gave_up(self) -> PermanentFailure | None:
        """Why nothing is recovered any more; an operator's start ends it."""
        return self._state.document.gave_up

    def completion(self) -> Completion | None:
        """Set once every worker has ended and none will start again. None while anything is under way, and
        after the recovery has given up, which its outcome tells."""
        completion = self._desired.completion(recovers=self.settings.enable_auto_recovery)
        document = self._state.document
        busy = document.recovery is not None or document.gave_up is not None or document.reloading
        return None if busy else completion

    def is_start_due(self, worker_id: str) -> bool:
        """A start of this worker was asked for and may not have happened yet."""
        record = self._state.document.workers.get(worker_id)
        return record is not None and record.start_due is not None

    def subscribe(self, callback: Callable[[RecoveryOutcome], object]) -> None:
        """Have ``callback`` called with the outcome of each recovery, on the thread that recovers: it must
        return quickly. What it raises is logged."""
        with self._lock:
            self._subscribers.append(callback)

    # --- failures

    def handle_failure(
        self,
        failed_workers: Iterable[str],
        *,
        pids: Mapping[str, int | None] | None = None,
        hung: Mapping[str, str] | None = None,
    ) -> RecoveryOutcome:
        """Recover from the failure of these workers; returns when that is over.

        Args:
            pids: of which process each report is, where that is known: a worker that has another one by
                now is not restarted for it.
            hung: why those of them have failed that still run, such as "no heartbeat for 10.0 s"; it is told
                as the reason why they were stopped.

        Raises:
            UsageError: none of them is known.
        """
        return self._wait_for(self._accept(failed_workers, pids or {}, hung or {}))

    def handle_end(self, ended_workers: Iterable[str]) -> RecoveryOutcome:
        """Start workers again that ended in good order (``restart: always``). Nobody else is stopped
        for it, but it counts, and is delayed, as after a failure.

        Raises:
            UsageError: none of them is known.
        """
        ended = _unique(ended_workers)
        return self._wait_for(self._accept(ended, dict.fromkeys(ended), {}, finished=True))

    def report_failure(
        self,
        failed_workers: Iterable[str],
        *,
        pids: Mapping[str, int | None] | None = None,
        hung: Mapping[str, str] | None = None,
        then: Callable[[RecoveryOutcome], object] = lambda outcome: None,
    ) -> None:
        """``handle_failure`` for those who must not wait, such as a monitor that goes on looking.

        The failure is known when this returns; a thread does the rest and gives ``then`` the outcome.

        Raises:
            UsageError: none of them is known.
        """
        report = self._accept(failed_workers, pids or {}, hung or {})

        def recover() -> None:
            try:
                then(self._wait_for(report))
            except Exception:  # noqa: BLE001 - a bug of ours, or of ``then``: nobody waits here who could hear of it
                _log.exception("A recovery ended badly")

        threading.Thread(target=recover, name="procguard-recovery", daemon=True).start()

    def _accept(
        self,
        worker_ids: Iterable[str],
        pids: Mapping[str, int | None],
        hung: Mapping[str, str],
        *,
        finished: bool = False,
    ) -> FailureReport:
        """A report that waits in the queue, or is answered already."""
        now_pids = self._workers.pids()
        asked = _unique(worker_ids)
        known = [worker_id for worker_id in asked if worker_id in now_pids]
        if unknown := [worker_id for worker_id in asked if worker_id not in now_pids]:
            error = (
                f"failed_workers: {', '.join(map(repr, unknown))}: not registered with the process manager"
            )
            if not known:
                raise UsageError(f"{error}; register_worker_config makes a worker known")
            _log.error("%s", error)
        report = FailureReport({w: pids.get(w, now_pids[w]) for w in known}, hung, finished)
        if self.gave_up or self._closing.is_set():
            report.outcome = self._refusal()
        elif not self.settings.enable_auto_recovery:
            what = "ended in good order" if finished else "failed"
            _log.warning("%s %s; enable_auto_recovery is off", ", ".join(known), what)
            report.outcome = RecoveryOutcome(OutcomeKind.DISABLED, tuple(known))
            self._publish(report.outcome)
        else:
            self._failures.put(report)
        return report

    def _wait_for(self, report: FailureReport) -> RecoveryOutcome:
        if report.outcome is None and in_hook():
            return RecoveryOutcome(OutcomeKind.JOINED, tuple(report.pids))
        if report.outcome is None:
            with self._in_turn():
                if report.outcome is None:
                    self._recover()
        assert report.outcome is not None, "a report that no recovery has answered"
        return report.outcome

    def _refusal(self) -> RecoveryOutcome:
        if (gave_up := self.gave_up) is not None:
            return RecoveryOutcome(OutcomeKind.GAVE_UP, reason=gave_up.reason, exit_code=gave_up.exit_code)
        return RecoveryOutcome(OutcomeKind.INTERRUPTED)

    # --- after the guard was killed

    def resume(
        self, also: Iterable[str] = (), *, first: Callable[[DesiredState], object] = lambda desired: None
    ) -> RecoveryOutcome:
        """Finish what an earlier guard began, and start what is to run. To be called once living workers are
        adopted; does nothing when there is nothing to do.

        Args:
            also: workers that run from the beginning, unless they were stopped by an operator or left out.
                One that cannot be started has failed, as if it had died.
            first: done before all else, while nobody else stops or starts a worker.
        """
        configured, recovers = set(also), self.settings.enable_auto_recovery
        errors: dict[str, str] = {}

        def start_failed(worker_id: str, error: str) -> None:
            errors[worker_id] = error
            if recovers:
                self._failures.put(FailureReport({worker_id: None}))

        with self._in_turn():
            first(self._desired)
            self._desired.finish_end()  # unless that has done it
            if self.gave_up is not None:
                _log.warning("The guard before this one gave up: %s; beginning anew", self.gave_up.reason)
                self._desired.reset_failures(self._state.document.workers.keys())
            outcome = self._recover()
            if outcome.kind is not OutcomeKind.GAVE_UP:
                self._desired.reconcile()
                dead = self._desired.died_unseen(self._desired.missing(configured))
                if dead and recovers:
                    outcome = self._recover(dead)
            if outcome.kind is not OutcomeKind.GAVE_UP:
                missing = self._desired.missing(configured)
                self._desired.mark_wanted(missing)
                self._desired.start(missing, start_failed)
                if errors and recovers:
                    outcome = self._recover()
        if errors and not recovers:
            left_out = tuple(sorted(errors.items()))
            outcome = RecoveryOutcome(OutcomeKind.DISABLED, tuple(errors), left_out=left_out)
            self._publish(outcome)
        elif outcome and self.gave_up is not None:
            outcome = self._refusal()
        if self._state.unsaved:  # without auto_save: what the guard before this one has left no longer holds
            with suppress(StateError):  # which is logged
                self._state.save()
        return outcome

    # --- operators; never refused as busy. Each answers by worker whether it is so now.

    def start(self, worker_ids: Iterable[str]) -> dict[str, bool]:
        """Have these workers run. Their failures so far are forgotten, and so is that they were left out.

        Raises:
            UsageError: one of them is not known.
            GuardError: the guard is about to end.
        """
        return self._start(self._checked(worker_ids), stop_first=False)

    def stop(self, worker_ids: Iterable[str], force: bool = False) -> dict[str, bool]:
        """Have these workers stopped until an operator starts them; does not wait for a chain to end.

        Raises:
            UsageError: one of them is not known.
        """
        asked = self._checked(worker_ids)
        unkillable = self._desired.stop(asked, force)
        return {worker_id: worker_id not in unkillable for worker_id in asked}

    def restart(self, worker_ids: Iterable[str]) -> dict[str, bool]:
        """Stop these workers and start them again. Raises as ``start``."""
        return self._start(self._checked(worker_ids), stop_first=True)

    def _start(self, asked: list[str], *, stop_first: bool) -> dict[str, bool]:
        self._refuse_at_the_end()  # before it is written: the next guard would do it
        self._desired.mark_wanted(asked)
        errors: dict[str, str] = {}
        with self._in_turn_to_start():
            self._recover()
            self._desired.reset_failures(asked)
            unkillable = self._workers.stop(asked, StopReason.OPERATOR) if stop_first else set()
            self._desired.start([w for w in asked if w not in unkillable], errors.__setitem__)
        failed = {*unkillable, *errors, *(w for w in asked if self.gave_up or w in self._desired.start_queue)}
        return {w: w not in failed and self._desired.is_wanted(w) for w in asked}

    @contextmanager
    def between_recoveries(self) -> Iterator[DesiredState]:
        """To change which workers are to run: no chain and no operator's start is under way meanwhile. Raises
        ``GuardError`` when the guard is about to end."""
        with self._in_turn_to_start():
            self._recover()
            yield self._desired

    # --- to be told by whoever hears the process manager's events; these return at once

    def worker_started(self, worker_id: str) -> None:
        """A process of this worker runs."""
        if self._state.document.ending:  # it is adopted only to be stopped, and its start is yet to come
            return
        record = self._state.document.workers.get(worker_id)
        if record is not None and record.start_due is not None and record.start_due <= self._clock.now():
            self._in_background(lambda: self._desired.clear_start_due([worker_id]))

    def worker_finished(self, worker_id: str) -> None:
        """It has ended in good order. With ``restart: always`` it starts again. Otherwise it does not, and
        should the guard be killed, the next one does not start it either; after an orderly ``close`` it does.
        """
        config = self._workers.config_of(worker_id)
        if config is not None and config.restart == "always":
            threading.Thread(target=self._restart_finished, args=(worker_id,), daemon=True).start()
        else:
            self._in_background(lambda: self._desired.record_finished([worker_id]))

    def worker_returned(self, worker_id: str) -> None:
        """Its launcher, on another machine, is in touch, for the first time or again. After a restart of the
        guard hundreds come at once: they are looked at together."""
        with self._lock:
            is_first = not self._returned
            self._returned.add(worker_id)
        if is_first:
            self._in_background(self.bring_back)

    def bring_back(self, *worker_ids: str) -> None:
        """Have workers that were out of reach run, or not, as was decided meanwhile, perhaps by an earlier
        guard; with all who have returned since. Waits for the recovery that is under way."""
        with self._in_turn():
            with self._lock:
                back, self._returned = {*worker_ids, *self._returned}, set()
            if self.gave_up is not None:  # all were stopped then, but for these
                self._workers.stop(back, StopReason.GAVE_UP)
            elif not self._closing.is_set():
                self._desired.reconcile(back)
                self._desired.start([w for w in self._desired.missing(()) if w in back])

    def _restart_finished(self, worker_id: str) -> None:
        with suppress(UsageError):  # the configuration no longer names it
            self.handle_end([worker_id])

    def close(self) -> None:
        """The guard ends in good order: what is under way stops between two steps, and the next guard's
        ``resume`` goes on with it. To be called before the workers are stopped."""
        self._closing.set()
        with self._lock:
            threads = tuple(self._background)
        for thread in threads:
            thread.join()
        with self._in_turn():
            self._desired.close()

    def closed(self) -> None:
        """To be called once the workers are stopped: else the next guard stops those that live then."""
        self._desired.closed()

    # --- inside

    def _recover(self, dead: Iterable[str] = ()) -> RecoveryOutcome:
        """Carry out chains until no failure waits for one; the last outcome. In turn.

        Args:
            dead: further workers that have failed, and of which nothing lives.
        """
        if pids := dict.fromkeys(dead):
            self._failures.put(FailureReport(pids))
        last = _NOTHING
        while not self._closing.is_set() and self.gave_up is None:
            if not self.in_progress and not self._chain.begin():
                self._failures.answer(_NOTHING)
                break
            last = self._chain.run()
            with self._lock:
                self._history.append(last)
            self._failures.answer(last)
            self._publish(last)
        if self._closing.is_set() or self.gave_up is not None:
            self._failures.take()
            self._failures.take(finished=True)
            self._failures.answer(self._refusal())
        return last

    def _publish(self, outcome: RecoveryOutcome) -> None:
        if outcome.left_out and outcome.kind is not OutcomeKind.GAVE_UP:
            out = "; ".join(f"{worker_id} stays out: {why}" for worker_id, why in outcome.left_out)
            _log.warning("R%s; %s", outcome.text[1:], out)
        with self._lock:
            subscribers = tuple(self._subscribers)
        for callback in subscribers:
            try:
                callback(outcome)
            except Exception:  # noqa: BLE001 - a bug in the callback does not end the recovery; told here
                _log.exception("A subscriber to recoveries raised")

    def _checked(self, worker_ids: Iterable[str]) -> list[str]:
        """Raises ``UsageError`` for one that is not known."""
        asked = _unique(worker_ids)
        known = self._workers.states()
        for worker_id in asked:
            if worker_id not in known:
                names = ", ".join(known) or "none"
                raise UsageError(f"there is no worker {worker_id!r}; these are known: {names}")
        return asked

    def _in_background(self, call: Callable[[], None]) -> None:
        """Do this on a thread of its own, which ``close`` waits for; nothing is done once closed."""
        thread = threading.Thread(target=call, name="procguard-state")
        with self._lock:
            if not self._closing.is_set():
                self._background = [each for each in self._background if each.is_alive()]
                self._background.append(thread)
                thread.start()

    @contextmanager
    def _in_turn(self) -> Iterator[None]:
        if in_hook():
            raise UsageError("a hook of the recovery cannot wait for its end; ask from another thread")
        queue = self._desired.start_queue
        self._waiting_threads.add(threading.get_ident())
        with self._turn:
            self._waiting_threads.discard(threading.get_ident())
            yield
            queued = queue.take_added()
        # Wait for dependencies without the lock, so that other workers can recover in the meantime.
        while queued:
            self._clock.sleep(POLL_S)
            with self._turn:
                if self._closing.is_set():
                    return
                queue.advance()
                self._recover()
                queued = {worker_id for worker_id in queued if worker_id in queue} | queue.take_added()

    @contextmanager
    def _in_turn_to_start(self) -> Iterator[None]:
        """Not after ``close``: the workers are being stopped, and who starts then would be left running."""
        with self._in_turn():
            self._refuse_at_the_end()
            yield

    def _refuse_at_the_end(self) -> None:
        if self._closing.is_set():
            raise GuardError("the guard is about to end, and starts nobody any more; ask the next one")


def _unique(worker_ids: Iterable[str]) -> list[str]:
    """Each once; a single name is meant as that, not as its letters."""
    return list(dict.fromkeys([worker_ids] if isinstance(worker_ids, str) else worker_ids))


def _settings_of(config: Mapping[str, Any] | None) -> RecoveryConfig:
    """Raises ``UsageError`` for a key or a value that cannot be; names it and says what can."""
    try:
        return RecoveryConfig.model_validate(dict(config or {}))
    except ValidationError as error:
        first = error.errors(include_url=False)[0]
        key = ".".join(map(str, first["loc"]))
        if first["type"] == "extra_forbidden":
            known = ", ".join(RecoveryConfig.model_fields)
            raise UsageError(f"recovery.{key}: there is no such key; these are: {known}") from None
        raise UsageError(f"recovery.{key}: {first['input']!r}: {first['msg']}") from None
