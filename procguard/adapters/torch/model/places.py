"""Finds and assigns the tensors inside an optimizer, a scheduler or a similar object.

A *place* is the path of attributes and keys that leads to a value, such as ``("param_groups", 0, "lr")``.
"""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Iterator
from dataclasses import is_dataclass
from types import MemberDescriptorType, SimpleNamespace
from typing import Any

import torch
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

DEPTH_MAX = 12
SEARCHED_OBJECTS = (Optimizer, LRScheduler, SimpleNamespace, Namespace)
"""Besides dataclasses. Any other object may lead to the whole trainer."""

Place = tuple[Any, ...]


def attributes_of(owner: Any) -> dict[str, Any]:
    """Return an object's attributes and slots. A module has none, because it loads in place anyway."""
    if isinstance(owner, torch.nn.Module):
        return {}
    with_slots = (kind for kind in type(owner).__mro__ if "__slots__" in vars(kind))
    slots = {
        name: getattr(owner, name, None)
        for kind in with_slots
        for name, member in vars(kind).items()
        if type(member) is MemberDescriptorType
    }
    attributes: dict[str, Any] = getattr(owner, "__dict__", {})
    return attributes | slots if slots else attributes


def tensors_of(owner: Any) -> Iterator[tuple[Place, torch.Tensor]]:
    return _tensors_in(attributes_of(owner), parents=(id(owner),))


def value_at(owner: Any, place: Place) -> Any:
    """Return the value at a place, or None if the place no longer exists."""
    value = owner
    for key in place:
        items = attributes_of(owner) if value is owner else _items_of(value)
        if isinstance(items, dict):
            value = dict.get(items, key)
        elif items is not None and type(key) is int and key < len(items):
            value = items[key]
        else:
            return None
    return value


def put(owner: Any, place: Place, value: Any) -> None:
    holder = value_at(owner, place[:-1])
    key = place[-1]
    if type(holder) is tuple:  # such as Adam's ``betas``
        put(owner, place[:-1], (*holder[:key], value, *holder[key + 1 :]))
    elif holder is not owner and isinstance(holder, (dict, list)):
        holder[key] = value
    else:
        object.__setattr__(holder, key, value)  # a dataclass may be frozen


def _items_of(value: Any) -> Any:
    """Return the container that has the items of ``value``, or None if it is not searched."""
    if isinstance(value, (dict, list)) or type(value) is tuple:
        return value
    return attributes_of(value) if isinstance(value, SEARCHED_OBJECTS) or is_dataclass(type(value)) else None


def _tensors_in(items: Any, parents: tuple[int, ...]) -> Iterator[tuple[Place, torch.Tensor]]:
    is_scheduler = isinstance(items, dict) and "last_epoch" in items
    for key, value in dict.items(items) if isinstance(items, dict) else enumerate(items):
        if isinstance(value, torch.Tensor):
            yield (key,), value
        # A scheduler does not load its optimizer, unlike a wrapper such as Accelerate's.
        elif is_scheduler and key == "optimizer":
            continue
        elif id(value) not in parents and len(parents) <= DEPTH_MAX and (inner := _items_of(value)):
            for place, tensor in _tensors_in(inner, (*parents, id(value))):
                yield (key, *place), tensor
