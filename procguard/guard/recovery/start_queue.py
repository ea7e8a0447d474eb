"""Workers that are due to start but may have to wait for their ``depends_on``.

Nothing here waits. Whichever thread holds the recovery lock calls ``advance``, so a slow dependency delays
only the workers that depend on it.
"""

from __future__ import annotations

import logging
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
    deadline: float
    on_error: OnError
    dependencies: tuple[str, ...]
    predecessors: set[str]
    """Direct and indirect dependencies. Those that are queued too must start first."""
    timeouts: dict[str, float] = field(default_factory=dict)
    """When the ``start_period`` expires, for each dependency that was seen starting."""


class StartQueue:
    """Starts each queued worker once its dependencies are ready. Requires the recovery lock.

    Args:
        start: Starts a worker at a monotonic time. Returns an error message, or an empty string.
    """

    def __init__(self, workers: Workers, clock: Clock, start: Callable[[str, float], str]) -> None:
        self._workers = workers
        self._clock = clock
        self._start = start
        self._pending: dict[str, _PendingStart] = {}
        self._added: set[str] = set()

    def __contains__(self, worker_id: str) -> bool:
        return worker_id in self._pending

    def add(self, due: Mapping[str, float], deadline: float, on_error: OnError) -> None:
        """Queue workers with their earliest start times. After ``deadline`` they start regardless."""
        depends_on = self._workers.dependencies()
        self.cancel(due)
        unordered = set(due)
        for group in plan.start_order(due, depends_on):
            for worker_id in group:
                # Only a cycle leaves a dependency in the same or a later group.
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

    def take_added(self) -> set[str]:
        """Return the workers that were queued since the last call and are still waiting."""
        added, self._added = self._added, set()
        return added & self._pending.keys()

    def advance(self) -> None:
        """Start every queued worker that no longer has to wait."""
        while self._pending:
            views = self._workers.views()
            self.cancel([w for w in self._pending if w not in views or views[w].wanted is False])
            ready = [
                w for w, start in self._pending.items() if views[w].living or self._is_ready(start, views)
            ]
            if not ready:
                return
            for worker_id in ready:
                pending = self._pending.pop(worker_id)
                if error := self._start(worker_id, pending.due):
                    pending.on_error(worker_id, error)

    def _is_ready(self, pending: _PendingStart, views: Mapping[str, plan.WorkerView]) -> bool:
        now = self._clock.now()
        if now < pending.deadline and any(w in self._pending for w in pending.predecessors):
            return False
        awaited = []
        for name in pending.dependencies:
            if (view := views.get(name)) is None:
                continue
            crashed_while_starting = name in pending.timeouts and view.state is WorkerState.FAILED
            if view.state in _STARTING or (crashed_while_starting and view.to_run):
                expires = max(view.start_due or now, now) + self._workers.start_period(name)
                pending.timeouts.setdefault(name, min(pending.deadline, expires))
                awaited.append(name)
        if any(now < pending.timeouts[name] for name in awaited):
            return False
        if awaited:
            _log.warning("Timed out waiting for %s (depends_on); starting anyway", ", ".join(sorted(awaited)))
        return True
