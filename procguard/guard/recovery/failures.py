"""The queue of reported failures, and the outcome of a recovery.

A *recovery* is the sequence in which the supervisor stops and restarts workers after a failure. It handles
all queued failure reports, including those that arrive while it runs, and all of these reports receive the
same outcome. A report is ignored once the worker's process has been replaced.

Workers that restart after a clean exit get separate recoveries, which stop no other workers. Failures are
never added to such a recovery.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import NamedTuple

from procguard.guard.recovery.start_queue import StartQueue
from procguard.guard.recovery.tasks import Move
from procguard.guard.recovery.workers import Workers
from procguard.process.exits import Stop, StopReason, WorkerState
from procguard.system.text import span


class OutcomeKind(str, Enum):
    """How a recovery ended."""

    RECOVERED = "recovered"
    """All workers that should run are running."""
    DEGRADED = "degraded"
    """The recovery completed, but at least one worker was not restarted."""
    GAVE_UP = "gave_up"
    """The recovery failed, and all workers are stopped."""
    NOTHING_TO_DO = "nothing_to_do"
    JOINED = "joined"
    """The failure was reported from a hook of the running recovery, and was added to that recovery."""
    INTERRUPTED = "interrupted"
    """The guard (the supervisor) is shutting down. It finishes the recovery when it is restarted."""
    DISABLED = "disabled"
    """``enable_auto_recovery`` is off."""


class RecoveryOutcome(NamedTuple):
    """The result of a recovery. Falsy if it failed, was interrupted, or is disabled."""

    kind: OutcomeKind
    failed: tuple[str, ...] = ()
    restarted: tuple[str, ...] = ()
    """The restarted workers, including those whose start is still delayed."""
    left_out: tuple[tuple[str, str], ...] = ()
    """The workers that were not restarted, with the reason for each."""
    moves: tuple[Move, ...] = ()
    """The tasks that were reassigned to another worker or returned to the queue."""
    attempts: int = 0
    started_at: float = 0.0
    """Unix seconds."""
    duration_s: float = 0.0
    reason: str = ""
    """Why the recovery failed."""
    exit_code: int = 0
    delays_s: tuple[tuple[str, float], ...] = ()
    """The workers whose start is delayed, with the remaining seconds."""
    deferred: tuple[str, ...] = ()
    """Workers that are still waiting for their dependencies. Their restart has a separate outcome."""

    @property
    def text(self) -> str:
        duration = f" in {span(self.duration_s)}" if self.duration_s else ""
        how = [] if self.later and self.kind is OutcomeKind.RECOVERED else [f"{self.kind.value}{duration}"]
        return f"recovery of {', '.join(self.failed)}: {'; '.join([*how, *self.later])}"

    @property
    def later(self) -> list[str]:
        """Describe each worker whose restart still waits for a delay or for its dependencies."""
        delayed = [f"{worker_id} restarts in {span(delay_s)}" for worker_id, delay_s in self.delays_s]
        return delayed + [f"{w} restarts when its dependencies are ready" for w in self.deferred]

    def __bool__(self) -> bool:
        return self.kind not in (OutcomeKind.GAVE_UP, OutcomeKind.DISABLED, OutcomeKind.INTERRUPTED)


@dataclass(eq=False, slots=True)
class FailureReport:
    """Workers that have failed."""

    pids: Mapping[str, int | None]
    """The failed PID of each worker, or None if the process had already exited."""
    hung: Mapping[str, str] = field(default_factory=dict)
    """The failure reason of each worker whose process is still running."""
    finished: bool = False
    """Whether the workers exited successfully. If so, they restart without stopping any other worker."""
    outcome: RecoveryOutcome | None = None
    """None until the recovery has completed."""


class FailureQueue:
    """A thread-safe queue of failure reports."""

    def __init__(self, workers: Workers, start_queue: StartQueue) -> None:
        self._start_queue = start_queue
        self._workers = workers
        self._lock = threading.Lock()
        self._waiting: list[FailureReport] = []
        self._taken: list[FailureReport] = []
        self.replacing: Counter[str] = Counter()
        """The workers that a restart or reload is stopping. Failure reports about them are ignored.

        Hold the recovery lock to change this counter.
        """

    def put(self, report: FailureReport) -> None:
        """Queue a report for the running recovery or, if that is too late, for the next recovery."""
        with self._lock:
            self._waiting.append(report)

    def take(self, *, finished: bool = False) -> dict[str, Stop]:
        """Take the queued failures, or the clean exits if ``finished``. Returns each worker's stop reason."""
        with self._lock:
            reports = [report for report in self._waiting if report.finished is finished]
            self._waiting = [report for report in self._waiting if report.finished is not finished]
            self._taken += reports
        return self._current(reports)

    def has_more(self) -> bool:
        """Whether ``take`` would return any worker that has failed."""
        with self._lock:
            reports = [report for report in self._waiting if not report.finished]
        return bool(self._current(reports))

    def answer(self, outcome: RecoveryOutcome) -> None:
        """Set the outcome of all reports that have been taken."""
        with self._lock:
            taken, self._taken = self._taken, []
        for report in taken:
            report.outcome = outcome

    def _current(self, reports: Collection[FailureReport]) -> dict[str, Stop]:
        """Return the workers in ``reports``, except those that were stopped or replaced after the report."""
        if not reports:
            return {}
        views, now_pids = self._workers.views(), self._workers.pids()
        failed: dict[str, Stop] = {}
        for report in reports:
            for worker_id, pid in report.pids.items():
                view = views.get(worker_id)
                if view is None or view.wanted is False or view.out or view.state is WorkerState.WAITING:
                    continue
                if (
                    worker_id in self._start_queue or self.replacing[worker_id]
                ):  # its restart is already decided
                    continue
                if not view.living or now_pids.get(worker_id) == pid:
                    why = report.hung.get(worker_id)
                    stop = Stop(StopReason.RECOVERY) if why is None else Stop(StopReason.WATCHDOG, why)
                    failed.setdefault(worker_id, stop)
        return failed
