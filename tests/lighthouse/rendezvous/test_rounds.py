"""How the lighthouse forms and cancels the rendezvous rounds of an elastic job, tested in virtual time.

A run is an elastic job with one agent per node. A round is the set of nodes that start their workers
together, and it is full when it has the maximum number of nodes. A spare is a node that waits because the
round is full. As in torchrun, the last call timeout is the wait for more nodes once the minimum has joined.
"""

from __future__ import annotations

import pytest

from procguard.lighthouse.rendezvous.formation import WORKER_STOP_TIMEOUT_S
from procguard.lighthouse.rendezvous.node_state import LiveNode
from procguard.lighthouse.rendezvous.run import Run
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

    def test_no_round_forms_while_a_disconnected_node_is_within_its_grace_period(self) -> None:
        nodes = Nodes("1:2")
        nodes.start("a")
        nodes.cut("a")
        nodes.start("b")
        nodes.expect_no_round()
        # After the grace period, the node is marked as failed and its peer waits for the last call timeout.
        nodes.advance(0.31)
        assert nodes.reason("b") is RoundReason.LAST_CALL

    def test_a_node_that_repeats_its_request_receives_the_same_round(self) -> None:
        nodes = two_of_two()
        node = nodes.trainer("a")
        nodes.send(node.trainer_peer, nodes.reported(node, offer=nodes.offer))
        assert nodes.expect("a", RoundFormed).round.id.number == 1


class TestCanceling:
    def test_a_node_failure_cancels_the_round_and_the_surviving_node_forms_a_new_one(self) -> None:
        nodes = Nodes("1:2")
        nodes.start("a", "b")
        nodes.expect_round("a", "b")
        nodes.kill("b")
        assert nodes.status("a").called_off == "b was lost: killed by SIGKILL"
        nodes.request_round("a")
        formed = nodes.expect_round("a")
        assert (formed.id.number, formed.restart_count) == (2, 0)
        assert nodes.status("a").called_off == ""

    def test_the_next_round_waits_for_surviving_nodes_that_are_still_stopping_their_workers(self) -> None:
        nodes = Nodes("1:3")
        nodes.start("a", "b", "c")
        nodes.expect_round("a", "b", "c")
        nodes.kill("a")
        nodes.request_round("c")
        assert nodes.reason("c") is RoundReason.NODES_MISSING
        nodes.request_round("b")
        nodes.expect_round("c", "b")  # Node b keeps rank 1, and node c takes rank 0 from the failed node.

    def test_the_next_round_forms_without_a_node_that_takes_too_long_to_stop_its_workers(self) -> None:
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

    def test_a_new_node_cancels_a_round_that_is_not_full_and_joins_the_next_one(self) -> None:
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

    def test_a_heartbeat_timeout_cancels_the_round_and_the_node_is_instructed_to_rejoin(self) -> None:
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
    def test_an_unreachable_node_cancels_the_round_only_after_its_keep_alive_timeout(
        self, nodes, fault
    ) -> None:
        fault(nodes, "b")
        nodes.advance(14.8)
        assert not nodes.status("a").called_off
        nodes.advance(0.4)
        assert nodes.status("a").called_off

    def test_a_crashed_node_cancels_the_round_without_waiting_for_its_keep_alive_timeout(self, nodes) -> None:
        nodes.kill("b")
        assert "SIGKILL" in nodes.status("a").called_off

    def test_a_worker_restart_does_not_wait_for_the_keep_alive_timeout_of_a_disconnected_node(
        self, nodes
    ) -> None:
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

    def test_a_worker_failure_does_not_exceed_the_restart_limit_if_a_node_loss_explains_it(self) -> None:
        """No restarts are left, and the node loss is detected just after the worker failure."""
        nodes = self.with_one_restart()
        nodes.report("a", failure="connection reset")
        nodes.cut("b")
        nodes.advance(SETTINGS.disconnect_grace_s + 0.1)
        nodes.request_round("a")
        assert nodes.expect_round("a").restart_count == 1
        assert nodes.status("a").end is RunEnd.OPEN


class TestEnding:
    def test_a_finished_node_forms_a_new_round_with_a_spare_if_its_peer_crashes(self) -> None:
        nodes = two_of_two()
        nodes.start("spare")
        nodes.report("a", finish=Finish.PROVISIONAL)
        nodes.kill("b")
        assert nodes.status("a").end is RunEnd.OPEN
        nodes.request_round("a")
        nodes.expect_round("a", "spare")

    def test_the_run_fails_if_too_few_nodes_can_restart_after_a_crash(self) -> None:
        """The run needs two nodes.

        One has crashed, one has finished permanently, and only a spare is left.
        """
        nodes = two_of_two()
        nodes.start("spare")
        nodes.report("a", finish=Finish.FINAL)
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
            nodes.report(name, finish=Finish.PROVISIONAL)
            node = nodes.trainer(name)
            nodes.send(node.trainer_peer, nodes.reported(node, finish=Finish.PROVISIONAL, claim=formed))
        assert nodes.status("a").end is RunEnd.SUCCEEDED

    def test_a_finished_node_may_leave_without_canceling_the_round(self) -> None:
        nodes = two_of_two()
        nodes.report("a", finish=Finish.FINAL)
        nodes.leave("a")
        assert nodes.status("b").called_off == ""
        nodes.report("b", finish=Finish.FINAL)
        assert nodes.status("b").end is RunEnd.SUCCEEDED

    def test_a_finished_node_takes_part_in_the_next_round_if_the_workers_of_its_peer_fail(self) -> None:
        nodes = Nodes("1:2")
        nodes.start("a", "b")
        nodes.expect_round("a", "b")
        nodes.report("a", finish=Finish.PROVISIONAL)
        nodes.report("b", failure="exit code 1")
        nodes.request_round("b")
        nodes.expect_no_round()
        nodes.request_round("a")
        nodes.expect_round("a", "b")

    def test_the_next_round_does_not_wait_for_a_node_that_has_finished_and_will_not_restart(self) -> None:
        nodes = Nodes("1:2")
        nodes.start("a", "b")
        nodes.expect_round("a", "b")
        nodes.report("a", finish=Finish.FINAL)
        nodes.report("b", failure="exit code 1")
        nodes.request_round("b")
        nodes.expect_round("b")
        assert nodes.status("a").end is RunEnd.OPEN
        nodes.report("b", finish=Finish.FINAL)
        assert nodes.status("a").end is RunEnd.SUCCEEDED

    def test_a_new_job_that_reuses_the_id_of_a_successful_run_gets_a_round_of_its_own(self) -> None:
        nodes = Nodes("1:2", last_call_s=0.0)
        nodes.start("a")
        nodes.expect_round("a")
        nodes.report("a", finish=Finish.FINAL)
        nodes.start("b")
        assert nodes.status("b").end is RunEnd.OPEN
        nodes.leave("a")
        nodes.request_round("b")
        nodes.expect_round("b")

    def test_the_first_reported_result_of_a_run_is_not_overwritten_by_a_later_report(self) -> None:
        nodes = two_of_two()
        nodes.report("a", end=RunEnd.FAILED, end_reason="a gave up")
        nodes.report("b", end=RunEnd.SUCCEEDED, end_reason="too late")
        assert (nodes.status("b").end, nodes.status("b").end_reason) == (RunEnd.FAILED, "a gave up")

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


def test_a_node_whose_nnodes_range_differs_from_that_of_the_run_is_rejected() -> None:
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


def test_forming_a_round_takes_a_linear_number_of_node_name_comparisons() -> None:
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

    def test_the_round_is_canceled_if_a_node_does_not_reconnect_after_a_lighthouse_restart(self) -> None:
        nodes = two_of_two()
        self.restart(nodes, "a")
        nodes.silence("b")
        nodes.advance(2.1)
        assert (
            nodes.status("a").called_off == "b was lost: it did not reconnect after the lighthouse restarted"
        )

    def test_after_a_lighthouse_restart_a_new_node_forms_no_round_while_earlier_nodes_reconnect(self) -> None:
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
