"""How the lighthouse forms quorums and answers quorum requests, tested in virtual time.

A member is a replica that has joined the lighthouse. Each of its quorum requests has a sequence number,
called the round. A request expires after its time to live.
"""

from __future__ import annotations

from typing import Any

import pytest

from procguard.lighthouse.events import BatchEnded, Log, Publish, SendMessage
from procguard.lighthouse.quorum import requests, rules
from procguard.lighthouse.quorum.rules import Formed, Waiting
from procguard.wire.divergence import StateChecksum, append_checksum
from procguard.wire.messages import (
    Ack,
    Divergence,
    NoticeBatch,
    QuorumFormed,
    QuorumRequest,
    Rank,
    Reason,
    Rejected,
    Rejection,
)
from procguard.wire.snapshot_messages import DivergenceView, MemberState
from tests.lighthouse.scenario import Scenario
from tests.lighthouse.trainer import participant


def scenario_of(*names: str, **options: object) -> Scenario:
    """Return a scenario in which the named members have formed their first quorum."""
    scenario = Scenario(**options)
    scenario.join(*names)
    scenario.request_quorum(*names)
    scenario.expect_quorum(*names)
    return scenario


def test_mismatched_state_checksums_are_logged_once_and_shown_in_the_job_status() -> None:
    scenario = scenario_of("a", "b", "c")

    def request_quorum(**sums: int) -> None:
        for name, each in sums.items():
            scenario.request_quorum(name, step=10, data=append_checksum(b"", StateChecksum(False, (each,))))

    request_quorum(a=1, b=1, c=1)
    assert scenario.job().divergence is None
    for _ in range(2):  # The replicas retry the step, so the mismatch is reported twice.
        request_quorum(a=1, b=2, c=1)
    scenario.advance(3.0)
    lines = [effect.text for effect in scenario.effects if isinstance(effect, Log)]
    assert [line for line in lines if "diverged" in line] == [
        "Replicas of job train have diverged: the state of b differs from that of a and c after step 10"
    ]
    found = Divergence(10, ("b",), ("a", "c"), ())
    assert scenario.job().divergence == DivergenceView(pytest.approx(3.0), found)


class TestForming:
    def test_all_members_get_the_same_quorum_sorted_by_replica_id(self) -> None:
        scenario = Scenario()
        scenario.join("b", "c", "a")
        scenario.request_quorum("c", "a")
        scenario.expect_no_quorum()
        scenario.request_quorum("b", step=4, committed_in=9, data=b"mine", world_size=2)
        quorum = scenario.expect_quorum("a", "b", "c")
        assert [p.replica_id for p in quorum.participants] == ["a", "b", "c"]
        b = quorum.participants[1]
        assert (b.step, b.committed_in, b.data, b.world_size) == (4, 9, b"mine", 2)
        assert b.ranks == (Rank("handle of b", "password of b"),)
        assert quorum.quorum_id.epoch == scenario.core.epoch

    def test_requests_that_arrive_together_are_answered_with_one_shared_message(self) -> None:
        scenario = Scenario()
        names = [f"r{number:03d}" for number in range(200)]
        scenario.join(*names)
        before = len(scenario.effects)
        with scenario.one_batch():
            scenario.request_quorum(*names)
        formed = [effect for effect in scenario.effects[before:] if isinstance(effect, SendMessage)]
        assert [type(effect.message) for effect in formed] == [QuorumFormed]
        assert len(formed[0].peers) == 200

    def test_the_quorum_rules_are_evaluated_only_for_requests_that_can_change_the_result(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        decisions: list[Formed | Waiting] = []
        real = rules.decide

        def recording_decide(*situation: Any) -> Formed | Waiting:
            decisions.append(real(*situation))
            return decisions[-1]

        names = [f"r{number:03d}" for number in range(200)]
        scenario = scenario_of(*names)
        monkeypatch.setattr(rules, "decide", recording_decide)
        for name in names:
            scenario.request_quorum(name)
        # Of the 200 requests, only the first one and the one that completes a majority are evaluated.
        assert [type(outcome) for outcome in decisions] == [Waiting, Waiting]
        scenario.expect_quorum(*names)

        # Each shrink_only request is evaluated, because it can change which members the quorum waits for.
        scenario.request_quorum("r000", shrink_only=True)
        scenario.request_quorum("r001", shrink_only=True)
        assert len(decisions) == 4

    def test_the_quorum_id_is_stable_while_the_membership_is_unchanged(self) -> None:
        scenario = Scenario()
        scenario.join("a", "b")
        ids = set()
        for _ in range(5):
            scenario.request_quorum("a", "b")
            ids.add(scenario.expect_quorum("a", "b").quorum_id)
        assert len(ids) == 1

    def test_the_quorum_id_grows_with_each_new_membership(self) -> None:
        scenario = scenario_of("a", "b")
        ids = [scenario.job().quorum.quorum_id]
        for _ in range(3):
            scenario.kill("b")
            scenario.request_quorum("a")
            ids.append(scenario.expect_quorum("a").quorum_id)
            scenario.join("b")
            scenario.request_quorum("b", "a")
            ids.append(scenario.expect_quorum("a", "b").quorum_id)
        assert ids == sorted(set(ids))

    def test_a_quorum_is_logged_only_when_its_membership_changes(self) -> None:
        scenario = scenario_of("a", "b")
        for _ in range(3):
            scenario.request_quorum("a", "b")
        lines = [effect.text for effect in scenario.effects if isinstance(effect, Log)]
        assert [line for line in lines if "Quorum" in line] == [
            f"Quorum {scenario.job().quorum.quorum_id} of job train: 2 replicas (a, b)"
        ]

    def test_the_log_line_of_a_single_replica_uses_the_singular(self) -> None:
        scenario = scenario_of("a")
        scenario.request_quorum("a")
        assert any(each.text.endswith("1 replica (a)") for each in scenario.effects if isinstance(each, Log))

    def test_the_log_line_of_a_large_quorum_truncates_the_member_list(self) -> None:
        names = [f"m{number:02d}" for number in range(60)]
        scenario = scenario_of(*names)
        scenario.request_quorum(*names)
        lines = [effect.text for effect in scenario.effects if isinstance(effect, Log)]
        line = [line for line in lines if "Quorum" in line][-1]
        assert "60 replicas (m00, " in line
        assert line.endswith("m48, m49 and 10 more)")

    def test_the_quorum_id_increases_when_a_member_reports_a_failed_commit(self) -> None:
        scenario = scenario_of("a", "b")
        first = scenario.job().quorum.quorum_id
        scenario.request_quorum("a")
        scenario.request_quorum("b", commit_failures=1)
        second = scenario.expect_quorum("a", "b").quorum_id
        assert second > first
        scenario.request_quorum("a", "b")
        assert scenario.expect_quorum("a", "b").quorum_id == second

    def test_a_new_member_that_has_sent_no_request_does_not_block_a_quorum(self) -> None:
        scenario = scenario_of("a", "b")
        scenario.join("n")
        scenario.request_quorum("a", "b")
        scenario.expect_quorum("a", "b")
        scenario.request_quorum("n")
        scenario.expect_no_quorum()
        scenario.request_quorum("a", "b")
        scenario.expect_quorum("a", "b", "n")

    def test_pending_requests_form_a_quorum_when_the_missing_member_fails(self) -> None:
        scenario = scenario_of("a", "b", "c")
        scenario.request_quorum("a", "b")
        scenario.expect_no_quorum()
        scenario.kill("c")
        scenario.expect_quorum("a", "b")

    def test_a_failure_notification_is_published_before_the_quorum_without_the_failed_member(self) -> None:
        scenario = scenario_of("a", "b", "c")
        scenario.request_quorum("a", "b")
        scenario.effects.clear()
        scenario.kill("c")
        kinds = [
            type(effect.message) for effect in scenario.effects if isinstance(effect, SendMessage | Publish)
        ]
        assert kinds.index(NoticeBatch) < kinds.index(QuorumFormed)

    def test_a_member_that_failed_after_its_request_is_not_in_the_quorum(self) -> None:
        scenario = scenario_of("a", "b", "c")
        scenario.request_quorum("b", "c")
        scenario.kill("b")
        scenario.request_quorum("a")
        scenario.expect_quorum("a", "c")

    def test_jobs_with_the_same_replica_ids_are_isolated(self) -> None:
        scenario = Scenario()
        scenario.join("a", "b", "other:a", "other:b")
        scenario.request_quorum("a", "other:b")
        scenario.expect_no_quorum()
        scenario.request_quorum("b")
        ours = scenario.expect_quorum("a", "b")
        scenario.expect_no_quorum()
        scenario.request_quorum("other:a")
        theirs = scenario.expect_quorum("other:a", "other:b")
        assert (ours.job_id, theirs.job_id) == ("train", "other")
        assert ours.quorum_id != theirs.quorum_id
        scenario.kill("a")
        assert scenario.state("other:a") is MemberState.ALIVE
        assert scenario.batches("other") == []
        assert len(scenario.batches("train")) == 1


class TestSuspects:
    @pytest.mark.parametrize("restore_contact", [Scenario.reconnect, Scenario.send_heartbeat])
    def test_the_request_of_a_disconnected_member_is_kept_but_counts_only_after_it_reconnects(
        self, restore_contact
    ) -> None:
        scenario = scenario_of("a", "b")
        scenario.request_quorum("b")
        scenario.cut("b")
        scenario.request_quorum("a")
        scenario.expect_no_quorum()
        restore_contact(scenario, "b")
        scenario.expect_quorum("a", "b")

    def test_a_quorum_waits_for_a_disconnected_member_until_its_grace_period_expires(self) -> None:
        scenario = scenario_of("a", "b", "c")
        scenario.cut("c")
        scenario.request_quorum("a", "b")
        scenario.advance(0.29)
        scenario.expect_no_quorum()
        scenario.advance(0.02)
        scenario.expect_quorum("a", "b")


class TestRounds:
    def test_a_repeated_request_for_the_same_round_gets_the_same_response(self) -> None:
        scenario = scenario_of("a", "b")
        scenario.request_quorum("a", "b")
        quorum = scenario.expect_quorum("a", "b")
        scenario.repeat_request("a")
        assert scenario.expect("a", QuorumFormed).quorum == quorum
        assert not scenario.member("a").waiting
        scenario.repeat_request("a")
        assert scenario.expect("a", QuorumFormed).quorum == quorum

    def test_a_repeated_request_is_not_answered_while_the_first_response_may_be_in_transit(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        # At this rate, the lighthouse estimates that a response takes one second to arrive.
        monkeypatch.setattr(requests, "RANK_ENTRIES_PER_S", 4)
        scenario = scenario_of("a", "b")
        a = scenario.trainer("a")
        scenario.advance(0.8)
        scenario.repeat_request("a")
        scenario.expect_nothing("a", QuorumFormed)
        scenario.send(a.listener_peer, QuorumRequest(a.token, 9.0, participant(a)))
        # A request on a different connection is answered, because the earlier response may have been lost.
        scenario.expect("a", QuorumFormed)
        scenario.repeat_request("a")
        scenario.expect("a", QuorumFormed)
        scenario.repeat_request("a")
        scenario.expect_nothing("a", QuorumFormed)
        scenario.advance(1.0)
        scenario.repeat_request("a")
        scenario.expect("a", QuorumFormed)

    def test_the_response_goes_to_the_connection_of_the_latest_request(self) -> None:
        scenario = scenario_of("a")
        a = scenario.trainer("a")
        asks = QuorumRequest(a.token, 9.0, participant(a))
        effects = scenario.send(b"new connection", asks)
        assert [effect.peers for effect in effects if isinstance(effect, SendMessage)] == [
            (b"new connection",)
        ]

    def test_a_repeated_request_gets_its_original_quorum_even_if_a_peer_has_failed_since(self) -> None:
        scenario = scenario_of("a", "b", "c")
        scenario.kill("c")
        scenario.request_quorum("a", "b")
        quorum = scenario.expect_quorum("a", "b")
        scenario.kill("a")
        scenario.repeat_request("b")
        assert scenario.expect("b", QuorumFormed).quorum == quorum

    def test_repeating_a_pending_request_does_not_create_a_second_request(self) -> None:
        scenario = scenario_of("a", "b")
        scenario.request_quorum("a")
        for _ in range(10):
            scenario.repeat_request("a")
        scenario.request_quorum("b")
        scenario.expect_quorum("a", "b")
        scenario.expect_no_quorum()

    def test_a_request_for_an_older_round_is_ignored(self) -> None:
        scenario = scenario_of("a", "b")
        a = scenario.trainer("a")
        older = QuorumRequest(a.token, 9.0, participant(a)._replace(round=0))
        scenario.send(a.trainer_peer, older)
        assert not scenario.member("a").waiting
        scenario.request_quorum("a", step=5)
        scenario.advance(0.1)
        scenario.send(a.trainer_peer, QuorumRequest(a.token, 9.0, participant(a)._replace(round=a.round - 1)))
        scenario.expect("a", QuorumFormed)
        scenario.send(a.trainer_peer, older)
        scenario.request_quorum("b")
        assert scenario.expect_quorum("a", "b").participants[0].round == a.round
        assert scenario.count("quorum requests of an older round") == 2

    def test_a_delayed_request_for_an_older_round_does_not_replace_the_pending_request(self) -> None:
        scenario = Scenario()
        a = scenario.join("a")
        scenario.join("b")
        scenario.request_quorum("a")
        late = a.asks
        scenario.request_quorum("a")
        scenario.send(a.trainer_peer, late)
        scenario.request_quorum("b")
        assert scenario.expect_quorum("a", "b").participants[0].round == 2

    def test_an_expired_request_does_not_count_toward_a_quorum_until_it_is_repeated(self) -> None:
        scenario = scenario_of("a", "b")
        scenario.request_quorum("a", ttl_s=4.7)
        scenario.advance(4.6)
        assert scenario.member("a").waiting
        scenario.advance(0.2)
        assert not scenario.member("a").waiting
        assert scenario.job().waiting.reason is Reason.NOBODY_ASKED
        scenario.request_quorum("b")
        scenario.expect_no_quorum()
        scenario.repeat_request("a")
        scenario.expect_quorum("a", "b")

    def test_a_withdrawn_request_is_not_included_in_a_quorum(self) -> None:
        scenario = scenario_of("a", "b")
        scenario.request_quorum("a")
        scenario.trainer("a").round -= 1
        scenario.request_quorum("a", ttl_s=0.0)
        scenario.expect("a", Ack)
        scenario.request_quorum("b")
        scenario.expect_no_quorum()

    def test_withdrawing_a_request_that_was_never_sent_does_not_complete_a_quorum(self) -> None:
        """A member withdraws a request by sending it with a time to live of zero."""
        scenario = scenario_of("a", "b")
        scenario.request_quorum("b")
        with scenario.one_batch():
            scenario.request_quorum("a", ttl_s=0.0)
            scenario.step(BatchEnded())
        scenario.expect_no_quorum()

    def test_a_repeated_request_renews_its_time_to_live(self) -> None:
        scenario = scenario_of("a", "b")
        scenario.request_quorum("a", ttl_s=5.0)
        scenario.advance(4.0)
        scenario.repeat_request("a")
        scenario.advance(4.0)
        assert scenario.member("a").waiting

    def test_a_member_that_rejoins_after_a_failure_may_restart_its_round_numbers(self) -> None:
        scenario = scenario_of("a", "b")
        a = scenario.trainer("a")
        scenario.silence("a")
        scenario.advance(1.1)
        a.round = 0
        scenario.rejoin("a")
        scenario.request_quorum("b", "a")
        scenario.expect_quorum("a", "b")


class TestMinReplicas:
    def test_no_quorum_forms_below_min_replicas(self) -> None:
        scenario = Scenario()
        scenario.join("a", "b", "c", min_replicas=3)
        scenario.request_quorum("a", "b")
        scenario.advance(200.0)
        scenario.expect_no_quorum()
        scenario.request_quorum("c")
        scenario.expect_quorum("a", "b", "c")
        scenario.kill("c")
        scenario.request_quorum("a", "b")
        scenario.expect_waiting("a", Reason.TOO_FEW_REPLICAS, have=2, need=3)
        scenario.advance(200.0)
        scenario.expect_no_quorum()

    def test_the_lighthouses_min_replicas_overrides_a_lower_value_from_a_member(self) -> None:
        scenario = Scenario(min_replicas=2)
        scenario.join("a", min_replicas=1)
        scenario.request_quorum("a")
        scenario.expect_waiting("a", Reason.TOO_FEW_REPLICAS, have=1, need=2)

    def test_a_member_whose_min_replicas_differs_from_that_of_its_job_is_rejected(self) -> None:
        scenario = Scenario()
        scenario.join("a", min_replicas=2)
        other = scenario.join("b", min_replicas=3)
        assert scenario.expect(other, Rejected).reason is Rejection.MIN_REPLICAS_CONFLICT
        assert scenario.job().min_replicas == 2
        scenario.join("b", min_replicas=0)
        assert scenario.state("b") is MemberState.ALIVE, "0 accepts the job's value"
        assert scenario.job().min_replicas == 2
        scenario.join("other:b", min_replicas=3)
        assert scenario.job("other").min_replicas == 3

    def test_a_joining_member_may_change_min_replicas_if_all_earlier_members_have_failed(self) -> None:
        scenario = Scenario()
        scenario.join("a", "b", min_replicas=2)
        scenario.kill("a", "b")
        scenario.join("a", min_replicas=3)
        assert scenario.job().min_replicas == 3

    def test_a_process_rejected_for_a_duplicate_replica_id_does_not_change_min_replicas(self) -> None:
        scenario = Scenario()
        scenario.join("a", min_replicas=2)
        intruder = scenario.join("a", min_replicas=1)
        assert scenario.expect(intruder, Rejected).reason is Rejection.ID_IN_USE
        assert scenario.job().min_replicas == 2
        scenario.request_quorum("a")
        scenario.advance(200.0)
        scenario.expect_no_quorum()
