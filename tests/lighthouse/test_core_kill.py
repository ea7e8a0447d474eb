"""How the lighthouse handles a ``Kill`` request, with which an operator evicts a replica.

The request must be authenticated with an operator key. It names an incarnation, which is one membership of a
replica, from joining until it fails or leaves.
"""

from __future__ import annotations

import pytest

from procguard.lighthouse.events import MessageReceived, Publish, SendMessage
from procguard.wire.messages import (
    Cause,
    CauseKind,
    Incarnation,
    Kill,
    NoticeBatch,
    OperatorAnswer,
    OperatorResult,
    Rejoin,
)
from procguard.wire.snapshot_messages import MemberState
from tests.lighthouse.scenario import Scenario
from tests.lighthouse.trainer import JOB

PEER = b"operator"
DONE, NOT_ALLOWED, UNKNOWN = OperatorResult


@pytest.fixture
def scenario() -> Scenario:
    scenario = Scenario()
    scenario.join("a", "b")
    return scenario


def incarnation_of(scenario: Scenario, name: str) -> Incarnation:
    incarnation = scenario.trainer(name).incarnation
    assert incarnation is not None
    return incarnation


def send_kill(scenario: Scenario, kill: Kill, operator: str = "ann") -> OperatorResult:
    """Send ``kill`` and return the result in the lighthouse's response."""
    scenario.effects.clear()
    with scenario.one_batch():
        scenario.step(MessageReceived(PEER, kill, operator))
    answers = [e.message for e in scenario.effects if isinstance(e, SendMessage) and e.peers == (PEER,)]
    (answer,) = [message for message in answers if isinstance(message, OperatorAnswer)]
    assert answer[:2] == (kill.replica_id, kill.incarnation)
    return answer.result


def test_a_kill_marks_the_replica_as_failed_until_it_rejoins_with_a_new_incarnation(
    scenario: Scenario,
) -> None:
    first = incarnation_of(scenario, "a")
    assert send_kill(scenario, Kill(JOB, "a", first)) is DONE
    assert scenario.expect_notice("a", CauseKind.OPERATOR).cause == Cause(CauseKind.OPERATOR, text="ann")
    assert scenario.state("a") is MemberState.FAILED
    scenario.send_heartbeat("a")
    assert str(scenario.expect("a", Rejoin).cause) == "ended by an operator (ann)"
    scenario.rejoin("a")
    assert incarnation_of(scenario, "a") > first
    assert scenario.state("a") is MemberState.ALIVE
    assert scenario.state("b") is MemberState.ALIVE


def test_the_failure_notification_is_published_before_the_operator_is_answered(scenario: Scenario) -> None:
    assert send_kill(scenario, Kill(JOB, "a", incarnation_of(scenario, "a"))) is DONE
    kinds = [type(e.message) for e in scenario.effects if isinstance(e, Publish | SendMessage)]
    assert kinds == [NoticeBatch, OperatorAnswer]


def test_a_repeated_kill_succeeds_but_does_not_evict_the_replica_after_it_has_rejoined(
    scenario: Scenario,
) -> None:
    kill = Kill(JOB, "a", incarnation_of(scenario, "a"))
    assert send_kill(scenario, kill) is DONE
    scenario.expect_notice("a", CauseKind.OPERATOR)
    assert send_kill(scenario, kill) is DONE
    scenario.rejoin("a")
    assert send_kill(scenario, kill) is DONE
    assert scenario.state("a") is MemberState.ALIVE
    scenario.expect_no_notice()


def test_a_kill_of_a_disconnected_replica_publishes_exactly_one_failure_notification(
    scenario: Scenario,
) -> None:
    scenario.cut("a")
    assert scenario.state("a") is MemberState.SUSPECT
    assert send_kill(scenario, Kill(JOB, "a", incarnation_of(scenario, "a"))) is DONE
    scenario.expect_notice("a", CauseKind.OPERATOR)
    scenario.advance(1.0)
    scenario.expect_no_notice()


@pytest.mark.parametrize(
    ("job_id", "name", "incarnation_offset"), [("nope", "a", 0), (JOB, "zz", 0), (JOB, "a", 1)]
)
def test_a_kill_of_an_unknown_job_replica_or_incarnation_returns_unknown(
    scenario: Scenario, job_id: str, name: str, incarnation_offset: int
) -> None:
    epoch, number = incarnation_of(scenario, "a")
    number += incarnation_offset * 100
    assert send_kill(scenario, Kill(job_id, name, Incarnation(epoch, number))) is UNKNOWN
    scenario.expect_no_notice()


def test_a_kill_without_an_operator_key_is_rejected_and_increments_a_counter(scenario: Scenario) -> None:
    for _ in range(2):
        assert send_kill(scenario, Kill(JOB, "a", incarnation_of(scenario, "a")), operator="") is NOT_ALLOWED
    assert scenario.state("a") is MemberState.ALIVE
    scenario.expect_no_notice()
    assert scenario.count("kills asked for without an operator's key") == 2


def test_the_log_message_for_a_kill_names_the_operator_that_requested_it(scenario: Scenario) -> None:
    send_kill(scenario, Kill(JOB, "a", incarnation_of(scenario, "a")))
    lines = [e.text for e in scenario.effects if hasattr(e, "text")]
    assert [line for line in lines if "Replica a failed: ended by an operator (ann) (pid " in line]


def test_a_process_exit_report_that_poses_as_an_operators_kill_is_ignored(scenario: Scenario) -> None:
    scenario.kill("a", cause=Cause(CauseKind.OPERATOR, text="ann"))
    assert scenario.state("a") is MemberState.ALIVE
    scenario.expect_no_notice()
    assert scenario.count("obituaries in an operator's name") == 1
