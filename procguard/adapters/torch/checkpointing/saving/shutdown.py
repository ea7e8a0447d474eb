"""Writes the final checkpoint when training ends or is interrupted.

``Snapshotter`` calls ``write``. A ``step`` of None means that the live tensors may be from the middle of a
step. After each step, the ranks *vote* in an all-reduce on whether to save it, and ``voter.serial`` is 0
until this process has done so.
"""

from __future__ import annotations

from dataclasses import dataclass

from procguard.adapters.torch.checkpointing.disk_writes import Content, DiskWrites
from procguard.adapters.torch.checkpointing.memory import SnapshotMemory
from procguard.adapters.torch.checkpointing.saving.copying import Copier
from procguard.adapters.torch.checkpointing.saving.live_state import LiveState, read_without_snapshot
from procguard.adapters.torch.checkpointing.saving.pool import BufferPool
from procguard.adapters.torch.checkpointing.saving.voting import Voter
from procguard.adapters.torch.groups.rank_group import RankGroup
from procguard.containment.parts import SNAPSHOTS


@dataclass(frozen=True)
class FinalCheckpoint:
    """Chooses the last state that is safe to save, and writes it."""

    ranks: RankGroup
    memory: SnapshotMemory
    pool: BufferPool
    voter: Voter
    state: LiveState
    copier: Copier
    writes: DiskWrites

    def write(
        self, step: int | None, *, has_failed: bool, wait_for_ranks: bool, is_writer: bool, is_complete: bool
    ) -> None:
        """Write the live state of ``step``, or the newest snapshot if the live state is not safe.

        ``is_writer`` is False if another replica should write it, and ``is_complete`` means that the training
        has run to its end. The copier must be idle.
        """
        launcher = self.memory.link
        if has_failed:
            if launcher is not None:
                return  # procguard-run will resume from the last snapshot or write it to disk
            step = None
        elif wait_for_ranks:
            # A rank votes only after completing its previous snapshot. So once all have voted, this rank can
            # overwrite an older one.
            self.voter.wait()
        if (final := self._prepare(step, wait_for_ranks=wait_for_ranks)) is None:
            return
        final_step, content = final
        is_published = self.writes.write_final(
            final_step,
            content,
            self.ranks,
            waits_for_ranks=wait_for_ranks and step is not None,
            is_writer=is_writer,
            is_complete=is_complete,
        )
        if is_published:
            self.pool.release_all()
            if is_complete and is_writer and launcher is not None and self.ranks.rank == 0:
                launcher.announce_finish(final_step)

    def _prepare(self, step: int | None, *, wait_for_ranks: bool) -> tuple[int, Content] | None:
        """Return the step and the content to write, if there are any. Takes a snapshot if it can."""
        has_trained = self.voter.serial > 0
        newest = self.pool.newest
        # Take no snapshot if the live state is unsafe, has no new step, or is already in one.
        if step is None or not has_trained or self.pool.newest_at(step) is not None:
            return None if newest is None else (newest.step, newest.read)
        captured = self.state.capture_final(step, self.voter.serial, waits_for_ranks=wait_for_ranks)
        index = self.pool.schedule.next_buffer()
        if index is not None:
            SNAPSHOTS.call(self.copier.begin, captured, self.pool.buffers[index], blocking=True)
            self.copier.wait()
        if (snapshot := self.pool.newest_at(step)) is not None:
            return step, snapshot.read
        # No buffer is free or fits in memory, or the copy has failed, so write from the live tensors.
        live = read_without_snapshot(captured)
        return step, lambda: live
