"""How the benchmark of all modes computes a pause from the times at which ranks begin their steps."""

from __future__ import annotations

import pytest

from benchmarks.one_world.faults import pause_s
from benchmarks.one_world.trainer_job import StepStart

# A step takes one second, an earlier fault delayed step 1, and the next fault is in step 4.
BEFORE = [(0, -60), (1, 1), (2, 2), (3, 3), (4, 4)]


@pytest.mark.parametrize(
    ("after", "expected_s"),
    [
        pytest.param([(5, 5), (6, 6)], 0, id="no delay"),
        pytest.param([(2, 14), (3, 15), (4, 16), (5, 17)], 12, id="a restart of 10 s repeats two steps"),
        pytest.param([(5, 5), (6, 26), (7, 27)], 20, id="a preempted job finishes its step first"),
        pytest.param([(5, 6), (0, 7), (6, 10), (6, 10.5), (7, 11)], 3, id="a heal is the longest stall"),
    ],
)
def test_the_pause_is_the_longest_delay_of_a_new_step_after_the_fault(after, expected_s):
    journal = [StepStart(step, 0, at) for step, at in BEFORE + after]
    assert pause_s(journal, fault_step=4) == expected_s
