"""How the fingerprint of a step is stored: a CRC-32, and then MessagePack.

A *fingerprint* holds samples of the step after a snapshot, with which a resume checks its repeat of that
step.
"""

from __future__ import annotations

import zlib

import msgspec

from procguard.snapshots.fingerprints import Fingerprint
from procguard.system.decoding import resolved


def fingerprint_file(rank: int) -> str:
    """Return the name of a rank's stored fingerprint in the checkpoint directory.

    This file is outside the checkpoint, which is often published before the next step ends.
    """
    return f".procguard-fingerprints/{rank}"


def encode(fingerprint: Fingerprint) -> bytes:
    content = msgspec.msgpack.encode(fingerprint)
    return zlib.crc32(content).to_bytes(4, "little") + content


def decode(stored: bytes, snapshot: str) -> Fingerprint | None:
    """Return the stored fingerprint, or None if it is empty, is damaged or follows another snapshot."""
    if stored[:4] != zlib.crc32(stored[4:]).to_bytes(4, "little"):
        return None
    try:
        fingerprint = msgspec.msgpack.decode(stored[4:], type=resolved(Fingerprint))
    except msgspec.DecodeError:
        return None
    return fingerprint if fingerprint.snapshot == snapshot else None
