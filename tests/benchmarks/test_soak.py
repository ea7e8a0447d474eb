"""Smoke test of the benchmark that runs healthy replicas under CPU load and counts false failure reports."""

from __future__ import annotations

import pytest

from tests.benchmarks.running import cases, report_of


@pytest.mark.alone
@pytest.mark.release
def test_a_short_run_under_cpu_load_reports_no_healthy_replica_as_failed() -> None:
    report = report_of("soak", "--seconds=1", "--members=2", "--per-core=1")
    assert cases(report) == {
        ("soak", 2, "replica-hours"),
        ("quorum of all, in the crowd", 2, "ms"),
    }
    assert all(target["met"] for target in report["targets"])
