"""The field types, limits and IDs that all messages share."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Annotated, Any, NamedTuple, TypeVar

from msgspec import Meta

CAPABILITY_LEVEL = 0
"""Announced to peers, so that they send only enum values that this release can decode.

It must equal the highest level in ``capabilities.ADDED_VALUES``.
"""
DEFAULT_PORT = 29510
FRAME_BYTES_MAX = 1 << 20
"""The size limit for messages to the lighthouse. Its replies, such as a large quorum, may exceed this."""
ANSWER_BYTES_MAX = 1 << 26
DATA_BYTES_MAX = 1 << 16
NAMES_SHOWN_MAX = 6
"""Lists of replica names in status and error messages are truncated to this length."""
QUORUM_NUMBER_BITS = 21
EPOCH_MAX = (1 << (63 - QUORUM_NUMBER_BITS)) - 1
_UINT63_MAX = (1 << 63) - 1


UInt63 = Annotated[int, Meta(ge=0, le=_UINT63_MAX)]
Seconds = Annotated[float, Meta(ge=0, le=sys.float_info.max)]
"""Always finite: the upper bound rejects infinity, and the lower bound rejects NaN."""
Fraction = Annotated[float, Meta(ge=0, le=1)]
Token = Annotated[bytes, Meta(min_length=16, max_length=16)]
Name = Annotated[str, Meta(min_length=1, max_length=255)]
Text = Annotated[str, Meta(max_length=4096)]
Topic = Annotated[bytes, Meta(max_length=64)]
Opaque = Annotated[bytes, Meta(max_length=DATA_BYTES_MAX)]


TEXT_MAX = 4096


R = TypeVar("R", bound=tuple[Any, ...])


def optional_fields(*names: str) -> Callable[[type[R]], type[R]]:
    """Class decorator that names the trailing fields that older peers do not send.

    The decoder fills in their defaults. It requires all other fields, even those that have a default.
    Without ``names``, it therefore requires every field.
    """

    def declare(record: type[R]) -> type[R]:
        defaults = record._field_defaults  # type: ignore[attr-defined]
        for name in defaults.keys() - set(names):
            # msgspec reads ``_field_defaults``, but a ``NamedTuple`` constructor stores its defaults
            # separately. Deleting an entry therefore makes the field required only for decoding.
            del defaults[name]
        if "capability_level" in defaults:
            defaults["capability_level"] = 0  # a peer that sends no capability level has level 0
        return record

    return declare


def clipped(text: str, length_max: int = TEXT_MAX) -> str:
    """Truncate ``text`` and replace any characters that cannot be encoded as UTF-8."""
    return text[:length_max].encode(errors="replace").decode()


def capped(number: int) -> int:
    """Limit a number that is computed from a peer's ``UInt63`` values, so that receivers can decode it."""
    return min(number, _UINT63_MAX)


class Incarnation(NamedTuple):
    """Identifies one period of a replica's membership in a job.

    It increases each time the replica rejoins.
    """

    epoch: UInt63
    number: UInt63

    def __str__(self) -> str:
        return f"{self.epoch}.{self.number}"


class QuorumId(NamedTuple):
    """Changes when a quorum's members change or a commit fails. Never reused, even across restarts."""

    epoch: UInt63
    number: UInt63

    @property
    def packed(self) -> int:
        """The ID as an order-preserving int64, for libraries that need a single integer."""
        return self.epoch << QUORUM_NUMBER_BITS | self.number

    @classmethod
    def of_packed(cls, packed: int) -> QuorumId:
        """The inverse of ``packed``."""
        return cls(packed >> QUORUM_NUMBER_BITS, packed & ((1 << QUORUM_NUMBER_BITS) - 1))

    def __str__(self) -> str:
        return f"{self.epoch}.{self.number}"
