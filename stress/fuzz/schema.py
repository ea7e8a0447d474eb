"""An independent, plain Python implementation of the message schema, used as a fuzzing oracle.

``procguard.wire.codec`` leaves validation to msgspec. This module makes the same decision from the output of
the msgpack package and shares no code with it, so any disagreement is a bug in one of them. It repeats the
numeric bounds in order to find fields whose annotations lack them.
"""

from __future__ import annotations

import types
from enum import IntEnum
from math import inf, isfinite
from typing import Annotated, Any, Union, get_args, get_origin, get_type_hints

import msgpack
from msgspec import Meta

from procguard.wire.codec import Codec

INT_MAX = (1 << 63) - 1
TEXT_CHARACTERS_MAX = 4096
BYTES_MAX = 1 << 16


def is_message(codec: Codec[Any], frame: bytes) -> bool:
    """Return whether the codec should accept this frame."""
    try:
        # An ignored field of a later version may hold any extension type, including reserved ones.
        array = msgpack.unpackb(frame, use_list=False, strict_map_key=False, ext_hook=lambda *_: object())
    except Exception:  # noqa: BLE001  msgpack raises half a dozen unrelated types on garbage
        return False
    if type(array) is not tuple or [*map(type, array[:2])] != [int, int] or array[0] != codec.version:
        return False
    return array[1] in codec.kinds and fits(array[2:], codec.kinds[array[1]])


def fits(value: Any, kind: Any) -> bool:
    """Return whether an unpacked value is valid for a type annotation."""
    bounds = Meta()
    if get_origin(kind) is Annotated:
        kind, bounds = get_args(kind)
    if get_origin(kind) in (Union, types.UnionType):
        return value is None or fits(value, next(k for k in get_args(kind) if k is not type(None)))
    if get_origin(kind) is tuple and get_args(kind)[-1] is Ellipsis:
        return type(value) is tuple and all(fits(item, get_args(kind)[0]) for item in value)
    if get_origin(kind) is tuple:
        return _each_fits(value, get_args(kind))
    if issubclass(kind, tuple):
        hints = get_type_hints(kind, include_extras=True)
        fields = [hints[name] for name in kind._fields]
        known = value[: len(fields)] if type(value) is tuple else value  # a later version may have more
        return _each_fits(known, fields, len(kind._field_defaults))
    if issubclass(kind, IntEnum):
        return type(value) is int and value in [*map(int, kind)]
    if kind is float:
        return type(value) in (int, float) and isfinite(value) and bool(0 <= value <= (bounds.le or inf))
    if type(value) is not kind:
        return False
    if kind is int:
        return value in range(INT_MAX + 1)
    if kind is bool:
        return True
    length_max = bounds.max_length or (TEXT_CHARACTERS_MAX if kind is str else BYTES_MAX)
    return (bounds.min_length or 0) <= len(value) <= length_max


def _each_fits(values: Any, kinds: Any, optional: int = 0) -> bool:
    if type(values) is not tuple or not len(kinds) - optional <= len(values) <= len(kinds):
        return False
    return all(map(fits, values, kinds))
