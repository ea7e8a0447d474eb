"""Copies the live state into a snapshot buffer, mostly while the next step is running."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial

from procguard.adapters.torch import internals
from procguard.adapters.torch.checkpointing.buffers import Buffer, Copy, Versions
from procguard.adapters.torch.checkpointing.disk_writes import STALL_S, Content, DiskWrites
from procguard.adapters.torch.checkpointing.frozen import FrozenParameters
from procguard.adapters.torch.checkpointing.mirroring import Mirroring
from procguard.adapters.torch.checkpointing.saving.live_state import (
    CapturedState,
    LiveState,
    StableTensors,
    read_without_snapshot,
)
from procguard.adapters.torch.checkpointing.saving.pool import BufferPool, SnapshotHandle
from procguard.client.progress import pause_progress
from procguard.errors import CheckpointError
from procguard.snapshots.memory import spare_bytes
from procguard.snapshots.slots import Index, Slot
from procguard.system.threads import JobThread

SLOW_BUFFER_BYTES = 256 << 20
"""Allocating and pinning a larger buffer is declared as a pause."""

_log = logging.getLogger(__name__)


class Copier:
    """Takes one snapshot at a time. Call ``wait`` before the weights change, and before the next ``begin``.

    Args:
        on_failure: called by ``wait`` if the snapshot could not be completed.
    """

    def __init__(
        self, state: LiveState, pool: BufferPool, writes: DiskWrites, on_failure: Callable[[], None]
    ) -> None:
        self._state, self._pool, self._writes, self._on_failure = state, pool, writes, on_failure
        self._thread = JobThread("procguard-snapshot")
        self._frozen = FrozenParameters()
        self._stable = StableTensors()
        self._in_flight: SnapshotHandle | None = None
        self._cost_s: float | None = None
        """How long the last snapshot delayed training. None if its buffer was used for the first time."""
        self._copy_s = 0.0
        """How long the last snapshot took, including its background copy."""

    @internals.without_garbage_collection()
    def begin(
        self, step: int, serial: int, buffer: Buffer, *, blocking: bool = False, mirror: bool = False
    ) -> SnapshotHandle | None:
        """Begin a snapshot. Returns None if the buffer does not fit in memory.

        Args:
            serial: see ``LiveState.capture``.
            blocking: copy all tensors before returning.
            mirror: send the completed snapshot to another node.
        """
        began = time.perf_counter()
        state = self._state.capture(step, serial)
        capture, part = state.capture, state.index.part
        self._pool.clear(buffer)
        is_new = not buffer.views
        if buffer.chunks is not part.chunks and not _allocate(buffer, state):
            return None
        up_to_date = self._frozen.copy(buffer, capture.data)
        stable = self._stable.keys(capture)
        now = [key for key in buffer.views if key not in stable and key not in up_to_date]
        later = [key for key in buffer.views if key in stable and key not in up_to_date]
        versions = self._stable.watch(later, capture)
        # The background copy overlaps with the next forward pass, so it is unsafe for tensors that the
        # forward pass modifies. When a buffer is first used, those may not be known yet.
        if blocking or is_new:
            now, later, versions = now + later, [], Versions((), {})
        buffer.copy_of(now, capture.data).run()
        copy = buffer.copy_of(later, capture.data)
        self._cost_s = None if is_new else time.perf_counter() - began
        mirroring = self._pool.mirroring if mirror else None
        if mirroring is not None:
            mirroring.begin(part.snapshot, step)
        seal = partial(self._seal, copy, versions, buffer.slot, state.index, state.end, mirroring)
        self._in_flight = SnapshotHandle(step, buffer, self._thread.submit(seal), time.time())
        return self._in_flight

    def checkpoint_content(self, step: int, serial: int, snapshot: SnapshotHandle | None) -> Content:
        """Return what a checkpoint should contain: ``snapshot``, or the live tensors if it is None."""
        if snapshot is not None:
            return snapshot.read
        live = read_without_snapshot(self._state.capture(step, serial), self._stable)
        return lambda: live

    def wait(self) -> None:
        """Block until neither a snapshot nor a checkpoint reads the live tensors."""
        snapshot, self._in_flight = self._in_flight, None
        if snapshot is not None:
            began = time.perf_counter()
            if snapshot.is_sealed():
                self._pool.newest = snapshot
            else:
                self._on_failure()
            if self._cost_s is not None:
                waited_s = time.perf_counter() - began
                self._pool.schedule.record_snapshot_cost(self._cost_s + waited_s, self._copy_s)
        self._writes.release_live_tensors()
        self._stable.stop_watching()

    def close(self) -> None:
        try:
            self._frozen.close()
        finally:
            self._thread.close(STALL_S)

    def _seal(
        self,
        copy: Copy,
        versions: Versions,
        slot: Slot,
        index: Index,
        end: int,
        mirroring: Mirroring | None,
    ) -> None:
        """Copy the remaining tensors and mark the snapshot as complete. Runs on the copy thread."""
        began_cpu, began = time.thread_time(), time.perf_counter()
        copy.run()
        if changed := versions.changed():
            raise CheckpointError(f"{changed[0]!r} changed while it was copied")
        try:
            slot.seal(index, end)
        except (OSError, MemoryError) as error:
            _log.warning("Discarding the snapshot of step %d: %s", index.part.step, error)
            raise CheckpointError(str(error)) from None
        self._copy_s = (self._cost_s or 0.0) + time.perf_counter() - began
        if self._cost_s is not None and copy.uses_cpu:  # a background copy competes with training for CPU
            self._cost_s += time.thread_time() - began_cpu
        if mirroring is not None:
            mirroring.send(slot, index.part.snapshot)


def _allocate(buffer: Buffer, state: CapturedState) -> bool:
    """Make ``buffer`` fit ``state``. If there is too little memory, free the buffer and return False."""
    part = state.index.part
    pin_memory = any(each.is_cuda for each in state.capture.data.values())
    try:
        with pause_progress("allocating a snapshot") if state.end > SLOW_BUFFER_BYTES else nullcontext():
            buffer.allocate(
                part.chunks, state.end, partial(spare_bytes, len(state.index.neighbors)), pin_memory
            )
    except MemoryError as error:
        _log.warning("A snapshot buffer of rank %d does not fit in memory: %s", part.rank, error)
        buffer.release()
        return False
    return True
