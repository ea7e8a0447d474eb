"""Workers that are due to start but may have to wait for their ``depends_on``.

No method blocks on a dependency. Whichever thread holds the recovery lock calls ``advance``, so a slow
dependency delays only the workers that depend on it.

A worker is skipped if a dependency fails permanently while the worker is waiting for it. A dependency that
failed before the wait began does not prevent the start, so that a running job survives the loss of a helper
process.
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
    due: float
    """The earliest start time."""
    deadline: float
    """When to start the worker even if its dependencies are not ready."""
    on_error: OnError
    dependencies: tuple[str, ...]
    predecessors: set[str]
    """Direct and indirect dependencies. Any that are also queued must start before this worker."""
    timeouts: dict[str, float] = field(default_factory=dict)
    """When the ``start_period`` expires, for each dependency that was seen starting."""


class StartQueue:
    """Starts each queued worker once its dependencies are ready. Requires the recovery lock.

    Args:
        start: Starts a worker, given its ID and its earliest start time on the monotonic clock. Returns an
            error message, or an empty string on success.
        skip: Receives a worker that will not be started, and its dependency that has failed permanently.
        recovers: Whether failed workers are restarted. If not, every failure is permanent.
    """

    def __init__(
        self,
        workers: Workers,
        clock: Clock,
        start: Callable[[str, float], str],
        skip: Callable[[str, str], object],
        *,
        recovers: bool,
    ) -> None:
        self._skip = skip
        self._recovers = recovers
        self._calls: deque[Callable[[], object]] = deque()
        self._awaited: defaultdict[str, set[str]] = defaultdict(set)
        """The dependencies that each worker has waited for. Kept when a recovery queues the worker again."""
        self._workers = workers
        self._clock = clock
        self._start = start
        self._pending: dict[str, _PendingStart] = {}
        self._added: set[str] = set()

    def __contains__(self, worker_id: str) -> bool:
        return worker_id in self._pending

    def add(self, due: Mapping[str, float], deadline: float, on_error: OnError) -> None:
        """Queue workers with their earliest start times.

        After ``deadline``, the workers start even if their dependencies are not ready.
        """
        depends_on = self._workers.dependencies()
        self.cancel(due)
        unordered = set(due)
        for group in plan.start_order(due, depends_on):
            for worker_id in group:
                # Ignore dependencies that do not come earlier in the start order. They occur only in a cycle.
                predecessors = plan.all_dependencies(worker_id, depends_on) - unordered
                self._pending[worker_id] = _PendingStart(
                    due[worker_id], deadline, on_error, depends_on.get(worker_id, ()), predecessors
                )
            unordered.difference_update(group)
        self._added.update(due)

    def cancel(self, worker_ids: Iterable[str]) -> None:
        """Remove workers from the queue without starting them."""
        for worker_id in worker_ids:
            self._pending.pop(worker_id, None)

    def reset(self, worker_ids: Iterable[str]) -> None:
        """Forget which dependencies these workers have waited for."""
        for worker_id in worker_ids:
            self._awaited.pop(worker_id, None)

    def call_soon(self, call: Callable[[], object]) -> None:
        """Run ``call`` in the next ``advance``, on whichever thread holds the lock. Requires no lock."""
        self._calls.append(call)

    def run_calls(self) -> None:
        """Run the calls from ``call_soon``."""
        while self._calls:
            self._calls.popleft()()

    def watch(self, worker_ids: Iterable[str]) -> None:
        """Count these workers as newly queued, even if another thread queued them.

        The next ``take_added`` returns those that are still queued, so that the caller can wait for them.
        """
        self._added.update(worker_ids)

    def take_added(self) -> set[str]:
        """Return the workers that were queued since the last call and are still waiting."""
        added, self._added = self._added, set()
        return added & self._pending.keys()

    def advance(self) -> None:
        """Start or skip every queued worker that no longer has to wait."""
        self.run_calls()
        while self._pending:
            views = self._workers.views()
            unwanted = [w for w in self._pending if w not in views or views[w].wanted is False]
            self.cancel(unwanted)
            self.reset(unwanted)
            ready = [w for w in self._pending if self._is_ready(w, views)]
            if not ready:
                return
            for worker_id in ready:
                # This loop may already have removed the worker, because its dependency failed to start.
                if worker_id in self._pending:
                    self._release(worker_id, views)

    def _release(self, worker_id: str, views: Mapping[str, plan.WorkerView]) -> None:
        """Remove a worker from the queue, and start or skip it."""
        pending, awaited = self._pending.pop(worker_id), self._awaited.pop(worker_id, set())
        for dependent, other in self._pending.items():
            if worker_id in other.dependencies:
                self._awaited[dependent].add(worker_id)
        failed = [] if views[worker_id].living else self._failed(pending.dependencies, views)
        if fatal := [name for name in failed if name in awaited]:
            self._skip(worker_id, fatal[0])
            return
        if failed:
            _log.warning(
                "Starting %s although %s (depends_on) failed permanently", worker_id, ", ".join(failed)
            )
        if error := self._start(worker_id, pending.due):
            pending.on_error(worker_id, error)
            for dependent in [w for w, other in self._pending.items() if worker_id in other.predecessors]:
                if not views[dependent].living:
                    self.reset([dependent])
                    error = f"could not be started without {worker_id} (depends_on)"
                    self._pending.pop(dependent).on_error(dependent, error)

    def _failed(self, names: Iterable[str], views: Mapping[str, plan.WorkerView]) -> list[str]:
        """Return the workers among these that have failed permanently."""
        return [
            name
            for name in names
            if (view := views.get(name)) is not None
            and (view.failed_permanently or (view.state is WorkerState.FAILED and not self._recovers))
        ]

    def _is_ready(self, worker_id: str, views: Mapping[str, plan.WorkerView]) -> bool:
        if views[worker_id].living:
            # Starting a worker that is still exiting would block with the lock held.
            return views[worker_id].state is not WorkerState.STOPPING
        pending, seen, now = self._pending[worker_id], self._awaited[worker_id], self._clock.now()
        if self._failed(seen.intersection(pending.dependencies), views):
            return True
        if now < pending.deadline and any(w in self._pending for w in pending.predecessors):
            return False
        awaited = []
        for name in pending.dependencies:
            if (view := views.get(name)) is None:
                continue
            crashed_while_starting = name in seen and view.state is WorkerState.FAILED
            if view.state in _STARTING or (crashed_while_starting and view.to_run):
                expires = max(view.start_due or now, now) + self._workers.start_period(name)
                pending.timeouts.setdefault(name, min(pending.deadline, expires))
                awaited.append(name)
        seen.update(awaited)
        if any(now < pending.timeouts[name] for name in awaited):
            return False
        if awaited:
            _log.warning("Timed out waiting for %s (depends_on); starting anyway", ", ".join(sorted(awaited)))
        return True
