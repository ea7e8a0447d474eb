"""Capability negotiation, so that an older peer never receives an enum value that it cannot decode.

Each release has an integer *capability level*, which peers announce in ``Hello``, ``Welcome`` and
``SnapshotRequest``. A peer that announces none has level 0.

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
"""While this is empty, ``downgrade`` changes nothing."""


def downgrade(value: Any, level: int) -> Any:
    """Recursively replace the enum values that are too new for ``level`` with their fallbacks."""
    if isinstance(value, tuple):
        return tuple.__new__(type(value), [downgrade(item, level) for item in value])
    for added in ADDED_VALUES:
        if added.value is value and added.level > level:
            return downgrade(added.fallback, level)
    return value
