"""A small run of the benchmark of HTTP commands and remote agents (launchers)."""

from __future__ import annotations

import pytest

from tests.benchmarks.running import cases, report_of


@pytest.mark.chaos
def test_a_small_run_reports_every_web_case() -> None:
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
