"""``recovery_plan()``, which each replica calls on a quorum to compute which replicas heal and from where.

To heal is to load the state of an up-to-date replica, which is called the source. A contributor is a replica
whose gradients count in the step. The initial sync copies one replica's state to all others at step 0.
"""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from procguard.client.step.heal_plan import DESTINATIONS_MAX, RecoveryPlan, recovery_plan
from procguard.wire.messages import BROKEN_QUORUM_MULTIPLIER, Participant, Quorum, QuorumId
from tests.client.fakes import participant, quorum

State = tuple[int, int]


def quorum_of(*states: State, failures: tuple[int, ...] = ()) -> Quorum:
    """Return a quorum of replicas a, b, c, ... with these (step, quorum ID of the last commit) pairs."""
    failures = failures or (0,) * len(states)
    members = [
        participant(chr(ord("a") + at), at + 1, step=step, committed_in=committed_in, commit_failures=failed)
        for at, ((step, committed_in), failed) in enumerate(zip(states, failures, strict=True))
    ]
    return quorum(1, *members)


def plans(formed: Quorum, init_sync: bool = True, group_rank: int = 0) -> list[RecoveryPlan]:
    return [recovery_plan(formed, p.replica_id, group_rank, init_sync) for p in formed.participants]


@pytest.mark.parametrize(
    ("input_quorum", "init_sync", "contributors", "sources"),
    [
        pytest.param(quorum_of((5, 9)), True, (0,), [None], id="alone"),
        pytest.param(quorum_of((5, 9), (5, 9)), True, (0, 1), [None, None], id="all alike"),
        pytest.param(quorum_of((5, 9), (4, 8)), True, (0,), [None, 0], id="one behind"),
        pytest.param(quorum_of((0, 0), (4, 8)), True, (1,), [1, None], id="a newcomer before the others"),
        pytest.param(quorum_of((5, 8), (5, 9)), True, (1,), [1, None], id="same step, another quorum"),
        pytest.param(quorum_of((4, 9), (5, 8)), True, (1,), [1, None], id="the step goes first"),
        pytest.param(
            quorum_of((5, 9), (5, 9), (0, 0), (0, 0)), True, (0, 1), [None, None, 0, 1], id="spread"
        ),
        pytest.param(quorum_of((0, 0), (0, 0)), True, (0,), [None, 0], id="the beginning"),
        pytest.param(
            quorum_of((0, 0), (0, 0)), False, (0, 1), [None, None], id="the beginning, each on its own"
        ),
        pytest.param(quorum_of((0, 0), (1, 3)), False, (1,), [1, None], id="a newcomer heals all the same"),
    ],
)
def test_up_to_date_replicas_contribute_and_each_lagging_replica_gets_one_of_them_as_its_source(
    input_quorum: Quorum, init_sync: bool, contributors: tuple[int, ...], sources: list[int | None]
) -> None:
    """A replica is up to date if it has the highest step and, on a tie, committed in the latest quorum."""
    found = plans(input_quorum, init_sync)
    assert [plan.contributors for plan in found] == [contributors] * len(found)
    assert [plan.source for plan in found] == sources
    assert [plan.replica_rank for plan in found] == list(range(len(found)))
    assert {plan.replica_world_size for plan in found} == {len(found)}


def test_the_initial_sync_is_planned_only_if_it_is_enabled_and_all_replicas_are_at_step_0() -> None:
    assert all(plan.is_initial_sync for plan in plans(quorum_of((0, 0), (0, 0))))
    assert not any(plan.is_initial_sync for plan in plans(quorum_of((0, 0), (0, 0)), init_sync=False))
    assert not any(plan.is_initial_sync for plan in plans(quorum_of((0, 0), (1, 1))))


def test_a_lagging_replica_tries_a_different_source_after_each_of_its_failed_steps() -> None:
    states = ((5, 9), (5, 9), (5, 9), (0, 0))
    asked = [plans(quorum_of(*states, failures=(0, 0, 0, failed)))[3].source for failed in range(4)]
    assert asked == [0, 1, 2, 0]


def test_the_ranks_of_a_lagging_multi_rank_replica_are_spread_over_different_sources() -> None:
    states = ((5, 9), (5, 9), (0, 0))
    assert [plans(quorum_of(*states), group_rank=rank)[2].source for rank in range(3)] == [0, 1, 0]


def test_recovery_plan_raises_key_error_for_a_replica_that_is_not_in_the_quorum() -> None:
    with pytest.raises(KeyError):
        recovery_plan(quorum_of((0, 0)), "z", 0, True)


def members() -> st.SearchStrategy[list[Participant]]:
    return st.lists(
        st.builds(
            lambda name, step, committed_in, failures: participant(
                name, step=step, committed_in=committed_in, commit_failures=failures
            ),
            st.text("abcdefgh", min_size=1, max_size=2),
            st.integers(0, 3),
            st.integers(0, 3),
            st.integers(0, 5),
        ),
        min_size=1,
        max_size=9,
        unique_by=lambda member: member.replica_id,
    )


@given(members(), st.booleans(), st.integers(0, 3))
def test_all_replicas_of_a_random_quorum_agree_on_the_step_the_contributors_and_the_heal_sources(
    quorum_members: list[Participant], init_sync: bool, group_rank: int
) -> None:
    formed = quorum(1, *quorum_members)
    all_plans = plans(formed, init_sync, group_rank)
    newest = max((p.step, p.committed_in) for p in formed.participants)
    shared = {
        (p.step, p.up_to_date, p.contributors, p.is_initial_sync, p.replica_world_size) for p in all_plans
    }
    assert len(shared) == 1
    first = all_plans[0]
    assert first.step == newest[0]
    assert first.contributors, "somebody has the right state"
    assert set(first.contributors) <= set(first.up_to_date)
    assert first.is_initial_sync or first.contributors == first.up_to_date
    for rank, plan in enumerate(all_plans):
        member = formed.participants[rank]
        assert ((member.step, member.committed_in) == newest) == (rank in first.up_to_date)
        assert plan.is_behind == (rank not in first.contributors), "who does not contribute heals"
        if plan.source is not None:
            assert plan.source in first.contributors
            assert rank in all_plans[plan.source].destinations, "and its source knows"
        for healer in plan.destinations:
            assert all_plans[healer].source == rank


def in_groups(formed: Quorum, quorum_id: QuorumId) -> Quorum:
    """Return the quorum with this ID and eight ranks per replica."""
    groups = tuple([participant._replace(world_size=8) for participant in formed.participants])
    return formed._replace(quorum_id=quorum_id, participants=groups)


def test_the_limit_on_concurrent_heals_per_source_applies_only_to_multi_rank_replicas() -> None:
    """Replicas above the limit heal in a later step.

    A failed step lowers the limit, but a quorum that is invalidated before its step begins does not.
    """
    states = [(0, 0)] * 80
    assert plans(quorum_of(*states))[0].waiting == ()
    crowd = in_groups(quorum_of(*states), QuorumId(1, 1))
    assert {len(plan.waiting) for plan in plans(crowd)} == {80 - 1 - DESTINATIONS_MAX}
    few = in_groups(quorum_of(*states[:40], failures=(BROKEN_QUORUM_MULTIPLIER,) * 40), QuorumId(1, 1))
    assert plans(few)[0].waiting == ()


def test_200_multi_rank_replicas_all_heal_within_20_steps_if_a_source_serves_only_four_per_step() -> None:
    """A replica heals only if all its ranks are served in the same step.

    As a worst case, a source's rank 0 serves the first four replicas and its rank 1 serves the last four.
    """
    states, steps = [(0, 0)] * 200, 0
    while steps == 0 or len({*states}) > 1:
        formed = in_groups(quorum_of(*states, failures=(steps,) * len(states)), QuorumId(1, steps))
        one, other = plans(formed, group_rank=0), plans(formed, group_rank=1)
        steps += 1
        for at, plan in enumerate(one):
            heals = plan.source is not None and at in one[plan.source].destinations[:4]
            heals = heals and at in other[other[at].source].destinations[-4:]
            if heals or not plan.is_behind:
                states[at] = (steps, steps)
        assert steps < 20


@given(members(), st.integers(0, 3))
def test_lagging_replicas_are_spread_evenly_over_the_sources(
    quorum_members: list[Participant], group_rank: int
) -> None:
    """If no step has failed, the numbers of replicas that the sources serve differ by at most one."""
    formed = quorum(1, *[member._replace(commit_failures=0) for member in quorum_members])
    all_plans = plans(formed, group_rank=group_rank)
    served = [len(all_plans[source].destinations) for source in all_plans[0].contributors]
    assert max(served) - min(served) <= 1
