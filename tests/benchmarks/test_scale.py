"""Smoke test of the benchmark of how the lighthouse (coordination server) scales with the replica count."""

from __future__ import annotations

import pytest

from tests.benchmarks.running import cases, report_of


@pytest.mark.release
def test_a_small_run_reports_cpu_memory_and_failure_notification_latency_for_each_job_size() -> None:
    report = report_of("scale", "--members=3", "--members=12", "--windows=1", "--window=0.2", "--deaths=2")
    assert cases(report) == {
        (name, members, unit)
        for name, unit in (
            ("10 Hz", "% of a core"),
            ("10 Hz", "MiB RSS"),
            ("obituary to notice", "ms"),
            ("lost connection to notice", "ms"),
        )
        for members in (3, 12)
    }
    samples = {(case["name"], case["members"]): case["n"] for case in report["cases"]}
    assert samples["obituary to notice", 3] == 2 * 2
    assert samples["obituary to notice", 12] == 2 * 9
    assert report["targets"] == []
