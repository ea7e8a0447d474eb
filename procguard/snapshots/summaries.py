"""The summary at the end of each rank's index, with which a checkpoint is committed without merging them.

To show that the chunks cover their tensors, each box of a tensor gets a pseudorandom *weight* that is
additive: the weights of some boxes add up to that of the tensor if they tile it, and otherwise almost never.

A *box* is a rectangular slice. Its weight is a product with one factor per dimension, ``hash(end) -
hash(start)``, so the terms at the common edge of two adjacent boxes cancel. Each rank adds the weights of its
chunks, and the lowest rank that shares a tensor subtracts the weight of the whole. These *balances* add up to
0 in a complete checkpoint.

A tensor's ``group`` is that lowest rank. For its other ranks, the tensor is *foreign*.
"""

from __future__ import annotations

import hashlib
import zlib
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache

import msgspec
from msgspec.structs import replace

from procguard.snapshots.format import Part, TensorNode, format_of, leaves, skeleton
from procguard.system.decoding import resolved

TAIL_BYTES = 512
"""The summary is within this many bytes of the end of an index."""
_FIELD = b',"summary":'
_PRIME = 2**61 - 1


class PartSummary(msgspec.Struct, frozen=True):
    crc32: int
    """The index's checksum. As stored in the index, it covers only the bytes before the summary."""
    format: int
    tensors: int
    values: int
    """The number of entries of the state that are not tensors."""
    has_non_finite: bool
    balance: int
    """The weight of the part's chunks, minus that of the tensors whose ``group`` is its rank."""
    foreign: int
    """A hash of the part's other tensors."""


def encode_index(part: Part) -> bytes:
    head = msgspec.json.encode(part).removesuffix(b"}")
    return b"".join((head, _FIELD, msgspec.json.encode(summarize(part, zlib.crc32(head))), b"}"))


def summary_in(tail: bytes) -> PartSummary | None:
    """Decode the end of an index. Returns None for that of an earlier release, which has no summary."""
    _, field, rest = tail.rpartition(_FIELD)
    if not field:
        return None
    summary = msgspec.json.decode(rest[:-1], type=resolved(PartSummary))
    return replace(summary, crc32=zlib.crc32(field + rest, summary.crc32))


def summarize(part: Part, crc32: int) -> PartSummary:
    entries = [value for _, value in leaves(skeleton(part))]
    nodes = [entry for entry in entries if isinstance(entry, TensorNode)]
    own = {node.key: node for node in nodes if node.group == part.rank}  # several entries can share a tensor
    stored = sum(_weight(chunk.key, chunk.group, chunk.offsets, chunk.sizes) for chunk in part.chunks)
    return PartSummary(
        crc32,
        format_of([part]),
        tensors=len(nodes),
        values=len(entries) - len(nodes),
        has_non_finite=bool(part.non_finite),
        balance=(stored - sum(map(_whole_weight, own.values()))) % _PRIME,
        foreign=sum(_whole_weight(node) for node in nodes if node.group != part.rank) % _PRIME,
    )


def proves_complete(summaries: Mapping[int, PartSummary], part_of: Callable[[int], Part]) -> bool:
    """Return True if every element of every tensor is stored once.

    False is inconclusive. The caller then runs ``format.missing_tensor``, which needs all full indexes.
    """

    @lru_cache(maxsize=16)
    def tensors_of(rank: int) -> set[tuple[int, str, tuple[int, ...]]]:
        nodes = (leaf for _, leaf in leaves(skeleton(part_of(rank))) if isinstance(leaf, TensorNode))
        return {(node.group, node.key, tuple(node.shape)) for node in nodes}

    if sum(summary.balance for summary in summaries.values()) % _PRIME:
        return False
    # The balance omits a tensor that the lowest rank of its group lacks. Most ranks share their ``foreign``.
    examples = {summary.foreign: rank for rank, summary in summaries.items() if summary.foreign}
    return all(
        group in summaries and (group, key, shape) in tensors_of(group)
        for rank in examples.values()
        for group, key, shape in sorted(tensors_of(rank))
    )


def _whole_weight(node: TensorNode) -> int:
    return _weight(node.key, node.group, [0] * len(node.shape), node.shape)


def _weight(key: str, group: int, offsets: Sequence[int], sizes: Sequence[int]) -> int:
    weight = _hash(key, group)
    for dimension, (offset, size) in enumerate(zip(offsets, sizes, strict=True)):
        weight *= _hash(dimension, offset + size) - _hash(dimension, offset)
    return weight


@lru_cache(maxsize=1024)
def _hash(name: str | int, number: int) -> int:
    return int.from_bytes(hashlib.sha256(f"{name!a} {number}".encode()).digest()[:8], "little")
