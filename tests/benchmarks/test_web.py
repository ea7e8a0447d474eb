"""Smoke test of the benchmark of the HTTP server in ProcGuard's process supervisor."""

from __future__ import annotations

import pytest

from tests.benchmarks.running import cases, report_of


@pytest.mark.release
def test_a_small_run_reports_command_latency_failure_detection_time_and_cpu_and_memory_usage() -> None:
    report = report_of("web", "--commands=2", "--kills=2", "--launchers=3", "--window=0.1")
    assert cases(report) == {
        ("floor: a request", 1, "ms"),
        ("kill to signalled", 1, "ms"),
        ("stop to signalled", 1, "ms"),
        ("death noticed, 0 visitors", 20, "ms"),
        ("death noticed, 4 visitors", 20, "ms"),
        ("launchers", 3, "% of a core"),
        ("launchers, one open page", 3, "% of a core"),
        ("launchers", 3, "MiB RSS"),
    }
    assert len(report["targets"]) == 3
