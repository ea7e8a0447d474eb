"""Coordinated stops: the step after which each replica stops."""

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
    """Take a step in a new quorum with these peers, and return the request that was sent.

    ``own`` overrides the stop scope that the quorum reports for this replica.
    """
    size = stage.membership.group_world_size

    def answer(asked: Participant) -> Quorum:
        formed = standing(1, *peers, formation=len(stage.membership.asked))(
            asked if own is None else asked._replace(stops=own)
        )
        whole = [p._replace(world_size=size, ranks=p.ranks * size) for p in formed.participants]
        return formed._replace(participants=tuple(whole))

    if stage.membership.asked:  # the lighthouse invalidates the previous quorum
        stage.observer.regroup(regroup(at_step=0, formation=len(stage.membership.asked)))
    stage.start(answer)
    take_step(stage)
    return stage.membership.asked[-1]


def stage_of(ranks: int = 1) -> Stage:
    """Return a replica that has committed six steps, the last in a standing quorum with ``b``."""
    stage = Stage(5, FakeMembership(group_world_size=ranks))
    answered(stage, *alike("b"))
    return stage


def test_should_stop_is_false_without_a_stop_request() -> None:
    stage = stage_of()
    assert not stage.replica.should_stop()


def test_a_replica_keeps_training_until_a_quorum_announces_its_stop() -> None:
    stage = stage_of()
    stage.replica.request_stop(reason="new disk")
    assert stage.membership.status["stops"] is StopScope.GROUP
    stage.replica.start_quorum()
    take_step(stage)
    assert not stage.replica.should_stop(), "the others would wait for it in their next step"
    asked = answered(stage, *alike("b", step=7))
    assert (asked.stops, asked.stop_reason) == (StopScope.GROUP, "new disk")
    assert stage.replica.should_stop()


def test_without_a_lighthouse_a_replica_of_one_rank_stops_independently() -> None:
    stage = stage_of()
    stage.membership.lighthouse_is_away = True
    stage.replica.request_stop()
    stage.replica.start_quorum()
    assert not stage.replica.should_stop(), "in the middle of a step"
    take_step(stage)
    assert stage.replica.should_stop()
    assert len(stage.membership.asked) == 1


def test_a_replica_that_ignores_should_stop_keeps_its_standing_quorum() -> None:
    stage = stage_of()
    stage.replica.request_stop()
    answered(stage, *alike("b", step=6))
    assert stage.replica.should_stop()
    assert stage.membership.status["stops"] is StopScope.NONE
    stage.replica.start_quorum()
    take_step(stage)
    assert len(stage.membership.asked) == 2, "it goes on in the quorum that it has"
    assert stage.replica.should_stop()


def test_a_rank_stops_only_when_the_quorum_announces_its_request() -> None:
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
def test_a_peers_stop_request_stops_this_replica_only_with_job_scope(scope: StopScope, stops: bool) -> None:
    stage = stage_of(ranks=2)
    (other,) = alike("b", step=6)
    answered(stage, other._replace(stops=scope))
    assert stage.replica.should_stop() is stops


def test_a_replica_stops_even_if_its_last_step_does_not_commit() -> None:
    stage = stage_of()
    stage.replica.request_stop("job")
    stage.observer.regroup(regroup(at_step=0))
    stage.start(standing(1, *alike("b", step=6), formation=2))
    stage.replica.report_error(RuntimeError("out of luck"))
    assert not stage.replica.should_commit()
    assert stage.replica.should_stop()


def test_a_job_stop_in_an_abandoned_step_applies_after_the_next_step() -> None:
    stage = stage_of()
    (other,) = alike("b", step=6)
    stage.observer.regroup(regroup(at_step=0))
    stage.start(standing(1, other._replace(stops=StopScope.JOB), formation=2))
    stage.start(standing(2))  # the other has stopped
    assert stage.replica.should_commit()
    assert stage.replica.should_stop()


def stopped_while_waiting(stage: Stage, scope: Literal["group", "job"] = "group", **said: bool) -> None:
    """Request a stop, and let the membership abandon its wait for a quorum."""
    stage.replica.request_stop(scope)
    stage.start(QuorumForgone("too few replicas", **said))
    gradient = np.ones(2)
    assert stage.replica.allreduce(gradient).wait()
    assert not stage.replica.should_commit()
    assert stage.replica.should_stop()


def test_a_drain_stops_a_replica_that_waits_for_a_quorum() -> None:
    stage = stage_of()
    stage.observer.regroup(regroup(at_step=0))
    stage.start(QuorumForgone("too few replicas", StopScope.GROUP))
    assert not stage.replica.should_commit()
    assert stage.replica.should_stop()


def trained_with(first: Participant) -> Stage:
    """Return a replica whose last step was in a quorum in which ``first`` precedes it."""
    stage = Stage(5, max_retries=0)
    stage.membership.can_stand = True
    stage.start(of(1, first))
    take_step(stage)
    return stage


def test_the_first_live_replica_saves_when_all_stop_while_waiting_for_a_quorum() -> None:
    stage = trained_with(peer("A", 2, 5, 1))
    stopped_while_waiting(stage, all_wait=True)
    assert stage.replica.participating_rank() == 1
    assert stage.replica.members()[0].incarnation == life(2), "by which its death is told"
    assert stage.replica.state_dict()["step"] == 6
    stage = trained_with(peer("A", 2, 5, 1))
    stage.hear(notice("A", 2))
    stopped_while_waiting(stage, all_wait=True)
    assert stage.replica.participating_rank() == 0


def test_each_stopping_replica_saves_if_peer_liveness_is_unknown() -> None:
    stage = trained_with(peer("A", 2, 5, 1))
    stopped_while_waiting(stage, all_wait=False)
    assert stage.replica.participating_rank() == 0
    stage = trained_with(peer("A", 2, 5, 1))
    stage.membership.can_stand = False  # so no failure notifications arrive either
    stopped_while_waiting(stage, all_wait=True)
    assert stage.replica.participating_rank() == 0


def test_saving_is_not_left_to_a_peer_that_may_not_have_healed() -> None:
    stage = trained_with(peer("A", 2, 3, 1))
    stopped_while_waiting(stage, all_wait=True)
    assert stage.replica.participating_rank() == 0


def test_saving_is_not_left_to_a_peer_that_is_unaware_of_the_job_stop() -> None:
    stage = trained_with(peer("A", 2, 5, 1))
    stopped_while_waiting(stage, "job", all_wait=True)
    assert stage.replica.participating_rank() == 0


def test_a_replica_that_never_had_a_quorum_has_nothing_to_save() -> None:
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


def test_request_stop_rejects_an_unknown_scope() -> None:
    with pytest.raises(UsageError, match=r"'all'.*'group' or 'job'"):
        stage_of().replica.request_stop("all")  # type: ignore[arg-type]
