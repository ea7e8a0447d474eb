"""Reads the ``.wandb`` file of an offline run, which has the block format of LevelDB's log.

A restarted process writes a new file, whose rows would begin at 0 again. ``trackers.wandb`` continues the
numbering from the previous file's ``next_step``.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from contextlib import suppress
from importlib import import_module

BLOCK_BYTES = 32 << 10
FILE_HEADER_BYTES = 7
CHUNK_HEADER = struct.Struct("<4xHB")
WHOLE = 1
LAST = 4
"""The kinds of chunks that end a record."""


def next_step(path: str) -> int:
    """Return the ``_step`` after the file's last row, or 0 if it has no rows or does not exist."""
    record_type = import_module("wandb.proto.wandb_internal_pb2").Record
    step = 0
    for record in map(record_type.FromString, records_in(path)):
        if record.HasField("history"):
            step = max(step, record.history.step.num) + 1
    return step


def records_in(path: str) -> Iterator[bytes]:
    """Yield the complete records. After a kill, the file may end within one."""
    with suppress(FileNotFoundError), open(path, "rb") as file:
        offset = FILE_HEADER_BYTES
        record = b""
        while block := file.read(BLOCK_BYTES):
            while offset + CHUNK_HEADER.size <= len(block):
                length, kind = CHUNK_HEADER.unpack_from(block, offset)
                offset += CHUNK_HEADER.size + length
                if offset > len(block):
                    return
                record += block[offset - length : offset]
                if kind in (WHOLE, LAST):
                    yield record
                    record = b""
            offset = 0
