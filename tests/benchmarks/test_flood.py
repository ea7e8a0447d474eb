"""A small run of the benchmark that floods a lighthouse with malformed frames."""

from __future__ import annotations

import pytest

from tests.benchmarks.running import cases, report_of


@pytest.mark.chaos  # tests/fuzz/test_live.py already runs the same processes
def test_a_small_run_reports_the_accepted_rate_and_its_pass_threshold():
    report = report_of("flood", "--kills=1", "--members=2", "--rate=2000")
    assert {("the flood", 2, "frames/s"), ("crash, under the flood", 2, "ms")} <= cases(report)
    assert [target["target"] for target in report["targets"] if "frames" in target["name"]] == [1800]
