"""A small run of the benchmark of the state check, which detects replicas whose state has diverged."""

from __future__ import annotations

import pytest

from tests.benchmarks.running import cases, report_of

pytestmark = pytest.mark.slow


def test_a_small_run_reports_the_duration_of_the_state_check_and_of_a_baseline() -> None:
    report = report_of("state_check", "--mib=4", "--checks=2")
    assert cases(report) == {("floor: add it up", 1, "ms"), ("state check", 1, "ms")}
