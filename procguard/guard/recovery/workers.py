"""Queries, stops and starts workers for failure recovery in the guard (ProcGuard's process supervisor).

A worker receives its tasks (units of work) only at startup, in ``PROCGUARD_TASKS`` (a JSON list of task IDs)
and in the file named by ``PROCGUARD_TASKS_FILE`` (a JSON list of objects with ``task_id`` and ``payload``).

Workers are stopped with signals, not with stop messages. A message is addressed to a worker ID, so a delayed
one could reach the restarted worker instead of the old process.

Failures to start or stop a worker are returned, not raised.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Collection, Iterable, Mapping
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol
from urllib.parse import quote

from procguard.config.worker import WorkerConfig
from procguard.guard.recovery.plan import ALIVE_STATES, WorkerView, stop_order
from procguard.guard.recovery.state import StateManager
from procguard.guard.recovery.state_file import LEFT_OUT_FINISHED, Document, WorkerRecord
from procguard.guard.recovery.tasks_file import tasks_environment
from procguard.process.events import WorkerStatus
from procguard.process.exits import Stop, StopReason, WorkerState
from procguard.process.health.events import HealthStatus
from procguard.process.restart_policy import RestartPolicy

_log = logging.getLogger(__name__)

DIRECTORY_SUFFIX = ".d"
"""Names the guard's data directory after its state file: ``state.json`` becomes ``state.json.d``."""
POLL_S = 0.02
"""Polling interval while waiting for a dependency."""
_NOT_READY = (
    HealthStatus.STARTING,
    HealthStatus.UNKNOWN,
    HealthStatus.STOPPED,
    HealthStatus.DEAD,
    HealthStatus.ZOMBIE,
)
"""The health statuses of a worker that is running but not ready yet.

This includes stale statuses such as ``DEAD``, which persist until the health monitor notices the new process.
"""


class ManagesProcesses(Protocol):
    """The ``ProcessManager`` methods that a recovery uses. They must be thread-safe."""

    def statuses(self) -> Mapping[str, WorkerStatus]:
        """Return the status of each worker."""

    def start_worker(
        self, worker_id: str, *, delay_s: float = 0.0, environment: Mapping[str, str] | None = None
    ) -> bool:
        """Start a worker. Return True if it was started or is already running."""

    def stop_workers(self, stops: Mapping[str, Stop], force: bool = False) -> Mapping[str, bool]:
        """Stop workers concurrently. Return, for each worker, whether all of its processes have exited."""


ConfigOf = Callable[[str], WorkerConfig | None]
EnvironmentOf = Callable[[str], Mapping[str, str]]
HealthOf = Callable[[str], HealthStatus]


@dataclass(slots=True)
class Clock:
    """The recovery's time sources, and the shutdown event that interrupts its waits."""

    now: Callable[[], float]
    """Monotonic seconds."""
    unix_now: Callable[[], float]
    sleep: Callable[[float], object]
    jitter: Callable[[], float]
    """Returns a random number in [0, 1), for backoff jitter."""
    closing: threading.Event
    """Set when the guard begins to shut down."""


class Workers:
    """All workers of a guard.

    Args:
        config_of: returns a worker's settings, or None to use the defaults.
        environment_of: returns extra environment variables for a worker.
        health_of: returns a worker's health, which determines whether it is ready. If None, every running
            worker is ready.
    """

    def __init__(
        self,
        manager: ManagesProcesses,
        state: StateManager,
        clock: Clock,
        *,
        config_of: ConfigOf,
        environment_of: EnvironmentOf,
        health_of: HealthOf | None = None,
    ) -> None:
        self._manager = manager
        self._state = state
        self._clock = clock
        self.config_of = config_of
        self._environment_of = environment_of
        self._health_of = health_of

    # --- current state

    def pids(self) -> dict[str, int | None]:
        """Return each worker's PID, or None if it is not running."""
        return {
            worker_id: status.pid if status.state in ALIVE_STATES else None
            for worker_id, status in self._manager.statuses().items()
        }

    def states(self) -> dict[str, WorkerState]:
        return {worker_id: self._state_of(status) for worker_id, status in self._manager.statuses().items()}

    def unreachable(self) -> set[str]:
        """Return the remote workers whose ``procguard-worker`` process is unreachable."""
        return {
            worker_id
            for worker_id, status in self._manager.statuses().items()
            if status.state is WorkerState.UNREACHABLE
        }

    def running_locally(self) -> set[str]:
        return {
            worker_id
            for worker_id, status in self._manager.statuses().items()
            if status.state in ALIVE_STATES and not status.host
        }

    def scheduled_locally(self) -> set[str]:
        """Return the local workers that are scheduled to start after a delay."""
        return {
            worker_id
            for worker_id, status in self._manager.statuses().items()
            if status.state is WorkerState.WAITING and not status.host
        }

    def _state_of(self, status: WorkerStatus) -> WorkerState:
        if status.state is WorkerState.RUNNING and self._health_of is not None:
            is_ready = self._health_of(status.worker_id) not in _NOT_READY
            return WorkerState.RUNNING if is_ready else WorkerState.STARTING
        return status.state

    def views(
        self, document: Document | None = None, states: Mapping[str, WorkerState] | None = None
    ) -> dict[str, WorkerView]:
        """Return a snapshot of each worker for recovery planning.

        Both arguments default to their current values.
        """
        document = document or self._state.document
        states = self.states() if states is None else states
        return {worker_id: self._view(worker_id, state, document) for worker_id, state in states.items()}

    def _view(self, worker_id: str, state: WorkerState, document: Document) -> WorkerView:
        record = document.workers.get(worker_id, WorkerRecord())
        config = self.config_of(worker_id)
        return WorkerView(
            state=state,
            wanted=record.wanted,
            # ``left_out`` is why a worker gets no automatic restart, or empty.
            stays_stopped=bool(record.left_out),
            takes_tasks=config is None or config.takes_tasks,
            may_restart=config is None or config.restart != "never",
            restart_always=config is not None and config.restart == "always",
            policy=_policy(config),
            restarts=record.restarts,
            start_due=record.start_due,
            failed_permanently=record.left_out not in ("", LEFT_OUT_FINISHED),
        )

    def describe(self, failed: Iterable[str]) -> dict[str, Any]:
        """Return diagnostics: details of the failed workers, and the IDs of the live ones."""
        statuses = self._manager.statuses()
        document = self._state.document
        living = sorted(worker_id for worker_id, status in statuses.items() if status.state in ALIVE_STATES)
        described = {}
        for worker_id in failed:
            status = statuses[worker_id]
            exit_ = status.last_exit.text if status.last_exit else None
            tasks = [name for name, task in document.tasks.items() if task.worker_id == worker_id]
            described[worker_id] = {"pid": status.pid, "last_exit": exit_, "tasks": tasks}
        return {"failed": described, "living": living}

    # --- stopping

    def stop(
        self,
        worker_ids: Iterable[str],
        reason: StopReason = StopReason.RECOVERY,
        force: bool = False,
        *,
        reason_overrides: Mapping[str, Stop] | None = None,
    ) -> set[str]:
        """Stop workers concurrently, and return those that could not be stopped."""
        known = self._manager.statuses()
        stops = {
            worker_id: (reason_overrides or {}).get(worker_id, Stop(reason))
            for worker_id in worker_ids
            if worker_id in known
        }
        try:
            stopped = self._manager.stop_workers(stops, force)
        except Exception:  # noqa: BLE001 - an internal error must not abort the recovery
            _log.exception("Workers could not be stopped: %s", ", ".join(stops))
            return set(stops)
        return {worker_id for worker_id, dead in stopped.items() if not dead}

    def stop_in_order(self, worker_ids: Collection[str], reason: StopReason) -> set[str]:
        """Stop each worker as soon as its dependents have exited. Returns those that could not be stopped."""
        blockers = stop_order(worker_ids, self.dependencies())
        blocking = {worker_id for dependents in blockers.values() for worker_id in dependents}
        if not blocking:
            return self.stop(worker_ids, reason)
        unkillable: set[str] = set()
        exited: set[str] = set()
        running: dict[Future[set[str]], list[str]] = {}
        with ThreadPoolExecutor(len(blockers), "procguard-stop") as pool:
            while blockers or running:
                ready = [worker_id for worker_id, dependents in blockers.items() if dependents <= exited]
                blockers = {
                    worker_id: dependents
                    for worker_id, dependents in blockers.items()
                    if worker_id not in ready
                }
                # A ``stop`` call blocks until all of its workers have exited. If other workers are waiting
                # for a worker to exit, stop that worker on its own thread, so that unrelated workers do not
                # prolong the wait.
                batches = [[worker_id] for worker_id in ready if worker_id in blocking] + [
                    [worker_id for worker_id in ready if worker_id not in blocking]
                ]
                running |= {pool.submit(self.stop, batch, reason): batch for batch in batches if batch}
                for future in wait(running, return_when=FIRST_COMPLETED).done:
                    unkillable |= future.result()
                    exited.update(running.pop(future))
        return unkillable

    # --- starting

    def start(self, worker_id: str, start_at: float) -> str:
        """Schedule a worker to start at monotonic time ``start_at``.

        Return an error message, or "" on success.
        """
        try:
            environment = {**self._environment_of(worker_id), **self._tasks_environment(worker_id)}
            delay_s = max(0.0, start_at - self._clock.now())
            started = self._manager.start_worker(worker_id, delay_s=delay_s, environment=environment)
        except Exception as error:  # noqa: BLE001 - any error is returned to the caller
            return f"could not be started: {error}"
        return "" if started else "could not be started"

    def dependencies(self) -> dict[str, tuple[str, ...]]:
        """Return each worker's direct dependencies."""
        return {
            worker_id: config.depends_on
            for worker_id in self._manager.statuses()
            if (config := self.config_of(worker_id))
        }

    def start_period(self, worker_id: str) -> float:
        """Return how long the worker may take to become ready, in seconds."""
        config = self.config_of(worker_id)
        return config.start_period if config else 0.0

    def _tasks_environment(self, worker_id: str) -> dict[str, str]:
        tasks = [
            {"task_id": name, "payload": task.payload}
            for name, task in self._state.document.tasks.items()
            if task.worker_id == worker_id
        ]
        return tasks_environment(
            worker_id, self._state.path and tasks_path(self._state.path, worker_id), tasks
        )


def tasks_path(state_path: Path, worker_id: str) -> Path:
    """Return the path of a worker's task file.

    The path includes the state file's name, to avoid collisions between guards that share a directory.
    """
    directory = state_path.with_name(state_path.name + DIRECTORY_SUFFIX)
    return directory / "tasks" / f"{quote(worker_id, safe='')}.json"


def _policy(config: WorkerConfig | None) -> RestartPolicy:
    if config is None:
        return RestartPolicy()
    return RestartPolicy(
        config.max_restarts, config.restart_window, config.restart_delay, config.restart_delay_max
    )
