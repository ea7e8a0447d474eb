"""A quorum that stands: when it does, who calls it off and how, and what is not formed beside it."""

from __future__ import annotations

from typing import Any

import pytest

from procguard.lighthouse.quorum.standing import StandingQuorum
from procguard.wire.messages import (
    Cause,
    CauseKind,
    Incarnation,
    NoticeBatch,
    QuorumClaim,
    QuorumFormed,
    QuorumId,
    Reason,
    Regroup,
    Resync,
)
from procguard.wire.snapshot_messages import MemberState
from tests.lighthouse.scenario import EPOCH, SETTINGS, Scenario

LEASE_S = 60.0
STANDS = SETTINGS._replace(standing_lease_s=LEASE_S)
STEP_S = 0.25
EXITED = Cause(CauseKind.PROCESS_EXIT, signal=9)


def ask(scenario: Scenario, *names: str, step: int = 5, **asks: Any) -> None:
    with scenario.one_batch():
        scenario.ask(*names, step=step, can_stand=True, **asks)


def trained(*names: str, **asks: Any) -> Scenario:
    """These members are in a quorum that may stand."""
    scenario = Scenario(settings=STANDS)
    scenario.join(*names)
    ask(scenario, *names, **asks)
    scenario.expect_quorum(*names)
    return scenario


def claimed(scenario: Scenario, name: str = "a") -> QuorumClaim:
    """The last quorum that it was in."""
    claim = scenario.trainer(name).claimed
    assert claim is not None
    return claim


def train(scenario: Scenario, seconds: float, *names: str, step_s: float = STEP_S) -> None:
    """Its members take steps meanwhile, and ask nobody."""
    for _ in range(round(seconds / step_s)):
        for name in names or tuple(scenario.trainers):
            scenario.trainer(name).step += 1
        scenario.advance(step_s)


def hear(scenario: Scenario, *names: str, asked_at: float | None = None) -> list[NoticeBatch]:
    """Their listeners renew the standing lease. Returns what they are told."""
    told = []
    for name in names:
        trainer = scenario.trainer(name)
        when = scenario.now if asked_at is None else asked_at
        scenario.send(trainer.listener_peer, Resync(trainer.token, scenario.core.epoch, 0, when))
        told.append(scenario.expect(name, NoticeBatch))
    return told


def regroups(scenario: Scenario) -> list[Regroup]:
    return [batch.regroup for batch in scenario.batches() if batch.regroup is not None]


class TestWhichQuorumStands:
    def test_one_of_members_that_are_all_equally_far(self) -> None:
        assert claimed(trained("a", "b")).formation == 1

    def test_not_at_the_first_step(self) -> None:
        assert claimed(trained("a", "b", step=0)).formation == 0

    def test_not_without_a_lease(self) -> None:
        scenario = Scenario()
        scenario.join("a")
        ask(scenario, "a")
        assert scenario.expect_quorum("a").formation == 0

    @pytest.mark.parametrize("odd", [{"step": 4}, {"committed_in": 7}, {"can_stand": False}])
    def test_not_if_one_is_behind_or_cannot(self, odd: dict[str, Any]) -> None:
        scenario = Scenario(settings=STANDS)
        scenario.join("a", "b")
        ask(scenario, "a")
        scenario.ask("b", **{"step": 5, "can_stand": True, **odd})
        assert scenario.expect_quorum("a", "b").formation == 0

    def test_the_status_says_so_until_it_is_over(self) -> None:
        scenario = trained("a", "b")
        quorum = scenario.job().quorum
        assert quorum is not None
        assert quorum.stands
        ask(scenario, "a")
        quorum = scenario.job().quorum
        assert quorum is not None
        assert not quorum.stands


class TestAMemberAsks:
    def test_the_others_are_told_at_once_that_its_step_is_in_vain(self) -> None:
        scenario = trained("a", "b", "c")
        quorum = claimed(scenario)
        ask(scenario, "a", step=7)
        assert regroups(scenario) == [Regroup(quorum.quorum_id, 1, 7, is_over=True)]
        ask(scenario, "b", "c", step=7)
        again = scenario.expect_quorum("a", "b", "c")
        assert (again.quorum_id, again.formation) == (quorum.quorum_id, 2)

    def test_nobody_is_told_when_all_ask_at_once(self) -> None:
        scenario = trained("a", "b")
        ask(scenario, "a", "b", step=7)
        assert regroups(scenario) == []

    def test_an_answer_that_was_lost_calls_nothing_off(self) -> None:
        scenario = trained("a", "b")
        scenario.ask_again("a")
        assert scenario.expect("a", QuorumFormed).quorum.formation == 1
        assert regroups(scenario) == []

    def test_who_missed_it_is_told_again(self) -> None:
        scenario = trained("a", "b")
        ask(scenario, "a", step=7)
        (told,) = hear(scenario, "b")
        assert told.regroup == regroups(scenario)[0]


class TestANewcomerAsks:
    def test_the_members_are_told_of_a_step_that_they_have_not_come_to(self) -> None:
        scenario = trained("a", "b")
        train(scenario, 3.0, "a", "b")
        step = scenario.trainer("a").step
        scenario.join("c")
        ask(scenario, "c", step=0)
        (regroup,) = regroups(scenario)
        ahead_s = (regroup.at_step - step) * STEP_S
        assert not regroup.is_over
        assert 0.3 <= ahead_s <= 1.0
        train(scenario, ahead_s, "a", "b")
        ask(scenario, "a", "b", step=regroup.at_step)
        scenario.expect_quorum("a", "b", "c")
        assert len(regroups(scenario)) == 1, "all came to that step, so nobody needed to be told more"

    @pytest.mark.parametrize("step_s", [30.0, 5.0])
    def test_where_steps_are_long_it_is_the_next(self, step_s: float) -> None:
        scenario = trained("a", "b")
        train(scenario, 5 * step_s, step_s=step_s)
        scenario.trainer("a").step += 1
        scenario.advance(2.0)
        scenario.join("c")
        ask(scenario, "c", step=0)
        assert regroups(scenario)[0].at_step == scenario.trainer("a").step + 1

    def test_a_pause_does_not_put_it_off(self) -> None:
        scenario = trained("a", "b")
        train(scenario, 3.0)
        scenario.advance(600.0)
        scenario.join("c")
        ask(scenario, "c", step=0)
        assert regroups(scenario)[0].at_step <= scenario.trainer("a").step + 1 + 2 / STEP_S

    def test_steps_that_one_heartbeat_tells_of_were_not_taken_in_a_moment(self) -> None:
        scenario = trained("a", "b")
        scenario.join("c")
        ask(scenario, "c", step=0)
        scenario.trainer("a").step += 10
        scenario.beat("a")
        scenario.ask_again("c")
        scenario.advance(1.0)  # a pause: no more is seen of their pace
        assert regroups(scenario)[0].at_step <= scenario.trainer("a").step + 100

    def test_who_comes_before_the_pace_is_known_waits_a_moment(self) -> None:
        scenario = trained("a", "b")
        scenario.join("c")
        ask(scenario, "c", step=0)
        assert regroups(scenario) == []
        train(scenario, 1.5, "a", "b")
        assert len(regroups(scenario)) == 1

    def test_newcomers_that_ask_again_all_the_time_wait_no_longer(self) -> None:
        scenario = trained("a", "b")
        scenario.join("c")
        ask(scenario, "c", step=0)
        for _ in range(20):
            train(scenario, 0.05, "a", "b", step_s=0.05)
            scenario.ask_again("c")
        assert len(regroups(scenario)) == 1

    def test_one_that_does_not_come_there_asks_wherever_it_is(self) -> None:
        scenario = trained("a", "b")
        train(scenario, 3.0)
        scenario.join("c")
        ask(scenario, "c", step=0)
        scenario.advance(LEASE_S + 1.0)
        assert regroups(scenario)[1:] == [regroups(scenario)[0]._replace(at_step=0)]

    def test_one_that_came_there_and_one_that_did_not_are_told(self) -> None:
        scenario = trained("a", "b")
        train(scenario, 3.0)
        scenario.join("c")
        ask(scenario, "c", step=0)
        (named,) = regroups(scenario)
        ask(scenario, "a", step=named.at_step)
        assert len(regroups(scenario)) == 1, "b is about to come"
        scenario.advance(1.0)
        assert regroups(scenario)[1:] == [named._replace(is_over=True)]

    def test_a_newcomers_wait_is_not_held_against_a_member_that_comes_a_moment_later(self) -> None:
        scenario = trained("a", "b")
        train(scenario, 3.0)
        scenario.join("c")
        ask(scenario, "c", step=0)
        for _ in range(3):
            train(scenario, SETTINGS.join_timeout_s / 2, "a", "b")
            hear(scenario, "a", "b")
        ask(scenario, "a", step=scenario.trainer("a").step)
        scenario.expect_nothing("a", QuorumFormed)
        ask(scenario, "b", step=scenario.trainer("a").step)
        scenario.expect_quorum("a", "b", "c")

    def test_a_quorum_that_wants_no_newcomer_is_left_alone(self) -> None:
        scenario = trained("a", "b", shrink_only=True)
        train(scenario, 3.0)
        scenario.join("c")
        ask(scenario, "c", step=0)
        train(scenario, 3.0)
        assert regroups(scenario) == []

    def test_no_quorum_is_formed_beside_it(self) -> None:
        scenario = trained("a")
        scenario.join("b", "c", "d")
        ask(scenario, "b", "c", "d", step=0)
        for _ in range(10):
            train(scenario, SETTINGS.join_timeout_s / 10, "a")
            hear(scenario, "a")
        scenario.expect_nothing("b", QuorumFormed)
        scenario.expect_waiting("b", Reason.QUORUM_STANDS, 0, 1)


class TestOutOfReach:
    def test_members_that_fall_silent_together_have_not_failed(self) -> None:
        scenario = trained("a", "b")
        scenario.silence("a", "b")
        scenario.advance(LEASE_S - 1.0)
        scenario.expect_no_notice()
        assert scenario.state("a") is MemberState.SUSPECT
        scenario.come_back("a")
        scenario.advance(0.5)
        scenario.come_back("b")
        scenario.advance(5.0)
        scenario.expect_no_notice()
        assert {scenario.state("a"), scenario.state("b")} == {MemberState.ALIVE}

    def test_their_connections_may_end_by_and_by(self) -> None:
        scenario = trained("a", "b")
        scenario.silence("a", "b")
        scenario.advance(25.0)
        scenario.cut("a")
        scenario.advance(1.0)
        scenario.expect_no_notice()

    def test_one_that_is_silent_alone_has_failed(self) -> None:
        scenario = trained("a", "b")
        scenario.silence("a")
        scenario.advance(1.5)
        scenario.expect_notice("a", CauseKind.HEARTBEAT_TIMEOUT)

    def test_so_has_one_that_stays_silent_when_the_others_are_back(self) -> None:
        scenario = trained("a", "b")
        scenario.silence("a", "b")
        scenario.advance(3.0)
        scenario.come_back("a")
        scenario.advance(3.5)
        scenario.expect_no_notice()
        scenario.advance(1.0)
        scenario.expect_notice("b", CauseKind.HEARTBEAT_TIMEOUT)
        scenario.expect_no_notice()

    def test_who_is_back_has_no_longer_lease_than_before(self) -> None:
        scenario = trained("a", "b")
        scenario.silence("a", "b")
        scenario.advance(10.0)
        scenario.come_back("a", "b")
        scenario.advance(1.0)
        scenario.silence("b")
        scenario.advance(1.5)
        scenario.expect_notice("b", CauseKind.HEARTBEAT_TIMEOUT)

    def test_a_newcomer_waits_until_their_lease_is_over(self) -> None:
        scenario = trained("a", "b")
        scenario.advance(10.0)
        hear(scenario, "a", "b")
        scenario.silence("a", "b")
        scenario.join("c")
        ask(scenario, "c", step=0)
        scenario.advance(LEASE_S - 1.0)
        scenario.expect_nothing("c", QuorumFormed)
        scenario.advance(3.0)
        scenario.expect_notice("a", CauseKind.HEARTBEAT_TIMEOUT)
        scenario.expect_nothing("c", QuorumFormed)  # they may still return with the newer state
        scenario.advance(scenario.settings.join_timeout_s)
        scenario.expect_quorum("c")

    def test_a_newcomer_does_not_renew_their_lease(self) -> None:
        scenario = trained("a")
        scenario.silence("a")
        scenario.join("b")
        ask(scenario, "b", step=0)
        for _ in range(7 + 8):  # the lease, and the wait for the newer state
            scenario.advance(LEASE_S / 6)
            hear(scenario, "b")
        scenario.expect_quorum("b")

    def test_it_need_not_wait_once_one_of_them_has_ended_for_certain(self) -> None:
        scenario = trained("a", "b")
        scenario.silence("a", "b")
        scenario.advance(5.0)
        scenario.kill("b", cause=EXITED)
        scenario.join("c")
        ask(scenario, "c", step=scenario.trainer("a").step)  # from a checkpoint
        scenario.advance(3.0)
        scenario.expect_quorum("c")

    def test_nor_once_the_end_of_one_that_had_failed_is_known(self) -> None:
        scenario = trained("a")
        scenario.trainer("a").stopped = True
        scenario.advance(2.0)
        scenario.expect_notice("a", CauseKind.STOPPED)
        scenario.join("b")
        ask(scenario, "b", step=0)
        scenario.advance(5.0)
        scenario.expect_nothing("b", QuorumFormed)
        scenario.kill("a", cause=EXITED)
        scenario.advance(0.5)
        scenario.expect_quorum("b")


class TestAfterARestart:
    def test_members_are_found_in_their_quorum_and_none_is_asked_for(self) -> None:
        scenario = trained("a", "b")
        train(scenario, 3.0)
        scenario.restart()
        train(scenario, 10.0)
        assert scenario.job().quorum.stands  # type: ignore[union-attr]
        assert regroups(scenario) == []
        scenario.expect_no_notice()

    def test_a_newcomer_is_let_in_as_ever(self) -> None:
        scenario = trained("a", "b")
        scenario.restart()
        train(scenario, 3.0)
        scenario.join("c")
        ask(scenario, "c", step=0)
        (regroup,) = regroups(scenario)
        assert regroup.quorum_id.epoch == EPOCH
        ask(scenario, "a", "b", step=regroup.at_step)
        scenario.expect_quorum("a", "b", "c")

    def test_one_that_is_still_in_an_earlier_quorum_is_told_that_it_is_over(self) -> None:
        scenario = trained("a", "b")
        early = claimed(scenario)
        ask(scenario, "a", "b", step=8)
        scenario.join("c")
        ask(scenario, "b", "c", step=9, commit_failures=1)
        scenario.advance(SETTINGS.join_timeout_s + 1.0)
        scenario.expect("c", QuorumFormed)
        scenario.trainer("a").claimed = early
        scenario.restart()
        scenario.advance(1.0)
        assert Regroup(early.quorum_id, early.formation, 0, is_over=True) in regroups(scenario)

    def test_one_that_had_been_given_up_is_told_too(self) -> None:
        """Its quorum was of a lighthouse whose state is lost, and another has formed meanwhile."""
        scenario = trained("a")
        scenario.silence("a")
        scenario.start_lighthouse(EPOCH + 1)
        scenario.join("b")
        ask(scenario, "b", step=0)
        scenario.expect_quorum("b")
        scenario.come_back("a")
        (regroup,) = regroups(scenario)
        assert (regroup.quorum_id.epoch, regroup.at_step, regroup.is_over) == (EPOCH, 0, True)


def test_a_lease_is_renewed_only_by_an_answer_that_holds_all() -> None:
    """What is published at the end of the batch would be missing in it."""
    scenario = trained("a", "b")
    a = scenario.trainer("a")
    with scenario.one_batch():
        scenario.kill("b", cause=EXITED)
        scenario.send(a.listener_peer, Resync(a.token, EPOCH, 0, 3.5))
    assert scenario.expect("a", NoticeBatch).asked_at == 0.0
    (told,) = hear(scenario, "a", asked_at=4.5)
    assert told.asked_at == 4.5
    assert [notice.incarnation for notice in told.notices] == [Incarnation(EPOCH, 2)]


def test_a_standing_quorum_keeps_the_lease_that_it_was_formed_with() -> None:
    claimed = QuorumClaim(QuorumId(EPOCH - 1, 1), (("a", Incarnation(EPOCH - 1, 1)),), 1, lease_s=60.0)
    standing = StandingQuorum(claimed, SETTINGS._replace(standing_lease_s=1.0), now=0.0)
    assert standing.may_go_on(59.0)
    assert not standing.may_go_on(61.0)
