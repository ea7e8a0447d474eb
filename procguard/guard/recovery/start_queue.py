"""Delays the start of each worker until the workers in its ``depends_on`` are ready.

The queue never blocks on a dependency, so a slow one delays only its dependents. Instead, callers poll
``advance`` while holding the *recovery lock*, which serializes failure recovery and operator commands.

If a dependency fails permanently, the workers that are waiting for it at that moment are skipped. Workers
that are queued later start without the dependency, because they could otherwise never be restarted.
"""

from __future__ import annotations

import logging
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field

from procguard.guard.recovery import plan
from procguard.guard.recovery.workers import Clock, Workers
from procguard.process.exits import WorkerState

_log = logging.getLogger(__name__)

_STARTING = (WorkerState.STARTING, WorkerState.WAITING)

OnError = Callable[[str, str], object]
"""Receives a worker ID and the reason why the worker could not be started."""


@dataclass(slots=True)
class _PendingStart:
    not_before: float
    deadline: float
    """When to start the worker even if its dependencies are not ready."""
    on_error: OnError
    dependencies: tuple[str, ...]
    predecessors: set[str]
    """Direct and indirect dependencies. Any that are also queued must start before this worker."""
    dependency_deadlines: dict[str, float] = field(default_factory=dict)
    """When to stop waiting for each dependency that is still starting."""


class StartQueue:
    """Starts each queued worker once its dependencies are ready. Callers must hold the recovery lock.

    Args:
        start: Starts a worker, given its ID and its earliest start time on the monotonic clock. Returns an
            error message, or an empty string on success.
        skip: Called with the IDs of a skipped worker and of its failed dependency.
        auto_recovery: Whether failed workers are restarted. If not, every failure is permanent.
    """

    def __init__(
        self,
        workers: Workers,
        clock: Clock,
        start: Callable[[str, float], str],
        skip: Callable[[str, str], object],
        *,
        auto_recovery: bool,
    ) -> None:
        self._skip = skip
        self._auto_recovery = auto_recovery
        self._calls: deque[Callable[[], object]] = deque()
        self._awaited: defaultdict[str, set[str]] = defaultdict(set)
        """The dependencies that each worker has waited for. Preserved if the worker is requeued."""
        self._workers = workers
        self._clock = clock
        self._start = start
        self._pending: dict[str, _PendingStart] = {}
        self._added: set[str] = set()

    def __contains__(self, worker_id: str) -> bool:
        return worker_id in self._pending

    def add(self, start_times: Mapping[str, float], deadline: float, on_error: OnError) -> None:
        """Queue workers with their earliest start times.

        After ``deadline``, the workers start even if their dependencies are not ready.
        """
        depends_on = self._workers.dependencies()
        self.cancel(start_times)
        unordered = set(start_times)
        for group in plan.start_order(start_times, depends_on):
            for worker_id in group:
                # Exclude dependencies that form a cycle, to avoid a deadlock.
                predecessors = plan.all_dependencies(worker_id, depends_on) - unordered
                self._pending[worker_id] = _PendingStart(
                    start_times[worker_id], deadline, on_error, depends_on.get(worker_id, ()), predecessors
                )
            unordered.difference_update(group)
        self._added.update(start_times)

    def cancel(self, worker_ids: Iterable[str]) -> None:
        for worker_id in worker_ids:
            self._pending.pop(worker_id, None)

    def reset(self, worker_ids: Iterable[str]) -> None:
        """Forget which dependencies these workers have waited for."""
        for worker_id in worker_ids:
            self._awaited.pop(worker_id, None)

    def call_soon(self, call: Callable[[], object]) -> None:
        """Schedule ``call`` for the next ``advance``, which may run on another thread. Requires no lock."""
        self._calls.append(call)

    def run_scheduled_calls(self) -> None:
        while self._calls:
            self._calls.popleft()()

    def mark_added(self, worker_ids: Iterable[str]) -> None:
        """Include these workers in the next ``take_added`` result, if they are still queued then."""
        self._added.update(worker_ids)

    def take_added(self) -> set[str]:
        """Return the workers that were queued since the last call and are still waiting.

        ``FailureHandler`` uses this to let a command wait for the starts that it has caused.
        """
        added, self._added = self._added, set()
        return added & self._pending.keys()

    def advance(self) -> None:
        """Start or skip every queued worker that no longer has to wait."""
        self.run_scheduled_calls()
        while self._pending:
            views = self._workers.views()
            unwanted = [
                worker_id
                for worker_id in self._pending
                if worker_id not in views or views[worker_id].wanted is False
            ]
            self.cancel(unwanted)
            self.reset(unwanted)
            ready = [worker_id for worker_id in self._pending if self._is_ready(worker_id, views)]
            if not ready:
                return
            for worker_id in ready:
                # When a worker fails to start, its dependents are removed from the queue.
                if worker_id in self._pending:
                    self._start_or_skip(worker_id, views)

    def _start_or_skip(self, worker_id: str, views: Mapping[str, plan.WorkerView]) -> None:
        pending = self._pending.pop(worker_id)
        awaited = self._awaited.pop(worker_id, set())
        # The queued dependents have now waited for this worker, so its permanent failure will skip them.
        for dependent, other in self._pending.items():
            if worker_id in other.dependencies:
                self._awaited[dependent].add(worker_id)
        failed = [] if views[worker_id].is_alive else self._permanently_failed(pending.dependencies, views)
        if fatal := [name for name in failed if name in awaited]:
            self._skip(worker_id, fatal[0])
            return
        if failed:
            _log.warning(
                "Starting %s although %s (depends_on) failed permanently", worker_id, ", ".join(failed)
            )
        if error := self._start(worker_id, pending.not_before):
            pending.on_error(worker_id, error)
            for dependent in [
                other_id for other_id, other in self._pending.items() if worker_id in other.predecessors
            ]:
                if not views[dependent].is_alive:
                    self.reset([dependent])
                    error = f"could not be started without {worker_id} (depends_on)"
                    self._pending.pop(dependent).on_error(dependent, error)

    def _permanently_failed(self, names: Iterable[str], views: Mapping[str, plan.WorkerView]) -> list[str]:
        return [
            name
            for name in names
            if (view := views.get(name)) is not None
            and (view.failed_permanently or (view.state is WorkerState.FAILED and not self._auto_recovery))
        ]

    def _is_ready(self, worker_id: str, views: Mapping[str, plan.WorkerView]) -> bool:
        """Return whether the worker's wait is over, so that it can be started or skipped.

        This also records which dependencies it waits for. Each one gets its ``start_period`` to become ready.
        """
        if views[worker_id].is_alive:
            # If the worker's old process is still stopping, keep the worker queued. Starting a new process
            # would block until the old one exits, with the recovery lock held.
            return views[worker_id].state is not WorkerState.STOPPING
        pending = self._pending[worker_id]
        ever_awaited = self._awaited[worker_id]
        now = self._clock.now()
        if self._permanently_failed(ever_awaited.intersection(pending.dependencies), views):
            return True
        if now < pending.deadline and any(name in self._pending for name in pending.predecessors):
            return False
        not_ready = []
        for name in pending.dependencies:
            if (view := views.get(name)) is None:
                continue
            # A recovery will restart such a dependency, so the wait continues.
            crashed_while_starting = name in ever_awaited and view.state is WorkerState.FAILED
            if view.state in _STARTING or (crashed_while_starting and view.should_run):
                expires = max(view.start_due or now, now) + self._workers.start_period(name)
                pending.dependency_deadlines.setdefault(name, min(pending.deadline, expires))
                not_ready.append(name)
        ever_awaited.update(not_ready)
        if any(now < pending.dependency_deadlines[name] for name in not_ready):
            return False
        if not_ready:
            _log.warning(
                "Timed out waiting for %s (depends_on); starting anyway", ", ".join(sorted(not_ready))
            )
        return True
