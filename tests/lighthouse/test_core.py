"""How the lighthouse (the server that forms quorums) tracks its members, with a simulated network and clock.

A trainer joins by sending a Hello. The lighthouse replies with a Welcome, which assigns a new incarnation
number for each join. The trainer's listener is a helper process that sends its own Hello, subscribes to
failure notifications, and sends heartbeats. A member becomes "suspect" when its listener disconnects, and is
marked as failed unless it reconnects within a grace period.
"""

from __future__ import annotations

import pytest

from procguard.lighthouse.events import LoopStalled, MessageReceived, TopicSubscribed, TopicUnsubscribed
from procguard.wire.messages import (
    Beacon,
    CauseKind,
    HelloWanted,
    Incarnation,
    Process,
    QuorumRequest,
    Rejected,
    Rejection,
    Resync,
    Welcome,
)
from procguard.wire.snapshot_messages import MemberState
from tests.lighthouse.scenario import EPOCH, SETTINGS, Scenario
from tests.lighthouse.trainer import participant

ALIVE, SUSPECT, FAILED, LEFT = MemberState
NO_PROCESS = Process("", "", 0, 0)


class TestHello:
    def test_hello_from_a_new_process_gets_a_welcome_and_makes_it_a_live_member(self) -> None:
        scenario = Scenario()
        a = scenario.new_trainer("a")
        scenario.send(a.trainer_peer, a.hello())
        assert scenario.expect(a, Welcome) == Welcome(EPOCH, Incarnation(EPOCH, 1), 29511, 0, SETTINGS)
        assert scenario.core.snapshot("train", 0.0).jobs[0].members[0].state is ALIVE

    def test_every_join_gets_a_new_incarnation(self) -> None:
        scenario = Scenario()
        scenario.join("a", "b", "other:a")
        first = {name: scenario.trainer(name).incarnation for name in scenario.trainers}
        scenario.kill("a")
        scenario.join("a")
        assert len({*first.values(), scenario.trainer("a").incarnation}) == 4
        assert scenario.trainer("a").incarnation > first["a"]

    def test_repeated_hello_from_a_member_keeps_its_incarnation_and_causes_no_failure_notification(
        self,
    ) -> None:
        scenario = Scenario()
        a = scenario.join("a")
        incarnation = a.incarnation
        scenario.rejoin("a")
        assert a.incarnation == incarnation
        scenario.expect_no_notice()

    @pytest.mark.parametrize("end_membership", [Scenario.kill, Scenario.leave, Scenario.silence])
    def test_new_process_can_reuse_the_replica_id_of_a_member_that_crashed_left_or_timed_out(
        self, end_membership
    ) -> None:
        scenario = Scenario()
        first = scenario.join("a")
        end_membership(scenario, "a")
        scenario.advance(1.1)
        second = scenario.join("a")
        assert scenario.state("a") is ALIVE
        assert second.incarnation > first.incarnation

    def test_process_marked_as_failed_for_missing_heartbeats_can_rejoin_with_a_new_incarnation(self) -> None:
        scenario = Scenario()
        a = scenario.join("a")
        incarnation = a.incarnation
        scenario.silence("a")
        scenario.advance(1.1)
        assert scenario.state("a") is FAILED
        scenario.rejoin("a")
        assert scenario.state("a") is ALIVE
        assert a.incarnation > incarnation

    def test_process_is_rejected_if_a_live_member_already_has_its_replica_id(self) -> None:
        """The rejection names that member's host and PID. The process can join once that member exits."""
        scenario = Scenario()
        a = scenario.join("a")
        intruder = scenario.join("a")
        rejection = scenario.expect(intruder, Rejected)
        assert rejection.reason is Rejection.ID_IN_USE
        assert (rejection.host, rejection.pid) == (a.process.host, a.process.pid)
        scenario.advance(2.0)
        assert scenario.state("a") is ALIVE
        assert scenario.member("a").incarnation == a.incarnation
        scenario.kill("a")
        scenario.rejoin(intruder)
        assert scenario.member("a").ranks[0].process == intruder.process

    def test_new_process_with_the_replica_id_of_a_suspect_member_replaces_that_member(self) -> None:
        scenario = Scenario()
        first = scenario.join("a")
        scenario.cut("a")
        second = scenario.join("a")
        assert scenario.expect_notice("a", CauseKind.SUPERSEDED).incarnation == first.incarnation
        assert scenario.member("a").incarnation == second.incarnation
        scenario.advance(2.0)
        scenario.expect_no_notice()

    def test_hello_from_an_existing_member_is_ignored_if_it_has_a_different_replica_id_or_job_id(
        self,
    ) -> None:
        scenario = Scenario()
        a = scenario.join("a")
        a.inbox.clear()
        for hello in (a.hello()._replace(replica_id="b"), a.hello()._replace(job_id="other")):
            scenario.send(a.trainer_peer, hello)
        assert a.inbox == []
        assert scenario.count("hellos of a token under a second name") == 2
        assert [m.replica_id for m in scenario.job().members] == ["a"]

    def test_hello_with_a_world_size_of_zero_is_rejected_and_creates_no_job(self) -> None:
        scenario = Scenario()
        a = scenario.new_trainer("a")
        scenario.send(a.trainer_peer, a.hello()._replace(group_world_size=0))
        assert scenario.expect(a, Rejected).reason is Rejection.UNSUPPORTED
        assert scenario.core.snapshot("", 0.0).jobs == ()

    def test_lighthouse_ignores_and_counts_an_incoming_message_of_a_server_to_client_type(self) -> None:
        scenario = Scenario()
        assert scenario.send(b"peer", Beacon(1, 1)) == []
        assert scenario.count("messages that only a lighthouse sends") == 1

    def test_heartbeat_or_request_from_an_unknown_process_is_answered_with_a_request_for_a_hello(
        self,
    ) -> None:
        scenario = Scenario()
        a = scenario.new_trainer("a", incarnation=Incarnation(EPOCH, 1))
        scenario.step(MessageReceived(a.listener_peer, a.heartbeat()))
        scenario.step(MessageReceived(a.trainer_peer, QuorumRequest(a.token, 9.0, participant(a))))
        scenario.step(MessageReceived(a.listener_peer, Resync(a.token, EPOCH, 0)))
        assert a.inbox == [HelloWanted(EPOCH)] * 3


class TestListener:
    def test_listener_gets_exactly_one_welcome_and_only_after_it_has_subscribed(self) -> None:
        scenario = Scenario()
        a = scenario.new_trainer("a")
        scenario.send(a.trainer_peer, a.hello())
        scenario.expect(a, Welcome)
        scenario.send(a.listener_peer, a.hello(claim=True, topic=True))
        scenario.expect_nothing(a, Welcome)
        scenario.step(TopicSubscribed(a.topic))
        assert scenario.expect(a, Welcome).incarnation == a.incarnation
        scenario.step(TopicSubscribed(a.topic))
        scenario.expect_nothing(a, Welcome)

    def test_listener_that_subscribes_before_its_hello_gets_the_welcome_immediately(self) -> None:
        scenario = Scenario()
        a = scenario.new_trainer("a")
        scenario.send(a.trainer_peer, a.hello())
        scenario.step(TopicSubscribed(a.topic))
        a.inbox.clear()
        scenario.send(a.listener_peer, a.hello(claim=True, topic=True))
        scenario.expect(a, Welcome)

    def test_listener_that_reconnects_gets_a_welcome_only_after_it_subscribes_again(self) -> None:
        scenario = Scenario()
        a = scenario.join("a")
        scenario.cut("a")
        a.inbox.clear()
        scenario.send(a.listener_peer, a.hello(claim=True, topic=True))
        scenario.expect_nothing(a, Welcome)
        scenario.step(TopicSubscribed(a.topic))
        scenario.expect(a, Welcome)

    def test_listener_gets_no_welcome_if_its_trainer_has_failed_by_the_time_it_subscribes(self) -> None:
        scenario = Scenario()
        a = scenario.new_trainer("a")
        scenario.send(a.trainer_peer, a.hello())
        scenario.send(a.listener_peer, a.hello(claim=True, topic=True))
        scenario.kill(a)
        a.inbox.clear()
        scenario.step(TopicSubscribed(a.topic))
        scenario.expect_nothing(a, Welcome)

    def test_listener_gets_no_welcome_if_a_new_process_has_replaced_its_trainer_before_it_subscribes(
        self,
    ) -> None:
        scenario = Scenario()
        a = scenario.join("a")
        scenario.cut("a")
        topic, a.topic = a.topic, b"\0new listener"
        scenario.send(a.listener_peer, a.hello(claim=True, topic=True))
        scenario.step(TopicUnsubscribed(a.topic))
        scenario.join("a")
        a.inbox.clear()
        scenario.step(TopicSubscribed(a.topic))
        scenario.step(TopicSubscribed(topic))
        scenario.expect_nothing(a, Welcome)

    def test_a_disconnected_member_becomes_suspect_and_fails_after_the_grace_period(self) -> None:
        scenario = Scenario()
        a = scenario.join("a")
        scenario.advance(1.0)
        scenario.cut("a")
        assert scenario.state("a") is SUSPECT
        scenario.advance(0.29)
        scenario.expect_no_notice()
        scenario.advance(0.02)
        assert scenario.state("a") is FAILED
        assert scenario.expect_notice("a", CauseKind.CONNECTION_LOST).incarnation == a.incarnation

    def test_suspect_member_is_alive_again_after_its_listener_sends_a_hello_even_with_no_heartbeat(
        self,
    ) -> None:
        scenario = Scenario()
        a = scenario.join("a")
        scenario.cut("a")
        scenario.step(TopicSubscribed(a.topic))
        scenario.send(a.listener_peer, a.hello(claim=True, topic=True))
        assert scenario.state("a") is ALIVE

    @pytest.mark.parametrize("reconnect_or_heartbeat", [Scenario.reconnect, Scenario.send_heartbeat])
    def test_suspect_member_stays_a_member_if_it_responds_within_the_grace_period(
        self, reconnect_or_heartbeat
    ) -> None:
        """After a reconnect or a heartbeat, the member is alive again and keeps its incarnation."""
        scenario = Scenario()
        a = scenario.join("a")
        incarnation = a.incarnation
        scenario.cut("a")
        scenario.advance(0.2)
        reconnect_or_heartbeat(scenario, "a")
        assert scenario.state("a") is ALIVE
        assert a.incarnation == incarnation
        a.sends_heartbeats = True
        scenario.advance(2.0)
        assert scenario.state("a") is ALIVE

    @pytest.mark.parametrize("last_message", ["heartbeat", "hello", "hello of a new listener"])
    def test_a_last_message_that_arrives_after_the_disconnect_does_not_defer_to_the_heartbeat_timeout(
        self, last_message
    ) -> None:
        scenario = Scenario()
        a = scenario.join("a")
        scenario.cut("a")
        if last_message == "hello of a new listener":
            a.topic = b"\0new listener"
        message = a.heartbeat() if last_message == "heartbeat" else a.hello(claim=True, topic=True)
        scenario.send(a.listener_peer, message)
        scenario.advance(0.59)
        scenario.expect_no_notice()
        scenario.advance(0.02)
        scenario.expect_notice("a", CauseKind.CONNECTION_LOST)

    def test_a_member_that_has_subscribed_again_has_its_whole_heartbeat_timeout(self) -> None:
        scenario = Scenario()
        scenario.join("a")
        scenario.cut("a")
        scenario.reconnect("a")
        scenario.silence("a")
        scenario.advance(0.99)
        assert scenario.state("a") is ALIVE
        scenario.advance(0.02)
        scenario.expect_notice("a", CauseKind.HEARTBEAT_TIMEOUT)

    def test_a_second_disconnect_does_not_extend_the_grace_period(self) -> None:
        scenario = Scenario()
        a = scenario.join("a")
        scenario.cut("a")
        scenario.advance(0.2)
        scenario.step(TopicUnsubscribed(a.topic))
        scenario.advance(0.11)
        scenario.expect_notice("a", CauseKind.CONNECTION_LOST)

    def test_member_that_has_reconnected_becomes_suspect_again_if_it_disconnects_a_second_time(self) -> None:
        scenario = Scenario()
        a = scenario.join("a")
        scenario.cut("a")
        scenario.step(TopicSubscribed(a.topic))
        a.sends_heartbeats = True
        scenario.advance(1.0)
        assert scenario.state("a") is ALIVE, "heartbeats alone clear the suspect state"
        scenario.cut("a")
        assert scenario.state("a") is SUSPECT

    def test_only_a_disconnect_of_the_current_listener_makes_a_member_suspect(self) -> None:
        """The member replaces its listener, so the disconnect of the old listener is ignored."""
        scenario = Scenario()
        a = scenario.join("a")
        old = a.topic
        a.topic = b"\0thread"
        scenario.reconnect("a")
        scenario.step(TopicUnsubscribed(old))
        assert scenario.state("a") is ALIVE
        scenario.step(TopicUnsubscribed(a.topic))
        assert scenario.state("a") is SUSPECT

    def test_listener_disconnect_still_makes_a_member_suspect_after_the_trainer_repeats_its_hello(
        self,
    ) -> None:
        scenario = Scenario()
        a = scenario.join("a")
        scenario.send(a.trainer_peer, a.hello())
        scenario.step(TopicUnsubscribed(a.topic))
        assert scenario.state("a") is SUSPECT

    def test_member_stays_alive_when_unrelated_clients_subscribe_or_unsubscribe(self) -> None:
        scenario = Scenario()
        scenario.join("a")
        scenario.step(TopicSubscribed(b"train\0"))
        scenario.step(TopicUnsubscribed(b"train\0"))
        scenario.step(TopicUnsubscribed(b"\0never held"))
        assert scenario.state("a") is ALIVE


class TestLease:
    def test_a_member_fails_after_the_heartbeat_timeout_and_no_sooner(self) -> None:
        scenario = Scenario()
        a = scenario.join("a")
        scenario.advance(1.0)
        scenario.silence("a")
        scenario.advance(0.99)
        scenario.expect_no_notice()
        scenario.advance(0.02)
        notice = scenario.expect_notice("a", CauseKind.HEARTBEAT_TIMEOUT)
        assert notice.incarnation == a.incarnation
        assert "1.0" in str(notice.cause)

    def test_heartbeat_timeout_is_longer_for_heartbeats_from_a_trainer_thread_than_from_a_listener(
        self,
    ) -> None:
        scenario = Scenario()
        a = scenario.join("a", threaded=True)
        scenario.silence("a")
        scenario.advance(4.9)
        assert scenario.state("a") is ALIVE
        a.threaded = False
        scenario.send_heartbeat("a")
        scenario.advance(0.9)
        assert scenario.state("a") is ALIVE
        scenario.advance(0.2)
        scenario.expect_notice("a", CauseKind.HEARTBEAT_TIMEOUT)

    def test_new_member_has_a_longer_heartbeat_timeout_until_it_sends_its_first_heartbeat(self) -> None:
        scenario = Scenario()
        a = scenario.new_trainer("a")
        scenario.send(a.trainer_peer, a.hello())
        scenario.advance(4.9)
        scenario.expect_no_notice()
        scenario.advance(0.2)
        scenario.expect_notice("a", CauseKind.HEARTBEAT_TIMEOUT)

    def test_heartbeats_keep_a_member_alive(self) -> None:
        scenario = Scenario()
        scenario.join("a", "b")
        scenario.advance(600.0)
        scenario.expect_no_notice()

    def test_failure_notification_includes_the_last_training_step_that_the_member_reported(self) -> None:
        scenario = Scenario()
        a = scenario.join("a", "b")
        a.step = 8
        scenario.advance(0.1)
        scenario.kill("b")
        assert scenario.expect_notice("b", CauseKind.PROCESS_EXIT).step == 8
        scenario.request_quorum("a", step=9)
        assert scenario.member("a").step == 9

    def test_member_stays_alive_if_its_heartbeat_is_read_before_the_expired_timeout_is_checked(self) -> None:
        scenario = Scenario()
        a = scenario.join("a")
        scenario.silence("a")
        scenario.now += 30.0
        scenario.send_heartbeat("a")
        assert scenario.state("a") is ALIVE
        assert scenario.member("a").ranks[0].beat_age_s == 0.0
        assert a.incarnation == scenario.member("a").incarnation

    def test_long_stall_of_the_lighthouse_event_loop_does_not_mark_any_member_as_failed(self) -> None:
        """The stall does not count toward heartbeat timeouts or grace periods, which expire later."""
        scenario = Scenario()
        scenario.join("a", "b", "c")
        scenario.cut("b")
        scenario.stall(30.0)
        scenario.end_turn()
        scenario.expect_no_notice()
        scenario.silence("a")
        scenario.advance(0.29)
        scenario.expect_no_notice()
        scenario.advance(0.02)
        scenario.expect_notice("b", CauseKind.CONNECTION_LOST)
        scenario.advance(0.68)
        scenario.expect_no_notice()
        scenario.advance(0.02)
        scenario.expect_notice("a", CauseKind.HEARTBEAT_TIMEOUT)
        assert scenario.state("c") is ALIVE
        assert scenario.count("stalls of the lighthouse's own loop") == 1

    def test_member_without_heartbeats_still_times_out_despite_repeated_short_lighthouse_stalls(self) -> None:
        scenario = Scenario()
        scenario.join("a", "b")
        scenario.silence("a")
        for _ in range(5):
            scenario.advance(0.4)
            scenario.stall(0.12)
            scenario.end_turn()
        scenario.expect_notice("a", CauseKind.HEARTBEAT_TIMEOUT)
        assert scenario.state("b") is ALIVE

    def test_stall_of_the_lighthouse_event_loop_is_logged_with_its_duration(self) -> None:
        (effect,) = Scenario().step(LoopStalled(2.5))
        assert "2.500 s" in effect.text
