"""The value encoder: converts a script's values to plain containers and tensors, and back.

Snapshots and heals then carry only scalars, dicts, lists, arrays and tensors. A converted value is a dict
with the key ``TYPE_KEY``. Its class comes from the running script: a saved name is never imported or called.

``object_values`` extends both classes here to the objects that discovery finds.
"""

from __future__ import annotations

import builtins
import copy
import dataclasses
import enum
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

from procguard.adapters.torch.state import rng
from procguard.errors import UsageError
from procguard.snapshots.state_keys import TYPE_KEY as TYPE_KEY  # noqa: PLC0414  # re-exported
from procguard.system.logs import once_per_console

SCALARS = frozenset({type(None), bool, int, float, str, bytes})
MAPPINGS = (dict, OrderedDict, Counter)
FROZEN_DICT: Any = getattr(builtins, "frozendict", type("frozendict", (dict,), {}))
"""Before Python 3.15, a stand-in that lets a saved ``frozendict`` load."""
DICTIONARIES: tuple[type[dict[Any, Any]], ...] = (dict, FROZEN_DICT)
"""For ``isinstance``. A ``frozendict`` is not a ``dict``."""
SEQUENCES = (list, tuple)
FACTORIES = {kind.__name__: kind for kind in (int, float, str, list, dict, set, deque, Counter)}
_ATTRIBUTES_KEY = "__procguard_attributes__"
_COLLECTIONS: dict[str, Any] = {"set": set, "frozenset": frozenset, "Size": torch.Size}
_KEYED = {kind.__name__: kind for kind in (*MAPPINGS, FROZEN_DICT)}
_FROM_TEXT: dict[str, Callable[[str], Any]] = {
    "PosixPath": Path,
    "PurePosixPath": PurePosixPath,
    "PureWindowsPath": PureWindowsPath,
    "device": torch.device,
    "complex": complex,
}
WRITTEN_AS_TEXT = (PosixPath, PurePosixPath, PureWindowsPath, torch.device, complex)

_log = logging.getLogger(__name__)
_log.addFilter(once_per_console)


def to_plain(value: Any, parents: tuple[int, ...] = ()) -> Any:
    """Convert a value to plain containers and tensors.

    Unsupported values, cycles and excessive nesting are left as they are, for serialization to report.
    """
    return Encoder().encode(value, parents)


def from_plain(state: Any, read_live: Callable[[], Any]) -> Any:
    """Undo ``to_plain``. ``read_live`` returns the script's current state, and is called only if needed."""
    live = read_live() if _needs_live_value(state) else None
    return Decoder(live).decode(state, live)


class Encoder:
    """Converts values to their stored form. ``parents`` has the IDs of the enclosing containers."""

    depth_max = 64
    unconverted: frozenset[type] = SCALARS | {torch.Tensor}
    """The types that are stored as they are. Checking them first saves a call per value."""

    def encode(self, value: Any, parents: tuple[int, ...] = ()) -> Any:
        kind = type(value)
        if kind in self.unconverted:
            return value
        if len(parents) > self.depth_max or id(value) in parents:
            return self.unsupported(value)
        convert = partial(self.encode, parents=(*parents, id(value)))
        if kind is FROZEN_DICT or (kind in MAPPINGS and not {*map(type, value)} <= {str, int}):
            return {TYPE_KEY: kind.__name__, "items": [[convert(key), convert(value[key])] for key in value]}
        if kind in MAPPINGS or kind in SEQUENCES:
            return _map(value, lambda key, item: convert(item), self.unconverted)
        if kind in _COLLECTIONS.values():
            items = [convert(item) for item in value]
            # The order of a set differs between processes, and replicas compare their states.
            return {
                TYPE_KEY: kind.__name__,
                "items": items if kind is torch.Size else sorted(items, key=repr),
            }
        if kind is deque:
            return {TYPE_KEY: "deque", "items": [convert(item) for item in value], "maxlen": value.maxlen}
        if kind is defaultdict:
            factory = next(
                (name for name, factory in FACTORIES.items() if factory is value.default_factory), None
            )
            return {TYPE_KEY: "defaultdict", "items": convert(dict(value)), "factory": factory}
        if kind in WRITTEN_AS_TEXT:
            return {TYPE_KEY: kind.__name__, "text": str(value)}
        if kind is bytearray:
            return {TYPE_KEY: "bytearray", "content": bytes(value)}
        if kind is torch.dtype:
            return {TYPE_KEY: "torch.dtype", "text": str(value).removeprefix("torch.")}
        if isinstance(value, np.dtype) and value.kind in "biufcmMSU":
            return {TYPE_KEY: "numpy.dtype", "text": value.str}
        if rng.is_generator(value):
            return {TYPE_KEY: "rng", **rng.state_of(value)}
        return self.encode_instance(value, convert)

    def encode_instance(self, value: Any, convert: Callable[[Any], Any]) -> Any:
        """Encode a value whose class belongs to the script or to a library."""
        if isinstance(value, enum.Enum):
            return {TYPE_KEY: _record_tag(type(value)), "name": value.name, "value": convert(value.value)}
        if (fields := _fields(value)) is None:
            return self.unsupported(value)
        record: dict[str, Any] = {name: convert(member) for name, member in fields.items()}
        # ``__post_init__`` may add data, but also a logger or a model, which the live object keeps.
        others = {
            name: convert(member)
            for name, member in getattr(value, "__dict__", {}).items()
            if name not in fields
        }
        if others := {name: member for name, member in others.items() if _is_plain(member)}:
            record[_ATTRIBUTES_KEY] = others
        return {TYPE_KEY: _record_tag(type(value))} | record

    def unsupported(self, value: Any) -> Any:
        return value


class Decoder:
    """Undoes ``Encoder``. ``live_state`` is searched for the classes that the saved state names."""

    def __init__(self, live_state: Any = None) -> None:
        self._live_state = live_state
        self._reported: set[str] = set()

    def decode(self, saved: Any, live: Any) -> Any:
        """Return the value that ``saved`` stands for.

        ``live`` is the script's current value at the same place, or None.
        """
        if type(saved) not in MAPPINGS and type(saved) not in SEQUENCES:
            return saved
        if not (tag := tag_of(saved)):
            return _map(saved, lambda key, item: self.decode_item(key, item, item_of(live, key)), SCALARS)
        if tag in _KEYED:
            pairs = ((self.decode(key, None), item) for key, item in saved["items"])
            return _KEYED[tag]({key: self.decode_item(key, item, item_of(live, key)) for key, item in pairs})
        if tag in _COLLECTIONS:
            return _COLLECTIONS[tag](self.decode(item, None) for item in saved["items"])
        if tag == "deque":
            items = enumerate(saved["items"])
            return deque(
                [self.decode_item(key, item, item_of(live, key)) for key, item in items], saved["maxlen"]
            )
        if tag == "defaultdict":
            factory = getattr(live, "default_factory", FACTORIES.get(saved["factory"]))
            return defaultdict(factory, Decoder.decode(self, saved["items"], live))
        if tag in _FROM_TEXT:
            return _FROM_TEXT[tag](saved["text"])
        if tag == "bytearray":
            return bytearray(saved["content"])
        if tag == "torch.dtype" and isinstance(dtype := vars(torch).get(saved["text"]), torch.dtype):
            return dtype
        if tag == "numpy.dtype":
            return np.dtype(saved["text"])
        if tag == "rng":
            return rng.restored(saved, live)
        return self.decode_instance(tag, saved, live)

    def decode_item(self, key: Any, saved: Any, live: Any) -> Any:
        return self.decode(saved, live)

    def decode_instance(self, tag: str, saved: dict[str, Any], live: Any) -> Any:
        if tag.startswith("enum "):
            kind = type(live) if _record_tag(type(live)) == tag else self._classes.get(tag)
            if kind is None:
                raise UsageError(
                    f"the saved state holds the {tag}; start with one of its members in the state"
                )
            return member_of(kind, saved["name"], self.decode(saved.get("value"), None))
        if not tag.startswith(("dataclass ", "namedtuple ")):
            raise UsageError(f"the saved state holds {saved!r:.200}; upgrade ProcGuard and PyTorch")
        fields = {
            key: self.decode(item, item_of(live, key)) for key, item in saved.items() if key != TYPE_KEY
        }
        return self._record(tag, fields, live)

    def _record(self, tag: str, fields: dict[str, Any], live: Any) -> Any:
        """Rebuild a dataclass or named tuple from its decoded fields."""
        attributes = fields.pop(_ATTRIBUTES_KEY, {})
        if _fields(live) is None or _record_tag(type(live)) != tag:
            live = None
        kind = self._classes.get(tag) if live is None else type(live)
        if kind is None or issubclass(kind, _UnknownDataclass):
            self._warn(
                f"The script's state holds no {tag} yet, so its saved fields are loaded into a stand-in "
                "without methods. To get the class, start with an instance of it in the state"
            )
            name = tag.partition(" ")[2]
            if tag.startswith("namedtuple"):
                return namedtuple(name, list(fields), rename=True)(*fields.values())
            return type(name, (_UnknownDataclass,), {"procguard_attributes": set(attributes)})(
                **attributes | fields
            )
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
    def _classes(self) -> dict[str, Any]:
        """The dataclasses, named tuples and enums in the live state, and in the annotations of its fields."""
        found: dict[str, Any] = {}
        pending = [self._live_state]
        seen = dict[int, Any]()
        while pending:
            if type(value := pending.pop()) in Encoder.unconverted or id(value) in seen:
                continue
            seen[id(value)] = value
            if (fields := _fields(value)) is not None:
                pending += [type(value), *fields.values()]
            elif isinstance(value, enum.Enum):
                pending.append(type(value))
            elif isinstance(value, DICTIONARIES):
                pending += value.values()
            elif isinstance(value, (list, tuple, set, frozenset, deque)):
                pending += value
            elif arguments := typing.get_args(value):
                pending += arguments
            elif isinstance(value, type) and (_field_names(value) or issubclass(value, enum.Enum)):
                found.setdefault(_record_tag(value), value)
                with suppress(NameError, TypeError, AttributeError):  # annotations need not be resolvable
                    pending += typing.get_type_hints(value).values()
        return found

    def _warn(self, text: str) -> None:
        if text not in self._reported:
            self._reported.add(text)
            _log.warning("%s", text)


class _UnknownDataclass(SimpleNamespace):
    """Holds the fields of a dataclass that the live state does not reveal."""

    procguard_attributes: set[str]

    def __hash__(self) -> int:  # type: ignore[override]
        return hash(frozenset(vars(self).items()))


def tag_of(saved: Any) -> str:
    """Return the type that a converted value names, or "" for a plain one."""
    return str(saved.get(TYPE_KEY, "")) if type(saved) is dict else ""


def member_of(kind: Any, name: str | None, value: Any) -> Any:
    """Return a member of an enum. A combination of flags has no name of its own."""
    return kind[name] if name in kind.__members__ else kind(value)


def item_of(live: Any, key: Any) -> Any:
    """Return an item or a field of ``live``, or None if it has no such item."""
    if isinstance(live, defaultdict) and key not in live and live.default_factory:
        return live.default_factory()
    if isinstance(live, DICTIONARIES):
        return live.get(key)
    if isinstance(live, (list, tuple, deque)) and type(key) is int:
        return live[key] if 0 <= key < len(live) else None
    return None if live is None else (_fields(live) or {}).get(key)


def _needs_live_value(saved: Any) -> bool:
    if type(saved) not in MAPPINGS and type(saved) not in SEQUENCES:
        return False
    if tag_of(saved).startswith(("defaultdict", "dataclass", "namedtuple", "enum")):
        return True
    return any(map(_needs_live_value, saved.values() if isinstance(saved, dict) else saved))


def _is_plain(value: Any, depth: int = 0) -> bool:
    if type(value) in MAPPINGS or type(value) in SEQUENCES:
        items = [*value, *value.values()] if isinstance(value, dict) else value
        return depth < Encoder.depth_max and all(_is_plain(item, depth + 1) for item in items)
    return type(value) in Encoder.unconverted or (
        isinstance(value, (np.ndarray, np.generic)) and value.dtype.kind in "biufc"
    )


def _map(container: Any, convert: Callable[[Any, Any], Any], skipped: frozenset[type]) -> Any:
    """Return a container with the converted items.

    Return ``container`` itself if no item changes, because a module's state dict has attributes too.
    """
    is_mapping = isinstance(container, dict)
    changed = {
        key: new
        for key, item in (container.items() if is_mapping else enumerate(container))
        if type(item) not in skipped and (new := convert(key, item)) is not item
    }
    if not changed:
        return container
    if is_mapping:
        return type(container)({**container, **changed})
    return type(container)(changed.get(index, item) for index, item in enumerate(container))


def _field_names(kind: Any) -> list[str]:
    if dataclasses.is_dataclass(kind):
        return [field.name for field in dataclasses.fields(kind)]
    return list(getattr(kind, "_fields", ())) if issubclass(kind, tuple) else []


def _fields(value: Any) -> dict[str, Any] | None:
    """Return the fields of a dataclass or named tuple, or None for any other value."""
    if isinstance(value, _UnknownDataclass):
        return {
            name: member for name, member in vars(value).items() if name not in value.procguard_attributes
        }
    names = _field_names(type(value))
    if not names and not dataclasses.is_dataclass(type(value)):
        return None
    return {name: getattr(value, name, None) for name in names}


def _defaults(kind: Any) -> dict[str, Any]:
    if issubclass(kind, tuple):
        parameters = inspect.signature(kind).parameters.values()
        return {
            parameter.name: parameter.default
            for parameter in parameters
            if parameter.default is not parameter.empty
        }
    return {
        field.name: field.default if field.default_factory is dataclasses.MISSING else field.default_factory()
        for field in dataclasses.fields(kind)
        if field.default is not dataclasses.MISSING or field.default_factory is not dataclasses.MISSING
    }


def _record_tag(kind: type) -> str:
    if issubclass(kind, enum.Enum):
        return f"enum {kind.__name__}"
    if issubclass(kind, tuple):
        return f"namedtuple {kind.__name__}"
    return f"dataclass {kind.__name__}"
