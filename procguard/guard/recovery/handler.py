"""The entry point for failure recovery and operator commands in the *guard* (the process supervisor).

A *recovery* stops and restarts workers after a failure. There is no dedicated thread for it: whichever thread
holds the *recovery lock* recovers all queued failures. For example:

1. Worker A crashes. Thread 1 calls ``handle_failure``, which queues a ``FailureReport``, takes the lock, and
   has ``Chain`` run the recovery's steps.
2. B crashes. Thread 2 queues its report, and waits for the lock.
3. If thread 1 is still stopping workers, it includes B. Otherwise, it runs a second recovery, or starts over
   with ``stop_all_on_failure``. It *answers* both reports by setting their ``outcome``.
4. Thread 2 gets the lock, finds its report answered, and returns.

With ``stop_all_on_failure``, recovery *gives up* when it runs out of restarts or attempts. All workers then
stay stopped until an operator starts them or the guard restarts.

An operator's start or restart also takes the lock, whereas a stop takes effect immediately. ``DesiredState``
records which workers should run, and its ``start_queue`` holds those that wait for their ``depends_on``.

Start all workers through this module, because it assigns their tasks (units of work). Do not call blocking
methods from a ``ProcessManager`` callback.
"""

from __future__ import annotations

import logging
import random
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from typing import Any

from pydantic import ValidationError

from procguard.errors import GuardError, StateError, UsageError
from procguard.guard.config.schema import RecoveryConfig
from procguard.guard.recovery.chain import EXIT_GAVE_UP, Chain
from procguard.guard.recovery.desired_state import Completion, DesiredState
from procguard.guard.recovery.failures import FailureQueue, FailureReport, OutcomeKind, RecoveryOutcome
from procguard.guard.recovery.hooks import Checkpoints, Hooks, in_hook
from procguard.guard.recovery.plan import WorkerView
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
from procguard.process.exits import StopReason

__all__ = ["EXIT_GAVE_UP", "FailureHandler", "OutcomeKind", "RecoveryOutcome"]

_log = logging.getLogger(__name__)

HISTORY_COUNT_MAX = 100
_NOTHING_TO_DO = RecoveryOutcome(OutcomeKind.NOTHING_TO_DO)


class FailureHandler:
    """Recovers failed workers and executes start, stop, and restart requests. Thread-safe.

    Args:
        state_manager: Stores the desired state and the progress of a recovery.
        process_manager: Starts and stops the workers.
        recovery_config: Settings from the ``recovery`` section. All keys are optional.
        adapter: A ``CommunicationAdapter``. Workers receive its ``environment``, and a recovery waits for
            its ``wait_ready``.
        checkpoint: A ``CheckpointAdapter``, called before workers stop and after they restart.
        worker_config: Returns a worker's settings. Defaults to ``process_manager.worker_config``, if any.
        environment: Returns additional environment variables for a worker.
        health: Returns a worker's health, for ``depends_on``. If None, every running worker is ready.
        clock: Returns monotonic time in seconds.
        wall_clock: Returns Unix time in seconds.
        chance: A replacement for ``random.random``, used for backoff jitter.
        pause: Sleeps for a number of seconds. The default is interrupted by :meth:`close`.

    Raises:
        UsageError: ``recovery_config`` is invalid.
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
        self.settings = _parse_settings(recovery_config)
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
            state_manager,
            self._workers,
            self._clock,
            self.settings.recovery_timeout,
            recovers=self.settings.enable_auto_recovery,
            on_skip=self._report_skipped,
        )
        self._failures = FailureQueue(self._workers, self._desired.start_queue)
        self._waiting_threads: set[int] = set()
        """The threads that wait for the recovery lock. For them, a recovery stops waiting for
        dependencies.
        """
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
        self._recovery_lock = threading.Lock()
        self._lock = threading.Lock()  # protects the following fields; held only briefly
        self._background_threads: list[threading.Thread] = []
        self._reconnected: set[str] = set()
        """Remote workers that have reconnected and are waiting for ``bring_back``."""
        self._history: deque[RecoveryOutcome] = deque(maxlen=HISTORY_COUNT_MAX)
        self._subscribers: list[Callable[[RecoveryOutcome], object]] = []

    # --- status

    @property
    def in_progress(self) -> bool:
        """Whether a recovery is running, or was interrupted when the previous guard exited."""
        return self._state.document.recovery is not None

    @property
    def history(self) -> list[RecoveryOutcome]:
        """Recent recovery outcomes, oldest first."""
        with self._lock:
            return list(self._history)

    @property
    def gave_up(self) -> PermanentFailure | None:
        """Why automatic recovery has given up, or None if it has not. Cleared by :meth:`start`."""
        return self._state.document.gave_up

    def completion(self) -> Completion | None:
        """Return the job's final result once all workers have exited and none will restart, or else None.

        The result is also None during a recovery or a configuration reload, and while ``gave_up`` is set.
        """
        completion = self._desired.completion(recovers=self.settings.enable_auto_recovery)
        document = self._state.document
        busy = document.recovery is not None or document.gave_up is not None or document.reloading
        return None if busy else completion

    def is_start_due(self, worker_id: str) -> bool:
        """Return whether a start of this worker is pending."""
        record = self._state.document.workers.get(worker_id)
        return record is not None and record.start_due is not None

    def subscribe(self, callback: Callable[[RecoveryOutcome], object]) -> None:
        """Register a callback for recovery outcomes. It must return quickly. Exceptions are logged."""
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
        """Recover failed workers, and block until the recovery is complete.

        If a checkpoint or readiness hook calls this method, the call queues the failure and returns
        immediately.

        Args:
            failed_workers: IDs of the failed workers.
            pids: The PID of each failed process, if known. A worker that has since been restarted with
                another PID is ignored.
            hung: For each hung worker, a description such as "no heartbeat for 10.0 s".

        Raises:
            UsageError: None of the workers is registered.
        """
        return self._wait_for_outcome(self._submit_report(failed_workers, pids or {}, hung or {}))

    def handle_end(self, ended_workers: Iterable[str]) -> RecoveryOutcome:
        """Restart workers that exited successfully (``restart: always``), without stopping any others.

        Restart limits and backoff apply as they do after a failure.

        Raises:
            UsageError: None of the workers is registered.
        """
        ended = _unique(ended_workers)
        return self._wait_for_outcome(self._submit_report(ended, dict.fromkeys(ended), {}, finished=True))

    def report_failure(
        self,
        failed_workers: Iterable[str],
        *,
        pids: Mapping[str, int | None] | None = None,
        hung: Mapping[str, str] | None = None,
        then: Callable[[RecoveryOutcome], object] = lambda outcome: None,
    ) -> None:
        """Non-blocking version of :meth:`handle_failure`. A background thread passes the outcome to ``then``.

        Raises:
            UsageError: None of the workers is registered.
        """
        report = self._submit_report(failed_workers, pids or {}, hung or {})

        def recover() -> None:
            try:
                then(self._wait_for_outcome(report))
            except Exception:  # noqa: BLE001 - this thread has no caller to raise to
                _log.exception("Unexpected error during recovery")

        threading.Thread(target=recover, name="procguard-recovery", daemon=True).start()

    def _submit_report(
        self,
        worker_ids: Iterable[str],
        pids: Mapping[str, int | None],
        hung: Mapping[str, str],
        *,
        finished: bool = False,
    ) -> FailureReport:
        """Queue a failure report. If no recovery can run, return the report with its outcome already set.

        ``finished`` means that the workers exited cleanly instead of failing.
        """
        current_pids = self._workers.pids()
        requested = _unique(worker_ids)
        known = [worker_id for worker_id in requested if worker_id in current_pids]
        if unknown := [worker_id for worker_id in requested if worker_id not in current_pids]:
            error = (
                f"failed_workers: {', '.join(map(repr, unknown))}: not registered with the process manager"
            )
            if not known:
                raise UsageError(f"{error}; call register_worker_config first")
            _log.error("%s", error)
        report = FailureReport(
            {worker_id: pids.get(worker_id, current_pids[worker_id]) for worker_id in known}, hung, finished
        )
        if self.gave_up or self._closing.is_set():
            report.outcome = self._rejected_outcome()
        elif not self.settings.enable_auto_recovery:
            what = "exited successfully" if finished else "failed"
            _log.warning("%s %s; enable_auto_recovery is off", ", ".join(known), what)
            report.outcome = RecoveryOutcome(OutcomeKind.DISABLED, tuple(known))
            self._publish(report.outcome)
        else:
            self._failures.put(report)
        return report

    def _wait_for_outcome(self, report: FailureReport) -> RecoveryOutcome:
        # The running recovery holds the lock while it waits for its hook, so the hook must not wait in turn.
        if report.outcome is None and in_hook():
            return RecoveryOutcome(OutcomeKind.JOINED, tuple(report.pids))
        if report.outcome is None:
            with self._lock_then_await_starts():
                # The previous holder of the lock may have handled this report too.
                if report.outcome is None:
                    self._recover()
        assert report.outcome is not None, "a report that no recovery has answered"
        return report.outcome

    def _rejected_outcome(self) -> RecoveryOutcome:
        if (gave_up := self.gave_up) is not None:
            return RecoveryOutcome(OutcomeKind.GAVE_UP, reason=gave_up.reason, exit_code=gave_up.exit_code)
        return RecoveryOutcome(OutcomeKind.INTERRUPTED)

    # --- after the guard was killed

    def resume(
        self, also: Iterable[str] = (), *, first: Callable[[DesiredState], object] = lambda desired: None
    ) -> RecoveryOutcome:
        """Finish a previous guard's interrupted recovery, and start the workers that should be running.

        Workers can outlive a guard that is killed. Call this once the process manager has taken them over.
        Workers that crashed while no guard was running are recovered.

        Args:
            also: Additional workers to start, unless they are recorded as stopped, failed, or finished. A
                failed start is handled like a crash.
            first: A callback to run before anything else, with the recovery lock held.
        """
        configured = set(also)
        recovers = self.settings.enable_auto_recovery
        errors: dict[str, str] = {}
        with self._lock_then_await_starts():
            first(self._desired)
            self._desired.finish_interrupted_shutdown()
            if self.gave_up is not None:
                _log.warning(
                    "Recovery failed under the previous guard: %s; resetting restart counts",
                    self.gave_up.reason,
                )
                self._desired.reset_failures(self._state.document.workers.keys())
            outcome = self._recover()  # continues the interrupted recovery, if any
            if outcome.kind is not OutcomeKind.GAVE_UP:
                self._desired.reconcile()  # stops the workers that should not be running
                # Unlike the normal start below, the recovery of a crashed worker counts as a restart.
                crashed = self._desired.crashed_between_guards(self._desired.missing(configured))
                if crashed and recovers:
                    outcome = self._recover(crashed)
            if outcome.kind is not OutcomeKind.GAVE_UP:
                errors = self._start_missing(configured, recovers=recovers)
                if errors and recovers:
                    outcome = self._recover()  # retries the failed starts
        if errors and not recovers:
            left_out = tuple(sorted(errors.items()))
            outcome = RecoveryOutcome(OutcomeKind.DISABLED, tuple(errors), left_out=left_out)
            self._publish(outcome)
        # An outcome is truthy unless it failed. A later recovery may have given up during the queued starts.
        elif outcome and self.gave_up is not None:
            outcome = self._rejected_outcome()
        if self._state.unsaved:  # with auto_save off, the state file has not been updated yet
            with suppress(StateError):  # save() logs the error
                self._state.save()
        return outcome

    def _start_missing(self, configured: set[str], *, recovers: bool) -> dict[str, str]:
        """Start the workers that should be running. Queued starts add to the returned errors later."""
        errors: dict[str, str] = {}

        def start_failed(worker_id: str, error: str) -> None:
            errors[worker_id] = error
            if recovers:
                self._failures.put(FailureReport({worker_id: None}))

        missing = self._desired.missing(configured)
        self._desired.mark_wanted(missing)
        self._desired.start(missing, start_failed)
        return errors

    # --- operator commands

    def start(self, worker_ids: Iterable[str]) -> dict[str, bool]:
        """Start workers and reset their failure history. Returns success by worker ID.

        Raises:
            UsageError: A worker is not registered.
            GuardError: The guard is shutting down.
        """
        return self._start(self._validate_worker_ids(worker_ids), stop_first=False)

    def stop(self, worker_ids: Iterable[str], force: bool = False) -> dict[str, bool]:
        """Stop workers until they are explicitly started. Does not wait for a running recovery.

        Raises:
            UsageError: A worker is not registered.
        """
        requested = self._validate_worker_ids(worker_ids)
        unkillable = self._desired.stop(requested, force)
        return {worker_id: worker_id not in unkillable for worker_id in requested}

    def restart(self, worker_ids: Iterable[str]) -> dict[str, bool]:
        """Restart workers. Returns success by worker ID, and raises like :meth:`start`."""
        return self._start(self._validate_worker_ids(worker_ids), stop_first=True)

    def _start(self, requested: list[str], *, stop_first: bool) -> dict[str, bool]:
        self._raise_if_closing()  # reject the request before saving it, or the next guard would run it
        self._desired.mark_wanted(requested)
        errors: dict[str, str] = {}

        def prepare(desired: DesiredState) -> list[str]:
            desired.reset_failures(requested)
            return requested

        def start(desired: DesiredState, unkillable: Collection[str]) -> None:
            errors.update(dict.fromkeys(unkillable, "could not be stopped"))
            if self.gave_up is None:
                # While these workers were stopping, a recovery may have marked some as permanently failed.
                views = self._workers.views()
                due = [
                    worker_id
                    for worker_id in requested
                    if worker_id in views
                    and worker_id not in errors
                    and not views[worker_id].failed_permanently
                ]
                desired.start(due, errors.__setitem__)

        if stop_first:
            self.replace_workers(prepare, StopReason.OPERATOR, start)
        else:
            with self.between_recoveries() as desired:
                prepare(desired)
                start(desired, ())
        views = self._workers.views()
        return {
            worker_id: worker_id not in errors and self._has_started(worker_id, views)
            for worker_id in requested
        }

    def _has_started(self, worker_id: str, views: Mapping[str, WorkerView]) -> bool:
        """Return whether a start that reported no error has taken effect, and has not been undone since."""
        if self.gave_up or worker_id in self._desired.start_queue:
            return False
        if worker_id not in views or views[worker_id].failed_permanently:
            return False
        return self._desired.is_wanted(worker_id)  # an operator may have stopped it meanwhile

    def replace_workers(
        self,
        prepare: Callable[[DesiredState], Collection[str]],
        reason: StopReason,
        start: Callable[[DesiredState, Collection[str]], object],
    ) -> None:
        """Stop workers and then start their replacements, for a restart or a configuration reload.

        1. This thread stops worker A. That can be slow, so it does not hold the recovery lock.
        2. B crashes. Another thread takes the lock, restarts B, and waits for it to be ready, which needs A.
        3. A has exited. Waiting for the lock to start it would deadlock, so ``call_soon`` hands the start to
           the lock's holder: the recovery's thread at its next poll, or else this one.

        Args:
            prepare: Returns the workers to stop. Called with the recovery lock held.
            reason: The stop reason to record for each worker.
            start: A callback that starts the replacements. Receives the workers that could not be stopped.
                Called with the recovery lock held.

        Raises:
            GuardError: The guard is shutting down.
        """
        queue = self._desired.start_queue
        started: Future[object] = Future()
        with self.between_recoveries() as desired:
            worker_ids = prepare(desired)
            # Failure reports about these workers are ignored for now, because their exits are intended.
            self._failures.replacing += Counter(worker_ids)
        unkillable = self._workers.stop_in_order(worker_ids, reason)

        def start_replacements() -> None:
            self._failures.replacing -= Counter(worker_ids)
            try:
                self._raise_if_closing()
                started.set_result(start(desired, unkillable))
            except Exception as error:  # noqa: BLE001 - raised below, on the caller's thread
                started.set_exception(error)

        queue.call_soon(start_replacements)
        with self._lock_then_await_starts():
            queue.run_scheduled_calls()
            # Wait for these starts at the end of the block, even if another thread has queued them.
            queue.mark_added(worker_ids)
        started.result()

    @contextmanager
    def between_recoveries(self) -> Iterator[DesiredState]:
        """Hold the recovery lock to change the desired state. Raises ``GuardError`` during shutdown."""
        with self._lock_then_await_starts():
            self._raise_if_closing()  # a new worker would outlive the shutdown
            self._recover()
            yield self._desired

    # --- nonblocking handlers for process manager events

    def worker_started(self, worker_id: str) -> None:
        # This handler clears the worker's scheduled start, and also runs for workers adopted from a previous
        # guard. If that guard crashed during shutdown, its workers are about to be stopped and restarted, so
        # keep their scheduled starts.
        if self._state.document.ending:
            return
        record = self._state.document.workers.get(worker_id)
        if record is not None and record.start_due is not None and record.start_due <= self._clock.now():
            self._in_background(lambda: self._desired.clear_start_due([worker_id]))

    def worker_finished(self, worker_id: str) -> None:
        """Handle a worker's successful exit.

        A worker with ``restart: always`` is restarted. Any other worker is recorded as finished, so that it
        is not rerun after a guard crash. A finished worker does run again after a graceful guard restart.
        """
        config = self._workers.config_of(worker_id)
        if config is not None and config.restart == "always":
            threading.Thread(target=self._restart_finished, args=(worker_id,), daemon=True).start()
        else:
            self._in_background(lambda: self._desired.record_finished([worker_id]))

    def worker_returned(self, worker_id: str) -> None:
        """Record that a remote worker has reconnected, and start or stop it in the background as needed."""
        with self._lock:
            is_first = not self._reconnected
            self._reconnected.add(worker_id)
        # One waiting thread serves all workers that reconnect before it gets the lock.
        if is_first:
            self._in_background(self.bring_back)

    def bring_back(self, *worker_ids: str) -> None:
        """Bring reconnected remote workers back to their desired state. Waits for any recovery to end."""
        with self._lock_then_await_starts():
            with self._lock:
                reconnected = {*worker_ids, *self._reconnected}
                self._reconnected = set()
            if self.gave_up is not None:  # recovery has given up, so no worker may run
                self._workers.stop(reconnected, StopReason.GAVE_UP)
            elif not self._closing.is_set():
                self._desired.reconcile(reconnected)
                self._desired.start(
                    [worker_id for worker_id in self._desired.missing(()) if worker_id in reconnected]
                )

    def _restart_finished(self, worker_id: str) -> None:
        with suppress(UsageError):  # the worker was removed from the configuration
            self.handle_end([worker_id])

    def close(self) -> None:
        """Begin a graceful shutdown. Call this before stopping the workers.

        A running recovery pauses between steps, and the next guard's :meth:`resume` continues it.
        """
        self._closing.set()
        with self._lock:
            threads = tuple(self._background_threads)
        for thread in threads:
            thread.join()
        with self._lock_then_await_starts():
            self._desired.close()

    def stop_local_workers(self) -> None:
        """Stop this machine's workers for shutdown, dependents first. Call this after :meth:`close`."""
        if living := self._workers.running_locally():
            self._workers.stop_in_order(living | self._workers.scheduled_locally(), StopReason.SHUTDOWN)

    def closed(self) -> None:
        """Mark the shutdown as complete. Call this after :meth:`stop_local_workers`.

        If the guard exits without this call, the next guard stops any workers that are still running.
        """
        self._desired.record_shutdown_complete()

    # --- internals

    def _recover(self, dead: Iterable[str] = ()) -> RecoveryOutcome:
        """Run recoveries until no failures remain, and return the last outcome.

        Requires the recovery lock. ``dead`` lists crashed workers that have not been reported yet.
        """
        if pids := dict.fromkeys(dead):
            self._failures.put(FailureReport(pids))
        last = _NOTHING_TO_DO
        while not self._closing.is_set() and self.gave_up is None:
            if not self.in_progress and not self._chain.begin():
                self._failures.answer(_NOTHING_TO_DO)
                break
            last = self._chain.run()
            with self._lock:
                self._history.append(last)
            self._failures.answer(last)
            self._publish(last)
        if self._closing.is_set() or self.gave_up is not None:
            # No recovery will run, so reject all queued reports, whose threads are waiting for an outcome.
            self._failures.take()
            self._failures.take(finished=True)
            self._failures.answer(self._rejected_outcome())
        return last

    def _report_skipped(self, worker_id: str, dependency: str, reason: str) -> None:
        self._publish(RecoveryOutcome(OutcomeKind.DEGRADED, (dependency,), left_out=((worker_id, reason),)))

    def _publish(self, outcome: RecoveryOutcome) -> None:
        if outcome.left_out and outcome.kind is not OutcomeKind.GAVE_UP:
            out = "; ".join(f"{worker_id} not restarted: {why}" for worker_id, why in outcome.left_out)
            _log.warning("R%s; %s", outcome.text[1:], out)  # capitalizes "recovery of ..."
            pids = self._workers.pids()
            failed = dict(outcome.left_out).keys()
            for worker_id, dependencies in self._workers.dependencies().items():
                if pids.get(worker_id) and (lost := ", ".join(sorted(failed & set(dependencies)))):
                    _log.warning(
                        "%s keeps running although %s (depends_on) failed permanently", worker_id, lost
                    )
        with self._lock:
            subscribers = tuple(self._subscribers)
        for callback in subscribers:
            try:
                callback(outcome)
            except Exception:  # noqa: BLE001 - a subscriber's bug must not abort the recovery
                _log.exception("A recovery subscriber raised an exception")

    def _validate_worker_ids(self, worker_ids: Iterable[str]) -> list[str]:
        requested = _unique(worker_ids)
        known = self._workers.states()
        for worker_id in requested:
            if worker_id not in known:
                names = ", ".join(known) or "none"
                raise UsageError(f"no worker {worker_id!r}; known workers: {names}")
        return requested

    def _in_background(self, call: Callable[[], None]) -> None:
        """Run ``call`` on a new thread that ``close`` waits for. Does nothing after ``close``."""
        thread = threading.Thread(target=call, name="procguard-state")
        with self._lock:
            if not self._closing.is_set():
                self._background_threads = [
                    thread for thread in self._background_threads if thread.is_alive()
                ]
                self._background_threads.append(thread)
                thread.start()

    @contextmanager
    def _lock_then_await_starts(self) -> Iterator[None]:
        """Hold the recovery lock during the block, and then wait for the starts that the block has queued."""
        if in_hook():
            raise UsageError(
                "a recovery hook cannot wait for its own recovery; call this from another thread"
            )
        queue = self._desired.start_queue
        self._waiting_threads.add(threading.get_ident())
        with self._recovery_lock:
            self._waiting_threads.discard(threading.get_ident())
            yield
            queued = queue.take_added()
        # Wait for workers whose start is blocked by their dependencies. Release the recovery lock between
        # polls, so that other workers can recover meanwhile.
        while queued:
            self._clock.sleep(POLL_S)
            with self._recovery_lock:
                if self._closing.is_set():
                    return
                queue.advance()
                self._recover()
                queued = {worker_id for worker_id in queued if worker_id in queue} | queue.take_added()

    def _raise_if_closing(self) -> None:
        if self._closing.is_set():
            raise GuardError("the guard is shutting down; try again after it restarts")


def _unique(worker_ids: Iterable[str]) -> list[str]:
    return list(dict.fromkeys([worker_ids] if isinstance(worker_ids, str) else worker_ids))


def _parse_settings(config: Mapping[str, Any] | None) -> RecoveryConfig:
    try:
        return RecoveryConfig.model_validate(dict(config or {}))
    except ValidationError as error:
        first = error.errors(include_url=False)[0]
        key = ".".join(map(str, first["loc"]))
        if first["type"] == "extra_forbidden":
            known = ", ".join(RecoveryConfig.model_fields)
            raise UsageError(f"recovery.{key}: unknown key; valid keys: {known}") from None
        raise UsageError(f"recovery.{key}: {first['input']!r}: {first['msg']}") from None
