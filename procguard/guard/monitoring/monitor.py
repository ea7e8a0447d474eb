"""``ProcessMonitor``: detects failed worker processes and reports them to a callback.

A single event loop thread handles ``sd_notify`` messages, process exits, HTTP health check results and
timeouts. HTTP requests, failure reports and the failure callback run on other threads, so they cannot block
the loop.

The monitor itself can stall, for example when the machine is suspended or overloaded. It then handles its
pending messages and restarts all timeouts, so that it does not mistake healthy workers for hung ones.

This class owns the threads and sockets. ``MonitoredWorkers`` holds each worker's state, and applies the
``rules``. Other threads reach it through the ``Inbox``, which is read after each iteration of the loop.
"""

from __future__ import annotations

import logging
import math
import os
import shutil
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, Protocol, TypeAlias

from procguard.config.worker import WorkerConfig
from procguard.errors import ProcGuardError, UsageError
from procguard.guard.monitoring.failure_delivery import FailureDelivery, FailureDetailsCallback
from procguard.guard.monitoring.monitor_settings import MonitorSettings
from procguard.guard.monitoring.monitored_workers import Inbox, Message, MonitoredWorkers, StatusChange
from procguard.guard.monitoring.process_exits import ProcessStart, from_worker_event
from procguard.guard.monitoring.reports import DIRECTORY_NAME, FailureReports
from procguard.guard.monitoring.url_checks import UrlChecks
from procguard.guard.monitoring.watched_worker import WorkerUsage
from procguard.process.events import WorkerEvent, WorkerStatus
from procguard.process.exits import WorkerState
from procguard.process.health.events import (
    HealthStatus,
)
from procguard.process.health.notify_socket import NotifySocket, socket_path
from procguard.system.event_loop import EventLoop
from procguard.wire import progress_messages

__all__ = ["HealthStatus", "ProcessMonitor"]

_log = logging.getLogger(__name__)

STALL_S_MIN = 0.5
STALL_TIMEOUT_FRACTION = 0.25
"""The monitor counts as stalled if it wakes up late by more than this fraction of the heartbeat timeout."""
PAUSE_AFTER_BUG_S = 1.0

FailureCallback: TypeAlias = Callable[[list[str]], object]
StatusCallback: TypeAlias = Callable[[str, HealthStatus, "tuple[str, ...]"], object]


class Processes(Protocol):
    """The ``ProcessManager`` methods that the monitor uses."""

    def subscribe(self, callback: Callable[[WorkerEvent], None], /) -> object:
        """Register a callback for worker events."""

    def statuses(self) -> Mapping[str, WorkerStatus]:
        """Return the status of every worker."""

    def tail(self, worker_id: str, bytes_max: int = ..., stream: str = ...) -> bytes:
        """Return the end of a worker's output."""


class _Running(NamedTuple):
    """The resources that exist between ``start`` and ``stop``."""

    loop: EventLoop
    notify: NotifySocket
    delivery: FailureDelivery
    url_checks: UrlChecks
    temporary_dir: Path | None

    def close(self) -> None:
        """Stop all threads. The socket is closed on the loop's thread, which may still be reading it."""
        self.url_checks.close()
        self.delivery.close()
        self.loop.call_soon(self._close_socket)
        self.loop.close()

    def _close_socket(self) -> None:
        self.loop.remove_reader(self.notify.fileno())
        self.notify.close()
        if self.temporary_dir is not None:
            shutil.rmtree(self.temporary_dir, ignore_errors=True)


class ProcessMonitor:
    """Detects crashed, hung, and unhealthy workers. Thread-safe.

    Args:
        worker_configs: ``WorkerConfig`` objects or mappings of settings, as a list or keyed by worker ID.
        monitoring_interval: Seconds between CPU and memory samples. The effective interval is at least a
            quarter of ``heartbeat_timeout``.
        heartbeat_timeout: Seconds without a heartbeat before a worker fails. Applies only after the worker's
            first heartbeat.
        zombie_detection: Mark a worker as failed if it is idle for ``heartbeat_timeout``. An idle worker
            stays below ``cpu_threshold`` and ``memory_threshold``, and has no heartbeat, output, or
            successful health check.
        cpu_threshold: Idle threshold for the worker's process tree, in percent of one core.
        memory_threshold: Idle threshold for the worker's process tree, in percent of system memory.
        process_manager: Source of start and exit events. Without one, register processes by ``pid``.
        state_dir: Directory for ``notify.sock`` and ``failures/``. If None, reports are not saved to disk.
        clock: Returns monotonic time in seconds.
        wall_clock: Returns Unix time in seconds.

    Raises:
        UsageError: An argument or worker setting is invalid.
    """

    def __init__(
        self,
        worker_configs: Iterable[WorkerConfig | Mapping[str, Any]] | Mapping[str, Any] = (),
        monitoring_interval: float = 1.0,
        heartbeat_timeout: float = 10.0,
        zombie_detection: bool = True,
        cpu_threshold: float = 1.0,
        memory_threshold: float = 1.0,
        *,
        process_manager: Processes | None = None,
        state_dir: str | os.PathLike[str] | None = None,
        clock: Callable[[], float] = time.monotonic,
        wall_clock: Callable[[], float] = time.time,
    ) -> None:
        self._settings = MonitorSettings(
            monitoring_interval, heartbeat_timeout, zombie_detection, cpu_threshold, memory_threshold
        )
        self._stall_threshold_s = max(STALL_S_MIN, STALL_TIMEOUT_FRACTION * heartbeat_timeout)
        self._processes = process_manager
        self._state_dir = Path(state_dir) if state_dir is not None else None
        self._clock = clock
        self.reports = FailureReports(self._state_dir / DIRECTORY_NAME if self._state_dir else None)
        self._callback: FailureDetailsCallback | None = None
        self._with_reports = False
        self._status_callback: StatusCallback | None = None

        self._inbox = Inbox(clock)
        self._workers = MonitoredWorkers(
            self._settings, self._inbox, self._post, clock, wall_clock, watches_exits=process_manager is None
        )
        self._running: _Running | None = None
        self._next_wakeup_at = math.inf
        self._next_poll_at = -math.inf
        """When to next check for a deleted socket file, and for suspended or dead worker processes.

        Only processes that send progress reports are checked. These regular wake-ups also let the monitor
        notice that it has stalled.
        """
        self._starting = threading.Lock()
        self._subscribed = False
        if isinstance(worker_configs, Mapping):
            named = list(worker_configs.items())
        else:
            named = [(_worker_id(config), config) for config in worker_configs]
        for worker_id, config in named:
            self.register_worker(worker_id, config)

    # --- registration ---

    def register_worker(self, worker_id: str, config: WorkerConfig | Mapping[str, Any] | None = None) -> None:
        """Start monitoring a worker, or update its settings.

        A mapping may include ``pid`` to monitor a running process. An invalid config raises ``UsageError``.
        """
        given = config
        pid = None
        if isinstance(config, Mapping):
            pid = config.get("pid")
            given = {key: value for key, value in config.items() if key != "pid"}
        if pid is not None and (not isinstance(pid, int) or isinstance(pid, bool) or pid <= 0):
            raise UsageError(
                f"{worker_id}: pid: {pid!r} is not a valid process ID; pass a positive int, or omit it"
            )
        self._workers.register(worker_id, given, pid)
        self._wake()

    def unregister_worker(self, worker_id: str) -> bool:
        """Stop monitoring a worker. Returns whether it was registered."""
        known = self._workers.unregister(worker_id)
        self.reports.forget(worker_id)
        return known

    def set_failure_callback(self, callback: FailureCallback | None) -> None:
        """Set the callback that receives the IDs of failed workers.

        Calls run one at a time on a dedicated thread. Workers that fail while the callback runs are passed
        together to the next call. Exceptions from the callback are logged.
        """
        self.set_failure_details_callback(
            None
            if callback is None
            else lambda failures: callback([failure.worker_id for failure in failures])
        )

    def set_failure_details_callback(
        self, callback: FailureDetailsCallback | None, *, with_reports: bool = False
    ) -> None:
        """Like :meth:`set_failure_callback`, but pass ``FailureDetails``, optionally with full reports."""
        self._callback = callback
        self._with_reports = with_reports
        if (running := self._running) is not None:
            running.delivery.callback = callback
            running.delivery.with_reports = with_reports

    def set_status_callback(self, callback: StatusCallback | None) -> None:
        """Call ``callback(worker_id, status, reasons)`` on each health change. It must return quickly."""
        self._status_callback = callback

    def environment(self, worker_id: str) -> dict[str, str]:
        """Return the environment variables that a worker needs to send ``sd_notify`` messages.

        Set them each time the worker starts, and remove any ``WATCHDOG_PID`` that it would inherit from this
        process. Without a ``state_dir``, the result is empty until :meth:`start` is called.
        """
        running = self._running
        if running is None and self._state_dir is None:
            return {}
        path = running.notify.path if running is not None else socket_path(self._state_dir or Path())
        timeout_us = int(self._settings.heartbeat_timeout * 1_000_000)
        return {
            "NOTIFY_SOCKET": str(path),
            "WATCHDOG_USEC": str(timeout_us),
            progress_messages.VARIABLE: str(path),
        }

    # --- start and stop ---

    def start(self) -> None:
        """Start monitoring. Idempotent. Raises ``StateError`` if the notify socket cannot be created."""
        with self._starting:
            if self._running is not None:
                return
            temporary_dir = None if self._state_dir else Path(tempfile.mkdtemp(prefix="procguard-"))
            notify = NotifySocket(socket_path(self._state_dir or temporary_dir or Path()))
            self._next_wakeup_at = math.inf
            loop = EventLoop("procguard-monitor", self._after_loop_iteration, self._clock)
            delivery = FailureDelivery(self.reports, self._stderr_tail, self._workers.still_failed)
            delivery.callback = self._callback
            delivery.with_reports = self._with_reports
            self._running = _Running(loop, notify, delivery, UrlChecks(self._post), temporary_dir)
            loop.add_reader(notify.fileno(), partial(self._receive, notify))
            self._workers.start(loop, self._running.url_checks)
            self._subscribe_to_process_manager()
            self._wake()

    def stop(self) -> None:
        """Stop monitoring. A running failure callback may still finish, but no new call starts."""
        with self._starting:
            running, self._running = self._running, None
            if running is None:
                return
            self._workers.detach()
            running.close()
            self._workers.release()

    def heartbeat(self, worker_id: str) -> bool:
        """Record a heartbeat. Returns False if the worker is not registered."""
        if worker_id not in self._workers:
            return False
        self._inbox.heartbeat(worker_id)
        # Only the first heartbeat creates a deadline. Later ones postpone it, and can wait for the next
        # wake-up.
        if worker_id not in self._workers.with_heartbeat_timer:
            self._wake()
        return True

    # --- queries ---

    def get_status(self, worker_id: str) -> HealthStatus:
        """Return a worker's health, or ``UNKNOWN`` if it is not registered."""
        return self._workers.status(worker_id)

    def get_reasons(self, worker_id: str) -> list[str]:
        """Return human-readable health problems, followed by the worker's own ``STATUS=`` text."""
        return self._workers.reasons(worker_id)

    def get_usage(self, worker_id: str) -> WorkerUsage | None:
        """Measure the CPU and memory usage of a worker's process tree. Returns None if unavailable.

        CPU usage is averaged since the last stored sample that is at least one second old. Samples are stored
        when monitoring begins and by calls to this method. CPU usage is None during the first second.
        """
        return self._workers.usage(worker_id)

    def report(self, worker_id: str) -> dict[str, Any] | None:
        """Return the worker's latest failure report, or None. It may be from a previous run."""
        return self.reports.newest(worker_id)

    # --- events from other threads ---

    def _subscribe_to_process_manager(self) -> None:
        if self._processes is None:
            return
        if not self._subscribed:
            self._processes.subscribe(self._on_worker_event)
            self._subscribed = True
        for worker_id, status in self._processes.statuses().items():
            if status.pid is not None:
                self._inbox.post_initial(worker_id, ProcessStart(status.pid, status.started_at))

    def _on_worker_event(self, event: WorkerEvent) -> None:
        """Queue a worker's start or exit for the monitor. Called on the process manager's loop."""
        if (message := from_worker_event(event)) is not None:
            self._post(event.worker_id, message)

    def _post(self, worker_id: str, message: Message) -> None:
        self._inbox.post(worker_id, message)
        self._wake()

    def _wake(self) -> None:
        if (running := self._running) is not None:
            running.loop.call_soon(_noop)

    # --- the monitor's thread ---

    def _receive(self, notify: NotifySocket) -> None:
        self._workers.receive_datagrams(notify.receive())

    def _after_loop_iteration(self) -> None:
        """Apply the health rules and schedule the next wake-up."""
        if (running := self._running) is None:
            return
        now = self._clock()
        stalled_s = now - self._next_wakeup_at
        try:
            self._process(running, now, stalled_s)
        except Exception:  # noqa: BLE001 - log the bug and keep monitoring
            _log.exception("Internal error in the monitor; please report this bug")
            time.sleep(PAUSE_AFTER_BUG_S)
        due = self._workers.next_deadline()
        self._next_wakeup_at = min(self._next_poll_at, math.inf if due is None else max(due, now))
        running.loop.call_at("deadline", self._next_wakeup_at, _noop)

    def _process(self, running: _Running, now: float, stalled_s: float) -> None:
        is_stalled = stalled_s > self._stall_threshold_s
        if is_stalled:
            _log.warning("The monitor stalled for %.1f s; resetting all health deadlines", stalled_s)
        is_poll_due = now >= self._next_poll_at
        if is_poll_due:
            self._next_poll_at = now + self._stall_threshold_s
            if running.notify.repair(running.loop, partial(self._receive, running.notify)):
                is_stalled = True  # no heartbeat could arrive while the socket file was missing
        failed, changes = self._workers.advance(now, reset_deadlines=is_stalled, poll_processes=is_poll_due)
        self._publish_changes(changes)
        failed = [
            failure
            for failure in failed
            if not (failure.reason.hung and self._is_stopping(failure.worker_id))
        ]
        if failed:
            running.delivery.deliver(failed)

    def _publish_changes(self, changes: list[StatusChange]) -> None:
        if (callback := self._status_callback) is None:
            return
        for change in changes:
            try:
                callback(*change)
            except Exception:  # noqa: BLE001 - a callback error must not stop monitoring
                _log.exception("The status callback raised an exception")

    def _is_stopping(self, worker_id: str) -> bool:
        """Whether the worker is being stopped, in which case it must not be reported as hung."""
        if self._processes is None:
            return False
        status = self._processes.statuses().get(worker_id)
        return status is not None and status.state is WorkerState.STOPPING

    def _stderr_tail(self, worker_id: str, bytes_max: int) -> str:
        if self._processes is None:
            return ""
        try:
            return self._processes.tail(worker_id, bytes_max, stream="stderr").decode(errors="replace")
        except (OSError, ProcGuardError) as error:
            return f"(cannot be read: {error})"


def _worker_id(config: WorkerConfig | Mapping[str, Any]) -> str:
    worker_id = config.worker_id if isinstance(config, WorkerConfig) else dict(config).get("worker_id")
    if not isinstance(worker_id, str):
        raise UsageError(f"worker_configs: {config!r} has no worker_id; give each worker a name")
    return worker_id


def _noop() -> None:
    """Scheduled only to wake the event loop."""
