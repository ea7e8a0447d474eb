"""How the lighthouse (the server that forms quorums) stops replicas gracefully, so that no step is lost.

A drain is an operator's request to stop one replica or the whole job, as selected by ``scope``. A replica can
also announce its own stop, for example on SIGTERM. Replicas normally learn of a stop from their next quorum.
Because they reuse a cached quorum for many steps, the lighthouse first sends them a regroup message, which
names the step at which to request a new quorum. The replicas and the clock are simulated.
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
    """Send a drain request for the replica ``name`` and return the lighthouse's answer."""
    incarnation = scenario.trainer(name).incarnation
    assert incarnation is not None
    scenario.effects.clear()
    with scenario.one_batch():
        scenario.step(MessageReceived(PEER, Drain(JOB, name, incarnation, scope, reason), operator))
    answers = [e.message for e in scenario.effects if isinstance(e, SendMessage) and e.peers == (PEER,)]
    (answer,) = answers
    assert isinstance(answer, OperatorAnswer)
    return answer.result


def stop_scopes(participants: tuple[Participant, ...]) -> dict[str, StopScope]:
    """Return the stop scope that a quorum specifies for each of its replicas."""
    return {participant.replica_id: participant.stops for participant in participants}


@pytest.mark.parametrize("scope", [GROUP, WHOLE_JOB])
def test_drain_schedules_a_new_quorum_at_a_future_step_that_tells_the_drained_replica_to_stop(
    scope: StopScope,
) -> None:
    scenario = trained("a", "b")
    train(scenario, 3.0)
    assert drain(scenario, "a", scope) is OperatorResult.DONE
    (regroup,) = regroups(scenario)
    assert not regroup.is_over
    assert regroup.at_step > scenario.trainer("a").step
    request_quorum(scenario, "a", "b", step=regroup.at_step)
    quorum = scenario.expect_quorum("a", "b")
    assert stop_scopes(quorum.participants) == {"a": scope, "b": StopScope.NONE}
    assert quorum.participants[0].stop_reason == "ann: new disk"


def test_drain_is_sent_directly_to_the_replica_if_there_are_too_few_replicas_to_form_a_quorum() -> None:
    scenario = Scenario(min_replicas=3)
    scenario.join("a", "b")
    scenario.request_quorum("a", "b")
    drain(scenario, "a")
    scenario.advance(0.5)
    received = scenario.expect("a", Drain)
    assert (received.scope, received.reason) == (GROUP, "ann: new disk")
    scenario.expect_nothing("b", Drain)


def test_regroup_message_for_a_drain_is_delayed_until_the_training_speed_is_known() -> None:
    """The lighthouse needs the number of steps per second to choose a step that is still in the future."""
    scenario = trained("a", "b")
    drain(scenario, "a")
    assert regroups(scenario) == []
    train(scenario, 1.5)
    assert len(regroups(scenario)) == 1


def test_notification_that_a_drained_replica_has_left_names_the_operator_and_the_reason() -> None:
    scenario = trained("a", "b")
    train(scenario, 3.0)
    drain(scenario, "a")
    assert scenario.member("a").stop_reason == "ann: new disk"
    request_quorum(scenario, "a", "b", step=99)
    scenario.leave("a", 100)
    assert str(scenario.expect_notice("a", CauseKind.LEFT).cause) == "left (ann: new disk)"
    assert scenario.member("a").stop_reason == ""


def test_no_second_regroup_message_is_sent_if_a_drained_replica_keeps_training() -> None:
    scenario = trained("a", "b")
    train(scenario, 3.0)
    drain(scenario, "a")
    request_quorum(scenario, "a", "b", step=99)
    scenario.effects.clear()
    train(scenario, 5.0)
    assert regroups(scenario) == []


def test_drain_no_longer_applies_after_the_replica_leaves_and_rejoins() -> None:
    scenario = trained("a", "b")
    drain(scenario, "a")
    scenario.leave("a")
    scenario.join("a")
    request_quorum(scenario, "a", "b")
    assert set(stop_scopes(scenario.expect_quorum("a", "b").participants).values()) == {StopScope.NONE}


def test_drain_from_a_client_that_is_not_authenticated_as_an_operator_is_rejected() -> None:
    scenario = trained("a")
    assert drain(scenario, "a", operator="") is OperatorResult.NOT_ALLOWED
    assert scenario.count("drains asked for without an operator's key") == 1
    assert scenario.member("a").stop_reason == ""


def test_draining_a_member_that_has_left_succeeds_without_effect() -> None:
    scenario = trained("a", "b")
    scenario.leave("a")
    assert drain(scenario, "a") is OperatorResult.DONE
    assert scenario.state("a") is MemberState.LEFT


def test_notification_that_a_replica_has_left_names_the_signal_that_stopped_it() -> None:
    scenario = trained("a", "b")
    request_quorum(scenario, "a", "b", step=7, stops=GROUP, stop_reason="SIGTERM at replica a")
    scenario.leave("a", 8)
    assert str(scenario.expect_notice("a", CauseKind.LEFT).cause) == "left (SIGTERM at replica a)"


def test_peers_form_the_next_quorum_without_waiting_for_a_stopping_replica_to_leave() -> None:
    """The stopping replica stays connected after its last step, as it would while saving a checkpoint."""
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
def test_peers_form_a_quorum_without_a_replica_that_announces_a_stop_and_skips_the_next_quorum(
    scope: StopScope,
) -> None:
    """If the replica stops the whole job, the new quorum tells its peers to stop too."""
    scenario = trained("a", "b", "c")
    request_quorum(scenario, "b", "c", step=7)
    request_quorum(scenario, "a", step=7, ttl_s=0.0, stops=scope)
    quorum = scenario.expect_quorum("b", "c")
    assert all(
        (each is WHOLE_JOB) is (scope is WHOLE_JOB) for each in stop_scopes(quorum.participants).values()
    )


def test_drain_of_the_whole_job_stops_the_peers_even_if_the_drained_replica_stops_only_itself() -> None:
    """Before it learns of the drain, the replica announces its own stop and skips the next quorum."""
    scenario = trained("a", "b", "c")
    drain(scenario, "a", WHOLE_JOB)
    request_quorum(scenario, "b", "c", step=7)
    request_quorum(scenario, "a", step=7, ttl_s=0.0, stops=GROUP)
    quorum = scenario.expect_quorum("b", "c")
    assert stop_scopes(quorum.participants) == {"b": WHOLE_JOB, "c": WHOLE_JOB}
    assert quorum.participants[0].stop_reason == "ann: new disk"


def test_joining_replica_gets_no_quorum_until_the_last_stopping_replica_has_left() -> None:
    scenario = trained("a")
    request_quorum(scenario, "a", step=7, stops=GROUP)
    scenario.expect_quorum("a")
    scenario.join("b")
    request_quorum(scenario, "b", step=0)
    scenario.expect_no_quorum()
    scenario.leave("a", 8)
    scenario.expect_quorum("b")
