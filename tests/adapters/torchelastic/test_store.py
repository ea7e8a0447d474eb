"""The ``torch.distributed.Store`` that ProcGuard's rendezvous backend gives to torchrun's elastic agent.

The store forwards its operations to the lighthouse (the rendezvous server), which these tests replace with a
fake.
"""

from __future__ import annotations

import json
from datetime import timedelta
from typing import Any

import pytest

pytest.importorskip("torch")

from torch.distributed import DistStoreError
from torch.distributed.elastic.utils import store as torch_store

from procguard.adapters.torchelastic.store import (
    ASSIGNED_RANKS_PREFIX,
    EXIT_BARRIER,
    ROLE_INFO_PREFIX,
    RoundStore,
)
from procguard.client.rendezvous.lighthouse_rendezvous import RoundCanceledError
from procguard.wire.rendezvous_messages import StoreOperation


class FakeRendezvous:
    """A single-node rendezvous with an in-memory store."""

    def __init__(self) -> None:
        self.values: dict[str, bytes] = {}
        self.is_over = False
        self.finishes: list[bool] = []
        self.waited_s: list[float] = []
        self.request_timeouts_s: set[float] = set()

    def request_store(
        self,
        operation: StoreOperation,
        keys: tuple[str, ...],
        values: tuple[bytes, ...],
        amount: int,
        *,
        timeout_s: float,
    ) -> tuple[tuple[bytes, ...], int]:
        self.request_timeouts_s.add(timeout_s)
        if self.is_over:
            raise RoundCanceledError("b is gone")
        if operation is StoreOperation.ADD:
            amount += int(self.values.get(keys[0], b"0"))
            values = (b"%d" % amount,)
        if operation is not StoreOperation.GET:
            self.values.update(zip(keys, values, strict=True))
        if not all(key in self.values for key in keys):
            raise TimeoutError(f"no value within {timeout_s:g} s")
        return tuple([self.values[key] for key in keys]), amount

    def finished(self, *, is_final: bool) -> None:
        self.finishes.append(is_final)

    def cancel_reason(self) -> str:
        return "node-b is gone"

    def all_finished(self, timeout_s: float) -> bool:
        self.waited_s.append(timeout_s)
        return False


@pytest.fixture
def rendezvous() -> FakeRendezvous:
    return FakeRendezvous()


@pytest.fixture
def store(rendezvous: Any) -> RoundStore:
    return RoundStore(rendezvous, world_size=3)


def test_torchelastics_synchronize_exchanges_data_with_its_own_timeout_and_restores_the_stores_timeout(
    store: RoundStore, rendezvous: FakeRendezvous
) -> None:
    store.set_timeout(timedelta(seconds=11))
    assert torch_store.synchronize(store, b"mine", 0, 1, "key/", 7) == [b"mine"]
    assert rendezvous.request_timeouts_s == {7}
    assert store.timeout == timedelta(seconds=11)


def test_waiting_for_a_missing_key_times_out_with_dist_store_error(store: RoundStore) -> None:
    with pytest.raises(DistStoreError, match="no value within 1 s"):
        store.wait(["x"], timedelta(seconds=1))


def test_the_exit_barrier_waits_without_a_timeout_and_raises_system_exit_if_another_node_fails(
    store: RoundStore, rendezvous: FakeRendezvous
) -> None:
    with pytest.raises(SystemExit, match="node-b"):
        torch_store.barrier(store, world_size=3, key_prefix=EXIT_BARRIER, barrier_timeout=7)
    assert (rendezvous.finishes, rendezvous.waited_s) == ([True], [float("inf")])


def test_the_store_returns_placeholder_ranks_if_a_node_fails_during_rank_assignment(
    store: RoundStore, rendezvous: FakeRendezvous
) -> None:
    """The placeholders keep torchrun's agent from crashing.

    Reading any other key raises ``DistStoreError``.
    """
    role = {"role": "trainer", "rank": 1, "local_world_size": 4}
    store.set(f"{ROLE_INFO_PREFIX}1", json.dumps(role))
    rendezvous.is_over = True
    read = store.multi_get([f"{ROLE_INFO_PREFIX}0", f"{ROLE_INFO_PREFIX}2"])
    assert [json.loads(text) for text in read] == [{**role, "rank": 0}, {**role, "rank": 2}]
    store.multi_set([f"{ASSIGNED_RANKS_PREFIX}0"], ["[]"])
    assert json.loads(store.get(f"{ASSIGNED_RANKS_PREFIX}1")) == [4, 12, 4, 12]
    with pytest.raises(DistStoreError, match="b is gone"):
        store.get("a key of the failed node")
