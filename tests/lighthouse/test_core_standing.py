"""How the lighthouse forms and invalidates standing quorums, tested in virtual time.

A standing quorum is a cached quorum: its members reuse it across steps without a new request. Its lease is
the time for which they may do so without a response from the lighthouse. A regroup is the lighthouse's
instruction to the members to request a new quorum at a given step.

A member is silent if its heartbeats do not arrive.
"""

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


def request_quorum(scenario: Scenario, *names: str, step: int = 5, **asks: Any) -> None:
    with scenario.one_batch():
        scenario.request_quorum(*names, step=step, can_stand=True, **asks)


def trained(*names: str, **asks: Any) -> Scenario:
    """Return a scenario in which the named members have formed a quorum that allows reuse."""
    scenario = Scenario(settings=STANDS)
    scenario.join(*names)
    request_quorum(scenario, *names, **asks)
    scenario.expect_quorum(*names)
    return scenario


def claimed(scenario: Scenario, name: str = "a") -> QuorumClaim:
    """Return the member's claim of its most recent quorum."""
    claim = scenario.trainer(name).claimed
    assert claim is not None
    return claim


def train(scenario: Scenario, seconds: float, *names: str, step_s: float = STEP_S) -> None:
    """Let the members take steps for ``seconds`` without requesting a quorum."""
    for _ in range(round(seconds / step_s)):
        for name in names or tuple(scenario.trainers):
            scenario.trainer(name).step += 1
        scenario.advance(step_s)


def renew_lease(scenario: Scenario, *names: str, asked_at: float | None = None) -> list[NoticeBatch]:
    """Renew the standing lease from each member's listener and return the responses."""
    received = []
    for name in names:
        trainer = scenario.trainer(name)
        when = scenario.now if asked_at is None else asked_at
        scenario.send(trainer.listener_peer, Resync(trainer.token, scenario.core.epoch, 0, when))
        received.append(scenario.expect(name, NoticeBatch))
    return received


def regroups(scenario: Scenario) -> list[Regroup]:
    return [batch.regroup for batch in scenario.batches() if batch.regroup is not None]


class TestStandingConditions:
    def test_a_quorum_of_members_at_the_same_step_is_standing(self) -> None:
        assert claimed(trained("a", "b")).formation == 1

    def test_a_quorum_at_the_first_step_is_not_standing(self) -> None:
        assert claimed(trained("a", "b", step=0)).formation == 0

    def test_a_quorum_is_not_standing_if_the_lighthouse_has_no_lease_configured(self) -> None:
        scenario = Scenario()
        scenario.join("a")
        request_quorum(scenario, "a")
        assert scenario.expect_quorum("a").formation == 0

    @pytest.mark.parametrize("request_overrides", [{"step": 4}, {"committed_in": 7}, {"can_stand": False}])
    def test_a_quorum_is_not_standing_if_a_member_is_behind_or_opts_out(
        self, request_overrides: dict[str, Any]
    ) -> None:
        scenario = Scenario(settings=STANDS)
        scenario.join("a", "b")
        request_quorum(scenario, "a")
        scenario.request_quorum("b", **{"step": 5, "can_stand": True, **request_overrides})
        assert scenario.expect_quorum("a", "b").formation == 0

    def test_the_status_shows_a_standing_quorum_until_it_is_invalidated(self) -> None:
        scenario = trained("a", "b")
        quorum = scenario.job().quorum
        assert quorum is not None
        assert quorum.stands
        request_quorum(scenario, "a")
        quorum = scenario.job().quorum
        assert quorum is not None
        assert not quorum.stands


class TestMemberRequests:
    def test_a_request_from_one_member_immediately_invalidates_the_standing_quorum(self) -> None:
        scenario = trained("a", "b", "c")
        quorum = claimed(scenario)
        request_quorum(scenario, "a", step=7)
        assert regroups(scenario) == [Regroup(quorum.quorum_id, 1, 7, is_over=True)]
        request_quorum(scenario, "b", "c", step=7)
        again = scenario.expect_quorum("a", "b", "c")
        assert (again.quorum_id, again.formation) == (quorum.quorum_id, 2)

    def test_no_regroup_is_published_if_all_members_request_a_new_quorum_simultaneously(self) -> None:
        scenario = trained("a", "b")
        request_quorum(scenario, "a", "b", step=7)
        assert regroups(scenario) == []

    def test_resending_an_answered_quorum_request_does_not_invalidate_the_standing_quorum(self) -> None:
        scenario = trained("a", "b")
        scenario.repeat_request("a")
        assert scenario.expect("a", QuorumFormed).quorum.formation == 1
        assert regroups(scenario) == []

    def test_a_member_that_requests_missed_notifications_also_receives_the_latest_regroup(self) -> None:
        scenario = trained("a", "b")
        request_quorum(scenario, "a", step=7)
        (received,) = renew_lease(scenario, "b")
        assert received.regroup == regroups(scenario)[0]


class TestJoiningReplicaRequests:
    def test_a_joining_replica_schedules_a_regroup_at_a_future_step(self) -> None:
        scenario = trained("a", "b")
        train(scenario, 3.0, "a", "b")
        step = scenario.trainer("a").step
        scenario.join("c")
        request_quorum(scenario, "c", step=0)
        (regroup,) = regroups(scenario)
        ahead_s = (regroup.at_step - step) * STEP_S
        assert not regroup.is_over
        assert 0.3 <= ahead_s <= 1.0
        train(scenario, ahead_s, "a", "b")
        request_quorum(scenario, "a", "b", step=regroup.at_step)
        scenario.expect_quorum("a", "b", "c")
        assert len(regroups(scenario)) == 1, "all members reached the step, so one regroup is enough"

    @pytest.mark.parametrize("step_s", [30.0, 5.0])
    def test_a_joining_replica_schedules_the_regroup_at_the_next_step_if_steps_are_long(
        self, step_s: float
    ) -> None:
        scenario = trained("a", "b")
        train(scenario, 5 * step_s, step_s=step_s)
        scenario.trainer("a").step += 1
        scenario.advance(2.0)
        scenario.join("c")
        request_quorum(scenario, "c", step=0)
        assert regroups(scenario)[0].at_step == scenario.trainer("a").step + 1

    def test_a_long_pause_in_training_does_not_move_the_regroup_far_into_the_future(self) -> None:
        scenario = trained("a", "b")
        train(scenario, 3.0)
        scenario.advance(600.0)
        scenario.join("c")
        request_quorum(scenario, "c", step=0)
        assert regroups(scenario)[0].at_step <= scenario.trainer("a").step + 1 + 2 / STEP_S

    def test_a_heartbeat_that_reports_many_steps_does_not_inflate_the_estimated_step_rate(self) -> None:
        """An inflated steps-per-second estimate would schedule the regroup too many steps ahead."""
        scenario = trained("a", "b")
        scenario.join("c")
        request_quorum(scenario, "c", step=0)
        scenario.trainer("a").step += 10
        scenario.send_heartbeat("a")
        scenario.repeat_request("c")
        scenario.advance(1.0)  # No steps run during this second, so the estimate gets no further samples.
        assert regroups(scenario)[0].at_step <= scenario.trainer("a").step + 100

    def test_a_regroup_for_a_joining_replica_is_published_only_once_the_step_rate_is_known(self) -> None:
        scenario = trained("a", "b")
        scenario.join("c")
        request_quorum(scenario, "c", step=0)
        assert regroups(scenario) == []
        train(scenario, 1.5, "a", "b")
        assert len(regroups(scenario)) == 1

    def test_repeated_requests_of_a_joining_replica_do_not_delay_the_regroup(self) -> None:
        scenario = trained("a", "b")
        scenario.join("c")
        request_quorum(scenario, "c", step=0)
        for _ in range(20):
            train(scenario, 0.05, "a", "b", step_s=0.05)
            scenario.repeat_request("c")
        assert len(regroups(scenario)) == 1

    def test_a_scheduled_regroup_becomes_immediate_if_no_member_reaches_its_step_in_time(self) -> None:
        scenario = trained("a", "b")
        train(scenario, 3.0)
        scenario.join("c")
        request_quorum(scenario, "c", step=0)
        scenario.advance(LEASE_S + 1.0)
        assert regroups(scenario)[1:] == [regroups(scenario)[0]._replace(at_step=0)]

    def test_the_quorum_is_invalidated_if_only_some_members_reach_the_regroup_step(self) -> None:
        scenario = trained("a", "b")
        train(scenario, 3.0)
        scenario.join("c")
        request_quorum(scenario, "c", step=0)
        (named,) = regroups(scenario)
        request_quorum(scenario, "a", step=named.at_step)
        assert len(regroups(scenario)) == 1, "b still has time to reach the step"
        scenario.advance(1.0)
        assert regroups(scenario)[1:] == [named._replace(is_over=True)]

    def test_the_join_timeout_for_members_does_not_start_when_a_joining_replica_starts_waiting(self) -> None:
        """The joining replica has already waited for longer than the join timeout.

        The two members then request a quorum one after the other, and the quorum must include both.
        """
        scenario = trained("a", "b")
        train(scenario, 3.0)
        scenario.join("c")
        request_quorum(scenario, "c", step=0)
        for _ in range(3):
            train(scenario, SETTINGS.join_timeout_s / 2, "a", "b")
            renew_lease(scenario, "a", "b")
        request_quorum(scenario, "a", step=scenario.trainer("a").step)
        scenario.expect_nothing("a", QuorumFormed)
        request_quorum(scenario, "b", step=scenario.trainer("a").step)
        scenario.expect_quorum("a", "b", "c")

    def test_a_joining_replica_triggers_no_regroup_if_the_members_requested_shrink_only(self) -> None:
        scenario = trained("a", "b", shrink_only=True)
        train(scenario, 3.0)
        scenario.join("c")
        request_quorum(scenario, "c", step=0)
        train(scenario, 3.0)
        assert regroups(scenario) == []

    def test_joining_replicas_form_no_second_quorum_while_a_standing_quorum_is_in_use(self) -> None:
        scenario = trained("a")
        scenario.join("b", "c", "d")
        request_quorum(scenario, "b", "c", "d", step=0)
        for _ in range(10):
            train(scenario, SETTINGS.join_timeout_s / 10, "a")
            renew_lease(scenario, "a")
        scenario.expect_nothing("b", QuorumFormed)
        scenario.expect_waiting("b", Reason.QUORUM_STANDS, 0, 1)


class TestUnreachableMembers:
    def test_members_that_all_go_silent_together_are_not_marked_as_failed_during_the_lease(self) -> None:
        scenario = trained("a", "b")
        scenario.silence("a", "b")
        scenario.advance(LEASE_S - 1.0)
        scenario.expect_no_notice()
        assert scenario.state("a") is MemberState.SUSPECT
        scenario.reconnect("a")
        scenario.advance(0.5)
        scenario.reconnect("b")
        scenario.advance(5.0)
        scenario.expect_no_notice()
        assert {scenario.state("a"), scenario.state("b")} == {MemberState.ALIVE}

    @pytest.mark.parametrize("outage_s", [0.5, 0.7, 0.85, 1.0, 1.2])
    def test_members_may_return_one_by_one_from_an_outage_near_the_heartbeat_timeout(self, outage_s) -> None:
        """TCP doubles the time between retransmissions, so one member can take twice as long as another."""
        scenario = trained("a", "b")
        scenario.advance(1.0)
        scenario.silence("a", "b")
        for name in "ab":
            scenario.advance(outage_s)
            scenario.trainer(name).sends_heartbeats = True
        scenario.advance(5.0)
        scenario.expect_no_notice()
        scenario.silence("b")
        scenario.advance(1.2)
        scenario.expect_notice("b", CauseKind.HEARTBEAT_TIMEOUT)

    def test_a_member_that_does_not_return_from_a_short_outage_gets_only_one_more_timeout(self) -> None:
        scenario = trained("a", "b")
        scenario.advance(1.0)
        scenario.silence("a", "b")
        scenario.advance(0.7)
        scenario.trainer("a").sends_heartbeats = True
        scenario.advance(1.5)
        scenario.expect_notice("b", CauseKind.HEARTBEAT_TIMEOUT)
        scenario.expect_no_notice()

    def test_a_late_disconnect_does_not_fail_members_that_went_silent_together(self) -> None:
        """Both members stop sending heartbeats, and the connection of one member closes 25 seconds later."""
        scenario = trained("a", "b")
        scenario.silence("a", "b")
        scenario.advance(25.0)
        scenario.cut("a")
        scenario.advance(1.0)
        scenario.expect_no_notice()

    def test_a_silent_member_fails_after_the_heartbeat_timeout_if_its_peer_is_reachable(self) -> None:
        scenario = trained("a", "b")
        scenario.silence("a")
        scenario.advance(1.5)
        scenario.expect_notice("a", CauseKind.HEARTBEAT_TIMEOUT)

    def test_a_member_fails_if_it_stays_silent_after_the_others_reconnect(self) -> None:
        scenario = trained("a", "b")
        scenario.silence("a", "b")
        scenario.advance(3.0)
        scenario.reconnect("a")
        scenario.advance(3.5)
        scenario.expect_no_notice()
        scenario.advance(1.0)
        scenario.expect_notice("b", CauseKind.HEARTBEAT_TIMEOUT)
        scenario.expect_no_notice()

    def test_the_normal_heartbeat_timeout_applies_again_after_all_silent_members_reconnect(self) -> None:
        scenario = trained("a", "b")
        scenario.silence("a", "b")
        scenario.advance(10.0)
        scenario.reconnect("a", "b")
        scenario.advance(1.0)
        scenario.silence("b")
        scenario.advance(1.5)
        scenario.expect_notice("b", CauseKind.HEARTBEAT_TIMEOUT)

    def test_a_joining_replica_waits_for_the_lease_of_silent_members_to_expire(self) -> None:
        scenario = trained("a", "b")
        scenario.advance(10.0)
        renew_lease(scenario, "a", "b")
        scenario.silence("a", "b")
        scenario.join("c")
        request_quorum(scenario, "c", step=0)
        scenario.advance(LEASE_S - 1.0)
        scenario.expect_nothing("c", QuorumFormed)
        scenario.advance(3.0)
        scenario.expect_notice("a", CauseKind.HEARTBEAT_TIMEOUT)
        # Replica c still waits for the join timeout, because the silent members may return with newer state.
        scenario.expect_nothing("c", QuorumFormed)
        scenario.advance(scenario.settings.join_timeout_s)
        scenario.expect_quorum("c")

    def test_lease_renewals_from_a_joining_replica_do_not_extend_a_silent_members_lease(self) -> None:
        scenario = trained("a")
        scenario.silence("a")
        scenario.join("b")
        request_quorum(scenario, "b", step=0)
        # Wait until the lease expires, and then for as long as the silent member may return with newer state.
        for _ in range(7 + 8):
            scenario.advance(LEASE_S / 6)
            renew_lease(scenario, "b")
        scenario.expect_quorum("b")

    def test_a_joining_replica_does_not_wait_for_the_lease_once_a_silent_member_has_exited(self) -> None:
        scenario = trained("a", "b")
        scenario.silence("a", "b")
        scenario.advance(5.0)
        scenario.kill("b", cause=EXITED)
        scenario.join("c")
        # Replica c has resumed from a checkpoint at the members' step.
        request_quorum(scenario, "c", step=scenario.trainer("a").step)
        scenario.advance(3.0)
        scenario.expect_quorum("c")

    def test_a_joining_replica_waits_for_a_suspended_members_lease_only_until_its_exit(self) -> None:
        """The suspended member is marked as failed, but could resume until its exit is reported."""
        scenario = trained("a")
        scenario.trainer("a").stopped = True
        scenario.advance(2.0)
        scenario.expect_notice("a", CauseKind.STOPPED)
        scenario.join("b")
        request_quorum(scenario, "b", step=0)
        scenario.advance(5.0)
        scenario.expect_nothing("b", QuorumFormed)
        scenario.kill("a", cause=EXITED)
        scenario.advance(0.5)
        scenario.expect_quorum("b")


class TestAfterARestart:
    def test_a_standing_quorum_survives_a_lighthouse_restart(self) -> None:
        scenario = trained("a", "b")
        train(scenario, 3.0)
        scenario.restart()
        train(scenario, 10.0)
        assert scenario.job().quorum.stands  # type: ignore[union-attr]
        assert regroups(scenario) == []
        scenario.expect_no_notice()

    def test_a_replica_can_join_a_standing_quorum_after_a_lighthouse_restart(self) -> None:
        scenario = trained("a", "b")
        scenario.restart()
        train(scenario, 3.0)
        scenario.join("c")
        request_quorum(scenario, "c", step=0)
        (regroup,) = regroups(scenario)
        assert regroup.quorum_id.epoch == EPOCH
        request_quorum(scenario, "a", "b", step=regroup.at_step)
        scenario.expect_quorum("a", "b", "c")

    def test_an_outdated_standing_quorum_reported_after_a_lighthouse_restart_is_invalidated(self) -> None:
        scenario = trained("a", "b")
        early = claimed(scenario)
        request_quorum(scenario, "a", "b", step=8)
        scenario.join("c")
        request_quorum(scenario, "b", "c", step=9, commit_failures=1)
        scenario.advance(SETTINGS.join_timeout_s + 1.0)
        scenario.expect("c", QuorumFormed)
        scenario.trainer("a").claimed = early
        scenario.restart()
        scenario.advance(1.0)
        assert Regroup(early.quorum_id, early.formation, 0, is_over=True) in regroups(scenario)

    def test_a_standing_quorum_unknown_to_the_new_lighthouse_is_invalidated(self) -> None:
        """The lighthouse that formed the quorum lost its state, and another quorum has formed since."""
        scenario = trained("a")
        scenario.silence("a")
        scenario.start_lighthouse(EPOCH + 1)
        scenario.join("b")
        request_quorum(scenario, "b", step=0)
        scenario.expect_quorum("b")
        scenario.reconnect("a")
        (regroup,) = regroups(scenario)
        assert (regroup.quorum_id.epoch, regroup.at_step, regroup.is_over) == (EPOCH, 0, True)


def test_a_lease_renewal_is_withheld_while_a_failure_notification_is_unpublished() -> None:
    """The response would lack that notification. The next response includes it and renews the lease."""
    scenario = trained("a", "b")
    a = scenario.trainer("a")
    with scenario.one_batch():
        scenario.kill("b", cause=EXITED)
        scenario.send(a.listener_peer, Resync(a.token, EPOCH, 0, 3.5))
    assert scenario.expect("a", NoticeBatch).asked_at == 0.0
    (received,) = renew_lease(scenario, "a", asked_at=4.5)
    assert received.asked_at == 4.5
    assert [notice.incarnation for notice in received.notices] == [Incarnation(EPOCH, 2)]


def test_a_standing_quorum_keeps_its_lease_if_a_restarted_lighthouse_configures_a_shorter_one() -> None:
    claimed = QuorumClaim(QuorumId(EPOCH - 1, 1), (("a", Incarnation(EPOCH - 1, 1)),), 1, lease_s=60.0)
    standing = StandingQuorum(claimed, SETTINGS._replace(standing_lease_s=1.0), now=0.0)
    assert standing.may_be_training(59.0)
    assert not standing.may_be_training(61.0)
