"""The manifest: the file that lists a checkpoint's parts, and is written last."""

from __future__ import annotations

import zlib
from typing import Annotated

import msgspec

from procguard.errors import UsageError
from procguard.snapshots.directory.verifying import verify_checksum
from procguard.snapshots.format import (
    FORMAT,
    Damaged,
    Job,
)
from procguard.snapshots.layouts import MANIFEST
from procguard.system.decoding import resolved

MANIFEST_BYTES_MAX = 16 << 20
"""The manifest has about 20 bytes per rank."""


class _Versioned(msgspec.Struct):
    format: int


class Manifest(_Versioned):
    step: int
    time: float
    parts: Annotated[dict[int, int], msgspec.Meta(min_length=1)]
    """The CRC-32 of each rank's index file."""
    job: Job | None = None
    is_milestone: bool = False
    """Whether ``keep_every`` exempts this checkpoint from deletion."""
    non_finite: int = 0
    """How many of the model's tensors hold NaN or an infinity, which ``retention`` takes into account."""
    files: dict[str, int] = {}
    """The CRC-32 of the files that only ``dcp.load`` reads."""
    defers_dcp: bool = False
    """Whether it was published without those files. ``CheckpointDirectory.complete`` adds them."""
    number: int = 0
    """One more than that of the previous checkpoint, so deleted ones count too. 0 from earlier releases."""


class _ManifestEnvelope(msgspec.Struct):
    """Wraps the manifest with its checksum.

    Never change this format: older releases rely on it to tell a newer manifest from a corrupt one.
    """

    crc32: int
    checkpoint: msgspec.Raw


def encode_manifest(manifest: Manifest) -> bytes:
    content = msgspec.json.encode(manifest)
    return msgspec.json.encode(_ManifestEnvelope(zlib.crc32(content), msgspec.Raw(content)))


def decode_manifest(content: bytes, checkpoint_name: str) -> Manifest:
    """Verify and decode a manifest. Raises ``UsageError`` if a later release wrote it."""
    if len(content) > MANIFEST_BYTES_MAX:
        raise Damaged(f"{MANIFEST} is larger than {MANIFEST_BYTES_MAX >> 20} MiB")
    sealed = msgspec.json.decode(content, type=resolved(_ManifestEnvelope))
    verify_checksum(MANIFEST, [bytes(sealed.checkpoint)], sealed.crc32)
    version = msgspec.json.decode(sealed.checkpoint, type=resolved(_Versioned)).format
    if not 1 <= version <= FORMAT:
        raise UsageError(
            f"{checkpoint_name} has checkpoint format {version}, but this release reads formats "
            f"1 to {FORMAT}; upgrade ProcGuard"
        )
    return msgspec.json.decode(sealed.checkpoint, type=resolved(Manifest))
