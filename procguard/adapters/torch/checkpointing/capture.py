"""Splits a state dict into structure and tensors for a snapshot, and assigns the tensors to ranks."""

from __future__ import annotations

import base64
import math
from collections import Counter, OrderedDict
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
import torch

from procguard.adapters.torch import internals
from procguard.adapters.torch.checkpointing.model_state import ModelState
from procguard.client.healing.shards import is_dtensor, local
from procguard.client.healing.stream import DEPTH_MAX
from procguard.errors import UnsupportedState
from procguard.snapshots.format import Chunk, KeyPath
from procguard.snapshots.slots import DATA_START

ALIGNMENT = 64
EXACT_INTEGER_MAX = 2**53
PLAIN_TENSOR_TYPES = (torch.Tensor, torch.nn.Parameter)
_new_tuple = tuple.__new__


class ShardSpec(NamedTuple):
    """Describes this rank's shard of a tensor. A plain tensor has a single shard."""

    key: str
    lowest_rank: int
    """The lowest rank that has any shard of the tensor. Together with ``key``, it identifies the tensor.

    The key alone is ambiguous, because ranks can save separate tensors, such as RNG states, under one key.
    """
    dtype: torch.dtype
    offsets: tuple[int, ...]
    sizes: tuple[int, ...]
    holders: tuple[int, ...]
    """The ranks on which this shard is replicated."""
    same_as: str | None
    """The key of an earlier tensor that shares this tensor's memory, as with tied weights."""
    is_frozen: bool = False


class Source(NamedTuple):
    """The live tensor that a snapshot copies from."""

    tensor: torch.Tensor
    """The tensor as it appears in the state. Its version counter reveals in-place changes."""
    data: torch.Tensor
    """The local shard of a DTensor, or else the tensor itself."""
    is_trained: bool
    """True for parameters and optimizer state, which normally change only in ``optimizer.step()``."""


class _Sharding(NamedTuple):
    lowest_rank: int
    offsets: tuple[int, ...]
    holders: tuple[int, ...]
    dimensions: list[int | None]


class _CacheEntry(NamedTuple):
    fingerprint: tuple[Any, ...]
    """The tensor's address, layout, dtype and sharding. A change invalidates this cache entry."""
    node: list[Any]
    """The placeholder for the tensor in ``Capture.structure``."""
    shard: ShardSpec
    is_trained: bool
    is_weight: bool


class Capture(NamedTuple):
    structure: Any
    """The state dict with placeholders instead of tensors, encoded as in ``procguard.snapshots.format``."""
    shards: list[ShardSpec]
    sources: dict[str, Source]


class Capturer:
    """Captures the state dict of one rank. Tensor metadata is cached, because capturing blocks training."""

    def __init__(self, model: ModelState, rank: int) -> None:
        self._model, self._only_this_rank = model, (rank,)
        self._shardings: dict[Any, _Sharding] = {}
        self._cache: dict[KeyPath, _CacheEntry] = {}

    def capture(self, state: dict[str, Any]) -> Capture:
        """Split ``state``. Raises ``UnsupportedState`` if it contains a value that cannot be saved."""
        self._shards: list[ShardSpec] = []
        self._sources: dict[str, Source] = {}
        self._seen: dict[Any, _CacheEntry] = {}
        self._known, self._cache = self._cache, {}
        try:
            return Capture(self._node(state, ()), self._shards, self._sources)
        finally:
            self._sources = {}

    def _node(self, value: Any, path: KeyPath) -> Any:
        kind = type(value)
        if isinstance(value, torch.Tensor):
            return self._tensor(value, path)
        if len(path) > DEPTH_MAX:
            raise _unsupported(path[:4], f"it is nested deeper than {DEPTH_MAX} levels, or contains itself")
        if kind in (dict, OrderedDict, Counter):
            node = [kind.__name__]
            for key, each in value.items():
                if type(key) is str and key.isascii():
                    name = key
                elif type(key) in (str, int):
                    name = _scalar(key, path)
                else:
                    raise _unsupported(path, f"its key {key!r} is neither a str nor an int")
                visit = self._tensor if type(each) in PLAIN_TENSOR_TYPES else self._node
                node += name, visit(each, (*path, key))
            return node
        if kind in (list, tuple):
            return [kind.__name__, *(self._node(each, (*path, index)) for index, each in enumerate(value))]
        if kind is np.ndarray or isinstance(value, np.generic):
            return self._numpy(value, path)
        return _scalar(value, path)

    def _numpy(self, value: Any, path: KeyPath) -> Any:
        dtype = value.dtype
        if dtype.kind not in "biufcmMSU":
            raise _unsupported(path, f"it has the NumPy dtype {dtype}")
        if isinstance(value, np.generic):
            plain = value.item() if dtype.kind in "biuf" and dtype != np.longdouble else str(value)
            return ["numpy_scalar", _scalar(plain, path), dtype.str, value.tobytes().hex()]
        dense = np.require(value, requirements=["C", "W"])
        try:
            tensor = torch.from_numpy(dense)
        except (TypeError, ValueError):  # PyTorch has no such dtype
            tensor = torch.from_numpy(dense.reshape(-1).view(np.uint8))
        return ["ndarray", self._tensor(tensor, path), dtype.str, list(value.shape)]

    def _tensor(self, tensor: torch.Tensor, path: KeyPath) -> Any:
        data, spec = tensor, None
        if type(tensor) not in PLAIN_TENSOR_TYPES and is_dtensor(tensor):
            data, spec = internals.shard_and_spec(tensor)
        if type(data) not in PLAIN_TENSOR_TYPES or data.layout is not torch.strided:
            data = _dense(local(tensor), path)
        # The rest runs for every tensor of every snapshot, so it avoids calls and temporary objects.
        address = data.data_ptr()
        fingerprint = address, data.shape, data.stride(), data.dtype, data.is_conj(), data.is_neg(), spec
        known = self._known.get(path)
        if (
            known is None
            or known.fingerprint != fingerprint
            or known.shard.key in self._sources
            or (known.is_weight and known.shard.is_frozen != self._is_frozen(tensor, path))
        ):
            known = self._describe(tensor, _dense(data, path), path, fingerprint)
        self._cache[path] = known
        _, node, shard, is_trained, _ = known
        self._sources[shard.key] = _new_tuple(Source, (tensor, data, is_trained))
        if 0 not in shard.sizes:
            first = self._seen.setdefault(address, known)
            if first is not known and first.fingerprint != fingerprint:
                first = self._seen.setdefault(fingerprint, known)
            is_tied = first is not known and first.shard.holders == shard.holders
            self._shards.append(shard._replace(same_as=first.shard.key) if is_tied else shard)
        return node

    def _describe(
        self, tensor: Any, data: torch.Tensor, path: KeyPath, fingerprint: tuple[Any, ...]
    ) -> _CacheEntry:
        key = ".".join(map(str, path))
        while key in self._sources:  # different paths can give one key: {"a.b": x, "a": {"b": y}}
            key += "#"
        parameter, dimensions = self._model.parameter_at(path), None
        if is_dtensor(tensor):
            lowest_rank, offsets, holders, dimensions = self._sharding(tensor, path)
        else:
            holders = self._model.holders_of(path) or self._only_this_rank
            lowest_rank, offsets = holders[0], (0,) * tensor.dim()
        node = ["tensor", key, lowest_rank, dtype_name(tensor.dtype), list(tensor.shape), dimensions]
        is_weight = parameter is not None and path[0] == "model"
        is_frozen = is_weight and self._is_frozen(tensor, path)
        shard = ShardSpec(key, lowest_rank, data.dtype, offsets, tuple(data.shape), holders, None, is_frozen)
        return _CacheEntry(fingerprint, node, shard, parameter is not None, is_weight)

    def _is_frozen(self, tensor: torch.Tensor, path: KeyPath) -> bool:
        parameter = tensor if type(tensor) is torch.nn.Parameter else self._model.parameter_at(path)
        return parameter is not None and not parameter.requires_grad

    def _sharding(self, tensor: Any, path: KeyPath) -> _Sharding:
        mesh, placements = tensor.device_mesh, tuple(tensor.placements)
        if (key := (mesh, placements, tensor.shape)) not in self._shardings:
            if any(each.is_partial() for each in placements):
                raise _unsupported(path, "it is a DTensor with a pending reduction")
            dimensions = [getattr(each, "dim", None) for each in placements]
            along = tuple(
                slice(None) if dimension is None else index
                for dimension, index in zip(dimensions, mesh.get_coordinate() or (), strict=False)
            )
            holders = tuple(sorted(mesh.mesh[along].flatten().tolist()))
            self._shardings[key] = _Sharding(int(mesh.mesh.min()), offsets_of(tensor), holders, dimensions)
        return self._shardings[key]


def lay_out(shards: Sequence[ShardSpec], rank: int, nodes: Sequence[str]) -> tuple[tuple[Chunk, ...], int]:
    """Return the chunks that this rank stores, and their end offset. ``nodes`` names each rank's node.

    Replicated tensors are deduplicated: one rank per node keeps a copy in memory, and one node writes it to
    disk. The assignment is deterministic, so the ranks agree on it without communicating.
    """
    chunks: dict[str, Chunk] = {}
    held, written = Counter[Any](), Counter[Any]()
    end = DATA_START
    for shard in sorted(shards, key=lambda each: (each.same_as is not None, each.key)):
        box = shard.key, shard.lowest_rank, dtype_name(shard.dtype), shard.offsets, shard.sizes
        if shard.same_as is not None:
            if first := chunks.get(shard.same_as):
                chunks[shard.key] = Chunk(
                    *box, first.start, first.length, first.is_spare, is_frozen=first.is_frozen
                )
            continue
        length, holders = math.prod(shard.sizes) * shard.dtype.itemsize, shard.holders
        _, owner = min((held[holders, each], each) for each in holders if nodes[each] == nodes[rank])
        _, writer = min((written[holders, nodes[each]], nodes[each]) for each in holders)
        held[holders, owner] += length
        written[holders, writer] += length
        if owner == rank:
            chunks[shard.key] = Chunk(*box, end, length, writer != nodes[rank], is_frozen=shard.is_frozen)
            end += -(-length // ALIGNMENT) * ALIGNMENT
    return tuple(chunks.values()), end


def offsets_of(tensor: Any) -> tuple[int, ...]:
    """Return the offsets of this rank's shard in the full tensor."""
    if not is_dtensor(tensor):
        return (0,) * int(tensor.dim())
    return tuple(map(int, tensor.__create_chunk_list__()[0].offsets))


def dtype_name(dtype: torch.dtype) -> str:
    return str(dtype).removeprefix("torch.")


def _dense(data: torch.Tensor, path: KeyPath) -> torch.Tensor:
    is_wrapper = type(data).__torch_dispatch__ is not torch.Tensor.__torch_dispatch__
    if data.layout is not torch.strided or data.is_quantized or data.is_meta or is_wrapper:
        raise _unsupported(path, f"it is not a dense tensor ({type(data).__name__}, {data.layout})")
    return data


def _scalar(value: Any, path: KeyPath) -> Any:
    kind = type(value)
    if kind is str:
        if value.isascii():
            return value
        return ["str", base64.b64encode(value.encode("utf-8", "surrogatepass")).decode()]
    if value is None or kind is bool:
        return value
    if kind is int:
        return value if abs(value) <= EXACT_INTEGER_MAX else ["int", hex(value)]
    if kind is float:
        return value if math.isfinite(value) else ["float", repr(value)]
    if kind is bytes:
        return ["bytes", base64.b64encode(value).decode()]
    raise _unsupported(path, f"it is a {kind.__module__}.{kind.__qualname__}")


def _unsupported(path: KeyPath, problem: str) -> UnsupportedState:
    return UnsupportedState(
        f"cannot checkpoint {'.'.join(map(str, path))!r}: {problem}. Use None, bool, int, float, str, bytes, "
        "lists, tuples, dicts, NumPy arrays, dense tensors and DTensors. A script's own state may also hold "
        "sets, deques, dataclasses, named tuples, paths and dtypes"
    )
