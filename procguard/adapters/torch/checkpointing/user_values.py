"""Converts the sets, dataclasses and similar values of a script's state to plain containers, and back.

Checkpoints and heals then carry only dicts, lists and tensors. A converted value is a dict with the key
``TYPE_KEY``. Its class comes from the script's live state: a saved name is never imported or called.
"""

from __future__ import annotations

import copy
import dataclasses
import inspect
import logging
import typing
from collections import Counter, OrderedDict, defaultdict, deque, namedtuple
from collections.abc import Callable
from contextlib import suppress
from functools import cached_property, partial
from pathlib import Path, PosixPath, PurePosixPath, PureWindowsPath
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch

from procguard.client.healing.stream import DEPTH_MAX
from procguard.client.step.train_state import StateFns
from procguard.errors import UsageError
from procguard.system.logs import once_per_console

TYPE_KEY = "__procguard_type__"
_ATTRIBUTES_KEY = "__procguard_attributes__"
_MAPPINGS, _SEQUENCES = (dict, OrderedDict, Counter), (list, tuple)
_SCALARS = frozenset({type(None), bool, int, float, str, bytes, torch.Tensor})
_COLLECTIONS: dict[str, Any] = {"set": set, "frozenset": frozenset, "Size": torch.Size}
_PATHS = {"PosixPath": PosixPath, "PurePosixPath": PurePosixPath, "PureWindowsPath": PureWindowsPath}
_FACTORIES = {kind.__name__: kind for kind in (int, float, str, list, dict, set, deque, Counter)}

_log = logging.getLogger(__name__)
_log.addFilter(once_per_console)


class _StandIn(SimpleNamespace):
    """Holds the fields of a dataclass that the live state does not reveal."""

    procguard_attributes: set[str]

    def __hash__(self) -> int:  # type: ignore[override]
        return hash(frozenset(vars(self).items()))


def with_plain_values(load: Callable[[Any], Any], save: Callable[[], Any]) -> StateFns:
    """Wrap a script's state functions. Anything else is returned unchanged, for the caller to reject."""
    if not (callable(load) and callable(save)):
        return StateFns(load, save)
    return StateFns(lambda state: load(from_plain(state, save)), lambda: to_plain(save()))


def to_plain(value: Any, parents: tuple[int, ...] = ()) -> Any:
    """Unsupported values, cycles and excessive nesting are left as they are, for serialization to report."""
    kind = type(value)
    if kind in _SCALARS or len(parents) > DEPTH_MAX or id(value) in parents:
        return value
    convert = partial(to_plain, parents=(*parents, id(value)))
    if kind in _MAPPINGS or kind in _SEQUENCES:
        return _map(value, lambda key, each: convert(each))
    if kind in _COLLECTIONS.values():
        items = [convert(each) for each in value]
        # The order of a set differs between processes, and replicas compare their states.
        return {TYPE_KEY: kind.__name__, "items": items if kind is torch.Size else sorted(items, key=repr)}
    if kind is deque:
        return {TYPE_KEY: "deque", "items": [convert(each) for each in value], "maxlen": value.maxlen}
    if kind is defaultdict:
        factory = next((name for name, each in _FACTORIES.items() if each is value.default_factory), None)
        return {TYPE_KEY: "defaultdict", "items": convert(dict(value)), "factory": factory}
    if kind in _PATHS.values():
        return {TYPE_KEY: kind.__name__, "text": str(value)}
    if kind is torch.dtype:
        return {TYPE_KEY: "torch.dtype", "text": str(value).removeprefix("torch.")}
    if isinstance(value, np.dtype) and value.kind in "biufcmMSU":
        return {TYPE_KEY: "numpy.dtype", "text": value.str}
    if (fields := _fields(value)) is not None:
        record: dict[str, Any] = {name: convert(each) for name, each in fields.items()}
        # ``__post_init__`` may add data, but also a logger or a model, which the live object keeps.
        others = {
            name: convert(each) for name, each in getattr(value, "__dict__", {}).items() if name not in fields
        }
        if others := {name: each for name, each in others.items() if _is_plain(each)}:
            record[_ATTRIBUTES_KEY] = others
        return {TYPE_KEY: _record_tag(kind)} | record
    return value


def _is_plain(value: Any, depth: int = 0) -> bool:
    if type(value) in _MAPPINGS or type(value) in _SEQUENCES:
        items = [*value, *value.values()] if isinstance(value, dict) else value
        return depth < DEPTH_MAX and all(_is_plain(each, depth + 1) for each in items)
    return type(value) in _SCALARS or (
        isinstance(value, (np.ndarray, np.generic)) and value.dtype.kind in "biufc"
    )


def from_plain(state: Any, read_live: Callable[[], Any]) -> Any:
    """Undo ``to_plain``. ``read_live`` returns the script's current state, and is called only if needed."""
    return _Restorer(read_live).restore(state, ())


class _Restorer:
    def __init__(self, read_live: Callable[[], Any]) -> None:
        self._read_live = read_live
        self._reported: set[str] = set()

    def restore(self, value: Any, path: tuple[Any, ...]) -> Any:
        if type(value) not in _MAPPINGS and type(value) not in _SEQUENCES:
            return value
        if not (type(value) is dict and TYPE_KEY in value):
            return _map(value, lambda key, each: self.restore(each, (*path, key)))
        tag, items = value[TYPE_KEY], partial(self.restore, value.get("items"), path)
        if tag in _COLLECTIONS:
            return _COLLECTIONS[tag](items())
        if tag == "deque":
            return deque(items(), value["maxlen"])
        if tag == "defaultdict":
            factory = getattr(self._live_at(path), "default_factory", _FACTORIES.get(value["factory"]))
            return defaultdict(factory, items())
        if tag in _PATHS:
            return (Path if tag == "PosixPath" else _PATHS[tag])(value["text"])
        if tag == "torch.dtype" and isinstance(dtype := vars(torch).get(value["text"]), torch.dtype):
            return dtype
        if tag == "numpy.dtype":
            return np.dtype(value["text"])
        if not tag.startswith(("dataclass ", "namedtuple ")):
            raise UsageError(f"the saved state holds {value!r:.200}; upgrade ProcGuard and PyTorch")
        fields = {key: self.restore(each, (*path, key)) for key, each in value.items() if key != TYPE_KEY}
        return self._record(tag, fields, self._live_at(path))

    def _record(self, tag: str, fields: dict[str, Any], live: Any) -> Any:
        attributes = fields.pop(_ATTRIBUTES_KEY, {})
        if _fields(live) is None or _record_tag(type(live)) != tag:
            live = None
        kind = self._classes.get(tag) if live is None else type(live)
        if kind is None or issubclass(kind, _StandIn):
            self._warn(
                f"The script's state holds no {tag} yet, so its saved fields are loaded into a stand-in "
                "without methods. To get the class, start with an instance of it in the state"
            )
            name = tag.partition(" ")[2]
            if tag.startswith("namedtuple"):
                return namedtuple(name, list(fields), rename=True)(*fields.values())
            return type(name, (_StandIn,), {"procguard_attributes": set(attributes)})(**attributes | fields)
        names = _field_names(kind)
        if differing := sorted(fields.keys() ^ set(names)):
            self._warn(f"The fields {differing} are only in the saved {tag} or only in the script's")
        values = _defaults(kind) | (_fields(live) or {}) | fields if differing else fields
        if missing := [name for name in names if name not in values]:
            raise UsageError(f"the saved {tag} lacks the fields {missing}; give them default values")
        if issubclass(kind, tuple):
            return tuple.__new__(kind, [values[name] for name in names])
        # The constructor is skipped, because ``__post_init__`` has already been applied to the values.
        record = object.__new__(kind) if live is None else copy.copy(live)
        for name in names:
            object.__setattr__(record, name, values[name])
        getattr(record, "__dict__", {}).update(attributes)
        return record

    @cached_property
    def _live(self) -> Any:
        return self._read_live()

    def _live_at(self, path: tuple[Any, ...]) -> Any:
        value = self._live
        for key in path:
            if isinstance(value, defaultdict) and key not in value and value.default_factory:
                value = value.default_factory()
            elif isinstance(value, dict):
                value = value.get(key)
            elif (fields := _fields(value)) is not None:
                value = fields.get(key)
            else:
                has_item = isinstance(value, (list, tuple, deque)) and type(key) is int and key < len(value)
                value = value[key] if has_item else None
        return value

    @cached_property
    def _classes(self) -> dict[str, Any]:
        """The dataclasses and named tuples in the live state, and in the annotations of their fields."""
        found: dict[str, Any] = {}
        pending, seen = [self._live], dict[int, Any]()
        while pending:
            if type(value := pending.pop()) in _SCALARS or id(value) in seen:
                continue
            seen[id(value)] = value
            if (fields := _fields(value)) is not None:
                pending += [type(value), *fields.values()]
            elif isinstance(value, (dict, list, tuple, set, frozenset, deque)):
                pending += value.values() if isinstance(value, dict) else value
            elif arguments := typing.get_args(value):
                pending += arguments
            elif isinstance(value, type) and _field_names(value):
                found.setdefault(_record_tag(value), value)
                with suppress(NameError, TypeError, AttributeError):  # annotations need not be resolvable
                    pending += typing.get_type_hints(value).values()
        return found

    def _warn(self, text: str) -> None:
        if text not in self._reported:
            self._reported.add(text)
            _log.warning("%s", text)


def _map(container: Any, convert: Callable[[Any, Any], Any]) -> Any:
    """Return ``container`` itself if no item changes, because a module's state dict has attributes too."""
    is_mapping = isinstance(container, dict)
    changed = {
        key: new
        for key, each in (container.items() if is_mapping else enumerate(container))
        if type(each) not in _SCALARS and (new := convert(key, each)) is not each
    }
    if not changed:
        return container
    if is_mapping:
        return type(container)({**container, **changed})
    return type(container)(changed.get(index, each) for index, each in enumerate(container))


def _field_names(kind: Any) -> list[str]:
    if dataclasses.is_dataclass(kind):
        return [each.name for each in dataclasses.fields(kind)]
    return list(getattr(kind, "_fields", ())) if issubclass(kind, tuple) else []


def _fields(value: Any) -> dict[str, Any] | None:
    """Return the fields of a dataclass or named tuple, or None for any other value."""
    if isinstance(value, _StandIn):
        return {name: each for name, each in vars(value).items() if name not in value.procguard_attributes}
    names = _field_names(type(value))
    if not names and not dataclasses.is_dataclass(type(value)):
        return None
    return {name: getattr(value, name, None) for name in names}


def _defaults(kind: Any) -> dict[str, Any]:
    if issubclass(kind, tuple):
        parameters = inspect.signature(kind).parameters.values()
        return {each.name: each.default for each in parameters if each.default is not each.empty}
    return {
        each.name: each.default if each.default_factory is dataclasses.MISSING else each.default_factory()
        for each in dataclasses.fields(kind)
        if each.default is not dataclasses.MISSING or each.default_factory is not dataclasses.MISSING
    }


def _record_tag(kind: type) -> str:
    return f"{'namedtuple' if issubclass(kind, tuple) else 'dataclass'} {kind.__name__}"
