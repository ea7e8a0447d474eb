"""``Drain``: an operator's request that a replica stop gracefully, so that no replica loses a step.

The replica learns of the drain from its next quorum. In a standing quorum, members train without requesting
new quorums, so the lighthouse first sends them a regroup message, which names the step at which to request
one. A leave notice notifies the peers that a replica has left.
"""

from __future__ import annotations

import pytest

from procguard.lighthouse.events import MessageReceived, SendMessage
from procguard.wire.messages import (
    CauseKind,
    Drain,
    OperatorAnswer,
    OperatorResult,
    Participant,
    StopScope,
)
from procguard.wire.snapshot_messages import MemberState
from tests.lighthouse.scenario import Scenario
from tests.lighthouse.test_core_standing import regroups, request_quorum, train, trained
from tests.lighthouse.trainer import JOB

PEER = b"operator"
GROUP, WHOLE_JOB = StopScope.GROUP, StopScope.JOB


def drain(
    scenario: Scenario, name: str, scope: StopScope = GROUP, reason: str = "new disk", operator: str = "ann"
) -> OperatorResult:
    incarnation = scenario.trainer(name).incarnation
    assert incarnation is not None
    scenario.effects.clear()
    with scenario.one_batch():
        scenario.step(MessageReceived(PEER, Drain(JOB, name, incarnation, scope, reason), operator))
    answers = [e.message for e in scenario.effects if isinstance(e, SendMessage) and e.peers == (PEER,)]
    (answer,) = answers
    assert isinstance(answer, OperatorAnswer)
    return answer.result


def stops(participants: tuple[Participant, ...]) -> dict[str, StopScope]:
    return {participant.replica_id: participant.stops for participant in participants}


@pytest.mark.parametrize("scope", [GROUP, WHOLE_JOB])
def test_a_drain_ends_a_standing_quorum_at_a_future_step(scope: StopScope) -> None:
    scenario = trained("a", "b")
    train(scenario, 3.0)
    assert drain(scenario, "a", scope) is OperatorResult.DONE
    (regroup,) = regroups(scenario)
    assert not regroup.is_over
    assert regroup.at_step > scenario.trainer("a").step
    request_quorum(scenario, "a", "b", step=regroup.at_step)
    quorum = scenario.expect_quorum("a", "b")
    assert stops(quorum.participants) == {"a": scope, "b": StopScope.NONE}
    assert quorum.participants[0].stop_reason == "ann: new disk"


def test_a_member_that_cannot_get_a_quorum_receives_the_drain_directly() -> None:
    scenario = Scenario(min_replicas=3)
    scenario.join("a", "b")
    scenario.request_quorum("a", "b")
    drain(scenario, "a")
    scenario.advance(0.5)
    received = scenario.expect("a", Drain)
    assert (received.scope, received.reason) == (GROUP, "ann: new disk")
    scenario.expect_nothing("b", Drain)


def test_a_drain_is_delayed_until_the_step_rate_is_known() -> None:
    """The lighthouse needs the step rate to choose the step at which the members regroup."""
    scenario = trained("a", "b")
    drain(scenario, "a")
    assert regroups(scenario) == []
    train(scenario, 1.5)
    assert len(regroups(scenario)) == 1


def test_the_leave_notice_names_the_operator_and_the_reason() -> None:
    scenario = trained("a", "b")
    train(scenario, 3.0)
    drain(scenario, "a")
    assert scenario.member("a").stop_reason == "ann: new disk"
    request_quorum(scenario, "a", "b", step=99)
    scenario.leave("a", 100)
    assert str(scenario.expect_notice("a", CauseKind.LEFT).cause) == "left (ann: new disk)"
    assert scenario.member("a").stop_reason == ""


def test_a_drained_member_that_keeps_training_causes_no_further_regroup() -> None:
    scenario = trained("a", "b")
    train(scenario, 3.0)
    drain(scenario, "a")
    request_quorum(scenario, "a", "b", step=99)
    scenario.effects.clear()
    train(scenario, 5.0)
    assert regroups(scenario) == []


def test_a_drain_does_not_apply_to_the_next_incarnation() -> None:
    scenario = trained("a", "b")
    drain(scenario, "a")
    scenario.leave("a")
    scenario.join("a")
    request_quorum(scenario, "a", "b")
    assert set(stops(scenario.expect_quorum("a", "b").participants).values()) == {StopScope.NONE}


def test_a_drain_without_an_operator_key_is_rejected() -> None:
    scenario = trained("a")
    assert drain(scenario, "a", operator="") is OperatorResult.NOT_ALLOWED
    assert scenario.count("drains asked for without an operator's key") == 1
    assert scenario.member("a").stop_reason == ""


def test_draining_a_member_that_has_left_succeeds_without_effect() -> None:
    scenario = trained("a", "b")
    scenario.leave("a")
    assert drain(scenario, "a") is OperatorResult.DONE
    assert scenario.state("a") is MemberState.LEFT


def test_the_leave_notice_names_the_signal_that_stopped_the_replica() -> None:
    scenario = trained("a", "b")
    request_quorum(scenario, "a", "b", step=7, stops=GROUP, stop_reason="SIGTERM at replica a")
    scenario.leave("a", 8)
    assert str(scenario.expect_notice("a", CauseKind.LEFT).cause) == "left (SIGTERM at replica a)"


def test_peers_continue_while_a_drained_member_saves_its_last_checkpoint() -> None:
    scenario = trained("a", "b", "c")
    request_quorum(scenario, "b", "c", step=7)
    request_quorum(scenario, "a", step=7, stops=GROUP)
    assert scenario.expect_quorum("a", "b", "c").formation == 0, "not reused, because a stops"
    request_quorum(scenario, "b", "c", step=8)
    scenario.expect_quorum("b", "c")
    assert scenario.state("a") is MemberState.ALIVE
    scenario.advance(30.0)
    scenario.leave("a", 8)
    scenario.expect_notice("a", CauseKind.LEFT)


@pytest.mark.parametrize("scope", [GROUP, WHOLE_JOB])
def test_peers_do_not_wait_for_a_stopping_member_that_withdraws_its_request(scope: StopScope) -> None:
    scenario = trained("a", "b", "c")
    request_quorum(scenario, "b", "c", step=7)
    request_quorum(scenario, "a", step=7, ttl_s=0.0, stops=scope)
    quorum = scenario.expect_quorum("b", "c")
    assert all((each is WHOLE_JOB) is (scope is WHOLE_JOB) for each in stops(quorum.participants).values())


def test_a_job_stop_reaches_the_peers_even_if_the_drained_member_stops_on_its_own() -> None:
    """The drained member withdraws its quorum request in order to stop only its own replica group."""
    scenario = trained("a", "b", "c")
    drain(scenario, "a", WHOLE_JOB)
    request_quorum(scenario, "b", "c", step=7)
    request_quorum(scenario, "a", step=7, ttl_s=0.0, stops=GROUP)
    quorum = scenario.expect_quorum("b", "c")
    assert stops(quorum.participants) == {"b": WHOLE_JOB, "c": WHOLE_JOB}
    assert quorum.participants[0].stop_reason == "ann: new disk"


def test_a_joining_replica_waits_for_the_only_member_to_leave_if_that_member_is_stopping() -> None:
    scenario = trained("a")
    request_quorum(scenario, "a", step=7, stops=GROUP)
    scenario.expect_quorum("a")
    scenario.join("b")
    request_quorum(scenario, "b", step=0)
    scenario.expect_no_quorum()
    scenario.leave("a", 8)
    scenario.expect_quorum("b")
