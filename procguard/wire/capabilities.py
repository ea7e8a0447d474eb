"""Capability negotiation: a peer is never sent an enum value that its release cannot decode.

Peers announce a capability level in ``Hello``, ``Welcome``, and ``SnapshotRequest``. A peer that announces
none has level 0. If an enum value needs a higher level than the receiver has, the codec sends a fallback.

To add an enum value, list it in ``ADDED_VALUES`` and raise ``messages.CAPABILITY_LEVEL`` (once per release).
"""

from __future__ import annotations

from enum import IntEnum
from typing import Any, NamedTuple


class AddedValue(NamedTuple):
    """An enum value that peers below ``level`` receive as ``fallback``."""

    value: IntEnum
    level: int
    fallback: IntEnum


ADDED_VALUES: list[AddedValue] = []


def downgrade(value: Any, level: int) -> Any:
    """Return a message or field with only the enum values that a peer of ``level`` can decode."""
    if isinstance(value, tuple):
        return tuple.__new__(type(value), [downgrade(item, level) for item in value])
    for added in ADDED_VALUES:
        if added.value is value and added.level > level:
            return downgrade(added.fallback, level)
    return value
