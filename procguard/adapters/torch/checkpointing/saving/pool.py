"""Tracks which of a rank's snapshot buffers are in use, and which one holds the newest snapshot.

A buffer maps a *slot* of shared memory, which is *sealed* once its snapshot is complete. A *mirror* is a copy
of a snapshot on another node. The ``Schedule`` chooses the buffer for each snapshot from the ranks' common
vote, so all ranks keep the same steps.

``Snapshotter`` calls ``record_resume`` if it has resumed from memory, then ``start_mirroring`` and ``start``,
and ``apply`` after each step. The launcher gives each rank four slots, one more than a job can request.
Suppose that the job wants two, and has resumed from slot 1. ``start`` orders them 0, 2, 3, 1, and frees the
memory of 0 and 2. Snapshots then go to 3 and 1 in turn. Slot 0 is added if the job mirrors its snapshots.

``memory.link`` is the connection to the launcher, without which no snapshot survives a restart.
"""

from __future__ import annotations

import logging
import time
from concurrent.futures import Future
from typing import NamedTuple

from procguard.adapters.torch.checkpointing.buffers import Buffer
from procguard.adapters.torch.checkpointing.memory import SnapshotMemory
from procguard.adapters.torch.checkpointing.mirroring import CONSEQUENCE, Mirroring
from procguard.adapters.torch.checkpointing.resume import Resumed
from procguard.adapters.torch.groups.rank_group import RankGroup
from procguard.containment.parts import SNAPSHOTS
from procguard.errors import CheckpointError
from procguard.snapshots.directory import ReadChunk
from procguard.snapshots.format import Part
from procguard.snapshots.options import CheckpointOptions
from procguard.snapshots.schedule import Plan, Schedule, Vote
from procguard.snapshots.slots import NodeSnapshot, SealedSlot, Slot, snapshots_in

_log = logging.getLogger(__name__)


class SnapshotHandle(NamedTuple):
    """A snapshot whose copy may still be in progress."""

    step: int
    buffer: Buffer
    copied: Future[None]
    at: float
    """The Unix time at which the snapshot was taken."""

    def is_sealed(self) -> bool:
        """Wait for the background copy, and return whether the snapshot is complete and valid."""
        try:
            self.copied.result()
        except CheckpointError:
            return False
        return True

    def read(self) -> tuple[Part, ReadChunk]:
        if not self.is_sealed() or (held := self.buffer.slot.read_sealed()) is None:
            raise CheckpointError("the state changed while it was copied")
        return held.metadata.part, held.read


class BufferPool:
    """Applies the decisions of the ``Schedule`` to one rank's buffers and their mirrors.

    ``overhead`` is the fraction of training time that snapshots may take.

    Attributes:
        schedule: refers to the buffers by their index in ``buffers``. It has none until ``start``.
        mirroring: None while the job cannot mirror its snapshots.
        newest: the newest snapshot that is known to be complete on this rank.
    """

    def __init__(
        self, memory: SnapshotMemory, ranks: RankGroup, options: CheckpointOptions, overhead: float
    ) -> None:
        self._memory = memory
        self._ranks = ranks
        self._options = options
        self._overhead = overhead
        self.buffers = memory.buffers
        self.schedule = Schedule([], 0, options.checkpoint_every, time.monotonic())
        self.mirroring: Mirroring | None = None
        self.newest: SnapshotHandle | None = None
        self._resumed_slot: Slot | None = None
        """The slot that this rank has resumed from, until a step completes."""

    def record_resume(self, slot: Slot) -> None:
        """Count an attempt to resume from ``slot``, so that a snapshot that causes crashes is skipped."""
        slot.resumes += 1
        self._resumed_slot = slot

    def record_step(self) -> None:
        """Reset the count of ``record_resume``, because a completed step shows that the snapshot works."""
        if self._resumed_slot is not None:
            self._resumed_slot.resumes = 0
            self._resumed_slot = None

    def start_mirroring(
        self, resumed: Resumed | None, mirrors: list[NodeSnapshot] | None, *, is_only_replica: bool
    ) -> Buffer | None:
        """Set up mirroring if the job can use it. Collective.

        ``mirrors`` are those that this node holds for another. All ranks but its first pass None.

        Returns the buffer whose snapshot still has mirrors from before the restart, if there is one.
        """
        memory = self._memory
        if memory.mirror_link is None:
            return None
        mirroring = Mirroring(memory.mirror_link, self._ranks, memory.nodes)
        # Keep no mirror of a later step than the resumed one, and none at all (-1) unless memory was resumed.
        step = resumed.reader.part.step if resumed is not None and resumed.is_from_memory else -1
        not_newer = [snapshot for snapshot in snapshots_in(memory.slots) if snapshot.step <= step]
        kept = mirroring.find_mirrored(not_newer, mirrors)
        # With replicas, a peer heals a lost node. A mirrored snapshot occupies a buffer, so two are needed.
        is_wanted = is_only_replica and self._num_buffers(resumed) > 1
        # This connects each node to the node that will hold its mirrors in this attempt (``session``).
        if not mirroring.pair(memory.session, kept, is_wanted=is_wanted):
            return None
        self.mirroring = mirroring
        slot = kept.by_rank[self._ranks.rank].slot if kept else None
        return next((buffer for buffer in self.buffers if buffer.slot is slot), None)

    def start(self, resumed: Resumed | None, mirrored: Buffer | None, checkpoint_age_s: float) -> None:
        """Free unneeded buffers, and order the rest so that the loaded snapshot is overwritten last."""
        survives_restart = self._memory.link is not None
        if resumed is not None and self._memory.link is not None:
            self._memory.link.announce_resume()
        # The least important buffers come first. The mirrored snapshot follows, and the resumed one is last.
        importance = [(buffer.slot is self._resumed_slot, buffer is mirrored) for buffer in self.buffers]
        order = sorted(range(len(self.buffers)), key=importance.__getitem__)
        num_unused = len(order) - self._num_buffers(resumed)
        for index in order[:num_unused]:
            self.buffers[index].release()
        if resumed is not None and resumed.is_from_memory and num_unused < len(order):
            copied: Future[None] = Future()
            copied.set_result(None)
            self.newest = SnapshotHandle(
                resumed.reader.part.step, self.buffers[order[-1]], copied, time.time()
            )
        self.schedule = Schedule(
            order[num_unused:],
            # With 0, snapshots are taken only for checkpoints.
            self._options.snapshot_every if survives_restart else 0,
            self._options.checkpoint_every,
            time.monotonic() - checkpoint_age_s,
            # The schedule adds this buffer once a rank needs mirrors.
            spare=order[0] if self.mirroring else None,
            mirrored=self.buffers.index(mirrored) if mirrored else None,
            overhead=self._overhead,
        )

    def apply(self, agreed: Vote, decision: Plan) -> Buffer | None:
        """Free the memory that the ranks have decided to free. Return the buffer for a snapshot, if due."""
        if self.mirroring is not None:
            self.mirroring.observe(agreed)
            if decision.drop_mirrors:
                self.mirroring.drop()
                self.mirroring = None
        if decision.buffer_to_release is not None:
            with SNAPSHOTS:
                self._release_unused()
                if self._ranks.rank == 0:
                    _warn_of_memory_shortage(
                        len(self.schedule.buffers), dropped_mirrors=decision.drop_mirrors
                    )
        return None if decision.copy_to is None else self.buffers[decision.copy_to]

    def abandon_stale_mirror(self) -> None:
        """While mirroring keeps failing, drop this rank's own part of the last mirrored snapshot.

        After a node's loss, a resume prefers that snapshot, however old, because only it has all parts.
        Without the local parts, the resume uses a surviving node's newest snapshot instead.
        """
        mirroring = self.mirroring
        if mirroring is None or mirroring.newest is None or not mirroring.keeps_failing:
            return
        for buffer in self.buffers:
            held = buffer.slot.read_sealed()
            if held is not None and held.metadata.part.snapshot == mirroring.newest.snapshot:
                self.clear(buffer)
        mirroring.newest = None

    def newest_at(self, step: int | None) -> SnapshotHandle | None:
        """Return the newest snapshot if it is of ``step``."""
        return self.newest if self.newest is not None and self.newest.step == step else None

    def read_newest(self) -> SealedSlot | None:
        """Find the newest complete snapshot in the buffers themselves. Unlike ``newest``, thread-safe."""
        complete = filter(None, (buffer.slot.read_sealed() for buffer in self.buffers))
        return max(complete, key=lambda sealed: sealed.metadata.part.step, default=None)

    def clear(self, buffer: Buffer) -> None:
        """Drop the snapshot in ``buffer``, but keep its memory."""
        if self.newest is not None and self.newest.buffer is buffer:
            self.newest = None
        buffer.slot.clear()

    def clear_all(self) -> None:
        """Drop all snapshots, but keep their memory."""
        self.newest = self._resumed_slot = None
        for buffer in self.buffers:
            buffer.slot.clear()

    def release_all(self) -> None:
        """Free the memory of all snapshots, and of the mirrors that this node holds."""
        self.newest = None
        if self.mirroring is not None:
            self.mirroring.drop()
        for buffer in self.buffers:
            buffer.release()

    def _num_buffers(self, resumed: Resumed | None) -> int:
        link = self._memory.link
        wanted = self._options.num_buffers(survives_restart=link is not None)
        # The launcher clears ``has_buffers`` after the node has run out of memory.
        if link is None or link.has_buffers:
            return wanted
        # The launcher has left this snapshot in memory because it could not write it, so it is the only copy.
        return min(wanted, 1) if resumed is not None and resumed.is_from_memory else 0

    def _release_unused(self) -> None:
        kept = [self.buffers[index] for index in self.schedule.buffers]
        for buffer in self.buffers:
            if buffer not in kept:
                buffer.release()
        if self.newest is not None and self.newest.buffer not in kept:
            self.newest = None


def _warn_of_memory_shortage(num_buffers: int, *, dropped_mirrors: bool) -> None:
    if dropped_mirrors:
        _log.warning("Memory is short: snapshots are no longer mirrored to another node, %s", CONSEQUENCE)
        return
    effects = {0: "so each checkpoint pauses training", 1: "so a failure during a copy loses it"}
    effect = effects.get(num_buffers, "which is fewer than requested")
    _log.warning("Memory is short: keeping %d snapshots in memory, %s", num_buffers, effect)
