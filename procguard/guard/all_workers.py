"""Gives the guard (the process supervisor) a single interface to its local and remote workers.

``ProcessManager`` starts and stops local workers, and ``ProcessMonitor`` checks their health.
``RemoteWorkers`` does both for workers on other machines. If a local and a remote worker have the same ID,
the local worker takes precedence.
"""

from __future__ import annotations

from collections.abc import Mapping

from procguard.config.worker import WorkerConfig
from procguard.guard.monitoring.monitor import ProcessMonitor
from procguard.guard.monitoring.watched_worker import WorkerUsage
from procguard.guard.remote.workers import RemoteWorkers
from procguard.process.events import WorkerStatus
from procguard.process.exits import Stop
from procguard.process.health.events import HealthStatus
from procguard.process.log_offsets import LogPart
from procguard.process.manager import ProcessManager


class AllWorkers:
    """Routes each call to a local or remote worker. Thread-safe. ``configs`` covers only local workers."""

    def __init__(
        self,
        configs: Mapping[str, WorkerConfig],
        manager: ProcessManager,
        monitor: ProcessMonitor,
        remote: RemoteWorkers,
    ) -> None:
        self._configs = configs
        self._manager = manager
        self._monitor = monitor
        self._remote = remote

    def is_local(self, worker_id: str) -> bool:
        """Return whether the worker is local. Unknown workers count as local."""
        return worker_id in self._manager or worker_id not in self._remote

    def config_of(self, worker_id: str) -> WorkerConfig | None:
        if self.is_local(worker_id):
            return self._configs.get(worker_id)
        return self._remote.launchers.config_of(worker_id)

    # --- processes

    def statuses(self) -> dict[str, WorkerStatus]:
        """Return the status of every worker, local workers first. Never blocks."""
        local = self._manager.statuses()
        return local | {
            worker_id: status
            for worker_id, status in self._remote.statuses().items()
            if worker_id not in local
        }

    def get_worker_status(self, worker_id: str) -> WorkerStatus:
        """Return the worker's status. Raises ``UsageError`` for an unknown worker."""
        if self.is_local(worker_id):
            return self._manager.get_worker_status(worker_id)
        return self._remote.statuses()[worker_id]

    def start_worker(
        self, worker_id: str, *, delay_s: float = 0.0, environment: Mapping[str, str] | None = None
    ) -> bool:
        owner = self._manager if self.is_local(worker_id) else self._remote
        return owner.start_worker(worker_id, delay_s=delay_s, environment=environment)

    def stop_workers(self, stops: Mapping[str, Stop], force: bool = False) -> dict[str, bool]:
        """Stop workers concurrently, each with its own reason. Return whether each one was stopped."""
        local = {worker_id: stop for worker_id, stop in stops.items() if self.is_local(worker_id)}
        remote = {worker_id: stop for worker_id, stop in stops.items() if worker_id not in local}
        pending = self._remote.request_stop(remote, force)
        stopped = self._manager.stop_workers(local, force)
        return stopped | {worker_id: future.result().ok for worker_id, future in pending.items()}

    def kill_worker(self, worker_id: str, signal: str | int) -> bool:
        owner = self._manager if self.is_local(worker_id) else self._remote
        return owner.kill_worker(worker_id, signal)

    def read_log(self, worker_id: str, stream: str, offset: int | None, bytes_max: int) -> LogPart:
        """Read a log from byte ``offset``, or its tail if None. Raises ``UsageError`` for a bad stream."""
        owner = self._manager if self.is_local(worker_id) else self._remote.launchers
        return owner.read_log(worker_id, stream, offset, bytes_max)

    # --- health

    def get_status(self, worker_id: str) -> HealthStatus:
        return self._monitor_of(worker_id).get_status(worker_id)

    def get_reasons(self, worker_id: str) -> list[str]:
        """Return human-readable reasons why the worker is not healthy."""
        return self._monitor_of(worker_id).get_reasons(worker_id)

    def get_usage(self, worker_id: str) -> WorkerUsage | None:
        """Return CPU and memory usage, or None if it is unavailable."""
        return self._monitor_of(worker_id).get_usage(worker_id)

    def environment(self, worker_id: str) -> dict[str, str]:
        """Return the environment variables that a local worker needs to send heartbeats to the monitor.

        The result is empty for a remote worker, because ``procguard-worker`` sets its variables.
        """
        return self._monitor.environment(worker_id) if self.is_local(worker_id) else {}

    def _monitor_of(self, worker_id: str) -> ProcessMonitor | RemoteWorkers:
        return self._monitor if self.is_local(worker_id) else self._remote
