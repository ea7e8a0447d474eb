"""``FailureDelivery`` passes worker failures to the failure callback and writes a report for each failure.

A failure is stale if its worker has been restarted since.
"""

from __future__ import annotations

import threading
from pathlib import Path
from typing import Any

import pytest

from procguard.guard.monitoring import failure_delivery as module
from procguard.guard.monitoring.failure_delivery import FailureDelivery, FailureDetails
from procguard.guard.monitoring.reports import FailureReports
from procguard.process.health.events import Cause, Failed, HealthStatus
from tests.harness.waiting import DEADLINE_S, until


def failure(worker_id: str, at: float = 1.0) -> FailureDetails:
    reason = Failed(HealthStatus.DEAD, Cause.DIED, "exit code 3")
    return FailureDetails(worker_id, reason, at, pid=None, started_at=0.5, exit=None, history=[])


def never_stale(_: FailureDetails) -> bool:
    return True


def test_stale_failure_gets_a_report_but_no_callback() -> None:
    got: list[list[FailureDetails]] = []
    reports = FailureReports(None)
    delivery = FailureDelivery(reports, lambda *_: "", lambda each: each.worker_id == "b")
    delivery.callback = got.append
    delivery.deliver([failure("a"), failure("b")])
    until(lambda: reports.newest("a") and reports.newest("b"))
    assert got == [[failure("b")]]
    delivery.deliver([failure("a")])
    delivery.deliver([failure("c")])
    until(lambda: reports.newest("c"))
    assert got == [[failure("b")]]
    delivery.close()


def test_report_is_written_after_the_callback_but_contains_the_stderr_from_before_it() -> None:
    """The callback may restart the worker, and the report must not show the new process's stderr."""
    reports, seen = FailureReports(None), []
    stderr = ["of the old process"]

    def recover(failures: list[FailureDetails]) -> None:
        seen.append((failures, reports.newest("a")))
        stderr[0] = "of the new process"

    delivery = FailureDelivery(reports, lambda _, bytes_max: stderr[0][:bytes_max], never_stale)
    delivery.callback = recover
    delivery.deliver([failure("a"), failure("b")])
    until(lambda: reports.newest("a") and reports.newest("b"))
    assert seen == [([failure("a"), failure("b")], None)]
    assert (reports.newest("a") or {})["stderr"] == "of the old process"
    delivery.close()


def test_close_writes_pending_reports(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "WRITE_DELAY_S", DEADLINE_S)
    reports, called = FailureReports(tmp_path), threading.Event()
    delivery = FailureDelivery(reports, lambda *_: "", never_stale)
    delivery.callback = lambda _: called.set()
    delivery.deliver([failure("a")])
    assert called.wait(DEADLINE_S)
    assert reports.newest("a") is None
    delivery.close()
    assert reports.newest("a") is not None


def test_error_while_reading_stderr_is_logged_and_the_callback_still_runs(
    caplog: pytest.LogCaptureFixture,
) -> None:
    def failing_stderr_tail(*_: object) -> str:
        raise RuntimeError("injected error")

    got: list[list[FailureDetails]] = []
    delivery = FailureDelivery(FailureReports(None), failing_stderr_tail, never_stale)
    delivery.callback = got.append
    delivery.deliver([failure("a")])
    until(lambda: got == [[failure("a")]])
    assert "failure report for a" in caplog.text
    delivery.close()


def test_error_in_one_report_does_not_prevent_the_next_report(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    reports = FailureReports(None)
    add = reports.add

    def failing_add(worker_id: str, at: float, report: dict[str, Any]) -> Path | None:
        if worker_id == "a":
            raise RuntimeError("injected error")
        return add(worker_id, at, report)

    monkeypatch.setattr(reports, "add", failing_add)
    delivery = FailureDelivery(reports, lambda *_: "", never_stale)
    delivery.deliver([failure("a"), failure("b")])
    until(lambda: reports.newest("b"))
    assert "failure report for a" in caplog.text
    delivery.close()


def test_no_callback_starts_after_close() -> None:
    delivery = FailureDelivery(FailureReports(None), lambda *_: "", never_stale)
    got: list[list[FailureDetails]] = []
    delivery.callback = got.append
    delivery.close()
    delivery.deliver([failure("a")])
    assert not [each for each in delivery._threads if each.is_alive()]
    assert got == []


def test_calling_close_from_the_failure_callback_does_not_deadlock() -> None:
    delivery = FailureDelivery(FailureReports(None), lambda *_: "", never_stale)
    delivery.callback = lambda _: delivery.close()
    delivery.deliver([failure("a")])
    until(lambda: not [each for each in delivery._threads if each.is_alive()])
