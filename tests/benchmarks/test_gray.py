"""Small runs of the gray failure benchmarks (faulty replicas that stay alive), without timing checks."""

from __future__ import annotations

import pytest

from tests.benchmarks.running import report_of

pytest.importorskip("torch", reason="PyTorch is not installed")
pytestmark = pytest.mark.chaos


@pytest.mark.parametrize(("backend", "ranks", "victim"), [("ring", 2, 0), ("gloo", 2, 3)])
def test_the_job_recovers_from_errors_and_nans_with_correct_weights(backend, ranks, victim):
    flags = f"--case=error --case=nan --no-torchft --backend={backend} --ranks={ranks} --victim={victim}"
    report = report_of("gray", *flags.split())
    assert not any(case["cut_off"] for case in report["cases"])
    assert all(target["met"] for target in report["targets"] if "trials" in target["name"])


def test_a_short_soak_run_quarantines_no_replica():
    report = report_of("gray_soak", "--seconds=5", "--replicas=3", "--per-core=1")
    assert all(target["met"] for target in report["targets"])
