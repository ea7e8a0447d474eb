"""Writes the final checkpoint when training ends or is interrupted."""

from __future__ import annotations

from dataclasses import dataclass

from procguard.adapters.torch.checkpointing.disk_writes import DiskWrites
from procguard.adapters.torch.checkpointing.memory import SnapshotMemory
from procguard.adapters.torch.checkpointing.saving.copying import Copier
from procguard.adapters.torch.checkpointing.saving.pool import BufferPool
from procguard.adapters.torch.checkpointing.saving.voting import Voter
from procguard.adapters.torch.groups.rank_group import RankGroup


@dataclass(frozen=True)
class FinalCheckpoint:
    """Chooses the last state that is safe to save, and writes it."""

    ranks: RankGroup
    memory: SnapshotMemory
    pool: BufferPool
    voter: Voter
    copier: Copier
    writes: DiskWrites

    def write(
        self, step: int | None, *, has_failed: bool, wait_for_ranks: bool, is_writer: bool, is_complete: bool
    ) -> None:
        """``Snapshotter.finish`` describes the arguments. The copier must be idle."""
        link = self.memory.link
        if has_failed:
            if link is not None:
                return  # procguard-run will resume from the last snapshot or write it to disk
            step = None
        elif wait_for_ranks:
            # A rank votes only after completing its previous snapshot. So once all have voted, this rank can
            # overwrite an older one.
            self.voter.wait()
        final_step = self._prepare(step)
        if final_step is None:
            return
        snapshot = self.pool.newest_at(final_step)
        is_published = self.writes.write_final(
            final_step,
            self.copier.checkpoint_content(final_step, self.voter.serial, snapshot),
            self.ranks,
            is_live=snapshot is None,
            waits_for_ranks=wait_for_ranks and step is not None,
            is_writer=is_writer,
            is_complete=is_complete,
        )
        if is_published:
            self.pool.release_all()
            if is_complete and is_writer and link is not None and self.ranks.rank == 0:
                link.announce_finish(final_step)

    def _prepare(self, step: int | None) -> int | None:
        """Return the step to write, or None if there is nothing to save. Takes its snapshot if it can."""
        has_trained = self.voter.serial > 0
        if step is None or not has_trained or self.pool.newest_at(step) is not None:
            return None if self.pool.newest is None else self.pool.newest.step
        index = self.pool.schedule.next_buffer()
        if index is not None and self.copier.begin(
            step, self.voter.serial, self.pool.buffers[index], blocking=True
        ):
            self.copier.wait()
        return step
