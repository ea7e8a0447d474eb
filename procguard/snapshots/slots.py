"""Shared-memory buffers for snapshots (in-memory checkpoints) that survive a worker crash.

Each buffer, called a *slot*, is a memfd that both the worker and the snapshot server hold open. It
stores one rank's *part* of a snapshot: a header page, the tensor shards (*chunks*), and a JSON index.

To fill a slot, the worker clears the header, copies the data, and then writes a new header to *seal* the
slot. An unsealed slot counts as empty, so a crash during the copy cannot leave a corrupt snapshot.

A *mirror* is a copy of another node's snapshot, which survives the loss of that node. The header page also
holds a *fingerprint*: samples of the next step, with which a resume checks its repeat of that step.
"""

from __future__ import annotations

import os
import re
import struct
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from procguard.errors import CheckpointError
from procguard.snapshots.directory import CheckpointDirectory
from procguard.snapshots.fingerprint_format import fingerprint_file
from procguard.snapshots.format import Chunk, Job, Part, missing_tensor
from procguard.system.decoding import resolved
from procguard.system.kernel_calls import memfd_create, posix_fallocate

SLOTS_MAX = 3
SLOTS_PER_RANK = SLOTS_MAX + 1
"""A rank that mirrors its snapshots needs one more slot, to keep the snapshot that the mirrors hold."""
DATA_START = 4096
PIECE_BYTES = 4 << 20
GROWTH_BYTES = 64 << 20
RESUMES_MAX = 2
"""A snapshot is considered suspect once this many restarts from it have failed to complete a step.

Without replicas, the launcher overwrites the count with the decision of the recovery policy.
"""
_HEADER = struct.Struct("<QQ16s")
"""The start and length of the index, and an ID that changes whenever the slot is rewritten."""
_STEP = re.compile(rb',"step":([0-9]{1,18}),')
_STEP_WITHIN_BYTES = 512
"""An encoded ``Index`` begins with its snapshot's name and step."""
_RESUMES = struct.Struct("<Q")
_FINGERPRINT_START = _HEADER.size + _RESUMES.size
_LENGTH_BYTES = 2
FINGERPRINT_BYTES_MAX = DATA_START - _FINGERPRINT_START - _LENGTH_BYTES


class Overwritten(CheckpointError):
    """The worker reused a slot while it was being read."""


class Index(msgspec.Struct, frozen=True):
    """A slot's metadata, including the settings that the server needs to write it out as a checkpoint."""

    part: Part
    neighbors: tuple[int, ...]
    """The ranks on this node. If several of them have the same tensor, only one rank saves that tensor."""
    job: Job
    keep: int
    """The number of checkpoints to keep on disk."""
    original_chunks: tuple[Chunk, ...] = ()
    """In a mirror that omits replicated chunks, all chunks of the slot that it was copied from."""
    needs_every_rank: bool = False
    """Whether no rank may resume with another rank's RNG state, buffers and data position."""

    @property
    def original_part(self) -> Part:
        """The part as its own rank holds it. That differs from ``part`` only in a mirror."""
        return replace(self.part, chunks=self.original_chunks or self.part.chunks)


class Slot:
    """One snapshot buffer. Its rank fills it, or the snapshot server does if it holds a mirror."""

    def __init__(self, descriptor: int | None = None) -> None:
        self.descriptor = memfd_create("procguard-snapshot") if descriptor is None else descriptor

    def reserve(self, size: int, spare_bytes: Callable[[], int]) -> None:
        """Preallocate ``size`` bytes, because running out of memory during a copy would cause SIGBUS.

        Raises ``MemoryError`` if the allocation does not fit in the free memory that ``spare_bytes`` reports.
        """
        while (present := os.fstat(self.descriptor).st_size) < size:
            # Recheck free memory in every iteration, because other processes allocate concurrently.
            if size - present > (spare := spare_bytes()):
                raise MemoryError(f"it needs {size >> 20} MiB, and {max(0, spare) >> 20} MiB are spare")
            try:
                posix_fallocate(self.descriptor, present, min(GROWTH_BYTES, size - present))
            except OSError as error:
                raise MemoryError(str(error)) from None

    def clear(self) -> None:
        """Mark the slot as empty."""
        os.pwrite(self.descriptor, bytes(_FINGERPRINT_START + _LENGTH_BYTES), 0)

    def seal(self, index: Index, start: int) -> None:
        """Write the index at byte offset ``start``, after the chunks, and mark the slot as complete."""
        content = msgspec.json.encode(index)
        if os.pwrite(self.descriptor, content, start) != len(content):
            raise MemoryError("the index of the snapshot does not fit")
        os.pwrite(self.descriptor, _HEADER.pack(start, len(content), os.urandom(16)), 0)

    def read_sealed(self) -> SealedSlot | None:
        """Read the slot's metadata. Returns None if the slot is empty or being written."""
        header = self.header()
        if len(header) < _HEADER.size or not any(header):
            return None
        start, length, _ = _HEADER.unpack(header)
        content = os.pread(self.descriptor, length, start)
        if self.header() != header:
            return None
        return SealedSlot(self, header, msgspec.json.decode(content, type=resolved(Index)))

    def sealed_step(self) -> int | None:
        """Like ``read_sealed``, but returns only the step, at a cost that does not grow with the model."""
        header = self.header()
        if len(header) < _HEADER.size or not any(header):
            return None
        found = _STEP.search(os.pread(self.descriptor, _STEP_WITHIN_BYTES, _HEADER.unpack(header)[0]))
        return int(found[1]) if found and self.header() == header else None

    def header(self) -> bytes:
        return os.pread(self.descriptor, _HEADER.size, 0)

    @property
    def resumes(self) -> int:
        """The number of resumes from this slot since a step was last completed."""
        content = os.pread(self.descriptor, _RESUMES.size, _HEADER.size)
        return int.from_bytes(content, "little")

    @resumes.setter
    def resumes(self, count: int) -> None:
        os.pwrite(self.descriptor, _RESUMES.pack(count), _HEADER.size)

    @property
    def fingerprint(self) -> bytes:
        """The encoded fingerprint of the step after this snapshot. It is empty until that step begins."""
        stored = os.pread(self.descriptor, _LENGTH_BYTES + FINGERPRINT_BYTES_MAX, _FINGERPRINT_START)
        return stored[_LENGTH_BYTES:][: int.from_bytes(stored[:_LENGTH_BYTES], "little")]

    @fingerprint.setter
    def fingerprint(self, content: bytes) -> None:
        assert len(content) <= FINGERPRINT_BYTES_MAX
        os.pwrite(
            self.descriptor, len(content).to_bytes(_LENGTH_BYTES, "little") + content, _FINGERPRINT_START
        )

    def release(self) -> None:
        """Free the slot's memory. Mappings of the slot must not be used afterward."""
        os.ftruncate(self.descriptor, 0)

    def close(self) -> None:
        os.close(self.descriptor)


class SealedSlot(NamedTuple):
    """A read handle for a sealed slot. ``header`` is kept to detect concurrent overwrites."""

    slot: Slot
    header: bytes
    metadata: Index

    def read(self, chunk: Chunk) -> Iterator[bytes]:
        """Yield the bytes of a chunk. Raises ``Overwritten`` if the slot is reused meanwhile."""
        for done in range(0, chunk.length, PIECE_BYTES):
            piece = os.pread(self.slot.descriptor, min(PIECE_BYTES, chunk.length - done), chunk.start + done)
            if self.slot.header() != self.header:
                raise Overwritten(f"the snapshot of step {self.metadata.part.step} was replaced")
            yield piece


class NodeSnapshot(NamedTuple):
    """This node's parts of one snapshot."""

    name: str
    step: int
    by_rank: dict[int, SealedSlot]

    @property
    def parts(self) -> list[Part]:
        return [sealed.metadata.part for sealed in self.by_rank.values()]

    @property
    def metadata(self) -> Index:
        return next(iter(self.by_rank.values())).metadata

    @property
    def session(self) -> str:
        return session_of(self.name)

    @property
    def is_whole(self) -> bool:
        """Whether this node's parts make a checkpoint without any other node's."""
        index = self.metadata
        # *Symmetric* ranks all train the same model, unlike the stages of a pipeline.
        return index.part.is_symmetric and not index.needs_every_rank and not missing_tensor(self.parts)

    @property
    def is_suspect(self) -> bool:
        return any(sealed.slot.resumes >= RESUMES_MAX for sealed in self.by_rank.values())

    def write(self, directory: CheckpointDirectory, on_progress: Callable[[], None] = lambda: None) -> bool:
        """Write this node's parts of the checkpoint. Returns whether all nodes' parts are now on disk."""
        done = [
            directory.write(
                sealed.metadata.part,
                partial(_read_with_progress, sealed, on_progress),
                sealed.metadata.keep,
                on_progress=on_progress,
            )
            for sealed in self.by_rank.values()
        ]
        for rank, sealed in self.by_rank.items():
            with suppress(OSError):  # a resume works without it
                if fingerprint := sealed.slot.fingerprint:
                    directory.storage.put(fingerprint_file(rank), fingerprint)
        return any(done)

    def write_mirror(
        self,
        mirror: NodeSnapshot,
        directory: CheckpointDirectory,
        on_progress: Callable[[], None] = lambda: None,
    ) -> bool:
        """Like ``write``, but for another node's parts. This node has the chunks that ``mirror`` omits."""
        copies = {
            chunk.identity: (held, chunk)
            for held in (*self.by_rank.values(), *mirror.by_rank.values())
            for chunk in held.metadata.part.chunks
        }

        def read(chunk: Chunk) -> Iterator[bytes]:
            if chunk.identity not in copies:
                raise CheckpointError(f"neither the mirror nor this node has {chunk.key!r}")
            held, copy = copies[chunk.identity]
            return _read_with_progress(held, on_progress, copy)

        done = [
            directory.write(
                sealed.metadata.original_part, read, sealed.metadata.keep, on_progress=on_progress
            )
            for sealed in mirror.by_rank.values()
        ]
        return any(done)

    def write_alone(
        self, directory: CheckpointDirectory, on_progress: Callable[[], None] = lambda: None
    ) -> bool:
        """Write a full checkpoint from this node alone. Returns False if other nodes' shards are needed."""
        if not self.is_whole:
            return False
        # These parts also get the *spare* chunks that other nodes would write. So they need a name of their
        # own, to be staged apart from the regular parts.
        name = f"{self.name}-from-{min(self.by_rank)}"
        done = False
        for sealed in self.by_rank.values():
            chunks = tuple(replace(chunk, is_spare=False) for chunk in sealed.metadata.part.chunks)
            part = replace(sealed.metadata.part, snapshot=name, chunks=chunks)
            done = directory.write(
                part,
                partial(_read_with_progress, sealed, on_progress),
                sealed.metadata.keep,
                self.by_rank,
                on_progress,
            )
        return done


def session_of(snapshot: str) -> str:
    """Return the part of a snapshot's name that identifies one start of one replica's workers."""
    return snapshot.partition("-")[0]


def snapshots_in(slots: Iterable[Slot]) -> list[NodeSnapshot]:
    """Return the snapshots that all ranks of this node completed, newest first.

    Snapshots that are suspected of crashing the worker come last.
    """
    found: dict[tuple[str, int], dict[int, SealedSlot]] = {}
    for held in filter(None, (slot.read_sealed() for slot in slots)):
        part = held.metadata.part
        found.setdefault((part.snapshot, part.step), {})[part.rank] = held
    snapshots = [NodeSnapshot(name, step, held) for (name, step), held in found.items()]
    complete = [
        snapshot for snapshot in snapshots if snapshot.by_rank.keys() >= set(snapshot.metadata.neighbors)
    ]
    return sorted(complete, key=lambda snapshot: (snapshot.is_suspect, -snapshot.step))


def _read_with_progress(held: SealedSlot, on_progress: Callable[[], None], chunk: Chunk) -> Iterator[bytes]:
    for piece in held.read(chunk):
        on_progress()
        yield piece
