"""Decides which transforms a resume can create again, if training has given them to a dataset.

A *transform* is any callable that a dataset holds. Scripts replace one for a later phase, as in progressive
resizing, and a resume in that phase does not repeat the assignment. A checkpoint must not be able to run
arbitrary code, so it can name only the script's own code, the layers of ``torch.nn``, and classes from the
packages whose callables the script's objects already held when training began. The standard library and the
rest of ``torch`` never count as such packages.

``object_values`` saves and restores a transform's attributes. The ``ObjectGraph`` has the script's objects.
"""

from __future__ import annotations

import sys
from functools import reduce
from types import FunctionType
from typing import Any

from torch import nn

from procguard.adapters.torch import internals
from procguard.adapters.torch.state import objects
from procguard.adapters.torch.state.graph import ObjectGraph

_STATELESS_BASES = (object, nn.Module)
_STATELESS_LIBRARIES = ("abc", "typing")
_IMMUTABLE_TYPE_FLAG = 1 << 8
"""CPython sets this for most classes that are written in C, whose instances have hidden fields."""


def function_name(function: FunctionType) -> str | None:
    """Return the name for ``script_function``, or None if it cannot find this function, as for a lambda."""
    name = f"{function.__module__}:{function.__qualname__}"
    return name if script_function(name) is function else None


def script_function(name: str) -> FunctionType | None:
    """Return the function that the script's own code has defined under this name. Imports nothing."""
    module, _, path = name.partition(":")
    found: Any = reduce(_member_of, path.split("."), sys.modules.get(module))
    if type(found) is FunctionType and objects.library_of_module(found.__module__) is None:
        return found
    return None


def _member_of(namespace: Any, name: str) -> Any:
    return getattr(namespace, "__dict__", {}).get(name)


def can_save(value: Any, graph: ObjectGraph) -> bool:
    """Return whether ``value`` is a transform that consists of nothing but its attributes."""
    if isinstance(value, nn.Module) and [*value.parameters(), *value.buffers(), *internals.hooks_of(value)]:
        return False
    return callable(value) and can_create(type(value), graph)


def can_create(kind: type, graph: ObjectGraph) -> bool:
    """Return whether a checkpoint may ask for a transform of this class."""
    packages = {objects.library_of(known) for known in graph.classes.values() if _is_callable(known)}
    packages -= {"torch", *sys.stdlib_module_names}
    for base in kind.__mro__:
        library = objects.library_of(base)
        if base in _STATELESS_BASES or library in _STATELESS_LIBRARIES:
            continue
        is_allowed = library is None or library in packages or base.__module__.startswith("torch.nn.modules.")
        if not is_allowed or base.__flags__ & _IMMUTABLE_TYPE_FLAG:
            return False
    return _is_callable(kind)


def _is_callable(kind: type) -> bool:
    return any("__call__" in vars(base) for base in kind.__mro__)


def create(kind: type, children: list[str]) -> Any:
    """Return a transform without attributes. A module gets empty places for the submodules ``children``."""
    transform: Any = object.__new__(kind)
    if isinstance(transform, nn.Module):
        nn.Module.__init__(transform)
        for name in children:
            transform.add_module(name, None)
    return transform


def holds_transform(value: Any) -> bool:
    """Return whether ``value`` is a transform, or a list of them."""
    if type(value) in (list, tuple):
        return bool(value) and callable(value[0])
    return callable(value)
