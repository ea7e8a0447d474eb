"""Stores a long list of flat dictionaries, such as a Trainer's ``log_history``, as MessagePack.

``object_values`` uses this shortcut, because it would otherwise convert each entry in Python for every
snapshot.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any

import msgspec
import numpy as np

from procguard.adapters.torch import internals
from procguard.adapters.torch.state.values import SCALARS, TYPE_KEY

TAG = "log"
ENTRIES_FROM = 64
BLOCK_ENTRIES = 512
"""A block stays in the CPU cache between its check and its encoding."""
_ARRAY_TAG = b"\xdd"
"""Begins a MessagePack array with a 32-bit length."""


def is_log(value: list[Any]) -> bool:
    return len(value) > ENTRIES_FROM and (_is_flat(value[:1]) or _is_flat(value[-1:]))


def pack(entries: list[Any], encode: Callable[[Any], Any]) -> dict[str, Any]:
    """Return the stored form of a log: an array of MessagePack blocks, and the other entries by index.

    ``encode`` converts the entries that MessagePack would not restore exactly.
    """
    blocks = list[bytes]()
    others = {}
    for start in range(0, len(entries), BLOCK_ENTRIES):
        block = entries[start : start + BLOCK_ENTRIES]
        if (packed := _packed(block)) is None:
            for index, entry in enumerate(block):
                if _packed([entry]) is None:
                    others[start + index] = encode(entry)
                    block[index] = {}
        blocks.append(packed or msgspec.msgpack.encode(block))
    content = bytearray().join([_ARRAY_TAG, len(blocks).to_bytes(4, "big"), *blocks])
    return {TYPE_KEY: TAG, "blocks": np.frombuffer(content, np.uint8), "others": others}


def unpack(saved: dict[str, Any]) -> list[Any]:
    """Return the entries. Those that ``encode`` has converted still have to be decoded."""
    entries = [entry for block in msgspec.msgpack.decode(saved["blocks"].tobytes()) for entry in block]
    for index, other in saved["others"].items():
        entries[index] = other
    return entries


def _packed(entries: list[Any]) -> bytes | None:
    with suppress(OverflowError, UnicodeError):  # an integer beyond 64 bits, or a lone surrogate
        if _is_flat(entries):
            return msgspec.msgpack.encode(entries)
    return None


def _is_flat(entries: list[Any]) -> bool:
    """Return whether all entries are dictionaries from strings to scalars."""
    if {*map(type, entries)} != {dict}:
        return False
    values = internals.referents(*entries)  # it includes the keys too, unless all of them are strings
    return len(values) == sum(map(len, entries)) and SCALARS.issuperset(map(type, values))
