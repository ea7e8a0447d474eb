"""What a steady snapshot does only once, and that it stays exact while the state changes its form."""

from __future__ import annotations

import mmap
from contextlib import suppress
from unittest.mock import patch

import pytest

pytest.importorskip("torch")

import torch
from torch import nn

from procguard.adapters.torch import Checkpointer
from procguard.adapters.torch.checkpointing.capture import ShardSpec
from procguard.adapters.torch.checkpointing.saving.device_hashes import ROW_WORDS, DeviceHasher
from procguard.adapters.torch.checkpointing.saving.layout import Planner
from tests.adapters.torch.one_world.in_launcher import Crash, server  # noqa: F401


def start(directory, state=None):
    model = nn.Linear(256, 256)
    model.weight.requires_grad_(False)
    model.draws, model.log = {}, []
    return model, Checkpointer(directory, model, torch.optim.SGD([model.bias]), state, snapshot_every=1)


@pytest.mark.usefixtures("server")
@pytest.mark.parametrize(("numel", "mappings"), [(10, 3), (100_000, 6)], ids=["fits", "outgrows the buffers"])
def test_new_keys_and_an_edited_log_are_saved_without_mapping_the_buffers_again(tmp_path, numel, mappings):
    model, checkpointer = start(tmp_path)
    with suppress(Crash), checkpointer, patch.object(mmap, "mmap", wraps=mmap.mmap) as mapped:
        for step in range(9):
            model.draws = {step: torch.rand(step + (numel if step > 3 else 1))}
            model.log += [{"step": step} for _ in range(30)]
            model.log[step]["step"] = -step
            checkpointer.end_step()
        raise Crash
    assert mapped.call_count == mappings
    resumed, checkpointer = start(tmp_path)
    checkpointer.close()
    assert resumed.log == model.log
    torch.testing.assert_close((resumed.draws, resumed.weight), (model.draws, model.weight), rtol=0, atol=0)


def test_another_module_is_restored_without_a_second_copy(tmp_path):
    saved, restored, addresses = nn.Linear(8, 8), nn.Linear(8, 8), set()
    with start(tmp_path, {"average": saved})[1] as checkpointer:
        checkpointer.end_step()
    restored.register_load_state_dict_pre_hook(
        lambda _, state, *__: addresses.add(state["weight"].data_ptr())
    )
    start(tmp_path, {"average": restored})[1].close()
    assert torch.equal(restored.weight, saved.weight) and addresses == {restored.weight.data_ptr()}


def test_uneven_nodes_hold_each_tensor_once_and_lay_out_the_model_once():
    nodes, keys = "aaabbcd", [f"model.{index:02}" for index in range(20)]
    everyone = tuple(range(len(nodes)))
    shared = [
        ShardSpec(key, 0, torch.int8, (0,), (size,), everyone, None) for size, key in enumerate(keys, 1)
    ]
    held = []
    for rank, node in enumerate(nodes):
        planner = Planner(rank, nodes)
        own = [ShardSpec(f"parts.{draw}", rank, torch.int8, (0,), (draw,), (rank,), None) for draw in (1, 99)]
        first, second = (planner.lay_out([*shared, each]).chunks[:-1] for each in own)
        assert list(map(id, first)) == list(map(id, second))
        held += [(node, each) for each in first]
    assert sorted(each.key for _, each in held if not each.is_spare) == keys
    assert all(sorted(each.key for at, each in held if at == node) == keys for node in nodes)


def test_the_hash_for_devices_changes_with_each_bit_and_with_the_order_of_rows():
    words = torch.full((2 * ROW_WORDS + 3,), -(2**15), dtype=torch.int16)
    tensors, hasher = [words], DeviceHasher()
    for index in (0, 1, ROW_WORDS, -1):
        for bit in torch.tensor([1 << each for each in range(16)]).short():
            tensors.append(words.clone())
            tensors[-1][index] ^= bit
    assert len(set(hasher.hashes(tensors))) == len(tensors)
    assert hasher.hashes([words]) == hasher.hashes([words.clone()])
