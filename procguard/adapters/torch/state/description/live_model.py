"""Lists a model's modules and weights under the keys of a checkpoint, however an engine has sharded them.

FSDP1 and DeepSpeed's ZeRO 3 (the *engines*) keep only a flat shard on each rank. To rebuild a weight, an
export joins the shards of ``source`` over ``group``, and takes ``shape`` from the element ``start`` on.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from functools import cached_property
from typing import Any, NamedTuple

import torch.distributed as dist
from torch import nn
from torch.nn.parameter import is_lazy

from procguard.adapters.torch import internals
from procguard.adapters.torch.internals import flat_parameters
from procguard.adapters.torch.state.model import ParameterNames
from procguard.snapshots.export.description import FlatSlice


class Weight(NamedTuple):
    """A parameter or a persistent buffer. Tied weights are equal."""

    source: str
    """The name of its memory in ``engines.local_tensors``."""
    start: int
    shape: list[int]
    group: Any
    """The process group over which an engine has sharded it, or None."""
    is_trained: bool


class Submodule(NamedTuple):
    prefix: str
    module: Any


def is_instance(value: Any, module: str, name: str) -> bool:
    """Like ``isinstance``, for a class whose module may not be imported."""
    return isinstance(value, getattr(sys.modules.get(module), name, ()))


class LiveModel:
    def __init__(self, model: Any) -> None:
        is_engine = is_instance(model, "deepspeed.runtime.engine", "DeepSpeedEngine")
        self._root: nn.Module = model.module if is_engine else model
        self._is_zero_3 = is_engine and model.zero_optimization_stage() == 3
        self._names = ParameterNames(self._root)

    def modules(self, matches: Callable[[Any], object]) -> list[Submodule]:
        """Return the modules that match, outer ones first."""
        return [
            Submodule(self._key(path, ""), module)
            for path, module in self._root.named_modules()
            if matches(module)
        ]

    def trained_module(self, matches: Callable[[Any], object]) -> Submodule | None:
        """Return the first match that has trained weights, which a teacher has not, or else the first one."""
        found = self.modules(matches)
        for candidate in found:
            if any(weight.is_trained for weight in self.weights_under(candidate.prefix).values()):
                return candidate
        return found[0] if found else None

    def weights_under(self, prefix: str) -> dict[str, Weight]:
        return {
            key.removeprefix(prefix): weight
            for key, weight in self._weights.items()
            if key.startswith(prefix)
        }

    def flat_layout(self) -> tuple[dict[str, FlatSlice], list[list[int]]]:
        """Return ``flat`` and ``groups`` of a ``Description``."""
        if not (self._is_zero_3 or self.modules(_is_fsdp1)):
            return {}, []
        groups = list(dict.fromkeys(weight.group for weight in self._weights.values()))
        slices = {
            key: FlatSlice(weight.source, groups.index(weight.group), weight.start, weight.shape)
            for key, weight in self._weights.items()
        }
        return slices, [
            [dist.get_rank()] if group is None else dist.get_process_group_ranks(group) for group in groups
        ]

    @cached_property
    def _weights(self) -> dict[str, Weight]:
        root = self._root
        sources = {id(tensor): name for name, tensor in (*root.named_parameters(), *root.named_buffers())}
        first_paths = {id(module): path for path, module in root.named_modules()}
        found = {}
        for path, module in root.named_modules(remove_duplicate=False):
            weights = (
                _packed_weights(module, first_paths[id(module)])
                if _is_fsdp1(module)
                else _own_weights(module, sources)
            )
            found.update({self._key(path, name): weight for name, weight in weights})
        return found

    def _key(self, path: str, name: str) -> str:
        key = self._names.of(f"{path}.{name}" if path else name)
        return key.replace(f"{flat_parameters.FSDP1_WRAPPED}.", "")


def _packed_weights(wrapper: nn.Module, path: str) -> Iterator[tuple[str, Weight]]:
    if internals.fsdp1_shard(wrapper) is not None:
        group = flat_parameters.sharding_group(wrapper)
        for packed in flat_parameters.packed_parameters(wrapper):
            yield (
                packed.name,
                Weight(f"{path}.shard", packed.start, packed.shape, group, packed.requires_grad),
            )


def _own_weights(module: nn.Module, sources: dict[int, str]) -> Iterator[tuple[str, Weight]]:
    for name, tensor in (*internals.own_parameters_of(module).items(), *internals.buffers_of(module).items()):
        if tensor is None or is_lazy(tensor) or internals.is_fsdp1_flattened(tensor):
            continue
        if name not in internals.non_persistent_buffers(module):
            # ZeRO 3 empties a parameter, and keeps its true shape and its group in these attributes.
            shape = list(getattr(tensor, "ds_shape", tensor.shape))
            group = getattr(tensor, "ds_process_group", None)
            yield name, Weight(sources[id(tensor)], 0, shape, group, tensor.requires_grad)


def _is_fsdp1(module: nn.Module) -> bool:
    return is_instance(module, "torch.distributed.fsdp", "FullyShardedDataParallel")
