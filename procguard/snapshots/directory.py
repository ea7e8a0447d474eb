"""Manages a checkpoint directory: staging, atomic publication, verification and retention.

A checkpoint has one *part* per rank: a data file of *chunks* (tensor slices), and an index file that lists
them. Each part is written to a staging directory, by its rank or by that rank's launcher. The writer that
finds all parts there publishes the checkpoint by renaming the directory, so writers never communicate.
"""

from __future__ import annotations

import io
import os
import re
import shutil
import stat
import time
import zlib
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Annotated, Any, BinaryIO
from uuid import uuid4

import msgspec
from msgspec.structs import replace

from procguard.errors import CheckpointError, UsageError
from procguard.snapshots import dcp_files
from procguard.snapshots.format import FORMAT, Chunk, Damaged, Part, missing_tensor
from procguard.system.files import opened

MANIFEST = "manifest.json"
MANIFEST_BYTES_MAX = 16 << 20
"""The manifest has about 20 bytes per rank."""
STAGING = ".procguard-staging"
ABANDONED_AFTER_S = 3600.0
SYNC_BYTES = 256 << 20
"""Call ``fsync`` after this many bytes, so that a slow disk makes steady progress instead of looking hung."""
_PIECE_BYTES = 1 << 20
_PUBLISHED = re.compile(r"step-(\d{9,})\.dcp")
_INDEX = re.compile(r"procguard-(\d+)\.json")
_STAGED = re.compile(r"(\d+)-(.*)")

ReadChunk = Callable[[Chunk], Iterable[bytes | memoryview]]
"""Yields a chunk's bytes. It may raise at any point, even after the last byte, to abort the write."""


class _Versioned(msgspec.Struct):
    format: int


class _Manifest(_Versioned):
    step: int
    time: float
    parts: Annotated[dict[int, int], msgspec.Meta(min_length=1)]
    """The CRC-32 of each rank's index file."""


class _ManifestEnvelope(msgspec.Struct):
    """Wraps the manifest with its checksum.

    Never change this format: older releases rely on it to tell a newer manifest from a corrupt one.
    """

    crc32: int
    checkpoint: msgspec.Raw


class CheckpointDirectory:
    """The checkpoints of one job. Methods raise ``OSError`` if the file system fails."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._staging = path / STAGING

    def dir_of(self, step: int) -> Path:
        return self.path / f"step-{step:09d}.dcp"

    def steps(self) -> list[int]:
        """Return the published steps, newest first."""
        matches = map(_PUBLISHED.fullmatch, _names(self.path))
        return sorted((int(match[1]) for match in matches if match), reverse=True)

    def has_step_or_later(self, step: int) -> bool:
        return max(self.steps(), default=-1) >= step

    def read(self, step: int) -> tuple[list[Part], float]:
        """Return the verified parts of a checkpoint, and the Unix time at which it was published.

        Raises:
            Damaged: the manifest or an index is missing, malformed or has changed.
            UsageError: a later release wrote the checkpoint in a format that this one does not know.
        """
        place = self.dir_of(step)
        try:
            sealed = msgspec.json.decode(_read_manifest(place / MANIFEST), type=_ManifestEnvelope)
            _verify(MANIFEST, [bytes(sealed.checkpoint)], sealed.crc32)
            if (version := msgspec.json.decode(sealed.checkpoint, type=_Versioned).format) != FORMAT:
                raise UsageError(
                    f"{place} has checkpoint format {version}, but this release reads format {FORMAT}; "
                    "upgrade ProcGuard"
                )
            manifest = msgspec.json.decode(sealed.checkpoint, type=_Manifest)
            parts = []
            for rank, crc32 in sorted(manifest.parts.items()):
                content = _read_index(place / _index_file(rank), crc32)
                parts.append(msgspec.json.decode(content, type=Part))
        except (FileNotFoundError, msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise Damaged(str(error)) from None
        return parts, manifest.time

    def mark_damaged(self, step: int) -> None:
        """Rename a damaged checkpoint, so that it no longer counts as published and can be rewritten."""
        place = self.dir_of(step)
        with suppress(FileNotFoundError):  # another replica has already renamed it
            place.rename(place.with_name(f"{place.name}.damaged-{uuid4().hex[:8]}"))

    def stage(self, part: Part, read: ReadChunk) -> None:
        """Durably write one part to the staging directory.

        Skip chunks that another node is assigned to write.
        """
        staged = self._staged(part)
        if (staged / _index_file(part.rank)).exists():
            return
        staged.mkdir(parents=True, exist_ok=True)
        chunks, written = [], dict[tuple[int, int], dcp_files.ChunkLocation]()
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

        Returns whether a checkpoint of this step or a later one now exists.

        Args:
            keep: the number of checkpoints to retain.
            ranks: the ranks whose parts must be staged. Default: all ranks.
        """
        staged, ranks = self._staged(part), ranks or range(part.ranks)
        if self.has_step_or_later(part.step) or not {*map(_index_file, ranks)} <= {*_names(staged)}:
            return self.has_step_or_later(part.step)
        indexes = {rank: (staged / _index_file(rank)).read_bytes() for rank in sorted(ranks)}
        parts = [msgspec.json.decode(content, type=Part) for content in indexes.values()]
        if key := missing_tensor(parts):
            raise CheckpointError(f"the ranks hold only part of {key!r}; give all ranks the same state keys")
        with self._new_file(staged / dcp_files.NON_TENSOR_FILE) as file:
            metadata = dcp_files.write_values(file, parts)
        with self._new_file(staged / dcp_files.METADATA) as file:
            file.write(metadata)
        checksums = {rank: zlib.crc32(content) for rank, content in indexes.items()}
        manifest = msgspec.json.encode(_Manifest(FORMAT, part.step, time.time(), checksums))
        with self._new_file(staged / MANIFEST) as file:
            file.write(msgspec.json.encode(_ManifestEnvelope(zlib.crc32(manifest), msgspec.Raw(manifest))))
        _sync(staged)
        staged.rename(self.dir_of(part.step))
        _sync(self.path)
        self._prune(keep)
        return True

    def write(self, part: Part, read: ReadChunk, keep: int, ranks: Collection[int] | None = None) -> bool:
        """Call ``stage`` and ``publish``, unless this step or a later one is already published."""
        try:
            if not self.has_step_or_later(part.step):
                self.stage(part, read)
            return self.publish(part, keep, ranks)
        except OSError:
            # Another writer may have published this step and deleted the staging directory.
            if self.has_step_or_later(part.step):
                return True
            raise

    def staging_mtimes(self, step: int | None = None) -> list[tuple[str, int]]:
        """Return the names and mtimes of the staging files of one step, or of all steps.

        A change shows that a writer is active.
        """
        found = []
        for name in sorted(_names(self._staging)):
            if _STAGED.fullmatch(name) and (step is None or name.startswith(f"{step}-")):
                with suppress(FileNotFoundError):
                    found.append((name, (self._staging / name).stat().st_mtime_ns))
        return found

    def staged_ranks(self, step: int, snapshot: str) -> set[int]:
        """Return the ranks whose parts of a snapshot are completely staged."""
        matches = map(_INDEX.fullmatch, _names(self._staging / f"{step}-{snapshot}"))
        return {int(match[1]) for match in matches if match}

    def remove_staged(self, before_step: int, prefix: str = "") -> None:
        """Delete leftover staging files of steps before ``before_step``.

        Each file's name contains the ID of the snapshot that was being written. If the ID starts with
        ``prefix``, the file is deleted immediately. Any other file is deleted once it has been unchanged for
        ``ABANDONED_AFTER_S``.
        """
        for name in _names(self._staging):
            if (match := _STAGED.fullmatch(name)) and int(match[1]) < before_step:
                path = self._staging / name
                with suppress(OSError):  # another writer may be deleting the same files
                    if match[2].startswith(prefix) or time.time() - path.stat().st_mtime > ABANDONED_AFTER_S:
                        shutil.rmtree(path) if path.is_dir() else path.unlink()

    def _prune(self, keep: int) -> None:
        steps = self.steps()
        for step in steps[keep:]:
            # Rename before deleting, so that readers never see a half-deleted checkpoint.
            with suppress(FileNotFoundError):
                self.dir_of(step).rename(self._staging / f"{step}-expired-{uuid4().hex}")
        self.remove_staged(steps[0] + 1)

    def _staged(self, part: Part) -> Path:
        return self._staging / f"{part.step}-{part.snapshot}"

    @contextmanager
    def _new_file(self, path: Path) -> Iterator[BinaryIO]:
        """Create a file atomically, because a rank and its launcher may write the same file concurrently."""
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


@contextmanager
def _regular_file(path: Path) -> Iterator[BinaryIO]:
    """Open a file of a checkpoint. A pipe or a device in its place could be read indefinitely."""
    with opened(path, os.O_RDONLY) as descriptor:
        if not stat.S_ISREG(os.fstat(descriptor).st_mode):
            raise Damaged(f"{path.name} is not a regular file")
        with open(descriptor, "rb", closefd=False) as file:
            yield file


def _read_manifest(path: Path) -> bytes:
    with _regular_file(path) as file:
        content = file.read(MANIFEST_BYTES_MAX + 1)
    if len(content) > MANIFEST_BYTES_MAX:
        raise Damaged(f"{path.name} is larger than {MANIFEST_BYTES_MAX >> 20} MiB")
    return content


def _read_index(path: Path, crc32: int) -> bytes:
    """An index holds the user's values and has no size limit, so verify it before loading it into memory."""
    with _regular_file(path) as file:
        _verify(path.name, iter(partial(file.read, _PIECE_BYTES), b""), crc32)
        file.seek(0)
        return file.read()


def _verify(name: str, pieces: Iterable[bytes], crc32: int) -> None:
    found = 0
    for piece in pieces:
        found = zlib.crc32(piece, found)
    if found != crc32:
        raise Damaged(f"{name} does not match its checksum")


def _sync(directory: Path) -> None:
    with opened(str(directory), os.O_RDONLY | os.O_DIRECTORY) as descriptor:
        os.fsync(descriptor)
