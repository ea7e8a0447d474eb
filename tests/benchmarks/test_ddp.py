"""A small run of the DDP step benchmark against PyTorch's DDP. It starts six processes that import torch."""

from __future__ import annotations

import pytest

from tests.benchmarks.running import cases, report_of

pytestmark = pytest.mark.chaos
pytest.importorskip("torch", reason="PyTorch is not installed: pip install 'procguard[torch]'")


def test_a_small_run_reports_step_time_and_memory() -> None:
    report = report_of("ddp", "--mib=4", "--turns=1", "--beside=torch")
    found = cases(report)
    for kind in ("torch", "procguard"):
        assert {(f"step, 4 MiB, {kind}", 2, "ms"), (f"memory, 4 MiB, {kind}", 2, "MiB RSS")} <= found
    assert report["targets"][0]["name"] == "median step time relative to DDP with 4 MiB of gradients"


def test_a_short_soak_reports_memory() -> None:
    report = report_of("ddp", "--mib=4", "--soak=40")
    assert cases(report) == {("memory, 40 steps of 4 MiB", 2, "MiB RSS")}
