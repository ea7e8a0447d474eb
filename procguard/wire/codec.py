"""Encodes and decodes ProcGuard's network messages. Decoding raises only ``ProtocolError``.

A *frame* is one msgpack array ``[version, kind, field, ...]``, where ``kind`` identifies the message's
``NamedTuple`` class. msgspec validates each field against its annotation (see docs/decisions/protocol.md).

``Hello`` is the message with which a replica registers at the lighthouse (the quorum server). A replica that
reconnects includes a ``Claim``, which describes its existing membership and its last quorum.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import lru_cache
from types import UnionType
from typing import Annotated, Any, Generic, NamedTuple, TypeVar, Union, get_args, get_origin, get_type_hints

from msgspec import Raw, Struct, ValidationError
from msgspec.msgpack import Decoder, Encoder

from procguard.errors import ProtocolError
from procguard.system.decoding import resolved
from procguard.wire.capabilities import downgrade
from procguard.wire.messages import CAPABILITY_LEVEL, Claim, Hello, Incarnation, QuorumClaim, Welcome
from procguard.wire.protocol import KINDS, PROTOCOL_VERSION, Message

M = TypeVar("M", bound=tuple[Any, ...])


class _Header(Struct, array_like=True):
    """Decodes only the first two items of a frame."""

    version: int
    kind: int


def _as_built_in(value: Any) -> Any:
    """Convert an instance of a subclass, such as ``numpy.float64``, to its built-in base type."""
    built_in: tuple[type[Any], ...] = (int, float, str, bytes)
    for kind in built_in:
        if isinstance(value, kind):
            return kind(value)
    raise TypeError(f"cannot serialize {value!r} in a message")


def _without_surrogates(value: Any) -> Any:
    """Recursively replace each lone surrogate with "?", which preserves string lengths."""
    if isinstance(value, str):
        return value.encode(errors="replace").decode()
    if isinstance(value, tuple | list):
        return [_without_surrogates(item) for item in value]
    if isinstance(value, dict):
        return {_without_surrogates(key): _without_surrogates(item) for key, item in value.items()}
    return value


_VERSION_AND_KIND = slice(1, 3)
"""The bytes that follow the msgpack array header, which is one byte long for fewer than 16 items."""

_LENGTH_MISMATCH = "Expected `array` of length"
"""Part of msgspec's error message for a tuple with too few or too many fields."""

_HEADER_LENGTH = 2
_CLAIM_INDEX = _HEADER_LENGTH + Hello._fields.index("claim")
_QUORUMS_CACHED = 4
_decode_quorum_cached = lru_cache(_QUORUMS_CACHED)(Decoder(QuorumClaim | None).decode)
_unpack = Decoder().decode
_pack = Encoder(enc_hook=_as_built_in).encode
_decode_header = Decoder(_Header).decode


class Codec(Generic[M]):
    """Encodes and decodes the messages of one protocol.

    Args:
        version: the protocol version. Frames with another version are rejected.
        kinds: maps each kind number on the wire to its ``NamedTuple`` class.
        peer_level: the default capability level for ``encode``. A peer's capability level determines which
            enum values it can decode.
    """

    def __init__(
        self, version: int, kinds: Mapping[int, type[M]], peer_level: int = CAPABILITY_LEVEL
    ) -> None:
        self.version = version
        self._peer_level = peer_level
        self._kinds_with_capability_level = {
            kind for kind in kinds.values() if _last_field(kind) == "capability_level"
        }
        self.kinds = dict(kinds)
        self._numbers = {message: number for number, message in kinds.items()}
        self._decoders: dict[bytes, tuple[type[M], Callable[[bytes], tuple[Any, ...]]]] = {}
        """Keyed by a frame's version and kind bytes. Filled lazily, because most programs use few kinds."""

    def prepare(self, *kinds: type[M]) -> None:
        """Build the decoders for ``kinds`` (by default, all) now instead of on first use.

        Building one takes about a millisecond, which would otherwise delay the first failure notification.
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
        if kind in self._kinds_with_capability_level and not fields[-1]:
            # Omit the trailing ``capability_level`` field if it has its default value, 0. Older peers do not
            # know this field, and a frame with an unknown field is slower to decode.
            fields = fields[:-1]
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
                if _LENGTH_MISMATCH not in str(error):
                    raise
                fields = fields_of(_strip_unknown_fields(frame, kind))
            # The first two items are the version and the kind. The rest is validated, so skip the
            # constructor.
            return tuple.__new__(kind, fields[2:])
        except Exception as error:  # noqa: BLE001 - malformed input must never crash the receiver
            raise ProtocolError(_describe_error(str(error), kind)) from None

    def try_decode(self, frame: bytes) -> M | None:
        """Like ``decode``, but returns None for an invalid frame, without the cost of an error message."""
        try:
            kind, fields_of = self._decoders.get(frame[_VERSION_AND_KIND]) or self._decoder_of(frame)
            try:
                return tuple.__new__(kind, fields_of(frame)[2:])
            except ValidationError as error:
                return self.decode(frame) if _LENGTH_MISMATCH in str(error) else None
        except Exception:  # noqa: BLE001 - malformed input must never crash the receiver
            return None

    def _decoder_of(self, frame: bytes) -> tuple[type[M], Callable[[bytes], tuple[Any, ...]]]:
        try:
            head = _decode_header(frame)
        except Exception as error:  # noqa: BLE001 - older msgspec can raise UnicodeDecodeError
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
            fields_of: Callable[[bytes], tuple[Any, ...]] = Decoder(resolved(_frame_type(kind))).decode
            if kind is Hello:
                decode_shallow = Decoder(resolved(_frame_type(kind, claim=_RawClaim | None))).decode
                fields_of = _with_claim_cache(decode_shallow, fields_of)
            self._decoders[key] = kind, fields_of
        return self._decoders[key]


class ClientCodec(Generic[M]):
    """Encodes a client's messages for the capability level that its server announced in ``Welcome``."""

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


def _strip_unknown_fields(frame: bytes, kind: type[tuple[Any, ...]]) -> bytes:
    """Drop the fields that a newer release has appended to a message or to its nested tuples.

    This allows rolling upgrades, provided that existing fields never change position. This function is
    several times slower than normal decoding, so it is only a fallback.
    """
    values = _unpack(frame)
    return _pack([*values[:_HEADER_LENGTH], *_known_fields(values[_HEADER_LENGTH:], kind)])


def _known_fields(value: Any, hint: Any) -> Any:
    """Return the decoded ``value`` without the trailing fields that its type ``hint`` lacks, recursively."""
    if not isinstance(value, list):
        return value
    origin = get_origin(hint)
    arguments = get_args(hint)
    if origin is Annotated:
        return _known_fields(value, arguments[0])
    if origin in (Union, UnionType):  # every union in a message has the form ``X | None``
        (inner,) = [argument for argument in arguments if argument is not type(None)]
        return _known_fields(value, inner)
    if origin is tuple:
        kinds = arguments[:1] * len(value) if arguments[1:] == (...,) else arguments
        return [*map(_known_fields, value, kinds), *value[len(kinds) :]]
    if hasattr(hint, "_fields"):
        return [
            _known_fields(item, of_field) for item, of_field in zip(value, _field_types(hint), strict=False)
        ]
    return value


@lru_cache
def _field_types(record: Any) -> tuple[Any, ...]:
    hints = get_type_hints(record, include_extras=True)
    return tuple([hints[name] for name in record._fields])


class _RawClaim(NamedTuple):
    """A ``Claim`` whose ``quorum`` is still encoded."""

    incarnation: Incarnation
    quorum: Raw


def _with_claim_cache(
    decode_shallow: Callable[[bytes], tuple[Any, ...]], decode_full: Callable[[bytes], tuple[Any, ...]]
) -> Callable[[bytes], tuple[Any, ...]]:
    """Return a ``Hello`` decoder that memoizes the decoding of ``claim.quorum``.

    After a lighthouse restart, all replicas send the same quorum. With 5,000 replicas, each copy is 110 KB,
    and decoding them all would take half a minute, long enough for the replicas to time out.
    """

    def fields_of(frame: bytes) -> tuple[Any, ...]:
        try:
            fields = decode_shallow(frame)
            claim = fields[_CLAIM_INDEX]
            if claim is None:
                return fields
            known = Claim(claim.incarnation, _decode_quorum_cached(bytes(claim.quorum)))
            return (*fields[:_CLAIM_INDEX], known, *fields[_CLAIM_INDEX + 1 :])
        except Exception:  # noqa: BLE001 - decode again in full to get a descriptive error
            return decode_full(frame)

    return fields_of


def _last_field(kind: Any) -> str | None:
    return next(reversed(kind._fields), None)


def _frame_type(kind: Any, **type_overrides: Any) -> Any:
    """Return the type of a whole frame: the version and the kind, followed by the message's fields."""
    hints = get_type_hints(kind, include_extras=True) | type_overrides
    fields = [("frame_version", int), ("frame_kind", int), *((name, hints[name]) for name in kind._fields)]
    frame: Any = NamedTuple("frame", fields)  # type: ignore[misc]  # the fields are dynamic
    frame._field_defaults.update(kind._field_defaults)
    return frame


def _describe_error(problem: str, kind: Any) -> str:
    """Make a msgspec error readable by replacing a path such as ``$[5][2]`` with ``Hello.process[2]``."""
    what, _, path = problem.partition(" - at `$[")
    index, _, inside = path.rstrip("`").partition("]")
    names = {str(at): name for at, name in enumerate(kind._fields, 2)}
    field = f".{names[index]}{inside}" if index in names else ""  # newer fields have no known name
    return f"{kind.__name__}{field}: {what}"


# The lighthouse's protocol. A peer is assumed to have the oldest level until it announces another.
WIRE: Codec[Message] = Codec(PROTOCOL_VERSION, KINDS, peer_level=0)
encode = WIRE.encode
decode = WIRE.decode
try_decode = WIRE.try_decode
