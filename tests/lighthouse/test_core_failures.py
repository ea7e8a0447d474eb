"""How the lighthouse detects that a member (a replica) has failed or left, tested in virtual time.

A process joins with a Hello message and is identified by a unique token. An exit report informs the
lighthouse that a process has exited. The lighthouse announces each failure or leave to the peers in a notice.

An incarnation is one membership of a replica, from joining until it fails or leaves. The lighthouse answers a
message from an invalid incarnation with a Rejoin message, which instructs the process to join again.
"""

from __future__ import annotations

import pytest

from procguard.lighthouse import member_list
from procguard.lighthouse.events import Publish, SendMessage, TopicUnsubscribed
from procguard.wire.messages import (
    Ack,
    Cause,
    CauseKind,
    Claim,
    Heartbeat,
    HelloWanted,
    Incarnation,
    Leave,
    LeaveReason,
    NoticeBatch,
    Obituary,
    Phase,
    Process,
    QuorumFormed,
    QuorumRequest,
    Rejected,
    Rejection,
    Rejoin,
)
from procguard.wire.protocol import KIND_OF
from procguard.wire.snapshot_messages import MemberState
from tests.lighthouse.scenario import EPOCH, Scenario
from tests.lighthouse.trainer import participant

ALIVE, SUSPECT, FAILED, LEFT = MemberState
NO_PROCESS = Process("", "", 0, 0)


class TestFailuresAndDepartures:
    def test_an_exit_report_immediately_marks_the_member_as_failed_with_the_reported_cause(self) -> None:
        scenario = Scenario()
        a = scenario.join("a")
        cause = Cause(CauseKind.PROCESS_EXIT, exit_code=3, text="ValueError: no")
        scenario.kill("a", cause=cause)
        assert scenario.expect_notice("a", CauseKind.PROCESS_EXIT).cause == cause
        assert scenario.expect(a, Ack) == (KIND_OF[Obituary], a.token)
        assert scenario.member("a").cause == cause

    def test_the_notice_is_published_before_the_exit_report_is_acknowledged(self) -> None:
        scenario = Scenario()
        scenario.join("a", "b")
        scenario.effects.clear()
        scenario.kill("a")
        kinds = [type(e.message) for e in scenario.effects if isinstance(e, Publish | SendMessage)]
        assert kinds == [NoticeBatch, Ack]

    def test_an_exit_report_marks_a_disconnected_member_as_failed(self) -> None:
        scenario = Scenario()
        scenario.join("a")
        scenario.cut("a")
        scenario.kill("a")
        scenario.expect_notice("a", CauseKind.PROCESS_EXIT)

    def test_an_exit_report_without_a_token_applies_only_to_the_member_whose_process_matches(self) -> None:
        """The job, PID, start time, boot ID and PID namespace must match. The hostname may differ."""
        scenario = Scenario()
        a = scenario.join("a")
        scenario.join("b", "other:c")
        for dead in (
            a.process._replace(start_time=1),
            a.process._replace(start_time=0),
            a.process._replace(boot_id="another boot"),
            a.process._replace(pid_namespace=a.process.pid_namespace + 1),
            a.process._replace(boot_id=""),
            scenario.trainer("other:c").process,
        ):
            scenario.send(b"guard", Obituary("train", b"", dead, Cause(CauseKind.PROCESS_EXIT)))
        scenario.send(b"guard", Obituary("no such job", b"", a.process, Cause(CauseKind.PROCESS_EXIT)))
        for unknown in (Process("host", "", 7, 8), Process("host", "boot", 7, 0)):
            scenario.join(f"on {unknown}", process=unknown)
            scenario.send(b"guard", Obituary("train", b"", unknown, Cause(CauseKind.PROCESS_EXIT)))
        scenario.expect_no_notice()
        dead = a.process._replace(host="the same, by another name")
        scenario.send(b"guard", Obituary("train", b"", dead, Cause(CauseKind.PROCESS_EXIT, exit_code=1)))
        scenario.expect_notice("a", CauseKind.PROCESS_EXIT)
        scenario.expect_no_notice()
        assert scenario.core.members.dead_tokens == {}

    def test_an_exit_report_marks_all_live_members_in_the_exited_process_as_failed(self) -> None:
        scenario = Scenario()
        a = scenario.join("a")
        scenario.join("b", "c", process=a.process)
        scenario.silence("b")
        scenario.advance(1.1)
        scenario.expect_notice("b", CauseKind.HEARTBEAT_TIMEOUT)
        scenario.send(b"guard", Obituary("train", b"", a.process, Cause(CauseKind.PROCESS_EXIT)))
        scenario.expect_notice("a", CauseKind.PROCESS_EXIT)
        scenario.expect_notice("c", CauseKind.PROCESS_EXIT)
        scenario.expect_no_notice()

    def test_an_exit_report_with_a_members_pid_but_another_token_is_ignored(self) -> None:
        scenario = Scenario()
        a = scenario.join("a")
        # An exec() call keeps the PID and the start time of a process, but changes its token.
        replaced = Cause(CauseKind.PROCESS_REPLACED)
        scenario.send(b"listener before", Obituary("train", b"before exec".ljust(16), a.process, replaced))
        scenario.expect_no_notice()
        assert scenario.state("a") is ALIVE

    def test_a_hello_is_rejected_if_the_exit_report_of_its_process_arrived_first(self) -> None:
        scenario = Scenario()
        a = scenario.new_trainer("a")
        scenario.kill(a)
        scenario.expect(a, Ack)
        scenario.send(a.trainer_peer, a.hello())
        rejection = scenario.expect(a, Rejected)
        assert rejection.reason is Rejection.BURIED
        assert "SIGKILL" in rejection.text
        scenario.join("a")
        assert scenario.state("a") is ALIVE, "another process may have the name"

    def test_a_process_cannot_join_again_after_its_exit_was_reported(self) -> None:
        scenario = Scenario()
        a = scenario.join("a")
        scenario.kill("a")
        a.inbox.clear()
        scenario.send(a.trainer_peer, a.hello())
        assert scenario.expect(a, Rejected).reason is Rejection.BURIED

    def test_a_member_that_leaves_is_announced_and_counted_as_left_not_as_failed(self) -> None:
        scenario = Scenario()
        a = scenario.join("a")
        a.step = 6
        scenario.leave("a", step=7)
        notice = scenario.expect_notice("a", CauseKind.LEFT)
        assert notice.left
        assert (notice.step, notice.incarnation) == (7, a.incarnation)
        assert scenario.state("a") is LEFT
        assert scenario.expect(a, Ack) == (KIND_OF[Leave], a.token)
        assert (scenario.count("members that left"), scenario.count("members that failed")) == (1, 0)

    @pytest.mark.parametrize("reason", LeaveReason)
    def test_peers_learn_whether_a_member_has_finished_also_from_an_earlier_lighthouse(self, reason) -> None:
        scenario, expected = Scenario(), reason in (LeaveReason.FINISHED, LeaveReason.UNSTATED)
        scenario.join("a")
        scenario.leave("a", reason=reason)
        notice = scenario.expect_notice("a", CauseKind.LEFT)
        assert (notice.cause.leave_reason, notice.has_finished) == (reason, expected)
        assert notice._replace(cause=Cause(*notice.cause[:5])).has_finished is expected
        if reason:
            for text in ("", "any text"):
                assert notice._replace(cause=notice.cause._replace(text=text)).has_finished is expected

    def test_a_repeated_leave_message_is_acknowledged_again_but_produces_only_one_notice(self) -> None:
        scenario = Scenario()
        a = scenario.join("a")
        scenario.leave("a")
        scenario.leave("a")
        scenario.leave(unknown := scenario.new_trainer("stranger", incarnation=a.incarnation))
        scenario.expect(unknown, Ack)
        scenario.expect(a, Ack)
        scenario.expect(a, Ack)
        scenario.expect_notice("a", CauseKind.LEFT)
        scenario.expect_no_notice()

    def test_a_leave_message_from_an_earlier_incarnation_is_ignored(self) -> None:
        scenario = Scenario()
        a = scenario.join("a")
        earlier = a.incarnation
        scenario.silence("a")
        scenario.advance(1.1)
        scenario.rejoin("a")
        scenario.send(a.trainer_peer, Leave(a.token, earlier, 3))
        assert scenario.state("a") is ALIVE

    def test_a_restarted_lighthouse_requests_a_hello_before_it_accepts_a_leave_message(self) -> None:
        scenario = Scenario()
        a = scenario.join("a")
        scenario.restart()
        a.inbox.clear()
        scenario.leave("a", step=7)
        assert scenario.expect(a, HelloWanted).epoch == scenario.core.epoch
        scenario.send(a.trainer_peer, a.hello(claim=True))
        scenario.leave("a", step=7)
        assert scenario.expect_notice("a", CauseKind.LEFT).step == 7

    def test_an_exit_report_can_mark_a_member_as_left_instead_of_failed(self) -> None:
        """The cause in the exit report is ``CauseKind.LEFT``."""
        scenario = Scenario()
        scenario.join("a")
        scenario.kill("a", cause=Cause(CauseKind.LEFT))
        assert scenario.expect_notice("a", CauseKind.LEFT).left
        assert scenario.state("a") is LEFT

    def test_a_member_that_leaves_on_sigterm_counts_as_left_but_not_as_a_graceful_leave(self) -> None:
        scenario = Scenario()
        scenario.join("a")
        scenario.kill("a", cause=Cause(CauseKind.LEFT, signal=15))
        notice = scenario.expect_notice("a", CauseKind.LEFT)
        assert str(notice) == "a: left after receiving SIGTERM, step 0"
        assert (notice.left, notice.left_in_good_order, scenario.state("a")) == (True, False, LEFT)
        assert (scenario.count("members that left"), scenario.count("members that failed")) == (1, 0)

    @pytest.mark.parametrize("kill_or_leave", [Scenario.kill, Scenario.leave])
    def test_a_member_that_has_failed_or_left_keeps_its_state_and_produces_no_second_notice(
        self, kill_or_leave
    ) -> None:
        scenario = Scenario()
        a = scenario.join("a", progress_timeout_s=0.5)
        a.phase, a.stopped = Phase.COMPUTE, True
        scenario.send_heartbeat("a")
        kill_or_leave(scenario, "a")
        scenario.notices.clear()
        state = scenario.state("a")
        scenario.step(TopicUnsubscribed(a.topic))
        scenario.kill("a")
        scenario.leave("a")
        scenario.advance(10.0)
        scenario.expect_no_notice()
        assert scenario.state("a") is state

    def test_a_member_that_exceeds_several_timeouts_simultaneously_fails_with_one_notice(self) -> None:
        scenario = Scenario()
        a = scenario.join("a", progress_timeout_s=1.0)
        a.stopped, a.phase = True, Phase.COMPUTE
        scenario.send_heartbeat("a")
        scenario.silence("a")
        scenario.now += 5.0
        scenario.end_turn()
        assert len(scenario.notices) == 1
        assert scenario.state("a") is FAILED


class TestStopped:
    def test_a_process_that_is_suspended_for_longer_than_the_heartbeat_timeout_fails(self) -> None:
        scenario = Scenario()
        a = scenario.join("a")
        scenario.advance(1.0)
        a.stopped = True
        scenario.advance(1.0)
        scenario.expect_no_notice()
        scenario.advance(0.2)
        scenario.expect_notice("a", CauseKind.STOPPED)
        assert scenario.expect(a, Rejoin).cause.kind is CauseKind.STOPPED

    def test_a_suspension_shorter_than_the_heartbeat_timeout_is_not_a_failure(self) -> None:
        scenario = Scenario()
        a = scenario.join("a")
        for _ in range(5):
            a.stopped = True
            scenario.advance(0.9)
            a.stopped = False
            scenario.advance(0.2)
        scenario.advance(5.0)
        scenario.expect_no_notice()

    def test_a_suspended_process_may_rejoin_after_it_resumes(self) -> None:
        scenario = Scenario()
        a = scenario.join("a")
        a.stopped = True
        scenario.advance(1.2)
        assert scenario.state("a") is FAILED
        a.stopped = False
        scenario.rejoin("a")
        scenario.advance(5.0)
        assert scenario.state("a") is ALIVE


class TestStalled:
    def test_a_member_fails_as_stalled_if_its_compute_phase_exceeds_the_progress_timeout(self) -> None:
        scenario = Scenario()
        a = scenario.join("a", progress_timeout_s=3.0)
        a.phase = Phase.COMPUTE
        scenario.advance(3.0)
        scenario.expect_no_notice()
        scenario.advance(0.2)
        assert "3 s in compute" in str(scenario.expect_notice("a", CauseKind.STALLED).cause)

    def test_an_increasing_progress_counter_resets_the_progress_timeout(self) -> None:
        scenario = Scenario()
        a = scenario.join("a", progress_timeout_s=3.0)
        a.phase = Phase.COMPUTE
        for _ in range(5):
            scenario.advance(2.5)
            a.progress += 1
        assert scenario.state("a") is ALIVE

    def test_heartbeats_with_an_unchanged_progress_counter_do_not_reset_the_progress_timeout(self) -> None:
        scenario = Scenario()
        a = scenario.join("a", progress_timeout_s=3.0)
        a.phase, a.progress = Phase.COMPUTE, 7
        scenario.advance(3.3)
        scenario.expect_notice("a", CauseKind.STALLED)

    @pytest.mark.parametrize("phase", [phase for phase in Phase if phase is not Phase.COMPUTE])
    def test_only_the_compute_phase_counts_toward_the_progress_timeout(self, phase: Phase) -> None:
        scenario = Scenario()
        a = scenario.join("a", progress_timeout_s=3.0)
        a.phase = Phase.COMPUTE
        scenario.advance(2.0)
        a.phase = phase
        scenario.advance(60.0)
        assert scenario.state("a") is ALIVE

    def test_a_suspended_process_is_reported_as_stopped_not_as_stalled(self) -> None:
        """The cause is STOPPED even if the progress timeout expires before the heartbeat timeout."""
        scenario = Scenario()
        a = scenario.join("a", progress_timeout_s=0.3)
        a.phase = Phase.COMPUTE
        scenario.send_heartbeat("a")
        a.stopped = True
        scenario.advance(0.5)
        scenario.expect_notice("a", CauseKind.STOPPED)

    def test_a_pause_on_one_rank_suspends_the_progress_timeout_of_its_group(self) -> None:
        scenario = Scenario()
        group = {"group_world_size": 2, "group_run": "run", "progress_timeout_s": 3.0, "phase": Phase.COMPUTE}
        first, _ = scenario.join("a/0", **group), scenario.join("a/1", **group)
        first.phase = Phase.PAUSED
        scenario.advance(60.0)
        first.phase = Phase.COLLECTIVE
        scenario.advance(2.9)
        scenario.expect_no_notice()
        scenario.advance(0.4)
        assert scenario.expect_notice("a", CauseKind.STALLED).cause.text.startswith("rank 1")

    def test_the_progress_timeout_is_off_by_default(self) -> None:
        scenario = Scenario()
        scenario.join("a").phase = Phase.COMPUTE
        scenario.advance(600.0)
        assert scenario.state("a") is ALIVE


class TestEarlierIncarnations:
    def test_a_late_heartbeat_does_not_revive_a_failed_member(self) -> None:
        scenario = Scenario()
        a = scenario.join("a")
        scenario.kill("a")
        scenario.send_heartbeat("a")
        assert scenario.state("a") is FAILED
        assert scenario.expect(a, Rejoin) == (a.token, a.incarnation, Cause(CauseKind.PROCESS_EXIT, signal=9))

    def test_a_heartbeat_of_an_earlier_incarnation_gets_a_rejoin_and_keeps_no_member_alive(self) -> None:
        scenario = Scenario()
        a = scenario.join("a")
        earlier = a.heartbeat()
        scenario.silence("a")
        scenario.advance(1.1)
        scenario.rejoin("a")
        a.inbox.clear()
        scenario.send(a.listener_peer, earlier)
        rejoin = scenario.expect(a, Rejoin)
        assert rejoin.incarnation == earlier.incarnation
        assert rejoin.cause.kind is CauseKind.HEARTBEAT_TIMEOUT
        assert a.sends_heartbeats, "its current incarnation has not ended"
        scenario.silence("a")
        scenario.advance(0.95)
        scenario.send(a.listener_peer, earlier)
        scenario.advance(0.1)
        assert scenario.state("a") is FAILED, "the stale heartbeat must not renew the lease"

    def test_a_process_that_was_replaced_gets_a_rejoin_for_its_heartbeats_and_quorum_requests(self) -> None:
        scenario = Scenario()
        first = scenario.join("a")
        scenario.cut("a")
        scenario.join("a")
        scenario.send_heartbeat(first)
        assert scenario.expect(first, Rejoin).cause.kind is CauseKind.SUPERSEDED
        assert not first.sends_heartbeats
        scenario.request_quorum(first)
        scenario.expect(first, Rejoin)
        scenario.expect_nothing(first, QuorumFormed)

    def test_a_quorum_request_of_a_failed_incarnation_gets_a_rejoin(self) -> None:
        scenario = Scenario()
        a = scenario.join("a")
        scenario.silence("a")
        scenario.advance(1.1)
        scenario.request_quorum("a")
        assert scenario.expect(a, Rejoin).cause.kind is CauseKind.HEARTBEAT_TIMEOUT
        scenario.expect_no_quorum()

    def test_a_quorum_request_of_an_earlier_incarnation_of_a_live_member_gets_a_rejoin(self) -> None:
        scenario = Scenario()
        a = scenario.join("a")
        earlier = QuorumRequest(a.token, 600.0, participant(a))
        scenario.silence("a")
        scenario.advance(1.1)
        scenario.rejoin("a")
        scenario.send(a.trainer_peer, earlier)
        assert scenario.expect(a, Rejoin).incarnation == earlier.participant.incarnation
        assert not scenario.member("a").waiting

    def test_a_process_that_reconnects_with_a_failed_incarnation_gets_a_rejoin(self) -> None:
        scenario = Scenario()
        a = scenario.join("a")
        scenario.silence("a")
        scenario.advance(1.1)
        scenario.reconnect("a")
        assert scenario.expect(a, Rejoin).incarnation == a.incarnation
        assert scenario.state("a") is FAILED

    def test_a_failed_member_gets_a_rejoin_even_after_it_was_removed_from_the_member_list(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(member_list, "ENDED_KEPT_S", 5.0)
        scenario = Scenario()
        a = scenario.join("a")
        scenario.join("b")
        scenario.silence("a")
        scenario.advance(7.0)
        assert [m.replica_id for m in scenario.job().members] == ["b"]
        scenario.send_heartbeat("a")
        scenario.expect(a, HelloWanted)
        assert scenario.expect(a, Rejoin).cause.kind is CauseKind.HEARTBEAT_TIMEOUT
        assert [m.replica_id for m in scenario.job().members] == ["b"]

    def test_a_process_that_reconnects_with_an_incarnation_that_never_existed_gets_a_rejoin(self) -> None:
        scenario = Scenario()
        liar = scenario.new_trainer("a", incarnation=Incarnation(EPOCH, 999))
        scenario.send(liar.trainer_peer, liar.hello(claim=True))
        scenario.expect(liar, Rejoin)
        scenario.send(liar.trainer_peer, liar.hello()._replace(claim=Claim(Incarnation(EPOCH + 9, 1), None)))
        scenario.expect(liar, Rejoin)
        scenario.advance(1.0)
        assert scenario.core.snapshot("", scenario.now).jobs == (), "a job without members is dropped"

    def test_a_quorum_request_with_a_replica_id_other_than_the_senders_gets_a_rejoin(self) -> None:
        scenario = Scenario()
        a = scenario.join("a")
        asks = participant(a)._replace(replica_id="b")
        scenario.send(a.trainer_peer, QuorumRequest(a.token, 9.0, asks))
        scenario.expect(a, Rejoin)
        scenario.expect_no_quorum()

    def test_heartbeats_with_the_wrong_token_do_not_prevent_a_heartbeat_timeout(self) -> None:
        scenario = Scenario()
        a = scenario.join("a")
        scenario.silence("a")
        heartbeat = a.heartbeat()
        assert isinstance(heartbeat, Heartbeat)
        for _ in range(12):
            scenario.advance(0.1)
            scenario.send(b"copycat", heartbeat._replace(token=b"copycat".ljust(16)))
        scenario.expect_notice("a", CauseKind.HEARTBEAT_TIMEOUT)


@pytest.mark.parametrize("function", ["members.Slot.__post_init__", "join_requests.Leases.grant"])
def test_a_bug_during_a_join_leaves_no_member_that_never_times_out(function, monkeypatch):
    scenario = Scenario()
    with monkeypatch.context() as patch, pytest.raises(ZeroDivisionError):
        patch.setattr(f"procguard.lighthouse.{function}", lambda *_: 1 / 0)
        scenario.join("a")
    assert scenario.state("a") is MemberState.FAILED
    scenario.join("a")
    assert scenario.state("a") is MemberState.ALIVE
