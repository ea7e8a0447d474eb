"""Asynchronous checkpointing for one rank, used by the Manager and ``Checkpointer``.

A *snapshot* is a copy of the training state in host memory. Snapshots survive a restart if the process was
launched by ``procguard-run`` (the torchrun replacement). A *checkpoint* is a copy on disk. A *mirror* is a
copy of a snapshot in another node's memory, from which the job resumes if this node is lost.

All ranks of a replica make the same calls. A typical step is::

    forward, backward     # on a GPU, overlaps with copying the previous step's snapshot
    wait()                # waits for that copy
    vote()                # starts an async all-reduce of a few flags
    optimizer.step()
    step_ended()          # takes a snapshot or checkpoint, depending on the flags

This module puts the calls in order. The packages ``resuming`` and ``saving`` do the work.

``Voter`` runs the all-reduce, and turns the agreed flags into a ``Plan``. Its ``record_...`` methods pass a
rank's failure to the others in the next vote. ``BufferPool`` provides the buffer, ``LiveState`` *captures*
the state (finds its tensors), ``Copier`` copies them, and ``DiskWrites`` writes checkpoints. ``Protection``
exists only with ``check``: it warns of a failed snapshot, and retries at growing intervals. ``memory.link``
is the connection to the launcher, or None.

Whatever a rank does on its own to save a step is behind the boundary ``SNAPSHOTS``, and ``Retries`` responds
to its errors. The collectives and the plan are not, because all ranks must agree on them.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing, suppress
from functools import partial
from typing import Any, NamedTuple

from msgspec.structs import replace

from procguard.adapters.torch import internals
from procguard.adapters.torch.checkpointing.buffers import Buffer
from procguard.adapters.torch.checkpointing.console import JobConsole
from procguard.adapters.torch.checkpointing.disk_writes import DiskWrites
from procguard.adapters.torch.checkpointing.memory import SnapshotMemory
from procguard.adapters.torch.checkpointing.protection import Protection, RestoreCheck
from procguard.adapters.torch.checkpointing.reader import Reader
from procguard.adapters.torch.checkpointing.resume import Resumed, Resumption
from procguard.adapters.torch.checkpointing.resuming.claim import DirectoryClaim
from procguard.adapters.torch.checkpointing.resuming.filled_tensors import FilledTensors
from procguard.adapters.torch.checkpointing.resuming.loading import StateLoader, report_diverged_ranks
from procguard.adapters.torch.checkpointing.saving import copying, voting
from procguard.adapters.torch.checkpointing.saving.live_state import (
    CaptureBroken,
    CapturedState,
    CaptureFailed,
    LiveState,
    SnapshotLabels,
    read_without_snapshot,
)
from procguard.adapters.torch.checkpointing.saving.pool import BufferPool
from procguard.adapters.torch.checkpointing.saving.restart_exit import RestartExit
from procguard.adapters.torch.checkpointing.saving.retries import Retries
from procguard.adapters.torch.checkpointing.saving.shutdown import FinalCheckpoint
from procguard.adapters.torch.checkpointing.settings import ScriptSettings
from procguard.adapters.torch.checkpointing.status import CheckpointStatus
from procguard.adapters.torch.groups.rank_group import RankGroup
from procguard.adapters.torch.state.model import ModelState
from procguard.client.stop_signals import StopSignals
from procguard.containment.parts import SNAPSHOTS
from procguard.errors import CheckpointError, UsageError
from procguard.exit_codes import STOPPED, forbid_restart
from procguard.snapshots.directory import CheckpointDirectory
from procguard.snapshots.format import ONE_REPLICA, Chunk, Job
from procguard.snapshots.options import CheckpointOptions
from procguard.snapshots.schedule import OVERHEAD, Plan
from procguard.snapshots.slots import Slot

# Release 13b36b59 defined these constants here.
COMPARE_FIRST = voting.COMPARE_FIRST
COMPARE_EVERY = voting.COMPARE_EVERY
SLOW_BUFFER_BYTES = copying.SLOW_BUFFER_BYTES


class Saved(NamedTuple):
    """A snapshot or checkpoint that has been begun."""

    name: str
    slot: Slot | None
    is_checkpoint: bool
    chunks: Sequence[Chunk] = ()

    @property
    def size(self) -> int:
        """The bytes of this rank's tensors."""
        return sum({chunk.start: chunk.length for chunk in self.chunks if not chunk.is_spare}.values())


class Snapshotter:
    """Takes one rank's snapshots and writes its checkpoints. The constructor is a collective call.

    Args:
        read: returns extra state to save, such as a scheduler's. Model, optimizer and RNG state are always
            saved.
        job: identifies a job with several replicas. None for a single-replica job.
        is_only_replica: whether the job has no other replica that could heal this one.
        signals: the process's stop signals. If they include SIGTERM, that signal alone would not stop the
            process, so it exits when ``procguard-run`` announces a restart.
        may_diverge: whether the script averages its own gradients, so that replicated tensors can differ.
        needs_every_rank: whether each rank must resume with its own RNG state, buffers and data position.
        overhead: the fraction of training time that snapshots may take.
        check: if given, the first snapshot is checked, and training continues after a failed one.

    Attributes:
        files: the open files of the checkpoint that was loaded.
        reached_step: the highest step that the previous attempt has left a trace of, to report lost steps.
        launcher: the connection to ``procguard-run``, if there is one.
        just_saved: what the last ``step_ended`` has captured, if anything, even if this rank kept no copy.
        may_save: called with the step before it is saved. If it returns False, the snapshot is skipped.
            ``Session`` sets it, to keep NaN weights out of the snapshots.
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
        signals: StopSignals | None = None,
        may_diverge: bool = False,
        needs_every_rank: bool = False,
        overhead: float = OVERHEAD,
        check: RestoreCheck | None = None,
    ) -> None:
        self.directory = directory = CheckpointDirectory(options.checkpoint_dir)
        self.files = ExitStack()
        self.reached_step = 0
        self._ranks = ranks
        self._replica = replica
        self._restart = RestartExit(signals)
        self._resources = ExitStack()
        self._memory = memory = SnapshotMemory(directory, ranks, self._restart.on_restart, self._resources)
        self._restart.update_launcher(memory.link)
        self._writes = writes = DiskWrites(directory, options.keep_checkpoints, memory.link)
        job = job or Job(ONE_REPLICA, memory.job_ids)
        # All ranks label their snapshots with the same start time, by which a resume finds the latest
        # attempt.
        job = replace(job, since=ranks.gather(time.time())[0])

        self._claim = DirectoryClaim(directory, ranks, job, replica, writes.status)
        self._loader = StateLoader(directory.path, ranks, model, settings, replica, is_only_replica)

        labels = SnapshotLabels(
            job, replica, options.keep_checkpoints, options.keep_every or 0, needs_every_rank
        )
        self._state = LiveState(
            model,
            read,
            settings,
            ranks,
            memory,
            labels,
            may_diverge=may_diverge,
            shares_errors=check is not None,
        )
        self._resources.callback(self._state.close)
        self._pool = BufferPool(memory, ranks, options, overhead)
        self._voter = voting.Voter(ranks, self._pool, writes, options.keep_every)
        self._copier = copying.Copier(
            self._pool, self._voter.record_failed_copy, self._voter.record_internal_error
        )
        self._resources.callback(self._copier.close)

        self.launcher = memory.link
        self.console = JobConsole(memory, ranks.rank)
        subject = "The job" if is_only_replica else "This replica"
        self._retries = Retries(self.console, directory.path.name, subject)
        self.just_saved: Saved | None = None
        self.may_save: Callable[[int], bool] = lambda step: True
        self._protection: Protection | None = None
        if check is not None:
            self._protection = Protection(
                check, ranks, self.console, directory.path.name, outlives_process=memory.link is not None
            )

    # --- resuming -----------------------------------------------------------------------------------

    def resume(
        self,
        read: Callable[[Reader], dict[str, Any]],
        load: Callable[[Resumed], None],
        *,
        reads_again: bool = False,
    ) -> None:
        """Load the newest intact state, if there is one, and mark the directory as in use by this job.

        Args:
            read: reads everything except the model, optimizer and RNG state.
            load: applies the state, including the model and the optimizer.
            reads_again: whether ``read_state`` may follow, as when a front end undoes the hooks of a repeated
                epoch. Then close ``files`` before the first step.

        Raises:
            UsageError: the directory belongs to another model or job. It was not changed.
            CheckpointError: no checkpoint is intact.
        """
        read_all = self._read_and_track if reads_again else self.read_state
        try:
            self._resume(partial(read_all, read), load)
        except BaseException:
            self.close()
            raise

    def _resume(self, read_all: Callable[[Reader], dict[str, Any]], load: Callable[[Resumed], None]) -> None:
        ranks = self._ranks
        memory = self._memory
        loader = self._loader
        pool = self._pool
        loader.model.compare_optimizers(ranks.gather)
        self._claim.check()
        with ExitStack() as stack:
            # ``neighbors`` are the ranks of this node. The first of them handles the node's mirrors.
            mirrors = memory.held_mirrors(stack) if ranks.rank == memory.neighbors[0] else None
            resumption = Resumption(
                self.directory, ranks, memory, mirrors, is_only_replica=loader.is_only_replica
            )
            resumed = resumption.run(read_all, self.files)
        self.reached_step = resumption.reached_step
        if resumed is not None:
            if resumed.slot is not None:
                pool.record_resume(resumed.slot)
            if self._protection is not None:
                self._protection.step = resumed.reader.part.step
            self._retries.saved_step = resumed.reader.part.step
            report_diverged_ranks(resumed.reader, ranks)
            ranks.run_on_all_ranks(partial(loader.load, load, resumed))
        self._claim.acquire(memory.session, resumed.damaged if resumed else (), self._resources)
        mirrored = pool.start_mirroring(resumed, mirrors, is_only_replica=loader.is_only_replica)
        # The step and the Unix time of the newest checkpoint, or None.
        checkpoint = self._writes.status.newest
        pool.start(resumed, mirrored, checkpoint_age_s=_age_s(checkpoint[1]) if checkpoint else 0.0)
        # A new node has just received this snapshot from a mirror.
        if resumed is not None and resumed.is_restored:
            self._save_after_node_loss()

    def _save_after_node_loss(self) -> None:
        """Begin a checkpoint, because the mirror that the lost node held is gone."""
        if (newest := self._pool.newest) is None:
            self.request_checkpoint()
        else:
            self._pool.schedule.protect_newest()
            self._writes.begin(newest.step, newest.read, is_live=False)

    @internals.without_garbage_collection()
    def read_state(self, read: Callable[[Reader], dict[str, Any]], reader: Reader) -> dict[str, Any]:
        """Return the model, optimizer and RNG state in ``reader``, together with the result of ``read``."""
        return self._loader.read(read, reader)

    def _read_and_track(self, read: Callable[[Reader], dict[str, Any]], reader: Reader) -> dict[str, Any]:
        """Like ``read_state``, but record the filled tensors, so that a second read skips unchanged ones."""
        reader.filled = self.files.enter_context(closing(FilledTensors()))
        state = self.read_state(read, reader)
        reader.filled.stop_recording()
        return state

    def mismatch_error(self, why: str) -> UsageError:
        """Return the error for a directory whose checkpoints do not fit this job."""
        return self._loader.mismatch_error(why)

    # --- each step ----------------------------------------------------------------------------------

    def wait(self) -> None:
        """Block until background copies have finished, so that the weights can be modified safely."""
        self._copier.wait()

    def vote(self, step: int | None, *, is_writer: bool = True, wants_stop: bool = False) -> None:
        """Start the all-reduce in which the ranks decide whether to snapshot, checkpoint or stop.

        ``step`` is None if this rank discarded the step. The rank then still takes part in the all-reduce.
        ``is_writer`` is whether this replica is responsible for writing checkpoints.
        """
        if step is None:
            self._voter.vote_discarded()
            return
        self.wait()
        self._voter.vote_committed(step, is_writer=is_writer, wants_stop=wants_stop)

    def withhold(self, *, wants_stop: bool) -> None:
        """Drop all snapshots, and vote to save none. For a replica whose weights differ from its peers'."""
        self.discard()
        self._voter.vote_withheld(wants_stop=wants_stop)

    @property
    def is_voting(self) -> bool:
        return self._voter.is_voting

    def is_vote_discarded(self) -> bool:
        """Wait for the vote, if there is one. If a rank has discarded it, ``step_ended`` is not needed."""
        return self._voter.end_if_discarded()

    def step_ended(self, step: int) -> bool:
        """Take a snapshot and begin a checkpoint, if they are due. Returns whether a rank voted to stop."""
        self._restart.exit_if_restarting()
        self._restart.update_launcher(self.launcher)
        agreed = self._voter.result()
        protection = self._protection
        self.just_saved = None
        if agreed is None or agreed.is_discarded:
            return False
        self._retries.observe(agreed)
        if agreed.is_withheld or self._retries.backoff.skips_step():
            return agreed.wants_stop
        if protection is not None and protection.skips_step():
            return agreed.wants_stop
        decision = self._voter.decide(agreed)
        serial = self._voter.serial  # numbers the votes, and names the snapshots
        buffer = self._pool.apply(agreed, decision)
        # If each node has the whole state, as with DDP, resuming from an outdated mirror would only lose more
        # steps. But a running write may still be reading that snapshot's buffer.
        if self._pool.mirroring is not None and self._state.is_on_every_node and not agreed.is_writing:
            SNAPSHOTS.call(self._pool.abandon_stale_mirror)
        if protection is not None and agreed.lacks_memory and not self._pool.schedule.buffers:
            protection.lacks_memory()
        if buffer is not None or decision.write_checkpoint:
            self._save(step, buffer, decision)
        elif self._voter.is_comparison_due:
            # Tensors that are equal on all ranks are stored once. The final checkpoint may be unable to
            # compare them, and then relies on this result.
            self._state.compare_replicated_tensors(step, serial)
        return agreed.wants_stop

    @internals.without_garbage_collection()
    def _save(self, step: int, buffer: Buffer | None, decision: Plan) -> None:
        """Capture the state, and copy it to ``buffer``. Without a buffer, write it directly to disk."""
        # The answer may differ between ranks, so a rank that must not save still joins the collective
        # capture.
        may_save = self.may_save(step)
        self._retries.pending_step = step
        try:
            state = self._state.capture(step, self._voter.serial)
        except CaptureFailed as failure:
            assert self._protection is not None
            self._voter.record_failed_copy()
            self._protection.failed(failure)
            return
        except CaptureBroken as broken:
            self._voter.record_internal_error()
            if decision.write_checkpoint:
                self.request_checkpoint()
            if self._protection is not None and not broken.is_shared:
                self._protection.missed()
            return
        is_copied = SNAPSHOTS.call(self._copy, state, buffer, decision, may_save=may_save)
        if is_copied is None:
            self._voter.record_internal_error()
        if self._protection is not None:
            self._protection.saved(state, is_copied=bool(is_copied))

    def _copy(self, state: CapturedState, buffer: Buffer | None, decision: Plan, *, may_save: bool) -> bool:
        """Begin this rank's snapshot and checkpoint. Return whether it keeps a copy."""
        part = state.metadata.part
        step = part.step
        snapshot = None
        if not may_save:
            self._voter.record_failed_copy()
            if decision.write_checkpoint:
                self.request_checkpoint()
        elif buffer is None:
            live = read_without_snapshot(state)
            self._writes.begin(step, lambda: live, is_live=True)  # blocks, so that the tensors stay unchanged
        elif (snapshot := self._copier.begin(state, buffer, mirror=decision.mirror)) is None:
            self._voter.record_lack_of_memory()
        elif decision.write_checkpoint:
            self._writes.begin(step, snapshot.read, is_live=False)
        slot = None if snapshot is None else snapshot.buffer.slot
        is_copied = may_save and (buffer is None or snapshot is not None)
        self.just_saved = Saved(part.snapshot, slot, decision.write_checkpoint and is_copied, part.chunks)
        # The job is called protected only once its first snapshot is complete.
        if snapshot is not None and self._protection is not None and self._protection.awaits_first_snapshot:
            self.wait()
            return self._pool.newest is snapshot
        return is_copied

    # --- on request ---------------------------------------------------------------------------------

    def request_checkpoint(self) -> None:
        """Write a checkpoint after the next ``vote`` as the writer. One rank's request is enough."""
        self._pool.schedule.request_checkpoint()

    def save_soon(self) -> None:
        """Start writing the newest snapshot to disk, and also checkpoint after the next step. Thread-safe."""
        self.request_checkpoint()
        with suppress(OSError):  # another thread may have closed the snapshot buffers
            if newest := self._pool.read_newest():
                self._writes.begin_extra(newest.metadata.part, newest.read)

    def write_newest(self) -> None:
        """Write this rank's part of the newest snapshot, and wait for that. This is not a collective."""
        self.wait()
        if (newest := self._pool.newest) is not None:
            self._writes.write_now(newest.step, newest.read)

    def drop_newest(self) -> bool:
        """Drop this rank's part of the newest snapshot if it has an older one. Returns whether it did.

        ``NanWatch`` calls this if the optimizer state that it has resumed with holds a NaN.
        """
        pool = self._pool
        steps = [held.metadata.part.step for buffer in pool.buffers if (held := buffer.slot.read_sealed())]
        if pool.newest is None or min(steps, default=pool.newest.step) >= pool.newest.step:
            return False
        pool.clear(pool.newest.buffer)
        return True

    def request_restart(self, reason: str) -> str:
        """Have ``procguard-run`` restart all workers, or else return why it does not."""
        if self._memory.link is None:
            return "procguard-run has not started it"
        self.wait()
        if obstacle := self._memory.link.request_restart(reason):
            return obstacle
        os._exit(STOPPED)

    def set_blocked(self, is_blocked: bool) -> None:
        """While training is blocked, have ``procguard-run`` write the newest snapshot. Thread-safe."""
        if self._memory.link is not None:
            self._memory.link.request_save(is_blocked)
        elif is_blocked:
            self.save_soon()

    def discard(self) -> None:
        """Drop this rank's part of every snapshot. This is not a collective."""
        self.wait()
        self._pool.clear_all()

    def retract_checkpoint(self, after_step: int = 0) -> None:
        """Set aside a diverged replica's checkpoints since ``after_step``, which a resume would choose."""
        self._writes.retract(self._replica, after_step)

    @property
    def outlives_process(self) -> bool:
        """Whether ``procguard-run`` holds snapshots, which it writes to disk when it is interrupted."""
        return self._memory.link is not None and bool(self._pool.schedule.buffers)

    def status(self) -> CheckpointStatus:
        """Return the newest snapshot, checkpoint and mirror. Never blocks on disk I/O."""
        pool = self._pool
        disk = self._writes.status
        snapshot = pool.newest if self._memory.link else None
        checkpoint = disk.newest
        status = CheckpointStatus(
            snapshot.step if snapshot else None,
            _age_s(snapshot.at) if snapshot else None,
            checkpoint[0] if checkpoint else None,
            _age_s(checkpoint[1]) if checkpoint else None,
            len(pool.schedule.buffers),
            disk.error,
        )
        expects_mirror = pool.mirroring is not None and not pool.mirroring.keeps_failing
        if mirrored := pool.mirroring and pool.mirroring.newest:
            status.mirror_step = mirrored.step
            status.mirror_age_s = _age_s(mirrored.at)
        elif len(set(self._memory.nodes)) > 1 and self._state.is_on_every_node and not expects_mirror:
            # The job would resume from a surviving node's snapshot, and reseed the lost ranks.
            status.mirror_step = status.snapshot_step
            status.mirror_age_s = status.snapshot_age_s
        return status

    def announce_earlier_steps(self, steps: int) -> None:
        """Tell ``procguard-run`` that the reported progress includes ``steps`` of earlier trainings."""
        if self._memory.link is not None:
            self._memory.link.announce_earlier_steps(steps)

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
            wait_for_ranks: compare the replicated tensors with the other ranks if they arrive in time, and
                block until they have written their shards too.
            is_writer: False if another replica is expected to write this checkpoint.
            is_complete: whether to record that the job has finished.

        Raises:
            CheckpointError: the write failed.
        """
        self._restart.exit_if_restarting()
        self.wait()
        final = FinalCheckpoint(
            self._ranks, self._memory, self._pool, self._voter, self._state, self._copier, self._writes
        )
        write = partial(
            final.write, has_failed=has_failed, wait_for_ranks=wait_for_ranks, is_writer=is_writer
        )
        try:
            write(step, is_complete=is_complete)
        except CaptureFailed as failure:
            assert self._protection is not None
            self._protection.failed(failure)
            # The live state is unreadable, so write the newest snapshot instead.
            write(None, is_complete=False)
        except CaptureBroken:
            write(None, is_complete=False)
            error = CheckpointError(
                f"the final checkpoint, of step {step}, is missing because ProcGuard had an internal error"
            )
            # Without any saved state, a restart would repeat the whole training, and fail again.
            if self._protection is not None and not self._protection.step:
                forbid_restart(error)
            raise error from None

    def announce_early_exit(self) -> None:
        """Tell ``procguard-run`` that the script has left its epoch loop early."""
        if self._memory.link is not None:
            self._memory.link.announce_early_exit()

    def announce_stop(self) -> None:
        """Tell ``procguard-run`` that this process is exiting on request and must not be restarted."""
        if self._memory.link is not None:
            self._memory.link.announce_stop()

    def close(self) -> None:
        """Release the checkpoint directory. ``procguard-run`` keeps any snapshots not yet written to disk."""
        self._restart.close()
        self._writes.close()
        self.files.close()
        self._resources.close()
        for buffer in self._memory.buffers:
            buffer.unmap()


def _age_s(unix_time: float) -> float:
    return max(0.0, time.time() - unix_time)
