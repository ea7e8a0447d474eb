"""Copies the live state into a snapshot buffer. From a GPU, the copy overlaps with the next step.

Frozen parameters that the buffer already holds are skipped. Large GPU tensors that change only in an
optimizer step are copied by a thread, and all others immediately. The thread then checks its copies against
digests from the start of the snapshot, and *seals* the buffer, which marks it as complete. If a tensor has
changed meanwhile, that snapshot is discarded, and later ones copy the tensor immediately.

Each snapshot is timed, because the schedule takes snapshots only as often as its overhead allows. ``begin``,
the thread and ``wait`` add their times in that order, never concurrently.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from concurrent import futures
from contextlib import nullcontext
from functools import partial

from procguard.adapters.torch import internals
from procguard.adapters.torch.checkpointing.buffers import Buffer, Copy
from procguard.adapters.torch.checkpointing.disk_writes import STALL_S
from procguard.adapters.torch.checkpointing.mirroring import Mirroring
from procguard.adapters.torch.checkpointing.saving.background import StableTensors
from procguard.adapters.torch.checkpointing.saving.live_state import CapturedState
from procguard.adapters.torch.checkpointing.saving.pool import BufferPool, SnapshotHandle
from procguard.client.progress import pause_progress
from procguard.containment.parts import SNAPSHOTS
from procguard.errors import CheckpointError
from procguard.snapshots.memory import spare_bytes
from procguard.snapshots.slots import Index
from procguard.system.threads import JobThread

SLOW_BUFFER_BYTES = 256 << 20
"""Allocating and pinning a larger buffer is declared as a pause."""

_log = logging.getLogger(__name__)


class Copier:
    """Takes one snapshot at a time. Call ``wait`` before the weights change, and before the next ``begin``.

    Args:
        on_failure: called by ``wait`` if the snapshot could not be completed.
        on_error: called by ``wait`` if an internal error was the reason.
    """

    def __init__(
        self, pool: BufferPool, on_failure: Callable[[], None], on_error: Callable[[], None]
    ) -> None:
        self._pool = pool
        self._on_failure = on_failure
        self._on_error = on_error
        self._thread = JobThread("procguard-snapshot")
        self._stable = StableTensors()
        self._in_flight: SnapshotHandle | None = None
        self._delay_s: float | None = None
        """How long the last snapshot delayed training. None if its buffer was used for the first time."""
        self._duration_s = 0.0
        """How long the last snapshot took, including the wait for other ranks and its background copy."""

    @internals.without_garbage_collection()
    def begin(
        self, state: CapturedState, buffer: Buffer, *, blocking: bool = False, mirror: bool = False
    ) -> SnapshotHandle | None:
        """Begin a snapshot. Returns None if the buffer does not fit in memory.

        Args:
            blocking: copy all tensors before returning.
            mirror: send the completed snapshot to another node.
        """
        began = time.perf_counter()
        capture = state.capture
        part = state.metadata.part
        self._pool.clear(buffer)  # this unseals it, and its bytes stay
        is_new = not buffer.views
        # ``chunks`` (the places of the tensors) stays the same object while the layout is unchanged.
        if buffer.chunks is not part.chunks and not _allocate(buffer, state):
            return None
        # A frozen parameter keeps its *content ID* while it is unchanged. ``holds`` has the IDs in this
        # buffer.
        buffer.holds = dict(buffer.holds.items() & part.content_ids.items())
        outdated = [key for key in buffer.views if key not in buffer.holds]
        stable = self._stable.select([key for key in outdated if key not in part.content_ids], capture)
        # The background copy overlaps with the next forward pass, so it fails for tensors that the forward
        # pass modifies. When a buffer is first used, those may not be known yet.
        background_digests = {} if blocking or is_new else state.digests.of(stable)
        copy_in_background = list(background_digests)
        copy_now = [key for key in outdated if key not in background_digests]
        buffer.copy_of(copy_now, capture.data).run()
        buffer.holds = dict(part.content_ids)
        # A detached tensor keeps its memory if the script assigns to ``.data`` or moves the model meanwhile.
        sources = {key: capture.data[key].detach() for key in copy_in_background}
        copy = buffer.copy_of(copy_in_background, sources)
        self._delay_s = None if is_new else state.cost_s + time.perf_counter() - began
        self._duration_s = state.waited_s
        mirroring = self._pool.mirroring if mirror else None
        if mirroring is not None:
            mirroring.begin(part.snapshot, part.step)
        seal = partial(self._seal, copy, background_digests, buffer, state.metadata, state.end, mirroring)
        self._in_flight = SnapshotHandle(part.step, buffer, self._thread.submit(seal), time.time())
        return self._in_flight

    def wait(self) -> None:
        """Block until the last snapshot is complete or has failed."""
        snapshot, self._in_flight = self._in_flight, None
        if snapshot is None:
            return
        with SNAPSHOTS:
            self._complete(snapshot)
            return
        # The thread must not write to the buffer once the next snapshot has begun.
        futures.wait([snapshot.copied])
        self._on_error()

    def _complete(self, snapshot: SnapshotHandle) -> None:
        began = time.perf_counter()
        if snapshot.is_sealed():  # raises an internal error of the copy thread
            self._pool.newest = snapshot
        else:
            self._on_failure()
        if self._delay_s is not None:
            waited_s = time.perf_counter() - began
            self._pool.schedule.record_snapshot_cost(self._delay_s + waited_s, self._duration_s)
        self._stable.stop_watching()

    @SNAPSHOTS.function()
    def close(self) -> None:
        self._thread.close(STALL_S)

    def _seal(
        self,
        copy: Copy,
        background_digests: dict[str, bytes],
        buffer: Buffer,
        index: Index,
        end: int,
        mirroring: Mirroring | None,
    ) -> None:
        """Copy the remaining tensors and mark the snapshot as complete. Runs on the copy thread."""
        slot = buffer.slot
        began = time.perf_counter()
        copy.run()
        began_cpu = time.thread_time()
        self._stable.verify(buffer.views, background_digests)
        try:
            slot.seal(index, end)
        except (OSError, MemoryError) as error:
            _log.warning("Discarding the snapshot of step %d: %s", index.part.step, error)
            raise CheckpointError(str(error)) from None
        self._duration_s += (self._delay_s or 0.0) + time.perf_counter() - began
        if self._delay_s is not None and not background_digests:
            # Nothing was copied in the background, as in training on a CPU, which this thread competes with.
            self._delay_s += time.thread_time() - began_cpu
        if mirroring is not None:
            mirroring.send(slot, index.part.snapshot)


def _allocate(buffer: Buffer, state: CapturedState) -> bool:
    """Make ``buffer`` hold ``state.end`` bytes. If memory is short, free the buffer and return False."""
    part = state.metadata.part
    pin_memory = any(tensor.is_cuda for tensor in state.capture.data.values())
    try:
        if not buffer.fits(state.end, pin_memory):
            with pause_progress("allocating a snapshot") if state.end > SLOW_BUFFER_BYTES else nullcontext():
                buffer.allocate(state.end, partial(spare_bytes, len(state.metadata.neighbors)), pin_memory)
    except MemoryError as error:
        _log.warning("A snapshot buffer of rank %d does not fit in memory: %s", part.rank, error)
        buffer.release()
        return False
    buffer.arrange(part.chunks)
    return True
