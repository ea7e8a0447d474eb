"""A preempted node learns that the whole job stops, in whichever order the nodes notice their signals."""

from __future__ import annotations

import threading
from types import SimpleNamespace

import pytest

from procguard.agent.group import preemption
from procguard.agent.group.messages import StopResolved
from procguard.agent.group.preemption import Preemption
from procguard.client.rendezvous.rounds import Round
from tests.harness.waiting import DEADLINE_S, until

ROUND = Round(1, 0, 0, ("a", "b"), "", 0)


class Rendezvous:
    """One node's view of a rendezvous without spares. The nodes share ``notes``."""

    waiting_nodes = 0
    limits = SimpleNamespace(min_nodes=2)

    def __init__(self, name, notes):
        self.name = name
        self.notes = notes
        self.exchanges = 0

    def exchange_values(self, topic, value):
        self.notes[self.name] = value
        values = tuple(self.notes.values())
        self.exchanges += 1
        return values

    def restart_for(self, purpose):
        pass

    def refresh(self):
        pass

    def cancel_reason(self):
        return ""


def start_handover(rendezvous):
    node = Preemption(rendezvous, shutdown_timeout_s=30)
    thread = threading.Thread(target=node.hand_over, args=[ROUND], daemon=True)
    thread.start()
    until(lambda: rendezvous.exchanges, "the node has polled")
    return node, thread


@pytest.mark.parametrize("peer_gets_signal", ["never", "launcher", "workers"])
def test_a_peer_that_leaves_between_two_polls_is_counted(monkeypatch, peer_gets_signal):
    monkeypatch.setattr(preemption, "POLL_S", 3600)
    monkeypatch.setattr(preemption, "LAST_POLL_S", DEADLINE_S)
    notes = {}
    node, thread = start_handover(Rendezvous("a", notes))

    peer = Preemption(Rendezvous("b", notes), shutdown_timeout_s=30)
    if peer_gets_signal == "launcher":
        peer.hand_over(ROUND)
    elif peer_gets_signal == "workers":
        assert peer.resolve_own_stop(ROUND) == StopResolved()
    node.close()

    assert node.may_job_continue == (peer_gets_signal == "never")
    thread.join(DEADLINE_S)
    assert not thread.is_alive()


def test_a_lighthouse_that_does_not_answer_does_not_keep_the_node(monkeypatch):
    monkeypatch.setattr(preemption, "POLL_S", 3600)
    monkeypatch.setattr(preemption, "LAST_POLL_S", 0.01)
    rendezvous = Rendezvous("a", {})
    node, thread = start_handover(rendezvous)
    answered = threading.Event()
    rendezvous.exchange_values = lambda topic, value: answered.wait(DEADLINE_S) and None

    node.close()

    assert thread.is_alive()
    assert node.may_job_continue
    answered.set()
    thread.join(DEADLINE_S)
