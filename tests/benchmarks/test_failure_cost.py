"""``benchmarks.failure_cost`` uses a job's commits to compute the time and steps that a fault costs."""

from __future__ import annotations

from benchmarks import failure_cost
from benchmarks.readme_job import instrumented


def commits(*entries):
    return [
        {"at": at, "step": step, "replica": replica} for at, step, replicas in entries for replica in replicas
    ]


def test_a_fault_without_a_rollback_costs_the_longest_gap_between_commits_and_no_steps():
    both, survivor = (0, 1), (0,)
    journal = commits((0, 1, both), (9, 2, both), (10, 3, survivor), (13, 4, both), (14, 5, both))
    assert failure_cost.cost_of(journal, fault_at=9.5) == (3, 0)


def test_steps_that_are_committed_again_count_as_lost():
    journal = commits(*[(at, step, (0, 1)) for at, step in ((0, 7), (1, 8), (2, 9), (8, 8), (9, 9))])
    assert failure_cost.cost_of(journal, fault_at=2.5) == (6, 2)


def test_the_readme_script_can_be_instrumented():
    """The benchmark inserts commit logging into the README's training script, which must still compile."""
    script = instrumented(failure_cost.OPTIMIZER_STEP, epochs=3)
    compile(script, "train.py", "exec")
    assert "loader.epochs(3)" in script and 'log("commit"' in script
