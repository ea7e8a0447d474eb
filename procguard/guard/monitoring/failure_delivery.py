"""Passes worker failures to the recovery callback, and writes a diagnostic report for each.

Both run on background threads, so a slow recovery never blocks health monitoring. Failures that occur while
the callback is running are passed together in the next call. If one worker fails twice in that time, only its
later failure is delivered and reported. ``monitor`` sets the callback.

Stack traces and stderr are captured before the callback runs, because it kills or restarts the workers.
Writing the report is deferred briefly, so that it does not delay the restart.
"""

from __future__ import annotations

import logging
import threading
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass, replace
from typing import Any, TypeAlias

from procguard.guard.monitoring.reports import STDERR_BYTES_MAX, FailureReports, host_load_and_memory
from procguard.process.exits import Exit
from procguard.process.health.events import Failed
from procguard.process.health.stacks import take_stacks, threads
from procguard.system.threads import start_thread

_log = logging.getLogger(__name__)

STACKS_AT_ONCE_MAX = 8
WRITE_DELAY_S = 0.05
REPORTS_WAITING_MAX = 200
"""Bounds the queue of unwritten reports, in case the disk hangs. The oldest are dropped."""
JOIN_TIMEOUT_S = 1.0

StderrTail: TypeAlias = Callable[[str, int], str]


@dataclass(frozen=True, slots=True)
class FailureDetails:
    """One failure and the worker's state at that moment. Times are Unix seconds."""

    worker_id: str
    reason: Failed
    at: float
    pid: int | None
    started_at: float | None
    exit: Exit | None
    history: Sequence[dict[str, Any]]
    """The PID, start time and exit time of the worker's recent processes, oldest first."""
    stack_signals: Sequence[tuple[int, int]] = ()
    """A ``(pid, signal)`` pair for each process that dumps its stacks when it receives that signal."""
    status_text: str | None = None
    """The last status text that the worker sent to ``NOTIFY_SOCKET`` (``STATUS=...``)."""
    report: Mapping[str, Any] | None = None
    """The full failure report. Set only if ``FailureDelivery.with_reports`` is True."""

    @property
    def text(self) -> str:
        """The human-readable reason, including the worker's status text."""
        return f"{self.reason.text}; says: {self.status_text}" if self.status_text else self.reason.text


FailureDetailsCallback: TypeAlias = Callable[[list[FailureDetails]], object]


class FailureDelivery:
    """Writes one report per failure, and passes all pending failures to the callback in one call.

    Args:
        reports: Where to store the reports.
        stderr_tail: Returns the given number of bytes from the end of a worker's stderr, as text.
        still_failed: Returns False if the worker has been restarted since the failure. Such a failure still
            gets a report, but is not passed to the callback.
    """

    def __init__(
        self, reports: FailureReports, stderr_tail: StderrTail, still_failed: Callable[[FailureDetails], bool]
    ) -> None:
        self.callback: FailureDetailsCallback | None = None
        self.with_reports = False
        """Whether the callback also receives each failure's report."""
        self._reports = reports
        self._stderr_tail = stderr_tail
        self._still_failed = still_failed
        self._pending_failures: dict[str, FailureDetails] = {}
        self._unwritten: deque[_ReportContent] = deque(maxlen=REPORTS_WAITING_MAX)
        self._changed = threading.Condition()
        self._closed = False
        self._threads = [
            start_thread("procguard-failures", self._callback_loop),
            start_thread("procguard-reports", self._report_writer_loop),
        ]

    def deliver(self, failures: Sequence[FailureDetails]) -> None:
        """Queue failures for the callback, without blocking. Calls to the callback never overlap."""
        with self._changed:
            self._pending_failures.update((failure.worker_id, failure) for failure in failures)
            self._changed.notify_all()

    def close(self) -> None:
        """Stop delivering failures, and wait briefly for the background threads to finish.

        Safe to call from the callback.
        """
        with self._changed:
            self._closed = True
            self._changed.notify_all()
        for thread in self._threads:
            if thread is not threading.current_thread():
                thread.join(JOIN_TIMEOUT_S)

    def _callback_loop(self) -> None:
        while (failures := self._wait_for_failures()) is not None:
            try:
                contents = self._collect_diagnostics(failures)
                if self.with_reports:
                    failures = [replace(content.failure, report=content.report()) for content in contents]
                with self._changed:
                    self._unwritten.extend(contents)
                    self._changed.notify_all()
            except Exception:  # noqa: BLE001 - a missing report must not block recovery
                _log.exception(
                    "Could not create the failure report for %s",
                    ", ".join(failure.worker_id for failure in failures),
                )
            try:
                failed = [failure for failure in failures if self._still_failed(failure)]
                if failed and self.callback is not None:
                    self.callback(failed)
            except Exception:  # noqa: BLE001 - a callback error must not stop monitoring
                _log.exception("The failure callback raised an exception")

    def _wait_for_failures(self) -> list[FailureDetails] | None:
        with self._changed:
            self._changed.wait_for(lambda: self._pending_failures or self._closed)
            failures = list(self._pending_failures.values())
            self._pending_failures = {}
            return None if self._closed else failures

    def _collect_diagnostics(self, failures: list[FailureDetails]) -> list[_ReportContent]:
        hung = [failure for failure in failures if failure.reason.hung and failure.pid is not None]
        stacks: dict[str, dict[str, Any]] = {}
        if hung:
            with ThreadPoolExecutor(STACKS_AT_ONCE_MAX) as pool:
                seen = pool.map(_capture_stacks, hung)
                stacks = {failure.worker_id: observed for failure, observed in zip(hung, seen, strict=True)}
        return [
            _ReportContent(
                failure,
                stacks.get(failure.worker_id, {}),
                self._stderr_tail(failure.worker_id, STDERR_BYTES_MAX),
            )
            for failure in failures
        ]

    def _report_writer_loop(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._unwritten or self._closed)
                if self._unwritten and not self._closed:
                    self._changed.wait_for(lambda: self._closed, WRITE_DELAY_S)
                contents = list(self._unwritten)
                closed = self._closed
                self._unwritten.clear()
            for content in contents:
                self._write(content)
            if closed and not contents:
                return

    def _write(self, contents: _ReportContent) -> None:
        failure = contents.failure
        try:
            path = self._reports.add(failure.worker_id, failure.at, contents.report())
        except Exception:  # noqa: BLE001 - log the bug and write the next report
            _log.exception("Could not write the failure report for %s", failure.worker_id)
            return
        if path is not None:
            _log.info("Failure report for %s: %s", failure.worker_id, path)


@dataclass(frozen=True, slots=True)
class _ReportContent:
    failure: FailureDetails
    stacks: dict[str, Any]
    stderr: str

    def report(self) -> dict[str, Any]:
        failure = self.failure
        reason = self.failure.reason
        return {
            "status": reason.status.value,
            "cause": reason.cause.value,
            "text": reason.text,
            "pid": failure.pid,
            "started_at": failure.started_at,
            "exit": asdict(failure.exit) if failure.exit is not None else None,
            "history": list(failure.history),
            "machine": host_load_and_memory(),
            **self.stacks,
            "stderr": self.stderr,
        }


def _capture_stacks(failure: FailureDetails) -> dict[str, Any]:
    assert failure.pid is not None
    stacks = take_stacks(failure.pid, failure.stack_signals)
    return {"stacks": stacks.text, "stacks_by": stacks.by, "threads": threads(failure.pid)}
