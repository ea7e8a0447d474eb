"""Assembles whole tensors, in row-major order, from the chunks that the ranks have written.

A *chunk* is normally a rectangular slice of one tensor. An *engine*, such as DeepSpeed, instead shards one
flat buffer that holds many tensors. A *mask* comes from ``torch.nn.utils.prune``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from itertools import product
from math import prod
from typing import NamedTuple

from procguard.errors import CheckpointError
from procguard.snapshots.format import Chunk, Damaged
from procguard.snapshots.inspection import StoredCheckpoint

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


class Tensor(NamedTuple):
    name: str
    dtype: str
    shape: list[int]
    chunks: list[tuple[int, Chunk]]
    """Each with the rank that has written it."""
    flat_start: int | None = None
    """If set, the chunks are an engine's consecutive flat shards, and the tensor begins at this element."""
    mask: Tensor | None = None
    """If set, floating-point zeros and ones of the same shape, by which ``read_tensor`` multiplies."""
    compute: Callable[[Reader], memoryview] | None = None
    """If set, this builds the tensor from others, to which the chunks belong."""

    @property
    def item_bytes(self) -> int:
        if self.dtype not in DTYPES:
            raise CheckpointError(
                f"{self.name!r} has dtype {self.dtype!r}, which safetensors cannot hold; read the "
                "checkpoint with torch.distributed.checkpoint instead"
            )
        return DTYPES[self.dtype][1]

    @property
    def length(self) -> int:
        return prod(self.shape) * self.item_bytes

    @property
    def content(self) -> object:
        """A value that is equal for tensors with the same stored bytes, before any ``mask``. No I/O."""
        return (
            self.dtype,
            self.shape,
            self.flat_start,
            sorted((chunk.offsets, chunk.crc32) for _, chunk in self.chunks),
        )


Reader = Callable[[Tensor], Iterator[memoryview]]


def read_tensor(checkpoint: StoredCheckpoint, tensor: Tensor) -> Iterator[memoryview]:
    """Yield a tensor's bytes, each piece valid until the next. Raises ``Damaged`` for a wrong checksum."""
    if tensor.compute is not None:
        yield tensor.compute(partial(read_tensor, checkpoint))
        return
    if any(chunk.length != prod(chunk.sizes) * tensor.item_bytes for _, chunk in tensor.chunks):
        raise Damaged(f"part of {tensor.name!r} is missing")
    if tensor.mask is not None:
        yield _read_masked(checkpoint, tensor._replace(mask=None), tensor.mask)
        return
    if tensor.flat_start is not None:
        yield from _read_flat(checkpoint, tensor, tensor.flat_start * tensor.item_bytes)
        return
    chunks = sorted(tensor.chunks, key=lambda held: held[1].offsets)
    # Chunks that split only the first dimension follow each other, so they need no buffer.
    if all(list(chunk.sizes[1:]) == tensor.shape[1:] for _, chunk in chunks):
        for rank, chunk in chunks:
            yield from checkpoint.read(rank, chunk)
        return
    whole = memoryview(bytearray(tensor.length))
    for rank, chunk in chunks:
        content = memoryview(b"".join(map(bytes, checkpoint.read(rank, chunk))))
        for index, (start, length) in enumerate(_runs(chunk, tensor.shape, tensor.item_bytes)):
            whole[start : start + length] = content[index * length : (index + 1) * length]
    yield whole


def _read_masked(checkpoint: StoredCheckpoint, tensor: Tensor, mask: Tensor) -> memoryview:
    """Zero the pruned elements without NumPy, with one AND of large integers per byte of an element."""
    values = bytearray().join(map(bytes, read_tensor(checkpoint, tensor)))
    factors = b"".join(map(bytes, read_tensor(checkpoint, mask)))
    # The last byte of a floating-point number holds its exponent, so it tells one from zero.
    exponents = factors[mask.item_bytes - 1 :: mask.item_bytes]
    kept = int.from_bytes(exponents.translate(b"\x00" + b"\xff" * 255), "little")
    for offset in range(tensor.item_bytes):
        column = slice(offset, None, tensor.item_bytes)
        values[column] = (int.from_bytes(values[column], "little") & kept).to_bytes(len(exponents), "little")
    return memoryview(values)


def _read_flat(checkpoint: StoredCheckpoint, tensor: Tensor, offset: int) -> Iterator[memoryview]:
    for rank, chunk in tensor.chunks:
        start = max(0, offset)
        end = min(chunk.length, offset + tensor.length)
        if start < end:
            yield from checkpoint.read_range(rank, chunk, start, end)
        offset -= chunk.length


def _runs(chunk: Chunk, shape: list[int], item_bytes: int) -> Iterator[tuple[int, int]]:
    """Yield the start and length, in the whole tensor, of each contiguous run of a chunk's bytes."""
    strides = [item_bytes * prod(shape[index + 1 :]) for index in range(len(shape))]
    last = max((index for index, size in enumerate(chunk.sizes) if size != shape[index]), default=0)
    first = sum(offset * stride for offset, stride in zip(chunk.offsets, strides, strict=True))
    steps = (range(0, chunk.sizes[index] * strides[index], strides[index]) for index in range(last))
    for distances in product(*steps):
        yield first + sum(distances), chunk.sizes[last] * strides[last]
