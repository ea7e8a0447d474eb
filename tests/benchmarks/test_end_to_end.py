"""A small run of the end-to-end goodput benchmark."""

from __future__ import annotations

import pytest

from tests.benchmarks.running import cases, report_of


@pytest.mark.chaos  # four processes that import torch
def test_a_small_run_reports_goodput_after_one_kill() -> None:
    pytest.importorskip("torch", reason="PyTorch is not installed: pip install 'procguard[torch]'")
    report = report_of("end_to_end", "--by=procguard", "--count=1", "--every=3", "--settings=default")
    assert cases(report) == {("goodput, procguard, default", 4, "%")}
    assert report["cases"][0]["min"] > 0
    assert [target["met"] for target in report["targets"]] == [True]
