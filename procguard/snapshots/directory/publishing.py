"""Publishes a checkpoint once all of its parts are staged.

Say that two ranks save step 100. Each calls ``write`` with its *part*. Rank 0 stages its files first, finds
rank 1's missing, and returns False. Rank 1 finds both. It checks that they cover every tensor, adds the
manifest, commits the checkpoint atomically, and deletes expired ones.

Another replica may save step 100 concurrently, under another snapshot ID (``part.snapshot``). The first
commit wins, so a writer repeatedly checks with ``has_step_or_later`` whether this job has saved the step.

The base classes stage and prune. ``_layout`` commits by a rename on a file system, and by creating one object
in a bucket (``CommitLayout``). A part's *index* lists its tensors. *DCP's files* are the metadata that only
``torch.distributed.checkpoint`` needs to load the checkpoint.
"""

from __future__ import annotations

import logging
import sys
import time
import zlib
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from functools import partial

import msgspec
from msgspec.structs import replace

from procguard.errors import CheckpointError
from procguard.snapshots import dcp_files, retention, summaries
from procguard.snapshots.directory.manifest import (
    Manifest,
    encode_manifest,
)
from procguard.snapshots.directory.pruning import PruningDirectory
from procguard.snapshots.directory.reading import DCP_CHECKSUMS, index_file
from procguard.snapshots.directory.staging import ReadChunk, StagingDirectory
from procguard.snapshots.directory.verifying import as_damage, decode_index
from procguard.snapshots.format import (
    Damaged,
    Part,
    missing_tensor,
)
from procguard.snapshots.layouts import MANIFEST, CommitLayout
from procguard.system.decoding import resolved
from procguard.system.threads import map_concurrently

INLINE_ENTRIES_MAX = 250_000
INLINE_VALUES_MAX = 50_000
"""DCP's metadata delays a commit by a few seconds for this many entries of all ranks, or plain values of one.

A larger checkpoint is published without it. The launcher calls ``complete`` to add it once the job has
finished, and ``procguard checkpoints`` can add it on request.
"""
_CONCURRENT_READS = 32
"""Hides the latency of a bucket or a network file system, where a commit reads one summary per rank."""

_log = logging.getLogger(__name__)


class _NonFinite(msgspec.Struct):
    """Decodes one field of a ``Part``, which is much faster than all of them."""

    non_finite: tuple[str, ...] = ()


class CheckpointDirectory(StagingDirectory, PruningDirectory):
    """The checkpoints of one job, on a file system or in a bucket. Methods raise ``OSError``.

    Attributes:
        job: the running job. If it is set, ``has_step_or_later`` counts only its checkpoints. Otherwise,
            copying another job's step 5000 here would keep a job at step 100 from saving.
    """

    _reported_step = -1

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
        """Delete this snapshot's files from a bucket, unless they are the published ones.

        A writer that lost a race in a bucket may have added files after the winner cleaned up.
        """
        staged = self._layout.staged(part.step, part.snapshot)
        if not isinstance(self._layout, CommitLayout):
            return
        has_won = part.step in self.steps() and self.place_of(part.step) == staged
        if not has_won:
            # ``remove_staged`` finds files through their marker, which the winner may have deleted.
            # ``begin`` writes it again.
            self._layout.begin(part.step, part.snapshot)
            self.remove_staged(before_step=part.step + 1)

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
            manifest = self._prepare_commit(part, sorted(ranks), on_progress)
        except Damaged as error:  # usually, another writer has just published the files
            raise OSError(f"cannot read the staged parts of step {part.step}: {error}") from None
        finally:
            self._layout.end_progress(part.step, part.snapshot)
        steps = self.steps()
        self._place_in_history(manifest, part, steps)
        with self._layout.new_file(part.step, part.snapshot, MANIFEST) as file:
            file.write(encode_manifest(manifest))
        # ``steps`` lists all checkpoints, newest first. ``has_step_or_later`` counts only this job's.
        if steps and steps[0] >= part.step:
            if self.has_step_or_later(part.step):
                return True
            self._handle_foreign_steps(part.step, steps)
        self._layout.commit(part.step, part.snapshot)
        self._prune(part.step, keep)
        return True

    def _place_in_history(self, manifest: Manifest, part: Part, steps: list[int]) -> None:
        """Set the checkpoint's serial number, and whether ``keep_every`` makes it a permanent *milestone*.

        Both depend on the manifests of the existing ``steps``, which ``merits`` and ``number_of`` read.
        """
        manifest.is_milestone = retention.is_milestone(part.step, part.keep_every, steps, self.merits)
        if retention.is_timed_milestone(manifest.time, part.keep_every_s, steps, self.merits):
            manifest.is_milestone = True
        manifest.number = 1 + next((self.number_of(step) for step in steps if step < part.step), 0)

    def _prepare_commit(self, part: Part, ranks: list[int], on_progress: Callable[[], None]) -> Manifest:
        """Check the staged parts, add DCP's files unless they are large, and return the manifest."""
        staged = self._layout.staged(part.step, part.snapshot)

        def progress() -> None:
            on_progress()
            self._layout.show_progress(part.step, part.snapshot)

        def part_of(rank: int) -> Part:
            progress()
            return decode_index(self._index(staged, rank))

        by_rank, non_finite = self._read_summaries(staged, ranks, progress)
        # The short summaries at the ends of the indexes usually prove the coverage. Only otherwise are all
        # indexes decoded.
        if not summaries.proves_complete(by_rank, part_of) and (
            key := missing_tensor([*map(part_of, ranks)])
        ):
            raise CheckpointError(f"the ranks hold only part of {key!r}; give all ranks the same state keys")
        if non_finite:
            self._warn_of_non_finite(part.step, non_finite)
        is_large = (
            sum(summary.tensors + summary.values for summary in by_rank.values()) > INLINE_ENTRIES_MAX
            or max(summary.values for summary in by_rank.values()) > INLINE_VALUES_MAX
        )
        new_file = partial(self._layout.new_file, part.step, part.snapshot)
        files = {} if is_large else dcp_files.write_metadata(map(part_of, ranks), new_file, progress)
        return Manifest(
            max(summary.format for summary in by_rank.values()),
            part.step,
            time.time(),
            {rank: summary.crc32 for rank, summary in by_rank.items()},
            part.job,
            non_finite=len(non_finite),
            files=files,
            defers_dcp=is_large,
        )

    def _read_summaries(
        self, staged: str, ranks: list[int], progress: Callable[[], None]
    ) -> tuple[dict[int, summaries.PartSummary], set[str]]:
        """Return the summary at the end of each rank's index, and the keys of all non-finite tensors."""
        by_rank = {}
        non_finite = set[str]()
        sizes = {entry.name: entry.size for entry in self.storage.entries(staged, "procguard-")}

        def tail_of(rank: int) -> bytes:
            start = max(0, sizes.get(index_file(rank), 0) - summaries.TAIL_BYTES)
            return self.storage.read_range(f"{staged}/{index_file(rank)}", start, summaries.TAIL_BYTES)

        with as_damage():
            for rank, tail in zip(ranks, map_concurrently(tail_of, ranks, _CONCURRENT_READS), strict=True):
                progress()
                by_rank[rank] = summaries.summary_in(tail) or self._summarize(staged, rank)
                if by_rank[rank].has_non_finite:
                    content = self._index(staged, rank)
                    non_finite.update(msgspec.json.decode(content, type=resolved(_NonFinite)).non_finite)
        return by_rank, non_finite

    def _warn_of_non_finite(self, step: int, keys: set[str]) -> None:
        """Warn only if the previous checkpoint had fewer such tensors, since a mask may always hold -inf."""
        steps = self.steps()
        previous_count = self.merits(steps[0]).non_finite if steps else 0
        if len(keys) > previous_count:
            _log.warning("The model has NaN or infinite values at step %d, such as in %r", step, min(keys))

    def _summarize(self, staged: str, rank: int) -> summaries.PartSummary:
        content = self._index(staged, rank)
        return summaries.summarize(decode_index(content), zlib.crc32(content))

    def publish_abandoned(self) -> None:
        """Publish the newest checkpoint whose writers staged every part, but were killed before the commit.

        No checkpoint is deleted, because the caller has yet to show that it can resume from this one.
        """
        for step, snapshot in sorted(self._layout.unpublished(), reverse=True):
            with suppress(OSError, CheckpointError):
                if 0 in self.staged_ranks(step, snapshot):
                    part = decode_index(self._index(self._layout.staged(step, snapshot), 0))
                    if self.publish(replace(part, step=step, snapshot=snapshot), keep=sys.maxsize):
                        return

    def _handle_foreign_steps(self, step: int, steps: list[int]) -> None:
        """Handle checkpoints of this step or later ones that ``job`` did not write."""
        if step in steps:
            _log.warning("Renaming %s to *.replaced-*, because this job did not write it", self.dir_of(step))
            self.set_aside(step, "replaced")
        if steps[0] > step and steps[0] != self._reported_step:
            self._reported_step = steps[0]
            _log.warning(
                "This job is at step %d and did not write %s. A restart resumes from it unless you move it",
                step,
                self.dir_of(steps[0]),
            )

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
