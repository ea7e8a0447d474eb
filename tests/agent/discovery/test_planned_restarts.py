"""A restart for a purpose does not count, also without a lighthouse."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import pytest

from procguard.agent.discovery.torch_rendezvous import TorchRendezvous
from procguard.client.rendezvous.standalone import StandaloneRendezvous
from procguard.wire.rendezvous_messages import COLD_RETRY, CancelKind


def test_only_the_next_round_of_a_single_node_has_the_purpose():
    node = StandaloneRendezvous("job", 1, max_restarts=0)
    node.join()
    node.restart_for(COLD_RETRY)
    rounds = node.join(), node.join()
    node.leave()
    assert [(each.purpose, each.restart_count) for each in rounds] == [(COLD_RETRY, 0), ("", 0)]


@pytest.mark.slow
def test_a_torch_backend_withdraws_the_failure_that_a_peer_reported_first():
    store = pytest.importorskip("torch.distributed").HashStore()
    handlers = [Mock(num_nodes_waiting=int) for _ in range(2)]
    for rank, handler in enumerate(handlers):
        handler.next_rendezvous.return_value = Mock(store=store, rank=rank, world_size=2)
    nodes = [TorchRendezvous(handler, 1, max_restarts=1) for handler in handlers]
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(TorchRendezvous.join, nodes))
        assert nodes[0].workers_failed("lost a peer", CancelKind.WORKER_FAILED)
        nodes[1].restart_for(COLD_RETRY)
        rounds = list(pool.map(TorchRendezvous.join, nodes))
    for node in nodes:
        node.leave()
    assert [(each.purpose, each.restart_count) for each in rounds] == [(COLD_RETRY, 0)] * 2
    assert rounds[0].decision == rounds[1].decision and rounds[0].decision.is_cold
