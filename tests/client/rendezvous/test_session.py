"""A node's rendezvous session: its retries and its handling of responses."""

from __future__ import annotations

from typing import Any

import pytest

from procguard.client.membership.session import Reconnect, ToLighthouse
from procguard.client.rendezvous.session import RETRY_LAST_S, SILENCE_FIRST_S, NodeSession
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
    Round,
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
LIFE = Incarnation(7, 1)
OFFER = NodeOffer("10.0.0.1", 29500, 2, None, RunLimits(1, 2, 30.0, None))
STATUS = RunStatus(7, 0, RoundId(0, 0), "", 0, RunEnd.OPEN, "", RoundWaiting(RoundReason.GOES_ON, 0, 0, ()))


class Talk:
    """A session and its clock."""

    def __init__(self) -> None:
        self.now = 0.0
        self.session = NodeSession("a", TOKEN, LIFE, self.now)

    def hear(self, message: Any) -> None:
        self.session.receive(message, self.now)

    def said(self, seconds: float = 0.0) -> list[Any]:
        """Advance the clock and return everything that the session sends meanwhile."""
        said: list[Any] = []
        end = self.now + seconds
        while self.session.next_deadline() <= end:
            self.now = max(self.now, self.session.next_deadline())
            effects = self.session.time_passed(self.now)
            said += [effect.message if isinstance(effect, ToLighthouse) else effect for effect in effects]
        self.now = end
        return said

    def report(self) -> NodeReport:
        """Return the single report that is due now."""
        (report,) = self.said()
        assert isinstance(report, NodeReport)
        return report

    def get_place(self, number: int = 1) -> Round:
        self.session.ask_place(OFFER, self.now)
        return self.form(number, self.report().serial)

    def form(self, number: int, serial: int) -> Round:
        formed = Round(RoundId(7, number), 0, (RoundNode("a", LIFE, serial, OFFER),))
        self.hear(RoundFormed(7, formed))
        self.hear(STATUS._replace(round=RoundId(7, number), answers=serial))
        return formed


@pytest.fixture
def talk() -> Talk:
    return Talk()


def test_a_report_is_repeated_until_it_is_answered(talk: Talk) -> None:
    talk.session.ask_place(OFFER, talk.now)
    first, *again = talk.said(1.0)
    assert again and set(again) == {first}
    talk.hear(STATUS._replace(answers=first.serial))
    assert talk.session.is_answered
    assert talk.said(RETRY_LAST_S - 0.1) == []
    assert talk.said(0.1) == [first]


def test_the_session_reconnects_to_a_silent_lighthouse(talk: Talk) -> None:
    talk.session.ask_place(OFFER, talk.now)
    said = talk.said(SILENCE_FIRST_S)
    assert Reconnect() in said
    assert isinstance(said[-1], NodeReport)


def test_a_round_formed_for_an_earlier_request_is_ignored(talk: Talk) -> None:
    talk.session.ask_place(OFFER, talk.now)
    report = talk.report()
    talk.form(1, report.serial - 1)
    assert talk.session.place is None
    formed = talk.form(1, report.serial)
    assert talk.session.place == formed


def test_a_round_is_canceled_by_the_lighthouse_or_by_a_later_round(talk: Talk) -> None:
    talk.get_place(3)
    assert talk.session.called_off == ""
    talk.hear(STATUS._replace(round=RoundId(7, 3), called_off="b is gone"))
    assert talk.session.called_off == "b is gone"
    talk.hear(STATUS._replace(round=RoundId(7, 4)))
    assert talk.session.called_off == "the job continued without this node"
    talk.get_place(5)
    assert talk.session.called_off == ""


def test_the_report_to_a_restarted_lighthouse_claims_the_current_round(talk: Talk) -> None:
    formed = talk.get_place(3)
    talk.said(RETRY_LAST_S)
    talk.hear(HelloWanted(8))
    talk.hear(STATUS._replace(epoch=8))
    assert talk.report().claim == formed
    assert talk.session.called_off == ""
    talk.hear(STATUS._replace(epoch=8, round=RoundId(7, 3)))
    assert talk.said(RETRY_LAST_S)[-1].claim is None


def test_an_evicted_node_cancels_its_round_and_rejoins(talk: Talk) -> None:
    talk.get_place()
    talk.hear(Rejoin(TOKEN, LIFE, Cause(CauseKind.HEARTBEAT_TIMEOUT)))
    assert talk.session.called_off == "the lighthouse evicted this node: heartbeat timed out"
    talk.session.is_member_again(b"1" * 16, Incarnation(7, 9))
    talk.session.ask_place(OFFER, talk.now)
    assert talk.report()[:2] == (b"1" * 16, (7, 9))


def test_a_rejection_is_cleared_by_a_later_response(talk: Talk) -> None:
    talk.session.ask_place(OFFER, talk.now)
    report = talk.report()
    talk.hear(Rejected(Rejection.RUN_CONFLICT, "node rank 1 is that of b", "", 0))
    assert talk.session.refusal and talk.session.refused_at == talk.now
    talk.hear(STATUS._replace(answers=report.serial))
    assert talk.session.refusal is None


def test_a_store_request_is_retried_until_the_matching_answer_arrives(talk: Talk) -> None:
    talk.get_place(2)
    talk.session.ask_store(StoreOperation.GET, ("x",), (), 0, talk.now)
    requests = [said for said in talk.said(2.0) if isinstance(said, StoreRequest)]
    assert len(requests) == 3 and len(set(requests)) == 1
    talk.hear(StoreAnswer(2, requests[0].serial - 1, (b"old",), 0, "", round_over=False))
    assert talk.session.store_answer is None
    talk.hear(StoreAnswer(2, requests[0].serial, (b"new",), 0, "", round_over=False))
    assert talk.session.store_answer and talk.session.store_answer.values == (b"new",)


@pytest.mark.parametrize(("finish", "in_vain"), [(Finish.FOR_NOW, True), (Finish.FOR_GOOD, False)])
def test_a_finished_node_can_rerun_unless_it_finished_permanently(
    talk: Talk, finish: Finish, *, in_vain: bool
) -> None:
    talk.get_place(1)
    talk.session.finished(finish, talk.now)
    assert not talk.session.waits_in_vain
    talk.hear(STATUS._replace(round=RoundId(7, 1), called_off="workers failed on b"))
    assert talk.session.waits_in_vain is in_vain
    talk.hear(STATUS._replace(round=RoundId(7, 1), end=RunEnd.SUCCEEDED))
    assert talk.session.has_succeeded
