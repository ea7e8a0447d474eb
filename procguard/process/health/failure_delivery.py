"""Delivers failures: calls whoever recovers the workers, and has the reports written. On threads of its own.

So a recovery that takes minutes never stops the watching. What fails meanwhile is kept for the next call.
What failed in one wake of the monitor is one call.

What a report needs is taken before the call, because the call kills what hangs and starts what died, and
then neither the stacks nor the end of stderr are what they were. It is written a moment after the call has
begun: to write takes 1.5 ms, for which a worker would otherwise wait before it is started again.
"""

from __future__ import annotations

import logging
import threading
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass, replace
from typing import Any, TypeAlias

from procguard.process.exits import Exit
from procguard.process.health.events import Failed
from procguard.process.health.reports import STDERR_BYTES_MAX, FailureReports, machine
from procguard.process.health.stacks import take_stacks, threads

_log = logging.getLogger(__name__)

STACKS_AT_ONCE_MAX = 8
WRITE_DELAY_S = 0.05
REPORTS_WAITING_MAX = 200
"""Reports that wait for a disk that hangs; beyond that the oldest are lost."""
JOIN_TIMEOUT_S = 1.0
"""A call that runs is not waited for longer when the monitor stops."""

StderrTail: TypeAlias = Callable[[str, int], str]


@dataclass(frozen=True, slots=True)
class FailureDetails:
    """One failure, with what was known at its moment. Times in Unix seconds."""

    worker_id: str
    reason: Failed
    at: float
    pid: int | None
    started_at: float | None
    exit: Exit | None
    history: Sequence[dict[str, Any]]
    stack_signals: Sequence[tuple[int, int]] = ()
    status_text: str | None = None
    """What it last said of itself."""
    report: Mapping[str, Any] | None = None
    """All that a report says, for those who ask for it."""

    @property
    def text(self) -> str:
        """The reason in words, with what the worker said."""
        return f"{self.reason.text}; says: {self.status_text}" if self.status_text else self.reason.text


FailureDetailsCallback: TypeAlias = Callable[[list[FailureDetails]], object]


class FailureDelivery:
    """Failures in, one report for each and one call for all that wait.

    Args:
        reports: where the reports go.
        stderr_tail: the last so many bytes of a worker's stderr, as text.
        still_failed: asked right before the call, for a failure may have waited for a recovery that has
            started its worker anew: then there is nothing to recover, only to report.
    """

    def __init__(
        self, reports: FailureReports, stderr_tail: StderrTail, still_failed: Callable[[FailureDetails], bool]
    ) -> None:
        self.callback: FailureDetailsCallback | None = None
        self.with_reports = False
        """The callback gets each failure's report, too."""
        self._reports = reports
        self._stderr_tail = stderr_tail
        self._still_failed = still_failed
        self._waiting: dict[str, FailureDetails] = {}
        self._unwritten: deque[_ReportContent] = deque(maxlen=REPORTS_WAITING_MAX)
        self._changed = threading.Condition()
        self._closed = False
        self._threads = [
            threading.Thread(target=self._call_all, name="procguard-failures", daemon=True),
            threading.Thread(target=self._write_all, name="procguard-reports", daemon=True),
        ]
        for thread in self._threads:
            thread.start()

    def deliver(self, failures: Sequence[FailureDetails]) -> None:
        """Pass them to the callback, in one call, as soon as the one that may be running is over."""
        with self._changed:
            self._waiting.update((failure.worker_id, failure) for failure in failures)
            self._changed.notify_all()

    def close(self) -> None:
        """No further call begins. Waits a moment for a call that runs, unless it is the one that closes us,
        and for the reports that are not written yet."""
        with self._changed:
            self._closed = True
            self._changed.notify_all()
        for thread in self._threads:
            if thread is not threading.current_thread():
                thread.join(JOIN_TIMEOUT_S)

    # --- callback ---

    def _call_all(self) -> None:
        while (failures := self._wait_for_failures()) is not None:
            try:
                contents = self._collect(failures)
                if self.with_reports:
                    failures = [replace(each.failure, report=each.report()) for each in contents]
                with self._changed:
                    self._unwritten.extend(contents)
                    self._changed.notify_all()
            except Exception:  # noqa: BLE001  # it is not the cure: the log hears of it, the recovery goes on
                _log.exception(
                    "Could not create the failure report for %s",
                    ", ".join(failure.worker_id for failure in failures),
                )
            try:
                failed = [failure for failure in failures if self._still_failed(failure)]
                if failed and self.callback is not None:
                    self.callback(failed)
            except Exception:  # noqa: BLE001  # theirs: the watching goes on, and the log hears of it
                _log.exception("The failure callback raised an exception")

    def _wait_for_failures(self) -> list[FailureDetails] | None:
        with self._changed:
            self._changed.wait_for(lambda: self._waiting or self._closed)
            failures, self._waiting = list(self._waiting.values()), {}
            return None if self._closed else failures

    def _collect(self, failures: list[FailureDetails]) -> list[_ReportContent]:
        hung = [failure for failure in failures if failure.reason.hung and failure.pid is not None]
        inside: dict[str, dict[str, Any]] = {}
        if hung:
            with ThreadPoolExecutor(STACKS_AT_ONCE_MAX) as pool:
                seen = pool.map(_inspect, hung)
                inside = {failure.worker_id: each for failure, each in zip(hung, seen, strict=True)}
        return [
            _ReportContent(
                failure,
                inside.get(failure.worker_id, {}),
                self._stderr_tail(failure.worker_id, STDERR_BYTES_MAX),
            )
            for failure in failures
        ]

    # --- reports ---

    def _write_all(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._unwritten or self._closed)
                if self._unwritten and not self._closed:
                    self._changed.wait_for(lambda: self._closed, WRITE_DELAY_S)
                contents, closed = list(self._unwritten), self._closed
                self._unwritten.clear()
            for each in contents:
                self._write(each)
            if closed and not contents:
                return

    def _write(self, contents: _ReportContent) -> None:
        failure = contents.failure
        try:
            path = self._reports.add(failure.worker_id, failure.at, contents.report())
        except Exception:  # noqa: BLE001  # a bug of ours: the log hears of it, the next report is written
            _log.exception("Could not write the failure report for %s", failure.worker_id)
            return
        if path is not None:
            _log.info("Failure report for %s: %s", failure.worker_id, path)


@dataclass(frozen=True, slots=True)
class _ReportContent:
    """All that goes into a report."""

    failure: FailureDetails
    inside: dict[str, Any]
    stderr: str

    def report(self) -> dict[str, Any]:
        failure, reason = self.failure, self.failure.reason
        return {
            "status": reason.status.value,
            "cause": reason.cause.value,
            "text": reason.text,
            "pid": failure.pid,
            "started_at": failure.started_at,
            "exit": asdict(failure.exit) if failure.exit is not None else None,
            "history": list(failure.history),
            "machine": machine(),
            **self.inside,
            "stderr": self.stderr,
        }


def _inspect(failure: FailureDetails) -> dict[str, Any]:
    assert failure.pid is not None
    stacks = take_stacks(failure.pid, failure.stack_signals)
    return {"stacks": stacks.text, "stacks_by": stacks.by, "threads": threads(failure.pid)}
