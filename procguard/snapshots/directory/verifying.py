"""Verifies a checkpoint's files as they are read, and reports a missing or corrupt one as ``Damaged``.

Other I/O errors pass through unchanged, because they do not show that the checkpoint is at fault.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

import msgspec

from procguard.snapshots.format import (
    Damaged,
    Part,
)
from procguard.snapshots.storage.interface import ReadInto
from procguard.snapshots.storage.local import NotRegularFile
from procguard.system.decoding import resolved

_PIECE_BYTES = 1 << 20


@contextmanager
def as_damage() -> Iterator[None]:
    try:
        yield
    except (
        FileNotFoundError,
        NotRegularFile,
        msgspec.DecodeError,
        UnicodeDecodeError,
        RecursionError,
    ) as error:
        raise Damaged(str(error)) from None


def decode_index(index: bytes) -> Part:
    with as_damage():
        return msgspec.json.decode(index, type=resolved(Part))


def pieces_of(read: ReadInto) -> Iterator[bytes]:
    buffer = memoryview(bytearray(_PIECE_BYTES))
    offset = 0
    while count := read(buffer, offset):
        yield bytes(buffer[:count])
        offset += count


def verify_checksum(name: str, pieces: Iterable[bytes], crc32: int) -> None:
    found = 0
    for piece in pieces:
        found = zlib.crc32(piece, found)
    if found != crc32:
        raise Damaged(f"{name} does not match its checksum")
