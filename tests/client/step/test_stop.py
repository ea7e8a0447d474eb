"""A stop that all agree on: after which step each of them stops."""

from __future__ import annotations

from typing import Literal

import numpy as np
import pytest

from procguard.client.step.driver import STOP_POLL_S
from procguard.errors import QuorumForgone, UsageError
from procguard.wire.messages import STOP_DEADLINE_S, Participant, Quorum, StopScope
from tests.client.fakes import Clock, FakeMembership, life, notice
from tests.client.step.test_replica import Stage, alike, no_thread_is_left, of, peer  # noqa: F401 - a fixture
from tests.client.step.test_standing import regroup, standing, take_step


def answered(stage: Stage, *peers: Participant, own: StopScope | None = None) -> Participant:
    """Take the next step, in a new quorum with these; ``own``: what it says of this replica, if not what was
    asked. Returns that."""
    size = stage.membership.group_world_size

    def answer(asked: Participant) -> Quorum:
        formed = standing(1, *peers, formation=len(stage.membership.asked))(
            asked if own is None else asked._replace(stops=own)
        )
        whole = [p._replace(world_size=size, ranks=p.ranks * size) for p in formed.participants]
        return formed._replace(participants=tuple(whole))

    if stage.membership.asked:  # the lighthouse calls the last one off
        stage.observer.regroup(regroup(at_step=0, formation=len(stage.membership.asked)))
    stage.start(answer)
    take_step(stage)
    return stage.membership.asked[-1]


def stage_of(ranks: int = 1) -> Stage:
    """Six steps are committed, the last in a quorum with ``b`` that stands."""
    stage = Stage(5, FakeMembership(group_world_size=ranks))
    answered(stage, *alike("b"))
    return stage


def test_nobody_stops_unasked() -> None:
    stage = stage_of()
    assert not stage.replica.should_stop()


def test_it_trains_on_until_all_are_told() -> None:
    stage = stage_of()
    stage.replica.request_stop(reason="new disk")
    assert stage.membership.status["stops"] is StopScope.GROUP
    stage.replica.start_quorum()
    take_step(stage)
    assert not stage.replica.should_stop(), "the others would wait for it in their next step"
    asked = answered(stage, *alike("b", step=7))
    assert (asked.stops, asked.stop_reason) == (StopScope.GROUP, "new disk")
    assert stage.replica.should_stop()


def test_without_a_lighthouse_a_replica_of_one_rank_stops_by_itself() -> None:
    stage = stage_of()
    stage.membership.lighthouse_is_away = True
    stage.replica.request_stop()
    stage.replica.start_quorum()
    assert not stage.replica.should_stop(), "in the middle of a step"
    take_step(stage)
    assert stage.replica.should_stop()
    assert len(stage.membership.asked) == 1


def test_who_trains_on_all_the_same_disturbs_nobody() -> None:
    stage = stage_of()
    stage.replica.request_stop()
    answered(stage, *alike("b", step=6))
    assert stage.replica.should_stop()
    assert stage.membership.status["stops"] is StopScope.NONE
    stage.replica.start_quorum()
    take_step(stage)
    assert len(stage.membership.asked) == 2, "it goes on in the quorum that it has"
    assert stage.replica.should_stop()


def test_one_of_several_ranks_stops_when_all_of_them_do() -> None:
    stage = stage_of(ranks=2)
    stage.replica.request_stop()
    assert answered(stage, own=StopScope.NONE).stops is StopScope.GROUP
    assert not stage.replica.should_stop(), "the server answered before it knew"
    answered(stage)
    assert stage.replica.should_stop()


def test_the_whole_job_stops_after_one_step() -> None:
    stage = stage_of()
    stage.replica.request_stop("job")
    assert answered(stage, *alike("b", step=6)).stops is StopScope.JOB
    assert stage.replica.should_stop()


@pytest.mark.parametrize(("scope", "stops"), [(StopScope.JOB, True), (StopScope.GROUP, False)])
def test_another_replicas_wish(scope: StopScope, stops: bool) -> None:
    stage = stage_of(ranks=2)
    (other,) = alike("b", step=6)
    answered(stage, other._replace(stops=scope))
    assert stage.replica.should_stop() is stops


def test_a_step_that_does_not_count_is_the_last_one_too() -> None:
    stage = stage_of()
    stage.replica.request_stop("job")
    stage.observer.regroup(regroup(at_step=0))
    stage.start(standing(1, *alike("b", step=6), formation=2))
    stage.replica.report_error(RuntimeError("out of luck"))
    assert not stage.replica.should_commit()
    assert stage.replica.should_stop()


def test_who_goes_on_without_asking_whether_the_last_step_counts_stops_after_the_next() -> None:
    stage = stage_of()
    (other,) = alike("b", step=6)
    stage.observer.regroup(regroup(at_step=0))
    stage.start(standing(1, other._replace(stops=StopScope.JOB), formation=2))
    stage.start(standing(2))  # the other has stopped
    assert stage.replica.should_commit()
    assert stage.replica.should_stop()


def stopped_while_waiting(stage: Stage, scope: Literal["group", "job"] = "group", **said: bool) -> None:
    """It is asked to stop, and its membership gives up a quorum that might never come."""
    stage.replica.request_stop(scope)
    stage.start(QuorumForgone("too few replicas", **said))
    gradient = np.ones(2)
    assert stage.replica.allreduce(gradient).wait()
    assert not stage.replica.should_commit()
    assert stage.replica.should_stop()


def test_who_waits_for_a_quorum_stops_as_an_operator_wants() -> None:
    stage = stage_of()
    stage.observer.regroup(regroup(at_step=0))
    stage.start(QuorumForgone("too few replicas", StopScope.GROUP))
    assert not stage.replica.should_commit()
    assert stage.replica.should_stop()


def trained_with(first: Participant) -> Stage:
    """The last step was taken in a quorum with this one before it."""
    stage = Stage(5, max_retries=0)
    stage.membership.can_stand = True
    stage.start(of(1, first))
    take_step(stage)
    return stage


def test_of_those_who_stop_while_they_wait_for_a_quorum_the_first_that_lives_saves_the_last_step() -> None:
    stage = trained_with(peer("A", 2, 5, 1))
    stopped_while_waiting(stage, all_wait=True)
    assert stage.replica.participating_rank() == 1
    assert stage.replica.members()[0].incarnation == life(2), "by which its death is told"
    assert stage.replica.state_dict()["step"] == 6
    stage = trained_with(peer("A", 2, 5, 1))
    stage.hear(notice("A", 2))
    stopped_while_waiting(stage, all_wait=True)
    assert stage.replica.participating_rank() == 0


def test_where_nobody_says_who_lives_each_saves_it() -> None:
    stage = trained_with(peer("A", 2, 5, 1))
    stopped_while_waiting(stage, all_wait=False)
    assert stage.replica.participating_rank() == 0
    stage = trained_with(peer("A", 2, 5, 1))
    stage.membership.can_stand = False  # nor are notices heard
    stopped_while_waiting(stage, all_wait=True)
    assert stage.replica.participating_rank() == 0


def test_one_that_may_not_have_healed_is_not_left_to_save_it() -> None:
    stage = trained_with(peer("A", 2, 3, 1))
    stopped_while_waiting(stage, all_wait=True)
    assert stage.replica.participating_rank() == 0


def test_nor_are_others_that_do_not_hear_of_a_stop_of_the_job() -> None:
    stage = trained_with(peer("A", 2, 5, 1))
    stopped_while_waiting(stage, "job", all_wait=True)
    assert stage.replica.participating_rank() == 0


def test_who_has_never_had_a_quorum_has_nothing_to_save() -> None:
    stage = Stage()
    stopped_while_waiting(stage)
    assert not stage.replica.is_participating()


def waiting_in_collective(step_s=0.0):
    """Return a replica that was asked to stop while its collectives wait in a standing quorum."""
    stage = Stage(5, max_retries=0)
    clock = stage.replica._clock = Clock()
    for answers in ([standing(1, *alike("b"))], []):
        stage.start(*answers)
        clock.advance(step_s)
        take_step(stage)
    stage.replica.start_quorum()
    stage.replica.allreduce(np.ones(2))
    stage.replica.request_stop()
    stage.replica._quorum_thread.submit(lambda: None).result(60)
    return stage


def let_pass(stage, seconds):
    for _ in range(round(seconds / STOP_POLL_S)):
        stage.membership.later.pop()[1]()


@pytest.mark.parametrize("step_s", [0.0, 30.0])
def test_a_stopping_replica_leaves_a_collective_that_takes_longer_than_a_step(step_s):
    stage = waiting_in_collective(step_s)
    let_pass(stage, step_s + STOP_DEADLINE_S)
    assert stage.replica.errored() is None
    let_pass(stage, STOP_POLL_S)
    assert isinstance(stage.replica.errored(), QuorumForgone)
    assert not stage.replica.should_commit(), "and max_retries=0 does not raise"
    stopped_while_waiting(stage)
    assert stage.replica.current_step() == 7
    let_pass(stage, STOP_POLL_S)
    assert stage.membership.later == []


def test_a_stopping_replica_also_leaves_a_collective_in_its_first_step():
    stage = Stage()
    stage.start(standing(0, *alike("b")))
    stage.replica.allreduce(np.ones(2))
    stage.replica.request_stop()
    stage.replica._quorum_thread.submit(lambda: None).result(60)
    let_pass(stage, STOP_DEADLINE_S + STOP_POLL_S)
    assert isinstance(stage.replica.errored(), QuorumForgone)


def test_a_stopping_replica_finishes_a_slow_step_that_all_peers_have_reached():
    stage = waiting_in_collective()
    stage.pg.complete()
    stage.replica.allreduce(np.ones(2))
    let_pass(stage, 10 * STOP_DEADLINE_S)
    stage.pg.complete()
    assert stage.replica.should_commit()


def test_other_scopes_are_refused() -> None:
    with pytest.raises(UsageError, match=r"'all'.*'group' or 'job'"):
        stage_of().replica.request_stop("all")  # type: ignore[arg-type]
