"""A spare replaces a silent node early only if a wrong suspicion cannot cost the job's state."""

from __future__ import annotations

import pytest

from procguard.cli.lighthouse_status import as_text
from procguard.env import Address
from procguard.wire.node_list_messages import LeaseUpdate
from tests.lighthouse.rendezvous.nodes import RUN, Nodes
from tests.lighthouse.rendezvous.test_outages import KEEP_ALIVE_S, is_canceled

OFFER = {"keep_alive_s": KEEP_ALIVE_S, "has_default_keep_alive": True}


def mirrored_job(*, spares=("s",), mirrors=(40, 38, 40), is_default=True):
    nodes, offer = Nodes("3:3"), OFFER | {"has_default_keep_alive": is_default}
    for name in "xyz":
        nodes.start(name, launcher=f"token of {name}", **offer)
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


def rejoin(nodes, *names, **fields):
    for name in names:
        nodes.report(name, offer=nodes.offer._replace(**OFFER), mirrored_step=40, **fields)


def is_evicted(nodes, name):
    return name not in nodes.core.rendezvous.runs[RUN].nodes


def test_a_spare_replaces_a_node_that_goes_silent_while_the_workers_restart():
    nodes = mirrored_job()
    nodes.report("x", failure="crashed", mirrored_step=40)
    rejoin(nodes, "x", "y")
    nodes.silence("z")
    nodes.advance(3.6)
    nodes.expect_round("x", "y", "s")


@pytest.mark.parametrize(
    ("silent", "is_saved", "is_replaced"),
    [("s", False, True), ("y", True, True), ("y", False, False)],
    ids=["the replacement", "a survivor after the save", "a survivor with the only copy"],
)
def test_a_second_silent_node_is_replaced_early_unless_it_has_the_only_copy(silent, is_saved, is_replaced):
    nodes = mirrored_job(spares="st")
    nodes.silence("z")
    nodes.advance(3.6)
    rejoin(nodes, "x", "y", is_mirror_saved=is_saved)
    nodes.expect_round("x", "y", "s")
    nodes.silence(silent)
    nodes.advance(3.6)
    assert is_evicted(nodes, silent) is is_replaced


@pytest.mark.parametrize(
    ("spares", "is_saved", "is_replaced"), [("st", True, True), ("st", False, False), ("s", True, False)]
)
def test_a_second_node_is_replaced_before_the_round_forms_only_with_a_checkpoint_and_two_spares(
    spares, is_saved, is_replaced
):
    nodes = mirrored_job(spares=spares)
    nodes.kill("z")
    rejoin(nodes, "x", is_mirror_saved=is_saved)
    nodes.silence("y")
    nodes.advance(3.6)
    assert is_evicted(nodes, "y") is is_replaced


@pytest.mark.parametrize(
    ("predecessor", "returning", "wait_s"),
    [
        ("z", "xys", 0),
        ("z", "xy", KEEP_ALIVE_S - 10),
        ("s", "xy", KEEP_ALIVE_S),
        ("z", "xs", KEEP_ALIVE_S),
    ],
    ids=["spare", "no spare", "another node hosted", "two missing nodes"],
)
def test_the_takeover_counts_toward_the_timeout_of_the_lighthouses_node(predecessor, returning, wait_s):
    nodes = mirrored_job()
    formed = nodes.core.rendezvous.runs[RUN].round
    nodes.silence(*"xyzs")
    nodes.restart()
    nodes.reconnect(*returning)
    for name in returning:
        fields = {"offer": nodes.offer} if name == "s" else {"claim": formed, "mirrored_step": 40}
        nodes.send(nodes.trainer(name).trainer_peer, nodes.reported(nodes.trainer(name), **fields))
    waited_s = 0
    while not is_canceled(nodes) and waited_s < 2 * KEEP_ALIVE_S:
        nodes.send(b"owner", LeaseUpdate("", 1, None, False, f"token of {predecessor}", 10.0 + waited_s))
        nodes.advance(0.5)
        waited_s += 0.5
    assert wait_s <= waited_s <= wait_s + 3


def test_the_status_shows_the_steps_since_the_oldest_mirror():
    nodes = mirrored_job()
    text = as_text(nodes.core.snapshot("", nodes.now), Address("localhost", 29510), "", None)
    assert "Mirrored up to step 38: 7 steps at risk if a node is lost" in text
