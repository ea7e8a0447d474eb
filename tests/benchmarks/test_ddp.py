"""Smoke tests of the benchmark that compares ProcGuard's DDP wrapper with PyTorch's DDP."""

from __future__ import annotations

import pytest

from tests.benchmarks.running import cases, report_of

pytestmark = pytest.mark.release
pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")


def test_a_small_run_reports_step_time_and_memory_for_both_ddp_implementations() -> None:
    report = report_of("ddp", "--mib=4", "--turns=1", "--beside=torch")
    found = cases(report)
    for kind in ("torch", "procguard"):
        assert {(f"step, 4 MiB, {kind}", 2, "ms"), (f"memory, 4 MiB, {kind}", 2, "MiB RSS")} <= found
    assert report["targets"][0]["name"] == "median step time relative to DDP with 4 MiB of gradients"


def test_a_40_step_run_in_soak_mode_reports_only_memory_usage() -> None:
    report = report_of("ddp", "--mib=4", "--soak=40")
    assert cases(report) == {("memory, 40 steps of 4 MiB", 2, "MiB RSS")}
