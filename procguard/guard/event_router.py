"""Connects the components of the guard (the process supervisor) to each other through callbacks.

Worker failures are forwarded to the ``FailureHandler``, which runs the recovery. They have three sources:

- The *monitor*, which checks the health of local workers.
- A *launcher* (``procguard-worker``), which runs a worker on another machine.
- The *adapter*, a pluggable communication channel between the guard and its workers.

The callbacks run on the threads of those components, so they must not block.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterable, Mapping, Sequence

from procguard.errors import ProcGuardError, UsageError
from procguard.guard.all_workers import AllWorkers
from procguard.guard.communication.base import CommunicationAdapter, WorkerFailure
from procguard.guard.event_log import UNKILLABLE_TEXT, EventLog
from procguard.guard.monitoring.failure_delivery import FailureDetails
from procguard.guard.monitoring.monitor import ProcessMonitor
from procguard.guard.recovery.handler import FailureHandler
from procguard.guard.recovery.state import StateManager
from procguard.guard.remote.session import Effect, Forgotten, HealthChanged, LauncherConnected, WorkerFailed
from procguard.process.events import WorkerEnded, WorkerEvent, WorkerStarted, WorkerUnkillable
from procguard.process.exits import ExitKind
from procguard.process.manager import ProcessManager

_log = logging.getLogger(__name__)


class EventRouter:
    """Forwards worker events and failures to the ``FailureHandler`` and the ``EventLog``.

    Call ``connect`` first. Call ``open_adapter`` after taking over any workers that an earlier guard process
    left running.
    """

    def __init__(
        self,
        workers: AllWorkers,
        monitor: ProcessMonitor,
        state: StateManager,
        adapter: CommunicationAdapter,
        recovery: FailureHandler,
        event_log: EventLog,
    ) -> None:
        self._workers = workers
        self._monitor = monitor
        self._state = state
        self._adapter = adapter
        self._adapter_is_open = False
        self._recovery = recovery
        self._event_log = event_log

    def connect(self, manager: ProcessManager) -> None:
        manager.subscribe(self.worker_event)
        self._monitor.set_status_callback(self._event_log.add_health)
        self._monitor.set_failure_details_callback(self.monitor_failures)
        self._recovery.subscribe(self._event_log.add_recovery)
        self._adapter.set_heartbeat_callback(self._monitor.heartbeat)
        self._adapter.set_failure_callback(self.adapter_failures)

    def open_adapter(self, adapter_type: str, worker_ids: Iterable[str]) -> None:
        """Initialize the adapter and register the workers. Raises ``UsageError`` on failure."""
        try:
            self._adapter.initialize()
            for worker_id in worker_ids:
                self._adapter.register_worker(worker_id)
        except ProcGuardError:
            raise
        except Exception as error:  # the adapter may be third-party code, so name it in the error
            raise UsageError(
                f"communication.adapter_type = {adapter_type!r} could not be initialized: "
                f"{type(error).__name__}: {error}; correct communication.adapter_config, or the class"
            ) from error
        self._adapter_is_open = True

    def worker_event(self, event: WorkerEvent) -> None:
        """Handle the start or exit of a worker's process.

        Runs on the event loop thread of ``ProcessManager`` (local workers) or ``Launchers`` (remote workers).
        """
        worker_id = event.worker_id
        self._event_log.add_event(event)
        if isinstance(event, WorkerStarted):
            self._recovery.worker_started(worker_id)
            if self._adapter_is_open:
                self._adapter.register_worker(worker_id)
        elif isinstance(event, WorkerEnded):
            log = _log.info if event.exit.kind in (ExitKind.CLEAN, ExitKind.OPERATOR) else _log.warning
            log("%s exited: %s", worker_id, event.exit.text)
            # A crash arrives separately, in ``monitor_failures`` or ``remote_failure``.
            if event.exit.kind is ExitKind.CLEAN:
                self._recovery.worker_finished(worker_id)
        elif isinstance(event, WorkerUnkillable):
            _log.error("%s (pid %s) %s", worker_id, event.pid, UNKILLABLE_TEXT)

    def monitor_failures(self, failures: Sequence[FailureDetails]) -> None:
        """Handle failures that the monitor detected, by starting a recovery or extending the current one."""
        failures = [failure for failure in failures if not self._stopped_for_restart(failure)]
        if failures:
            hung = {failure.worker_id: failure.text for failure in failures if failure.reason.hung}
            self._recover({failure.worker_id: failure.pid for failure in failures}, hung)

    def remote_effect(self, effect: Effect) -> None:
        """Handle news of a worker on another machine. Called in order, on the thread of ``Launchers``."""
        match effect:
            case WorkerStarted() | WorkerEnded() | WorkerUnkillable():
                self.worker_event(effect)
            case HealthChanged():
                self._event_log.add_health(effect.worker_id, effect.health, effect.reasons)
            case LauncherConnected():
                self._recovery.worker_returned(effect.worker_id)
            case Forgotten():
                self._state.forget_worker(effect.worker_id)
            case WorkerFailed():
                _log.warning("%s has failed: %s", effect.worker_id, effect.text)
                self.remote_failure(effect)
                report = effect.report or {"text": effect.text, "pid": effect.pid}
                self._monitor.reports.add(effect.worker_id, effect.at or time.time(), report)

    def remote_failure(self, failure: WorkerFailed) -> None:
        """Handle the failure of a remote worker.

        If its launcher merely stopped sending heartbeats, the worker may still be running. In that case, a
        recovery starts only if the ``stop_all_on_failure`` setting is enabled.
        """
        if failure.launcher_lost and not self._recovery.settings.stop_all_on_failure:
            return
        hung = {failure.worker_id: failure.text} if failure.hung else {}
        self._recover({failure.worker_id: failure.pid}, hung)

    def _stopped_for_restart(self, failure: FailureDetails) -> bool:
        """Return whether the reported failure is really an intentional stop.

        If the guard crashes between stopping a worker and restarting it, the next guard finds the worker dead
        for an unknown reason. This method recognizes such a worker by the pending start in its saved state.
        """
        unseen = failure.pid is None and failure.exit is not None and failure.exit.kind is ExitKind.UNKNOWN
        return unseen and self._recovery.is_start_due(failure.worker_id)

    def adapter_failures(self, failures: Sequence[WorkerFailure]) -> None:
        """Handle failures that the adapter reported. Runs on the adapter's thread."""
        current_pids = {worker_id: status.pid for worker_id, status in self._workers.statuses().items()}
        hung = {}
        for failure in failures:
            self._event_log.add(
                "told", f"failure reported by the adapter: {failure.reason}", failure.worker_id
            )
            # Ignore the report if it refers to an earlier process of the worker. PID 0 means unknown.
            if failure.worker_id in current_pids and failure.pid in (0, current_pids[failure.worker_id]):
                hung[failure.worker_id] = failure.reason
        if hung:
            self._recover({worker_id: current_pids[worker_id] for worker_id in hung}, hung)

    def _recover(self, pids: Mapping[str, int | None], hang_reasons: Mapping[str, str]) -> None:
        self._event_log.add("recovery", f"recovery of {', '.join(pids)} is asked for")
        try:
            self._recovery.report_failure(pids, pids=pids, hung=hang_reasons)
        except UsageError as error:  # the failed workers are no longer registered
            _log.warning("Skipping recovery: %s", error)
