"""Manages a checkpoint directory: staging, atomic publication, verification and retention.

A checkpoint has one *part* per rank: a data file of *chunks* (tensor slices), and an index file that lists
them. Each part is written to a staging directory, by its rank or by that rank's launcher. The writer that
finds all parts there publishes the checkpoint atomically (see ``layouts``), so writers never communicate.
"""

from __future__ import annotations

import logging
import math
import re
import sys
import time
import zlib
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import cache, partial
from pathlib import Path
from typing import Annotated, NamedTuple

import msgspec
from msgspec.structs import replace

from procguard.errors import CheckpointError, UsageError
from procguard.snapshots import dcp_files, retention, summaries
from procguard.snapshots.format import (
    FORMAT,
    INDEX_BYTES_MAX,
    Chunk,
    Damaged,
    Job,
    Part,
    missing_tensor,
)
from procguard.snapshots.layouts import MANIFEST, STAGED, CommitLayout, RenameLayout
from procguard.snapshots.outlier_runs import latest_run
from procguard.snapshots.shared_files import Previous, SharedFiles
from procguard.snapshots.storage.bucket import BucketStorage
from procguard.snapshots.storage.interface import ReadInto
from procguard.snapshots.storage.local import LocalStorage, NotRegularFile
from procguard.snapshots.storage.locations import Location, storage_at
from procguard.system.decoding import resolved
from procguard.system.threads import map_concurrently

MANIFEST_BYTES_MAX = 16 << 20
"""The manifest has about 20 bytes per rank."""
DCP_FILE_BYTES_MAX = 16 << 30
"""Far above the 1 GB that the metadata of a 70B model has with 1,024 ranks."""
DCP_CHECKSUMS = "dcp-checksums.json"
INLINE_ENTRIES_MAX = 250_000
INLINE_VALUES_MAX = 50_000
"""DCP's metadata delays a commit by a few seconds for this many entries of all ranks, or plain values of one.

A larger checkpoint is published without it.
"""
_CONCURRENT_READS = 32
"""Hides the latency of a bucket or a network file system, where a commit reads one summary per rank."""
_PIECE_BYTES = 1 << 20
_ARCHIVE_BYTES = 2048
"""An upper bound on what a ``torch.save`` archive adds to a chunk."""
_INDEX = re.compile(r"procguard-(\d+)\.json")

_log = logging.getLogger(__name__)

ReadChunk = Callable[[Chunk], Iterable[bytes | memoryview]]
"""Yields a chunk's bytes. It may raise at any point, even after the last byte, to abort the write."""


class _Versioned(msgspec.Struct):
    format: int


class _Manifest(_Versioned):
    step: int
    time: float
    parts: Annotated[dict[int, int], msgspec.Meta(min_length=1)]
    """The CRC-32 of each rank's index file."""
    job: Job | None = None
    is_milestone: bool = False
    non_finite: int = 0
    files: dict[str, int] = {}
    """The CRC-32 of the files that only ``dcp.load`` reads."""
    defers_dcp: bool = False
    """Whether the checkpoint was published without those files. See ``complete``."""
    number: int = 0
    """One more than that of the previous checkpoint, so deleted ones count too. 0 from earlier releases."""


class _NonFinite(msgspec.Struct):
    """Decodes one field of a ``Part``, which is much faster than all of them."""

    non_finite: tuple[str, ...] = ()


class Parts(NamedTuple):
    """The parts of a checkpoint or snapshot, which are read on demand."""

    ranks: list[int]
    read: Callable[[int], Part]


class _ManifestEnvelope(msgspec.Struct):
    """Wraps the manifest with its checksum.

    Never change this format: older releases rely on it to tell a newer manifest from a corrupt one.
    """

    crc32: int
    checkpoint: msgspec.Raw


class CheckpointDirectory:
    """The checkpoints of one job, on a file system or in a bucket. Methods raise ``OSError``.

    Attributes:
        job: the running job. If it is set, a checkpoint that was copied in does not count as a save.
    """

    def __init__(self, path: Location, job: Job | None = None) -> None:
        self.path = path
        self.job = job
        self.storage = storage_at(path)
        self._milestones: dict[int, retention.Merits] = {}
        self._reported_step = -1
        self._layout: RenameLayout | CommitLayout
        if isinstance(self.storage, BucketStorage):
            self._layout = CommitLayout(self.storage)
        else:
            assert isinstance(self.storage, LocalStorage)
            self._layout = RenameLayout(self.storage)

    def dir_of(self, step: int) -> Location:
        """Name a checkpoint, without I/O. In a bucket, this is the object that names its directory."""
        return self.path / self._layout.entry_of(step)

    def place_of(self, step: int) -> str:
        """Return the name in ``storage`` of the directory with a checkpoint's files. Raises ``Damaged``."""
        with _as_damage():
            return self._layout.place_of(step)

    @contextmanager
    def open(self, place: str, name: str) -> Iterator[ReadInto]:
        """Open a file in a result of ``place_of``. Opening and reading raise ``Damaged`` if it is missing."""

        def read_into(view: memoryview, offset: int) -> int:
            try:
                return read(view, offset)
            except FileNotFoundError:
                raise Damaged(f"{name} was deleted while it was read") from None

        with ExitStack() as stack:
            with _as_damage():
                read = stack.enter_context(self.storage.open(f"{place}/{name}"))
            yield read_into

    def steps(self) -> list[int]:
        """Return the published steps, newest first."""
        matches = map(self._layout.published.fullmatch, self.storage.names())
        return sorted((int(match[1]) for match in matches if match), reverse=True)

    def has_step_or_later(self, step: int) -> bool:
        return self.saved_step(step) is not None

    def saved_step(self, least: int) -> int | None:
        """Return the newest step that ``job`` has published, unless it is before ``least``."""
        return next((step for step in self.steps() if step >= least and self._is_own(step, least)), None)

    def _is_own(self, step: int, least: int) -> bool:
        if self.job is None:
            return True
        with suppress(Damaged, UsageError):
            manifest = self._manifest(self.place_of(step))
            # The replica would have resumed from a later step that had been there when it started.
            is_earlier_run = step > least and manifest.time < self.job.since
            return manifest.job is not None and manifest.job.is_same(self.job) and not is_earlier_run
        return False

    def merits(self, step: int) -> retention.Merits:
        """Return the reasons to keep a checkpoint. One in a newer format counts as a milestone."""
        if step in self._milestones:
            return self._milestones[step]
        try:
            manifest = self._manifest(self.place_of(step))
        except (Damaged, UsageError) as error:
            return retention.Merits(isinstance(error, UsageError), math.inf)
        merits = retention.Merits(manifest.is_milestone, manifest.non_finite)
        if merits.is_milestone:
            self._milestones[step] = merits
        return merits

    def read(self, step: int) -> tuple[list[Part], float]:
        """Return the verified parts of a checkpoint, and the Unix time at which it was published.

        Raises:
            Damaged: the manifest or an index is missing, malformed or has changed.
            UsageError: a later release wrote the checkpoint in a format that this one does not know.
        """
        parts = self.parts(step)
        return [*map(parts.read, parts.ranks)], self.published_at(step)

    def parts(self, step: int) -> Parts:
        """Read only the manifest. This method and ``Parts.read`` raise like ``read``."""
        place = self.place_of(step)
        checksums = self._manifest(place).parts
        return Parts(sorted(checksums), lambda rank: _decoded(self._index(place, rank, checksums[rank])))

    def _index(self, place: str, rank: int, crc32: int | None = None) -> bytes:
        with self.open(place, _index_file(rank)) as read:
            if read(memoryview(bytearray(1)), INDEX_BYTES_MAX):
                raise Damaged(f"{_index_file(rank)} is larger than {INDEX_BYTES_MAX >> 30} GiB")
            if crc32 is not None:  # an index holds the user's values and can be large, so verify it first
                _verify(_index_file(rank), _pieces(read), crc32)
            return b"".join(_pieces(read))

    def lacks_dcp_files(self, step: int) -> bool:
        """Return whether ``dcp.load`` can read a checkpoint only after ``complete``."""
        place = self.place_of(step)
        return self._manifest(place).defers_dcp and DCP_CHECKSUMS not in self.storage.names(place)

    def complete(self, step: int, on_progress: Callable[[int, int], None]) -> None:
        """Add the files that only ``dcp.load`` reads, if they were deferred. No other file changes.

        ``on_progress`` takes the number of parts that are done, and their total.
        """
        if not self.lacks_dcp_files(step):
            return
        parts = self.parts(step)
        done = 0

        def counted() -> Iterator[Part]:
            nonlocal done
            for rank in parts.ranks:
                yield parts.read(rank)
                done += 1

        add_file = partial(self._layout.add_file, self.place_of(step))
        checksums = dcp_files.write_metadata(counted(), add_file, lambda: on_progress(done, len(parts.ranks)))
        with add_file(DCP_CHECKSUMS) as file:
            file.write(msgspec.json.encode(checksums))

    def verify_dcp_files(self, place: str) -> None:
        """Raise ``Damaged`` if a file that only ``dcp.load`` reads has changed. A resume ignores them."""
        manifest = self._manifest(place)
        checksums = manifest.files
        if manifest.defers_dcp:
            with _as_damage():
                content = self.storage.read(f"{place}/{DCP_CHECKSUMS}", MANIFEST_BYTES_MAX)
                checksums = msgspec.json.decode(content, type=resolved(dict[str, int]))
        for name in checksums.keys() & {dcp_files.NON_TENSOR_FILE, dcp_files.METADATA}:
            with self.open(place, name) as read:
                if read(memoryview(bytearray(1)), DCP_FILE_BYTES_MAX):
                    raise Damaged(f"{name} is larger than {DCP_FILE_BYTES_MAX >> 30} GiB")
                _verify(name, _pieces(read), checksums[name])

    def published_at(self, step: int) -> float:
        """Return the Unix time of a checkpoint, without reading its parts. Raises like ``read``."""
        return self._manifest(self.place_of(step)).time

    def number_of(self, step: int) -> int:
        """Return how many checkpoints were published up to this one, or 0 if that is unknown."""
        with suppress(OSError, Damaged, UsageError):
            return self._manifest(self.place_of(step)).number
        return 0

    def can_record_end(self, step: int) -> bool:
        """Return whether the checkpoint's release marks finished jobs. The same release added ``files``."""
        manifest = self._manifest(self.place_of(step))
        return bool(manifest.files) or manifest.defers_dcp

    def _manifest(self, place: str) -> _Manifest:
        with _as_damage():
            content = self.storage.read(f"{place}/{MANIFEST}", MANIFEST_BYTES_MAX + 1)
            if len(content) > MANIFEST_BYTES_MAX:
                raise Damaged(f"{MANIFEST} is larger than {MANIFEST_BYTES_MAX >> 20} MiB")
            sealed = msgspec.json.decode(content, type=resolved(_ManifestEnvelope))
            _verify(MANIFEST, [bytes(sealed.checkpoint)], sealed.crc32)
            version = msgspec.json.decode(sealed.checkpoint, type=resolved(_Versioned)).format
            if not 1 <= version <= FORMAT:
                raise UsageError(
                    f"{self.path / place} has checkpoint format {version}, but this release reads formats "
                    f"1 to {FORMAT}; upgrade ProcGuard"
                )
            return msgspec.json.decode(sealed.checkpoint, type=resolved(_Manifest))

    def mark_damaged(self, step: int) -> None:
        """Rename a damaged checkpoint, so that it no longer counts as published and can be rewritten."""
        self._layout.set_aside(step, "damaged")

    def mark_diverged(self, step: int, replica: str) -> None:
        """Rename a checkpoint if ``replica`` wrote it, so that a healthy replica can save that step."""
        parts = self.parts(step)
        if parts.read(parts.ranks[0]).replica == replica:
            self._layout.set_aside(step, "diverged")
            _log.warning(
                "Renamed %s to *.diverged-*, because replica %s wrote it", self.dir_of(step), replica
            )

    def stage(self, part: Part, read: ReadChunk) -> None:
        """Durably write one part to the staging directory.

        Skip chunks that another node is assigned to write.
        """
        if part.rank in self.staged_ranks(part.step, part.snapshot):
            return
        self._layout.begin(part.step, part.snapshot)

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
                    if (source := (chunk.start, chunk.length)) not in stored:
                        location = dcp_files.write_tensor(file, chunk, scanned(chunk))
                        stored[source] = replace(chunk, **location._asdict())
                    at = stored[source]
                    moved = replace(chunk, file=at.file, start=at.start, crc32=at.crc32, record=at.record)
                    chunks.append(replace(moved, is_on_every_node=False))
        index = replace(part, chunks=tuple(chunks), non_finite=tuple(sorted(non_finite)))
        if len(content := summaries.encode_index(index)) > INDEX_BYTES_MAX:
            raise CheckpointError(
                f"the state has over {INDEX_BYTES_MAX >> 30} GiB of plain values; keep large data in tensors"
            )
        with new_file(_index_file(part.rank)) as file:
            file.write(content)

    def _stage_shared(
        self, part: Part, read: ReadChunk, non_finite: set[str]
    ) -> dict[tuple[int, int], Chunk]:
        """Put frozen parameters into files of their own, unless the storage has no hard links."""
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
                return Previous(parts.read(rank), root / self.place_of(steps[0]) / _index_file(rank))
        return None

    def publish(
        self,
        part: Part,
        keep: int,
        ranks: Collection[int] | None = None,
        on_progress: Callable[[], None] = lambda: None,
    ) -> bool:
        """Publish the checkpoint that ``part`` belongs to, if all its parts are staged.

        Returns whether a checkpoint of this step or a later one now exists.

        Args:
            keep: the number of checkpoints to retain.
            ranks: the ranks whose parts must be staged. Default: all ranks.
            on_progress: called frequently. It may raise to abort.
        """
        ranks = ranks or range(part.ranks)
        if self.has_step_or_later(part.step) or not {*ranks} <= self.staged_ranks(part.step, part.snapshot):
            return self.has_step_or_later(part.step)
        try:
            described = self._prepare_commit(part, sorted(ranks), on_progress)
        except Damaged as error:  # usually, another writer has just published the files
            raise OSError(f"cannot read the staged parts of step {part.step}: {error}") from None
        finally:
            self._layout.end_progress(part.step, part.snapshot)
        steps = self.steps()
        described.is_milestone = retention.is_milestone(part.step, part.keep_every, steps, self.merits)
        described.number = 1 + next((self.number_of(step) for step in steps if step < part.step), 0)
        manifest = msgspec.json.encode(described)
        with self._layout.new_file(part.step, part.snapshot, MANIFEST) as file:
            file.write(msgspec.json.encode(_ManifestEnvelope(zlib.crc32(manifest), msgspec.Raw(manifest))))
        if steps and steps[0] >= part.step:
            if self.has_step_or_later(part.step):
                return True
            self._make_way(part.step, steps)
        self._layout.commit(part.step, part.snapshot)
        self._prune(part.step, keep)
        return True

    def _prepare_commit(self, part: Part, ranks: list[int], on_progress: Callable[[], None]) -> _Manifest:
        """Check the staged parts, add DCP's files unless they are large, and return the manifest."""
        staged = self._layout.staged(part.step, part.snapshot)

        def progress() -> None:
            on_progress()
            self._layout.show_progress(part.step, part.snapshot)

        def part_of(rank: int) -> Part:
            progress()
            return _decoded(self._index(staged, rank))

        found = {}
        non_finite = set[str]()
        sizes = {entry.name: entry.size for entry in self.storage.entries(staged, "procguard-")}

        def tail_of(rank: int) -> bytes:
            start = max(0, sizes.get(_index_file(rank), 0) - summaries.TAIL_BYTES)
            return self.storage.read_range(f"{staged}/{_index_file(rank)}", start, summaries.TAIL_BYTES)

        with _as_damage():
            for rank, tail in zip(ranks, map_concurrently(tail_of, ranks, _CONCURRENT_READS), strict=True):
                progress()
                found[rank] = summaries.summary_in(tail) or self._summarize(staged, rank)
                if found[rank].has_non_finite:
                    content = self._index(staged, rank)
                    non_finite.update(msgspec.json.decode(content, type=resolved(_NonFinite)).non_finite)
        if not summaries.proves_complete(found, part_of) and (key := missing_tensor([*map(part_of, ranks)])):
            raise CheckpointError(f"the ranks hold only part of {key!r}; give all ranks the same state keys")
        if non_finite and len(non_finite) > sum(
            self.merits(newest).non_finite for newest in self.steps()[:1]
        ):
            _log.warning(
                "The model has NaN or infinite values at step %d, such as in %r", part.step, min(non_finite)
            )
        is_large = (
            sum(summary.tensors + summary.values for summary in found.values()) > INLINE_ENTRIES_MAX
            or max(summary.values for summary in found.values()) > INLINE_VALUES_MAX
        )
        new_file = partial(self._layout.new_file, part.step, part.snapshot)
        files = {} if is_large else dcp_files.write_metadata(map(part_of, ranks), new_file, progress)
        return _Manifest(
            max(summary.format for summary in found.values()),
            part.step,
            time.time(),
            {rank: summary.crc32 for rank, summary in found.items()},
            part.job,
            non_finite=len(non_finite),
            files=files,
            defers_dcp=is_large,
        )

    def _summarize(self, staged: str, rank: int) -> summaries.PartSummary:
        content = self._index(staged, rank)
        return summaries.summarize(_decoded(content), zlib.crc32(content))

    def publish_abandoned(self) -> None:
        """Publish the newest checkpoint whose writers staged every part, but were killed before the commit.

        No checkpoint is deleted, because the caller has yet to show that it can resume from this one.
        """
        for step, snapshot in sorted(self._layout.unpublished(), reverse=True):
            with suppress(OSError, CheckpointError):
                if 0 in self.staged_ranks(step, snapshot):
                    part = _decoded(self._index(self._layout.staged(step, snapshot), 0))
                    if self.publish(replace(part, step=step, snapshot=snapshot), keep=sys.maxsize):
                        return

    def _make_way(self, step: int, steps: list[int]) -> None:
        """Handle checkpoints of this step or later ones that ``job`` did not write."""
        if step in steps:
            _log.warning("Renaming %s to *.replaced-*, because this job did not write it", self.dir_of(step))
            self._layout.set_aside(step, "replaced")
            self._milestones.pop(step, None)
        if steps[0] > step and steps[0] != self._reported_step:
            self._reported_step = steps[0]
            _log.warning(
                "This job is at step %d and did not write %s. A restart resumes from it unless you move it",
                step,
                self.dir_of(steps[0]),
            )

    def write(
        self,
        part: Part,
        read: ReadChunk,
        keep: int,
        ranks: Collection[int] | None = None,
        on_progress: Callable[[], None] = lambda: None,
    ) -> bool:
        """Call ``stage`` and ``publish``, unless this step or a later one is already published."""
        try:
            if self.has_step_or_later(part.step):
                return True
            try:
                self.stage(part, read)
                is_saved = self.publish(part, keep, ranks, on_progress)
            except ConnectionError:  # a streamed upload cannot repeat a request that was reset
                self.stage(part, read)
                is_saved = self.publish(part, keep, ranks, on_progress)
            if not is_saved:
                return False
        except OSError:
            # Another writer may have published this step and deleted the staging directory.
            if not self.has_step_or_later(part.step):
                raise
        with suppress(OSError, Damaged):
            self._discard_if_unused(part)
        return True

    def _discard_if_unused(self, part: Part) -> None:
        """A writer that lost a race in a bucket may have added files after the winner cleaned up."""
        staged = self._layout.staged(part.step, part.snapshot)
        if isinstance(self._layout, CommitLayout) and not (
            part.step in self.steps() and self.place_of(part.step) == staged
        ):
            self._layout.begin(part.step, part.snapshot)
            self.remove_staged(part.step + 1)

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

    def remove_staged(self, before_step: int, prefix: str = "") -> None:
        """Delete leftover staging files of steps before ``before_step``.

        Each file's name contains the ID of the snapshot that was being written. If the ID starts with
        ``prefix``, the file is deleted immediately. Any other file is deleted once it has been unchanged for
        ``ABANDONED_AFTER_S``.
        """
        self._layout.remove_staged(
            lambda step, name, is_old: step < before_step and (is_old or name.startswith(prefix))
        )

    def remove_sessions(self, is_dead: Callable[[str], bool]) -> None:
        """Delete the staging files of all steps for which ``is_dead(name)``."""
        self._layout.remove_staged(lambda step, name, is_old: is_dead(name))

    def _prune(self, published: int, keep: int) -> None:
        steps = self.steps()
        later = [step for step in steps if step > published]
        if isinstance(self._layout, CommitLayout) and any(
            self._is_own(later_step, published) for later_step in later
        ):
            # The writer of the later step may have deleted these files just before they were committed.
            self._layout.delete(published)
        else:
            first_outlier, _ = latest_run(self.storage) or (-1, -1)
            for step in retention.expired(steps[len(later) :], keep, cache(self.merits), first_outlier):
                self._layout.delete(step)
        self.remove_staged(published + 1)


def _index_file(rank: int) -> str:
    return f"procguard-{rank}.json"


@contextmanager
def _as_damage() -> Iterator[None]:
    try:
        yield
    except (
        FileNotFoundError,
        NotRegularFile,
        msgspec.DecodeError,
        UnicodeDecodeError,
        RecursionError,
    ) as error:
        raise Damaged(str(error)) from None


def _decoded(index: bytes) -> Part:
    with _as_damage():
        return msgspec.json.decode(index, type=resolved(Part))


def _pieces(read: ReadInto) -> Iterator[bytes]:
    buffer = memoryview(bytearray(_PIECE_BYTES))
    offset = 0
    while count := read(buffer, offset):
        yield bytes(buffer[:count])
        offset += count


def _verify(name: str, pieces: Iterable[bytes], crc32: int) -> None:
    found = 0
    for piece in pieces:
        found = zlib.crc32(piece, found)
    if found != crc32:
        raise Damaged(f"{name} does not match its checksum")
