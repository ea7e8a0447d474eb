"""Smoke tests of the benchmark that measures the time that fault tolerance adds to each training step."""

from __future__ import annotations

import pytest

from benchmarks.managers import PROCGUARD, TORCHFT, TORCHFT_ON_PROCGUARD
from benchmarks.step import NO_COLLECTIVE
from tests.benchmarks.running import cases, report_of


@pytest.mark.release
def test_a_small_run_reports_procguard_step_times_with_and_without_a_collective() -> None:
    pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
    report = report_of("step", "--steps=5", "--members=2", "--alone")
    assert cases(report) == {(f"step, {kind}", 2, "ms") for kind in (PROCGUARD, NO_COLLECTIVE)}


@pytest.mark.release  # slow: starts four processes that import torch
@pytest.mark.py311("torchft")
def test_a_small_run_reports_step_times_for_both_procguard_and_torchft() -> None:
    report = report_of("step", "--steps=5", "--members=2")
    kinds = (PROCGUARD, NO_COLLECTIVE, TORCHFT, TORCHFT_ON_PROCGUARD)
    assert cases(report) == {(f"step, {kind}", 2, "ms") for kind in kinds}
    assert [target["name"] for target in report["targets"]] == [
        "median coordination time per step relative to torchft with a quorum of 2"
    ]
