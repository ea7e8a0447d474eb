"""A short run of the soak benchmark."""

from __future__ import annotations

import pytest

from tests.benchmarks.running import cases, report_of


@pytest.mark.chaos
def test_a_short_soak_meets_its_targets() -> None:
    report = report_of("soak", "--seconds=1", "--members=2", "--per-core=1")
    assert cases(report) == {
        ("soak", 2, "replica-hours"),
        ("quorum of all, in the crowd", 2, "ms"),
    }
    assert all(target["met"] for target in report["targets"])
