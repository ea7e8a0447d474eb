"""Shares the files of frozen parameters between the checkpoints on a file system, through hard links.

A chunk is unchanged if it has the same entry in ``Part.content_ids`` as in the previous checkpoint, and its
file has not been modified since. Any other chunk is compared with the file byte for byte, as all are in the
first checkpoint after a restart.

A rank and its launcher may stage one part concurrently, and group its chunks differently. A file is therefore
named after its chunks, so that files with equal names have equal contents.

A *part* is what one rank saves, and a *chunk* is one tensor or shard in it. A frozen chunk keeps its random
*content ID* while the worker can prove that it is unchanged.
"""

from __future__ import annotations

import hashlib
import os
import stat
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, suppress
from itertools import takewhile
from pathlib import Path
from typing import BinaryIO, NamedTuple, cast

from msgspec.structs import replace

from procguard.snapshots.dcp_files import data_file, write_tensor
from procguard.snapshots.format import Chunk, Part
from procguard.system.files import opened

SHARED_BYTES_MIN = 1 << 20
"""Less frozen data than this stays in the rank's main file."""


class Previous(NamedTuple):
    """A rank's part of the newest checkpoint, and the file that it was read from."""

    part: Part
    index_file: Path


class SharedFiles:
    """Stages the frozen chunks of one part in the directory ``staged``.

    Args:
        new_file: atomically creates a file in ``staged``.

    Attributes:
        stored: the chunks as they were staged, by their start and length in the snapshot.
        non_finite: the keys of the chunks that were not read, and are known to hold NaN or an infinity.
    """

    def __init__(
        self,
        part: Part,
        read: Callable[[Chunk], Iterable[bytes | memoryview]],
        staged: Path,
        new_file: Callable[[str], AbstractContextManager[BinaryIO]],
    ) -> None:
        self._rank = part.rank
        self._read = read
        self._staged = staged
        self._new_file = new_file
        self._pending = _distinct(chunk for chunk in part.chunks if chunk.is_frozen and not chunk.is_spare)
        self.stored: dict[tuple[int, int], Chunk] = {}
        self.non_finite: set[str] = set()
        self._content_ids = part.content_ids

    def stage(self, read_previous: Callable[[], Previous | None]) -> None:
        if sum(chunk.length for chunk in self._pending.values()) < SHARED_BYTES_MIN:
            return
        if (previous := read_previous()) is not None:
            unchanged = {key for key, _ in self._content_ids.items() & previous.part.content_ids.items()}
            self.non_finite = unchanged.intersection(previous.part.non_finite, self._pending)
            for number, chunks in _files_in(previous.part).items():
                path = previous.index_file.with_name(data_file(self._rank, number))
                is_untouched = _is_untouched(path, chunks, previous.index_file)
                self._reuse(path, chunks, unchanged if is_untouched else set())
        self._write([*self._pending.values()])

    def _reuse(self, path: Path, earlier: Sequence[Chunk], unchanged: set[str]) -> None:
        """Link a file. If that is impossible, give its unchanged chunks a file that can be linked later."""
        equal: list[tuple[Chunk, Chunk]] = []
        with suppress(OSError), opened(path, os.O_RDONLY) as descriptor:
            status = os.fstat(descriptor)
            if not stat.S_ISREG(status.st_mode):
                return
            if hasattr(os, "posix_fadvise"):  # compare with the disk, not with the page cache
                os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
            position = 0
            for old in earlier:
                chunk = self._pending.get(old.key)
                if chunk and chunk.key in unchanged:
                    equal.append((chunk, old))
                elif chunk and (found := self._find(chunk, descriptor, position)):
                    equal.append((chunk, found))
                _, archive_bytes = old.record
                position += archive_bytes
            if len(equal) == len(earlier):
                number = _number_of(earlier)
                link = self._staged / data_file(self._rank, number)
                os.link(path, link)
                # The path may have been replaced since the comparison.
                if os.path.samestat(status, link.stat()):
                    for chunk, found in equal:
                        self._record(chunk, replace(found, file=number))
                    return
        self._write([chunk for chunk, _ in equal])

    def _find(self, chunk: Chunk, descriptor: int, position: int) -> Chunk | None:
        """Return the chunk with its location, if the file has its archive at ``position``."""
        file = _Comparison(descriptor, position)
        pieces = takewhile(lambda _: file.is_equal, self._read(chunk))
        location = write_tensor(cast(BinaryIO, file), chunk, pieces)
        return replace(chunk, **location._asdict()) if file.is_equal else None

    def _write(self, chunks: Sequence[Chunk]) -> None:
        if chunks:
            number = _number_of(chunks)
            with self._new_file(data_file(self._rank, number)) as file:
                for chunk in chunks:
                    location = write_tensor(file, chunk, self._read(chunk))
                    self._record(chunk, replace(chunk, file=number, **location._asdict()))

    def _record(self, chunk: Chunk, stored: Chunk) -> None:
        self.stored[chunk.start, chunk.length] = stored
        del self._pending[chunk.key]


class _Comparison:
    """A file that compares what is written to it with an existing file."""

    def __init__(self, descriptor: int, position: int) -> None:
        self._descriptor = descriptor
        self._position = position
        self.is_equal = True

    def tell(self) -> int:
        return self._position

    def write(self, data: bytes | memoryview) -> int:
        self.is_equal = self.is_equal and os.pread(self._descriptor, len(data), self._position) == bytes(data)
        self._position += len(data)
        return len(data)


def _distinct(chunks: Iterable[Chunk]) -> dict[str, Chunk]:
    """Return the chunks by key and in their order, with only the first of any tied weights."""
    first: dict[tuple[int, int], Chunk] = {}
    for chunk in chunks:
        first.setdefault((chunk.file, chunk.start), chunk)
    return {chunk.key: chunk for chunk in first.values()}


def _files_in(part: Part) -> dict[int, list[Chunk]]:
    """Return the chunks of each shared file."""
    files: dict[int, list[Chunk]] = {}
    for chunk in _distinct(chunk for chunk in part.chunks if chunk.file).values():
        files.setdefault(chunk.file, []).append(chunk)
    return files


def _is_untouched(path: Path, chunks: Sequence[Chunk], index: Path) -> bool:
    """Return whether a file has the size of its chunks, and is not newer than the index that lists them."""
    with suppress(OSError):
        status = path.stat()
        has_size = status.st_size == sum(chunk.record[1] for chunk in chunks)
        return has_size and status.st_mtime_ns <= index.stat().st_mtime_ns
    return False


def _number_of(chunks: Sequence[Chunk]) -> int:
    """Return the number of the file for these chunks. It is never 0, which is the rank's main file."""
    keys = ascii([chunk.key for chunk in chunks]).encode()
    return 1 + int.from_bytes(hashlib.sha256(keys).digest()[:6], "big")
