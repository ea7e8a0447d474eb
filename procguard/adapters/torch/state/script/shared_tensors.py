"""Keeps a tensor in ``state`` tied to the weight whose memory it shares, as those of ``state_dict()`` do.

``state`` holds the variables that a script passes to its ``Checkpointer``. An average of the weights may
cache such tensors. Restored as copies, they would stop following training. A tensor that training only
changes in place is also restored in place, since the script may hold it or a view.

``Variables.save`` stores the results of ``find_ties`` and ``unreplaced``. Its ``load`` passes them to
``restore_ties`` and ``restore``.
"""

from __future__ import annotations

import weakref
from collections.abc import Collection, Iterator, Mapping
from typing import Any

import torch
from torch import nn

from procguard.adapters.torch.state.values import DICTIONARIES

DEPTH_MAX = 3
ITEMS_MAX = 10_000
_SEARCHED: tuple[type[Any], ...] = (*DICTIONARIES, list, tuple)


class FirstTensors:
    """The tensors that an entry of ``state`` has when the ``Checkpointer`` is created, by their paths."""

    def __init__(self, content: Any) -> None:
        self._content = content
        self._references = {path: weakref.ref(tensor) for path, tensor in _tensors_in(content)}

    def unreplaced(self) -> dict[str, torch.Tensor]:
        """Return the tensors that are still in their places."""
        if not self._references:
            return {}
        return {
            path: tensor
            for path, tensor in _tensors_in(self._content)
            if path in self._references and self._references[path]() is tensor
        }

    def restore(self, saved: Any, paths: Collection[str]) -> dict[int, torch.Tensor]:
        """Overwrite the tensors at ``paths``. Return each one by the ID of its counterpart in ``saved``."""
        first = self.unreplaced()
        restored = {}
        for path, tensor in _tensors_in(saved):
            if path in paths and path in first and _can_overwrite(first[path], tensor):
                if not torch.equal(first[path], tensor):  # a constant may be in read-only memory
                    first[path].detach().copy_(tensor.detach())
                restored[id(tensor)] = first[path]
        return restored


def _can_overwrite(live: torch.Tensor, saved: torch.Tensor) -> bool:
    is_alike = (live.shape, live.dtype, live.device) == (saved.shape, saved.dtype, saved.device)
    # PyTorch rejects writes to an expanded tensor (stride 0) and to an inference tensor.
    return is_alike and 0 not in live.stride() and not live.is_inference()


def find_ties(content: Any, modules: Mapping[str, nn.Module]) -> dict[str, str]:
    """Return the name of the parameter or buffer for each tensor in ``content`` that shares one."""
    tensors = dict(_tensors_in(content))
    if not tensors:
        return {}
    names = {_memory_of(weight): name for name, weight in _weights_of(modules)}
    return {
        path: names[memory] for path, tensor in tensors.items() if (memory := _memory_of(tensor)) in names
    }


def restore_ties(content: Any, modules: Mapping[str, nn.Module], ties: Mapping[str, str]) -> None:
    weights = dict(_weights_of(modules))
    for path, tensor in _tensors_in(content):
        weight = weights.get(ties.get(path, ""))
        if weight is not None and weight.shape == tensor.shape:
            tensor.data = weight.detach()


def _tensors_in(value: Any, path: str = "", depth: int = 0) -> Iterator[tuple[str, torch.Tensor]]:
    if type(value) is torch.Tensor and _has_memory(value):
        yield path, value
    elif isinstance(value, _SEARCHED) and depth < DEPTH_MAX and len(value) <= ITEMS_MAX:
        for key, item in value.items() if isinstance(value, DICTIONARIES) else enumerate(value):
            if type(key) in (str, int) and isinstance(item, (torch.Tensor, *_SEARCHED)):
                yield from _tensors_in(item, f"{path}[{key!r}]", depth + 1)


def _weights_of(modules: Mapping[str, nn.Module]) -> Iterator[tuple[str, torch.Tensor]]:
    for prefix, module in modules.items():
        for name, weight in (*module.named_parameters(), *module.named_buffers()):
            if type(weight) in (torch.Tensor, nn.Parameter) and _has_memory(weight):
                yield f"{prefix}.{name}", weight


def _has_memory(tensor: torch.Tensor) -> bool:
    return tensor.layout is torch.strided and not tensor.is_nested and bool(tensor.data_ptr())


def _memory_of(tensor: torch.Tensor) -> tuple[Any, ...]:
    return tensor.device, tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride()
