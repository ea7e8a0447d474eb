"""At the end of training, either all ranks get each other's values or none does."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import pytest

pytest.importorskip("torch")

import torch.distributed as dist

from procguard.adapters.torch.checkpointing.saving import final_gather
from procguard.adapters.torch.checkpointing.saving.final_gather import gather_if_all_arrive


def test_all_ranks_get_all_values_in_the_order_of_the_ranks():
    store = dist.HashStore()
    with ThreadPoolExecutor(3) as threads:
        found = threads.map(lambda rank: gather_if_all_arrive(store, rank, 3, "end", {"a": rank}), (2, 0, 1))
    assert list(found) == [[{"a": 0}, {"a": 1}, {"a": 2}]] * 3


def test_the_last_rank_gets_nothing_if_another_has_stopped_waiting_for_it(monkeypatch):
    monkeypatch.setattr(final_gather, "TIMEOUT_S", 0.0)
    store = dist.HashStore()
    assert [gather_if_all_arrive(store, rank, 3, "end", rank) for rank in range(3)] == [None] * 3


def test_a_lost_store_is_not_an_error():
    store = Mock(set=Mock(side_effect=dist.DistNetworkError("Broken pipe")))
    assert gather_if_all_arrive(store, 1, 3, "end", 1) is None
