"""A resuming rank reads only the indexes that it needs. One process plays all ranks."""

from __future__ import annotations

from contextlib import ExitStack
from unittest.mock import Mock

import pytest

pytest.importorskip("torch")

import torch

from procguard.adapters.torch.checkpointing import reader
from procguard.adapters.torch.checkpointing.capture import ShardSpec
from procguard.adapters.torch.checkpointing.saving.layout import Planner
from procguard.snapshots.directory import CheckpointDirectory
from procguard.snapshots.format import Part, TensorNode

RANKS, LENGTH = 8, 16
WEIGHTS = {key: torch.arange(LENGTH) + 100 * number for number, key in enumerate("abc")}
NODES = {key: TensorNode(key, 0, "int64", [LENGTH], [0]) for key in WEIGHTS}


def save(directory, shards, has_sources):
    """Shard the weights over ``shards`` consecutive ranks, and replicate them over the others."""
    rows, hosts = LENGTH // shards, [str(rank // 2) for rank in range(RANKS)]
    state = ["dict", *(item for key, node in NODES.items() for item in (key, ["tensor", *node]))]
    for rank in range(RANKS):
        first, holders = rank % shards * rows, tuple(range(rank % shards, RANKS, shards))
        specs = [ShardSpec(key, 0, torch.int64, (first,), (rows,), holders, None) for key in WEIGHTS]
        chunks, _, sources = Planner(rank, hosts).lay_out(specs)
        part = Part("s", 1, rank, RANKS, "0", True, state, chunks, sources=sources if has_sources else ())
        directory.write(part, lambda each: [reader.bytes_of(WEIGHTS[each.key][each.offsets[0] :][:rows])], 1)


@pytest.mark.parametrize(
    ("saved_shards", "ranks", "shards", "has_sources", "most"),
    [
        pytest.param(8, 8, 8, True, 1, id="sharded"),
        pytest.param(4, 8, 4, True, 2, id="hybrid"),
        pytest.param(1, 8, 1, True, 4, id="replicated"),
        pytest.param(8, 4, 4, True, 3, id="fewer ranks"),
        pytest.param(8, 16, 16, True, 2, id="more ranks"),
        pytest.param(4, 8, 4, False, RANKS, id="earlier release"),
    ],
)
def test_each_rank_gets_its_shards_from_few_indexes(
    tmp_path, monkeypatch, saved_shards, ranks, shards, has_sources, most
):
    save(directory := CheckpointDirectory(tmp_path), saved_shards, has_sources)
    rows, indexes = LENGTH // shards, Mock(wraps=directory._index)
    monkeypatch.setattr(directory, "_index", indexes)
    for rank in range(ranks):
        first = rank % shards * rows
        monkeypatch.setattr(reader, "offsets_of", Mock(return_value=(first,)))
        indexes.reset_mock()
        with ExitStack() as files:
            opened = reader.Reader.of_checkpoint(directory, 1, rank, ranks, files)
            for key, node in NODES.items():
                shard = opened._fill(node, torch.empty(rows, dtype=torch.int64))
                assert shard.tolist() == WEIGHTS[key][first:][:rows].tolist()
        assert indexes.call_count <= most
