"""An in-memory log of recent worker starts, exits, health changes and recoveries.

The guard (the process supervisor) keeps this log only to display it, as in ``procguard events``.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

from procguard.guard.recovery.failures import OutcomeKind, RecoveryOutcome
from procguard.process.events import WorkerEnded, WorkerEvent, WorkerStarted
from procguard.process.health.events import HealthStatus

EVENTS_KEPT_MAX = 1_000
UNKILLABLE_TEXT = (
    "is still running after SIGKILL, probably in uninterruptible sleep (state D); no longer waiting for it"
)
_RUNNING_STATUSES = (
    HealthStatus.HEALTHY,
    HealthStatus.STARTING,
    HealthStatus.UNHEALTHY,
    HealthStatus.UNRESPONSIVE,
)


class EventLog:
    """A thread-safe ring buffer of numbered events. ``wall_clock`` must return Unix seconds."""

    def __init__(self, wall_clock: Callable[[], float] = time.time) -> None:
        self._wall_clock = wall_clock
        self._lock = threading.Lock()
        self._events: deque[dict[str, Any]] = deque(maxlen=EVENTS_KEPT_MAX)
        self._seq = 0
        self._exited_workers: set[str] = set()
        self.ended_at: dict[str, float] = {}
        """The Unix time of each worker's latest exit since the guard started."""

    def add(self, kind: str, text: str, worker_id: str | None = None, at: float | None = None) -> None:
        """Record an event. ``at`` defaults to the current time."""
        with self._lock:
            self._add(kind, text, worker_id, at)

    def add_event(self, event: WorkerEvent) -> None:
        """Record that a worker's process started, exited or survived SIGKILL."""
        with self._lock:
            if isinstance(event, WorkerStarted):
                self._exited_workers.discard(event.worker_id)
                how = "adopted" if event.adopted else "started"
                self._add("started", f"{how}, pid {event.pid}", event.worker_id, event.at)
            elif isinstance(event, WorkerEnded):
                self._exited_workers.add(event.worker_id)
                self.ended_at[event.worker_id] = event.at
                self._add("ended", event.exit.text, event.worker_id, event.at)
            else:
                self._add("unkillable", UNKILLABLE_TEXT, event.worker_id, event.at)

    def add_health(self, worker_id: str, status: HealthStatus, reasons: Sequence[str]) -> None:
        """Record a health change. A stale status, such as ``HEALTHY`` after the worker exited, is dropped."""
        why = f": {'; '.join(reasons)}" if reasons else ""
        with self._lock:
            if worker_id not in self._exited_workers or status not in _RUNNING_STATUSES:
                self._add("health", f"{status.value}{why}", worker_id)

    def add_recovery(self, outcome: RecoveryOutcome) -> None:
        if outcome.kind is OutcomeKind.GAVE_UP:
            self.add("gave_up", outcome.reason)
        elif outcome.failed:  # the workers whose failure caused the recovery
            for worker_id, why in outcome.left_out:
                self.add("left_out", f"not restarted: {why}", worker_id)
            self.add("recovery", outcome.text)

    def _add(self, kind: str, text: str, worker_id: str | None, at: float | None = None) -> None:
        self._seq += 1
        at = self._wall_clock() if at is None else at
        event = {"seq": self._seq, "at": at, "worker_id": worker_id, "kind": kind, "text": text}
        self._events.append(event)

    def since(self, after_seq: int | None, count_max: int) -> list[dict[str, Any]]:
        """Return the events after ``after_seq``, or the latest events if it is None, oldest first."""
        with self._lock:
            if after_seq is None:
                return list(self._events)[-count_max:] if count_max else []
            return [event for event in self._events if event["seq"] > after_seq][:count_max]
