"""Smoke test of the benchmark that kills one node of a torchrun job and times the recovery."""

from __future__ import annotations

import pytest

from tests.benchmarks.running import cases, report_of


@pytest.mark.release  # slow: every process of this benchmark imports torch
def test_a_small_run_reports_the_times_from_a_node_kill_to_its_detection_and_to_the_next_rendezvous() -> None:
    pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
    report = report_of("torchrun", "--rounds=1")
    assert cases(report) == {("SIGKILL: told", 2, "ms"), ("SIGKILL: formed", 2, "ms")}
