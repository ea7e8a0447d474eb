"""Smoke test of the benchmark that measures how long a multi-node job takes to restart after a failure."""

from __future__ import annotations

import pytest

from tests.benchmarks.running import cases, report_of


@pytest.mark.release
def test_the_benchmark_reports_the_times_from_a_node_kill_to_worker_start_and_first_all_reduce() -> None:
    pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
    report = report_of(
        "agent", "--trials=1", "--launcher=procguard-run", "--settings=tuned", "--fault=node killed"
    )
    name = "node killed, procguard-run, tuned"
    assert cases(report) == {(f"{name}: started", 2, "ms"), (f"{name}: first all-reduce", 2, "ms")}
    started, reduced = report["cases"]
    assert started["max"] < reduced["min"]
