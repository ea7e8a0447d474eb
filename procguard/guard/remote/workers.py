"""Lets the guard (the process supervisor) control and monitor remote workers as it does local ones.

Each remote worker runs under a *launcher*: a ``procguard-worker`` process that executes the guard's commands.
A launcher is considered *lost* when its heartbeats time out.

Commands are created here with the placeholder ``number=1``. The worker's session numbers them when it queues
them.
"""

from __future__ import annotations

import json
import logging
import time
from collections.abc import Mapping
from concurrent.futures import Future
from dataclasses import replace
from pathlib import Path
from typing import Any

from procguard.errors import UsageError
from procguard.guard.monitoring.watched_worker import WorkerUsage
from procguard.guard.recovery.tasks_file import TASKS_FILE_VARIABLE
from procguard.guard.remote.launchers import Launchers
from procguard.guard.remote.messages import CommandVerb, RemoteCommand
from procguard.guard.remote.session import (
    CommandDone,
)
from procguard.process.events import WorkerStatus
from procguard.process.exits import Stop
from procguard.process.health.events import HealthStatus
from procguard.system.signals import signal_number

_log = logging.getLogger(__name__)


class RemoteWorkers:
    """The process manager and health monitor for all remote workers. Thread-safe.

    Attributes:
        launchers: tracks the registered launchers. The HTTP server forwards their requests to this object.
    """

    def __init__(self, launchers: Launchers) -> None:
        self.launchers = launchers

    def __contains__(self, worker_id: object) -> bool:
        return worker_id in self.launchers.sessions()

    # --- as a process manager

    def statuses(self) -> dict[str, WorkerStatus]:
        """Return the status of every remote worker. Never blocks."""
        now = time.time()
        statuses = {}
        for worker_id, session in self.launchers.sessions().items():
            paths = self.launchers.log_paths(worker_id)
            log_file = str(paths["stdout"])
            error_file = str(paths["stderr"])
            statuses[worker_id] = replace(session.status(now), log_file=log_file, error_file=error_file)
        return statuses

    def start_worker(
        self, worker_id: str, *, delay_s: float = 0.0, environment: Mapping[str, str] | None = None
    ) -> bool:
        """Start a worker through its launcher. If the launcher is lost, queue the start and return True.

        Raises:
            UsageError: the launcher could not start the worker.
        """
        variables = dict(environment or {})
        tasks = _read_task_file(variables.pop(TASKS_FILE_VARIABLE, None))
        start = RemoteCommand(
            number=1, verb=CommandVerb.START, delay_s=delay_s, environment=variables, tasks=tasks
        )
        done = self.launchers.send_command(worker_id, start).result()
        if done.error:
            raise UsageError(f"{worker_id}: {done.error}")
        return done.ok

    def request_stop(self, stops: Mapping[str, Stop], force: bool) -> dict[str, Future[CommandDone]]:
        """Send a stop command to each worker without waiting. Returns the futures by worker ID."""
        return {
            worker_id: self.launchers.send_command(
                worker_id,
                RemoteCommand(
                    number=1, verb=CommandVerb.STOP, reason=stop.reason, because=stop.because, force=force
                ),
            )
            for worker_id, stop in stops.items()
        }

    def kill_worker(self, worker_id: str, signal: str | int) -> bool:
        """Send a signal to a worker. Returns False if it is not running or its launcher is lost."""
        number = signal_number(signal, "signal")
        command = RemoteCommand(number=1, verb=CommandVerb.SIGNAL, signal=number)
        return self.launchers.send_command(worker_id, command).result().ok

    # --- as a monitor

    def get_status(self, worker_id: str) -> HealthStatus:
        session = self.launchers.sessions().get(worker_id)
        return HealthStatus.UNKNOWN if session is None else session.health

    def get_reasons(self, worker_id: str) -> list[str]:
        """Return the reasons why the worker is not healthy."""
        session = self.launchers.sessions().get(worker_id)
        return [] if session is None else list(session.reasons)

    def get_usage(self, worker_id: str) -> WorkerUsage | None:
        """Return the worker's latest CPU and memory usage, or None if it is unknown."""
        session = self.launchers.sessions().get(worker_id)
        if session is None or session.lost or session.worker.rss_bytes is None:
            return None
        return WorkerUsage(session.worker.cpu_percent, session.worker.rss_bytes)


def _read_task_file(path: str | None) -> tuple[dict[str, Any], ...]:
    if path is None:
        return ()
    try:
        return tuple(json.loads(Path(path).read_bytes()))
    except (OSError, ValueError) as error:
        _log.error("%s: cannot be read (%s); tasks are passed only in PROCGUARD_TASKS", path, error)
        return ()
