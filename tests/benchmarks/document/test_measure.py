"""Running benchmarks and saving their reports."""

from __future__ import annotations

import pytest

from benchmarks.document import measure
from benchmarks.document.suite import Benchmark

pytestmark = pytest.mark.slow


@pytest.mark.release
def test_a_saved_report_records_its_command_and_git_commit_and_is_kept_if_a_rerun_fails(
    tmp_path, monkeypatch
) -> None:
    monkeypatch.setattr(measure, "REPORTS", tmp_path)
    monkeypatch.setattr(measure, "CPU_SAMPLE_S", 0.01)
    assert measure.measure_all([Benchmark("state_check", 0, ("--mib=1 --checks=2",))]) == []
    (report,) = measure.saved()
    assert report["commands"] == ["python -m benchmarks.state_check --mib=1 --checks=2"]
    assert report["commit"] == measure.commit()
    assert {case["n"] for case in report["cases"]} == {2}

    assert measure.measure_all([Benchmark("state_check", 0, ("--invalid",))]) == ["state_check"]
    assert measure.saved() == [report]
