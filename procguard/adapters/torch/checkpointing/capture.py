"""Splits a state dict into structure and tensors for a snapshot.

The *structure* is the state dict as nested lists, with a *placeholder* for each tensor. For example,
``{"model": {"w": w}, "step": 7}`` has two *sections* (top-level keys), and becomes::

    ["dict", "model", ["dict", "w", ["tensor", "model.w", ...]], "step", 7]

Describing a tensor (its key, its shard and the ranks that hold it) is slow, and the result rarely changes. So
``capture`` works optimistically:

1. ``_traverse`` builds the structure, and hands out the previous capture's placeholders in their order.
2. A cheap *signature* of all tensors shows whether that was right. Usually it was, and the capture is done.
3. Otherwise, ``_describe_all`` describes the changed tensors, and ``_rebuild_sections`` fixes the structure.
"""

from __future__ import annotations

import base64
import math
from bisect import bisect_right
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable, Sequence
from functools import cache
from itertools import compress, count, islice, tee
from operator import attrgetter, ne
from typing import Any, NamedTuple

import numpy as np
import torch

from procguard.adapters.torch import internals
from procguard.adapters.torch.checkpointing.devices import record_devices
from procguard.adapters.torch.state import subclasses
from procguard.adapters.torch.state.model import ModelState
from procguard.adapters.torch.state.values import SCALARS
from procguard.arrays.dtensors import is_dtensor, local
from procguard.client.healing.stream import DEPTH_MAX
from procguard.errors import UnsupportedState
from procguard.snapshots.format import Devices, KeyPath

EXACT_INTEGER_MAX = 2**53
"""A larger integer is stored as text, because a JSON reader may round it."""
LONG_ITEMS = 16
PLAIN_TENSOR_TYPES = (torch.Tensor, torch.nn.Parameter)
_metadata_of = attrgetter("shape", "dtype", "layout", "device")
_Metadata = tuple[torch.Size, torch.dtype, torch.layout, torch.device]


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


class _Sharding(NamedTuple):
    lowest_rank: int
    offsets: tuple[int, ...]
    holders: tuple[int, ...]
    dimensions: list[int | None]


class _CacheEntry(NamedTuple):
    properties: tuple[Any, ...]
    """The tensor's shape, dtype, sharding and role. A change invalidates this cache entry."""
    node: list[Any]
    """The placeholder for the tensor in ``Capture.structure``."""
    shard: ShardSpec
    is_trained: bool
    spec: Any
    """The sharding specification of a DTensor, or None."""


class _Signature(NamedTuple):
    """Equal for two state dicts only if they have the same description."""

    columns: tuple[Sequence[Any], ...]
    """The path, the metadata and the sharding specification of each tensor."""
    roles: object
    """Which parameters exist, and which of them are frozen."""
    aliases: dict[int, int]

    def common_tensors(self, other: _Signature) -> int:
        """Return how many leading tensors are described identically, apart from their aliases."""
        return min(map(_common_length, self.columns, other.columns)) if self.roles == other.roles else 0


class _Description(NamedTuple):
    """All tensors of a state dict, in the order of its traversal."""

    signature: _Signature
    entries: list[_CacheEntry]
    nodes: list[list[Any]]
    keys: list[str]
    trained: frozenset[str]
    shards: list[ShardSpec]
    paths: dict[str, KeyPath]
    aliases: dict[str, str]


class Capture(NamedTuple):
    structure: Any
    """The state dict with placeholders instead of tensors, encoded as in ``procguard.snapshots.format``."""
    shards: list[ShardSpec]
    tensors: dict[str, torch.Tensor]
    """The live tensors by key, as they appear in the state. A version counter reveals an in-place change."""
    data: dict[str, torch.Tensor]
    """The local shard of each DTensor, or else the tensor itself."""
    trained: frozenset[str]
    """The keys of parameters and optimizer state, which normally change only in ``optimizer.step()``."""
    paths: dict[str, KeyPath]
    """Each tensor's place in the state, by key. It is the same object until the state changes its form."""
    aliases: dict[str, str]
    """Maps the key of each tensor that is the same memory as an earlier one to the key of that one."""
    devices: Devices | None


class Capturer:
    """Captures the state dict of one rank. Tensor metadata is cached, because capturing blocks training.

    A result holds no new container per tensor. Thousands of them would cause full garbage collections.

    Args:
        holders_of: returns the ranks that have the same plain tensor at a path, or None if it is this rank's
            own. The answers are cached, so other answers need a new ``Capturer``.
    """

    def __init__(
        self, model: ModelState, rank: int, holders_of: Callable[[KeyPath], tuple[int, ...] | None]
    ) -> None:
        self._model = model
        self._only_this_rank = (rank,)
        self._holders_of = holders_of
        self._shardings: dict[Any, _Sharding] = {}
        self._last = _Description(_Signature((), None, {}), [], [], [], frozenset(), [], {}, {})
        self._devices: Devices | None = None
        self._kinds: dict[_Metadata, _Metadata] = {}
        """The distinct metadata of the last capture. Equal tuples are shared, and so compare by identity."""

    def capture(self, state: dict[str, Any]) -> Capture:
        """Split ``state``. Raises ``UnsupportedState`` if it contains a value that cannot be saved."""
        structure, paths, tensors, section_starts = self._traverse(state)
        data: Sequence[torch.Tensor] = tensors
        specs: Sequence[Any] = (None,) * len(tensors)
        if not {*map(type, tensors)} <= {*PLAIN_TENSOR_TYPES}:
            data, specs = zip(*map(_local_data, tensors, paths), strict=True)
        # A state has thousands of tensors and rarely changes its form, so compare them all at once.
        kinds = dict(self._kinds)
        metadata = list(map(kinds.setdefault, *tee(map(_metadata_of, data))))
        if any(layout is not torch.strided for _, _, layout, _ in kinds):
            for path, local_data in zip(paths, data, strict=True):
                _dense(local_data, path)  # raises for a tensor that has no address
        parameters = self._model.parameters
        frozen = [name for name, parameter in parameters.items() if not parameter.requires_grad]
        signature = _Signature((paths, metadata, specs), (len(parameters), frozen), _aliases(data))
        if signature != self._last.signature:
            used_nodes = self._last.nodes
            self._kinds = dict(zip(metadata, metadata, strict=True))
            found = zip(paths, tensors, data, specs, metadata, strict=True)
            self._last = self._describe_all(signature, found)
            self._devices = record_devices(zip(self._last.keys, data, strict=True), parameters.values())
            first_wrong = _common_length(used_nodes, self._last.nodes)
            self._rebuild_sections(structure, state, section_starts, first_wrong)
        last = self._last
        tensors_by_key = dict(zip(last.keys, tensors, strict=True))
        data_by_key = dict(zip(last.keys, data, strict=True))
        return Capture(
            structure,
            last.shards,
            tensors_by_key,
            data_by_key,
            last.trained,
            last.paths,
            last.aliases,
            self._devices,
        )

    def _rebuild_sections(
        self, structure: list[Any], state: dict[str, Any], section_starts: list[int], first_wrong: int
    ) -> None:
        """Rebuild ``structure`` in place, from the section that holds tensor number ``first_wrong``.

        Usually only the data position has other tensors, so the model's and optimizer's sections stay.
        """
        kept_sections = bisect_right(section_starts, first_wrong) - 1
        later_sections = dict(islice(state.items(), kept_sections, None))
        rebuilt = self._traverse(later_sections, first_tensor=section_starts[kept_sections])[0]
        structure[1 + 2 * kept_sections :] = rebuilt[1:]  # after "dict", each section is a key and a value

    def _traverse(
        self, state: dict[str, Any], first_tensor: int = 0
    ) -> tuple[list[Any], list[KeyPath], list[torch.Tensor], list[int]]:
        """Return the structure, the paths, the tensors, and how many tensors precede each section.

        The tensors get the placeholders of the last description, beginning with number ``first_tensor``.
        """
        self._paths: list[KeyPath] = []
        self._tensors: list[torch.Tensor] = []
        self._placeholders = iter(self._last.nodes[first_tensor:])
        structure = ["dict"]
        section_starts = [0]
        try:
            for key, value in state.items():
                structure += self._node({key: value}, ())[1:]
                section_starts.append(len(self._paths))
            return structure, self._paths, self._tensors, section_starts
        finally:
            self._tensors = []

    def _node(self, value: Any, path: KeyPath) -> Any:
        """Return the structure of one value, and collect its tensors."""
        kind = type(value)
        if kind is str and value.isascii():
            return value
        if kind is not dict and isinstance(value, torch.Tensor):
            if subclasses.is_wrapper(value):
                return self._node(subclasses.flatten(value), path)
            return self._tensor(value, path)
        if len(path) > DEPTH_MAX:
            raise _unsupported(path[:4], f"it is nested deeper than {DEPTH_MAX} levels, or contains itself")
        if kind in (dict, OrderedDict, Counter):
            node = [kind.__name__]
            for key, item in value.items():
                if type(key) is str and key.isascii():
                    name = key
                elif type(key) in (str, int):
                    name = _scalar(key, path)
                else:
                    raise _unsupported(path, f"its key {key!r} is neither a str nor an int")
                visit = self._tensor if type(item) in PLAIN_TENSOR_TYPES else self._node
                node += name, visit(item, (*path, key))
            return node
        if kind in (list, tuple):
            if len(value) > LONG_ITEMS and (items := _scalars(value, path)) is not None:
                return [kind.__name__, *items]
            return [kind.__name__, *(self._node(item, (*path, index)) for index, item in enumerate(value))]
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
        self._paths.append(path)
        self._tensors.append(tensor)
        # This assumes the same tensors as last time. If that is wrong, ``capture`` traverses them again.
        return next(self._placeholders, None)

    def _describe_all(
        self, signature: _Signature, found: Iterable[tuple[KeyPath, Any, torch.Tensor, Any, _Metadata]]
    ) -> _Description:
        """Describe all tensors, reusing the cached entries that still apply."""
        last = self._last
        aliases = signature.aliases
        kept_tensors = signature.common_tensors(last.signature)
        entries = last.entries[:kept_tensors]
        taken = set(last.keys[:kept_tensors])
        cached = {last.paths[entry.shard.key]: entry for entry in last.entries[kept_tensors:]}
        for path, tensor, data, spec, metadata in islice(found, kept_tensors, None):
            parameter = self._model.parameter_at(path)
            is_frozen = self._model.is_frozen_at(path)
            properties = metadata, spec, parameter is not None, is_frozen
            entry = cached.get(path)
            if entry is None or entry.properties != properties or entry.shard.key in taken:
                key = ".".join(map(str, path))
                while key in taken:  # different paths can give one key: {"a.b": x, "a": {"b": y}}
                    key += "#"
                node, shard = self._describe(tensor, _dense(data, path), path, key)
                entry = _CacheEntry(
                    properties, node, shard._replace(is_frozen=is_frozen), parameter is not None, spec
                )
            entries.append(entry)
            taken.add(entry.shard.key)
        shards = [entry.shard for entry in entries]
        nodes = [entry.node for entry in entries]
        keys = [shard.key for shard in shards]
        references = self._tie(aliases, entries, shards, nodes)
        return _Description(
            signature,
            entries,
            nodes,
            keys,
            frozenset(entry.shard.key for entry in entries if entry.is_trained),
            [shard for shard in shards if 0 not in shard.sizes and shard.key not in references],
            dict(zip(keys, signature.columns[0], strict=True)),
            {keys[index]: keys[first] for index, first in aliases.items()},
        )

    def _tie(
        self,
        aliases: dict[int, int],
        entries: list[_CacheEntry],
        shards: list[ShardSpec],
        nodes: list[list[Any]],
    ) -> set[str]:
        """Edit ``shards`` and ``nodes`` to store tied tensors once. Return the keys that need no shard.

        An output layer that is tied to the embedding keeps its shard, which shares the bytes (``same_as``).
        One rank's own reference to a replicated weight just takes that weight's placeholder.
        """
        references = set()
        for index, first in aliases.items():
            tied = entries[index]
            original = entries[first]
            if tied.spec != original.spec:
                continue
            if tied.shard.holders == original.shard.holders:
                shards[index] = tied.shard._replace(same_as=original.shard.key)
            elif tied.shard.holders == self._only_this_rank:
                # The rank that stores the original may lack this entry, so it cannot add a chunk for it.
                nodes[index] = original.node
                references.add(tied.shard.key)
        return references

    def _describe(
        self, tensor: Any, data: torch.Tensor, path: KeyPath, key: str
    ) -> tuple[list[Any], ShardSpec]:
        dimensions = None
        if is_dtensor(tensor):
            lowest_rank, offsets, holders, dimensions = self._sharding(tensor, path)
        else:
            holders = self._holders_of(path) or self._only_this_rank
            lowest_rank = holders[0]
            offsets = (0,) * tensor.dim()
        node = ["tensor", key, lowest_rank, dtype_name(tensor.dtype), list(tensor.shape), dimensions]
        return node, ShardSpec(key, lowest_rank, data.dtype, offsets, tuple(data.shape), holders, None)

    def _sharding(self, tensor: Any, path: KeyPath) -> _Sharding:
        mesh = tensor.device_mesh
        placements = tuple(tensor.placements)
        if (key := (mesh, placements, tensor.shape)) not in self._shardings:
            if any(placement.is_partial() for placement in placements):
                raise _unsupported(path, "it is a DTensor with a pending reduction")
            # A placement without ``dim`` replicates. The ranks along those mesh dimensions hold the same
            # shard.
            dimensions = [getattr(placement, "dim", None) for placement in placements]
            along = tuple(
                slice(None) if dimension is None else index
                for dimension, index in zip(dimensions, mesh.get_coordinate() or (), strict=False)
            )
            holders = tuple(sorted(mesh.mesh[along].flatten().tolist()))
            self._shardings[key] = _Sharding(int(mesh.mesh.min()), offsets_of(tensor), holders, dimensions)
        return self._shardings[key]


def _common_length(first: Sequence[Any], second: Sequence[Any]) -> int:
    """Return the length of the common prefix of two sequences."""
    # Tuples compare their items by identity first, which skips the slow comparison of DTensor specifications.
    return next(compress(count(), map(ne, zip(first), zip(second))), min(len(first), len(second)))


def _local_data(tensor: torch.Tensor, path: KeyPath) -> tuple[torch.Tensor, Any]:
    """Return this rank's data of a tensor, and the sharding specification of a DTensor."""
    data = tensor
    spec = None
    if type(tensor) not in PLAIN_TENSOR_TYPES and is_dtensor(tensor):
        data, spec = internals.shard_and_spec(tensor)
    return data if type(data) in PLAIN_TENSOR_TYPES else _dense(local(tensor), path), spec


def _aliases(tensors: Sequence[torch.Tensor]) -> dict[int, int]:
    """Map the index of each tensor that is the same view of memory as an earlier one to the first's index."""
    addresses = list(map(torch.Tensor.data_ptr, tensors))
    counts = Counter(addresses)
    first = dict[Any, int]()
    aliases: dict[int, int] = {}
    if len(counts) == len(addresses):
        return aliases
    for index, address in enumerate(addresses):
        tensor = tensors[index]
        if counts[address] > 1 and tensor.numel():
            view = (
                address,
                tensor.device,
                tensor.shape,
                tensor.stride(),
                tensor.dtype,
                tensor.is_conj(),
                tensor.is_neg(),
            )
            if first.setdefault(view, index) != index:
                aliases[index] = first[view]
    return aliases


def offsets_of(tensor: Any) -> tuple[int, ...]:
    """Return the offsets of this rank's shard in the full tensor."""
    if not is_dtensor(tensor):
        return (0,) * int(tensor.dim())
    return tuple(map(int, tensor.__create_chunk_list__()[0].offsets))


@cache
def dtype_name(dtype: torch.dtype) -> str:
    return str(dtype).removeprefix("torch.")


def _dense(data: torch.Tensor, path: KeyPath) -> torch.Tensor:
    is_wrapper = type(data).__torch_dispatch__ is not torch.Tensor.__torch_dispatch__
    if data.layout is not torch.strided or data.is_quantized or data.is_meta or is_wrapper:
        raise _unsupported(path, f"it is not a dense tensor ({type(data).__name__}, {data.layout})")
    return data


def _scalars(values: Sequence[Any], path: KeyPath) -> Sequence[Any] | None:
    """Return the structure of each item, without a Python call for most. None if some are not scalars."""
    kinds = set(map(type, values))
    if kinds <= {type(None), bool} or (kinds == {str} and all(map(str.isascii, values))):
        return values
    return [_scalar(value, path) for value in values] if kinds <= SCALARS else None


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
        "lists, tuples, dicts, NumPy arrays, dense tensors, DTensors and subclasses with __tensor_flatten__. "
        "A script's own state may also hold sets, deques, dataclasses, named tuples, paths and dtypes"
    )
