"""The benchmarks' fault schedules and training metrics. The metrics are tested on synthetic logs.

A step is committed if it completed successfully. Goodput is the useful training work that a job did, as a
percentage of what it would have done without faults.
"""

from __future__ import annotations

from collections import Counter
from itertools import pairwise
from typing import Any

import pytest

from benchmarks.loops.failures import (
    KINDS,
    advances,
    failures,
    goodput,
    in_order,
    median_step_s,
    steps_lost,
)


def step(at: float, number: int, *, committed: bool = True) -> dict[str, Any]:
    return {"at": at, "event": "step", "step": number, "committed": committed}


def test_a_seeded_schedule_uses_all_fault_kinds_equally_and_never_hits_a_replica_twice_in_a_row() -> None:
    chosen = failures(seed=1, count=40, groups=4)
    assert Counter(failure.kind for failure in chosen) == dict.fromkeys(KINDS, 10)
    assert all(one.group != other.group for one, other in pairwise(chosen))
    assert {failure.group for failure in chosen} == {0, 1, 2, 3}
    assert failures(seed=1, count=7, groups=4) == chosen[:7]
    assert failures(seed=2, count=40, groups=4) != chosen


def test_only_the_first_commit_of_each_step_counts_as_job_progress() -> None:
    # One replica rolls back and repeats step 2
    one = [step(1.0, 1), step(2.1, 2), step(5.0, 2), step(6.0, 3)]
    two = [step(1.1, 1), step(2.0, 2), step(3.0, 2, committed=False), step(5.1, 2)]
    steps = in_order({(0, 0): one, (1, 0): two})
    assert [(each["at"], each["step"], each["group"]) for each in advances(steps)] == [
        (1.0, 1, 0),
        (2.0, 2, 1),
        (6.0, 3, 0),
    ]


def test_the_lost_step_count_includes_failed_attempts_and_steps_undone_by_a_rollback() -> None:
    uncommitted = [step(3.0, 2, committed=False), step(4.0, 2, committed=False)]
    assert (
        steps_lost(in_order({(0, 0): [step(1.0, 1), step(2.0, 2), *uncommitted], (1, 0): uncommitted[:1]}))
        == 2
    )
    repeated = [step(float(number), number) for number in (1, 2, 3, 4, 5)] + [step(6.0, 3), step(7.0, 4)]
    assert steps_lost(in_order({(0, 0): repeated})) == 3


def test_the_median_step_time_is_not_affected_by_one_long_stall() -> None:
    assert median_step_s([0.0, 1.0, 2.0, 3.0, 7.0, 8.0, 9.4]) == 1.0


@pytest.mark.parametrize(
    ("step_numbers", "replicas", "expected_percent"),
    [([1, 2, 3, 4], 4, 100), ([1, 2, 3, 4], 3, 75), ([1, 2, 1, 2], 4, 50), ([1], 2, 12.5), ([], 4, 0)],
)
def test_goodput_is_proportional_to_the_participating_replicas_and_excludes_repeated_steps(
    step_numbers, replicas, expected_percent
) -> None:
    steps = [step(at, number) | {"replicas": replicas} for at, number in enumerate(step_numbers, 1)]
    assert goodput(steps, start=0, end=4, step_s=1, groups=4) == expected_percent
