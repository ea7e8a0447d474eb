"""How the benchmark of all modes computes a pause from the times at which ranks begin their steps."""

from __future__ import annotations

import pytest

from benchmarks.one_world.faults import pause_s
from benchmarks.one_world.peers.jobs import DLROVER, NVRX, changed_lines
from benchmarks.one_world.peers.pauses import interval, targets
from benchmarks.one_world.trainer_job import ONE_WORLD, TORCHRUN, StepStart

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


def test_the_interval_of_a_ratio_has_the_spread_of_both_samples():
    # The standard error of this mean is 0.25, so the normal approximation gives 10 ± 0.49.
    samples = [9.0, 11.0] * 8
    assert interval(samples) == pytest.approx([9.51, 10.49], abs=0.02)
    assert interval(samples, samples) == pytest.approx([0.93, 1.07], abs=0.01)


def test_a_kill_is_compared_with_torchrun_and_with_the_faster_peer():
    found = targets({ONE_WORLD: [1, 3], TORCHRUN: [10], NVRX: [8], DLROVER: [5]})
    assert [(target.measured, target.met) for target in found] == [(0.2, True), (0.4, False)]


def test_only_new_and_replaced_statements_count_as_changed_lines():
    assert changed_lines(ONE_WORLD) == 4  # the import, `with`, `for` and `end_step`
