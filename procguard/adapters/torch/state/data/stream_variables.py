"""The variables of the script's code behind a stream: attributes, closures, globals and generators' locals.

A state that omits one of them, such as the set in a filter for duplicates, can yield the right samples for
a long time. Libraries are trusted to declare what the next samples do not reveal.
"""

from __future__ import annotations

import logging
import zlib
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from copy import copy
from enum import Enum, auto
from functools import partial
from types import CodeType, FrameType, FunctionType, GeneratorType, ModuleType
from typing import Any, NamedTuple

import torch

from procguard.adapters.torch import internals
from procguard.adapters.torch.internals.references import referents, variables_of
from procguard.adapters.torch.state import objects, rng
from procguard.adapters.torch.state.values import SCALARS

OBJECTS_MAX, ITEMS_MAX = 20_000, 256
_MUTABLE = (list, deque, set, dict)
_LEAVES = (type, ModuleType, CodeType, FrameType, logging.Logger, torch.Tensor, torch.nn.Module)


class Scope(Enum):
    LOCAL = auto()
    ATTRIBUTE = auto()
    SHARED = auto()
    """A global or a closure, which the rest of the script sees too."""


class Variable(NamedTuple):
    name: str
    scope: Scope
    value: Any
    assign: Callable[[Any], None] = lambda value: None


def summarize(roots: Iterable[Any]) -> list[str]:
    """Return ``name=summary`` for what can steer later samples. Shared lists and numbers are mostly logs."""
    found = set()
    for name, scope, value, _ in _variables(roots):
        if rng.is_generator(value):
            found.add(f"{name}=random {_checksum_of(value)}")
        elif isinstance(value, (set, dict) if scope is Scope.SHARED else _MUTABLE) and value:
            found.add(f"{name}=size {_size_of(value)}")
        elif type(value) is int and scope is Scope.LOCAL and value:
            found.add(f"{name}={value}")
    return sorted(found)


def is_number(entry: str) -> bool:
    return entry.rpartition("=")[2].lstrip("-").isdecimal()


def backup(roots: Iterable[Any]) -> list[Callable[[], object]]:
    """Return the functions that undo later changes of the variables."""
    undo: list[Callable[[], object]] = []
    for _, scope, value, assign in _variables(roots):
        if scope is Scope.LOCAL:
            continue
        undo.append(partial(assign, value))
        if rng.is_generator(value):
            undo.append(partial(rng.restored, rng.state_of(value), value))
        undo += [partial(_refill, each, copy(each)) for each in _containers_in(value)]
    return undo


def _variables(roots: Iterable[Any]) -> Iterator[Variable]:
    pending, seen = deque(roots), dict[int, Any]()
    while pending and len(seen) < OBJECTS_MAX:
        value = pending.popleft()
        if id(value) in seen or type(value) in SCALARS or issubclass(type(value), _LEAVES):
            continue
        seen[id(value)] = value
        variables, others = _contents_of(value)
        yield from variables
        pending.extend([*(each.value for each in variables), *others])


def _contents_of(value: Any) -> tuple[list[Variable], list[Any]]:
    """Return the script's variables in ``value``, and what else may lead to some."""
    kind = type(value)
    if kind is GeneratorType:
        held, namespace = variables_of(value)
        name = f"a local variable of {value.__qualname__}"
        return ([Variable(name, Scope.LOCAL, each) for each in held] if _is_script(namespace) else []), held
    if kind is FunctionType:
        own = list(_shared_variables(value)) if _is_script(value.__globals__) else []
        return own, list(value.__closure__ or ())
    if issubclass(kind, (*_MUTABLE, tuple, frozenset)) and len(value) > ITEMS_MAX:
        return [], []
    if objects.library_of(kind) is not None:
        return [], referents(value)
    attributes = [
        Variable(f"{kind.__name__}.{key}", Scope.ATTRIBUTE, each, partial(objects.assign, value, key))
        for key, each in objects.members_of(value).items()
    ]
    bases = [each for each in kind.__mro__ if objects.library_of(each) is None]
    return attributes, [each for base in bases for each in vars(base).values() if type(each) is FunctionType]


def _shared_variables(function: FunctionType) -> Iterator[Variable]:
    code, namespace = function.__code__, function.__globals__
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        for value in referents(cell):
            yield Variable(name, Scope.SHARED, value, partial(setattr, cell, "cell_contents"))
    for name in _names_in(code) & namespace.keys():
        yield Variable(name, Scope.SHARED, namespace[name], partial(namespace.__setitem__, name))
    for value in function.__defaults__ or ():
        yield Variable(f"a default of {function.__qualname__}", Scope.SHARED, value)


def _names_in(code: CodeType) -> set[str]:
    return set(code.co_names).union(*(_names_in(each) for each in code.co_consts if type(each) is CodeType))


def _is_script(namespace: dict[str, Any]) -> bool:
    return objects.library_of_module(namespace.get("__name__", "builtins")) is None


def _containers_in(value: Any) -> list[Any]:
    """Return a container and those directly in it, such as the buckets of a dictionary."""
    if not isinstance(value, _MUTABLE) or objects.library_of(type(value)) not in ("builtins", "collections"):
        return []
    items = () if len(value) > ITEMS_MAX else value.values() if isinstance(value, dict) else value
    return [value, *(each for each in items if type(each) in _MUTABLE)]


def _size_of(container: Any) -> int:
    return sum(map(len, _containers_in(container)))


def _refill(container: Any, items: Any) -> None:
    container.clear()
    (container.extend if isinstance(container, (list, deque)) else container.update)(items)


def _checksum_of(generator: Any) -> int:
    state = rng.state_of(generator)["state"]
    leaves = [each.tolist() if hasattr(each, "tolist") else each for each in internals.tree_leaves(state)]
    return zlib.crc32(repr(leaves).encode())
