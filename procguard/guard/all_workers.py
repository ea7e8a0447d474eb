"""``AllWorkers``: the workers of this machine and of others, to be recovered, commanded and shown alike.

Those of this machine are a ``ProcessManager``'s, watched by a ``ProcessMonitor``; those of others are
``RemoteWorkers``, whose launchers have both. A name that both have means the one here.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Protocol

from procguard.config.worker import WorkerConfig
from procguard.guard.remote.workers import RemoteWorkers
from procguard.process.events import WorkerEvent, WorkerStatus
from procguard.process.exits import Stop
from procguard.process.health.events import HealthStatus
from procguard.process.health.monitor import ProcessMonitor
from procguard.process.health.watched_worker import WorkerUsage
from procguard.process.log_offsets import LogPart
from procguard.process.manager import ProcessManager


class WatchesWorkers(Protocol):
    """What is asked of a monitor."""

    def get_status(self, worker_id: str) -> HealthStatus:
        """How it is."""

    def get_reasons(self, worker_id: str) -> list[str]:
        """Why it is not healthy."""

    def get_usage(self, worker_id: str) -> WorkerUsage | None:
        """CPU and memory."""


class AllWorkers:
    """Thread-safe.

    Args:
        configs: the settings of the workers of this machine.
    """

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

    def is_here(self, worker_id: str) -> bool:
        """Whether it is a worker of this machine, or of none."""
        return worker_id in self._manager or worker_id not in self._remote

    def config_of(self, worker_id: str) -> WorkerConfig | None:
        """Its settings."""
        if self.is_here(worker_id):
            return self._configs.get(worker_id)
        return self._remote.config_of(worker_id)

    # --- processes

    def statuses(self) -> dict[str, WorkerStatus]:
        """Of all of them, those of this machine first; never waits."""
        here = self._manager.statuses()
        return here | {w: status for w, status in self._remote.statuses().items() if w not in here}

    def get_worker_status(self, worker_id: str) -> WorkerStatus:
        """Raises ``UsageError`` for one that is not known."""
        if self.is_here(worker_id):
            return self._manager.get_worker_status(worker_id)
        return self._remote.statuses()[worker_id]

    def start_worker(
        self, worker_id: str, *, delay_s: float = 0.0, environment: Mapping[str, str] | None = None
    ) -> bool:
        """As ``ProcessManager.start_worker``."""
        where = self._manager if self.is_here(worker_id) else self._remote
        return where.start_worker(worker_id, delay_s=delay_s, environment=environment)

    def stop_workers(self, stops: Mapping[str, Stop], force: bool = False) -> dict[str, bool]:
        """As ``ProcessManager.stop_workers``: all at once."""
        here = {worker_id: stop for worker_id, stop in stops.items() if self.is_here(worker_id)}
        elsewhere = {worker_id: stop for worker_id, stop in stops.items() if worker_id not in here}
        asked = self._remote.ask_to_stop(elsewhere, force)
        stopped = self._manager.stop_workers(here, force)
        return stopped | {worker_id: future.result().ok for worker_id, future in asked.items()}

    def kill_worker(self, worker_id: str, signal: str | int) -> bool:
        """As ``ProcessManager.kill_worker``."""
        where = self._manager if self.is_here(worker_id) else self._remote
        return where.kill_worker(worker_id, signal)

    def subscribe(self, callback: Callable[[WorkerEvent], None]) -> None:
        """Have ``callback`` called with all that happens; it must return quickly."""
        self._manager.subscribe(callback)
        self._remote.subscribe(callback)

    def read_log(self, worker_id: str, stream: str, offset: int | None, bytes_max: int) -> LogPart:
        """A part of its output; ``offset`` None: the last bytes. Raises ``UsageError``."""
        where = self._manager if self.is_here(worker_id) else self._remote.launchers
        return where.read_log(worker_id, stream, offset, bytes_max)

    # --- health

    def get_status(self, worker_id: str) -> HealthStatus:
        """How it is."""
        return self._watched_by(worker_id).get_status(worker_id)

    def get_reasons(self, worker_id: str) -> list[str]:
        """Why it is not healthy, for people."""
        return self._watched_by(worker_id).get_reasons(worker_id)

    def get_usage(self, worker_id: str) -> WorkerUsage | None:
        """CPU and memory; None where they cannot be seen."""
        return self._watched_by(worker_id).get_usage(worker_id)

    def environment(self, worker_id: str) -> dict[str, str]:
        """What a worker needs so that it can report to its monitor; a launcher adds its own."""
        return self._monitor.environment(worker_id) if self.is_here(worker_id) else {}

    def _watched_by(self, worker_id: str) -> WatchesWorkers:
        return self._monitor if self.is_here(worker_id) else self._remote
