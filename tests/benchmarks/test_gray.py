"""Smoke tests of the gray failure benchmarks, without timing checks.

In a gray failure, a replica is faulty but keeps sending heartbeats. A replica that is found to be faulty is
quarantined, which excludes it from training.
"""

from __future__ import annotations

import pytest

from tests.benchmarks.running import report_of

pytest.importorskip("torch", reason="PyTorch is not installed")
pytestmark = [pytest.mark.release, pytest.mark.alone]


@pytest.mark.parametrize(("backend", "ranks", "faulty_replica"), [("ring", 2, 0), ("gloo", 2, 3)])
def test_the_job_recovers_with_correct_weights_when_one_replica_reports_errors_or_produces_nans(
    backend, ranks, faulty_replica
):
    flags = (
        f"--case=error --case=nan --no-torchft --backend={backend} --ranks={ranks} --victim={faulty_replica}"
    )
    report = report_of("gray", *flags.split())
    assert not any(case["cut_off"] for case in report["cases"])
    assert all(target["met"] for target in report["targets"] if "trials" in target["name"])


def test_a_short_run_under_cpu_load_without_faults_quarantines_no_replica():
    report = report_of("gray_soak", "--seconds=5", "--replicas=3", "--per-core=1")
    assert all(target["met"] for target in report["targets"])
