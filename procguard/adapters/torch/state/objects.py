"""Reads and writes the attributes of arbitrary objects, and decides which objects hold training state.

An object's *members* are its attributes and slots, and for a module also its submodules and some tensors. A
*value*, such as a list or a tensor, is saved as a whole, while other objects are searched member by member.
The *script* is all code that is not in an installed *library*.

``graph`` uses these rules to find the objects, ``attributes`` to save their changed members, and
``attribute_loading`` to restore them.
"""

from __future__ import annotations

import argparse
import copy
import dataclasses
import enum
import re
import sys
import sysconfig
import weakref
from collections import OrderedDict, deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import cache, partial
from types import FunctionType, MemberDescriptorType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, IterableDataset, Sampler

from procguard.adapters.torch import internals
from procguard.adapters.torch.model import held_tensors
from procguard.adapters.torch.model.optimizer_state import load_optimizer_state
from procguard.adapters.torch.state import engines, pruning, rng
from procguard.adapters.torch.state.values import FROZEN_DICT, SCALARS, WRITTEN_AS_TEXT

IMMUTABLE_CONTAINERS = (tuple, frozenset, FROZEN_DICT)
CONTAINERS = (*IMMUTABLE_CONTAINERS, dict, list, set, deque)
CONTAINER_BASES = (OrderedDict, *CONTAINERS)
"""The classes that store the items of their subclasses."""
NAMESPACES = (SimpleNamespace, argparse.Namespace)
_PROXIES = frozenset(weakref.ProxyTypes)
TENSOR = "tensor "
"""Precedes the name of a parameter or buffer among the members of a module."""
_VALUES = (*CONTAINERS, *WRITTEN_AS_TEXT, *SCALARS, enum.Enum, bytearray, np.dtype, torch.dtype)
_MODULE_INTERNALS = frozenset(vars(nn.Module())) - {"training"}
_IGNORED = re.compile(
    r"(ds_|_fsdp|_hf_hook|_require_grads_hook|__).*|_external_params|_gradient_checkpointing_func"
    r"|forward|gather_function|_eval_dataloaders|_last_time_checked|_last_val_time|_train_start_time|_t0s"
    r"|_initialize_hook|_load_hook|_metric_attributes"
)
"""Attributes that a framework sets again on its own, and times that mean nothing in another process."""


class Declaration(NamedTuple):
    """The functions with which an object declares its state."""

    save: Callable[[], Any]
    load: Callable[[Any], object]


class FrozenItems(SimpleNamespace):
    """Presents the items of a ``frozendict`` as attributes, which can only be restored in place."""


def is_value(value: Any) -> bool:
    """Return whether the encoder saves ``value`` as a whole, so that its identity does not matter."""
    return isinstance(value, (*_VALUES, torch.Tensor)) or is_array(value) or rng.is_generator(value)


def is_array(value: Any) -> bool:
    """Return whether ``value`` is a plain NumPy array, memory map or scalar.

    Other subclasses, such as masked arrays, are more than their elements.
    """
    return type(value) in (np.ndarray, np.memmap) or isinstance(value, np.generic)


def is_part_of(value: Any, owner: Any, *, follows_libraries: bool) -> bool:
    """Return whether the attributes of ``value``, which ``owner`` holds, may be training state."""
    if isinstance(value, (nn.Module, *NAMESPACES)):
        return True
    if isinstance(value, (type, ModuleType, FunctionType, np.ndarray)) or not _has_attributes(type(value)):
        return False
    package = library_of(type(value))
    if package is None or dataclasses.is_dataclass(value) or is_dataset(value):
        return True
    if package in sys.stdlib_module_names or package == "procguard":
        return False
    # A library's object counts inside a loader or dataset (``follows_libraries``), if it has a state dict, or
    # if its owner is from the same library. Any other, such as a logger's open run, belongs to the process.
    return follows_libraries or has_state_dict(value) or package == library_of(type(owner))


def is_dead_proxy(value: Any) -> bool:
    """Return whether ``value`` is a weak proxy without its object, for which ``isinstance`` raises."""
    if type(value) not in _PROXIES:
        return False
    try:
        return value.__class__ is None
    except ReferenceError:
        return True


def _without_dead_proxies(members: Mapping[str, Any]) -> Mapping[str, Any]:
    if _PROXIES.isdisjoint(map(type, members.values())):
        return members
    return {key: member for key, member in members.items() if not is_dead_proxy(member)}


def members_of(value: Any, *, with_tensors: bool = False) -> dict[str, Any]:
    """Return the attributes and slots of an object. ``with_tensors`` adds those of a module's state dict."""
    if isinstance(value, nn.Module):
        return _members_of_module(value, with_tensors)
    attributes = _without_dead_proxies(getattr(value, "__dict__", {}))
    members = {key: member for key, member in attributes.items() if is_saved(key)}
    if isinstance(value, torch.optim.Optimizer):
        return {
            key: member for key, member in members.items() if _is_saved_in_optimizer(type(value), key, member)
        }
    return members | slot_values(value)


def slot_values(value: Any) -> dict[str, Any]:
    values = {}
    for name, slot in _slots_of(value).items():
        with suppress(AttributeError):  # the slot is empty
            values[name] = slot.__get__(value)
    return values


def _is_saved_in_optimizer(kind: type, key: str, value: Any) -> bool:
    if internals.is_optimizer_key(key) or (callable(value) and hasattr(kind, key)):  # a wrapped method
        return False
    if key == "page_mng":  # bitsandbytes' list of all paged buffers, which ``state_dict`` already has
        return False
    if kind.__module__.startswith("torch.distributed."):  # these have caches of their shards and groups
        return is_value(value) and not key.startswith("_")
    return True


def _members_of_module(module: nn.Module, with_tensors: bool) -> dict[str, Any]:
    members: dict[str, Any] = {}
    if not engines.is_wrapper(module):
        attributes = _without_dead_proxies(vars(module))
        members = {key: member for key, member in attributes.items() if _is_saved_in_module(key)}
        views = [
            key
            for key, member in members.items()
            if type(member) not in SCALARS and internals.is_fsdp1_view(member)
        ]
        for name in (*pruning.pruned_names(module), *views):
            members.pop(name, None)  # each forward pass derives it from a parameter
    if with_tensors:
        members |= {TENSOR + name: tensor for name, tensor in engines.own_local_tensors(module).items()}
    else:
        members |= internals.non_persistent_buffers(module)
    return members | internals.children_of(module)


def assign(owner: Any, key: str, value: Any) -> None:
    """Set a member, without the side effects of ``__setattr__``, and even if the object is read-only."""
    name = key.removeprefix(TENSOR)
    if isinstance(owner, FrozenItems):
        raise TypeError(f"the item {key!r} of a frozendict cannot be replaced")
    if isinstance(owner, nn.Module) and name in internals.buffers_of(owner):
        internals.buffers_of(owner)[name] = value
    elif isinstance(owner, nn.Module) and key in internals.children_of(owner):
        internals.children_of(owner)[key] = value
    elif isinstance(owner, nn.Module) and (name != key or isinstance(value, nn.Module)):
        raise AttributeError(f"the module has no {name!r}")
    elif key in _slots_of(owner):
        _slots_of(owner)[key].__set__(owner, value)
    else:
        vars(owner)[key] = value


def remove(owner: Any, key: str) -> None:
    if key in _slots_of(owner):
        with suppress(AttributeError):
            _slots_of(owner)[key].__delete__(owner)
    elif isinstance(owner, nn.Module) and key in internals.children_of(owner):
        del internals.children_of(owner)[key]
    else:
        vars(owner).pop(key, None)


def refilled(live: Any, value: Any) -> Any:
    """Give ``live`` the items of ``value`` if it is mutable. A read-only subclass has a mutable base.

    Refilling keeps the script's other references to the container valid. Returns ``value`` if that is
    impossible.
    """
    base: Any = next((kind for kind in (*CONTAINER_BASES, bytearray) if isinstance(live, kind)), tuple)
    has_other_limit = base is deque and live.maxlen != getattr(value, "maxlen", live.maxlen)
    if base in IMMUTABLE_CONTAINERS or has_other_limit:
        return value
    value = copy.copy(value) if value is live else value
    base.clear(live)
    if isinstance(live, dict):
        for key, item in value.items():
            base.__setitem__(live, key, item)
    else:
        add_all = base.update if base is set else base.extend
        add_all(live, value)
    return live


def declaration_of(value: Any) -> Declaration | None:
    """Return the functions that save and load what the attributes of ``value`` may not reveal."""
    kind = type(value)
    if isinstance(value, nn.Module):  # its tensors are members
        has_extra = kind.get_extra_state is not nn.Module.get_extra_state
        return Declaration(value.get_extra_state, value.set_extra_state) if has_extra else None
    if not has_state_dict(value) or isinstance(value, DataLoader):  # the data position saves a loader
        return None
    if isinstance(value, torch.optim.Optimizer):
        return Declaration(partial(held_tensors.state_of, value), partial(_load_optimizer, value))
    # A library's scheduler is saved by its attributes, so that an edit of the schedule takes effect. Its
    # streams and samplers are returned to their position by a replay.
    is_covered = "optimizer" in getattr(value, "__dict__", ()) or isinstance(
        value, (IterableDataset, Sampler)
    )
    if is_covered and library_of_module(getattr(kind.state_dict, "__module__", "")) is not None:
        return None
    return Declaration(value.state_dict, partial(_load_object, value))


def _load_object(owner: Any, state: Any) -> None:
    """Keep the owner's tensors, which the load of its members has already overwritten or replaced."""
    with held_tensors.keeping_tensors(owner):
        owner.load_state_dict(state)


def _load_optimizer(optimizer: torch.optim.Optimizer, state: dict[str, Any]) -> None:
    """Keep the parameter groups, which an outer optimizer such as SAM shares."""
    groups = optimizer.param_groups
    load_optimizer_state(optimizer, state)
    for group, loaded in zip(groups, optimizer.param_groups, strict=True):
        group.update(loaded)
    optimizer.param_groups = groups


def is_iterated(value: Any) -> bool:
    """Return whether a state of ``value`` may be a position, at which its next iteration would begin."""
    return isinstance(value, (IterableDataset, Sampler)) or (
        hasattr(type(value), "__iter__") and not hasattr(type(value), "__getitem__")
    )


def is_dataset(value: Any) -> bool:
    if isinstance(value, (*CONTAINERS, nn.Module, Sampler)):
        return False
    return isinstance(value, (Dataset, DataLoader)) or (
        hasattr(type(value), "__getitem__") and hasattr(type(value), "__len__")
    )


def class_name(kind: type) -> str:
    return f"{kind.__module__}:{kind.__qualname__}"


def loaded_class(name: str) -> type | None:
    """Return the class that ``class_name`` gave this name, if its module is loaded. Imports nothing."""
    module, _, path = name.partition(":")
    found: Any = sys.modules.get(module)
    for attribute in path.split("."):
        found = getattr(found, "__dict__", {}).get(attribute)
    return found if isinstance(found, type) else _local_class(name)


def _local_class(name: str) -> type | None:
    """Return the latest class of this name that a function has defined."""
    if "<locals>" not in name:
        return None
    pending: list[type] = [object]
    found = None
    for kind in pending:
        pending += type.__subclasses__(kind)
        if f"{vars(kind).get('__module__')}:{kind.__qualname__}" == name:
            found = kind
    return found


def library_of(kind: type) -> str | None:
    """Return the installed package that defines a class, or None if it belongs to the script."""
    return library_of_module(kind.__module__)


@cache
def library_of_module(module: str) -> str | None:
    package = module.partition(".")[0]
    file = getattr(sys.modules.get(module), "__file__", None) or ""
    is_installed = "-packages/" in file or file.startswith(sysconfig.get_path("stdlib"))
    is_library = is_installed or package in sys.stdlib_module_names or package == "procguard"
    return package if is_library and package != "__main__" else None


def has_state_dict(value: Any) -> bool:
    return hasattr(type(value), "state_dict") and hasattr(type(value), "load_state_dict")


def _has_attributes(kind: type) -> bool:
    return bool(kind.__dictoffset__ or hasattr(kind, "__slots__"))


def has_only_dict(value: Any) -> bool:
    """Return whether ``vars(value)`` holds all attributes of an object, for as long as they exist."""
    attributes = getattr(value, "__dict__", None)
    return (
        type(attributes) is dict
        and not _slots_of(value)
        and _PROXIES.isdisjoint(map(type, attributes.values()))  # ``members_of`` drops a dead one
    )


def _slots_of(value: Any) -> dict[str, Any]:
    kind: type = type(value)
    return _slots_of_class(kind)


@cache
def _slots_of_class(kind: type) -> dict[str, Any]:
    return {
        name: slot
        for base in kind.__mro__
        if "__slots__" in vars(base)
        for name, slot in vars(base).items()
        if isinstance(slot, MemberDescriptorType)
    }


@cache
def is_saved(key: object) -> bool:
    return isinstance(key, str) and not _IGNORED.fullmatch(key)


@cache
def _is_saved_in_module(key: str) -> bool:
    return key not in _MODULE_INTERNALS and is_saved(key)
