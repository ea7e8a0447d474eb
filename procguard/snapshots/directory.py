"""A checkpoint directory: staging, atomic publication, verification and retention.

Each rank's part of a checkpoint is first written to a staging directory, by the rank or by its launcher. The
writer that finds all parts there publishes the checkpoint by renaming that directory. Writers therefore need
no connection to each other.

A part consists of a data file with *chunks* (slices of tensors), and an index file that lists those chunks.
"""

from __future__ import annotations

import io
import os
import re
import shutil
import time
import zlib
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, BinaryIO
from uuid import uuid4

import msgspec
from msgspec.structs import replace

from procguard.errors import CheckpointError, UsageError
from procguard.snapshots import dcp_files
from procguard.snapshots.format import FORMAT, Chunk, Damaged, Part, missing_tensor
from procguard.system.files import opened

MANIFEST = "manifest.json"
STAGING = ".procguard-staging"
ABANDONED_AFTER_S = 3600.0
SYNC_BYTES = 256 << 20
"""Sync after this many bytes, so that a write to a slow disk shows regular progress."""
_PUBLISHED = re.compile(r"step-(\d{9,})\.dcp")
_STAGED = re.compile(r"(\d+)-(.*)")

ReadChunk = Callable[[Chunk], Iterable[bytes | memoryview]]
"""Yields the bytes of a chunk. An exception, even after the last piece, cancels the write."""


class _Manifest(msgspec.Struct):
    format: int
    step: int
    time: float
    parts: dict[int, int]
    """The CRC-32 of each rank's index file."""


class _Sealed(msgspec.Struct):
    """The manifest with its checksum.

    This outer format is the same in every release, so that a newer manifest is not mistaken for a corrupt
    one.
    """

    crc32: int
    checkpoint: msgspec.Raw


class CheckpointDirectory:
    """The checkpoints of one job. Methods raise ``OSError`` if the file system fails."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._staging = path / STAGING

    def place(self, step: int) -> Path:
        """Return the directory of a step's checkpoint."""
        return self.path / f"step-{step:09d}.dcp"

    def steps(self) -> list[int]:
        """Return the published steps, newest first."""
        matches = map(_PUBLISHED.fullmatch, _names(self.path))
        return sorted((int(match[1]) for match in matches if match), reverse=True)

    def has_reached(self, step: int) -> bool:
        """Return whether this step or a later one is published."""
        return max(self.steps(), default=-1) >= step

    def read(self, step: int) -> tuple[list[Part], float]:
        """Return the verified parts of a checkpoint, and the Unix time at which it was published.

        Raises:
            Damaged: an index is missing or has changed.
            UsageError: a later release wrote the checkpoint in a format that this one does not know.
        """
        place = self.place(step)
        try:
            sealed = msgspec.json.decode((place / MANIFEST).read_bytes(), type=_Sealed)
            _verify(MANIFEST, bytes(sealed.checkpoint), sealed.crc32)
            if (version := msgspec.json.decode(sealed.checkpoint)["format"]) != FORMAT:
                raise UsageError(
                    f"{place} has checkpoint format {version}, but this release reads format {FORMAT}; "
                    "upgrade ProcGuard"
                )
            manifest = msgspec.json.decode(sealed.checkpoint, type=_Manifest)
            parts = []
            for rank, crc32 in sorted(manifest.parts.items()):
                content = (place / _index_file(rank)).read_bytes()
                _verify(_index_file(rank), content, crc32)
                parts.append(msgspec.json.decode(content, type=Part))
        except (FileNotFoundError, msgspec.DecodeError, UnicodeDecodeError) as error:
            raise Damaged(str(error)) from None
        return parts, manifest.time

    def set_aside(self, step: int) -> None:
        """Rename a damaged checkpoint, so that its step can be saved again and retention ignores it."""
        place = self.place(step)
        with suppress(FileNotFoundError):  # another replica has already renamed it
            place.rename(place.with_name(f"{place.name}.damaged-{uuid4().hex[:8]}"))

    def stage(self, part: Part, read: ReadChunk) -> None:
        """Write and sync one part, except for chunks that another node writes.

        The part is not visible before ``publish``.
        """
        staged = self._staged(part)
        if (staged / _index_file(part.rank)).exists():
            return
        staged.mkdir(parents=True, exist_ok=True)
        chunks, written = [], dict[tuple[int, int], dcp_files.Stored]()
        with self._new_file(staged / dcp_files.data_file(part.rank)) as file:
            for chunk in part.chunks:
                if not chunk.is_spare:
                    # Tied weights are written only once.
                    if (source := (chunk.start, chunk.length)) not in written:
                        written[source] = dcp_files.write_tensor(file, chunk, read(chunk))
                    chunks.append(replace(chunk, **written[source]._asdict()))
        with self._new_file(staged / _index_file(part.rank)) as file:
            file.write(msgspec.json.encode(replace(part, chunks=tuple(chunks))))

    def publish(self, part: Part, keep: int, ranks: Collection[int] | None = None) -> bool:
        """Publish the checkpoint that ``part`` belongs to, if all its parts are staged.

        Returns whether this step or a later one is now published.

        Args:
            keep: the number of checkpoints to retain.
            ranks: the ranks whose parts must be staged. Default: all ranks.
        """
        staged, ranks = self._staged(part), ranks or range(part.ranks)
        if self.has_reached(part.step) or not {*map(_index_file, ranks)} <= {*_names(staged)}:
            return self.has_reached(part.step)
        indexes = {rank: (staged / _index_file(rank)).read_bytes() for rank in sorted(ranks)}
        parts = [msgspec.json.decode(content, type=Part) for content in indexes.values()]
        if key := missing_tensor(parts):
            raise CheckpointError(f"the ranks hold only part of {key!r}; give all ranks the same state keys")
        with self._new_file(staged / dcp_files.VALUES) as file:
            metadata = dcp_files.write_values(file, parts)
        with self._new_file(staged / dcp_files.METADATA) as file:
            file.write(metadata)
        checksums = {rank: zlib.crc32(content) for rank, content in indexes.items()}
        manifest = msgspec.json.encode(_Manifest(FORMAT, part.step, time.time(), checksums))
        with self._new_file(staged / MANIFEST) as file:
            file.write(msgspec.json.encode(_Sealed(zlib.crc32(manifest), msgspec.Raw(manifest))))
        _sync(staged)
        staged.rename(self.place(part.step))
        _sync(self.path)
        self._retain(keep)
        return True

    def write(self, part: Part, read: ReadChunk, keep: int, ranks: Collection[int] | None = None) -> bool:
        """Call ``stage`` and ``publish``, unless this step or a later one is already published."""
        try:
            if not self.has_reached(part.step):
                self.stage(part, read)
            return self.publish(part, keep, ranks)
        except OSError:
            if self.has_reached(part.step):  # another writer has published, and removed the staged files
                return True
            raise

    def activity(self, step: int) -> list[tuple[str, int]]:
        """Return a value that changes while any writer works on this step."""
        found = []
        for name in sorted(_names(self._staging)):
            if name.startswith(f"{step}-"):
                with suppress(FileNotFoundError):
                    found.append((name, (self._staging / name).stat().st_mtime_ns))
        return found

    def remove_staged(self, before_step: int, prefix: str = "") -> None:
        """Delete the unpublished files of steps before ``before_step``.

        A staged file or directory is named after its step and the ID of the state snapshot being written. It
        is deleted only if that ID starts with ``prefix``, or if it has not changed for ``ABANDONED_AFTER_S``.
        """
        for name in _names(self._staging):
            if (match := _STAGED.fullmatch(name)) and int(match[1]) < before_step:
                path = self._staging / name
                with suppress(OSError):  # another writer is deleting it too
                    if match[2].startswith(prefix) or time.time() - path.stat().st_mtime > ABANDONED_AFTER_S:
                        shutil.rmtree(path) if path.is_dir() else path.unlink()

    def _retain(self, keep: int) -> None:
        steps = self.steps()
        for step in steps[keep:]:
            with suppress(FileNotFoundError):  # move it first, so a half-deleted checkpoint is not visible
                self.place(step).rename(self._staging / f"{step}-expired-{uuid4().hex}")
        self.remove_staged(steps[0] + 1)

    def _staged(self, part: Part) -> Path:
        return self._staging / f"{part.step}-{part.snapshot}"

    @contextmanager
    def _new_file(self, path: Path) -> Iterator[BinaryIO]:
        """Create a file atomically, from a temporary file outside its directory.

        A rank and its launcher may write the same file concurrently.
        """
        temporary = self._staging / f"{path.parent.name}.{uuid4().hex}.tmp"
        try:
            with _SyncedFile(temporary) as file:
                yield file
                file.sync()
            temporary.replace(path)
        finally:
            temporary.unlink(missing_ok=True)


class _SyncedFile(io.BufferedWriter):
    def __init__(self, path: Path) -> None:
        super().__init__(io.FileIO(path, "x"))
        self._dirty = 0

    def write(self, data: Any) -> int:
        count = super().write(data)
        self._dirty += count
        if self._dirty >= SYNC_BYTES:
            self.sync()
        return count

    def sync(self) -> None:
        self.flush()
        os.fsync(self.fileno())
        self._dirty = 0


def _index_file(rank: int) -> str:
    return f"procguard-{rank}.json"


def _names(path: Path) -> list[str]:
    try:
        return os.listdir(path)
    except FileNotFoundError:
        return []


def _verify(name: str, content: bytes, crc32: int) -> None:
    if zlib.crc32(content) != crc32:
        raise Damaged(f"{name} does not match its checksum")


def _sync(directory: Path) -> None:
    with opened(str(directory), os.O_RDONLY | os.O_DIRECTORY) as descriptor:
        os.fsync(descriptor)
