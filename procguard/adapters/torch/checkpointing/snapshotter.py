"""Asynchronous checkpointing for one rank, used by the Manager and ``Checkpointer``.

A *snapshot* is a copy of the training state in host memory. Snapshots survive a restart if the process was
launched by ``procguard-run`` (the torchrun replacement). A *checkpoint* is a copy on disk.

All ranks of a replica make the same calls. A typical step is::

    forward, backward     # overlaps with copying the previous step's snapshot
    wait()                # waits for that copy
    vote()                # starts an async all-reduce of a few flags
    optimizer.step()
    step_ended()          # takes a snapshot or checkpoint, depending on the flags
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import ExitStack, closing, nullcontext, suppress
from functools import partial
from typing import Any, NamedTuple

from msgspec.structs import replace

from procguard.adapters.torch import internals
from procguard.adapters.torch.checkpointing.buffers import Buffer, Copy, Versions
from procguard.adapters.torch.checkpointing.capture import Capture, Capturer, Layout, ShardSpec, lay_out
from procguard.adapters.torch.checkpointing.disk_writes import STALL_S, Content, DiskWrites
from procguard.adapters.torch.checkpointing.frozen import FrozenParameters
from procguard.adapters.torch.checkpointing.generators import generator_state
from procguard.adapters.torch.checkpointing.memory import SnapshotMemory
from procguard.adapters.torch.checkpointing.mirroring import CONSEQUENCE, Mirroring, needs_mirror
from procguard.adapters.torch.checkpointing.model_state import ModelState
from procguard.adapters.torch.checkpointing.reader import Reader, bytes_of
from procguard.adapters.torch.checkpointing.resume import Resumed, Resumption, report_borrowed_optimizer_state
from procguard.adapters.torch.checkpointing.settings import SETTINGS_KEY, ScriptSettings
from procguard.adapters.torch.checkpointing.status import CheckpointStatus
from procguard.adapters.torch.groups.rank_group import RankGroup
from procguard.client.healing.device import QueuedWork
from procguard.client.progress import pause_progress
from procguard.errors import CheckpointError, UsageError
from procguard.exit_codes import STOPPED
from procguard.snapshots.directory import CheckpointDirectory, ReadChunk
from procguard.snapshots.format import Chunk, Damaged, Job, Part
from procguard.snapshots.memory import spare_bytes
from procguard.snapshots.options import CheckpointOptions
from procguard.snapshots.owners import check_owner, claim
from procguard.snapshots.schedule import OVERHEAD, Schedule, Vote
from procguard.snapshots.slots import PIECE_BYTES, Index, Slot, Snapshot, snapshots_in
from procguard.snapshots.storage.failures import NO_SPACE, use_directory
from procguard.system.threads import JobThread

COMPARE_FIRST, COMPARE_EVERY = 8, 101
"""The steps that compare replicated tensors. A prime does not coincide with a script's periodic averaging."""
SLOW_BUFFER_BYTES = 256 << 20
"""Allocating and pinning a larger buffer is declared as a pause."""

_log = logging.getLogger(__name__)


class _SnapshotHandle(NamedTuple):
    """A snapshot whose copy may still be in progress."""

    step: int
    buffer: Buffer
    copied: Future[None]
    at: float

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


class Snapshotter:
    """Takes one rank's snapshots and writes its checkpoints. The constructor is a collective call.

    Args:
        read: returns extra state to save, such as a scheduler's. Model, optimizer and RNG state are always
            saved.
        job: identifies a job with several replicas. None for a single-replica job.
        is_only_replica: whether the job has no other replica that could heal this one.
        exits_on_restart: exit as soon as ``procguard-run`` announces a restart. Set this option if the
            process catches SIGTERM, in which case the signal alone would not stop the process.
        may_diverge: whether the script averages its own gradients, so that replicated tensors can differ.
        overhead: the fraction of training time that snapshots may take.

    Attributes:
        files: the open files of the checkpoint that was loaded.
        reached_step: see ``Resumption``.
    """

    def __init__(
        self,
        options: CheckpointOptions,
        ranks: RankGroup,
        model: ModelState,
        read: Callable[[], dict[str, Any]],
        settings: ScriptSettings,
        *,
        replica: str = "0",
        job: Job | None = None,
        is_only_replica: bool = True,
        exits_on_restart: bool = False,
        may_diverge: bool = False,
        needs_every_rank: bool = False,
        overhead: float = OVERHEAD,
    ) -> None:
        self._options, self._ranks, self._model, self._overhead = options, ranks, model, overhead
        self._read, self._replica, self._exits_on_restart = read, replica, exits_on_restart
        self.directory = CheckpointDirectory(options.checkpoint_dir)
        self.files, self._resources = ExitStack(), ExitStack()
        self._is_only_replica, self._settings, self.reached_step = is_only_replica, settings, 0
        self._mirroring: Mirroring | None = None
        self._needs_mirror = self._needs_every_rank = needs_every_rank
        self._memory = SnapshotMemory(self.directory, ranks, self._on_restart, self._resources)
        self._link, self._buffers = self._memory.link, self._memory.buffers
        self._job = job or Job("a job with one replica", self._memory.places)
        self._copier = JobThread("procguard-snapshot")
        self._resources.callback(self._copier.close, STALL_S)
        self._is_symmetric = all(ranks.gather(model.is_distributed_over(ranks.size)))
        """False for pipeline stages and engines' own shards. Resuming then needs the same world size."""
        self._capturer = Capturer(model, ranks.rank)
        self._compares = may_diverge and any(ranks.gather(len(model.replicated_ranks) > 1))
        self._frozen = self._resources.enter_context(closing(FrozenParameters()))
        self._layout: tuple[list[ShardSpec], Layout] | None = None
        self._volatile: set[str] = set()
        """Keys of tensors that were modified outside ``optimizer.step``. They are copied synchronously."""
        self._versions = Versions((), {})
        self._in_flight: _SnapshotHandle | None = None
        self._newest: _SnapshotHandle | None = None
        self._resumed_slot: Slot | None = None
        self._votes: Callable[[], list[int]] | None = None
        self._own_vote = Vote()
        self._num_votes = 0
        self._last_commit_vote = 0
        """The value of ``_num_votes`` at the last successful step. It makes the IDs of snapshots unique."""
        self._cost_s: float | None = None
        """How long the last snapshot delayed training. None if its buffer was used for the first time."""
        self._copy_s = 0.0
        self._writes = DiskWrites(self.directory, options.keep_checkpoints)
        self._disk = self._writes.status

    def _on_restart(self) -> None:
        if self._exits_on_restart:
            os._exit(STOPPED)

    # --- resuming -----------------------------------------------------------------------------------

    def resume(self, read: Callable[[Reader], dict[str, Any]], load: Callable[[Resumed], None]) -> None:
        """Load the newest intact state, if there is one, and mark the directory as in use by this job.

        Args:
            read: reads everything except the model, optimizer and RNG state.
            load: applies the state, including the model and the optimizer.

        Raises:
            UsageError: the directory belongs to another model or job. It was not changed.
            CheckpointError: no checkpoint is intact.
        """
        try:
            self._resume(read, load)
        except BaseException:
            self.close()
            raise

    def _resume(self, read: Callable[[Reader], dict[str, Any]], load: Callable[[Resumed], None]) -> None:
        ranks = self._ranks
        self._model.compare_optimizers(ranks)
        self._job = replace(self._job, since=ranks.gather(time.time())[0])
        ranks.run_on_all_ranks(partial(use_directory, self.directory.path, self.directory.storage.check))
        ranks.run_on_all_ranks(partial(self._on_rank_0, partial(check_owner, self.directory.path, self._job)))
        if ranks.rank == 0:
            with suppress(OSError):
                self.directory.publish_abandoned()
        with ExitStack() as stack:
            mirrors = self._memory.held_mirrors(stack) if ranks.rank == self._memory.neighbors[0] else None
            resumption = Resumption(
                self.directory, ranks, self._memory, mirrors, is_only_replica=self._is_only_replica
            )
            resumed = resumption.run(partial(self.read_state, read), self.files)
        self.reached_step = resumption.reached_step
        if resumed is not None:
            if (slot := resumed.slot) is not None:
                slot.resumes += 1
                self._resumed_slot = slot
            ranks.run_on_all_ranks(partial(self._load, load, resumed))
        ranks.run_on_all_ranks(partial(self._on_rank_0, self._claim_directory))
        ranks.run_on_all_ranks(partial(self._on_rank_0, partial(self._review_checkpoints, resumed)))
        self._disk.newest = (found := ranks.gather(self._disk.newest)[0]) and tuple(found)
        self.directory.job = self._job
        self._plan_buffers(resumed, self._pair(resumed, mirrors))
        if resumed is not None and resumed.is_restored:
            self._save_restored()

    def _save_restored(self) -> None:
        """Begin a checkpoint, because the mirror that the lost node held is gone."""
        if self._newest is None:
            self._schedule.request_checkpoint()
        else:
            self._schedule.protect_newest()
            self._writes.begin(self._newest.step, self._newest.read, is_live=False)

    def _pair(self, resumed: Resumed | None, mirrors: list[Snapshot] | None) -> Buffer | None:
        """Set up mirroring if the job can use it. Return the buffer whose mirrors outlived a restart."""
        if self._memory.mirror_link is None:
            return None
        mirroring = Mirroring(self._memory.mirror_link, self._ranks, self._memory.nodes)
        step = resumed.reader.part.step if resumed and resumed.slot else -1
        not_newer = [each for each in snapshots_in(self._memory.slots) if each.step <= step]
        kept = mirroring.find_mirrored(not_newer, mirrors)
        is_wanted = self._is_only_replica and self._options.num_buffers(survives_restart=True) > 1
        if not mirroring.pair(self._memory.session, kept, is_wanted=is_wanted):
            return None
        self._mirroring = mirroring
        slot = kept.by_rank[self._ranks.rank].slot if kept else None
        return next((each for each in self._buffers if each.slot is slot), None)

    def read_state(self, read: Callable[[Reader], dict[str, Any]], reader: Reader) -> dict[str, Any]:
        self._model.materialize(reader.skeleton["model"])
        own, part = self._model.read(), reader.part
        if part.ranks != self._ranks.size and not part.is_symmetric:
            raise self.mismatch_error(
                f"it was saved by {part.ranks} ranks, and this job has {self._ranks.size}; pipeline stages, "
                "DeepSpeed, FSDP1 and state without a model cannot be divided among another number of ranks"
            )
        if difference := self._model.describe_mismatch(own, reader.skeleton):
            raise self.mismatch_error(difference)
        state = {
            key: reader.read((key,), own.get(key), self._model) if key in reader.skeleton else None
            for key in (*own, "rng")
        }
        if (part.replica, part.rank) != (self._replica, self._ranks.rank):
            state["rng"] = None
        return state | read(reader)

    def _load(self, load: Callable[[Resumed], None], resumed: Resumed) -> None:
        saved, is_same_rank = resumed.reader.skeleton.get(SETTINGS_KEY), resumed.state["rng"] is not None
        self._settings.load(saved, is_same_rank=is_same_rank, logs=not self._ranks.rank)
        if not is_same_rank and self._is_only_replica and self._ranks.rank < resumed.reader.part.ranks:
            _log.warning(
                "The random number generators of rank %d were not saved, so they are reseeded. With dropout, "
                "the result can differ from that of an uninterrupted job",
                self._ranks.rank,
            )
        if resumed.slot is None:
            with suppress(Damaged, OSError):  # in a part that no rank needs
                report_borrowed_optimizer_state(
                    resumed.reader, self._ranks, self._model.shares_optimizer_state
                )
        try:
            load(resumed)
        except UsageError as error:
            raise self.mismatch_error(str(error)) from None

    def mismatch_error(self, why: str) -> UsageError:
        return UsageError(
            f"checkpoint_dir {str(self.directory.path)!r} holds the checkpoints of a different model or "
            f"setup: {why}. Choose another directory, or restore the previous setup"
        )

    def _on_rank_0(self, function: Callable[[], object]) -> None:
        if self._ranks.rank == 0:
            use_directory(self.directory.path, function)

    def _claim_directory(self) -> None:
        try:
            self._resources.callback(
                claim(self.directory.path, self._job, self._replica, self._memory.session).close
            )
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise
            self._disk.report(f"cannot claim the directory: {error}")

    def _review_checkpoints(self, resumed: Resumed | None) -> None:
        for step in resumed.damaged if resumed else ():
            self.directory.mark_damaged(step)
        for step in self.directory.steps()[:1]:
            with suppress(Damaged):
                self._disk.newest = step, self.directory.published_at(step)

    def _plan_buffers(self, resumed: Resumed | None, mirrored: Buffer | None) -> None:
        """Free unneeded buffers, and order the rest so that the loaded snapshot is overwritten last."""
        importance = [(each.slot is self._resumed_slot, each is mirrored) for each in self._buffers]
        order = sorted(range(len(self._buffers)), key=importance.__getitem__)
        unused = len(order) - self._options.num_buffers(self._link is not None)
        for index in order[:unused]:
            self._buffers[index].release()
        if resumed is not None and resumed.slot is not None and unused < len(order):
            copied: Future[None] = Future()
            copied.set_result(None)
            buffer = self._buffers[order[-1]]
            self._newest = _SnapshotHandle(resumed.reader.part.step, buffer, copied, time.time())
        age_s = max(0.0, time.time() - self._disk.newest[1]) if self._disk.newest else 0.0
        every = self._options.snapshot_every if self._link else 0
        self._schedule = Schedule(
            order[unused:],
            every,
            self._options.checkpoint_every,
            time.monotonic() - age_s,
            spare=order[0] if self._mirroring else None,
            mirrored=self._buffers.index(mirrored) if mirrored else None,
            overhead=self._overhead,
        )

    # --- each step ----------------------------------------------------------------------------------

    def wait(self) -> None:
        """Block until background copies have finished, so that the weights can be modified safely."""
        taken, self._in_flight = self._in_flight, None
        if taken is not None:
            began = time.perf_counter()
            if taken.is_sealed():
                self._newest = taken
            else:
                self._own_vote = self._own_vote._replace(copy_failed=True)
            if self._cost_s is not None:
                self._schedule.record_snapshot_cost(self._cost_s + time.perf_counter() - began, self._copy_s)
        self._writes.release_live_tensors()
        self._volatile.update(self._versions.changed())
        self._versions = Versions((), {})

    def request_checkpoint(self) -> None:
        """Write a checkpoint after the next ``vote`` as the writer. One rank's request is enough."""
        self._schedule.request_checkpoint()

    def save_soon(self) -> None:
        """Start writing the newest snapshot to disk, and also checkpoint after the next step. Thread-safe."""
        self._schedule.request_checkpoint()
        with suppress(OSError):  # another thread may have closed the snapshot buffers
            complete = filter(None, (buffer.slot.read_sealed() for buffer in self._buffers))
            if held := max(complete, key=lambda each: each.metadata.part.step, default=None):
                self._writes.begin_extra(held.metadata.part, held.read)

    def set_blocked(self, is_blocked: bool) -> None:
        """While training is blocked, have ``procguard-run`` write the newest snapshot. Thread-safe."""
        if self._link is not None:
            self._link.request_save(is_blocked)
        elif is_blocked:
            self.save_soon()

    def vote(self, step: int | None, *, is_writer: bool = True, wants_stop: bool = False) -> None:
        """Start the all-reduce in which the ranks decide whether to snapshot, checkpoint or stop.

        ``step`` is None if this rank discarded the step. The rank then still takes part in the all-reduce.
        ``is_writer`` is whether this replica is responsible for writing checkpoints.
        """
        self._num_votes += 1
        if step is None:
            self._votes = self._ranks.begin_max(Vote(is_discarded=True))
            return
        self.wait()
        self._last_commit_vote = self._num_votes
        if self._resumed_slot is not None:
            self._resumed_slot.resumes, self._resumed_slot = 0, None
        if self._options.keep_every and step % self._options.keep_every == 0:
            self._schedule.request_checkpoint()
        timing = self._schedule.vote(step, time.monotonic(), is_writer=is_writer)
        vote = self._own_vote._replace(
            skip_snapshot=timing.skip_snapshot,
            wants_checkpoint=timing.wants_checkpoint,
            is_writing=self._is_writing(),
            wants_stop=wants_stop,
        )
        if self._mirroring is not None:
            vote = self._mirroring.vote(vote._replace(needs_mirror=self._needs_mirror), time.monotonic())
        self._votes = self._ranks.begin_max(vote)

    @property
    def is_voting(self) -> bool:
        return self._votes is not None

    def discard(self) -> None:
        """Drop this rank's part of every snapshot. This is not a collective."""
        self.wait()
        self._newest = self._resumed_slot = None
        for buffer in self._buffers:
            buffer.slot.clear()

    def retract_checkpoint(self) -> None:
        """Set aside this rank's last checkpoint, which would take precedence over the peers' snapshots."""
        if self.outlives_process:
            self._writes.retract(self._replica)

    def withhold(self, *, wants_stop: bool) -> None:
        """Replace ``vote`` for a committed step whose state must not be resumed, and drop all snapshots."""
        self.discard()
        self._num_votes += 1
        self._votes = self._ranks.begin_max(Vote(wants_stop=wants_stop, is_withheld=True))

    def step_ended(self, step: int) -> bool:
        """Take a snapshot and begin a checkpoint, if they are due. Returns whether a rank voted to stop."""
        votes, self._votes = self._votes, None
        if votes is None:
            return False
        agreed = Vote(*map(bool, votes()))
        if agreed.is_discarded:
            return False
        if agreed.is_withheld:
            return agreed.wants_stop
        plan, self._own_vote = self._schedule.decide(agreed), Vote()
        is_due = self._num_votes <= COMPARE_FIRST or not self._num_votes % COMPARE_EVERY
        is_due = is_due or plan.write_checkpoint or agreed.wants_stop
        if self._compares and is_due and self._model.compare_values(self._ranks):
            self._capturer = Capturer(self._model, self._ranks.rank)
        if self._mirroring is not None:
            self._mirroring.observe(agreed)
            if plan.drop_mirrors:
                self._mirroring.drop()
                self._mirroring = None
        if plan.buffer_to_release is not None:
            self._release_unused(dropped_mirrors=plan.drop_mirrors)
        buffer = None if plan.copy_to is None else self._buffers[plan.copy_to]
        if buffer is not None and not self._begin_snapshot(step, buffer, mirror=plan.mirror):
            self._own_vote = Vote(lacks_memory=True)
        elif plan.write_checkpoint:
            self._writes.begin(step, self._content(step, self._in_flight), is_live=self._in_flight is None)
        return agreed.wants_stop

    def _release_unused(self, *, dropped_mirrors: bool) -> None:
        kept = [self._buffers[index] for index in self._schedule.buffers]
        for buffer in self._buffers:
            if buffer not in kept:
                buffer.release()
        if self._newest is not None and self._newest.buffer not in kept:
            self._newest = None
        if self._ranks.rank == 0 and dropped_mirrors:
            _log.warning("Memory is short: snapshots are no longer mirrored to another node, %s", CONSEQUENCE)
        elif self._ranks.rank == 0:
            effect = "so a failure during a copy loses it" if kept else "so each checkpoint pauses training"
            _log.warning(
                "Memory is short: keeping %d snapshots in memory, %s",
                len(kept),
                effect if len(kept) <= 1 else "which is fewer than requested",
            )

    def _capture(self, step: int) -> tuple[Part, Capture, int]:
        rank = self._ranks.rank
        state = self._model.read() | self._read() | {"rng": generator_state()}
        state[SETTINGS_KEY] = self._settings.encode()
        capture = self._capturer.capture(state)
        if self._layout is None or self._layout[0] != capture.shards:
            self._layout = capture.shards, lay_out(capture.shards, rank, self._memory.nodes)
            is_unique = self._needs_every_rank or not self._is_symmetric
            self._needs_mirror = is_unique or needs_mirror(capture, self._memory.nodes)
        chunks, end, sources = self._layout[1]
        name, size = f"{self._memory.session}-{self._last_commit_vote}", self._ranks.size
        part = Part(name, step, rank, size, self._replica, self._is_symmetric, capture.structure, chunks)
        part = replace(part, job=self._job, keep_every=self._options.keep_every or 0, sources=sources)
        return part, capture, end

    @internals.without_garbage_collection()
    def _begin_snapshot(
        self, step: int, buffer: Buffer, *, blocking: bool = False, mirror: bool = False
    ) -> bool:
        """Begin a snapshot. Returns False if the buffer does not fit in memory."""
        began = time.perf_counter()
        part, capture, end = self._capture(step)
        if self._newest is not None and self._newest.buffer is buffer:
            self._newest = None
        buffer.slot.clear()
        is_new = not buffer.views
        if buffer.chunks is not part.chunks:
            pins = any(each.is_cuda for each in capture.data.values())
            try:
                with pause_progress("allocating a snapshot") if end > SLOW_BUFFER_BYTES else nullcontext():
                    buffer.allocate(part.chunks, end, partial(spare_bytes, len(self._memory.neighbors)), pins)
            except MemoryError as error:
                _log.warning("A snapshot buffer of rank %d does not fit in memory: %s", part.rank, error)
                buffer.release()
                return False
        up_to_date = self._frozen.copy(buffer, capture.data)
        stable = self._stable_keys(capture)
        now = [key for key in buffer.views if key not in stable and key not in up_to_date]
        later = [key for key in buffer.views if key in stable and key not in up_to_date]
        self._versions = Versions(later, capture.tensors)
        # The background copy overlaps with the next forward pass, so it is unsafe for tensors that the
        # forward pass modifies. When a buffer is first used, those may not be known yet.
        if blocking or is_new:
            now, later = now + later, []
        buffer.copy_of(now, capture.data).run()
        copy = buffer.copy_of(later, capture.data)
        index = Index(part, self._memory.neighbors, self._job, self._options.keep_checkpoints)
        index = replace(index, needs_every_rank=self._needs_every_rank)
        self._cost_s = None if is_new else time.perf_counter() - began
        mirroring = self._mirroring if mirror else None
        if mirroring is not None:
            mirroring.begin(part.snapshot, step)
        versions = self._versions if later else Versions((), {})
        finish = partial(self._seal, copy, versions, buffer.slot, index, end, mirroring)
        self._in_flight = _SnapshotHandle(step, buffer, self._copier.submit(finish), time.time())
        return True

    def _stable_keys(self, capture: Capture) -> frozenset[str]:
        """Return the keys of the tensors that can be read until the next update."""
        return capture.trained - self._volatile if self._volatile else capture.trained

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
        began, began_at = time.thread_time(), time.perf_counter()
        copy.run()
        if changed := versions.changed():
            raise CheckpointError(f"{changed[0]!r} changed while it was copied")
        try:
            slot.seal(index, end)
        except (OSError, MemoryError) as error:
            _log.warning("Discarding the snapshot of step %d: %s", index.part.step, error)
            raise CheckpointError(str(error)) from None
        self._copy_s = (self._cost_s or 0.0) + time.perf_counter() - began_at
        if self._cost_s is not None and copy.uses_cpu:  # a background copy competes with training for CPU
            self._cost_s += time.thread_time() - began
        if mirroring is not None:
            mirroring.send(slot, index.part.snapshot)

    # --- writing to disk ----------------------------------------------------------------------------

    def _content(self, step: int, taken: _SnapshotHandle | None) -> Content:
        """Return the content of a snapshot, or of the live tensors if ``taken`` is None."""
        if taken is not None:
            return taken.read
        live = self._read_live(step)
        return lambda: live

    def _read_live(self, step: int) -> tuple[Part, ReadChunk]:
        part, capture, _ = self._capture(step)
        tensors = {chunk.key: capture.data[chunk.key].detach() for chunk in part.chunks}
        stable = self._stable_keys(capture)
        self._versions = versions = Versions(tensors.keys() & stable, capture.tensors)
        tensors |= {key: each.clone() for key, each in tensors.items() if key not in stable}
        queued = QueuedWork()

        def read(chunk: Chunk) -> Iterator[memoryview]:
            with queued.wait_and_use_side_stream():
                view = bytes_of(tensors[chunk.key].cpu().resolve_conj().resolve_neg().contiguous())
            yield from (view[start : start + PIECE_BYTES] for start in range(0, len(view), PIECE_BYTES))
            if versions.has_changed(chunk.key):
                raise CheckpointError(f"{chunk.key!r} changed while it was written")

        return part, read

    def _is_writing(self) -> bool:
        return self._writes.is_writing(on_failure=lambda: self._schedule.write_failed(time.monotonic()))

    def status(self) -> CheckpointStatus:
        """Never blocks on disk I/O."""
        now, newest, checkpoint = time.time(), self._newest if self._link else None, self._disk.newest
        status = CheckpointStatus(
            newest.step if newest else None,
            max(0.0, now - newest.at) if newest else None,
            checkpoint[0] if checkpoint else None,
            max(0.0, now - checkpoint[1]) if checkpoint else None,
            len(self._schedule.buffers),
            self._disk.error,
        )
        if mirrored := self._mirroring and self._mirroring.newest:
            status.mirror_step, status.mirror_age_s = mirrored.step, max(0.0, now - mirrored.at)
        elif len(set(self._memory.nodes)) > 1 and not self._needs_mirror:  # each node has the whole state
            status.mirror_step, status.mirror_age_s = status.snapshot_step, status.snapshot_age_s
        return status

    # --- shutdown -----------------------------------------------------------------------------------

    def finish(
        self,
        step: int | None,
        *,
        has_failed: bool,
        wait_for_ranks: bool,
        is_writer: bool = True,
        is_complete: bool = False,
    ) -> None:
        """Write the final checkpoint. Starts no collectives, so it is safe in an exit handler.

        Training may continue afterward.

        Args:
            step: the step to save. If the live tensors may be inconsistent, pass None to save the newest
                snapshot instead.
            has_failed: whether training is ending because of an exception, perhaps on this rank only.
            wait_for_ranks: block until the other ranks have written their shards too.
            is_writer: False if another replica is expected to write this checkpoint.
            is_complete: whether to record that the job has finished.

        Raises:
            CheckpointError: the write failed.
        """
        self.wait()
        if has_failed and self._link is not None:
            return  # procguard-run will resume from the last snapshot or write it to disk
        if has_failed:
            step = None
        elif wait_for_ranks and self._votes is not None:
            # Wait until all ranks have voted. After a successful step, a rank votes only after completing its
            # previous snapshot.
            self._votes()
        wait_for_ranks &= step is not None
        has_snapshot = self._newest is not None and self._newest.step == step
        if step is not None and self._last_commit_vote and not has_snapshot:
            index = self._schedule.next_buffer()
            if index is not None and self._begin_snapshot(step, self._buffers[index], blocking=True):
                self.wait()
        elif self._newest is None:
            return
        else:
            step = self._newest.step
        taken = self._newest if self._newest is not None and self._newest.step == step else None
        if self._writes.write_final(
            step,
            self._content(step, taken),
            self._ranks,
            is_live=taken is None,
            waits_for_ranks=wait_for_ranks,
            is_writer=is_writer,
            is_complete=is_complete,
        ):
            self._release_all()
            if is_complete and is_writer and self._link is not None and self._ranks.rank == 0:
                self._link.announce_finish(step)

    def _release_all(self) -> None:
        self._newest = None
        if self._mirroring is not None:
            self._mirroring.drop()
        for buffer in self._buffers:
            buffer.release()

    @property
    def outlives_process(self) -> bool:
        """Whether ``procguard-run`` holds snapshots, which it writes to disk when it is interrupted."""
        return self._link is not None and bool(self._schedule.buffers)

    def announce_earlier_steps(self, steps: int) -> None:
        """Tell ``procguard-run`` that the reported progress includes ``steps`` of earlier trainings."""
        if self._link is not None:
            self._link.announce_earlier_steps(steps)

    def announce_stop(self) -> None:
        """Tell ``procguard-run`` that this process is exiting on request and must not be restarted."""
        if self._link is not None:
            self._link.announce_stop()

    def close(self) -> None:
        """Release the checkpoint directory. ``procguard-run`` keeps any snapshots not yet written to disk."""
        self._exits_on_restart = False
        self._writes.close()
        self.files.close()
        self._resources.close()
        for buffer in self._buffers:
            buffer.unmap()
