"""The lighthouse treats all ranks of a replica group as a single member, tested in virtual time.

Each rank has a monitor process (its listener), which connects to the lighthouse with a Hello message. The
listener of rank 0 hosts the group server, which coordinates the group's ranks. The other ranks look up its
address at the lighthouse.

An incarnation is one membership of a group, from joining until it fails or leaves.
"""

from __future__ import annotations

from typing import Any

import pytest

from procguard.lighthouse.events import Log, TopicSubscribed, TopicUnsubscribed
from procguard.wire.messages import (
    AnswerWanted,
    CauseKind,
    Excluded,
    LookedUp,
    Lookup,
    QuorumFormed,
    Reason,
    Rejected,
    Rejection,
    Rejoin,
    Welcome,
)
from procguard.wire.snapshot_messages import MemberState
from tests.lighthouse.scenario import Scenario

ALIVE, SUSPECT, FAILED, LEFT = MemberState
RUN: dict[str, Any] = {"group_world_size": 2, "group_run": "run 1"}


def group(scenario: Scenario, *names: str, **traits: Any) -> None:
    """Join replica groups of two ranks. Rank 0 reports the address of its group server."""
    for name in names:
        scenario.join(name, **(RUN | {"group_address": f"server-of-{name}:1"} | traits))
        scenario.join(f"{name}/1", **(RUN | traits))


def logged(scenario: Scenario) -> list[str]:
    return [effect.text for effect in scenario.effects if isinstance(effect, Log)]


class TestJoining:
    def test_ranks_that_start_together_join_as_one_member_with_the_same_incarnation(self) -> None:
        scenario = Scenario()
        group(scenario, "a")
        assert scenario.trainer("a").incarnation == scenario.trainer("a/1").incarnation
        view = scenario.member("a")
        assert (view.state, view.group_world_size) == (ALIVE, 2)
        assert [(rank.group_rank, rank.process) for rank in view.ranks] == [
            (0, scenario.trainer("a").process),
            (1, scenario.trainer("a/1").process),
        ]
        assert logged(scenario)[-1].endswith(", 2 ranks")

    def test_ranks_get_the_same_incarnation_even_if_rank_1_joins_before_rank_0(self) -> None:
        scenario = Scenario()
        scenario.join("a/1", **RUN)
        scenario.join("a", **RUN)
        assert scenario.trainer("a").incarnation == scenario.trainer("a/1").incarnation

    def test_a_second_process_for_a_live_rank_is_rejected(self) -> None:
        scenario = Scenario()
        group(scenario, "a")
        copy = scenario.join("a/1", **RUN)
        rejection = scenario.expect(copy, Rejected)
        assert rejection.reason is Rejection.ID_IN_USE
        assert rejection.pid == scenario.trainer("a/1").process.pid
        assert "rank 1 of replica_id 'a'" in rejection.text
        assert scenario.state("a") is ALIVE

    def test_a_new_process_that_replaces_a_disconnected_rank_fails_the_groups_incarnation(self) -> None:
        scenario = Scenario()
        group(scenario, "a")
        first = scenario.trainer("a").incarnation
        scenario.cut("a/1")
        scenario.join("a/1", **RUN)
        assert scenario.expect_notice("a", CauseKind.SUPERSEDED).incarnation == first
        scenario.send_heartbeat("a")
        scenario.expect("a", Rejoin)
        assert len(scenario.member("a").ranks) == 1

    def test_a_rank_that_reports_a_different_group_size_is_rejected(self) -> None:
        scenario = Scenario()
        scenario.join("a", **RUN)
        other = scenario.join("a/1", **(RUN | {"group_world_size": 4}))
        assert "use 2" in scenario.expect(other, Rejected).text

    def test_a_restarted_group_is_a_new_incarnation(self) -> None:
        scenario = Scenario()
        group(scenario, "a")
        first = scenario.trainer("a").incarnation
        scenario.kill("a", "a/1")
        scenario.expect_notice("a", CauseKind.PROCESS_EXIT)
        scenario.expect_no_notice()
        group(scenario, "a", group_run="run 2")
        assert scenario.trainer("a").incarnation > first
        assert scenario.trainer("a").incarnation == scenario.trainer("a/1").incarnation

    def test_a_restarted_group_is_rejected_until_its_previous_processes_have_exited(self) -> None:
        scenario = Scenario()
        group(scenario, "a")
        early = scenario.join("a", **(RUN | {"group_run": "run 2"}))
        assert scenario.expect(early, Rejected).reason is Rejection.ID_IN_USE
        scenario.kill("a", "a/1")
        scenario.rejoin(early)
        scenario.expect(early, Welcome)


class TestFailuresAndDepartures:
    def test_the_exit_of_one_rank_fails_the_group(self) -> None:
        scenario = Scenario()
        group(scenario, "a", "b")
        scenario.kill("a/1")
        notice = scenario.expect_notice("a", CauseKind.PROCESS_EXIT)
        assert notice.cause.text == "rank 1"
        assert "killed by SIGKILL (rank 1)" in logged(scenario)[-1]
        assert str(scenario.trainer("a/1").process.pid) in logged(scenario)[-1]
        scenario.send_heartbeat("a")
        assert scenario.expect("a", Rejoin).cause == notice.cause
        scenario.kill("a")
        scenario.expect_no_notice()

    @pytest.mark.parametrize("name", ["a", "a/1"])
    def test_a_heartbeat_timeout_of_any_one_rank_fails_the_group(self, name: str) -> None:
        scenario = Scenario()
        group(scenario, "a")
        scenario.silence(name)
        scenario.advance(0.9)
        scenario.expect_no_notice()
        scenario.advance(0.2)
        scenario.expect_notice("a", CauseKind.HEARTBEAT_TIMEOUT)

    def test_a_group_is_suspect_while_any_rank_is_disconnected_and_fails_after_a_grace_period(self) -> None:
        """A suspect group has not been marked as failed yet, and is alive again once all ranks reconnect."""
        scenario = Scenario()
        group(scenario, "a")
        scenario.cut("a")
        scenario.cut("a/1")
        assert scenario.state("a") is SUSPECT
        scenario.reconnect("a")
        assert scenario.state("a") is SUSPECT
        scenario.reconnect("a/1")
        assert scenario.state("a") is ALIVE
        scenario.cut("a/1")
        scenario.advance(0.31)
        assert scenario.expect_notice("a", CauseKind.CONNECTION_LOST).cause.text == "rank 1"

    def test_one_suspended_rank_fails_the_group(self) -> None:
        scenario = Scenario()
        group(scenario, "a")
        scenario.trainer("a/1").stopped = True
        scenario.advance(1.2)
        scenario.expect_notice("a", CauseKind.STOPPED)

    def test_the_whole_group_leaves_when_one_of_its_ranks_leaves(self) -> None:
        scenario = Scenario()
        group(scenario, "a")
        scenario.leave("a/1", step=7)
        assert scenario.expect_notice("a", CauseKind.LEFT).step == 7
        scenario.leave("a", step=7)
        scenario.kill("a")
        scenario.expect_no_notice()


class TestQuorum:
    def test_rank_0_requests_and_receives_the_quorum_for_its_group(self) -> None:
        scenario = Scenario()
        group(scenario, "a", "b")
        scenario.request_quorum("a", "b")
        quorum = scenario.expect_quorum("a", "b")
        assert [len(p.ranks) for p in quorum.participants] == [2, 2]
        scenario.expect_nothing("a/1", QuorumFormed)

    def test_a_groups_quorum_request_is_ignored_unless_all_ranks_have_joined_and_are_included(self) -> None:
        scenario = Scenario()
        scenario.join("a", **RUN)
        scenario.request_quorum("a")
        scenario.expect_no_quorum()
        assert scenario.count("quorum requests that do not speak for every rank") == 1
        scenario.join("a/1", **RUN)
        scenario.request_quorum("a", ranks=())
        scenario.expect_no_quorum()
        assert scenario.count("quorum requests that do not speak for every rank") == 2
        scenario.request_quorum("a")
        scenario.expect_quorum("a")

    def test_the_first_quorum_waits_for_a_group_whose_ranks_have_not_all_joined(self) -> None:
        scenario = Scenario()
        scenario.join("a", **RUN)
        scenario.join("b")
        scenario.request_quorum("b")
        scenario.expect_waiting("b", Reason.MEMBERS_MISSING, 1, 2)

    def test_a_new_group_server_can_fetch_the_response_to_the_groups_last_quorum_request(self) -> None:
        scenario = Scenario()
        group(scenario, "a")
        a = scenario.trainer("a")
        assert a.incarnation is not None
        scenario.request_quorum("a")
        quorum = scenario.expect_quorum("a")
        for round, incarnation in ((2, a.incarnation), (1, a.incarnation._replace(number=99))):
            scenario.send(b"new server", AnswerWanted(a.token, incarnation, round))
            scenario.expect_nothing("a", QuorumFormed)
        scenario.send(a.listener_peer, AnswerWanted(a.token, a.incarnation, 1))
        assert scenario.expect("a", QuorumFormed).quorum == quorum

    def test_every_rank_is_notified_if_its_group_misses_the_join_timeout_and_is_excluded(self) -> None:
        scenario = Scenario()
        group(scenario, "a", "b", "c")
        scenario.request_quorum("a", "b", "c")
        scenario.expect_quorum("a", "b", "c")
        scenario.request_quorum("a", "b")
        scenario.advance(61)
        scenario.expect_quorum("a", "b")
        scenario.expect("c", Excluded)
        scenario.expect("c/1", Excluded)


class TestLookup:
    def test_a_lookup_returns_the_group_servers_address_once_rank_0_has_joined(self) -> None:
        scenario = Scenario()
        scenario.join("a/1", **RUN)
        rank = scenario.trainer("a/1")
        scenario.send(rank.trainer_peer, Lookup(rank.token))
        assert scenario.expect(rank, LookedUp) == (rank.incarnation, "", 0)
        scenario.join("a", **(RUN | {"group_address": "host:1"}))
        scenario.send(rank.trainer_peer, Lookup(rank.token))
        assert scenario.expect(rank, LookedUp) == (rank.incarnation, "host:1", 0)

    def test_a_lookup_returns_the_new_address_after_the_group_server_has_moved(self) -> None:
        scenario = Scenario()
        group(scenario, "a")
        rank, server = scenario.trainer("a/1"), scenario.trainer("a")
        server.group_address = "host:2"
        scenario.reconnect("a")
        scenario.send(rank.trainer_peer, Lookup(rank.token))
        assert scenario.expect(rank, LookedUp).group_address == "host:2"

    def test_a_delayed_hello_from_a_replaced_listener_does_not_restore_its_old_address(self) -> None:
        """The group stays alive, and a lookup still returns the address of the new listener."""
        scenario = Scenario()
        group(scenario, "a")
        rank, server = scenario.trainer("a/1"), scenario.trainer("a")
        late = server.hello(claim=True, topic=True)
        before = server.topic
        server.topic, server.listener_peer, server.group_address = b"\0next", b"next", "host:2"
        scenario.reconnect("a")
        scenario.send(b"before", late)
        scenario.step(TopicUnsubscribed(before))
        scenario.end_turn()
        assert scenario.state("a") is MemberState.ALIVE
        scenario.send(rank.trainer_peer, Lookup(rank.token))
        assert scenario.expect(rank, LookedUp).group_address == "host:2"
        scenario.cut("a")
        scenario.end_turn()
        assert scenario.state("a") is MemberState.SUSPECT

    @pytest.mark.parametrize("is_subscribed", [True, False])
    def test_a_lookup_returns_the_connected_listener_even_if_another_sent_a_later_hello(
        self, is_subscribed: bool
    ) -> None:
        """The second listener either never subscribes to the lighthouse's notifications or unsubscribes."""
        scenario = Scenario()
        group(scenario, "a")
        rank, server = scenario.trainer("a/1"), scenario.trainer("a")
        stays = server.topic
        server.topic, server.group_address = b"\0thread", "host:2"
        if is_subscribed:
            scenario.step(TopicSubscribed(server.topic))
        scenario.send(b"thread", server.hello(claim=True, topic=True))
        if is_subscribed:
            scenario.step(TopicUnsubscribed(server.topic))
        scenario.end_turn()
        assert scenario.state("a") is MemberState.ALIVE
        scenario.send(rank.trainer_peer, Lookup(rank.token))
        assert scenario.expect(rank, LookedUp).group_address == "server-of-a:1"
        scenario.step(TopicUnsubscribed(stays))
        scenario.end_turn()
        assert scenario.state("a") is MemberState.SUSPECT

    def test_a_lookup_returns_the_address_of_the_listener_that_subscribes_to_notifications(self) -> None:
        """Two listeners of rank 0 send a Hello, but only the first one then subscribes."""
        scenario = Scenario()
        group(scenario, "a")
        rank, server = scenario.trainer("a/1"), scenario.trainer("a")
        scenario.step(TopicUnsubscribed(server.topic))
        hellos = []
        for topic, address in ((b"\0process", "host:2"), (b"\0thread", "host:3")):
            server.topic, server.group_address = topic, address
            hellos.append(server.hello(claim=True, topic=True))
        for hello in hellos:
            scenario.send(hello.topic, hello)
        scenario.step(TopicSubscribed(b"\0process"))
        scenario.send(rank.trainer_peer, Lookup(rank.token))
        assert scenario.expect(rank, LookedUp).group_address == "host:2"

    def test_a_rank_that_looks_up_the_server_of_its_failed_group_is_instructed_to_rejoin(self) -> None:
        scenario = Scenario()
        group(scenario, "a")
        scenario.kill("a")
        rank = scenario.trainer("a/1")
        scenario.send(rank.trainer_peer, Lookup(rank.token))
        assert scenario.expect(rank, Rejoin).cause.kind is CauseKind.PROCESS_EXIT


class TestRestart:
    def two_groups_in_quorum(self) -> Scenario:
        """Return a scenario in which two groups of two ranks have formed a quorum."""
        scenario = Scenario()
        group(scenario, "a", "b")
        scenario.request_quorum("a", "b")
        scenario.expect_quorum("a", "b")
        for name in ("a", "b"):
            scenario.trainer(f"{name}/1").claimed = scenario.trainer(name).claimed
        return scenario

    def test_groups_keep_their_incarnations_if_all_ranks_reconnect_after_a_lighthouse_restart(self) -> None:
        scenario = self.two_groups_in_quorum()
        incarnations = [scenario.trainer(name).incarnation for name in ("a", "b")]
        scenario.restart()
        scenario.advance(3)
        scenario.expect_no_notice()
        assert [scenario.member(name).incarnation for name in ("a", "b")] == incarnations
        assert [scenario.state(name) for name in ("a", "b")] == [ALIVE, ALIVE]
        scenario.request_quorum("a", "b")
        scenario.expect_quorum("a", "b")

    def test_a_group_fails_if_one_rank_does_not_reconnect_after_a_lighthouse_restart(self) -> None:
        scenario = self.two_groups_in_quorum()
        scenario.silence("a/1")
        scenario.restart()
        scenario.advance(1)
        assert scenario.state("a") is SUSPECT
        scenario.advance(1.2)
        scenario.expect_notice("a", CauseKind.LOST_IN_RESTART)
        scenario.request_quorum("b")
        scenario.expect_quorum("b")

    def test_a_group_fails_if_one_rank_exits_just_after_a_lighthouse_restart(self) -> None:
        scenario = self.two_groups_in_quorum()
        scenario.silence("a/1")
        scenario.restart()
        scenario.reconnect("a/1")
        scenario.kill("a/1")
        scenario.expect_notice("a", CauseKind.PROCESS_EXIT)

    def test_a_quorum_participant_has_the_world_size_and_the_ranks_of_its_group(self) -> None:
        scenario = self.two_groups_in_quorum()
        scenario.request_quorum("a", "b")
        participants = scenario.expect_quorum("a", "b").participants
        assert [(each.world_size, len(each.ranks)) for each in participants] == [(2, 2), (2, 2)]
