"""Hang detection, tested in virtual time.

``Watchdog`` measures the idle time, which is the time since any rank last made progress. It has a deadline
only while it is armed (enabled). A rank can pause the watchdog, or report that it is waiting for peers.
``StepTimeEstimator`` learns a hang timeout from observed step times.
"""

from __future__ import annotations

import pytest

from procguard.system.progress import Signal, StepTimeEstimator, Watchdog


def armed_watchdog(*states):
    """An armed watchdog whose ranks entered these states at time 0."""
    watchdog = Watchdog(0.0)
    watchdog.step(Signal.ARM, 0.0)
    for rank, state in enumerate(states):
        watchdog.step(state, 0.0, rank)
    return watchdog


def test_progress_resets_the_idle_time_but_does_not_arm_the_watchdog():
    watchdog = Watchdog(0.0)
    watchdog.step(Signal.PROGRESS, 5.0)
    assert (watchdog.idle_s(7.0), watchdog.deadline(10.0)) == (2.0, None)
    watchdog.step(Signal.ARM, 8.0)
    watchdog.step(Signal.PROGRESS, 9.0)
    assert watchdog.deadline(10.0) == 19.0
    watchdog.step(Signal.DISARM, 9.0)
    assert watchdog.deadline(10.0) is None


@pytest.mark.parametrize(
    ("states", "idle_s"),
    [
        ((Signal.PAUSE, Signal.RESUME), 0.0),
        ((Signal.WAIT, Signal.WAIT), 0.0),
        ((Signal.WAIT, Signal.LEAVE), 0.0),
        ((Signal.WAIT, Signal.RESUME), 100.0),
        ((), 100.0),
    ],
)
def test_idle_time_accumulates_unless_a_rank_pauses_the_watchdog_or_all_ranks_wait_for_peers(states, idle_s):
    assert armed_watchdog(*states).idle_s(100.0) == idle_s


@pytest.mark.parametrize(
    ("other_rank_state", "idle_s"), [(Signal.WAIT, 1.0), (Signal.PAUSE, 0.0), (Signal.RESUME, 51.0)]
)
def test_rank_that_stops_waiting_resets_the_idle_time_only_if_the_watchdog_was_suspended(
    other_rank_state, idle_s
):
    """The watchdog is suspended while any rank has paused it or while all ranks are waiting for peers."""
    watchdog = armed_watchdog(Signal.WAIT, other_rank_state)
    watchdog.step(Signal.RESUME, 50.0, 0)
    assert watchdog.idle_s(51.0) == idle_s


def test_rank_that_reports_waiting_again_does_not_reset_the_time_spent_waiting_for_peers():
    watchdog = armed_watchdog(Signal.WAIT)
    watchdog.step(Signal.WAIT, 9.0, 0)
    assert watchdog.waited_s(10.0) == 10.0


def test_time_passed_to_skip_counts_as_neither_idle_time_nor_waiting_time():
    """The watchdog's own process calls ``skip`` to exclude a period in which it was not running."""
    computing, waiting = armed_watchdog(Signal.RESUME), armed_watchdog(Signal.WAIT)
    for watchdog in computing, waiting:
        watchdog.skip(100.0, 103.0)
    assert (computing.idle_s(104.0), waiting.waited_s(104.0)) == (4.0, 4.0)


def estimator_after(*runs):
    """Return an estimator that has observed each ``(step count, step time)`` pair in turn."""
    pace = StepTimeEstimator()
    for count, each_s in runs:
        for _ in range(count):
            pace.observe(each_s, 1)
    return pace


def test_the_learned_timeout_is_ten_times_the_step_time_but_at_least_the_given_minimum():
    assert estimator_after((3, 2.0)).timeout_s(15.0) == 20.0
    assert estimator_after((100, 0.1)).timeout_s(15.0) == 15.0


def test_long_step_raises_the_learned_timeout_only_if_it_recurs():
    period = (50, 1.0), (1, 40.0)
    assert estimator_after(*period, (10, 1.0)).timeout_s(15.0) == 15.0
    assert estimator_after(*period * 2, (200, 1.0)).timeout_s(15.0) == 80.0
    assert estimator_after(*period * 100, (200, 1.0)).timeout_s(15.0) == 80.0
    assert estimator_after(*period * 2, (300, 1.0)).timeout_s(15.0) == 15.0


def test_slow_warmup_steps_do_not_raise_the_learned_timeout():
    pace = estimator_after((50, 1.0))
    for _ in range(3):
        pace.observe(50.0, 1, is_warmup=True)
    assert (pace.timeout_s(15.0), pace.longest_s) == (15.0, 1.0)
