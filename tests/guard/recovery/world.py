"""A simulated machine for recovery tests, with a virtual clock and injected guard crashes.

``World`` holds what survives a guard crash: the running processes and their environments. ``FakeManager`` is
one guard's view of it, with the ``ProcessManager`` guarantees that recovery relies on. ``Guard`` is one run
of a guard.
"""

from __future__ import annotations

import json
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from procguard.config.worker import WorkerConfig
from procguard.errors import StateError
from procguard.guard.recovery.handler import FailureHandler
from procguard.guard.recovery.state import StateManager
from procguard.process.events import WorkerStatus
from procguard.process.exits import Stop, WorkerState


class Killed(BaseException):
    """Simulates SIGKILL of the guard. ``except Exception`` does not catch it."""


class KillPoints:
    """Counts the points at which a guard can be killed, and raises Killed at the given indices."""

    def __init__(self, *kill_at: int) -> None:
        self.kill_at = set(kill_at)
        self.places: list[str] = []

    def __call__(self, place: str) -> None:
        self.places.append(place)
        if len(self.places) - 1 in self.kill_at:
            raise Killed(place)


class GuardKillPoints:
    """Wraps KillPoints for one guard. Once that guard is killed, every later call from any thread raises."""

    def __init__(self, kill_points: Callable[[str], None]) -> None:
        self.kill_points = kill_points
        self.dead = False

    def __call__(self, place: str) -> None:
        if self.dead:
            raise Killed(place)
        try:
            self.kill_points(place)
        except Killed:
            self.dead = True
            raise


class Process(NamedTuple):
    pid: int
    tasks: tuple[str, ...]
    environment: Mapping[str, str]


class World:
    """The simulated processes and clock."""

    def __init__(self) -> None:
        self.now = 1000.0
        self.lock = threading.RLock()
        """Makes each start, exit and status query atomic, as it is in ``ProcessManager``."""
        self.living: dict[str, Process] = {}
        self.ended: dict[str, WorkerState] = {}
        self.pids = 100
        self.starts: Counter[str] = Counter()
        self.stops: Counter[str] = Counter()
        self.unreachable: dict[str, dict[str, Mapping[str, str]]] = {}
        """Workers whose remote agent is unreachable, with the pending commands: ``stop``, then ``start``."""
        self.duplicated_tasks: list[str] = []
        """Tasks that were on two running workers at the same time. This list must stay empty."""

    def spawn(self, worker_id: str, environment: Mapping[str, str]) -> None:
        tasks = tuple(json.loads(environment.get("PROCGUARD_TASKS", "[]")))
        with self.lock:
            assert worker_id not in self.living, "started twice"
            for other in self.living.values():
                self.duplicated_tasks += set(other.tasks) & set(tasks)
            self.pids += 1
            self.living[worker_id] = Process(self.pids, tasks, dict(environment))
            self.starts[worker_id] += 1
            self.ended.pop(worker_id, None)

    def end(self, worker_id: str, state: WorkerState = WorkerState.FAILED) -> None:
        """Terminate the worker's process, if it is running, and leave it in ``state``."""
        with self.lock:
            if self.living.pop(worker_id, None) is not None:
                self.ended[worker_id] = state

    def reconnect(self, worker_id: str) -> None:
        """Reconnect the worker's remote agent and run its pending commands."""
        for verb, environment in self.unreachable.pop(worker_id).items():
            if verb == "stop":
                self.end(worker_id, WorkerState.STOPPED)
            elif worker_id not in self.living:
                self.spawn(worker_id, environment)

    def holders(self) -> dict[str, list[str]]:
        """Return the running workers that hold each task."""
        holders: dict[str, list[str]] = {}
        for worker_id, process in self.living.items():
            for task in process.tasks:
                holders.setdefault(task, []).append(worker_id)
        return holders


class FakeManager:
    """A fake ``ProcessManager`` for one guard. It adopts the workers that are already running."""

    def __init__(
        self, world: World, configs: Mapping[str, WorkerConfig], kill_point: Callable[[str], None]
    ) -> None:
        self.world = world
        self.configs = configs
        self.kill_point = kill_point
        self.waiting: dict[str, tuple[float, Mapping[str, str]]] = {}
        self.unkillable: set[str] = set()
        self.unstartable: set[str] = set()
        self.asked: list[str] = []
        self.reasons: dict[str, Stop] = {}
        """The reason for the last stop of each worker that was running at the time."""
        self.on_start: Callable[[str], None] = lambda worker_id: None
        self.on_stop: Callable[[str], None] = lambda worker_id: None

    def worker_config(self, worker_id: str) -> WorkerConfig:
        return self.configs[worker_id]

    def statuses(self) -> dict[str, WorkerStatus]:
        return {worker_id: self.get_worker_status(worker_id) for worker_id in self.configs}

    def get_worker_status(self, worker_id: str) -> WorkerStatus:
        with self.world.lock:
            if worker_id in self.world.unreachable:
                return WorkerStatus(worker_id, WorkerState.UNREACHABLE, host="far")
            if worker_id in self.world.living:
                return WorkerStatus(worker_id, WorkerState.RUNNING, self.world.living[worker_id].pid)
            if worker_id in self.waiting:
                return WorkerStatus(worker_id, WorkerState.WAITING)
            return WorkerStatus(worker_id, self.world.ended.get(worker_id, WorkerState.STOPPED))

    def start_worker(
        self, worker_id: str, *, delay_s: float = 0.0, environment: Mapping[str, str] | None = None
    ) -> bool:
        self.kill_point(f"before start {worker_id}")
        self.asked.append(f"start {worker_id}")
        if worker_id in self.world.unreachable:
            self.world.unreachable[worker_id]["start"] = environment or {}
            return True
        if worker_id in self.unstartable:
            return False
        if worker_id not in self.world.living:
            if delay_s > 0:
                self.waiting[worker_id] = (self.world.now + delay_s, environment or {})
            else:
                self.waiting.pop(worker_id, None)
                self.world.spawn(worker_id, environment or {})
                self.on_start(worker_id)
        self.kill_point(f"after start {worker_id}")
        return True

    def stop_workers(self, stops: Mapping[str, Stop], force: bool = False) -> dict[str, bool]:
        self.reasons.update({w: stop for w, stop in stops.items() if w in self.world.living})
        return {worker_id: self._stop(worker_id) for worker_id in stops}

    def _stop(self, worker_id: str) -> bool:
        self.kill_point(f"before stop {worker_id}")
        self.asked.append(f"stop {worker_id}")
        self.waiting.pop(worker_id, None)
        self.on_stop(worker_id)
        if worker_id in self.world.unreachable:
            self.world.unreachable[worker_id] = {"stop": {}}
            return False
        if worker_id in self.unkillable and worker_id in self.world.living:
            return False
        if worker_id in self.world.living:
            self.world.stops[worker_id] += 1
            self.world.end(worker_id, WorkerState.STOPPED)
        self.kill_point(f"after stop {worker_id}")
        return True

    def tick(self) -> None:
        """Start the workers whose delay has expired."""
        for worker_id, (due, environment) in list(self.waiting.items()):
            if due <= self.world.now:
                del self.waiting[worker_id]
                self.world.spawn(worker_id, environment)
                self.on_start(worker_id)


class KillableState(StateManager):
    """A StateManager with a kill point before and after each write."""

    def __init__(self, path: Path | None, kill_point: Callable[[str], None]) -> None:
        self.kill_point = kill_point
        self.full = False
        super().__init__(path, boot_id="this boot")

    def _write(self, content: bytes, durable: bool) -> None:
        self.kill_point("before write")
        if self.full:
            raise StateError(f"{self.path}: cannot be written (No space left on device)")
        super()._write(content, durable)
        self.kill_point("after write")


class Guard:
    """One run of a guard, from its start until it exits or is killed."""

    def __init__(
        self,
        world: World,
        path: Path | None,
        configs: Mapping[str, WorkerConfig],
        kill_point: Callable[[str], None],
        settings: Mapping[str, Any],
        **more: Any,
    ) -> None:
        kill_point = GuardKillPoints(kill_point)
        self.world = world
        self.state = KillableState(path, kill_point)
        self.manager = FakeManager(world, configs, kill_point)
        self.failures = FailureHandler(
            self.state,
            self.manager,
            settings,
            clock=lambda: world.now,
            wall_clock=lambda: world.now,
            chance=lambda: 0.0,
            pause=self.advance,
            **more,
        )

    def advance(self, seconds: float) -> None:
        """Advance the virtual clock."""
        self.world.now += seconds
        self.manager.tick()


def worker(worker_id: str, **keys: Any) -> WorkerConfig:
    return WorkerConfig(worker_id=worker_id, command="train", **keys)


def by_id(*workers: WorkerConfig) -> dict[str, WorkerConfig]:
    return {config.worker_id: config for config in workers}


def workers_with_tasks(names: Iterable[str], **keys: Any) -> dict[str, WorkerConfig]:
    """Return identically configured workers with one task each: worker "a" has task "ta"."""
    return by_id(*(worker(name, tasks=[f"t{name}"], **keys) for name in names))
