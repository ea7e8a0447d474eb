"""Decides when a rank takes a snapshot, into which buffer, and when it writes a checkpoint. Does no I/O.

A snapshot is a copy of the training state in shared memory. A checkpoint is a copy on disk.

After each step, the ranks all-reduce their ``Vote`` with a logical OR, so they all make the same decision. A
rank votes only after it has finished copying its previous snapshot. This guarantees that the newest snapshot
is complete on all ranks before any rank overwrites an older one.

A *mirror* is a copy of a snapshot on another node. It is useful only while the other nodes have the same
snapshot, so neither the newest mirrored snapshot nor the one that is being mirrored is overwritten.
"""

from __future__ import annotations

from collections import deque
from datetime import timedelta
from math import inf
from statistics import median
from typing import NamedTuple

from procguard.snapshots.mirrors.schedule import Pace

OVERHEAD = 0.03
"""The fraction of training time that may be spent on snapshots."""
RETRY_S = 60.0
COST_WINDOW_SIZE = 3


class Vote(NamedTuple):
    """A rank's input to the snapshot decision after a step."""

    skip_snapshot: bool = False
    """True if a snapshot would exceed the overhead, or ``snapshot_every`` excludes this step."""
    wants_checkpoint: bool = False
    is_writing: bool = False
    """This rank is still writing a checkpoint to disk."""
    copy_failed: bool = False
    lacks_memory: bool = False
    """This rank ran out of memory for its last snapshot."""
    wants_stop: bool = False
    is_discarded: bool = False
    """The step did not commit on this rank, so the other fields are meaningless."""
    needs_mirror: bool = False
    """This rank has state that other nodes lack, if only its RNG state."""
    skip_mirror: bool = False
    is_mirroring: bool = False
    mirror_failed: bool = False
    mirror_lacks_memory: bool = False
    is_withheld: bool = False
    """The step committed, but its state must not be saved."""
    has_internal_error: bool = False
    """A bug in ProcGuard has kept this rank from saving."""

    @property
    def abandons_mirror(self) -> bool:
        """Whether the mirror in progress, if there is one, may never become complete."""
        return self.mirror_failed or self.copy_failed or self.lacks_memory


class Plan(NamedTuple):
    """What all ranks do at a step boundary."""

    buffer_to_release: int | None = None
    copy_to: int | None = None
    """The buffer that receives a new snapshot. None takes no snapshot."""
    write_checkpoint: bool = False
    """Whether to write a checkpoint. If no snapshot is taken, it is written from the live tensors."""
    mirror: bool = False
    """Whether to mirror the new snapshot."""
    drop_mirrors: bool = False
    """Whether to free all mirrors and make no more, because memory is short."""


class Schedule:
    """The snapshot and checkpoint schedule of one rank.

    Args:
        buffers: the indices of the snapshot buffers, oldest first.
        snapshot_every: the number of steps between snapshots. If None, snapshots are as frequent as
            ``overhead`` allows. If 0, they are taken only for checkpoints. With any setting, the first steps
            also fill each buffer once.
        saved_at: when the newest checkpoint was written, or else when the job started.
        spare: the buffer to add once a rank needs mirrors. None if the job cannot have any.
        mirrored: the buffer whose snapshot was mirrored before a restart.
    """

    def __init__(
        self,
        buffers: list[int],
        snapshot_every: int | None,
        checkpoint_every: int | timedelta,
        saved_at: float,
        spare: int | None = None,
        mirrored: int | None = None,
        overhead: float = OVERHEAD,
    ) -> None:
        self.buffers = buffers
        self._overhead = overhead
        self._snapshot_every = snapshot_every
        self._checkpoint_every = checkpoint_every
        self._unallocated = set(buffers)
        """The buffers that this process has not filled yet.

        Each gets an early snapshot, whatever the cost.
        """
        self._buffer_being_saved: int | None = None
        self._spare = spare
        self._has_mirrors = False
        self._mirrored = mirrored
        self._being_mirrored: int | None = None
        if mirrored is not None:
            self._start_mirrors()
        self._last = Plan()
        self._costs: deque[float] = deque(maxlen=COST_WINDOW_SIZE)
        self._pace = Pace(overhead)
        self._copy_s = 0.0
        self._voted_at = saved_at
        self._copied_at = saved_at
        self._due_at = saved_at + self._interval_s

    @property
    def _interval_s(self) -> float:
        every = self._checkpoint_every
        return every.total_seconds() if isinstance(every, timedelta) else inf

    def record_snapshot_cost(self, cost_s: float, copy_s: float = 0.0) -> None:
        """Record how much training time the last snapshot certainly took, and how long its copy lasted.

        A background copy also slows the step, for example by occupying the PCIe bus. ``Pace`` measures that.
        """
        self._copy_s = copy_s
        self._costs.append(cost_s)

    def request_checkpoint(self) -> None:
        self._due_at = -inf

    def protect_newest(self) -> None:
        """Keep the newest buffer until no rank is writing, because of a checkpoint that no plan began."""
        self._buffer_being_saved = self.buffers[-1]

    def write_failed(self, now: float) -> None:
        """Retry the checkpoint after ``RETRY_S``, unless it is due earlier."""
        self._due_at = min(self._due_at, now + RETRY_S)

    def vote(self, step: int, now: float, *, is_writer: bool) -> Vote:
        """Fill in ``skip_snapshot`` and ``wants_checkpoint``. The caller sets the other fields.

        ``is_writer`` is whether this replica is the one that writes the job's checkpoints.
        """
        self._voted_at = now
        self._pace.step_ended(now)
        if self._last.copy_to is not None:
            self._pace.copy_ended(self._copy_s)
        if isinstance(self._checkpoint_every, int) and step % self._checkpoint_every == 0:
            self.request_checkpoint()
        if self._snapshot_every is not None:
            skip_snapshot = self._snapshot_every == 0 or step % self._snapshot_every != 0
        else:
            # With a mean, one slow snapshot would delay the next three, and a failure would lose more steps.
            cost_s = median(self._costs) if self._costs else 0.0
            skip_snapshot = cost_s > self._overhead * (now - self._copied_at)
            skip_snapshot |= not self._pace.allows_copy(now, self._copy_s)
        return Vote(skip_snapshot, is_writer and now >= self._due_at)

    def decide(self, agreed: Vote) -> Plan:
        """Return the plan, given the all-reduced vote."""
        last = self._last
        buffer_to_release = None
        drop_mirrors = self._update_mirrors(agreed)
        if last.copy_to is not None and (agreed.copy_failed or agreed.lacks_memory):
            self.buffers.remove(last.copy_to)
            # If memory ran out, release the buffer of the failed copy and do not allocate any more buffers.
            # They would not fit either, unless dropping the mirrors makes room for them.
            if agreed.lacks_memory:
                buffer_to_release = last.copy_to
                if not drop_mirrors:
                    self.buffers = [buffer for buffer in self.buffers if buffer not in self._unallocated]
                    self._unallocated.clear()
            else:
                # This buffer has no valid snapshot, so it is overwritten first.
                self.buffers.insert(0, last.copy_to)
            # That checkpoint depended on the failed copy, so it is due again.
            if last.write_checkpoint:
                self._buffer_being_saved = None
                self.request_checkpoint()
        if not agreed.is_writing:
            self._buffer_being_saved = None
        # Mirroring had added one buffer, which is no longer needed.
        if drop_mirrors and buffer_to_release is None and (extra := self.next_buffer()) is not None:
            buffer_to_release = extra
            self.buffers.remove(extra)
            self._unallocated.discard(extra)
        write_checkpoint = agreed.wants_checkpoint and not agreed.is_writing
        is_due = write_checkpoint or not agreed.skip_snapshot or self._unallocated - {self._mirrored}
        copy_to = self.next_buffer() if is_due else None
        mirror = self._has_mirrors and self._being_mirrored is None and not agreed.skip_mirror
        mirror = mirror and copy_to is not None and not agreed.mirror_failed
        if mirror:
            self._being_mirrored = copy_to
        if copy_to is not None:
            self.buffers = [*(buffer for buffer in self.buffers if buffer != copy_to), copy_to]
            self._unallocated.discard(copy_to)
            self._copied_at = self._voted_at
            self._pace.copy_began(self._voted_at)
        if write_checkpoint:
            self._buffer_being_saved = copy_to
            self._due_at = self._voted_at + self._interval_s
        self._last = Plan(buffer_to_release, copy_to, write_checkpoint, mirror, drop_mirrors)
        return self._last

    def next_buffer(self) -> int | None:
        """Return the oldest buffer that no rank is writing to disk, and that the mirrors do not depend on."""
        in_use = self._buffer_being_saved, self._mirrored, self._being_mirrored
        return next((buffer for buffer in self.buffers if buffer not in in_use), None)

    def _update_mirrors(self, agreed: Vote) -> bool:
        """Record the outcome of the mirror in progress. Returns whether to drop the mirrors."""
        if agreed.needs_mirror:
            self._start_mirrors()
        if self._being_mirrored is not None and (agreed.abandons_mirror or not agreed.is_mirroring):
            if not agreed.abandons_mirror:
                self._mirrored = self._being_mirrored
            self._being_mirrored = None
        if not (agreed.lacks_memory or agreed.mirror_lacks_memory):
            return False
        had_mirrors = self._has_mirrors
        self._has_mirrors = False
        self._spare = None
        self._mirrored = None
        self._being_mirrored = None
        return had_mirrors

    def _start_mirrors(self) -> None:
        if self._spare is not None:
            self.buffers.insert(0, self._spare)
            self._unallocated.add(self._spare)
            self._spare = None
            self._has_mirrors = True
