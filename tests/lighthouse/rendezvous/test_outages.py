"""When the lighthouse evicts an unresponsive node from an elastic job, tested in virtual time.

A round is the set of nodes that a rendezvous has formed. Evicting a node cancels its round, which restarts
the workers on all nodes of that round. The lighthouse therefore keeps a node if evicting it could destroy the
only up-to-date model state. A node is silent if it sends no heartbeats.
"""

from __future__ import annotations

import pytest

from procguard.wire.diagnosis_messages import SavedState, Vitals
from procguard.wire.rendezvous_messages import HostedReplica, RoundReason
from tests.lighthouse.rendezvous.nodes import RUN, Nodes
from tests.lighthouse.trainer import JOB

KEEP_ALIVE_S = 15.0


def running_nodes(*replicas):
    """Return a job in which nodes x and y host replica a, and the named replicas are at step 10."""
    nodes = Nodes("2:2")
    nodes.start("x", "y", keep_alive_s=KEEP_ALIVE_S, replica=HostedReplica(JOB, "a", 600.0))
    nodes.expect_round("x", "y")
    if replicas:
        nodes.join(*replicas)
        with nodes.one_batch():
            nodes.request_quorum(*replicas)
        for name in replicas:
            nodes.trainer(name).step = 10
    nodes.advance(1.0)
    return nodes


def is_canceled(nodes):
    return bool(nodes.job(RUN).run.status.called_off)


@pytest.mark.parametrize("outage_s", [14.0, 20.0, 580.0])
@pytest.mark.parametrize("connections_close", [False, True])
def test_the_round_is_not_canceled_if_all_nodes_lose_contact_with_the_lighthouse_and_return(
    outage_s, connections_close
):
    nodes = running_nodes()
    for name in "xy":
        (nodes.cut if connections_close else nodes.silence)(name)
    nodes.advance(outage_s)
    nodes.reconnect("x")
    nodes.advance(10.0)
    nodes.reconnect("y")
    nodes.advance(2 * KEEP_ALIVE_S)
    assert not is_canceled(nodes)


def test_a_node_that_does_not_return_after_an_outage_is_evicted():
    nodes = running_nodes()
    nodes.silence("x", "y")
    nodes.advance(30.0)
    nodes.reconnect("x")
    nodes.advance(KEEP_ALIVE_S + 2)
    assert is_canceled(nodes)


def test_the_round_is_not_canceled_if_the_agents_on_all_nodes_are_suspended_and_resumed():
    nodes = running_nodes()
    for is_stopped in (True, False):
        nodes.trainer("x").stopped = is_stopped
        nodes.advance(3.0)
        nodes.trainer("y").stopped = is_stopped
        nodes.advance(100.0)
    assert not is_canceled(nodes)


@pytest.mark.parametrize(("replicas", "is_evicted"), [("", True), ("ab", True), ("a", False)])
def test_a_silent_node_is_kept_while_its_replica_holds_the_only_copy_of_the_state(replicas, is_evicted):
    nodes = running_nodes(*replicas)
    nodes.silence("y")
    nodes.advance(100.0)
    assert is_canceled(nodes) is is_evicted


def test_a_silent_node_is_evicted_once_its_replica_has_crashed_and_has_no_state_to_protect():
    nodes = running_nodes("a")
    nodes.silence("y")
    nodes.advance(30.0)
    nodes.kill("a")
    nodes.advance(2.0)
    assert is_canceled(nodes)


def test_only_one_node_is_evicted_if_each_of_the_two_replicas_has_a_silent_node():
    nodes = running_nodes("a", "b")
    for name in ("v", "w"):
        nodes.join(f"rdzv/other:{name}")
        nodes.request_round(
            f"rdzv/other:{name}", keep_alive_s=KEEP_ALIVE_S, replica=HostedReplica(JOB, "b", 600.0)
        )
    nodes.silence("y", "rdzv/other:w")
    nodes.advance(100.0)
    assert is_canceled(nodes) != bool(nodes.job("rdzv/other").run.status.called_off)


@pytest.mark.parametrize(
    ("job", "failure", "reason"),
    [
        (JOB, "", RoundReason.GOES_ON),
        (JOB, "crashed", RoundReason.TOO_FEW_NODES),
        ("another job", "", RoundReason.TOO_FEW_NODES),
    ],
)
def test_a_replica_with_too_few_nodes_may_keep_waiting_while_another_one_runs(job, failure, reason):
    nodes, name = running_nodes("a"), "rdzv/other:v"
    nodes.join(name)
    nodes.request_round(name, replica=HostedReplica(job, "b", 600.0))
    nodes.report("x", failure=failure)
    assert nodes.reason(name) is reason


def test_a_silent_node_is_kept_if_the_replica_that_continued_without_it_has_failed():
    nodes = running_nodes("a", "b")
    nodes.silence("y", "a")
    nodes.advance(3.0)
    nodes.request_quorum("b", step=10)
    nodes.kill("b")
    nodes.advance(100.0)
    assert not is_canceled(nodes)


def test_a_silent_node_is_kept_if_its_replica_has_finished_training_but_has_not_exited():
    nodes = running_nodes("a")
    nodes.silence("y")
    nodes.leave("a", 10)
    nodes.advance(100.0)
    assert not is_canceled(nodes)


@pytest.mark.parametrize(("replicas", "is_evicted"), [("ab", True), ("a", False)])
def test_a_node_with_the_only_copy_of_the_state_may_reconnect_late_after_a_lighthouse_restart(
    replicas, is_evicted
):
    nodes = running_nodes(*replicas)
    formed = nodes.core.rendezvous.runs[RUN].round
    nodes.silence("y")
    nodes.restart()
    for name in ("x", *replicas):
        nodes.reconnect(name)
    nodes.send(nodes.trainer("x").trainer_peer, nodes.reported(nodes.trainer("x"), claim=formed))
    nodes.advance(100.0)
    assert is_canceled(nodes) is is_evicted


@pytest.mark.parametrize("mirror_age_s", [None, 0.5])
def test_a_silent_node_of_the_only_replica_is_evicted_if_its_snapshots_are_mirrored(mirror_age_s):
    nodes = running_nodes("a")
    nodes.send(b"a", Vitals(nodes.trainer("a").token, 0, 0, SavedState(0.5, None, None, False, mirror_age_s)))
    nodes.silence("y")
    nodes.advance(KEEP_ALIVE_S + 2)
    assert is_canceled(nodes) is (mirror_age_s is not None)
