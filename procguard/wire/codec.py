"""Encodes messages as msgpack frames, and decodes and validates them. Decoding raises only ``ProtocolError``.

A frame is one msgpack array ``[version, kind, field, field, ...]``. While decoding, msgspec validates each
field against the annotations of the ``NamedTuple`` classes in the message modules (see
docs/decisions/protocol.md).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import lru_cache
from types import UnionType
from typing import Annotated, Any, Generic, NamedTuple, TypeVar, Union, get_args, get_origin, get_type_hints

from msgspec import Raw, Struct, ValidationError
from msgspec.msgpack import Decoder, Encoder

from procguard.errors import ProtocolError
from procguard.wire.capabilities import downgrade
from procguard.wire.messages import CAPABILITY_LEVEL, Claim, Hello, Incarnation, QuorumClaim, Welcome
from procguard.wire.protocol import KINDS, PROTOCOL_VERSION, Message

M = TypeVar("M", bound=tuple[Any, ...])


class _Head(Struct, array_like=True):
    """The first two items of a frame. Decoding a frame as this type skips the remaining items."""

    version: int
    kind: int


def _as_built_in(value: Any) -> Any:
    """Convert a subclass instance, such as a ``numpy.float64`` timeout from a user, to its built-in type."""
    built_in: tuple[type[Any], ...] = (int, float, str, bytes)
    for kind in built_in:
        if isinstance(value, kind):
            return kind(value)
    raise TypeError(f"cannot serialize {value!r} in a message")


def _without_surrogates(value: Any) -> Any:
    """Replace each lone surrogate with "?". The length of a string does not change."""
    if isinstance(value, str):
        return value.encode(errors="replace").decode()
    if isinstance(value, tuple | list):
        return [_without_surrogates(item) for item in value]
    if isinstance(value, dict):
        return {_without_surrogates(key): _without_surrogates(item) for key, item in value.items()}
    return value


_VERSION_AND_KIND = slice(1, 3)
"""The position of the version and kind in a frame with under 16 items, whose array header is one byte."""

_ANOTHER_LENGTH = "Expected `array` of length"
"""msgspec's error text for a record with too few or too many fields."""

_HEAD = 2
"""The number of items before a message's fields: the version and the kind."""
_CLAIM = _HEAD + Hello._fields.index("claim")
"""The index of the *claim* in a ``Hello`` frame: the sender's request to continue its existing membership."""
_QUORUMS_CACHED = 4
_quorum_of = lru_cache(_QUORUMS_CACHED)(Decoder(QuorumClaim | None).decode)
_unpack = Decoder().decode
_pack = Encoder(enc_hook=_as_built_in).encode
_head_of = Decoder(_Head).decode


class Codec(Generic[M]):
    """Encodes and decodes the messages of one protocol.

    Args:
        version: the first item of every frame. Frames with another version are rejected.
        kinds: maps each kind number on the wire to its ``NamedTuple`` class.
        peer_level: the capability level to assume for a peer that has not announced one. A peer's level
            specifies which enum values the peer can decode.
    """

    def __init__(
        self, version: int, kinds: Mapping[int, type[M]], peer_level: int = CAPABILITY_LEVEL
    ) -> None:
        self.version = version
        self._peer_level = peer_level
        self._ends_with_level = {kind for kind in kinds.values() if _last_field(kind) == "capability_level"}
        self.kinds = dict(kinds)
        self._numbers = {message: number for number, message in kinds.items()}
        self._decoders: dict[bytes, tuple[type[M], Callable[[bytes], tuple[Any, ...]]]] = {}
        """Decoders by a frame's version and kind bytes.

        They are built on first use, because most programs see few kinds. ``prepare`` builds them in advance.
        """

    def prepare(self, *kinds: type[M]) -> None:
        """Build the decoders for these kinds in advance, or for all kinds if none are given.

        Building a decoder takes about a millisecond. A failure notification passes through three processes,
        and would be delayed in each process that had to build a decoder first.
        """
        for kind in kinds or self._numbers:
            self._add_decoder(self._numbers[kind], kind)

    def encode(self, message: M, level: int | None = None) -> bytes:
        """Encode a message for a peer with capability ``level``. The fields are not validated.

        Lone surrogates, which Python uses for undecodable bytes in arguments and file names, become "?".
        """
        kind = type(message)
        if level is None:
            level = self._peer_level
        fields = downgrade(message, level) if level < CAPABILITY_LEVEL else message
        if kind in self._ends_with_level and not fields[-1]:
            fields = fields[:-1]  # Omit a capability_level of 0: older peers decode extra fields slowly.
        frame = (self.version, self._numbers[kind], *fields)
        try:
            return _pack(frame)
        except UnicodeEncodeError:
            return _pack(_without_surrogates(frame))

    def decode(self, frame: bytes) -> M:
        """Decode a frame, ignoring fields that a later version has added.

        Raises:
            ProtocolError: the frame is invalid. The message names the field.
        """
        kind, fields_of = self._decoders.get(frame[_VERSION_AND_KIND]) or self._decoder_of(frame)
        try:
            try:
                fields = fields_of(frame)
            except ValidationError as error:
                if _ANOTHER_LENGTH not in str(error):
                    raise
                fields = fields_of(_without_later_fields(frame, kind))
            return tuple.__new__(kind, fields[2:])
        except Exception as error:  # noqa: BLE001  no invalid input may stop the lighthouse
            raise ProtocolError(_with_field(str(error), kind)) from None

    def try_decode(self, frame: bytes) -> M | None:
        """Like ``decode``, but returns None for an invalid frame, without the cost of an error message."""
        try:
            kind, fields_of = self._decoders.get(frame[_VERSION_AND_KIND]) or self._decoder_of(frame)
            try:
                return tuple.__new__(kind, fields_of(frame)[2:])
            except ValidationError as error:
                return self.decode(frame) if _ANOTHER_LENGTH in str(error) else None
        except Exception:  # noqa: BLE001  as in decode
            return None

    def _decoder_of(self, frame: bytes) -> tuple[type[M], Callable[[bytes], tuple[Any, ...]]]:
        try:
            head = _head_of(frame)
        except Exception as error:  # noqa: BLE001  as in decode; older msgspec can raise UnicodeDecodeError
            raise ProtocolError(f"not a message [version, kind, ...]: {error}") from None
        if head.version != self.version:
            raise ProtocolError(
                f"version mismatch: the peer uses protocol version {head.version}, expected {self.version}; "
                "upgrade the older side"
            )
        kind = self.kinds.get(head.kind)
        if kind is None:
            raise ProtocolError(f"unknown message kind {head.kind}")
        return self._add_decoder(head.kind, kind)

    def _add_decoder(self, number: int, kind: type[M]) -> tuple[type[M], Callable[[bytes], tuple[Any, ...]]]:
        key = bytes((self.version, number))
        if key not in self._decoders:
            fields_of: Callable[[bytes], tuple[Any, ...]] = Decoder(_frame_type(kind)).decode
            if kind is Hello:
                unread = Decoder(_frame_type(kind, claim=_UnreadClaim | None)).decode
                fields_of = _with_claim_cache(unread, fields_of)
            self._decoders[key] = kind, fields_of
        return self._decoders[key]


class ClientCodec(Generic[M]):
    """The codec of one client connection. It encodes for the capability level that the server last sent."""

    def __init__(self, codec: Codec[M]) -> None:
        self._codec = codec
        self._level = 0

    def encode(self, message: M) -> bytes:
        return self._codec.encode(message, self._level)

    def decode(self, frame: bytes) -> M:
        message = self._codec.decode(frame)
        if isinstance(message, Welcome):
            self._level = message.capability_level
        return message


def _without_later_fields(frame: bytes, kind: type[tuple[Any, ...]]) -> bytes:
    """Drop the trailing fields that a later release has added to the frame's records.

    This allows upgrading one side while the other keeps running. Field positions never change, so the known
    fields come first. This function is several times slower than normal decoding, so it is used only for
    frames that have extra fields.
    """
    values = _unpack(frame)
    return _pack([*values[:_HEAD], *_known_fields(values[_HEAD:], kind)])


def _known_fields(value: Any, hint: Any) -> Any:
    if not isinstance(value, list):
        return value
    origin, arguments = get_origin(hint), get_args(hint)
    if origin is Annotated:
        return _known_fields(value, arguments[0])
    if origin in (Union, UnionType):  # the only unions in messages are with None
        (inner,) = [each for each in arguments if each is not type(None)]
        return _known_fields(value, inner)
    if origin is tuple:
        kinds = arguments[:1] * len(value) if arguments[1:] == (...,) else arguments
        return [*map(_known_fields, value, kinds), *value[len(kinds) :]]
    if hasattr(hint, "_fields"):
        return [
            _known_fields(each, of_field) for each, of_field in zip(value, _field_types(hint), strict=False)
        ]
    return value


@lru_cache
def _field_types(record: Any) -> tuple[Any, ...]:
    hints = get_type_hints(record, include_extras=True)
    return tuple([hints[name] for name in record._fields])


class _UnreadClaim(NamedTuple):
    """A ``Claim`` whose ``quorum`` field, the sender's last quorum, has not been decoded yet."""

    incarnation: Incarnation
    quorum: Raw


def _with_claim_cache(
    unread: Callable[[bytes], tuple[Any, ...]], in_full: Callable[[bytes], tuple[Any, ...]]
) -> Callable[[bytes], tuple[Any, ...]]:
    """Return a decoder for the fields of a ``Hello``. The decoder caches the sender's last quorum.

    After a lighthouse restart, every member sends the same list of its last quorum's members, which is 110 KB
    for 5,000 members. Decoding every copy would take half a minute, during which members would time out
    and resend their Hello.

    Args:
        unread: decodes the fields, but leaves the sender's last quorum as raw bytes.
        in_full: decodes all fields. It runs if ``unread`` fails, to produce a descriptive error.
    """

    def fields_of(frame: bytes) -> tuple[Any, ...]:
        try:
            fields = unread(frame)
            claim = fields[_CLAIM]
            if claim is None:
                return fields
            known = Claim(claim.incarnation, _quorum_of(bytes(claim.quorum)))
            return (*fields[:_CLAIM], known, *fields[_CLAIM + 1 :])
        except Exception:  # noqa: BLE001  the full decoder reports whatever msgspec raised
            return in_full(frame)

    return fields_of


def _last_field(kind: Any) -> str | None:
    return next(reversed(kind._fields), None)


def _frame_type(kind: Any, **instead: Any) -> Any:
    """Return the type of a whole frame: version, kind and the message's fields.

    ``instead`` overrides field types.
    """
    hints = get_type_hints(kind, include_extras=True) | instead
    fields = [("frame_version", int), ("frame_kind", int), *((name, hints[name]) for name in kind._fields)]
    frame: Any = NamedTuple("frame", fields)  # type: ignore[misc]  # the fields are dynamic
    frame._field_defaults.update(kind._field_defaults)
    return frame


def _with_field(problem: str, kind: Any) -> str:
    """Prefix msgspec's error with the field name, such as ``Hello.process[2]`` for ``$[5][2]``."""
    what, _, path = problem.partition(" - at `$[")
    index, _, inside = path.rstrip("`").partition("]")
    names = {str(at): name for at, name in enumerate(kind._fields, 2)}
    field = f".{names[index]}{inside}" if index in names else ""  # a later version's fields have no name
    return f"{kind.__name__}{field}: {what}"


WIRE: Codec[Message] = Codec(PROTOCOL_VERSION, KINDS, peer_level=0)
encode = WIRE.encode
decode = WIRE.decode
try_decode = WIRE.try_decode
