"""The check that all nodes of a rendezvous can reach the master address, which is the first node's."""

from __future__ import annotations

import pytest

from procguard.client.rendezvous.rounds import Node, check_master_reachable


@pytest.mark.parametrize(
    ("addresses", "is_unreachable"),
    [
        (("127.0.0.1", "10.0.0.2"), True),
        (("localhost", "127.0.0.1", "10.0.0.2"), True),
        (("127.0.0.1", "127.0.0.1"), False),
        (("10.0.0.1", "127.0.0.1"), False),
        (("10.0.0.1", "10.0.0.2"), False),
    ],
)
def test_a_loopback_master_address_is_reported_as_unreachable_only_if_another_node_is_remote(
    addresses: tuple[str, ...], is_unreachable: bool
) -> None:
    nodes = tuple([Node(f"n{rank}", address, 1) for rank, address in enumerate(addresses)])
    text = check_master_reachable(nodes)
    assert bool(text) is is_unreachable
    assert text.startswith("n0 ") is is_unreachable
