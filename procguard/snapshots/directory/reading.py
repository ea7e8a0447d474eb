"""Lists the published checkpoints of a directory, and reads their manifests and parts.

A checkpoint has one *part* per rank, which an index file describes, and a *manifest* with the checksums of
those files. Its *place* is the directory that holds them, which ``layouts`` determines.

The *DCP files* are metadata that only ``torch.distributed.checkpoint`` needs. A large checkpoint is published
without them (``defers_dcp``). ``complete`` in ``publishing`` adds them later, along with ``DCP_CHECKSUMS``,
because it leaves the manifest unchanged.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import NamedTuple

import msgspec

from procguard.errors import UsageError
from procguard.snapshots import dcp_files, retention
from procguard.snapshots.directory.manifest import (
    MANIFEST_BYTES_MAX,
    Manifest,
    decode_manifest,
)
from procguard.snapshots.directory.verifying import as_damage, decode_index, pieces_of, verify_checksum
from procguard.snapshots.format import (
    INDEX_BYTES_MAX,
    Damaged,
    Job,
    Part,
)
from procguard.snapshots.layouts import MANIFEST, CommitLayout, RenameLayout
from procguard.snapshots.storage.bucket import BucketStorage
from procguard.snapshots.storage.interface import ReadInto
from procguard.snapshots.storage.local import LocalStorage
from procguard.snapshots.storage.locations import Location, storage_at
from procguard.system.decoding import resolved

DCP_FILE_BYTES_MAX = 16 << 30
"""Far above the 1 GB that the metadata of a 70B model has with 1,024 ranks."""
DCP_CHECKSUMS = "dcp-checksums.json"


class Parts(NamedTuple):
    """The parts of a checkpoint or snapshot, which are read on demand."""

    ranks: list[int]
    read: Callable[[int], Part]


class DirectoryReader:
    """The operations of ``CheckpointDirectory`` that change nothing."""

    def __init__(self, path: Location, job: Job | None = None) -> None:
        self.path = path
        self.job = job
        self.storage = storage_at(path)
        self._milestones: dict[int, retention.Merits] = {}
        """Caches the *milestones*, which ``keep_every`` keeps permanently, so that each is read only once."""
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
        with as_damage():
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
            with as_damage():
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
        return next(
            (step for step in self.steps() if step >= least and self._is_from_this_run(step, least)), None
        )

    def _is_from_this_run(self, step: int, least: int) -> bool:
        """Return whether this run of ``job``, now at step ``least``, wrote the checkpoint of ``step``."""
        if self.job is None:
            return True
        with suppress(Damaged, UsageError):
            manifest = self._manifest(self.place_of(step))
            # A later step that predates this replica's start must have been copied in since. Had it been
            # here then, the replica would have resumed from it.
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
            # ``UsageError`` means a newer format. The infinite count of non-finite tensors keeps an
            # unreadable checkpoint from being preferred as the last healthy one.
            return retention.Merits(isinstance(error, UsageError), math.inf)
        merits = retention.Merits(manifest.is_milestone, manifest.non_finite, manifest.time)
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
        return Parts(sorted(checksums), lambda rank: decode_index(self._index(place, rank, checksums[rank])))

    def _index(self, place: str, rank: int, crc32: int | None = None) -> bytes:
        with self.open(place, index_file(rank)) as read:
            # A byte at this offset means that the file exceeds the limit.
            if read(memoryview(bytearray(1)), INDEX_BYTES_MAX):
                raise Damaged(f"{index_file(rank)} is larger than {INDEX_BYTES_MAX >> 30} GiB")
            if crc32 is not None:  # an index holds the user's values and can be large, so verify it first
                verify_checksum(index_file(rank), pieces_of(read), crc32)
            return b"".join(pieces_of(read))

    def lacks_dcp_files(self, step: int) -> bool:
        """Return whether ``dcp.load`` can read a checkpoint only after ``complete``."""
        place = self.place_of(step)
        return self._manifest(place).defers_dcp and DCP_CHECKSUMS not in self.storage.names(place)

    def verify_dcp_files(self, place: str) -> None:
        """Raise ``Damaged`` if a file that only ``dcp.load`` reads has changed. A resume ignores them."""
        manifest = self._manifest(place)
        checksums = manifest.files
        if manifest.defers_dcp:
            with as_damage():
                content = self.storage.read(f"{place}/{DCP_CHECKSUMS}", MANIFEST_BYTES_MAX)
                checksums = msgspec.json.decode(content, type=resolved(dict[str, int]))
        for name in checksums.keys() & {dcp_files.NON_TENSOR_FILE, dcp_files.METADATA}:
            with self.open(place, name) as read:
                if read(memoryview(bytearray(1)), DCP_FILE_BYTES_MAX):
                    raise Damaged(f"{name} is larger than {DCP_FILE_BYTES_MAX >> 30} GiB")
                verify_checksum(name, pieces_of(read), checksums[name])

    def published_at(self, step: int) -> float:
        """Return the Unix time of a checkpoint, without reading its parts. Raises like ``read``."""
        return self._manifest(self.place_of(step)).time

    def number_of(self, step: int) -> int:
        """Return how many checkpoints were published up to this one, or 0 if that is unknown."""
        with suppress(OSError, Damaged, UsageError):
            return self._manifest(self.place_of(step)).number
        return 0

    def can_record_end(self, step: int) -> bool:
        """Return whether the ProcGuard version that wrote a step marks finished jobs. It added ``files``."""
        manifest = self._manifest(self.place_of(step))
        return bool(manifest.files) or manifest.defers_dcp

    def _manifest(self, place: str) -> Manifest:
        with as_damage():
            content = self.storage.read(f"{place}/{MANIFEST}", MANIFEST_BYTES_MAX + 1)
            return decode_manifest(content, str(self.path / place))


def index_file(rank: int) -> str:
    return f"procguard-{rank}.json"
