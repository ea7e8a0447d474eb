"""What resembles a bad node, a preemption or a moved job changes nothing."""

from __future__ import annotations

import faulthandler
import signal
from contextlib import closing

import pytest

from procguard.agent.discovery import moved_lighthouse
from procguard.agent.hangs.evidence import RankState
from procguard.agent.hangs.origin import find_origin
from procguard.client.rendezvous.rounds import Node, Round
from procguard.client.stop_signals import StopSignals
from procguard.lighthouse.lease import append_lease
from procguard.snapshots.options import STOP_SIGNALS
from procguard.wire.lease_record import LeaseRecord
from procguard.wire.rendezvous_messages import FailureOrigin
from tests.lighthouse.rendezvous.world import World

ROUND = Round(1, 0, 0, tuple(Node(name, name, 1) for name in "abc"), "a", 1)
LOST_PEER = "RuntimeError: [../third_party/gloo/gloo/transport/tcp/pair.cc:534] Connection closed by peer"


def origin_of(*errors):
    """The ranks fail in order."""
    states = [
        RankState(rank, "host", error=error, exit="exit code 1", failed_at=rank)
        for rank, error in enumerate(errors)
    ]
    return find_origin(ROUND, states, is_stalled=False)


def test_a_rank_that_only_loses_its_peer_is_not_blamed_even_if_it_fails_first():
    assert origin_of(LOST_PEER, "RuntimeError: CUDA error", LOST_PEER) == FailureOrigin("b", 1)


def test_no_node_is_blamed_for_a_bug_on_several_nodes_or_before_all_have_reported():
    assert origin_of("KeyError: 0", "KeyError: 1", LOST_PEER) is None
    assert origin_of("KeyError: 0", LOST_PEER) is None


def test_one_failure_on_each_node_replaces_none():
    job = World("abcs", "2:3")
    for name in "abc":
        job.crash(name)
    assert (job.members, job.run.restart_count) == ("abc", 3)


def test_a_link_that_breaks_because_a_node_is_lost_does_not_cost_the_other_end():
    job = World("abcst", "3:3")
    job.report("c", failure="hung", origin=FailureOrigin(links=(("b", "c"),)))
    job.lose("b")
    assert job.members == "asc"


@pytest.mark.parametrize("owner", ["script", "faulthandler", None])
def test_sigusr2_stops_a_worker_only_if_the_script_does_not_use_it(owner, tmp_path):
    stops = []
    before = signal.signal(signal.SIGUSR2, (lambda *_: None) if owner == "script" else signal.SIG_DFL)
    try:
        with (tmp_path / "stacks").open("w") as stacks, closing(StopSignals(STOP_SIGNALS)) as signals:
            if owner == "faulthandler":
                faulthandler.register(signal.SIGUSR2, stacks, all_threads=False)
            signals.install(stops.append)
            assert not signals.handles(signal.SIGALRM)
            signal.raise_signal(signal.SIGUSR2)
    finally:
        faulthandler.unregister(signal.SIGUSR2)
        signal.signal(signal.SIGUSR2, before)
    assert set(stops) == (set() if owner else {"SIGUSR2"})


def test_the_lease_of_a_crashed_launch_does_not_divert_its_relaunch(tmp_path, monkeypatch):
    visited = []
    monkeypatch.setattr(moved_lighthouse, "READ_TIMEOUT_S", None)
    monkeypatch.setattr(moved_lighthouse, "visit", lambda address, *_, **__: visited.append(str(address)))
    append_lease(tmp_path, LeaseRecord(1, "holder", "b", "b:29510", "launch", "home"))
    assert not moved_lighthouse.MovedLighthouse(str(tmp_path), "launch", "job", []).is_serving()
    assert visited == ["b:29510"]
