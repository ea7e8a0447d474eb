"""How a restarted lighthouse rebuilds the membership of its jobs, tested in virtual time.

An incarnation identifies one membership of a replica, from joining until it fails or leaves. The epoch is a
number that increases with each lighthouse start.

A reconnecting member reports its incarnation and its last quorum in a Hello message. That quorum is called
the claimed quorum, and its members are the claimed members. The new lighthouse waits for them to reconnect.
"""

from __future__ import annotations

from typing import Any

import pytest

from procguard.lighthouse import ids
from procguard.lighthouse.events import Log, PersistEpoch, SendMessage
from procguard.wire.messages import (
    EPOCH_MAX,
    CauseKind,
    Claim,
    Excluded,
    Incarnation,
    QuorumClaim,
    QuorumFormed,
    QuorumId,
    Reason,
    Rejoin,
    Welcome,
)
from procguard.wire.snapshot_messages import MemberState
from tests.lighthouse.scenario import EPOCH, SETTINGS, Scenario

ALIVE, SUSPECT, FAILED, _ = MemberState


def trained(*names: str) -> Scenario:
    """Return a scenario in which the named members have formed a quorum."""
    scenario = Scenario()
    scenario.join(*names)
    scenario.request_quorum(*names)
    scenario.expect_quorum(*names)
    return scenario


class TestReconnecting:
    def test_members_that_reconnect_after_a_restart_keep_their_incarnations(self) -> None:
        scenario = trained("a", "b", "c")
        before = {name: scenario.trainer(name).incarnation for name in "abc"}
        scenario.restart()
        scenario.advance(10.0)
        assert {name: scenario.member(name).incarnation for name in "abc"} == before
        assert {scenario.state(name) for name in "abc"} == {ALIVE}
        scenario.expect_no_notice()
        lines = [effect.text for effect in scenario.effects if isinstance(effect, Log)]
        assert f"Replica a joined as incarnation {before['a']}" in lines
        assert f"Replica a reconnected as incarnation {before['a']}" in lines

    def test_the_first_quorum_after_a_restart_has_a_greater_id_than_the_last_one_before_it(self) -> None:
        scenario = trained("a", "b", "c")
        before = scenario.trainer("a").claimed.quorum_id
        scenario.restart()
        scenario.advance(0.2)
        scenario.request_quorum("a", "b", "c")
        quorum = scenario.expect_quorum("a", "b", "c")
        assert quorum.quorum_id > before
        assert quorum.quorum_id.packed > before.packed
        assert quorum.quorum_id.epoch == scenario.core.epoch

    def test_a_quorum_request_that_was_pending_at_the_restart_succeeds_when_it_is_resent(self) -> None:
        scenario = trained("a", "b")
        scenario.request_quorum("a")
        scenario.restart()
        scenario.advance(0.2)
        scenario.send(scenario.trainer("a").trainer_peer, scenario.trainer("a").asks)
        scenario.request_quorum("b")
        scenario.expect_quorum("a", "b")

    def test_a_quorum_request_succeeds_if_it_is_the_first_message_after_a_restart(self) -> None:
        """The request arrives before the trainer's monitor process has reconnected."""
        scenario = trained("a", "b")
        scenario.restart()
        scenario.request_quorum("a", "b")
        scenario.expect_quorum("a", "b")

    def test_members_that_do_not_reconnect_fail_after_twice_the_heartbeat_timeout(self) -> None:
        scenario = trained("a", "b", "c")
        scenario.restart()
        scenario.silence("c")
        scenario.advance(0.2)
        assert scenario.state("c") is SUSPECT
        scenario.request_quorum("a", "b")
        scenario.advance(1.8)
        scenario.expect_no_notice()
        scenario.expect_no_quorum()
        scenario.advance(0.2)
        notice = scenario.expect_notice("c", CauseKind.LOST_IN_RESTART)
        assert notice.incarnation == scenario.trainer("c").incarnation
        scenario.expect_quorum("a", "b")
        (line,) = [e.text for e in scenario.effects if isinstance(e, Log) and "Replica c failed" in e.text]
        assert "pid" not in line, "the restarted lighthouse does not know the process"

    def test_a_member_that_reconnects_too_late_is_marked_as_failed_but_may_rejoin(self) -> None:
        scenario = trained("a", "b")
        scenario.restart()
        scenario.silence("b")
        scenario.advance(3.0)
        scenario.expect_notice("b", CauseKind.LOST_IN_RESTART)
        b = scenario.trainer("b")
        scenario.reconnect("b")
        assert scenario.expect(b, Rejoin).cause.kind is CauseKind.LOST_IN_RESTART
        scenario.rejoin("b")
        scenario.request_quorum("a", "b")
        scenario.expect_quorum("a", "b")

    def test_a_new_process_may_replace_a_member_that_has_not_reconnected(self) -> None:
        scenario = trained("a", "b")
        scenario.restart()
        scenario.silence("b")
        scenario.advance(0.2)
        first = scenario.trainer("b")
        scenario.join("b")
        assert scenario.expect_notice("b", CauseKind.SUPERSEDED).incarnation == first.incarnation
        scenario.reconnect(first)
        scenario.expect(first, Rejoin)
        scenario.advance(3.0)
        scenario.expect_no_notice()
        assert scenario.state("b") is ALIVE

    def test_the_old_incarnation_of_a_replaced_member_is_reported_as_superseded_once_claimed(self) -> None:
        """A new process for replica b joins. Replica a then claims a quorum with b's old incarnation."""
        scenario = trained("a", "b")
        scenario.silence("a", "b")
        old = scenario.trainer("b").incarnation
        scenario.restart()
        scenario.join("b")
        scenario.expect_no_notice()
        scenario.reconnect("a")
        assert scenario.expect_notice("b", CauseKind.SUPERSEDED).incarnation == old
        scenario.advance(3.0)
        scenario.expect_no_notice()

    def test_a_stall_of_the_lighthouses_event_loop_resets_the_deadline_for_reconnecting(self) -> None:
        scenario = trained("a", "b")
        scenario.restart()
        scenario.silence("b")
        scenario.advance(1.0)
        scenario.stall(60.0)
        scenario.end_turn()
        scenario.expect_no_notice()
        scenario.advance(1.9)
        assert scenario.state("b") is SUSPECT
        scenario.reconnect("b")
        scenario.advance(3.0)
        scenario.expect_no_notice()


class TestManyMembersReconnecting:
    """Members reconnect one at a time, which takes longer in total than the timeout for one member."""

    def restarted(self, count: int, **traits: Any) -> tuple[Scenario, list[str]]:
        """Form a quorum of ``count`` members, silence them, and restart the lighthouse."""
        names = [f"m{number:03}" for number in range(count)]
        ranks = names + [
            f"{name}/{rank}" for rank in range(1, traits.get("group_world_size", 1)) for name in names
        ]
        scenario = Scenario()
        scenario.join(*ranks, **traits)
        scenario.request_quorum(*names)
        scenario.expect_quorum(*names)
        for rank in ranks:
            scenario.trainer(rank).claimed = scenario.trainer(names[0]).claimed
        scenario.silence(*ranks)
        scenario.restart()
        return scenario, ranks

    def test_no_member_of_a_large_job_fails_while_its_ranks_reconnect_one_at_a_time(self) -> None:
        scenario, ranks = self.restarted(50, group_world_size=2, group_run="run 1")
        for rank in ranks:
            scenario.reconnect(rank)
            scenario.advance(0.2)
        scenario.advance(5.0)
        scenario.expect_no_notice()
        assert {member.state for member in scenario.job().members} == {ALIVE}

    def test_the_wait_for_the_last_member_is_extended_by_the_time_the_others_took_to_reconnect(self) -> None:
        scenario, ranks = self.restarted(10)
        for rank in ranks[:-1]:
            scenario.reconnect(rank)
            scenario.advance(1.0)
        scenario.advance(6.9)
        scenario.expect_no_notice()
        scenario.advance(0.2)
        scenario.expect_notice("m009", CauseKind.LOST_IN_RESTART)

    def test_reconnecting_peers_do_not_extend_the_wait_for_an_absent_member_indefinitely(self) -> None:
        scenario, ranks = self.restarted(70)
        for rank in ranks[:-1]:
            scenario.reconnect(rank)
            scenario.advance(1.9)
        scenario.expect_notice("m069", CauseKind.LOST_IN_RESTART)

    def test_a_new_job_gets_no_quorum_while_the_members_of_another_job_are_reconnecting(self) -> None:
        scenario, ranks = self.restarted(3)
        scenario.join("other:n")
        scenario.request_quorum("other:n")
        for rank in ranks:
            scenario.reconnect(rank)
            scenario.advance(1.5)
        scenario.expect_no_quorum()
        scenario.advance(2.0)
        scenario.expect_quorum("other:n")


class TestFirstQuorumAfterRestart:
    def test_a_new_member_waits_for_the_members_from_before_the_restart_and_joins_their_quorum(self) -> None:
        scenario = trained("a", "b")
        scenario.silence("a", "b")
        scenario.restart()
        scenario.join("n")
        scenario.request_quorum("n")
        scenario.expect_waiting("n", Reason.SETTLING, have=0, need=1)
        scenario.advance(1.0)
        scenario.reconnect("a", "b")
        scenario.request_quorum("a", "b")
        assert scenario.expect_quorum("a", "b", "n")

    def test_a_new_member_forms_a_quorum_alone_if_no_member_reconnects(self) -> None:
        scenario = Scenario(restarted=True)
        scenario.join("n")
        scenario.request_quorum("n")
        scenario.advance(1.9)
        scenario.expect_no_quorum()
        scenario.advance(0.2)
        scenario.expect_quorum("n")

    def test_a_new_member_gets_a_quorum_exactly_two_heartbeat_timeouts_after_the_restart(self) -> None:
        scenario = Scenario(restarted=True, settings=SETTINGS._replace(heartbeat_timeout_s=0.6))
        scenario.join("n")
        scenario.request_quorum("n")
        scenario.advance(1.19)
        scenario.expect_no_quorum()
        scenario.advance(0.02)
        scenario.expect_quorum("n")

    def test_a_quorum_forms_immediately_if_the_lighthouse_has_started_for_the_first_time(self) -> None:
        scenario = Scenario()
        scenario.join("n")
        scenario.request_quorum("n")
        scenario.expect_quorum("n")

    def test_a_new_member_waits_for_the_join_timeout_if_a_claimed_member_never_reconnects(self) -> None:
        """The other claimed member has exited, so the new member then forms a quorum alone."""
        scenario = trained("a", "b")
        scenario.restart()
        scenario.silence("b")
        scenario.advance(0.2)
        scenario.kill("a")
        scenario.join("n")
        scenario.request_quorum("n")
        scenario.advance(2.0)
        scenario.expect_notice("b", CauseKind.LOST_IN_RESTART)
        scenario.expect_waiting("n", Reason.PREVIOUS_MEMBERS_MISSING, have=0, need=1)
        scenario.advance(57.0)
        scenario.expect_no_quorum()
        scenario.advance(3.0)
        scenario.expect_quorum("n")

    def test_a_new_member_does_not_wait_for_a_replica_whose_node_has_regrouped(self) -> None:
        scenario = trained("a", "b")
        scenario.restart()
        scenario.silence("b")
        scenario.advance(0.2)
        scenario.kill("a")
        scenario.advance(20.0)
        (launch,) = scenario.core.members.launches.latest.values()
        launch.dissolved.add("b")
        scenario.join("n")
        scenario.request_quorum("n")
        scenario.expect_quorum("n")

    def test_a_new_member_gets_a_quorum_immediately_if_all_claimed_members_have_left_or_exited(self) -> None:
        scenario = trained("a", "b")
        scenario.restart()
        scenario.advance(3.0)
        scenario.leave("a")
        scenario.kill("b")
        scenario.join("n")
        scenario.request_quorum("n")
        scenario.expect_quorum("n")

    def test_a_quorum_forms_immediately_if_all_claimed_members_have_failed_and_rejoined(self) -> None:
        scenario = trained("a", "b")
        scenario.restart()
        scenario.advance(3.0)
        scenario.silence("a", "b")
        scenario.advance(5.0)
        scenario.rejoin("a")
        scenario.rejoin("b")
        scenario.request_quorum("a", "b")
        scenario.expect_quorum("a", "b")

    def test_claimed_members_are_no_longer_awaited_once_a_quorum_has_formed_after_the_restart(self) -> None:
        scenario = trained("a", "b")
        scenario.restart()
        scenario.request_quorum("a", "b")
        scenario.expect_quorum("a", "b")
        scenario.advance(3.0)
        scenario.kill("a", "b")
        scenario.join("n")
        scenario.request_quorum("n")
        scenario.expect_quorum("n")

    def test_the_first_member_to_reconnect_waits_for_a_majority_of_its_last_quorum(self) -> None:
        scenario = trained("a", "b", "c")
        scenario.silence("b", "c")
        scenario.restart()
        scenario.advance(0.2)
        scenario.request_quorum("a")
        scenario.expect_waiting("a", Reason.NO_MAJORITY, have=1, need=2)
        scenario.reconnect("b", "c")
        scenario.request_quorum("b", "c")
        scenario.expect_quorum("a", "b", "c")


class TestClaims:
    def test_the_newest_claimed_quorum_determines_which_members_are_awaited(self) -> None:
        scenario = trained("a", "b", "c")
        with_all = scenario.trainer("a").claimed
        scenario.kill("c")
        scenario.request_quorum("a", "b")
        later = scenario.trainer("b").claimed
        scenario.notices.clear()
        for first in (with_all, later):
            scenario.restart()
            scenario.silence("a", "b")
            scenario.trainer("a").claimed, scenario.trainer("b").claimed = first, later
            scenario.reconnect("a", "b")
            scenario.request_quorum("a", "b")
            if first is with_all:
                scenario.advance(2.5)
                scenario.expect_notice("c", CauseKind.LOST_IN_RESTART)
            scenario.expect_quorum("a", "b")
            scenario.expect_no_notice()

    def test_a_failed_member_stays_failed_if_a_later_claimed_quorum_includes_it(self) -> None:
        scenario = trained("a", "b", "c")
        scenario.restart()
        scenario.silence("b", "c")
        scenario.advance(3.0)
        scenario.expect_notice("b", CauseKind.LOST_IN_RESTART)
        scenario.expect_notice("c", CauseKind.LOST_IN_RESTART)
        d = scenario.new_trainer("d", incarnation=Incarnation(EPOCH, 90))
        claim = scenario.trainer("a").claimed
        later = QuorumId(EPOCH, claim.quorum_id.number + 1)
        d.claimed = QuorumClaim(later, (*claim.members, ("d", d.incarnation)))
        scenario.trainers["d"] = d
        scenario.reconnect("d")
        assert [scenario.state(name) for name in "abcd"] == [ALIVE, FAILED, FAILED, ALIVE]
        scenario.advance(3.0)
        scenario.expect_no_notice()

    def test_a_claimed_member_is_awaited_even_if_an_earlier_incarnation_of_it_has_exited(self) -> None:
        scenario = trained("a", "b")
        first = scenario.trainer("b")
        scenario.silence("b")
        scenario.advance(1.1)
        second = scenario.join("b")
        scenario.request_quorum("b", "a")
        scenario.silence("a", "b")
        scenario.restart()
        scenario.reconnect(first)
        scenario.kill(first)
        scenario.notices.clear()
        scenario.reconnect("a")
        assert (scenario.state("b"), scenario.member("b").incarnation) == (SUSPECT, second.incarnation)
        scenario.reconnect(second)
        scenario.advance(3.0)
        scenario.expect_no_notice()

    def test_the_newer_incarnation_replaces_the_older_if_both_reconnect_after_a_restart(self) -> None:
        scenario = Scenario()
        first = scenario.join("a")
        scenario.silence("a")
        scenario.advance(1.1)
        second = scenario.join("a")
        scenario.notices.clear()
        scenario.silence("a")
        scenario.restart()
        scenario.reconnect(first)
        assert scenario.member("a").incarnation == first.incarnation
        scenario.reconnect(second)
        assert scenario.member("a").incarnation == second.incarnation
        assert scenario.expect_notice("a", CauseKind.SUPERSEDED).incarnation == first.incarnation
        scenario.send_heartbeat(first)
        scenario.expect(first, Rejoin)
        assert scenario.member("a").incarnation == second.incarnation

    def test_an_incarnation_is_superseded_if_a_peer_claims_a_newer_one(self) -> None:
        """Replica b reconnects with an old incarnation, but replica a's last quorum has a newer one."""
        scenario = trained("a", "b")
        first = scenario.trainer("b")
        scenario.silence("b")
        scenario.advance(1.1)
        second = scenario.join("b")
        scenario.request_quorum("b", "a")
        scenario.silence("a", "b")
        scenario.notices.clear()
        scenario.restart()
        scenario.reconnect(first, "a")
        assert scenario.expect_notice("b", CauseKind.SUPERSEDED).incarnation == first.incarnation
        assert scenario.state("b") is SUSPECT
        scenario.reconnect(second)
        assert scenario.state("b") is ALIVE
        scenario.advance(3.0)
        scenario.expect_no_notice()

    def test_a_fabricated_claimed_quorum_neither_fails_a_member_nor_changes_the_quorum_id(self) -> None:
        scenario = trained("a", "b")
        current = scenario.trainer("a").claimed
        liar = scenario.join("liar")
        future = Incarnation(EPOCH, 500)
        for quorum in (
            QuorumClaim(QuorumId(EPOCH, 999), (("a", future), ("ghost", future))),
            QuorumClaim(QuorumId(EPOCH + 5, 1), (("a", future),)),
            QuorumClaim(QuorumId(EPOCH - 1, 1), (("ghost", Incarnation(EPOCH - 1, 1)),)),
            QuorumClaim(current.quorum_id, ()),
        ):
            scenario.send(liar.trainer_peer, liar.hello()._replace(claim=Claim(liar.incarnation, quorum)))
        scenario.advance(5.0)
        scenario.expect_no_notice()
        assert scenario.state("a") is ALIVE
        scenario.request_quorum("a", "b")
        assert scenario.expect_quorum("a", "b").quorum_id == current.quorum_id

    def test_a_claimed_member_with_an_incarnation_from_the_current_epoch_is_not_awaited(self) -> None:
        """The new lighthouse has not assigned that incarnation, so the claim must be false."""
        scenario = Scenario(restarted=True)
        liar = scenario.new_trainer("liar", incarnation=Incarnation(EPOCH - 1, 1))
        ours = Incarnation(EPOCH, 2)
        liar.claimed = QuorumClaim(QuorumId(EPOCH - 1, 9), (("a", ours), ("liar", liar.incarnation)))
        scenario.reconnect(liar)
        assert [m.replica_id for m in scenario.job().members] == ["liar"]

    def test_the_reported_age_of_a_claimed_quorum_counts_from_when_its_members_reconnected(self) -> None:
        scenario = trained("a", "b")
        scenario.advance(100.0)
        scenario.restart()
        scenario.advance(5.0)
        assert 4.5 < scenario.job().quorum.age_s <= 5.0


class TestEpochs:
    def test_the_lighthouse_raises_and_persists_its_epoch_if_a_member_reports_a_higher_one(self) -> None:
        scenario = Scenario()
        a = scenario.join("a", epoch=EPOCH + 7)
        assert scenario.core.epoch == EPOCH + 8
        assert a.incarnation.epoch == EPOCH + 8
        assert scenario.expect(a, Welcome).epoch == EPOCH + 8
        kinds = [type(effect) for effect in scenario.effects]
        assert kinds.index(PersistEpoch) < kinds.index(SendMessage), "persisted before it is sent"
        assert PersistEpoch(EPOCH + 8) in scenario.effects
        assert next(e.text for e in scenario.effects if isinstance(e, Log)) == (
            f"Epoch raised to {EPOCH + 8}: a has seen epoch {EPOCH + 7}"
        )

    def test_a_hello_with_an_earlier_epoch_does_not_change_the_epoch(self) -> None:
        scenario = Scenario()
        scenario.join("a", epoch=EPOCH)
        scenario.join("b", epoch=3)
        assert scenario.core.epoch == EPOCH
        assert PersistEpoch not in {type(effect) for effect in scenario.effects}

    def test_an_implausibly_high_epoch_in_a_hello_is_ignored(self) -> None:
        scenario = Scenario()
        scenario.join("a", epoch=EPOCH_MAX)
        scenario.join("b", epoch=(1 << 63) - 1)
        assert scenario.core.epoch == EPOCH
        assert scenario.count("absurd epochs claimed") > 0
        assert scenario.state("a") is ALIVE

    def test_raising_the_epoch_fails_no_member_and_increases_the_next_quorum_id(self) -> None:
        scenario = trained("a", "b")
        before = scenario.trainer("a").claimed.quorum_id
        scenario.join("n", epoch=EPOCH + 7)
        scenario.advance(5.0)
        scenario.expect_no_notice()
        scenario.request_quorum("a", "b")
        assert scenario.expect_quorum("a", "b").quorum_id > before
        scenario.kill("a", "b")
        scenario.request_quorum("n")
        assert scenario.expect_quorum("n"), "it must not wait for the previous quorum's members"

    def test_a_new_member_gets_a_quorum_immediately_if_its_peers_exit_after_an_epoch_increase(self) -> None:
        scenario = trained("a", "b")
        scenario.join("n", epoch=EPOCH + 7)
        scenario.kill("a", "b")
        scenario.request_quorum("n")
        scenario.expect_quorum("n")

    def test_the_epoch_is_raised_when_the_counter_for_quorum_ids_and_incarnations_overflows(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(ids, "NUMBER_MAX", 5)
        scenario = Scenario()
        scenario.join("a")
        given = []
        for _ in range(20):
            given.append(scenario.join("b").incarnation)
            scenario.request_quorum("b", "a")
            given.append(scenario.expect_quorum("a", "b").quorum_id)
            scenario.kill("b")
        assert given == sorted(set(given))
        assert max(one.number for one in given) == 5
        persisted = [effect.epoch for effect in scenario.effects if isinstance(effect, PersistEpoch)]
        assert persisted == list(range(EPOCH + 1, scenario.core.epoch + 1))

    def test_quorum_ids_increase_across_lighthouse_restarts(self) -> None:
        scenario = trained("a", "b")
        ids = [scenario.trainer("a").claimed.quorum_id]
        for _ in range(3):
            scenario.restart()
            scenario.request_quorum("a", "b")
            ids.append(scenario.expect("a", QuorumFormed).quorum.quorum_id)
            scenario.expect("b", QuorumFormed)
        assert ids == sorted(set(ids))
        assert [one.packed for one in ids] == sorted({one.packed for one in ids})


class TestPartlyAnsweredQuorum:
    """The lighthouse crashed after it had sent a quorum to only some of the quorum's members."""

    def test_a_claimed_quorum_is_invalidated_if_one_member_keeps_waiting_for_a_new_quorum(self) -> None:
        """That member may have missed the quorum, so its peers may be blocked and are notified."""
        scenario = trained("a", "b", "c")
        scenario.restart()
        scenario.advance(0.2)
        scenario.request_quorum("a")
        scenario.advance(1.9)
        scenario.expect_nothing("b", Excluded)
        scenario.advance(0.2)
        for name in ("b", "c"):
            assert scenario.expect(name, Excluded).quorum_id > scenario.trainer(name).claimed.quorum_id
        scenario.expect_nothing("a", Excluded)
        scenario.request_quorum("b", "c")
        scenario.expect_quorum("a", "b", "c")

    def test_a_member_is_notified_only_once_that_its_claimed_quorum_is_invalid(self) -> None:
        scenario = trained("a", "b")
        scenario.restart()
        scenario.advance(0.2)
        scenario.request_quorum("a")
        scenario.advance(2.1)
        scenario.expect("b", Excluded)
        scenario.advance(10.0)
        scenario.expect_nothing("b", Excluded)

    def test_a_claimed_quorum_is_not_invalidated_if_all_members_request_the_next_one_in_time(self) -> None:
        scenario = trained("a", "b")
        scenario.restart()
        scenario.advance(10.0)
        scenario.request_quorum("a")
        scenario.advance(1.9)
        scenario.request_quorum("b")
        scenario.advance(10.0)
        for name in ("a", "b"):
            scenario.expect_nothing(name, Excluded)

    def test_without_a_lighthouse_restart_a_quorum_request_does_not_exclude_a_slower_peer(
        self,
    ) -> None:
        scenario = trained("a", "b")
        scenario.request_quorum("a")
        scenario.advance(10.0)
        scenario.expect_nothing("b", Excluded)
