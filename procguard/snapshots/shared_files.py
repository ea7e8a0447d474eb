"""Shares the files of frozen parameters between the checkpoints on a file system, through hard links.

Take a LoRA job. Its first checkpoint puts all of a rank's frozen *chunks* (tensors or shards) into one file,
as consecutive ``torch.save`` archives. The next checkpoint links that file if every chunk in it is unchanged.
Otherwise, it writes the unchanged chunks and the others to separate files, so that the third can link again.

A chunk keeps its random *content ID* while the worker can prove that it is unchanged. Without that proof, as
after a restart, or if the file has been modified, the chunk is compared with the file byte for byte.

When a job stops, the launcher writes the newest snapshot, which the rank may still be writing too. The two
may group the chunks differently. A file is therefore named after its chunks, so that files with equal names
have equal contents.
"""

from __future__ import annotations

import hashlib
import os
import stat
from collections.abc import Callable, Iterable, Iterator, Sequence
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
        # A spare chunk is a copy of one that another node writes.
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
            equal.extend(self._equal_chunks(descriptor, earlier, unchanged))
            number = _number_of(earlier)
            if len(equal) == len(earlier) and self._link(path, status, number):
                for chunk, stored in equal:
                    self._record(chunk, replace(stored, file=number))
                return
        # A chunk has changed, the file is unreadable, or the file system has no hard links.
        self._write([chunk for chunk, _ in equal])

    def _equal_chunks(
        self, descriptor: int, earlier: Sequence[Chunk], unchanged: set[str]
    ) -> Iterator[tuple[Chunk, Chunk]]:
        """Yield each pending chunk that the file already holds, and its description in that file."""
        position = 0
        for old in earlier:
            chunk = self._pending.get(old.key)
            if chunk and chunk.key in unchanged:
                yield chunk, old
            elif chunk and (stored := self._compare_with_file(chunk, descriptor, position)):
                yield chunk, stored
            position += _archive_bytes(old)

    def _link(self, path: Path, compared: os.stat_result, number: int) -> bool:
        """Link a file into the new checkpoint. Return False if it was replaced since the comparison."""
        link = self._staged / data_file(self._rank, number)
        os.link(path, link)
        return os.path.samestat(compared, link.stat())

    def _compare_with_file(self, chunk: Chunk, descriptor: int, position: int) -> Chunk | None:
        """Return the chunk with its location, if writing it at ``position`` would not change the file."""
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
        has_size = status.st_size == sum(map(_archive_bytes, chunks))
        return has_size and status.st_mtime_ns <= index.stat().st_mtime_ns
    return False


def _archive_bytes(chunk: Chunk) -> int:
    _, length = chunk.record
    return length


def _number_of(chunks: Sequence[Chunk]) -> int:
    """Return the number of the file for these chunks. It is never 0, which is the rank's main file."""
    keys = ascii([chunk.key for chunk in chunks]).encode()
    return 1 + int.from_bytes(hashlib.sha256(keys).digest()[:6], "big")
