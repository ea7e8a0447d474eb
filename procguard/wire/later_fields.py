"""Decodes frames from later versions, whose records may have additional trailing fields.

This allows upgrading one side while the other keeps running. Field positions never change, so the known
fields come first. This path is several times slower than normal decoding, and is used only for such frames.
"""

from __future__ import annotations

from functools import lru_cache
from types import UnionType
from typing import Annotated, Any, Union, get_args, get_origin, get_type_hints

from msgspec.msgpack import Decoder, Encoder

_unpack, _pack = Decoder().decode, Encoder().encode
_HEAD = 2
"""Version and kind come before the fields of a message."""


def without_later_fields(frame: bytes, kind: type[tuple[Any, ...]]) -> bytes:
    """Return the frame without its unknown fields. Invalid msgpack raises msgspec's error."""
    values = _unpack(frame)
    return _pack([*values[:_HEAD], *_known(values[_HEAD:], kind)])


def _known(value: Any, hint: Any) -> Any:
    if not isinstance(value, list):
        return value
    origin, arguments = get_origin(hint), get_args(hint)
    if origin is Annotated:
        return _known(value, arguments[0])
    if origin in (Union, UnionType):  # the only unions in messages are with None
        (inner,) = [each for each in arguments if each is not type(None)]
        return _known(value, inner)
    if origin is tuple:
        kinds = arguments[:1] * len(value) if arguments[1:] == (...,) else arguments
        return [*map(_known, value, kinds), *value[len(kinds) :]]
    if hasattr(hint, "_fields"):
        return [_known(each, of_field) for each, of_field in zip(value, _fields(hint), strict=False)]
    return value


@lru_cache
def _fields(record: Any) -> tuple[Any, ...]:
    """The types of a record's fields."""
    hints = get_type_hints(record, include_extras=True)
    return tuple([hints[name] for name in record._fields])
