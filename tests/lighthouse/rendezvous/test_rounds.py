"""Rendezvous rounds of elastic agents: how they form, when they are canceled, and rank assignment.

A run is an elastic job with one agent per node. A round is the set of nodes that start their workers
together, and it is full when it has the maximum number of nodes. A spare is a node that waits because the
round is full. As in torchrun, the last call timeout is the wait for more nodes once the minimum has joined.
"""

from __future__ import annotations

import pytest

from procguard.lighthouse.rendezvous.formation import WORKER_STOP_TIMEOUT_S
from procguard.lighthouse.rendezvous.run import LiveNode, Run
from procguard.wire.messages import Cause, CauseKind, Incarnation, Rejected, Rejoin
from procguard.wire.rendezvous_messages import (
    Finish,
    NodeOffer,
    NodeReport,
    RoundAssignment,
    RoundFormed,
    RoundReason,
    RunEnd,
    RunLimits,
)
from tests.lighthouse.rendezvous.nodes import RUN, Nodes
from tests.lighthouse.scenario import SETTINGS


def two_of_two() -> Nodes:
    nodes = Nodes("2:2")
    nodes.start("a", "b")
    nodes.expect_round("a", "b")
    return nodes


class TestForming:
    def test_a_full_round_forms_immediately(self) -> None:
        nodes = Nodes("2:2")
        nodes.start("a")
        assert nodes.reason("a") is RoundReason.TOO_FEW_NODES
        nodes.start("b")
        formed = nodes.expect_round("a", "b")
        assert (formed.id.number, formed.restart_count) == (1, 0)

    def test_more_nodes_may_join_until_the_last_call_timeout(self) -> None:
        nodes = Nodes("1:3", last_call_s=5.0)
        nodes.start("a")
        nodes.advance(3.0)
        nodes.start("b")
        assert nodes.reason("a") is RoundReason.LAST_CALL
        nodes.advance(1.9)
        nodes.expect_no_round()
        nodes.advance(0.2)
        nodes.expect_round("a", "b")

    def test_a_failed_node_is_not_included_in_a_round(self) -> None:
        nodes = Nodes("2:2")
        nodes.start("a")
        nodes.kill("a")
        nodes.start("b")
        nodes.expect_no_round()
        nodes.start("c")
        nodes.expect_round("b", "c")

    def test_a_disconnected_node_is_awaited_during_the_grace_period(self) -> None:
        nodes = Nodes("1:2")
        nodes.start("a")
        nodes.cut("a")
        nodes.start("b")
        nodes.expect_no_round()
        nodes.advance(0.31)  # Node a has failed, so b waits for the last call timeout.
        assert nodes.reason("b") is RoundReason.LAST_CALL

    def test_a_node_that_repeats_its_request_receives_the_same_round(self) -> None:
        nodes = two_of_two()
        node = nodes.trainer("a")
        nodes.send(node.trainer_peer, nodes.reported(node, offer=nodes.offer))
        assert nodes.expect("a", RoundFormed).round.id.number == 1


class TestCanceling:
    def test_a_node_failure_cancels_the_round_and_the_other_nodes_continue(self) -> None:
        nodes = Nodes("1:2")
        nodes.start("a", "b")
        nodes.expect_round("a", "b")
        nodes.kill("b")
        assert nodes.status("a").called_off == "b was lost: killed by SIGKILL"
        nodes.request_round("a")
        formed = nodes.expect_round("a")
        assert (formed.id.number, formed.restart_count) == (2, 0)
        assert nodes.status("a").called_off == ""

    def test_surviving_nodes_are_awaited_while_they_stop_their_workers(self) -> None:
        nodes = Nodes("1:3")
        nodes.start("a", "b", "c")
        nodes.expect_round("a", "b", "c")
        nodes.kill("a")
        nodes.request_round("c")
        assert nodes.reason("c") is RoundReason.NODES_MISSING
        nodes.request_round("b")
        nodes.expect_round("c", "b")  # b keeps its rank, c fills the gap

    def test_the_wait_for_nodes_to_stop_their_workers_is_bounded(self) -> None:
        nodes = Nodes("1:3", last_call_s=0.0)
        nodes.start("a")
        nodes.expect_round("a")
        nodes.start("b", "c")
        nodes.request_round("a")
        nodes.expect_round("a", "b", "c")
        nodes.kill("a")
        nodes.request_round("c")
        nodes.advance(WORKER_STOP_TIMEOUT_S - 0.1)
        nodes.expect_no_round()
        nodes.advance(0.2)
        nodes.expect_round("c")
        nodes.request_round("b")
        assert nodes.status("c").called_off == "b is waiting to join"

    def test_a_new_node_restarts_a_round_that_is_not_full(self) -> None:
        nodes = Nodes("1:2", last_call_s=1.0)
        nodes.start("a")
        nodes.advance(1.1)
        nodes.expect_round("a")
        nodes.start("b")
        assert nodes.status("a").called_off == "b is waiting to join"
        nodes.request_round("a")
        nodes.expect_round("a", "b")

    def test_a_spare_waits_and_replaces_a_failed_node(self) -> None:
        nodes = two_of_two()
        nodes.start("spare")
        assert nodes.status("a").called_off == ""
        assert nodes.reason("spare") is RoundReason.GOES_ON
        nodes.kill("a")
        assert nodes.reason("spare") is RoundReason.TOO_FEW_NODES
        nodes.request_round("b")
        nodes.expect_round("spare", "b")

    def test_a_spare_does_not_displace_a_live_node(self) -> None:
        nodes = two_of_two()
        nodes.start("s", "t")
        nodes.kill("a")
        assert nodes.reason("s") is RoundReason.NODES_MISSING
        nodes.request_round("b")
        nodes.expect_round("s", "b")
        nodes.expect_nothing("t", RoundFormed)

    def test_a_node_must_rejoin_after_a_heartbeat_timeout(self) -> None:
        nodes = Nodes("1:2")
        nodes.start("a", "b")
        nodes.expect_round("a", "b")
        nodes.silence("b")
        nodes.advance(1.1)
        assert nodes.status("a").called_off == "b was lost: heartbeat timed out (none for 1.000 s)"
        nodes.report("b")
        assert nodes.expect("b", Rejoin).cause.kind is CauseKind.HEARTBEAT_TIMEOUT


class TestKeepAlive:
    @pytest.fixture
    def nodes(self) -> Nodes:
        nodes = Nodes("1:2")
        nodes.start("a", "b", keep_alive_s=15.0)
        nodes.expect_round("a", "b")
        return nodes

    @pytest.mark.parametrize("fault", [Nodes.silence, Nodes.cut])
    def test_silent_node_is_evicted_after_the_timeout(self, nodes, fault) -> None:
        fault(nodes, "b")
        nodes.advance(14.8)
        assert not nodes.status("a").called_off
        nodes.advance(0.4)
        assert nodes.status("a").called_off

    def test_an_exit_report_cancels_the_round_without_waiting_for_the_keep_alive(self, nodes) -> None:
        nodes.kill("b")
        assert "SIGKILL" in nodes.status("a").called_off

    def test_disconnected_node_does_not_delay_a_restart(self, nodes) -> None:
        nodes.cut("b")
        nodes.report("a", failure="connection reset")
        nodes.request_round("a")
        nodes.advance(SETTINGS.disconnect_grace_s + 0.1)
        assert nodes.expect_round("a").restart_count == 0


class TestFailures:
    def test_worker_failures_on_several_nodes_of_a_round_count_as_one_restart(self) -> None:
        nodes = two_of_two()
        nodes.report("b", failure="exit code 1 (local rank 0)")
        nodes.report("a", failure="connection reset")
        assert nodes.status("a").called_off == "workers failed on b: exit code 1 (local rank 0)"
        nodes.request_round("a", "b")
        assert nodes.expect_round("a", "b").restart_count == 1

    def test_worker_failures_caused_by_a_lost_node_do_not_count_as_a_restart(self) -> None:
        nodes = Nodes("1:2")
        nodes.start("a", "b")
        nodes.expect_round("a", "b")
        nodes.kill("b")
        nodes.report("a", failure="connection reset")
        nodes.request_round("a")
        assert nodes.expect_round("a").restart_count == 0

    def with_one_restart(self) -> Nodes:
        """Return two nodes that have used up their single allowed restart."""
        nodes = Nodes("1:2")
        nodes.limits = nodes.limits._replace(max_restarts=1)
        nodes.start("a", "b")
        nodes.expect_round("a", "b")
        nodes.report("a", failure="exit code 1")
        nodes.request_round("a", "b")
        nodes.expect_round("a", "b")
        return nodes

    def test_the_run_fails_when_the_restart_limit_is_exceeded(self) -> None:
        nodes = self.with_one_restart()
        nodes.trainer("b").inbox.clear()
        nodes.report("b", failure="exit code 1")
        assert all(status.answers == 0 for status in nodes.trainer("b").inbox), "the answer is delayed"
        nodes.advance(SETTINGS.disconnect_grace_s)
        assert nodes.status("a").end is RunEnd.FAILED
        assert nodes.status("a").end_reason == "restart limit (1) reached: workers failed on b: exit code 1"
        nodes.request_round("a", "b")
        nodes.expect_no_round()

    def test_a_worker_failure_just_before_a_node_loss_is_detected_does_not_end_the_run(self) -> None:
        nodes = self.with_one_restart()
        nodes.report("a", failure="connection reset")
        nodes.cut("b")
        nodes.advance(SETTINGS.disconnect_grace_s + 0.1)
        nodes.request_round("a")
        assert nodes.expect_round("a").restart_count == 1
        assert nodes.status("a").end is RunEnd.OPEN


class TestEnding:
    def test_a_new_round_forms_if_one_node_has_finished_and_the_other_fails(self) -> None:
        nodes = two_of_two()
        nodes.start("spare")
        nodes.report("a", finish=Finish.FOR_NOW)
        nodes.kill("b")
        assert nodes.status("a").end is RunEnd.OPEN
        nodes.request_round("a")
        nodes.expect_round("a", "spare")

    def test_run_fails_if_too_few_nodes_can_restart(self) -> None:
        nodes = two_of_two()
        nodes.start("spare")
        nodes.report("a", finish=Finish.FOR_GOOD)
        assert nodes.status("a").end is RunEnd.OPEN
        nodes.kill("b")
        for name in ("a", "spare"):
            assert nodes.status(name).end is RunEnd.FAILED

    def test_a_run_succeeds_if_its_nodes_finish_across_a_lighthouse_restart(self) -> None:
        nodes = two_of_two()
        formed = nodes.core.rendezvous.runs[RUN].round
        nodes.restart()
        for name in "ab":
            nodes.reconnect(name)
            nodes.report(name, finish=Finish.FOR_NOW)
            node = nodes.trainer(name)
            nodes.send(node.trainer_peer, nodes.reported(node, finish=Finish.FOR_NOW, claim=formed))
        assert nodes.status("a").end is RunEnd.SUCCEEDED

    def test_a_finished_node_may_leave_without_canceling_the_round(self) -> None:
        nodes = two_of_two()
        nodes.report("a", finish=Finish.FOR_GOOD)
        nodes.leave("a")
        assert nodes.status("b").called_off == ""
        nodes.report("b", finish=Finish.FOR_GOOD)
        assert nodes.status("b").end is RunEnd.SUCCEEDED

    def test_workers_that_have_finished_run_again_with_those_that_failed(self) -> None:
        nodes = Nodes("1:2")
        nodes.start("a", "b")
        nodes.expect_round("a", "b")
        nodes.report("a", finish=Finish.FOR_NOW)
        nodes.report("b", failure="exit code 1")
        nodes.request_round("b")
        nodes.expect_no_round()
        nodes.request_round("a")
        nodes.expect_round("a", "b")

    def test_permanently_finished_nodes_are_not_awaited(self) -> None:
        nodes = Nodes("1:2")
        nodes.start("a", "b")
        nodes.expect_round("a", "b")
        nodes.report("a", finish=Finish.FOR_GOOD)
        nodes.report("b", failure="exit code 1")
        nodes.request_round("b")
        nodes.expect_round("b")
        assert nodes.status("a").end is RunEnd.OPEN
        nodes.report("b", finish=Finish.FOR_GOOD)
        assert nodes.status("a").end is RunEnd.SUCCEEDED

    def test_next_job_with_the_same_id_does_not_inherit_success(self) -> None:
        nodes = Nodes("1:2", last_call_s=0.0)
        nodes.start("a")
        nodes.expect_round("a")
        nodes.report("a", finish=Finish.FOR_GOOD)
        nodes.start("b")
        assert nodes.status("b").end is RunEnd.OPEN
        nodes.leave("a")
        nodes.request_round("b")
        nodes.expect_round("b")

    def test_the_first_node_to_end_the_run_decides_its_result(self) -> None:
        nodes = two_of_two()
        nodes.report("a", end=RunEnd.FAILED, end_reason="a gave up")
        nodes.report("b", end=RunEnd.SUCCEEDED, end_reason="too late")
        assert nodes.status("b")[-3:-1] == (RunEnd.FAILED, "a gave up")

    def test_a_run_id_can_be_reused_once_all_its_nodes_are_gone(self) -> None:
        nodes = two_of_two()
        nodes.report("a", end=RunEnd.SUCCEEDED)
        nodes.leave("a")
        nodes.kill("b")
        nodes.start("a", "b")
        assert nodes.expect_round("a", "b").id.number == 1


class TestRanks:
    def test_surviving_nodes_keep_their_ranks_and_new_nodes_fill_the_gaps(self) -> None:
        nodes = Nodes("3:3")
        nodes.start("a", "b", "c")
        nodes.expect_round("a", "b", "c")
        nodes.kill("b")
        nodes.request_round("c", "a")
        nodes.start("d")
        nodes.expect_round("a", "d", "c")

    def test_a_requested_node_rank_is_assigned(self) -> None:
        nodes = Nodes("3:3")
        nodes.start("a", node_rank=2)
        nodes.start("b")
        nodes.start("c", node_rank=0)
        nodes.expect_round("c", "b", "a")

    def test_a_duplicate_node_rank_is_rejected(self) -> None:
        nodes = Nodes("2:2")
        nodes.start("a", "b", node_rank=1)
        assert nodes.expect("b", Rejected).text.startswith("node rank 1 ")
        nodes.kill("a")
        nodes.request_round("b", node_rank=1)
        nodes.expect_nothing("b", Rejected)


def test_a_node_with_different_node_limits_is_rejected() -> None:
    nodes = Nodes("2:2")
    nodes.start("a")
    nodes.limits = nodes.limits._replace(max_nodes=3)
    nodes.start("b")
    text = nodes.expect("b", Rejected).text
    assert "2:3 nodes" in text and "2:2 nodes" in text


class CountedName(str):
    """A string that counts the equality comparisons of all its instances."""

    compared = 0

    def __eq__(self, other: object) -> bool:
        CountedName.compared += 1
        return str.__eq__(self, other)

    __hash__ = str.__hash__


def test_a_large_job_restarts_with_a_linear_number_of_name_comparisons() -> None:
    count, incarnation = 200, Incarnation(1, 1)
    run = Run(RUN)
    names = [CountedName(f"node{number}") for number in range(count)]
    live = {name: LiveNode(incarnation, suspect=False) for name in names}
    offer = NodeOffer("10.0.0.1", 29500, 8, None, RunLimits(count, count, 30.0, None))
    CountedName.compared = 0
    for serial in (1, 2):
        for name in names:
            report = NodeReport(
                b"", incarnation, serial, serial - 1, offer, Finish.NOT_YET, "", RunEnd.OPEN, "", None
            )
            assert run.report(b"peer", name, report) is None
        run.update(live, {}, settling=False)
        assert isinstance(run.form(live, 1, settling=False), RoundAssignment)
    assert CountedName.compared < 10 * count


def test_nodes_of_different_runs_do_not_form_a_round() -> None:
    nodes = Nodes("2:2")
    nodes.start("a")
    nodes.join("rdzv/job2:b")
    nodes.request_round("rdzv/job2:b")
    nodes.expect_no_round()


class TestRestartOfTheLighthouse:
    def restart(self, nodes: Nodes, *names: str) -> None:
        """Restart the lighthouse, then let the named nodes reconnect and claim their round."""
        formed = nodes.core.rendezvous.runs[RUN].round
        nodes.restart()
        for name in names:
            nodes.reconnect(name)
            nodes.report(name, claim=formed)

    def test_a_round_survives_a_lighthouse_restart(self) -> None:
        nodes = two_of_two()
        self.restart(nodes, "a")
        nodes.advance(1.0)
        nodes.reconnect("b")
        nodes.report("b")
        nodes.advance(10.0)
        assert (nodes.status("a").round.number, nodes.status("a").called_off) == (1, "")

    def test_a_node_that_does_not_reconnect_cancels_the_round(self) -> None:
        nodes = two_of_two()
        self.restart(nodes, "a")
        nodes.silence("b")
        nodes.advance(2.1)
        assert (
            nodes.status("a").called_off == "b was lost: it did not reconnect after the lighthouse restarted"
        )

    def test_a_new_node_forms_no_round_while_earlier_nodes_reconnect(self) -> None:
        nodes = Nodes("1:2")
        nodes.start("a", "b")
        nodes.expect_round("a", "b")
        formed = nodes.core.rendezvous.runs[RUN].round
        nodes.restart()
        nodes.start("c")
        nodes.advance(1.0)
        nodes.expect_no_round()
        for name in ("a", "b"):
            nodes.reconnect(name)
            nodes.report(name, claim=formed)
        nodes.advance(5.0)
        nodes.expect_no_round()
        assert nodes.status("c").round.number == 1


@pytest.mark.parametrize(
    "cause", [Cause(CauseKind.LEFT, signal=15), Cause(CauseKind.PROCESS_EXIT, exit_code=1)]
)
def test_the_remaining_nodes_receive_the_cause_of_a_node_loss(cause: Cause) -> None:
    nodes = two_of_two()
    nodes.kill("a", cause=cause)
    assert nodes.status("b").called_off == f"a was lost: {cause}"
