"""Saves the attributes of modules, callbacks and samplers that have changed since training began.

Unchanged attributes are left to the restarted script, so that its edits and its own paths and handles stay
in force.
"""

from __future__ import annotations

import dataclasses
import re
import sys
import sysconfig
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import cache
from types import ModuleType, SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, Sampler

from procguard.adapters.observers import values
from procguard.adapters.observers.values import CONTAINERS, GENERATORS, SCALARS, NotPlain
from procguard.adapters.torch import internals
from procguard.adapters.torch.checkpointing.engines import load_local_tensors, local_tensors
from procguard.adapters.torch.checkpointing.model_state import fingerprint

DEPTH_MAX = 6
"""How many objects may lie between a root and an attribute. Submodules do not count."""
ITEMS_MAX = 64
"""The objects in a larger container are data, not parts of their owner."""
OBJECT, STATE_DICT, TENSORS = "object", "state_dict()", "tensors()"
_MODULE_INTERNALS = frozenset(vars(nn.Module())) - {"training"}
_is_ignored = re.compile(
    r"(ds_|_fsdp|_hf_hook|_require_grads_hook|__).*|_external_params|_gradient_checkpointing_func"
    r"|forward|gather_function|_eval_dataloaders|_last_time_checked|_last_val_time"
).fullmatch
"""Attributes that a framework sets again on its own, and times that mean nothing in another process."""
_MISSING = object()


class _Owner(NamedTuple):
    """An object or container whose members are saved."""

    path: str
    value: Any
    members: dict[Any, Any]
    is_data: bool
    """Of datasets and collate functions, only numbers and generators count. The rest may be a cache."""


class Attributes:
    """The attributes of ``roots`` and of the objects that they own, compared with those at construction.

    Args:
        roots: returns the objects by name.
        model: a module whose parameters and persistent buffers the caller saves.
        known: other objects that the caller saves, or that must not be restored.
        data: the names of roots that are datasets or collate functions.
        always: the paths of attributes that are saved even if they do not change.
        is_loader: whether the roots belong to a loader. Then the objects of libraries count too, and a
            result of ``state_dict`` stays valid when the attributes change.
    """

    def __init__(
        self,
        roots: Callable[[], Mapping[str, Any]],
        *,
        model: nn.Module | None = None,
        known: Iterable[Any] = (),
        data: Collection[str] = (),
        always: Iterable[str] = (),
        is_loader: bool = False,
    ) -> None:
        self._roots, self._data, self._is_loader = roots, data, is_loader
        self._known = [*known, *(model.parameters() if model is not None else ())]
        self._saved_modules = set(map(id, model.modules())) if model is not None else set()
        self._changed = set(always)
        self._generators: list[tuple[str, str, Any]] = []
        self._data_owners: list[_Owner] = []
        self._initial: dict[str, Any] = {}
        for owner in self._owners():
            self._initial |= {f"{owner.path}.{key}": each for key, _, each in self._signatures(owner)}

    def state_dict(self) -> dict[str, dict[str, Any]]:
        state: dict[str, dict[str, Any]] = {}
        self._generators, self._data_owners = [], []
        for owner in self._owners():
            if owner.is_data and _numbers_in(owner.members):
                self._data_owners.append(owner)
            for key, value, signature in self._signatures(owner):
                path = f"{owner.path}.{key}"
                if path in self._changed or self._initial.get(path, _MISSING) != signature:
                    self._changed.add(path)
                    state.setdefault(owner.path, {})[key] = self._encode(key, value)
                if isinstance(value, GENERATORS):
                    self._generators.append((owner.path, key, value))
        return state

    def sequences(self) -> dict[str, dict[str, Any]]:
        """Return a state with all lists and arrays, changed or not, such as a sampler's order."""
        return {
            owner.path: {
                str(key): self._encode(key, each)
                for key, each in owner.members.items()
                if isinstance(each, (list, np.ndarray, torch.Tensor)) and id(each) not in self._followed
            }
            for owner in self._owners()
            if not owner.is_data
        }

    def generators(self) -> dict[str, dict[str, Any]]:
        """Return the part of ``state_dict`` that holds the generators which its last call found. Fast."""
        state: dict[str, dict[str, Any]] = {}
        for owner, key, generator in self._generators:
            state.setdefault(owner, {})[key] = self._encode(key, generator)
        return state

    def numbers(self) -> dict[str, dict[str, Any]]:
        """Return all numbers of the datasets and collate functions that ``state_dict`` last found. Fast."""
        return {owner.path: _numbers_in(_members(owner.value)) for owner in self._data_owners}

    def with_numbers(
        self, state: dict[str, dict[str, Any]], numbers: dict[str, dict[str, Any]]
    ) -> dict[str, dict[str, Any]]:
        """Add to an earlier state those of its ``numbers`` that have changed since."""
        merged = dict(state)
        for owner, own in numbers.items():
            if changed := {key: each for key, each in own.items() if f"{owner}.{key}" in self._changed}:
                merged[owner] = changed | state.get(owner, {})
        return merged

    def load_state_dict(
        self, state: dict[str, dict[str, Any]], *, is_whole: bool = True, keeps: bool = True
    ) -> list[str]:
        """Return the paths of the attributes that cannot be restored.

        Args:
            is_whole: whether a scalar that ``state`` lacks had its initial value.
            keeps: whether to save the loaded attributes from now on, as for any that have changed.
        """
        pending, lost = dict(state), []
        for owner in self._owners():
            saved = pending.pop(owner.path, {})
            if is_whole:
                saved = self._initial_scalars(owner) | saved
            lost += [f"{owner.path}.{key}" for key in self._load(owner, saved)]
        self._changed.update(f"{owner}.{key}" for owner, saved in state.items() for key in saved if keeps)
        prefixes = tuple(f"{each}." for each in (*lost, *pending))
        return sorted({path for path in (*lost, *pending) if not path.startswith(prefixes)})

    def _load(self, owner: _Owner, saved: dict[str, Any]) -> Iterator[str]:
        keys = {str(key): key for key in owner.members}
        children = _children(owner.value)
        live = {name: owner.members.get(keys.get(name), children.get(name)) for name in saved}
        objects = {name: each for name, each in saved.items() if type(each) is tuple and each[0] == OBJECT}
        lacks_object = any(live[name] is None for name in objects)
        for name, each in sorted(saved.items(), key=lambda item: item[0] == STATE_DICT):
            try:
                if name in objects:
                    if each[1:] != (type(live[name]).__name__, True) and not owner.is_data:
                        yield name
                elif name == STATE_DICT:
                    owner.value.load_state_dict(values.decode(each, owner.value.state_dict()))
                elif name == TENSORS:
                    load_local_tensors(owner.value, each)
                # A flag such as ``initialized`` would keep the owner from creating the missing object again.
                elif not (lacks_object and type(each) is bool and name != "training"):
                    _assign(owner.value, keys.get(name, name), values.decode(each, live[name]))
            except (NotPlain, AttributeError, LookupError, TypeError, ValueError):
                yield name

    def _initial_scalars(self, owner: _Owner) -> dict[str, Any]:
        """Return the scalars that were unchanged in the snapshot, and that hooks have changed since."""
        found = {}
        for key, value in owner.members.items():
            initial = self._initial.get(f"{owner.path}.{key}")
            is_scalar = type(value) in SCALARS and type(initial) is tuple and initial[0] is type(value)
            if is_scalar and initial != values.signature(value):
                found[str(key)] = self._initial[f"{owner.path}.{key}"][1]
        return found

    def _encode(self, key: str, value: Any) -> Any:
        if key == TENSORS:
            return value
        try:
            return values.encode(value, copies=self._is_loader)
        except NotPlain:
            return OBJECT, type(value).__name__, id(value) in self._followed or isinstance(value, nn.Module)

    def _signatures(self, owner: _Owner) -> Iterator[tuple[str, Any, Any]]:
        for key, value in owner.members.items():
            if owner.is_data and not (type(value) in (int, float) or isinstance(value, GENERATORS)):
                continue
            try:
                is_known = type(value) not in SCALARS and id(value) in self._known_ids
                signature = id(value) if is_known else values.signature(value, is_data=self._is_loader)
                yield str(key), value, signature
            except NotPlain:
                yield str(key), value, id(value)
        value = owner.value
        if isinstance(value, nn.Module):
            for name, child in () if owner.is_data else _children(value).items():
                yield name, child, type(child)
            if id(value) in self._other_modules and (tensors := local_tensors(value)):
                versions = [
                    internals.version_of(each) for each in tensors.values() if not each.is_inference()
                ]
                yield TENSORS, tensors, (versions, fingerprint(tensors.values()))
        elif not (self._is_loader or isinstance(value, (Dataset, DataLoader))) and _has_state_dict(value):
            with suppress(Exception):  # the script itself may never call it
                if state := value.state_dict():
                    values.signature(state)
                    yield STATE_DICT, state, object()

    def _owners(self) -> Iterator[_Owner]:
        """Visit each object once, so that one with several names is saved under the first."""
        roots = {name: each for name, each in self._roots().items() if each is not None}
        self._known_ids = set(map(id, self._known))
        self._followed = self._known_ids | set(map(id, roots.values()))
        self._other_modules: set[int] = set()
        for name, root in roots.items():
            yield from self._visit(name, root, name in self._data, 0, is_submodule=False)

    def _visit(
        self, path: str, value: Any, is_data: bool, depth: int, is_submodule: bool
    ) -> Iterator[_Owner]:
        self._followed.add(id(value))
        is_data = (is_data or _is_dataset(value)) and not isinstance(value, Sampler)
        if isinstance(value, nn.Module) and not (is_submodule or is_data or id(value) in self._saved_modules):
            self._other_modules.add(id(value))
        members = _members(value)
        parts = {}
        for key, each in members.items():
            is_new = type(each) not in SCALARS and id(each) not in self._followed
            if is_new and depth < DEPTH_MAX and self._is_part(each, value, is_data):
                parts[key] = each
                self._followed.add(id(each))
        yield _Owner(path, value, members, is_data)
        for key, each in parts.items():
            yield from self._visit(f"{path}.{key}", each, is_data, depth + 1, is_submodule=False)
        for name, child in _children(value).items():
            if id(child) not in self._followed:
                yield from self._visit(f"{path}.{name}", child, is_data, depth, is_submodule=True)

    def _is_part(self, value: Any, owner: Any, is_data: bool) -> bool:
        """Return whether to save the members of ``value``, as opposed to its whole value or nothing."""
        if isinstance(value, CONTAINERS):
            if len(value) > ITEMS_MAX:
                return False
            try:
                values.signature(value)
            except NotPlain:
                return True
            return is_data and any(isinstance(each, GENERATORS) for each in _members(value).values())
        if isinstance(value, nn.Module):
            return id(value) not in self._saved_modules
        if not hasattr(value, "__dict__") or isinstance(value, (type, ModuleType, *values.WHOLE_VALUES)):
            return False
        package = _library_of(type(value).__module__)
        if package is None or dataclasses.is_dataclass(value) or isinstance(value, SimpleNamespace):
            return True
        if self._is_loader or is_data:
            return package not in sys.stdlib_module_names and package != "builtins"
        # The internals of a library's object, such as a logger's open run, belong to the process.
        return _has_state_dict(value) or package == _library_of(type(owner).__module__) != "builtins"


def _members(value: Any) -> dict[Any, Any]:
    if isinstance(value, CONTAINERS):
        if len(value) > ITEMS_MAX or isinstance(value, (set, frozenset)):
            return {}
        return dict(value) if isinstance(value, dict) else dict(enumerate(value))
    members = getattr(value, "__dict__", {})
    if not isinstance(value, nn.Module):
        return {key: each for key, each in members.items() if not _is_ignored(key)}
    own = {key: members[key] for key in members if key not in _MODULE_INTERNALS and not _is_ignored(key)}
    return own | {key: members["_buffers"].get(key) for key in sorted(members["_non_persistent_buffers_set"])}


def _children(value: Any) -> dict[str, nn.Module]:
    return dict(value.named_children()) if isinstance(value, nn.Module) else {}


def _numbers_in(members: dict[Any, Any]) -> dict[str, Any]:
    return {str(key): each for key, each in members.items() if type(each) in (int, float)}


def _assign(owner: Any, key: Any, value: Any) -> None:
    if isinstance(owner, CONTAINERS):
        if isinstance(owner, dict) or owner[key] is not value:  # type: ignore[index]
            owner[key] = value  # type: ignore[index]
    elif isinstance(owner, nn.Module) and key in internals.buffers_of(owner):
        internals.buffers_of(owner)[key] = value
    else:
        vars(owner)[key] = value


def _is_dataset(value: Any) -> bool:
    if isinstance(value, (*CONTAINERS, nn.Module)):
        return False
    return isinstance(value, (Dataset, DataLoader)) or hasattr(type(value), "__getitem__")


def _has_state_dict(value: Any) -> bool:
    """A scheduler is saved by its attributes, so that an edit of the schedule takes effect."""
    kind = type(value)
    is_scheduler = "optimizer" in getattr(value, "__dict__", ())
    return hasattr(kind, "state_dict") and hasattr(kind, "load_state_dict") and not is_scheduler


@cache
def _library_of(module: str) -> str | None:
    """Return the installed package that a module is part of, or None if it belongs to the script."""
    package, file = module.partition(".")[0], getattr(sys.modules.get(module), "__file__", None) or ""
    is_installed = "-packages/" in file or file.startswith(sysconfig.get_path("stdlib"))
    is_library = is_installed or package in sys.stdlib_module_names or package == "procguard"
    return package if is_library and package != "__main__" else None
