"""The variables of the script's code behind a stream: attributes, closures, globals and generators' locals.

A *stream* is an ``IterableDataset``. Suppose that it filters duplicates with a set ``seen``, which its
``state_dict()`` omits. After ``load_state_dict``, the next samples are probably right, and later ones are
not. So ``StreamReader`` stores the result of ``summarize``, such as ``Stream.seen=size 500``. A resume loads
the state and summarizes again. If a stored entry is missing, it undoes the attempt with the result of
``backup``, and reads the stream from its start.

Variables in installed libraries are not examined. Their state is only checked against the next samples.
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
from procguard.adapters.torch.internals.references import consulted_names, referents, variables_of
from procguard.adapters.torch.state import objects, rng
from procguard.adapters.torch.state.values import SCALARS

OBJECTS_MAX = 20_000
ITEMS_MAX = 256
_MUTABLE = (list, deque, set, dict)
_LEAVES = (type, ModuleType, CodeType, FrameType, logging.Logger, torch.Tensor, torch.nn.Module)


class Scope(Enum):
    LOCAL = auto()
    ATTRIBUTE = auto()
    SHARED = auto()
    """A global, a closure or a class attribute, which the rest of the script sees too."""
    LOG = auto()
    """A global or a closure to which a function only adds."""


class Variable(NamedTuple):
    name: str
    scope: Scope
    value: Any
    assign: Callable[[Any], None] = lambda value: None


def summarize(roots: Iterable[Any]) -> list[str]:
    """Return ``name=summary`` for what can steer later samples.

    | Variable | Summary | What a difference reveals |
    |---|---|---|
    | Any RNG | checksum | A shuffle whose generator the state omits |
    | ``SHARED`` scalar or container | checksum | A global that nothing restores, such as a count of samples |
    | Attribute or local container | size | An omitted buffer, or set of seen samples |
    | Local integer | value | An omitted counter in a running generator |

    Scalar attributes need no entry, because ``StreamReader`` restores them itself. A ``LOG`` is never read.
    Empty containers and zeros in the last two rows have accumulated nothing.
    """
    found = set()
    for name, scope, value, _ in _variables(roots):
        if rng.is_generator(value):
            found.add(f"{name}=random {_checksum_of(value)}")
        elif scope is Scope.SHARED and (type(value) in SCALARS or isinstance(value, (tuple, *_MUTABLE))):
            found.add(f"{name}={_checksum_of_contents(value)}")
        elif scope is not Scope.LOG and isinstance(value, _MUTABLE) and value:
            found.add(f"{name}=size {_size_of(value)}")
        elif type(value) is int and scope is Scope.LOCAL and value:
            found.add(f"{name}={value}")
    return sorted(found)


def is_number(entry: str) -> bool:
    """Return whether an entry has a plain integer. ``StreamReader`` ignores those that stay constant."""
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
        undo += [partial(_refill, container, copy(container)) for container in _containers_in(value)]
    return undo


def _variables(roots: Iterable[Any]) -> Iterator[Variable]:
    """Yield the script's variables that a breadth-first search from ``roots`` reaches."""
    pending = deque(roots)
    seen = dict[int, Any]()
    while pending and len(seen) < OBJECTS_MAX:
        value = pending.popleft()
        if id(value) in seen or type(value) in SCALARS or issubclass(type(value), _LEAVES):
            continue
        seen[id(value)] = value
        variables, others = _contents_of(value)
        yield from variables
        pending.extend([*(variable.value for variable in variables), *others])


def _contents_of(value: Any) -> tuple[list[Variable], list[Any]]:
    """Return the script's variables in ``value``, and what else may lead to some."""
    kind = type(value)
    if kind is GeneratorType:
        held, namespace = variables_of(value)
        name = f"a local variable of {value.__qualname__}"
        return ([Variable(name, Scope.LOCAL, item) for item in held] if _is_script(namespace) else []), held
    if kind is FunctionType:
        own = list(_shared_variables(value)) if _is_script(value.__globals__) else []
        return own, list(value.__closure__ or ())
    if issubclass(kind, (*_MUTABLE, tuple, frozenset)) and len(value) > ITEMS_MAX:
        return [], []
    if objects.library_of(kind) is not None:
        return [], referents(value)
    attributes = [
        Variable(f"{kind.__name__}.{key}", Scope.ATTRIBUTE, member, partial(objects.assign, value, key))
        for key, member in objects.members_of(value).items()
    ]
    bases = [base for base in kind.__mro__ if objects.library_of(base) is None]
    for base in bases:
        attributes += _data_attributes(base, vars(base))
    methods = [member for base in bases for member in vars(base).values() if type(member) is FunctionType]
    return attributes, methods


def _shared_variables(function: FunctionType) -> Iterator[Variable]:
    code = function.__code__
    namespace = function.__globals__
    # A name is *consulted* unless the function only adds to it, as in ``log.append(x)`` or ``calls += 1``.
    scopes = dict.fromkeys(consulted_names(code), Scope.SHARED)
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        for value in referents(cell):
            yield Variable(name, scopes.get(name, Scope.LOG), value, partial(setattr, cell, "cell_contents"))
    for name in _names_in(code) & namespace.keys():
        value = namespace[name]
        yield Variable(name, scopes.get(name, Scope.LOG), value, partial(namespace.__setitem__, name))
        if _is_script_namespace(value):
            yield from _data_attributes(value, _names_in(code) & vars(value).keys())
    for value in function.__defaults__ or ():
        yield Variable(f"a default of {function.__qualname__}", Scope.SHARED, value)


def _is_script_namespace(value: Any) -> bool:
    if type(value) is ModuleType:
        return _is_script(vars(value))
    return issubclass(type(value), type) and objects.library_of(value) is None


def _data_attributes(owner: type | ModuleType, names: Iterable[str]) -> Iterator[Variable]:
    for name in names:
        value = vars(owner)[name]
        is_data = type(value) in (*SCALARS, *_MUTABLE, FunctionType) or rng.is_generator(value)
        if is_data and not name.startswith("__"):
            yield Variable(f"{owner.__name__}.{name}", Scope.SHARED, value, partial(_reset, owner, name))


def _reset(owner: type | ModuleType, name: str, value: Any) -> None:
    if vars(owner).get(name) is not value:  # some classes reject any assignment
        setattr(owner, name, value)


def _names_in(code: CodeType) -> set[str]:
    return set(code.co_names).union(
        *(_names_in(const) for const in code.co_consts if type(const) is CodeType)
    )


def _is_script(namespace: dict[str, Any]) -> bool:
    return objects.library_of_module(namespace.get("__name__", "builtins")) is None


def _containers_in(value: Any) -> list[Any]:
    """Return a container and those directly in it, such as the buckets of a dictionary."""
    if not isinstance(value, _MUTABLE) or objects.library_of(type(value)) not in ("builtins", "collections"):
        return []
    if len(value) > ITEMS_MAX:
        return [value]
    items = value.values() if isinstance(value, dict) else value
    return [value, *(item for item in items if type(item) in _MUTABLE)]


def _size_of(container: Any) -> int:
    return sum(map(len, _containers_in(container)))


def _checksum_of_contents(value: Any) -> int:
    """Return a checksum of a scalar, or of a container's size and, if it is small, its scalars."""
    if type(value) in SCALARS:
        items = [value[:ITEMS_MAX] if isinstance(value, (str, bytes)) else value]
    elif isinstance(value, set) or len(value) > ITEMS_MAX:
        items = [len(value)]
    else:
        held = value.values() if isinstance(value, dict) else value
        items = [_size_of(value), *(_checksum_of_contents(item) for item in held if type(item) in SCALARS)]
    return zlib.crc32(ascii(items).encode())


def _refill(container: Any, items: Any) -> None:
    container.clear()
    if isinstance(container, (list, deque)):
        container.extend(items)
    else:
        container.update(items)


def _checksum_of(generator: Any) -> int:
    state = rng.state_of(generator)["state"]
    leaves = [leaf.tolist() if hasattr(leaf, "tolist") else leaf for leaf in internals.tree_leaves(state)]
    return zlib.crc32(repr(leaves).encode())
