"""The parameters and buffers that training has tied or untied, as with ``b.mask = b.mask * 2``.

Names are *tied* if they hold the same tensor. Loading copies each saved value into its live tensor, so tied
names would all get the last one. A snapshot therefore lists the ties that have changed, and a resume first
changes them again.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Mapping, Sequence
from itertools import chain
from typing import Any

import torch
from torch import nn

RETIED_KEY = "retied_tensors"
"""The checkpoint entry: a ``[source, names]`` for each tensor that other names hold than at the start.

``source`` is one of ``names`` that held this tensor at the start, or empty if training has created it.
"""
_PLAIN_TYPES = (torch.Tensor, nn.Parameter)
"""A subclass, such as a sharded weight, is tied by the library that owns it."""


class Ties:
    """Compares a model's tensors, given by their saved names, with those at the start of training."""

    def __init__(self, tensors: Mapping[str, torch.Tensor]) -> None:
        self._initial = {name: weakref.ref(tensor) for name, tensor in tensors.items()}
        self._initial_ties = _ties(tensors)

    def changed(self, tensors: Mapping[str, torch.Tensor]) -> list[list[Any]]:
        ties = _ties(tensors)
        if ties == self._initial_ties:
            return []
        known = tensors.keys() & self._initial.keys()
        entries: dict[int, list[Any]] = {}
        for name in sorted(known & {*ties, *self._initial_ties}):
            names = known.intersection(ties.get(name, [name]))
            is_unchanged = names == known.intersection(self._initial_ties.get(name, [name]))
            if not is_unchanged and type(tensors[name]) in _PLAIN_TYPES:
                source = min((each for each in names if self._has_memory(each, tensors[each])), default="")
                entries[id(tensors[name])] = [source, sorted(names)]
        return list(entries.values())

    def _has_memory(self, name: str, tensor: torch.Tensor) -> bool:
        """Return whether ``tensor`` is the initial one of ``name``, or a view of it."""
        initial = self._initial[name]()
        if initial is None or initial is tensor:
            return initial is tensor
        is_dense = initial.layout is tensor.layout is torch.strided
        return is_dense and initial.untyped_storage() is tensor.untyped_storage()


def retie(model: nn.Module, entries: Sequence[Sequence[Any]], saved_name: Callable[[str], str]) -> None:
    """Repeat the changes that ``Ties.changed`` has listed."""
    if not entries:
        return
    # Below a wrapper, several modules have the same saved name. The innermost one comes last.
    named = model.named_modules(remove_duplicate=False)
    modules = {saved_name(f"{path}.".lstrip(".")): module for path, module in named}

    def place_of(name: str) -> tuple[Any, str]:
        key = name.rpartition(".")[2]
        return modules.get(name.removesuffix(key)), key

    named_tensors = chain(
        model.named_parameters(remove_duplicate=False), model.named_buffers(remove_duplicate=False)
    )
    tensors = {saved_name(name): tensor for name, tensor in named_tensors}
    ties = _ties(tensors)
    for source, names in entries:
        tensor = tensors.get(source or names[0])
        tied = {tied for name in names for tied in ties.get(name, [name])}
        places = set(map(place_of, names))
        # An earlier load may have done it, and have given a new parameter to the optimizer.
        is_done = sorted(ties.get(names[0], names[:1])) == list(names)
        # If the same module also has another name, training has moved or replaced the module itself.
        is_module_shared = any(place_of(name) in places for name in tied.difference(names))
        if tensor is None or type(tensor) not in _PLAIN_TYPES or is_done or is_module_shared:
            continue
        if not source:
            copy = tensor.detach().clone()
            tensor = nn.Parameter(copy, tensor.requires_grad) if type(tensor) is nn.Parameter else copy
        for module, key in places:
            if module is not None:
                setattr(module, key, tensor)


def _ties(tensors: Mapping[str, torch.Tensor]) -> dict[str, list[str]]:
    """Map each tied name to all names of its tensor."""
    if len(set(map(id, tensors.values()))) == len(tensors):
        return {}
    names_by_id: dict[int, list[str]] = {}
    for name, tensor in tensors.items():
        names_by_id.setdefault(id(tensor), []).append(name)
    return {name: names for names in names_by_id.values() if len(names) > 1 for name in names}
