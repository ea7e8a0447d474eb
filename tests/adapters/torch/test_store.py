"""How the ranks of a torch process group connect without a ``TCPStore``.

Each rank has a local store, and ``sync_stores`` copies the keys between the stores over a ring of sockets. A
quorum is the set of replicas that train together. The process group is reconfigured for each new quorum.
"""

from __future__ import annotations

import socket
from collections.abc import Iterator
from datetime import timedelta
from typing import Any

import pytest

from procguard.errors import CollectiveAborted, CollectiveError, CollectiveTimeout

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from torch.distributed import HashStore  # noqa: E402

from procguard.adapters.collective.fenced_group import QuorumConfig  # noqa: E402
from procguard.adapters.collective.group import RingProcessGroup  # noqa: E402
from procguard.adapters.torch.groups import group as torch_group  # noqa: E402
from procguard.adapters.torch.groups import store as torch_store  # noqa: E402
from procguard.adapters.torch.groups.store import await_ranks, sync_stores  # noqa: E402
from tests.adapters import ring_ranks, torch_ranks  # noqa: E402
from tests.adapters.ranks import LONG, assert_works  # noqa: E402
from tests.harness.waiting import (  # noqa: E402
    DEADLINE_S,
    until,
)


@pytest.fixture
def rings() -> Iterator[ring_ranks.Ranks]:
    """Yield a factory for ring process groups, which communicate over plain sockets."""
    with ring_ranks.Ranks() as ranks:
        yield ranks


@pytest.fixture
def ranks() -> Iterator[torch_ranks.Ranks]:
    """Yield a factory for torch process groups."""
    with torch_ranks.Ranks() as ranks:
        yield ranks


class OldStore:
    """The store of an older torch version, which cannot list its keys."""

    def __init__(self) -> None:
        store = HashStore()
        self.set, self.get, self.check = store.set, store.get, store.check


@pytest.mark.parametrize("kind", [HashStore, OldStore])
def test_each_store_receives_the_keys_that_other_ranks_set(rings: ring_ranks.Ranks, kind: Any) -> None:
    values = [b"", bytes(range(256)) * 5000, b"\xff"]
    stores = [kind() for _ in values]
    groups = rings.add(3)
    handles = tuple(group.handle() for group in groups)

    def connect(rank: int, ring: RingProcessGroup) -> None:
        config, store = QuorumConfig(1, rank, handles), stores[rank]
        await_ranks(ring, config, LONG)
        store.set(f"0/{rank}", values[rank])
        sync_stores(ring, config, store, lambda: store.check([f"0/{other}" for other in range(3)]))

    assert rings.outcomes(connect, groups) == [None] * 3
    for store in stores:
        assert [store.get(f"0/{rank}") for rank in range(3)] == values


def test_store_synchronization_fails_if_a_peer_shuts_down(rings: ring_ranks.Ranks) -> None:
    groups = rings.connected(2)
    config = QuorumConfig(1, 0, tuple(group.handle() for group in groups))
    sharing = rings.start(sync_stores, groups[0], config, HashStore(), lambda: False)
    groups[1].shutdown()
    assert isinstance(sharing.exception(DEADLINE_S), CollectiveError)


def test_syncing_stores_for_an_outdated_quorum_raises_and_leaves_the_current_group_working(
    rings: ring_ranks.Ranks,
) -> None:
    groups = rings.connected(2, quorum_id=2)
    config = QuorumConfig(1, 0, tuple(group.handle() for group in groups))
    with pytest.raises(CollectiveAborted):
        sync_stores(groups[0], config, HashStore(), lambda: False)
    assert_works(rings, groups)


def test_reconfiguring_needs_no_dns_lookups_and_leaks_no_sockets(
    ranks: torch_ranks.Ranks, monkeypatch: pytest.MonkeyPatch
) -> None:
    """``TCPStore`` is avoided because it does a reverse DNS lookup for every connection."""
    for module, name in [
        (torch.distributed, "TCPStore"),
        (socket, "getnameinfo"),
        (socket, "gethostbyaddr"),
        (socket, "getfqdn"),
    ]:
        monkeypatch.delattr(module, name)
    groups = ranks.add(3)
    for quorum_id in range(1, 11):
        ranks.configure(groups, quorum_id)
        assert_works(ranks, groups)
    groups[0].abort(10)
    count = len(ring_ranks.sockets())
    for quorum_id in range(11, 21):
        ranks.configure(groups, quorum_id)
        groups[0].abort(quorum_id)
    until(lambda: len(ring_ranks.sockets()) <= count)


def test_if_one_rank_never_connects_all_others_time_out_with_an_error_that_names_it(
    ranks: torch_ranks.Ranks, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(torch_group, "ABORT_GRACE_S", DEADLINE_S)  # a rank may start late under load
    monkeypatch.setattr(torch_store, "PROBE_TIMEOUT_S", 2.0)
    groups = ranks.add(5)
    handles = [group.handle() for group in groups]
    timeout = timedelta(seconds=0.5)
    configuring = [
        ranks.start(groups[rank].configure, handles, rank, 1, timeout) for rank in range(5) if rank != 3
    ]
    for future in configuring:
        error = future.exception(DEADLINE_S)
        assert isinstance(error, CollectiveTimeout)
        assert str(error).endswith(f"waiting for replica rank 3 ({handles[3]})")


def test_ranks_connect_and_reduce_although_unrelated_clients_send_garbage_to_their_ports(
    ranks: torch_ranks.Ranks,
) -> None:
    groups = ranks.add(2)
    clients = [
        ring_ranks.connect_to(group.handle(), text)
        for group in groups
        for text in (b"", b"GET / HTTP/1.1\r\n\r\n", b"PGRING\r\n")
    ]
    ranks.configure(groups, 1)
    assert_works(ranks, groups)
    for client in clients:
        client.close()
