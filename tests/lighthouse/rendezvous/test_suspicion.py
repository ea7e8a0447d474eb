"""Suspicions against nodes expire, and name nodes unambiguously."""

from __future__ import annotations

import pytest

from procguard.lighthouse.recovery import nodes
from procguard.wire.rendezvous_messages import Exclusion, NodeHistory
from tests.lighthouse.rendezvous.world import World


@pytest.fixture(autouse=True)
def short_expiry(monkeypatch):
    monkeypatch.setattr(nodes, "EXPIRY_S", 20.0)


@pytest.mark.parametrize(("round_s", "members"), [(5, "as"), (12, "ab")])
def test_a_failure_expires_with_the_training_time_of_all_later_rounds(round_s, members):
    job = World("abs", "2:2")
    for name in "bab":
        job.wait(round_s)
        job.crash(name)
    assert job.members == members


def test_a_failure_that_has_followed_one_rank_does_not_protect_the_node_of_another():
    job = World("abs", "2:2")
    for name in "bbs":
        job.crash(name)
    assert not job.run.round.history.excluded
    job.crash("a")
    job.crash("a")
    assert job.members == "bs"


def test_a_node_whose_exclusion_has_expired_comes_after_a_newer_spare():
    job = World("abs", "2:2")
    job.crash("b")
    job.crash("b")
    job.wait(21)
    job.add("t")
    job.lose("a")
    assert job.members == "ts" and not job.run.round.history.excluded


def test_nodes_on_one_host_are_called_by_their_own_names():
    cluster = nodes.Cluster(dict.fromkeys("abs", "vm"), "abs", "ab", 2, 2, can_exclude=True)
    ((_, text),) = nodes.place(NodeHistory(drained=(Exclusion("b", "ann"),)), cluster).history.actions
    assert text.startswith("Replaced b with s,")
