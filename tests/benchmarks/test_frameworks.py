"""Smoke test of the benchmark that times Lightning and Transformers steps with ProcGuard and with DDP."""

from __future__ import annotations

import pytest

from tests.benchmarks.running import cases, report_of

pytestmark = [
    pytest.mark.integration,
    pytest.mark.release,
]  # slow: starts four processes that import Lightning or Transformers


@pytest.mark.parametrize("framework", ["lightning", "transformers"])
def test_a_small_run_reports_step_times_for_both_procguard_and_ddp(framework: str) -> None:
    pytest.importorskip(framework, reason=f"not installed: pip install '.[{framework}]'")
    report = report_of("frameworks", "--mib=0.25", "--turns=1", f"--framework={framework}")
    assert cases(report) == {(f"{framework}, 0.25 MiB, {kind}", 2, "ms") for kind in ("ddp", "procguard")}
    assert [target["name"] for target in report["targets"]] == [
        f"mean {framework.title()} step time relative to DDP with 0.25 MiB of gradients"
    ]
