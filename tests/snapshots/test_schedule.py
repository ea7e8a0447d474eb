"""When ``Schedule`` takes snapshots and checkpoints, and which buffers it may overwrite.

A snapshot is a copy of the training state in a memory buffer. A checkpoint is a snapshot that one replica,
the writer, saves to disk. The overhead budget is the fraction of training time that snapshots may take.
"""

from __future__ import annotations

from datetime import timedelta

import pytest
from hypothesis import given
from hypothesis import strategies as st

from procguard.snapshots.schedule import OVERHEAD, RETRY_S, Schedule

NEVER = timedelta(days=1)


def snapshot_steps(cost_s, step_s=1.0, steps=1000, copy_s=0.0, slowdown_s=0.0):
    """Simulate training with snapshots that take ``cost_s``. Return their steps and the total time."""
    schedule, now, taken = Schedule([0, 1], None, NEVER, 0.0), 0.0, []
    for step in range(1, steps + 1):
        now += step_s
        if schedule.decide(schedule.vote(step, now, is_writer=True)).copy_to is not None:
            schedule.record_snapshot_cost(cost_s, copy_s)
            now += cost_s + slowdown_s
            taken.append(step)
    return taken, now


def test_snapshot_is_taken_in_every_step_if_its_cost_is_within_the_overhead_budget():
    assert snapshot_steps(0.029)[0] == list(range(1, 1001))


@pytest.mark.parametrize("cost_s", [0.04, 0.5, 3.0])
def test_expensive_snapshots_use_between_half_and_all_of_the_overhead_budget(cost_s):
    taken, total_s = snapshot_steps(cost_s)
    # The first two snapshots are always taken, so they do not count toward the budget.
    assert OVERHEAD / 2 < (len(taken) - 2) * cost_s / total_s <= OVERHEAD


@pytest.mark.parametrize("slowdown_s", [0.05, 0.2, 0.8])
def test_a_background_copy_is_charged_what_it_adds_to_the_step_although_the_host_never_blocks(slowdown_s):
    taken, total_s = snapshot_steps(0.0, copy_s=0.9, slowdown_s=slowdown_s)
    # The first snapshots allocate the buffers and measure the cost.
    assert OVERHEAD / 2 < (len(taken) - 3) * slowdown_s / total_s <= OVERHEAD


def test_one_slow_snapshot_does_not_delay_the_next():
    schedule = Schedule([0, 1], None, NEVER, 0.0)
    for cost_s in (0.02, 0.02, 0.5):
        schedule.record_snapshot_cost(cost_s)
    assert not schedule.vote(1, 1.0, is_writer=True).skip_snapshot


def test_a_long_background_copy_that_slows_nothing_is_skipped_only_to_measure_a_step_without_it():
    taken, _ = snapshot_steps(0.0, copy_s=0.9)
    assert 940 < len(taken) < 1000
    assert all(step in taken or step + 1 in taken for step in range(1, 1000))


def test_a_replica_requests_an_overdue_checkpoint_only_once_it_becomes_the_writer():
    schedule = Schedule([0], 0, timedelta(seconds=10), 0.0)
    votes = [schedule.vote(step, float(step), is_writer=step >= 15) for step in (9, 10, 14, 15)]
    assert [vote.wants_checkpoint for vote in votes] == [False, False, False, True]


def test_a_failed_checkpoint_write_is_retried_before_the_next_checkpoint_is_due():
    schedule = Schedule([0], 0, NEVER, 0.0)
    schedule.write_failed(5.0)
    assert not schedule.vote(1, 6.0, is_writer=True).wants_checkpoint
    assert schedule.vote(2, 5.0 + RETRY_S, is_writer=True).wants_checkpoint


@given(st.integers(2, 3), st.lists(st.tuples(st.booleans(), st.booleans()), min_size=1, max_size=40))
def test_new_snapshot_never_overwrites_the_only_complete_snapshot_or_one_being_saved_to_disk(
    buffers, step_outcomes
):
    schedule = Schedule(list(range(buffers)), 1, 3, 0.0)
    complete, written, last = set(), None, None
    for step, (copy_failed, is_slow) in enumerate(step_outcomes, 1):
        if last is not None and not copy_failed:
            complete.add(last)
        if not is_slow or written not in complete:
            written = None
        vote = schedule.vote(step, float(step), is_writer=True)
        plan = schedule.decide(vote._replace(copy_failed=copy_failed, is_writing=written is not None))
        assert plan.copy_to not in (None, written)
        assert complete != {plan.copy_to}
        complete.discard(last := plan.copy_to)
        written = last if plan.write_checkpoint else written
