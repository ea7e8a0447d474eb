"""The job restart benchmark, with one trial."""

from __future__ import annotations

import pytest

from tests.benchmarks.running import cases, report_of


@pytest.mark.chaos
def test_job_restarts_and_imports_torch_after_a_node_is_killed() -> None:
    pytest.importorskip("torch", reason="PyTorch is not installed: pip install 'procguard[torch]'")
    report = report_of(
        "agent", "--trials=1", "--launcher=procguard-run", "--settings=tuned", "--fault=node killed"
    )
    name = "node killed, procguard-run, tuned"
    assert cases(report) == {(f"{name}: started", 2, "ms"), (f"{name}: first all-reduce", 2, "ms")}
    started, reduced = report["cases"]
    assert started["max"] < reduced["min"]
