"""Routes events between the process manager, monitor, adapter, recovery and event log.

The *adapter* is the pluggable channel between the guard and its workers. Failures from the monitor or the
adapter start a recovery. All callbacks run on threads that must not block.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping, Sequence

from procguard.adapters.communication.base import CommunicationAdapter, WorkerFailure
from procguard.errors import ProcGuardError, UsageError
from procguard.guard.all_workers import AllWorkers
from procguard.guard.event_log import UNKILLABLE_TEXT, EventLog
from procguard.guard.recovery.handler import FailureHandler
from procguard.guard.remote.session import WorkerFailed
from procguard.guard.remote.workers import RemoteWorkers
from procguard.process.events import WorkerEnded, WorkerEvent, WorkerStarted, WorkerUnkillable
from procguard.process.exits import ExitKind
from procguard.process.health.failure_delivery import FailureDetails
from procguard.process.health.monitor import ProcessMonitor

_log = logging.getLogger(__name__)


class EventRouter:
    """Routes events. Call ``connect`` first, and ``open_adapter`` after adopting running workers."""

    def __init__(
        self,
        workers: AllWorkers,
        monitor: ProcessMonitor,
        remote: RemoteWorkers,
        adapter: CommunicationAdapter,
        recovery: FailureHandler,
        event_log: EventLog,
    ) -> None:
        self._workers = workers
        self._monitor = monitor
        self._remote = remote
        self._adapter = adapter
        self._adapter_is_open = False
        self._recovery = recovery
        self._event_log = event_log

    def connect(self) -> None:
        self._workers.subscribe(self.worker_event)
        self._remote.set_status_callback(self._event_log.add_health)
        self._remote.set_failure_callback(self.remote_failure)
        self._remote.set_return_callback(self._recovery.worker_returned)
        self._monitor.set_status_callback(self._event_log.add_health)
        self._monitor.set_failure_details_callback(self.monitor_failures)
        self._recovery.subscribe(self._event_log.add_recovery)
        self._adapter.set_heartbeat_callback(self._heartbeat)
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

        Runs on the process manager's thread or, for a remote worker, on the thread that tracks launchers.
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
            if event.exit.kind is ExitKind.CLEAN:
                self._recovery.worker_finished(worker_id)
        elif isinstance(event, WorkerUnkillable):
            _log.error("%s (pid %s) %s", worker_id, event.pid, UNKILLABLE_TEXT)

    def monitor_failures(self, failures: Sequence[FailureDetails]) -> None:
        """Start a recovery for failures from the monitor, or add them to the running recovery."""
        failures = [failure for failure in failures if not self._ended_for_restart(failure)]
        if failures:
            hung = {failure.worker_id: failure.text for failure in failures if failure.reason.hung}
            self._recover({failure.worker_id: failure.pid for failure in failures}, hung)

    def remote_failure(self, failure: WorkerFailed) -> None:
        """Handle a failure that a launcher reported, or a launcher's heartbeat timeout.

        After a timeout, the worker may still be running, so no recovery starts unless ``stop_all_on_failure``
        is set.
        """
        if failure.silent and not self._recovery.settings.stop_all_on_failure:
            return
        hung = {failure.worker_id: failure.text} if failure.hung else {}
        self._recover({failure.worker_id: failure.pid}, hung)

    def _ended_for_restart(self, failure: FailureDetails) -> bool:
        """Return whether the worker exited only because the previous guard was restarting it."""
        unseen = failure.pid is None and failure.exit is not None and failure.exit.kind is ExitKind.UNKNOWN
        return unseen and self._recovery.is_start_due(failure.worker_id)

    def _heartbeat(self, worker_id: str) -> None:
        self._monitor.heartbeat(worker_id)

    def adapter_failures(self, failures: Sequence[WorkerFailure]) -> None:
        """Handle failures that the adapter reported. Runs on the adapter's thread."""
        now_pids = {worker_id: status.pid for worker_id, status in self._workers.statuses().items()}
        hung = {}
        for failure in failures:
            self._event_log.add(
                "told", f"failure reported by the adapter: {failure.reason}", failure.worker_id
            )
            # Ignore reports about a process that has been replaced. A PID of 0 means unknown.
            if failure.worker_id in now_pids and failure.pid in (0, now_pids[failure.worker_id]):
                hung[failure.worker_id] = failure.reason
        if hung:
            self._recover({worker_id: now_pids[worker_id] for worker_id in hung}, hung)

    def _recover(self, pids: Mapping[str, int | None], hung: Mapping[str, str]) -> None:
        self._event_log.add("recovery", f"recovery of {', '.join(pids)} is asked for")
        try:
            self._recovery.report_failure(pids, pids=pids, hung=hung)
        except UsageError as error:  # all of these workers have been removed
            _log.warning("Skipping recovery: %s", error)
