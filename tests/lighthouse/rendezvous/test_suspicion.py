"""Suspicions against nodes and the script expire, and name nodes unambiguously."""

from __future__ import annotations

import pytest

from procguard.lighthouse.rendezvous import bad_nodes
from tests.lighthouse.rendezvous.world import World


@pytest.fixture(autouse=True)
def short_expiry(monkeypatch):
    monkeypatch.setattr(bad_nodes, "EXPIRY_S", 20.0)


@pytest.mark.parametrize(("round_s", "members"), [(5, "as"), (12, "ab")])
def test_a_failure_expires_with_the_training_time_of_all_later_rounds(round_s, members):
    job = World("abs", "2:2")
    for name in "bab":
        job.wait(round_s)
        job.crash(name)
    assert job.members == members


def test_nodes_are_replaced_again_long_after_the_script_was_at_fault():
    job = World("abs", "2:2")
    for name in "bbs":
        job.crash(name)
    assert job.run.round.history.is_script_at_fault
    job.wait(21)
    job.crash("a")
    job.crash("a")
    assert job.members == "bs"


def test_nodes_on_one_host_are_called_by_their_own_names():
    bad, hosts = bad_nodes.BadNodes(World("ab", "2:2").run.round), dict.fromkeys("abs", "vm")
    bad.drain("b", "ann")
    ((_, text),) = bad.conclude(bad.plan(hosts, 2, has_failed=False), "as", hosts).actions
    assert text.startswith("Replaced b with s,")
