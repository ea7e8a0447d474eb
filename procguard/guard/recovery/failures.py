"""Failures that were reported, until a recovery has dealt with them; and how a recovery ended.

Reports wait in a queue. A chain takes what has come by now, also while it is under way, and its outcome
answers all that it took. A report counts only as long as it is about the process that the worker has.

Workers that have ended in good order, and are to run again, have chains of their own: nobody is stopped for
them, and failures do not join them.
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
    """All who were to run do."""
    DEGRADED = "degraded"
    """It is over, and at least one worker stays out."""
    GAVE_UP = "gave_up"
    """All are stopped."""
    NOTHING_TO_DO = "nothing_to_do"
    JOINED = "joined"
    """Reported by a hook of the chain under way, which takes it in."""
    INTERRUPTED = "interrupted"
    """The guard is about to end; the next one finishes it."""
    DISABLED = "disabled"
    """``enable_auto_recovery`` is off."""


class RecoveryOutcome(NamedTuple):
    """What became of a failure. True where those who were to run again do."""

    kind: OutcomeKind
    failed: tuple[str, ...] = ()
    restarted: tuple[str, ...] = ()
    """Who was started; some perhaps after a delay that is not over."""
    left_out: tuple[tuple[str, str], ...] = ()
    """Who stays out, and why."""
    moves: tuple[Move, ...] = ()
    attempts: int = 0
    started_at: float = 0.0
    """Unix seconds."""
    duration_s: float = 0.0
    reason: str = ""
    """Why it was given up."""
    exit_code: int = 0
    delays_s: tuple[tuple[str, float], ...] = ()
    """Whose start is yet to come, and in how many seconds."""
    deferred: tuple[str, ...] = ()
    """Workers that are still waiting for their dependencies. Their restart has a separate outcome."""

    @property
    def text(self) -> str:
        duration = f" in {span(self.duration_s)}" if self.duration_s else ""
        how = [] if self.later and self.kind is OutcomeKind.RECOVERED else [f"{self.kind.value}{duration}"]
        return f"recovery of {', '.join(self.failed)}: {'; '.join([*how, *self.later])}"

    @property
    def later(self) -> list[str]:
        """The starts that are yet to come, in words."""
        delayed = [f"{worker_id} restarts in {span(delay_s)}" for worker_id, delay_s in self.delays_s]
        return delayed + [f"{w} restarts when its dependencies are ready" for w in self.deferred]

    def __bool__(self) -> bool:
        return self.kind not in (OutcomeKind.GAVE_UP, OutcomeKind.DISABLED, OutcomeKind.INTERRUPTED)


@dataclass(eq=False, slots=True)
class FailureReport:
    """Workers that have failed."""

    pids: Mapping[str, int | None]
    """The process of each that failed; None: it was gone already."""
    hung: Mapping[str, str] = field(default_factory=dict)
    """Why those have failed whose process lives."""
    finished: bool = False
    """They have ended in good order and are to run again: nobody else is stopped for that."""
    outcome: RecoveryOutcome | None = None
    """None until the recovery is over."""


class FailureQueue:
    """Thread-safe."""

    def __init__(self, workers: Workers, start_queue: StartQueue) -> None:
        self._start_queue = start_queue
        self._workers = workers
        self._lock = threading.Lock()
        self._waiting: list[FailureReport] = []
        self._taken: list[FailureReport] = []
        self.replacing: Counter[str] = Counter()
        """Workers that a restart or reload is stopping. Reports about them are ignored. Requires the
        recovery lock."""

    def put(self, report: FailureReport) -> None:
        """Have the next chain recover from it, or the one under way if it is not too late."""
        with self._lock:
            self._waiting.append(report)

    def take(self, *, finished: bool = False) -> dict[str, Stop]:
        """Who has failed by the reports so far, or has ``finished``; and the reason for which each is
        stopped, if it runs."""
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
        """This is what became of all that was taken."""
        with self._lock:
            taken, self._taken = self._taken, []
        for report in taken:
            report.outcome = outcome

    def _current(self, reports: Collection[FailureReport]) -> dict[str, Stop]:
        """Whose failure is not over yet: not stopped or replaced since."""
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
