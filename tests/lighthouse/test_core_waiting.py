"""How long the lighthouse waits for members before it forms a quorum, tested in virtual time.

The join timeout limits how long a majority waits for the remaining members (stragglers) to request a quorum.
A member is overdue if it has sent no request for so long that the majority is computed without it.
"""

from __future__ import annotations

import pytest

from procguard.lighthouse.events import MessageReceived, Publish, SendMessage
from procguard.wire.messages import (
    CauseKind,
    Excluded,
    NoticeBatch,
    QuorumFormed,
    QuorumWaiting,
    Reason,
)
from tests.lighthouse.scenario import SETTINGS, Scenario


def scenario_of(*names: str, **options: object) -> Scenario:
    """Return a scenario in which the named members have formed their first quorum."""
    scenario = Scenario(**options)
    scenario.join(*names)
    scenario.request_quorum(*names)
    scenario.expect_quorum(*names)
    return scenario


class TestJoinTimeout:
    def test_a_straggler_is_excluded_after_the_join_timeout(self) -> None:
        scenario = scenario_of("a", "b", "c")
        scenario.request_quorum("a", "b")
        scenario.expect_waiting("a", Reason.PREVIOUS_MEMBERS_MISSING, have=2, need=3)
        scenario.advance(59.4)
        scenario.expect_no_quorum()
        scenario.advance(0.2)
        quorum = scenario.expect_quorum("a", "b")
        assert scenario.expect("c", Excluded) == (scenario.trainer("c").token, quorum.quorum_id)
        scenario.expect_no_notice()

    def test_an_excluded_member_may_be_in_the_next_quorum(self) -> None:
        scenario = scenario_of("a", "b", "c")
        scenario.request_quorum("a", "b")
        scenario.advance(60.1)
        scenario.expect_quorum("a", "b")
        scenario.request_quorum("c")
        scenario.expect_no_quorum()
        scenario.request_quorum("a", "b")
        scenario.expect_quorum("a", "b", "c")

    def test_a_quorum_forms_even_if_the_excluded_straggler_has_no_connection_for_notifications(self) -> None:
        scenario = Scenario(settings=SETTINGS._replace(join_timeout_s=2.0))
        mute = scenario.new_trainer("mute")
        scenario.join("a", "b")
        scenario.send(mute.trainer_peer, mute.hello())
        scenario.request_quorum("a", "b", mute)
        scenario.trainers["mute"] = mute
        scenario.expect_quorum("a", "b", "mute")
        scenario.request_quorum("a", "b")
        scenario.advance(2.1)
        scenario.expect_quorum("a", "b")

    def test_a_member_that_sends_no_request_delays_the_first_quorum_by_the_join_timeout(self) -> None:
        scenario = Scenario()
        scenario.join("a", "b")
        scenario.request_quorum("a")
        scenario.expect_waiting("a", Reason.MEMBERS_MISSING, have=1, need=2)
        scenario.advance(60.1)
        scenario.expect_quorum("a")
        scenario.expect_nothing("b", Excluded)

    def test_the_join_timeout_starts_from_zero_for_each_quorum(self) -> None:
        scenario = scenario_of("a", "b", "c")
        scenario.request_quorum("a", "b")
        scenario.advance(30.0)
        scenario.request_quorum("c")
        scenario.expect_quorum("a", "b", "c")
        scenario.request_quorum("a", "b")
        scenario.advance(59.9)
        scenario.expect_no_quorum()
        scenario.advance(0.2)
        scenario.expect_quorum("a", "b")

    def test_an_excluded_member_is_notified_on_the_connection_of_its_last_heartbeat(self) -> None:
        scenario = scenario_of("a", "b", "c")
        c = scenario.trainer("c")
        scenario.silence("c")
        scenario.request_quorum("a", "b")
        for _ in range(121):
            scenario.advance(0.5)
            scenario.send(b"new connection", c.heartbeat())
        (received,) = [
            e for e in scenario.effects if isinstance(e, SendMessage) and isinstance(e.message, Excluded)
        ]
        assert received.peers == (b"new connection",)

    def test_the_join_timeout_restarts_if_the_majority_is_lost_and_then_regained(self) -> None:
        scenario = scenario_of("a", "b", "c", "d", "e")
        scenario.request_quorum("a", "b", "c")
        scenario.advance(40.0)
        scenario.cut("c")
        assert scenario.job().waiting.reason is Reason.NO_MAJORITY
        scenario.reconnect("c")
        scenario.advance(59.9)
        scenario.expect_no_quorum()
        scenario.advance(0.2)
        scenario.expect_quorum("a", "b", "c")

    def test_a_long_stall_of_the_lighthouses_event_loop_does_not_exclude_a_straggler(self) -> None:
        scenario = scenario_of("a", "b", "c")
        scenario.request_quorum("a", "b")
        scenario.stall(100.0)
        scenario.end_turn()
        scenario.expect_no_quorum()
        scenario.request_quorum("c")
        scenario.expect_quorum("a", "b", "c")

    def test_short_event_loop_stalls_do_not_extend_the_join_timeout_indefinitely(self) -> None:
        scenario = scenario_of("a", "b", "c")
        scenario.request_quorum("a", "b")
        for _ in range(8):
            scenario.advance(9.0)
            scenario.stall(0.2)
        scenario.end_turn()
        scenario.expect_quorum("a", "b")

    def test_a_straggler_that_misses_both_timeouts_is_reported_as_failed_not_as_excluded(self) -> None:
        """Its heartbeat timeout and the join timeout expire in the same event loop iteration."""
        scenario = scenario_of("a", "b", "c")
        scenario.request_quorum("a", "b")
        for now, names in ((59.5, "abc"), (60.6, "ab")):
            scenario.now = now
            for name in names:
                trainer = scenario.trainer(name)
                scenario.step(MessageReceived(trainer.listener_peer, trainer.heartbeat()))
        scenario.effects.clear()
        scenario.end_turn()
        scenario.expect_quorum("a", "b")
        scenario.expect_nothing("c", Excluded)
        kinds = [
            type(effect.message) for effect in scenario.effects if isinstance(effect, SendMessage | Publish)
        ]
        assert kinds.index(NoticeBatch) < kinds.index(QuorumFormed)


class TestProgressBound:
    def test_one_of_two_members_forms_a_quorum_alone_only_after_the_other_is_overdue(self) -> None:
        scenario = scenario_of("a", "b")
        scenario.request_quorum("a")
        scenario.expect_waiting("a", Reason.NO_MAJORITY, have=1, need=2)
        scenario.advance(59.0)
        scenario.expect_no_quorum()
        scenario.expect_waiting("a", Reason.NO_MAJORITY, have=1, need=2)
        scenario.advance(0.5)
        scenario.expect_waiting("a", Reason.PREVIOUS_MEMBERS_MISSING, have=1, need=2)
        scenario.advance(60.0)
        scenario.expect_quorum("a")
        scenario.expect("b", Excluded)

    def test_a_member_is_overdue_after_ten_times_its_longest_step_duration(self) -> None:
        scenario = scenario_of("a", "b")
        scenario.advance(20.0)
        scenario.request_quorum("a", "b")
        scenario.expect_quorum("a", "b")
        scenario.request_quorum("a")
        scenario.advance(199.0)
        scenario.expect_waiting("a", Reason.NO_MAJORITY, have=1, need=2)
        scenario.advance(1.5)
        scenario.expect_waiting("a", Reason.PREVIOUS_MEMBERS_MISSING, have=1, need=2)

    def test_time_spent_waiting_for_a_quorum_does_not_count_toward_the_step_duration(self) -> None:
        scenario = scenario_of("a", "b")
        scenario.request_quorum("b", ttl_s=30.0)
        scenario.advance(30.0)
        scenario.request_quorum("b", ttl_s=30.0)
        scenario.advance(20.0)
        scenario.repeat_request("b")
        scenario.request_quorum("a")
        scenario.expect_quorum("a", "b")
        scenario.request_quorum("a")
        scenario.advance(60.5)
        scenario.expect_waiting("a", Reason.PREVIOUS_MEMBERS_MISSING, have=1, need=2)

    def test_a_member_whose_request_expired_blocks_the_quorum_only_until_it_is_overdue(self) -> None:
        scenario = scenario_of("a")
        scenario.join("n")
        scenario.request_quorum("n", ttl_s=1.0)
        scenario.advance(2.0)
        scenario.request_quorum("a")
        scenario.expect_waiting("a", Reason.NO_MAJORITY, have=1, need=2)
        scenario.advance(60.0)
        scenario.expect_quorum("a")

    def test_two_of_four_members_eventually_form_a_quorum_if_the_other_two_hang(self) -> None:
        scenario = scenario_of("a", "b", "c", "d")
        scenario.request_quorum("a", "b")
        scenario.expect_waiting("a", Reason.NO_MAJORITY, have=2, need=3)
        scenario.advance(121.0)
        scenario.expect_quorum("a", "b")


class TestShrinkOnly:
    def test_a_shrink_only_request_keeps_new_members_waiting_until_the_next_quorum(self) -> None:
        scenario = scenario_of("a", "b", "c")
        scenario.kill("c")
        scenario.join("c", "d", "e")
        scenario.request_quorum("c", "d", "e")
        scenario.request_quorum("a", shrink_only=True)
        scenario.request_quorum("b")
        scenario.expect_quorum("a", "b")
        scenario.expect_waiting("c", Reason.PREVIOUS_MEMBERS_MISSING, have=0, need=2)
        scenario.request_quorum("a", "b")
        scenario.expect_quorum("a", "b", "c", "d", "e")


class TestWaiters:
    def test_only_waiting_members_periodically_receive_the_reason_why_no_quorum_has_formed(self) -> None:
        scenario = scenario_of("a", "b", "c")
        scenario.request_quorum("a")
        scenario.expect_nothing("a", QuorumWaiting)
        for _ in range(3):
            scenario.expect_waiting("a", Reason.NO_MAJORITY, have=1, need=2)
        scenario.expect_nothing("b", QuorumWaiting)
        scenario.request_quorum("b", "c")
        scenario.expect_quorum("a", "b", "c")
        for name in "abc":
            scenario.trainer(name).inbox.clear()
        scenario.advance(2.0)
        scenario.expect_nothing("a", QuorumWaiting)

    def test_a_waiting_member_receives_the_names_of_the_missing_members(self) -> None:
        scenario = scenario_of("a", "b", "c")
        scenario.request_quorum("a", "b")
        scenario.advance(0.5)
        assert scenario.expect("b", QuorumWaiting).missing == ("c",)

    def test_the_status_snapshot_shows_why_no_quorum_has_formed(self) -> None:
        scenario = scenario_of("a", "b", "c")
        scenario.request_quorum("a", "b")
        assert scenario.job().waiting == (Reason.PREVIOUS_MEMBERS_MISSING, 2, 3, ("c",))
        assert [m.waiting for m in scenario.job().members] == [True, True, False]
        scenario.kill("c")
        assert scenario.job().waiting is None
        assert scenario.job().quorum.replica_ids == ("a", "b")


@pytest.mark.parametrize("join_timeout_s", [2.2, 60.0])
def test_a_quorum_forms_without_the_straggler_after_the_configured_join_timeout(
    join_timeout_s: float,
) -> None:
    scenario = scenario_of("a", "b", "c", settings=SETTINGS._replace(join_timeout_s=join_timeout_s))
    scenario.request_quorum("a", "b")
    scenario.advance(join_timeout_s - 0.1)
    scenario.expect_no_quorum()
    scenario.advance(0.15)
    scenario.expect_quorum("a", "b")
    scenario.kill("c")
    scenario.expect_notice("c", CauseKind.PROCESS_EXIT)
