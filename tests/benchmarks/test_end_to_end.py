"""Smoke test of the end-to-end benchmark of goodput, the share of time that goes to useful training."""

from __future__ import annotations

import pytest

from tests.benchmarks.running import cases, report_of


@pytest.mark.release  # slow: starts four processes that import torch
def test_a_small_run_with_one_killed_replica_reports_positive_goodput_and_no_diverged_weights() -> None:
    pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
    report = report_of("end_to_end", "--by=procguard", "--count=1", "--every=3", "--settings=default")
    assert cases(report) == {("goodput, procguard, default", 4, "%")}
    assert report["cases"][0]["min"] > 0
    assert [target["met"] for target in report["targets"]] == [True]
