"""A spare replaces a silent node early only if a wrong suspicion cannot cost the job's state."""

from __future__ import annotations

import pytest

from procguard.cli.lighthouse_status import as_text
from procguard.env import Address
from tests.lighthouse.rendezvous.nodes import Nodes
from tests.lighthouse.rendezvous.test_outages import KEEP_ALIVE_S, is_canceled


def mirrored_job(*, spares=("s",), mirrors=(40, 38, 40), is_default=True):
    nodes, offer = Nodes("3:3"), {"keep_alive_s": KEEP_ALIVE_S, "has_default_keep_alive": is_default}
    nodes.start("x", "y", "z", **offer)
    nodes.expect_round("x", "y", "z")
    nodes.start(*spares, **offer)
    for name, step in zip("xyz", mirrors, strict=True):
        nodes.report(name, step=45, mirrored_step=step)
    nodes.advance(KEEP_ALIVE_S)
    return nodes


@pytest.mark.parametrize("fault", [Nodes.silence, Nodes.cut])
def test_a_spare_replaces_a_mirrored_node_after_three_seconds(fault):
    nodes = mirrored_job()
    fault(nodes, "z")
    nodes.advance(2.5)
    assert not is_canceled(nodes)
    nodes.advance(1.1)
    assert is_canceled(nodes)
    nodes.request_round("x", "y")
    nodes.expect_round("x", "y", "s")


@pytest.mark.parametrize(
    ("options", "silent"),
    [
        ({"spares": ""}, "z"),
        ({"mirrors": (40, None, 40)}, "z"),
        ({"is_default": False}, "z"),
        ({}, "zs"),
        ({"spares": "st"}, "yz"),
    ],
    ids=["no spare", "a missing mirror", "the user's timeout", "a silent spare", "two silent nodes"],
)
def test_otherwise_a_silent_node_gets_the_whole_keep_alive_timeout(options, silent):
    nodes = mirrored_job(**options)
    nodes.silence(*silent)
    nodes.advance(KEEP_ALIVE_S - 1)
    assert not is_canceled(nodes)
    nodes.advance(2.0)
    assert is_canceled(nodes)


def test_the_last_node_to_return_from_an_outage_is_not_replaced():
    nodes = mirrored_job()
    nodes.silence(*"xyzs")
    nodes.advance(8.0)
    nodes.reconnect(*"xys")
    nodes.advance(2.0)
    nodes.reconnect("z")
    nodes.advance(KEEP_ALIVE_S)
    assert not is_canceled(nodes)


def test_the_status_shows_the_steps_since_the_oldest_mirror():
    nodes = mirrored_job()
    text = as_text(nodes.core.snapshot("", nodes.now), Address("localhost", 29510), "", None)
    assert "Mirrored up to step 38: 7 steps at risk if a node is lost" in text
