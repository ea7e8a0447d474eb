"""How the lighthouse lets a starting replica fetch the training state without delaying its peers.

Such a replica is called an observer. The lighthouse answers its request with a special quorum that runs no
training step, and in which the peers only send (serve) their state to the observer.
"""

from __future__ import annotations

import pytest

from procguard.wire.messages import QuorumFormed, StepReport
from tests.lighthouse.scenario import SETTINGS, Scenario

WAIT_S = 5.0
SERVES, OBSERVES = StepReport(serves_observers=True), StepReport(observes=True)


def training(*names, report=SERVES, **options):
    """Return a scenario in which the named members are at step 7 and replica "new" has joined."""
    scenario = Scenario(settings=SETTINGS._replace(observer_wait_s=WAIT_S), **options)
    scenario.join(*names)
    scenario.request_quorum(*names, step=7, report=report)
    scenario.expect_quorum(*names)
    scenario.join("new")
    return scenario


def answer(scenario, name):
    """Return the step and the number of ranks of each participant in the observer's quorum."""
    quorum = scenario.expect(name, QuorumFormed).quorum
    assert quorum.is_trial and quorum.directive.observers == ("new",)
    return {each.replica_id: (each.step, len(each.ranks)) for each in quorum.participants}


def test_peers_serve_their_state_at_a_step_boundary_and_continue_without_the_observer():
    scenario = training("a", "b")
    scenario.request_quorum("new", report=OBSERVES)
    scenario.request_quorum("a", step=8, report=SERVES)
    scenario.expect_nothing("new", QuorumFormed)
    scenario.request_quorum("b", step=8, report=SERVES)
    for name in ("a", "b", "new"):
        assert answer(scenario, name) == {"a": (8, 1), "b": (8, 1), "new": (0, 1)}
    scenario.repeat_request("a")
    assert "new" in answer(scenario, "a")
    scenario.request_quorum("a", "b", step=8, report=SERVES)
    scenario.expect_quorum("a", "b")


def test_a_peer_that_waits_for_a_quorum_serves_its_state_immediately():
    scenario = training("a", "b", min_replicas=2)
    scenario.kill("b")
    scenario.request_quorum("a", step=8, report=SERVES)
    scenario.request_quorum("new", report=OBSERVES)
    assert answer(scenario, "new") == answer(scenario, "a") == {"a": (8, 1), "new": (0, 1)}


@pytest.mark.parametrize(("step", "report"), [(7, SERVES), (0, StepReport())], ids=["not ahead", "older"])
def test_an_observer_immediately_gets_a_quorum_without_peers_if_none_can_serve_newer_state(step, report):
    """Either the peer is at the same step as the observer, or it does not support observers."""
    scenario = training("a", report=report)
    scenario.request_quorum("new", step=step, report=OBSERVES)
    assert answer(scenario, "new") == {"new": (step, 1)}


def test_an_observer_stops_waiting_if_no_peer_reaches_a_step_boundary_in_time():
    scenario = training("a")
    scenario.request_quorum("new", report=OBSERVES)
    scenario.advance(WAIT_S + 1)
    scenario.send(scenario.trainer("new").trainer_peer, scenario.trainer("new").asks)
    assert answer(scenario, "new") == {"a": (7, 0), "new": (0, 1)}
    scenario.expect_nothing("a", QuorumFormed)
