"""Writes each rank's part of a checkpoint that is not yet published.

A *part* consists of data files with *chunks* (tensor slices), and an index that lists them. The index is
written last, so its presence shows that the part is complete. ``publishing`` then commits all parts together.

A *spare* chunk is a copy of one that another node writes. A chunk's ``start`` is first its offset in the
snapshot's memory, and in the written index its offset in the data file.

``_layout``, from ``snapshots.layouts``, hides where a file system or a bucket keeps staged files.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from procguard.errors import CheckpointError, UsageError
from procguard.snapshots import dcp_files, retention, summaries
from procguard.snapshots.directory.reading import DirectoryReader, index_file
from procguard.snapshots.format import (
    INDEX_BYTES_MAX,
    Chunk,
    Damaged,
    Part,
)
from procguard.snapshots.layouts import STAGED
from procguard.snapshots.shared_files import Previous, SharedFiles
from procguard.snapshots.storage.local import LocalStorage

_ARCHIVE_BYTES = 2048
"""An upper bound on what a ``torch.save`` archive adds to a chunk."""
_INDEX = re.compile(r"procguard-(\d+)\.json")
ReadChunk = Callable[[Chunk], Iterable[bytes | memoryview]]
"""Yields a chunk's bytes. It may raise at any point, even after the last byte, to abort the write."""


class StagingDirectory(DirectoryReader):
    """The operations of ``CheckpointDirectory`` on staged parts."""

    def stage(self, part: Part, read: ReadChunk) -> None:
        """Durably write one part to the staging directory.

        Skip chunks that another node is assigned to write.
        """
        if part.rank in self.staged_ranks(part.step, part.snapshot):
            return
        self._layout.begin(part.step, part.snapshot)

        # Other writers wait for this part only while they see that its write is active.
        def with_progress(chunk: Chunk) -> Iterator[bytes | memoryview]:
            for piece in read(chunk):
                self._layout.show_progress(part.step, part.snapshot)
                yield piece

        try:
            self._stage_files(part, with_progress)
        finally:
            self._layout.end_progress(part.step, part.snapshot)

    def _stage_files(self, part: Part, read: ReadChunk) -> None:
        new_file = partial(self._layout.new_file, part.step, part.snapshot)
        non_finite: set[str] = set()

        # Retention keeps the last checkpoint with finite weights, so look for NaN while writing.
        def scanned(chunk: Chunk) -> Iterable[bytes | memoryview]:
            if not chunk.key.startswith("model."):
                return read(chunk)
            return retention.scan(read(chunk), chunk.dtype, partial(non_finite.add, chunk.key))

        chunks = []
        stored = self._stage_shared(part, scanned, non_finite)
        size = sum(chunk.length + _ARCHIVE_BYTES for chunk in part.chunks if not chunk.is_spare)
        with new_file(dcp_files.data_file(part.rank), size) as file:
            for chunk in part.chunks:
                if not chunk.is_spare:
                    # Tied weights are written only once.
                    source = (chunk.start, chunk.length)
                    if source not in stored:
                        location = dcp_files.write_tensor(file, chunk, scanned(chunk))
                        stored[source] = replace(chunk, **location._asdict())
                    written = stored[source]
                    moved = replace(
                        chunk,
                        file=written.file,
                        start=written.start,
                        crc32=written.crc32,
                        record=written.record,
                    )
                    chunks.append(replace(moved, is_on_every_node=False))
        index = replace(part, chunks=tuple(chunks), non_finite=tuple(sorted(non_finite)))
        content = summaries.encode_index(index)
        if len(content) > INDEX_BYTES_MAX:
            raise CheckpointError(
                f"the state has over {INDEX_BYTES_MAX >> 30} GiB of plain values; keep large data in tensors"
            )
        with new_file(index_file(part.rank)) as file:
            file.write(content)

    def _stage_shared(
        self, part: Part, read: ReadChunk, non_finite: set[str]
    ) -> dict[tuple[int, int], Chunk]:
        """Put frozen parameters into files of their own, unless the storage has no hard links.

        The next checkpoint can then link those files instead of writing them. Returns the stored chunks by
        their start and length in the snapshot.
        """
        if not isinstance(self.storage, LocalStorage):
            return {}
        root = self.storage.path
        new_file = partial(self._layout.new_file, part.step, part.snapshot)
        files = SharedFiles(part, read, root / self._layout.staged(part.step, part.snapshot), new_file)
        files.stage(partial(self._previous, root, part.rank))
        non_finite.update(files.non_finite)
        return files.stored

    def _previous(self, root: Path, rank: int) -> Previous | None:
        """Return a rank's part of the newest checkpoint, if its index is intact."""
        with suppress(OSError, Damaged, UsageError):
            if (steps := self.steps()) and rank in (parts := self.parts(steps[0])).ranks:
                return Previous(parts.read(rank), root / self.place_of(steps[0]) / index_file(rank))
        return None

    def staging_versions(
        self, is_relevant: Callable[[str], bool] = lambda name: True, limit: int | None = None
    ) -> dict[str, str | None]:
        """Return the version of each staging file, which may be None for all but ``limit`` of them.

        A name starts with ``STEP-SNAPSHOT``. A change shows that a writer is active.
        """
        return self._layout.versions(lambda name: bool(STAGED.fullmatch(name)) and is_relevant(name), limit)

    def staged_ranks(self, step: int, snapshot: str) -> set[int]:
        """Return the ranks whose parts of a snapshot are completely staged."""
        matches = map(_INDEX.fullmatch, self.storage.names(self._layout.staged(step, snapshot)))
        return {int(match[1]) for match in matches if match}
