"""The benchmark that compares how fast ProcGuard and torchft recover from the failure of one replica.

Recovery times are computed from the event logs of the surviving replicas. A replica has recovered once it
commits (successfully completes) a training step without the failed replica.
"""

from __future__ import annotations

import pytest

from benchmarks.vs_torchft import METRICS, Outcome, outcome_of
from tests.benchmarks.running import cases, report_of

STEP = {"event": "step", "at": 9.9, "waited_at": 9.9, "committed": True, "replicas": 4}


def survivor(error_at: float, quorum_at: float, commit_at: float) -> list[dict]:
    """Return the event log of a replica that sees a step fail, joins a smaller quorum and commits again."""
    return [
        STEP,
        {**STEP, "at": error_at, "waited_at": error_at, "committed": False},
        {"event": "quorum", "at": quorum_at, "replicas": 3},
        {**STEP, "at": commit_at, "replicas": 3},
    ]


def test_the_recovery_time_of_a_fault_is_that_of_the_slowest_surviving_replica() -> None:
    """The time to the first error is that of the fastest replica.

    There is no recovery time if any surviving replica has not recovered.
    """
    fast, slow = survivor(10.003, 10.01, 10.07), survivor(10.005, 10.02, 10.09)
    assert outcome_of([fast, slow], 10.0) == pytest.approx(Outcome(3, 20, 90))
    assert outcome_of([fast, slow[:-1]], 10.0).recovered_ms is None


def test_a_committed_step_that_still_includes_the_failed_replica_does_not_count_as_recovery() -> None:
    events = [STEP, {**STEP, "at": 10.001}, {"event": "quorum", "at": 10.002, "replicas": 4}]
    assert outcome_of([events], 10.0) == Outcome(None, None, None)


@pytest.mark.release  # slow: the processes import torch, and torchft takes seconds to recover
@pytest.mark.py311("torchft")
def test_a_run_with_one_killed_replica_reports_recovery_times_for_both_procguard_and_torchft() -> None:
    report = report_of("vs_torchft", "--fault=kill", "--trials=1", "--settings=tuned")
    names = ("ProcGuard", "torchft")
    assert cases(report) == {
        (f"kill, {name}, tuned: {metric}", 4, "ms") for name in names for metric in METRICS
    }
    assert {case["n"] for case in report["cases"] if "first error" not in case["name"]} == {1}
