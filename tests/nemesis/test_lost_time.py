"""The lost time that nemesis measures from commit times."""

from __future__ import annotations

import pytest

from stress.nemesis import lost_time
from stress.nemesis.record import Event


def test_a_pause_and_repeated_steps_are_lost():
    before = [Event("commit", step, 0, 0, 1, step) for step in range(1, 11)]
    after = [Event("commit", 21 + nth, 0, 0, 2, step) for nth, step in enumerate(range(8, 20))]
    assert (lost_time.measure(before), lost_time.measure(before + after)) == (0, 10 + 3)


@pytest.mark.parametrize(("reported_s", "count"), [(9.1, 0), (10.9, 0), (8.9, 1), (11.1, 1), (None, 1)])
def test_the_report_must_be_within_ten_percent(reported_s, count):
    assert len(lost_time.violations(reported_s, 10.0)) == count


def test_a_heal_that_is_shorter_than_a_step_is_lost():
    alone = [Event("commit", step, 0, 0, 1, step) for step in range(1, 6)]
    both = [Event("commit", step + 0.5, each, 0, each + 1, step) for step in range(6, 9) for each in range(2)]
    assert lost_time.measure(alone + both) == 0.5
