"""Assigns each tensor to the ranks that store it, and to its place in their snapshot buffers.

Replicated tensors are deduplicated: one rank per node keeps a copy in memory, and one node writes it to disk.
The assignment is deterministic, so the ranks agree on it without communicating.

A *shard* is this rank's piece of a tensor, and its *holders* are the ranks that have the same piece. A
*chunk* is a shard's place in a buffer. It is *spare* if another node writes it to disk. ``sources`` lists the
other ranks that write this rank's shards.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from procguard.adapters.torch.checkpointing.capture import ShardSpec, dtype_name
from procguard.snapshots.format import Chunk
from procguard.snapshots.slots import DATA_START

ALIGNMENT = 64
VARYING_PREFIX = "parts."
"""These tensors, such as the data position and logs, can have other keys and sizes in every snapshot."""


class Layout(NamedTuple):
    chunks: tuple[Chunk, ...]
    end: int
    """The offset at which the chunks end."""
    sources: tuple[int, ...]
    """A reader looks in these ranks' files first for the chunks that this rank has not written."""


_EMPTY = Layout((), DATA_START, ())


class Planner:
    """Lays out the snapshots of one rank. ``nodes`` names each rank's node.

    The varying tensors come last, so the others are laid out once and keep their places.

    Attributes:
        fixed: the shards that precede the varying ones. It is the same object until they change.
    """

    def __init__(self, rank: int, nodes: Sequence[str]) -> None:
        self._rank = rank
        self._nodes = nodes
        self._num_nodes = len(set(nodes))
        self.fixed: list[ShardSpec] = []
        self._shards: list[ShardSpec] = []
        self._of_fixed = self._whole = _EMPTY

    def lay_out(self, shards: list[ShardSpec]) -> Layout:
        """Return the chunks that this rank stores. The result is the same object for equal ``shards``."""
        if shards != self._shards:
            fixed: list[ShardSpec] = []
            varying: list[ShardSpec] = []
            for shard in shards:
                is_varying = shard.same_as is not None or shard.key.startswith(VARYING_PREFIX)
                if is_varying:
                    varying.append(shard)
                else:
                    fixed.append(shard)
            if fixed != self.fixed:
                self._of_fixed = self._extend(_EMPTY, fixed)
                self.fixed = fixed
            self._whole = self._extend(self._of_fixed, varying)
            self._shards = shards
        return self._whole

    def _extend(self, layout: Layout, shards: list[ShardSpec]) -> Layout:
        """Return ``layout`` with this rank's share of ``shards``. Each goes to its least loaded holder."""
        chunks = {chunk.key: chunk for chunk in layout.chunks}
        end = layout.end
        sources = set(layout.sources)
        loads: dict[tuple[int, ...], _Loads] = {}
        node = self._nodes[self._rank]
        for shard in sorted(shards, key=lambda chunk: (chunk.same_as is not None, chunk.key)):
            # A tied tensor points to the bytes of its original, which the sort has placed before it.
            if shard.same_as is not None:
                if first := chunks.get(shard.same_as):
                    chunks[shard.key] = replace(first, key=shard.key)
                continue
            if (load := loads.get(shard.holders)) is None:
                load = loads[shard.holders] = _Loads(shard.holders, self._nodes)
            length = math.prod(shard.sizes) * shard.dtype.itemsize
            owner, writer = load.assign(length, node)
            sources.add(writer)
            if owner == self._rank:
                box = shard.key, shard.lowest_rank, dtype_name(shard.dtype), shard.offsets, shard.sizes
                chunks[shard.key] = Chunk(
                    *box,
                    end,
                    length,
                    is_spare=writer != owner,
                    is_frozen=shard.is_frozen,
                    is_on_every_node=len(load.ranks) == self._num_nodes > 1,
                )
                end += -(-length // ALIGNMENT) * ALIGNMENT
        return Layout(tuple(chunks.values()), end, tuple(sorted(sources - {self._rank})))


class _Loads:
    """How many bytes the holders of some tensors keep in memory, and how many their nodes write."""

    def __init__(self, holders: tuple[int, ...], nodes: Sequence[str]) -> None:
        self.ranks: dict[str, list[int]] = {}
        for rank in sorted(holders):
            self.ranks.setdefault(nodes[rank], []).append(rank)
        self._written = [(0, node) for node in sorted(self.ranks)]
        # Nodes with the same number of holders make the same choices, so they share one heap.
        sizes = set(map(len, self.ranks.values()))
        self._held = {size: [(0, index) for index in range(size)] for size in sizes}

    def assign(self, length: int, node: str) -> tuple[int, int]:
        """Return the rank that holds the next tensor on ``node``, and the rank that writes it."""
        chosen = {}
        for size, heap in self._held.items():
            held, chosen[size] = heap[0]
            heapq.heapreplace(heap, (held + length, chosen[size]))
        written, writing_node = self._written[0]
        heapq.heapreplace(self._written, (written + length, writing_node))
        own = self.ranks[node]
        writing = self.ranks[writing_node]
        return own[chosen[len(own)]], writing[chosen[len(writing)]]
