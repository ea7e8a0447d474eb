"""The queue of reported worker failures, and the outcome of a recovery.

In a *recovery*, the supervisor stops and restarts workers after a failure. One recovery can handle several
failure reports, which then all receive the same outcome. A report is ignored if the worker is already running
as a new process.

Clean exits of ``restart: always`` workers use the same queue. They are handled separately from failures, and
never cause other workers to be stopped.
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
from procguard.system.text import format_duration


class OutcomeKind(str, Enum):
    """How a recovery ended."""

    RECOVERED = "recovered"
    """All workers that should run are running, or will start later."""
    DEGRADED = "degraded"
    """The recovery completed, but at least one worker was not restarted."""
    GAVE_UP = "gave_up"
    """The recovery failed, and all workers are stopped."""
    NOTHING_TO_DO = "nothing_to_do"
    JOINED = "joined"
    """The report has joined the queue, and the outcome of its recovery is not known yet.

    ``FailureHandler.handle_failure`` normally blocks until the recovery ends. A callback that runs inside a
    recovery would deadlock if it waited, so it receives this result immediately.
    """
    INTERRUPTED = "interrupted"
    """The supervisor is shutting down. It finishes the recovery when it is restarted."""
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
    """The tasks (units of work) that were reassigned to another worker or left unassigned."""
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
        duration = f" in {format_duration(self.duration_s)}" if self.duration_s else ""
        how = [] if self.later and self.kind is OutcomeKind.RECOVERED else [f"{self.kind.value}{duration}"]
        return f"recovery of {', '.join(self.failed)}: {'; '.join([*how, *self.later])}"

    @property
    def later(self) -> list[str]:
        """Messages about the restarts that will happen later, such as "w0 restarts in 5.0 s"."""
        delayed = [
            f"{worker_id} restarts in {format_duration(delay_s)}" for worker_id, delay_s in self.delays_s
        ]
        return delayed + [
            f"{worker_id} restarts when its dependencies are ready" for worker_id in self.deferred
        ]

    def __bool__(self) -> bool:
        return self.kind not in (OutcomeKind.GAVE_UP, OutcomeKind.DISABLED, OutcomeKind.INTERRUPTED)


@dataclass(eq=False, slots=True)
class FailureReport:
    """A report that one or more workers have failed or exited."""

    pids: Mapping[str, int | None]
    """Maps each worker's ID to the PID of its failed process, or to None if the process has exited."""
    hung: Mapping[str, str] = field(default_factory=dict)
    """For each hung worker, a description such as "no heartbeat for 10.0 s"."""
    finished: bool = False
    """True if the workers exited cleanly instead of failing."""
    outcome: RecoveryOutcome | None = None
    """None until the recovery has completed."""


class FailureQueue:
    """A thread-safe queue of failure reports."""

    def __init__(self, workers: Workers, start_queue: StartQueue) -> None:
        self._start_queue = start_queue
        self._workers = workers
        self._lock = threading.Lock()
        self._queued_reports: list[FailureReport] = []
        self._reports_in_progress: list[FailureReport] = []
        self.replacing: Counter[str] = Counter()
        """The workers that are being stopped on purpose, for a restart or a configuration reload.

        Failure reports about them are ignored. Change this only while holding ``FailureHandler``'s recovery
        lock.
        """

    def put(self, report: FailureReport) -> None:
        with self._lock:
            self._queued_reports.append(report)

    def take(self, *, finished: bool = False) -> dict[str, Stop]:
        """Dequeue all failure reports, and return the stop reason for each worker to recover.

        With ``finished``, dequeue the reports of clean exits instead.
        """
        with self._lock:
            reports = [report for report in self._queued_reports if report.finished is finished]
            self._queued_reports = [
                report for report in self._queued_reports if report.finished is not finished
            ]
            self._reports_in_progress += reports
        return self._workers_to_recover(reports)

    def has_more(self) -> bool:
        """Return whether a failure is waiting to be recovered."""
        with self._lock:
            reports = [report for report in self._queued_reports if not report.finished]
        return bool(self._workers_to_recover(reports))

    def answer(self, outcome: RecoveryOutcome) -> None:
        """Set ``outcome`` on all reports that ``take`` has dequeued."""
        with self._lock:
            taken, self._reports_in_progress = self._reports_in_progress, []
        for report in taken:
            report.outcome = outcome

    def _workers_to_recover(self, reports: Collection[FailureReport]) -> dict[str, Stop]:
        """Return the stop reason for each reported worker that still needs a recovery."""
        if not reports:
            return {}
        views = self._workers.views()
        current_pids = self._workers.pids()
        failed: dict[str, Stop] = {}
        for report in reports:
            for worker_id, pid in report.pids.items():
                view = views.get(worker_id)
                # Skip a worker that was removed, was stopped by an operator, is not to be restarted, or
                # already waits for a delayed start.
                if (
                    view is None
                    or view.wanted is False
                    or view.stays_stopped
                    or view.state is WorkerState.WAITING
                ):
                    continue
                if worker_id in self._start_queue or self.replacing[worker_id]:
                    continue  # the worker is already being restarted
                # A live worker with the reported PID is hung. With another PID, it has already been
                # restarted.
                if not view.is_alive or current_pids.get(worker_id) == pid:
                    why = report.hung.get(worker_id)
                    stop = Stop(StopReason.RECOVERY) if why is None else Stop(StopReason.WATCHDOG, why)
                    failed.setdefault(worker_id, stop)
        return failed
