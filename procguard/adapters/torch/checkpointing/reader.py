"""Reads a checkpoint or an in-memory snapshot, and reshards its tensors to this rank's layout.

Tensors are stored as *chunks* (shards). The rank that saved a chunk is its *holder*.

A *part* is all that one rank has saved. To fill a tensor, the reader finds the chunks that overlap this
rank's shard, and copies each overlap. ``procguard.snapshots.format`` describes the nested lists (*nodes*) in
which a part stores the structure of its state.

A node is a plain value, or a list that begins with a tag, such as ``["ndarray", tensor node, dtype, shape]``.
A tensor is identified by its ``key`` and its ``group``, the lowest rank that holds it, because ranks can save
separate tensors under one key. A part's ``sources`` are the ranks that wrote its replicated chunks.
``Destinations`` chooses the live or new tensor into which each saved tensor is read.
"""

from __future__ import annotations

import zlib
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from functools import cache, partial
from math import prod
from typing import Any

import numpy as np
import torch

from procguard.adapters.torch.checkpointing.capture import offsets_of
from procguard.adapters.torch.checkpointing.host_pages import populated
from procguard.adapters.torch.checkpointing.resuming.destinations import (
    Destinations,
    dtype_named,
    for_attribute,
    on_host,
)
from procguard.adapters.torch.checkpointing.resuming.filled_tensors import FilledTensors
from procguard.adapters.torch.state import subclasses
from procguard.adapters.torch.state.model import ModelState
from procguard.adapters.torch.state.object_values import device_name
from procguard.adapters.torch.state.values import TYPE_KEY, item_of
from procguard.arrays.dtensors import local
from procguard.snapshots.dcp_files import data_file
from procguard.snapshots.directory import CheckpointDirectory, Parts
from procguard.snapshots.format import (
    MAPPINGS,
    SEQUENCES,
    Chunk,
    Damaged,
    KeyPath,
    Part,
    TensorNode,
    decode,
    is_flat,
    leaves,
    skeleton,
)
from procguard.snapshots.slots import NodeSnapshot
from procguard.snapshots.storage.interface import ReadInto
from procguard.system.kernel_calls import pread_into

PIECE_BYTES = 1 << 20
"""Reads are kept small so that the data is still in the CPU cache when it is checksummed."""

Allocate = Callable[[TensorNode], torch.Tensor]


class Reader:
    """An open snapshot or checkpoint. Reads raise ``Damaged`` or ``OSError``.

    Other ranks' parts are read only while a tensor lacks elements, the likeliest first.

    Args:
        size: the number of ranks that resume.
        file_of: maps a rank and ``Chunk.file`` to the open file.

    Attributes:
        part: the state saved by this rank. A rank that was added after the save uses another rank's state.
        skeleton: the state dict of ``part``, with ``TensorNode`` placeholders instead of tensors.
        filled: set by ``Snapshotter``, so that tensors that still hold the result of an earlier read are not
            read again.
    """

    def __init__(
        self,
        parts: Parts,
        rank: int,
        size: int,
        file_of: Callable[[int, int], ReadInto],
        *,
        verify_checksums: bool,
    ):
        own = rank if rank in parts.ranks else parts.ranks[rank % len(parts.ranks)]
        self.parts = parts
        self.part = parts.read(own)
        self.skeleton = skeleton(self.part)
        self._chunks: dict[tuple[str, int], dict[tuple[int, ...], tuple[int, Chunk]]] = {}
        """The known chunks with their holders, by their tensor and then by their offsets."""
        self._add(self.part)
        # After resharding, a rank's shards were saved at about the same relative position in the world.
        sources = set(self.part.sources)
        center = (rank + 0.5) * self.part.ranks / size - 0.5
        others = (rank for rank in parts.ranks if rank != own)
        self._unread = deque(sorted(others, key=lambda rank: (rank not in sources, abs(rank - center))))
        self.filled: FilledTensors | None = None
        self._file_of = file_of
        self._verify_checksums = verify_checksums

    @classmethod
    def of_snapshot(cls, snapshot: NodeSnapshot, rank: int) -> Reader:
        files = {
            holder: partial(pread_into, sealed.slot.descriptor) for holder, sealed in snapshot.by_rank.items()
        }
        parts = Parts(sorted(files), lambda holder: snapshot.by_rank[holder].metadata.part)
        return cls(
            parts, rank, snapshot.metadata.part.ranks, lambda holder, _: files[holder], verify_checksums=False
        )

    @classmethod
    def of_checkpoint(
        cls, directory: CheckpointDirectory, step: int, rank: int, size: int, files: ExitStack
    ) -> Reader:
        """Open a checkpoint. Its files are registered with ``files``, which the caller must close.

        On a file system, an open file stays readable if another replica deletes the checkpoint.
        """
        place = directory.place_of(step)

        @cache
        def file_of(holder: int, number: int) -> ReadInto:
            return files.enter_context(directory.open(place, data_file(holder, number)))

        return cls(directory.parts(step), rank, size, file_of, verify_checksums=True)

    def read(self, path: KeyPath, template: Any, model: ModelState) -> Any:
        """Read the entry at ``path`` in the nested state dict, such as ``("model",)``.

        ``template`` is the live value of that entry. Loaded DTensors are sharded like their counterparts in
        it. Parameters, optimizer state and ``model.loaded_in_place`` are loaded in place. Other tensors
        return to this rank's counterpart of the device on which they were saved.
        """
        node = self.part.state
        for key in path:
            node = next(value for name, value in _items(node) if name == key)
        return self._value(node, path, template, Destinations(model, self.part.devices))

    def verify(self, value: Any) -> None:
        """Verify the checksums of the tensors in ``value``, which is a subtree of ``skeleton``."""
        if not self._verify_checksums:
            return
        for _, node in leaves(value):
            if isinstance(node, TensorNode):
                for holder, chunk, _ in self._covering(node, (0,) * len(node.shape), node.shape):
                    self._read_chunk(holder, chunk)

    def _add(self, part: Part) -> None:
        for chunk in part.chunks:
            self._chunks.setdefault((chunk.key, chunk.group), {}).setdefault(
                chunk.offsets, (part.rank, chunk)
            )

    def _covering(
        self, node: TensorNode, offsets: Sequence[int], sizes: Sequence[int]
    ) -> Iterator[tuple[int, Chunk, list[tuple[int, int]]]]:
        """Yield the chunks that cover a box, each with its holder and the overlap in each dimension."""
        known = self._chunks.setdefault((node.key, node.group), {})
        examined = 0
        missing = prod(sizes)
        while True:
            for holder, chunk in [*known.values()][examined:]:
                spans = [
                    (max(ours, theirs), min(ours + our_size, theirs + their_size))
                    for ours, our_size, theirs, their_size in zip(
                        offsets, sizes, chunk.offsets, chunk.sizes, strict=True
                    )
                ]
                if all(first < end for first, end in spans):
                    missing -= prod(end - first for first, end in spans)
                    yield holder, chunk, spans
            if not missing:
                return
            if not self._unread:
                raise Damaged(f"{missing} elements of {node.key!r} are missing")
            examined = len(known)
            self._add(self.parts.read(self._unread.popleft()))

    def _value(self, node: Any, path: KeyPath, template: Any, into: Destinations) -> Any:
        if not isinstance(node, list):
            return node
        tag = node[0]
        # A dictionary's node lists keys and values alternately, so this tests its first entry. The two
        # special records are a tensor subclass, and a tensor in an attribute of the script.
        if node[:3] == ["dict", TYPE_KEY, subclasses.TAG]:
            return self._wrapper(self._wrapper_record(node, path, template, into), path, template, into)
        if node[:3] == ["dict", TYPE_KEY, "tensor"]:
            return self._attribute(dict(_items(node)), item_of(template, "data"), into)
        if tag in SEQUENCES and is_flat(node):
            return SEQUENCES[tag](node[1:])
        if tag in MAPPINGS or tag in SEQUENCES:
            examples = dict(enumerate(template)) if isinstance(template, (list, tuple)) else template
            examples = examples if isinstance(examples, dict) else {}
            items = {
                key: self._value(child, (*path, key), examples.get(key), into) for key, child in _items(node)
            }
            return MAPPINGS[tag](items) if tag in MAPPINGS else SEQUENCES[tag](items.values())
        if tag == "tensor":
            return self._tensor(node, partial(into.for_tensor, path=path, live=template))
        if tag == "ndarray":
            return self._array(self._tensor(node[1], partial(on_host, like=None)), node[2], node[3])
        if tag == "numpy_scalar":
            dtype = np.dtype(node[2])
            return np.frombuffer(bytes.fromhex(node[3]), dtype)[0] if dtype.itemsize else dtype.type()
        return decode(node, None)

    def _tensor(self, node: list[Any], allocate: Allocate) -> torch.Tensor:
        saved = TensorNode(*node[1:])
        return self._fill(saved, allocate(saved))

    def _attribute(self, record: dict[str, Any], live: Any, into: Destinations) -> dict[str, Any]:
        """Read a tensor record of ``ObjectEncoder``, and name the device that it gets in this rank."""
        node = record["data"]
        if self.part.devices is not None:
            record["device"] = device_name(into.devices.device_of(TensorNode(*node[1:]).key, live))
        return record | {"data": self._tensor(node, partial(for_attribute, live=live))}

    def _array(self, tensor: torch.Tensor, dtype: str, shape: list[int]) -> Any:
        return np.frombuffer(bytes_of(tensor), dtype).reshape(shape)

    def _wrapper_record(self, node: Any, path: KeyPath, template: Any, into: Destinations) -> dict[str, Any]:
        """Read the fields and the inner tensors of a tensor subclass."""
        fields = dict(_items(node))
        live = subclasses.inner_tensors(template) if subclasses.is_wrapper(template) else {}
        inner = {}
        for name, child in _items(fields.pop(subclasses.INNER_KEY)):
            if child[0] == "tensor":
                inner[name] = self._tensor(
                    child, partial(into.for_inner_tensor, path=path, live=live.get(name))
                )
            else:
                inner[name] = self._value(child, path, live.get(name), into)
        record = {key: self._value(child, (key,), None, into) for key, child in fields.items()}
        return record | {subclasses.INNER_KEY: inner}

    def _wrapper(self, record: dict[str, Any], path: KeyPath, template: Any, into: Destinations) -> Any:
        return subclasses.unflatten(record, template, into.model.parameter_at(path))

    def _fill(self, node: TensorNode, target: torch.Tensor) -> torch.Tensor:
        """Read this rank's shard of a saved tensor into ``target``, and return ``target``."""
        data = local(target).detach()
        offsets = offsets_of(target)
        covering = list(self._covering(node, offsets, data.shape))
        # Tied weights have different keys, but the same place in a file.
        source = [(holder, chunk.file, chunk.start, spans) for holder, chunk, spans in covering]
        if self.filled is not None and self.filled.holds(data, source):
            return target
        for holder, chunk, spans in covering:
            box = _narrow_to(data, spans, offsets)
            # Read directly into the target if the chunk has exactly its layout. Otherwise, a copy converts
            # it.
            is_plain = box.is_cpu and box.is_contiguous() and not (box.is_conj() or box.is_neg())
            if is_plain and tuple(box.shape) == chunk.sizes and box.dtype == dtype_named(chunk.dtype):
                self._read_into(holder, chunk, bytes_of(box))
            else:
                box.copy_(_narrow_to(self._read_chunk(holder, chunk), spans, chunk.offsets))
        if self.filled is not None:
            self.filled.record(data, source)
        return target

    def _read_chunk(self, holder: int, chunk: Chunk) -> torch.Tensor:
        tensor = populated(torch.empty(chunk.sizes, dtype=dtype_named(chunk.dtype), device="cpu"))
        self._read_into(holder, chunk, bytes_of(tensor))
        return tensor

    def _read_into(self, holder: int, chunk: Chunk, view: memoryview) -> None:
        read_into = self._file_of(holder, chunk.file)
        done = 0
        crc32 = 0
        name = data_file(holder, chunk.file)
        while done < len(view):
            count = read_into(view[done : done + PIECE_BYTES], chunk.start + done)
            if not count:
                raise Damaged(f"{name} is truncated")
            if self._verify_checksums:
                crc32 = zlib.crc32(view[done : done + count], crc32)
            done += count
        if self._verify_checksums and crc32 != chunk.crc32:
            raise Damaged(f"{chunk.key!r} in {name} does not match its checksum")


class DryReader(Reader):
    """Decodes one rank's state without its data, so it neither allocates tensors nor changes live ones.

    ``protection`` uses it to test, before any failure, whether a snapshot could be restored.
    """

    def __init__(self, part: Part) -> None:
        self.part = part
        self.skeleton = skeleton(part)

    def _tensor(self, node: list[Any], allocate: Allocate) -> torch.Tensor:
        saved = TensorNode(*node[1:])
        return torch.empty(saved.shape, dtype=dtype_named(saved.dtype), device="meta")

    def _array(self, tensor: torch.Tensor, dtype: str, shape: list[int]) -> Any:
        return np.broadcast_to(np.zeros((), dtype), shape)

    def _wrapper(self, record: dict[str, Any], path: KeyPath, template: Any, into: Destinations) -> Any:
        """A subclass's constructor may need real data, so it is not called."""
        subclasses.class_and_context(record, template)
        return torch.empty(record["shape"], device="meta")


def _items(node: list[Any]) -> Iterator[tuple[Any, Any]]:
    if node[0] in SEQUENCES:
        return enumerate(node[1:])
    return zip((decode(key, None) for key in node[1::2]), node[2::2], strict=True)


def _narrow_to(tensor: torch.Tensor, spans: list[tuple[int, int]], offsets: tuple[int, ...]) -> torch.Tensor:
    for dimension, ((first, end), offset) in enumerate(zip(spans, offsets, strict=True)):
        if end - first != tensor.shape[dimension]:
            tensor = tensor.narrow(dimension, first - offset, end - first)
    return tensor


def bytes_of(tensor: torch.Tensor) -> memoryview:
    """Return a zero-copy byte view of a contiguous CPU tensor."""
    flat = tensor.as_strided((tensor.numel(),), (1,))
    return memoryview(flat.view(torch.uint8).numpy())
