"""Describes and verifies stored checkpoints, without PyTorch and without changing them.

``procguard checkpoints`` uses it. A checkpoint has one *part* per rank, which lists *chunks* (tensor slices).
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from typing import NamedTuple

from procguard.errors import ProcGuardError
from procguard.snapshots import dcp_files
from procguard.snapshots.directory import CheckpointDirectory
from procguard.snapshots.finished import has_finished
from procguard.snapshots.format import Chunk, Damaged, missing_tensor
from procguard.snapshots.layouts import MANIFEST
from procguard.snapshots.storage.interface import ReadInto
from procguard.snapshots.storage.locations import Location, absolute, locate

PIECE_BYTES = 4 << 20
OPEN_FILES_MAX = 64

OnProgress = Callable[[int, int], None]
"""Takes the number of bytes that are done, and their total."""


class Summary(NamedTuple):
    step: int
    path: str
    """The directory to pass to ``dcp.load``."""
    time: float | None
    """The Unix time of publication."""
    bytes: int | None
    """Includes files that other checkpoints share."""
    finished: bool | None
    """Whether the job ended normally with this checkpoint. None if its release did not record that."""
    error: str | None
    non_finite: bool = False
    """Whether a parameter or buffer of the model holds NaN or an infinity."""
    lacks_dcp_metadata: bool = False
    """Whether ``dcp.load`` needs ``procguard checkpoints complete`` first."""
    milestone: bool = False
    """Whether ``keep_every`` keeps it permanently."""


class _OneCheckpoint(CheckpointDirectory):
    """Presents the directory of a single checkpoint, such as a renamed copy, as a job's directory."""

    def __init__(self, location: Location) -> None:
        parent, _, self._place = absolute(str(location)).rpartition("/")
        super().__init__(locate(parent or "/"))

    def dir_of(self, step: int) -> Location:
        return self.path / self._place

    def place_of(self, step: int) -> str:
        return self._place

    def steps(self) -> list[int]:
        return [self._manifest(self._place).step]


def checkpoints_at(location: Location) -> CheckpointDirectory:
    """Open a job's ``checkpoint_dir``, or the directory of one checkpoint."""
    directory = CheckpointDirectory(location)
    names = directory.storage.names()
    is_one = dcp_files.NON_TENSOR_FILE in names or (MANIFEST in names and not directory.steps())
    return _OneCheckpoint(location) if is_one else directory


def summarize(directory: CheckpointDirectory, step: int) -> Summary:
    """Describe a checkpoint. Only its manifest is verified."""
    try:
        place = directory.place_of(step)
        time = directory.published_at(step)
        size = sum(entry.size for entry in directory.storage.entries(place))
        finished = has_finished(directory, step) or (False if directory.can_record_end(step) else None)
        merits = directory.merits(step)
        return Summary(
            step,
            str(directory.path / place),
            time,
            size,
            finished,
            None,
            bool(merits.non_finite),
            directory.lacks_dcp_files(step),
            merits.is_milestone,
        )
    except (ProcGuardError, OSError) as error:
        return Summary(step, str(directory.dir_of(step)), None, None, False, str(error))


class StoredCheckpoint:
    """A checkpoint that is open for reading until ``close``. Raises ``Damaged`` and ``OSError``."""

    def __init__(self, directory: CheckpointDirectory, step: int) -> None:
        self._directory = directory
        self.step = step
        self._place = directory.place_of(step)
        self.parts, _ = directory.read(step)
        self._files: dict[str, ReadInto] = {}
        self._stack = ExitStack()
        self._buffer = memoryview(bytearray(PIECE_BYTES))
        self._verified: set[tuple[int, Chunk]] = set()

    def hold_files(self, chunks: Iterable[tuple[int, Chunk]]) -> None:
        """Open these chunks' files now. On a file system, they stay readable if the job deletes them."""
        names = {dcp_files.data_file(rank, chunk.file) for rank, chunk in chunks}
        for name in sorted(names)[:OPEN_FILES_MAX]:
            self._open(name)

    def read(self, rank: int, chunk: Chunk) -> Iterator[memoryview]:
        """Yield a chunk's bytes, each piece valid until the next, and then verify their checksum."""
        name = dcp_files.data_file(rank, chunk.file)
        crc32 = 0
        for piece in self._pieces(name, chunk.start, chunk.start + chunk.length):
            crc32 = zlib.crc32(piece, crc32)
            yield piece
        if crc32 != chunk.crc32:
            raise Damaged(f"{chunk.key!r} in {name} does not match its checksum")

    def read_range(self, rank: int, chunk: Chunk, start: int, end: int) -> Iterator[memoryview]:
        """Yield some of a chunk's bytes. The first call for a chunk verifies all of it."""
        if end - start == chunk.length:
            return self.read(rank, chunk)
        if (rank, chunk) not in self._verified:
            for _ in self.read(rank, chunk):
                pass
            self._verified.add((rank, chunk))
        return self._pieces(dcp_files.data_file(rank, chunk.file), chunk.start + start, chunk.start + end)

    def _pieces(self, name: str, position: int, end: int) -> Iterator[memoryview]:
        read_into = self._open(name)
        while position < end:
            if not (count := read_into(self._buffer[: end - position], position)):
                raise Damaged(f"{name} is truncated")
            position += count
            yield self._buffer[:count]

    def verify(self, on_progress: OnProgress) -> None:
        """Check all checksums, and that the files that only ``dcp.load`` reads are present or deferred."""
        if key := missing_tensor(self.parts):
            raise Damaged(f"part of {key!r} is missing")
        sizes = {entry.name: entry.size for entry in self._directory.storage.entries(self._place)}
        chunks = {(part.rank, chunk.file, chunk.start): chunk for part in self.parts for chunk in part.chunks}
        is_deferred = self._directory.lacks_dcp_files(self.step)
        # The minimum size of each file. A chunk's ``record`` is the offset and the length of its archive.
        needed = {} if is_deferred else {dcp_files.METADATA: 1, dcp_files.NON_TENSOR_FILE: 1}
        for (rank, number, _), chunk in chunks.items():
            name = dcp_files.data_file(rank, number)
            needed[name] = max(needed.get(name, 0), sum(chunk.record))
        for name, size in needed.items():
            if sizes.get(name, 0) < size:
                raise Damaged(f"{name} is {'truncated' if name in sizes else 'missing'}")
        if not is_deferred:
            self._directory.verify_dcp_files(self._place)
        done = 0
        total = sum(chunk.length for chunk in chunks.values())
        for rank, number, start in sorted(chunks):
            for piece in self.read(rank, chunks[rank, number, start]):
                done += len(piece)
                on_progress(done, total)

    def close(self) -> None:
        self._files.clear()
        self._stack.close()

    def _open(self, name: str) -> ReadInto:
        if name not in self._files:
            if len(self._files) >= OPEN_FILES_MAX:
                self.close()
            self._files[name] = self._stack.enter_context(self._directory.open(self._place, name))
        return self._files[name]
