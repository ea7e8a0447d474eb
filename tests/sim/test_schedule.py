"""The simulator's generator of fault schedules.

A schedule is derived from a seed, and lists the members (training processes) and faults of one run.
"""

from __future__ import annotations

import pytest

from stress.sim.schedule import Kind, schedule_of

SEEDS = range(1, 400)


def test_schedules_last_at_least_20_s_have_several_faults_and_together_cover_every_fault_kind() -> None:
    schedules = [schedule_of(seed) for seed in SEEDS]
    assert all(
        schedule.length_s >= 20.0 and len(schedule.faults) >= 3 - schedule.is_gentle for schedule in schedules
    )
    assert {fault.kind for schedule in schedules for fault in schedule.faults} == set(Kind)


def test_a_schedule_never_permanently_removes_so_many_members_that_no_quorum_can_form() -> None:
    for schedule in map(schedule_of, SEEDS):
        gone = sum(fault.kind is Kind.GONE for fault in schedule.faults)
        assert len(schedule.names) - gone >= max(2, schedule.min_replicas)


@pytest.mark.slow
def test_number_of_members_can_be_fixed_and_otherwise_ranges_from_2_to_more_than_32() -> None:
    assert {len(schedule_of(seed, 3, 3).names) for seed in SEEDS} == {3}
    sizes = {len(schedule_of(seed).names) for seed in range(1, 3000)}
    assert min(sizes) == 2
    assert max(sizes) > 32


def test_the_same_seed_gives_the_same_schedule() -> None:
    assert schedule_of(7) == schedule_of(7)
    assert schedule_of(7) != schedule_of(8)
