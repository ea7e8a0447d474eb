"""Membership in the lighthouse core: joining, lost connections and leases.

A process joins by sending a Hello with its token (a unique process ID), and the lighthouse replies with a
Welcome. A trainer's listener is a helper process that sends heartbeats and subscribes to failure
notifications (notices). A member is suspect while its listener is disconnected. Its lease is the time that it
may go without a heartbeat.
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
    def test_a_new_process_joins(self) -> None:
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

    def test_a_repeated_hello_of_the_same_process_changes_nothing(self) -> None:
        scenario = Scenario()
        a = scenario.join("a")
        incarnation = a.incarnation
        scenario.rejoin("a")
        assert a.incarnation == incarnation
        scenario.expect_no_notice()

    @pytest.mark.parametrize("end", [Scenario.kill, Scenario.leave, Scenario.silence])
    def test_a_new_process_may_take_the_id_of_one_that_ended(self, end) -> None:
        scenario = Scenario()
        first = scenario.join("a")
        end(scenario, "a")
        scenario.advance(1.1)
        second = scenario.join("a")
        assert scenario.state("a") is ALIVE
        assert second.incarnation > first.incarnation

    def test_a_running_process_that_was_marked_as_failed_may_rejoin(self) -> None:
        scenario = Scenario()
        a = scenario.join("a")
        incarnation = a.incarnation
        scenario.silence("a")
        scenario.advance(1.1)
        assert scenario.state("a") is FAILED
        scenario.rejoin("a")
        assert scenario.state("a") is ALIVE
        assert a.incarnation > incarnation

    def test_an_id_in_use_is_rejected_and_its_holder_named(self) -> None:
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

    def test_a_new_process_supersedes_a_suspect_member(self) -> None:
        scenario = Scenario()
        first = scenario.join("a")
        scenario.cut("a")
        second = scenario.join("a")
        assert scenario.expect_notice("a", CauseKind.SUPERSEDED).incarnation == first.incarnation
        assert scenario.member("a").incarnation == second.incarnation
        scenario.advance(2.0)
        scenario.expect_no_notice()

    def test_a_token_cannot_join_under_a_second_name(self) -> None:
        scenario = Scenario()
        a = scenario.join("a")
        a.inbox.clear()
        for hello in (a.hello()._replace(replica_id="b"), a.hello()._replace(job_id="other")):
            scenario.send(a.trainer_peer, hello)
        assert a.inbox == []
        assert scenario.count("hellos of a token under a second name") == 2
        assert [m.replica_id for m in scenario.job().members] == ["a"]

    def test_unsupported_values_are_rejected(self) -> None:
        scenario = Scenario()
        a = scenario.new_trainer("a")
        scenario.send(a.trainer_peer, a.hello()._replace(group_world_size=0))
        assert scenario.expect(a, Rejected).reason is Rejection.UNSUPPORTED
        assert scenario.core.snapshot("", 0.0).jobs == ()

    def test_incoming_messages_that_only_a_lighthouse_sends_are_ignored_and_counted(self) -> None:
        scenario = Scenario()
        assert scenario.send(b"peer", Beacon(1, 1)) == []
        assert scenario.count("messages that only a lighthouse sends") == 1

    def test_an_unknown_token_triggers_a_hello_request(self) -> None:
        scenario = Scenario()
        a = scenario.new_trainer("a", incarnation=Incarnation(EPOCH, 1))
        scenario.step(MessageReceived(a.listener_peer, a.heartbeat()))
        scenario.step(MessageReceived(a.trainer_peer, QuorumRequest(a.token, 9.0, participant(a))))
        scenario.step(MessageReceived(a.listener_peer, Resync(a.token, EPOCH, 0)))
        assert a.inbox == [HelloWanted(EPOCH)] * 3


class TestListener:
    def test_a_listener_is_welcomed_once_it_has_subscribed(self) -> None:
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

    def test_a_subscribed_listener_is_welcomed_immediately(self) -> None:
        scenario = Scenario()
        a = scenario.new_trainer("a")
        scenario.send(a.trainer_peer, a.hello())
        scenario.step(TopicSubscribed(a.topic))
        a.inbox.clear()
        scenario.send(a.listener_peer, a.hello(claim=True, topic=True))
        scenario.expect(a, Welcome)

    def test_a_disconnected_listener_is_welcomed_only_after_it_subscribes_again(self) -> None:
        scenario = Scenario()
        a = scenario.join("a")
        scenario.cut("a")
        a.inbox.clear()
        scenario.send(a.listener_peer, a.hello(claim=True, topic=True))
        scenario.expect_nothing(a, Welcome)
        scenario.step(TopicSubscribed(a.topic))
        scenario.expect(a, Welcome)

    def test_a_failed_member_is_not_welcomed_when_its_listener_subscribes(self) -> None:
        scenario = Scenario()
        a = scenario.new_trainer("a")
        scenario.send(a.trainer_peer, a.hello())
        scenario.send(a.listener_peer, a.hello(claim=True, topic=True))
        scenario.kill(a)
        a.inbox.clear()
        scenario.step(TopicSubscribed(a.topic))
        scenario.expect_nothing(a, Welcome)

    def test_a_superseded_member_is_not_welcomed_when_its_listener_subscribes(self) -> None:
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

    def test_a_hello_without_a_heartbeat_clears_the_suspect_state(self) -> None:
        scenario = Scenario()
        a = scenario.join("a")
        scenario.cut("a")
        scenario.step(TopicSubscribed(a.topic))
        scenario.send(a.listener_peer, a.hello(claim=True, topic=True))
        assert scenario.state("a") is ALIVE

    @pytest.mark.parametrize("show_alive", [Scenario.reconnect, Scenario.send_heartbeat])
    def test_a_reconnect_within_the_grace_period_keeps_the_incarnation(self, show_alive) -> None:
        scenario = Scenario()
        a = scenario.join("a")
        incarnation = a.incarnation
        scenario.cut("a")
        scenario.advance(0.2)
        show_alive(scenario, "a")
        assert scenario.state("a") is ALIVE
        assert a.incarnation == incarnation
        a.sends_heartbeats = True
        scenario.advance(2.0)
        assert scenario.state("a") is ALIVE

    def test_a_second_disconnect_does_not_extend_the_grace_period(self) -> None:
        scenario = Scenario()
        a = scenario.join("a")
        scenario.cut("a")
        scenario.advance(0.2)
        scenario.step(TopicUnsubscribed(a.topic))
        scenario.advance(0.11)
        scenario.expect_notice("a", CauseKind.CONNECTION_LOST)

    def test_a_second_disconnect_makes_a_reconnected_member_suspect(self) -> None:
        scenario = Scenario()
        a = scenario.join("a")
        scenario.cut("a")
        scenario.step(TopicSubscribed(a.topic))
        a.sends_heartbeats = True
        scenario.advance(1.0)
        assert scenario.state("a") is ALIVE, "heartbeats alone clear the suspect state"
        scenario.cut("a")
        assert scenario.state("a") is SUSPECT

    def test_the_lost_connection_of_a_replaced_listener_is_ignored(self) -> None:
        scenario = Scenario()
        a = scenario.join("a")
        old = a.topic
        a.topic = b"\0thread"
        scenario.reconnect("a")
        scenario.step(TopicUnsubscribed(old))
        assert scenario.state("a") is ALIVE
        scenario.step(TopicUnsubscribed(a.topic))
        assert scenario.state("a") is SUSPECT

    def test_a_hello_of_the_trainer_does_not_replace_its_listener(self) -> None:
        scenario = Scenario()
        a = scenario.join("a")
        scenario.send(a.trainer_peer, a.hello())
        scenario.step(TopicUnsubscribed(a.topic))
        assert scenario.state("a") is SUSPECT

    def test_subscription_changes_for_unknown_topics_are_ignored(self) -> None:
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

    def test_heartbeats_from_a_trainer_thread_give_a_longer_lease_than_those_from_a_listener(self) -> None:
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

    def test_a_member_has_a_longer_lease_until_its_first_heartbeat(self) -> None:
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

    def test_the_notice_names_the_last_known_step(self) -> None:
        scenario = Scenario()
        a = scenario.join("a", "b")
        a.step = 8
        scenario.advance(0.1)
        scenario.kill("b")
        assert scenario.expect_notice("b", CauseKind.PROCESS_EXIT).step == 8
        scenario.request_quorum("a", step=9)
        assert scenario.member("a").step == 9

    def test_received_heartbeats_are_processed_before_leases_expire(self) -> None:
        scenario = Scenario()
        a = scenario.join("a")
        scenario.silence("a")
        scenario.now += 30.0
        scenario.send_heartbeat("a")
        assert scenario.state("a") is ALIVE
        assert scenario.member("a").ranks[0].beat_age_s == 0.0
        assert a.incarnation == scenario.member("a").incarnation

    def test_an_event_loop_stall_fails_no_member(self) -> None:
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

    def test_short_event_loop_stalls_do_not_keep_a_silent_member_alive(self) -> None:
        scenario = Scenario()
        scenario.join("a", "b")
        scenario.silence("a")
        for _ in range(5):
            scenario.advance(0.4)
            scenario.stall(0.12)
            scenario.end_turn()
        scenario.expect_notice("a", CauseKind.HEARTBEAT_TIMEOUT)
        assert scenario.state("b") is ALIVE

    def test_an_event_loop_stall_is_logged(self) -> None:
        (effect,) = Scenario().step(LoopStalled(2.5))
        assert "2.500 s" in effect.text
