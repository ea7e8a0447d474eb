"""``NodeSession``, a node's state machine for rendezvous through the lighthouse, in virtual time.

A round is one completed rendezvous: a fixed set of nodes that share a key-value store. A report is the
message in which a node sends its state, such as a request to join a round, to the lighthouse.
"""

from __future__ import annotations

from typing import Any

import pytest

from procguard.client.membership.session import Reconnect, ToLighthouse
from procguard.client.rendezvous.session import RETRY_DELAY_MAX_S, SILENCE_TIMEOUT_S, NodeSession
from procguard.wire.messages import (
    Cause,
    CauseKind,
    HelloWanted,
    Incarnation,
    Rejected,
    Rejection,
    Rejoin,
)
from procguard.wire.rendezvous_messages import (
    Finish,
    NodeOffer,
    NodeReport,
    RoundAssignment,
    RoundFormed,
    RoundId,
    RoundNode,
    RoundReason,
    RoundWaiting,
    RunEnd,
    RunLimits,
    RunStatus,
    StoreAnswer,
    StoreOperation,
    StoreRequest,
)

TOKEN = bytes(16)
INCARNATION = Incarnation(7, 1)
OFFER = NodeOffer("10.0.0.1", 29500, 2, None, RunLimits(1, 2, 30.0, None))
STATUS = RunStatus(7, 0, RoundId(0, 0), "", 0, RunEnd.OPEN, "", RoundWaiting(RoundReason.GOES_ON, 0, 0, ()))


class Driver:
    """A session and its clock."""

    def __init__(self) -> None:
        self.now = 0.0
        self.session = NodeSession("a", TOKEN, INCARNATION, self.now)

    def receive(self, message: Any) -> None:
        self.session.receive(message, self.now)

    def advance(self, seconds: float = 0.0) -> list[Any]:
        """Advance the clock and return everything that the session sends meanwhile."""
        sent: list[Any] = []
        end = self.now + seconds
        while self.session.next_deadline() <= end:
            self.now = max(self.now, self.session.next_deadline())
            effects = self.session.time_passed(self.now)
            sent += [effect.message if isinstance(effect, ToLighthouse) else effect for effect in effects]
        self.now = end
        return sent

    def report(self) -> NodeReport:
        """Return the single report that is due now."""
        (report,) = self.advance()
        assert isinstance(report, NodeReport)
        return report

    def join_round(self, number: int = 1) -> RoundAssignment:
        self.session.request_round(OFFER, self.now)
        return self.form(number, self.report().serial)

    def form(self, number: int, serial: int) -> RoundAssignment:
        formed = RoundAssignment(RoundId(7, number), 0, (RoundNode("a", INCARNATION, serial, OFFER),))
        self.receive(RoundFormed(7, formed))
        self.receive(STATUS._replace(round=RoundId(7, number), answers=serial))
        return formed


@pytest.fixture
def driver() -> Driver:
    return Driver()


def test_a_report_is_retried_quickly_until_it_is_answered_and_then_resent_at_a_longer_interval(
    driver: Driver,
) -> None:
    driver.session.request_round(OFFER, driver.now)
    first, *again = driver.advance(1.0)
    assert again and set(again) == {first}
    driver.receive(STATUS._replace(answers=first.serial))
    assert driver.session.is_answered
    assert driver.advance(RETRY_DELAY_MAX_S - 0.1) == []
    assert driver.advance(0.1) == [first]


def test_the_session_reconnects_and_resends_its_report_if_the_lighthouse_does_not_reply(
    driver: Driver,
) -> None:
    driver.session.request_round(OFFER, driver.now)
    sent = driver.advance(SILENCE_TIMEOUT_S)
    assert Reconnect() in sent
    assert isinstance(sent[-1], NodeReport)


def test_a_round_assignment_is_accepted_only_if_it_answers_the_latest_join_request(driver: Driver) -> None:
    driver.session.request_round(OFFER, driver.now)
    report = driver.report()
    driver.form(1, report.serial - 1)
    assert driver.session.assignment is None
    formed = driver.form(1, report.serial)
    assert driver.session.assignment == formed


def test_a_cancel_reason_is_set_if_the_lighthouse_cancels_the_round_or_forms_one_without_the_node(
    driver: Driver,
) -> None:
    driver.join_round(3)
    assert driver.session.cancel_reason == ""
    driver.receive(STATUS._replace(round=RoundId(7, 3), called_off="b is gone"))
    assert driver.session.cancel_reason == "b is gone"
    driver.receive(STATUS._replace(round=RoundId(7, 4)))
    assert driver.session.cancel_reason == "the job continued without this node"
    driver.join_round(5)
    assert driver.session.cancel_reason == ""


def test_reports_to_a_restarted_lighthouse_include_the_current_round_until_it_is_confirmed(
    driver: Driver,
) -> None:
    formed = driver.join_round(3)
    driver.advance(RETRY_DELAY_MAX_S)
    driver.receive(HelloWanted(8))
    driver.receive(STATUS._replace(epoch=8))
    assert driver.report().claim == formed
    assert driver.session.cancel_reason == ""
    driver.receive(STATUS._replace(epoch=8, round=RoundId(7, 3)))
    assert driver.advance(RETRY_DELAY_MAX_S)[-1].claim is None


def test_an_eviction_cancels_the_nodes_round_and_reports_after_a_rejoin_use_its_new_identity(
    driver: Driver,
) -> None:
    driver.join_round()
    driver.receive(Rejoin(TOKEN, INCARNATION, Cause(CauseKind.HEARTBEAT_TIMEOUT)))
    assert driver.session.cancel_reason == "the lighthouse evicted this node: heartbeat timed out"
    driver.session.rejoined(b"1" * 16, Incarnation(7, 9))
    driver.session.request_round(OFFER, driver.now)
    assert driver.report()[:2] == (b"1" * 16, (7, 9))


def test_a_stored_rejection_is_cleared_when_the_lighthouse_later_accepts_the_report(driver: Driver) -> None:
    driver.session.request_round(OFFER, driver.now)
    report = driver.report()
    driver.receive(Rejected(Rejection.RUN_CONFLICT, "node rank 1 is that of b", "", 0))
    assert driver.session.rejection and driver.session.first_rejected_at == driver.now
    driver.receive(STATUS._replace(answers=report.serial))
    assert driver.session.rejection is None


def test_a_store_request_is_retried_until_the_matching_answer_arrives(driver: Driver) -> None:
    driver.join_round(2)
    driver.session.request_store(StoreOperation.GET, ("x",), (), 0, driver.now)
    requests = [message for message in driver.advance(2.0) if isinstance(message, StoreRequest)]
    assert len(requests) == 3 and len(set(requests)) == 1
    driver.receive(StoreAnswer(2, requests[0].serial - 1, (b"old",), 0, "", round_over=False))
    assert driver.session.store_answer is None
    driver.receive(StoreAnswer(2, requests[0].serial, (b"new",), 0, "", round_over=False))
    assert driver.session.store_answer and driver.session.store_answer.values == (b"new",)


@pytest.mark.parametrize(("finish", "stops_waiting"), [(Finish.PROVISIONAL, True), (Finish.FINAL, False)])
def test_a_finished_node_stops_waiting_when_its_round_is_canceled_only_if_it_can_be_restarted(
    driver: Driver, finish: Finish, *, stops_waiting: bool
) -> None:
    """A node whose workers have succeeded waits for the other nodes to finish.

    With ``Finish.PROVISIONAL``, its workers restart if the round is canceled. With ``Finish.FINAL``, they
    never restart.
    """
    driver.join_round(1)
    driver.session.finished(finish, driver.now)
    assert not driver.session.should_stop_waiting
    driver.receive(STATUS._replace(round=RoundId(7, 1), called_off="workers failed on b"))
    assert driver.session.should_stop_waiting is stops_waiting
    driver.receive(STATUS._replace(round=RoundId(7, 1), end=RunEnd.SUCCEEDED))
    assert driver.session.has_succeeded
