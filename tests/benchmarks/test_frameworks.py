"""A step of Lightning's and Transformers' Trainer beside their own DDP, in small."""

from __future__ import annotations

import pytest

from tests.benchmarks.running import cases, report_of

pytestmark = pytest.mark.chaos  # four processes that import a framework


@pytest.mark.parametrize("framework", ["lightning", "transformers"])
def test_a_small_model(framework: str) -> None:
    pytest.importorskip(framework, reason=f"not installed: pip install 'procguard[{framework}]'")
    report = report_of("frameworks", "--mib=0.25", "--turns=1", f"--framework={framework}")
    assert cases(report) == {(f"{framework}, 0.25 MiB, {kind}", 2, "ms") for kind in ("ddp", "procguard")}
    assert [target["name"] for target in report["targets"]] == [f"{framework}, 0.25 MiB: step over DDP's"]
