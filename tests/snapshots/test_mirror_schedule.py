"""Which snapshots are mirrored, where to, and what that costs. A mirror is a copy on another node."""

from __future__ import annotations

import random
from datetime import timedelta
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from procguard.snapshots.mirrors.schedule import RETRY_S, Pace, targets
from procguard.snapshots.schedule import Schedule, Vote

NEVER = timedelta(days=1)


@pytest.mark.parametrize("hosts", ["ab", "abc", "aa", "aabb", "abab", "abacb", "abcdefg"])
def test_each_node_holds_one_mirror_of_another_node_on_another_host_if_possible(hosts):
    found = targets(hosts)
    assert sorted(found) == list(range(len(hosts)))
    for node, target in enumerate(found):
        assert node != target and (hosts[node] != hosts[target] or len(set(hosts)) == 1)


def simulate(copy_s, slowdown, noise=0.0, steps=3000):
    """Train with steps of 1 s, which ``slowdown`` stretches during a copy.

    Return the mirrored steps, and the time relative to training without mirrors.
    """
    pace, jitter, now, plain_s, ends_at, mirrored = Pace(), random.Random(0), 0.0, 0.0, None, []
    for step in range(steps):
        step_s = 1 + jitter.uniform(-noise, noise)
        plain_s += step_s
        now += step_s + (0 if ends_at is None else slowdown * min(1, ends_at - now))
        pace.step_ended(now)
        if ends_at is not None and ends_at > now:
            continue
        is_allowed = pace.allows_copy(now, copy_s)
        if ends_at is not None:
            pace.copy_ended(copy_s)
        ends_at = now + copy_s if is_allowed else None
        if is_allowed:
            pace.copy_began(now)
            mirrored.append(step)
    return mirrored, now / plain_s


def test_a_short_copy_is_made_in_every_step():
    assert simulate(0.01, 1.0, noise=0.3)[0] == list(range(3000))


def test_a_harmless_copy_that_fits_into_a_step_never_skips_two_steps():
    mirrored, _ = simulate(0.8, 0.0, noise=0.01)
    assert max(later - step for step, later in pairwise(mirrored)) == 2
    assert len(mirrored) > 2800


@pytest.mark.parametrize("noise", [0.0, 0.05])
@pytest.mark.parametrize(("copy_s", "slowdown"), [(5, 0.05), (5, 0.2), (5, 1.0), (0.5, 0.5)])
def test_copies_that_compete_with_training_slow_it_by_one_to_three_percent(copy_s, slowdown, noise):
    assert 1.01 < simulate(copy_s, slowdown, noise)[1] <= 1.03


def test_a_failed_copy_is_retried_later():
    pace = Pace()
    pace.copy_began(0.0)
    pace.copy_failed(1.0)
    assert not pace.allows_copy(2.0, 0.0) and pace.allows_copy(1.0 + RETRY_S, 0.0)


@given(st.integers(2, 3), st.lists(st.tuples(*[st.booleans()] * 5), max_size=60))
def test_the_newest_mirrored_snapshot_and_the_one_being_mirrored_are_never_overwritten(buffers, outcomes):
    schedule = Schedule(list(range(buffers)), 1, 4, 0.0, spare=3)
    mirrored = sending = written = None
    for step, (is_slow, failed, skips, copy_failed, is_disk_slow) in enumerate(outcomes, 1):
        vote = schedule.vote(step, float(step), is_writer=True)._replace(
            needs_mirror=True,
            is_mirroring=is_slow and sending is not None,
            mirror_failed=failed and sending is not None,
            skip_mirror=skips,
            copy_failed=copy_failed,
            is_writing=is_disk_slow and written is not None,
        )
        if vote.abandons_mirror:
            sending = None
        elif sending is not None and not is_slow:
            mirrored, sending = sending, None
        plan = schedule.decide(vote)
        assert plan.copy_to is None or plan.copy_to not in (mirrored, sending)
        assert plan.copy_to is not None or vote.is_writing  # a slow mirror does not delay local snapshots
        assert not (plan.mirror and sending is not None)
        sending = plan.copy_to if plan.mirror else sending
        written = plan.copy_to if plan.write_checkpoint else written


@pytest.mark.parametrize("steps", [1, 2, 3, 6])
@pytest.mark.parametrize("shortage", ["lacks_memory", "mirror_lacks_memory"])
def test_when_memory_is_short_the_mirrors_are_dropped_and_all_local_buffers_are_kept(steps, shortage):
    schedule = Schedule([0, 1], 1, NEVER, 0.0, spare=2)
    for _ in range(steps):
        assert schedule.decide(Vote(needs_mirror=True)).mirror
    assert schedule.decide(Vote(needs_mirror=True, **{shortage: True})).drop_mirrors
    later = [schedule.decide(Vote(needs_mirror=True)) for _ in range(4)]
    assert len({plan.copy_to for plan in later}) == len(schedule.buffers) == 2
    assert not any(plan.mirror for plan in later)
