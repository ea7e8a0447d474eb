"""Writes one rank's part of each checkpoint in the background, one write at a time.

A checkpoint is *published*, which makes it visible to a resume, once all ranks have written their parts. The
waits for a write end when it has stalled for some time, so that a hung disk cannot hang training.

A ``Write`` runs on its own thread. Its ``await_others(seconds)`` waits until the checkpoint is published, or
until the other writers have made no progress for that long.

``begin`` and ``write_final`` start the checkpoints that all ranks have agreed on. ``_start`` tracks them, so
that the schedule knows of a running or failed write. ``write_now`` and ``begin_extra`` are one rank's own
decision in an emergency, and are not tracked.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress

from procguard.adapters.torch.groups.rank_group import RankGroup
from procguard.errors import CheckpointError
from procguard.snapshots.directory import CheckpointDirectory, ReadChunk
from procguard.snapshots.finished import mark_finished
from procguard.snapshots.format import Damaged, Part
from procguard.snapshots.server.client import SnapshotClient
from procguard.snapshots.writing import DiskStatus, Write, free_space

STALL_S = 30.0
FINAL_STALL_S = 600.0
OTHER_WRITER_TIMEOUT_S = 2.0
"""One replica writes the final checkpoint. If it stalls for this long, the others write the checkpoint."""

Content = Callable[[], tuple[Part, ReadChunk]]
"""Returns what to write. It runs on the writing thread, and may wait for a snapshot's copy."""

_log = logging.getLogger(__name__)


class DiskWrites:
    """Starts and follows the writes of one rank.

    ``keep`` is the number of checkpoints to keep. The launcher learns of the writes through ``link``.
    """

    def __init__(self, directory: CheckpointDirectory, keep: int, link: SnapshotClient | None) -> None:
        self._directory = directory
        self._keep = keep
        self._link = link
        self.status = DiskStatus(directory, STALL_S)
        self._write: Write | None = None
        self._extra_write: Write | None = None
        self._is_failing = False
        self._last_step: int | None = None

    def begin(self, step: int, content: Content, *, is_live: bool) -> None:
        """Start a periodic checkpoint.

        If it reads the live tensors (``is_live``), also wait for it, because the next step would change them.
        """

        def work(write: Write, part: Part, read: ReadChunk) -> None:
            free_space(self._directory, part, is_only_write=True)
            write.write(part, read)
            if self._link is not None:
                self._link.announce_write_time(write.recurring_s)
            if not write.is_published:  # another rank may complete the checkpoint later
                self.status.watch_for_publication(part.step)

        write = self._start(step, content, work)
        if is_live:
            write.wait(STALL_S)

    def write_now(self, step: int, content: Content) -> None:
        """Write a snapshot before NaN weights overwrite it, and wait briefly for the other ranks."""

        def work(write: Write) -> None:
            write.write(*content())
            write.await_others(OTHER_WRITER_TIMEOUT_S)

        if self._write is not None:
            self._write.wait(STALL_S)
        if step != self._last_step:
            write = Write(self._directory, step, self._keep)
            write.start(work)
            write.wait(STALL_S)

    def begin_extra(self, part: Part, read: ReadChunk) -> None:
        """Start a write from another thread, for example while a lost lighthouse blocks training."""
        self._extra_write = Write(self._directory, part.step, self._keep)
        self._extra_write.start(lambda write: write.write(part, read))

    def is_writing(self, on_failure: Callable[[], None]) -> bool:
        """Return whether a write is in progress, and report a change of its status to the launcher.

        Calls ``on_failure`` once if the last write has failed.
        """
        if self._link is not None and self._is_failing != (self.status.error is not None):
            self._is_failing = not self._is_failing
            self._link.announce_write_status(is_failing=self._is_failing)
        write = self._write
        if write is None:
            return False
        if self.status.observe(write):
            return True
        self._write = None
        if write.error is not None and not write.is_published:
            on_failure()
        return False

    def write_final(
        self,
        step: int,
        content: Content,
        ranks: RankGroup,
        *,
        waits_for_ranks: bool,
        is_writer: bool,
        is_complete: bool,
    ) -> bool:
        """Write the last checkpoint, and return whether it is published.

        Args:
            waits_for_ranks: block until the other ranks have written their parts too.
            is_writer: False if another replica should write it, and this one only if that one stalls.
            is_complete: whether the training has run to its end, which a marker file then records.
        """
        max_wait_s = FINAL_STALL_S if waits_for_ranks else 0.0
        earlier = self._write
        if earlier is not None and earlier.step != step:
            earlier.cancel("the final checkpoint replaces it")

        def work(write: Write, part: Part, read: ReadChunk) -> None:
            # A periodic write of this step is under way, so let it finish unless it stalls.
            if earlier is not None and earlier.step == step:
                while earlier.is_running and earlier.stalled_s < STALL_S:
                    write.await_others(0.0)  # sleeps between its polls of the directory
            # Another replica is the writer. If it publishes the checkpoint, ``write.write`` has nothing to
            # do.
            if not is_writer:
                write.await_others(OTHER_WRITER_TIMEOUT_S)
            else:
                free_space(self._directory, part, is_only_write=False)
            write.write(part, read)
            write.await_others(max_wait_s, ranks.check)
            if is_complete and write.is_published and not ranks.rank:
                mark_finished(self._directory, part.step)

        write = self._start(step, content, work)
        write.wait(FINAL_STALL_S)
        if write.is_published:
            self.status.record_checkpoint(step)
        elif write.error is not None:
            raise CheckpointError(f"could not write {self._directory.dir_of(step)}: {write.error}")
        elif max_wait_s:
            raise CheckpointError(
                f"{self._directory.dir_of(step)} is incomplete, because other ranks did not write their "
                f"parts within {max_wait_s:g} s; end the training on all ranks, and share the directory "
                "among them"
            )
        return write.is_published

    def retract(self, replica: str, after_step: int = 0) -> None:
        """Set aside the checkpoints that ``replica`` has written of the steps after ``after_step``.

        Call this if the replica's weights have diverged from its peers', so that no resume loads them.
        """
        for running in (self._write, self._extra_write):
            if running is not None and running.is_running:
                running.cancel("this replica has diverged")
                running.wait(STALL_S)
        retraction = Write(self._directory, self._last_step or 0, self._keep)

        def set_aside(step: int) -> None:
            retraction.step = step
            with suppress(Damaged):  # another rank was first
                self._directory.mark_diverged(step, replica)

        def retract(write: Write) -> None:
            if write.step > after_step:
                write.await_others(OTHER_WRITER_TIMEOUT_S)  # the other ranks may still publish it
                set_aside(write.step)
            for step in self._directory.steps():
                if step > after_step:
                    set_aside(step)

        retraction.start(retract)
        retraction.wait(STALL_S)
        if retraction.error is not None:
            _log.error(
                "Could not rename %s, which may hold diverged weights: %s. Move it before you resume",
                self._directory.dir_of(retraction.step),
                retraction.error,
            )

    def close(self) -> None:
        if self._write is not None:
            self._write.cancel("training has ended")
            self._write.wait(OTHER_WRITER_TIMEOUT_S)

    def _announce_progress(self) -> None:
        if self._link is not None:
            self._link.announce_write_progress()

    def _start(self, step: int, content: Content, work: Callable[[Write, Part, ReadChunk], None]) -> Write:
        write = self._write = Write(self._directory, step, self._keep, self._announce_progress)
        self._last_step = step
        write.start(lambda write: work(write, *content()))
        return write
