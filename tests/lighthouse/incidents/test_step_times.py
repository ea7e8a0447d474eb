"""``StepTimes``, which records the time at which a job reached each training step."""

from __future__ import annotations

import pytest

from procguard.lighthouse.incidents.step_times import SAMPLES_MAX, StepTimes


def test_times_between_two_recorded_steps_are_interpolated() -> None:
    times = StepTimes()
    for step, seconds in [(10, 1.0), (12, 5.0), (13, 6.0)]:
        times.record(step, seconds)
    assert [times.seconds_at(step) for step in (0, 10, 11, 12, 13, 99)] == [1.0, 1.0, 3.0, 5.0, 6.0, 6.0]


def test_seconds_at_returns_zero_if_no_step_has_been_recorded() -> None:
    assert StepTimes().seconds_at(7) == 0.0


def test_the_step_times_of_a_long_run_are_stored_in_a_bounded_number_of_samples() -> None:
    times = StepTimes()
    steps = 50 * SAMPLES_MAX
    for step in range(steps):
        times.record(step, step * 2.0)
    assert len(times._steps) <= SAMPLES_MAX
    for step in (0, 1, 17, steps // 2, steps - 2, steps - 1):
        assert times.seconds_at(step) == pytest.approx(step * 2.0)


def test_a_rollback_discards_the_times_of_later_steps() -> None:
    times = StepTimes()
    for step in range(10):
        times.record(step, float(step))
    times.roll_back(4)
    times.record(5, 20.0)
    assert [times.seconds_at(step) for step in (3, 4, 5)] == [3.0, 4.0, 20.0]
    times.roll_back(0)
    assert times.seconds_at(5) == 0.0
