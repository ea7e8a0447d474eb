"""Helpers of the benchmark that measures the training time and steps that are lost to a fault.

The cost is computed from a log of commits. A commit is a training step that completed successfully.
"""

from __future__ import annotations

from benchmarks import failure_cost
from benchmarks.quickstart_job import instrumented


def commits(*entries):
    return [
        {"at": at, "step": step, "replica": replica} for at, step, replicas in entries for replica in replicas
    ]


def test_without_a_rollback_the_lost_time_is_the_longest_commit_gap_after_the_fault():
    """No steps count as lost."""
    both, survivor = (0, 1), (0,)
    journal = commits((0, 1, both), (9, 2, both), (10, 3, survivor), (13, 4, both), (14, 5, both))
    assert failure_cost.cost_of(journal, fault_at=9.5) == (3, 0)


def test_steps_that_are_repeated_after_a_rollback_count_as_lost():
    journal = commits(*[(at, step, (0, 1)) for at, step in ((0, 7), (1, 8), (2, 9), (8, 8), (9, 9))])
    assert failure_cost.cost_of(journal, fault_at=2.5) == (6, 2)


def test_the_quickstart_script_still_compiles_after_the_benchmark_adds_commit_logging():
    script = instrumented(failure_cost.OPTIMIZER_STEP, epochs=3)
    compile(script, "train.py", "exec")
    assert "loader.epochs(3)" in script and 'log("commit"' in script
