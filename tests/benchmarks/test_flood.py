"""Smoke test of the benchmark that floods the lighthouse (coordination server) with malformed messages."""

from __future__ import annotations

import pytest

from tests.benchmarks.running import cases, report_of


@pytest.mark.release
def test_a_small_run_reports_the_flood_rate_and_the_crash_detection_time_during_the_flood():
    """The reported pass threshold for the flood rate is 90% of the requested rate."""
    report = report_of("flood", "--kills=1", "--members=2", "--rate=2000")
    assert {("the flood", 2, "frames/s"), ("crash, under the flood", 2, "ms")} <= cases(report)
    assert [target["target"] for target in report["targets"] if "frames" in target["name"]] == [1800]
