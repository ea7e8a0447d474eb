"""Writes the model of a checkpoint as one safetensors file, without PyTorch.

The file is the length of a JSON header, that header, and the tensors' bytes in row-major order.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from itertools import product
from math import prod
from typing import BinaryIO, NamedTuple

from procguard.errors import CheckpointError, UsageError
from procguard.snapshots.format import Chunk, Damaged, TensorNode, chunks_by_tensor, skeleton
from procguard.snapshots.inspection import OnProgress, StoredCheckpoint

DTYPES = {
    "bool": ("BOOL", 1),
    "uint8": ("U8", 1),
    "int8": ("I8", 1),
    "float8_e4m3fn": ("F8_E4M3", 1),
    "float8_e4m3fnuz": ("F8_E4M3FNUZ", 1),
    "float8_e5m2": ("F8_E5M2", 1),
    "float8_e5m2fnuz": ("F8_E5M2FNUZ", 1),
    "float8_e8m0fnu": ("F8_E8M0", 1),
    "uint16": ("U16", 2),
    "int16": ("I16", 2),
    "float16": ("F16", 2),
    "bfloat16": ("BF16", 2),
    "uint32": ("U32", 4),
    "int32": ("I32", 4),
    "float32": ("F32", 4),
    "uint64": ("U64", 8),
    "int64": ("I64", 8),
    "float64": ("F64", 8),
    "complex64": ("C64", 8),
}
"""The name in safetensors and the size in bytes of each PyTorch dtype."""
_ALIGNMENT = 8


class _Tensor(NamedTuple):
    node: TensorNode
    chunks: list[tuple[int, Chunk]]

    @property
    def item_bytes(self) -> int:
        return DTYPES[self.node.dtype][1]

    @property
    def length(self) -> int:
        return prod(self.node.shape) * self.item_bytes

    @property
    def content(self) -> object:
        checksums = sorted((chunk.offsets, chunk.crc32) for _, chunk in self.chunks)
        return self.node.dtype, self.node.shape, checksums


class ModelExport:
    """The model of a checkpoint. Tied weights appear under each of their keys, as in a state dict.

    Args:
        rank: export the model as this rank had it. By default, pipeline stages are merged, and values that
            differ between data-parallel ranks are those of the lowest rank.

    Attributes:
        skipped: the keys whose values are not tensors, which safetensors cannot hold.
    """

    def __init__(self, checkpoint: StoredCheckpoint, rank: int | None = None) -> None:
        self._checkpoint = checkpoint
        chunks = chunks_by_tensor(checkpoint.parts)
        self.tensors: dict[str, _Tensor] = {}
        self.skipped: set[str] = set()
        if not (parts := [part for part in checkpoint.parts if rank in (None, part.rank)]):
            raise UsageError(
                f"the checkpoint has no rank {rank}; pass a --rank from {checkpoint.parts[0].rank} to "
                f"{checkpoint.parts[-1].rank}"
            )
        for part in parts[:1] if parts[0].is_symmetric else parts:
            for key, node in skeleton(part)["model"].items():
                if isinstance(node, TensorNode):
                    self._add(key, _Tensor(node, chunks.get((node.key, node.group), [])))
                else:
                    self.skipped.add(key)

    def write(self, file: BinaryIO, on_progress: OnProgress) -> None:
        """Write the file, with at most one tensor in memory. Raises ``Damaged`` for a wrong checksum."""
        ordered = sorted(self.tensors.items(), key=lambda item: -item[1].item_bytes)  # keeps them aligned
        header: dict[str, object] = {"__metadata__": {"format": "pt", "step": str(self._checkpoint.step)}}
        done = total = 0
        for key, tensor in ordered:
            offsets = [total, total := total + tensor.length]
            dtype = DTYPES[tensor.node.dtype][0]
            header[key] = {"dtype": dtype, "shape": tensor.node.shape, "data_offsets": offsets}
        encoded = json.dumps(header, separators=(",", ":")).encode()
        encoded += b" " * (-len(encoded) % _ALIGNMENT)
        file.write(len(encoded).to_bytes(8, "little") + encoded)
        for _, tensor in ordered:
            for piece in self._bytes_of(tensor):
                file.write(piece)
                on_progress(done := done + len(piece), total)

    def _add(self, key: str, tensor: _Tensor) -> None:
        if tensor.node.dtype not in DTYPES:
            raise CheckpointError(
                f"{key!r} has dtype {tensor.node.dtype!r}, which safetensors cannot hold; read the "
                "checkpoint with torch.distributed.checkpoint instead"
            )
        if sum(chunk.length for _, chunk in tensor.chunks) != tensor.length:
            raise Damaged(f"part of {key!r} is missing")
        if self.tensors.setdefault(key, tensor).content != tensor.content:
            raise UsageError(
                f"the ranks hold different models that both have {key!r}; export each with --rank"
            )

    def _bytes_of(self, tensor: _Tensor) -> Iterator[memoryview]:
        shape = tensor.node.shape
        chunks = sorted(tensor.chunks, key=lambda item: item[1].offsets)
        if all(list(chunk.sizes[1:]) == shape[1:] for _, chunk in chunks):
            for rank, chunk in chunks:
                yield from self._checkpoint.read(rank, chunk)
            return
        whole = memoryview(bytearray(tensor.length))
        for rank, chunk in chunks:
            content = memoryview(b"".join(map(bytes, self._checkpoint.read(rank, chunk))))
            for index, (start, length) in enumerate(_runs(chunk, shape, tensor.item_bytes)):
                whole[start : start + length] = content[index * length : (index + 1) * length]
        yield whole


def _runs(chunk: Chunk, shape: list[int], item_bytes: int) -> Iterator[tuple[int, int]]:
    """Yield the start and length, in the whole tensor, of each contiguous run of a chunk's bytes."""
    strides = [item_bytes * prod(shape[index + 1 :]) for index in range(len(shape))]
    last = max((index for index, size in enumerate(chunk.sizes) if size != shape[index]), default=0)
    first = sum(offset * stride for offset, stride in zip(chunk.offsets, strides, strict=True))
    steps = (range(0, chunk.sizes[index] * strides[index], strides[index]) for index in range(last))
    for distances in product(*steps):
        yield first + sum(distances), chunk.sizes[last] * strides[last]
