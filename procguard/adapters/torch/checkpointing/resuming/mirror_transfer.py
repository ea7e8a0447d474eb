"""Rebuilds a lost node's snapshot in the memory of its replacement, over the ranks' own connections.

A *part* is one rank's share of a snapshot, and consists of *chunks* (tensors or shards). A *mirror* is the
copy of a node's parts that another node holds.

Suppose that node A has ranks 0 and 1, and that node B, with ranks 2 and 3, was replaced. The new ranks 2 and
3 are *absent* from the snapshot. Rank 0 acts for node A, so it *holds* all four parts: 2 and 3 as mirrors.

Rank 2 first fetches part 2. A mirror omits replicated chunks, such as DDP's weights, so rank 2 then fetches
those from other parts. It tries the parts that would have written them to disk (``Part.sources``). Those may
be mirrors too, so it also tries the own parts of the mirror's node, here 0 and 1.

Each part is transferred in four messages:

1. The rank that holds the part sends its index.
2. The new rank replies with the byte ranges that it needs.
3. The holder sends those bytes.
4. The holder reports whether the part has remained unchanged during the transfer.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator, Mapping
from functools import partial

import msgspec
from msgspec.structs import replace

from procguard.adapters.torch.checkpointing.memory import SnapshotMemory
from procguard.adapters.torch.groups.rank_group import RankGroup
from procguard.snapshots.format import Chunk
from procguard.snapshots.memory import spare_bytes
from procguard.snapshots.slots import DATA_START, PIECE_BYTES, Index, SealedSlot, Slot
from procguard.system.decoding import resolved

_log = logging.getLogger(__name__)


def transfer_mirrors(
    ranks: RankGroup,
    memory: SnapshotMemory,
    absent: set[int],
    holders: Mapping[int, int],
    held: Mapping[int, SealedSlot],
) -> bool:
    """Give the ``absent`` ranks their parts of a snapshot, and return whether all have them. Collective.

    Args:
        holders: maps the rank of each part to the rank that holds it now, which must not be absent.
        held: the parts that this rank holds.
    """
    receiver = _Receiver(ranks, memory)

    def transfer(*, part: int, to_rank: int) -> None:
        if ranks.rank == to_rank:
            receiver.fetch(holders[part])
        elif ranks.rank == holders[part]:
            _send_part(ranks, to_rank, held[part])

    # All ranks follow one order, so the blocking transfers cannot deadlock.
    for rank in sorted(absent):
        transfer(part=rank, to_rank=rank)
    # Each absent rank now has its mirror. Next, it fetches the replicated chunks that the mirror omits.
    for rank, source_parts in enumerate(ranks.gather(receiver.sources)):
        if source_parts is not None:
            mirror_holder = holders[rank]
            its_own_parts = [
                part for part in holders if holders[part] == mirror_holder and part not in absent
            ]
            for part in dict.fromkeys([*source_parts, *sorted(its_own_parts)]):
                transfer(part=part, to_rank=rank)
    return all(ranks.gather(ranks.rank not in absent or receiver.seal()))


def _send_part(ranks: RankGroup, rank: int, held: SealedSlot) -> None:
    ranks.send(rank, msgspec.json.encode(held.metadata))
    for start, length in msgspec.json.decode(ranks.receive(rank)):
        for offset, count in _pieces(start, length):
            ranks.send(rank, os.pread(held.slot.descriptor, count, offset))
    ranks.send(rank, msgspec.json.encode(held.slot.header() == held.header))


class _Receiver:
    """Fills an empty slot. After an error, it seals nothing, but still replies so that no holder blocks."""

    _slot: Slot

    def __init__(self, ranks: RankGroup, memory: SnapshotMemory) -> None:
        self._ranks = ranks
        self._memory = memory
        self._index: Index | None = None
        self._missing: list[Chunk] = []
        self._end = DATA_START
        self._problem = ""

    @property
    def sources(self) -> tuple[int, ...] | None:
        """``Part.sources``, or None if no chunk is missing."""
        return self._index.part.sources if self._index and self._missing else None

    def fetch(self, holder: int) -> None:
        """Receive the missing chunks of the part that ``holder`` sends. This rank's mirror must be first."""
        ranks = self._ranks
        index = msgspec.json.decode(ranks.receive(holder), type=resolved(Index))
        if self._index is None:
            self._begin(index)
        starts = {chunk.identity: chunk.start for chunk in index.part.chunks}
        wanted = [chunk for chunk in self._missing if chunk.identity in starts]
        self._missing = [chunk for chunk in self._missing if chunk.identity not in starts]
        ranks.send(holder, msgspec.json.encode([(starts[chunk.identity], chunk.length) for chunk in wanted]))
        for chunk in wanted:
            for offset, count in _pieces(chunk.start, chunk.length):
                if os.pwrite(self._slot.descriptor, ranks.receive(holder), offset) != count:
                    self._problem = f"{chunk.key!r} is truncated"
        if not msgspec.json.decode(ranks.receive(holder)):
            self._problem = "the mirror changed while it was sent"

    def _begin(self, mirror: Index) -> None:
        # ``original_part`` lists all chunks as the lost rank had them, including those that the mirror omits.
        self._index = replace(mirror, part=mirror.original_part, original_chunks=())
        chunks = self._index.part.chunks
        neighbors = self._memory.neighbors
        self._end = max((chunk.start + chunk.length for chunk in chunks), default=DATA_START)
        empty = [buffer.slot for buffer in self._memory.buffers if buffer.slot.read_sealed() is None]
        if mirror.neighbors != neighbors or not empty:
            self._problem = "its node has other ranks than the lost one, or no free buffer"
            return
        self._slot = empty[0]
        try:
            self._slot.reserve(self._end, partial(spare_bytes, len(neighbors)))
            self._missing = [*{chunk.start: chunk for chunk in chunks}.values()]  # tied weights share a start
        except MemoryError as error:
            self._slot.release()
            self._problem = str(error)

    def seal(self) -> bool:
        assert self._index is not None
        problem = self._problem or (self._missing and f"no node has {self._missing[0].key!r}")
        if not problem:
            try:
                self._slot.seal(self._index, self._end)
                return True
            except (OSError, MemoryError) as error:
                problem = str(error)
        _log.warning(
            "Rank %d cannot receive its mirror, so it resumes from disk: %s", self._ranks.rank, problem
        )
        return False


def _pieces(start: int, length: int) -> Iterator[tuple[int, int]]:
    return ((start + done, min(PIECE_BYTES, length - done)) for done in range(0, length, PIECE_BYTES))
