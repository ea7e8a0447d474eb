"""Writes the snapshots of a node to disk, when its workers cannot. All writes run on background threads.

The launcher does so when training is blocked, a node is lost or leaves, or the launcher exits. A checkpoint
needs every rank's *part* of one step, so each node stages its own parts, and the last one publishes them. A
lost node's parts come from its *mirror*, the copy that another node holds. A ``Handover`` marker makes
resuming nodes wait for a write in progress.

Lists of snapshots have the newest first. A snapshot's ``name`` is the same on all nodes, and begins with its
*session*, which identifies one start of one replica's workers. ``Snapshot.write`` and its variants return
whether the whole checkpoint now exists. ``check_owner`` raises if another running job uses the directory.
"""

from __future__ import annotations

import logging
import random
import threading
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial

from procguard.errors import CheckpointError, ProcGuardError
from procguard.snapshots.activity import WriterActivity
from procguard.snapshots.directory import CheckpointDirectory
from procguard.snapshots.finished import ENDED_FILE
from procguard.snapshots.handover import STALL_S, Handover
from procguard.snapshots.owners import check_owner
from procguard.snapshots.server.store import SnapshotStore
from procguard.snapshots.server.worker_writes import WorkerWrites
from procguard.snapshots.slots import Overwritten, Snapshot
from procguard.snapshots.storage.locations import Location
from procguard.system.logs import once_per_console
from procguard.system.threads import start_thread

GRACE_S = 3.0
"""How long to wait for workers to exit. Also how long to wait for other nodes to finish a checkpoint."""
ANNOUNCE_TIMEOUT_S = 5.0
OTHER_WRITER_S = 1.0
"""A replica that cannot train saves after other replicas have written nothing for one to two times this."""
POLL_S = 0.05

_log = logging.getLogger(__name__)
_log.addFilter(once_per_console)


class _Canceled(CheckpointError):
    """The workers are running again, or the final write has begun."""


class SnapshotWriter:
    """Saves the newest snapshot on ``save``, ``hand_over``, ``save_and_release`` and ``begin_final_write``.

    Attributes:
        relaunch_step: after ``close``, the newest checkpoint's step (or 0) if a newer snapshot was not saved.
        saved_mirror_step: the store's ``mirrored_step`` when a mirrored snapshot was last found on disk.
    """

    def __init__(self, store: SnapshotStore, workers: WorkerWrites | None = None) -> None:
        self._store = store
        self._workers = workers or WorkerWrites()
        self.relaunch_step: int | None = None
        self.saved_mirror_step: int | None = None
        self._lock = threading.Lock()
        self._threads: list[threading.Thread] = []
        """The threads that may still read the slots, including those whose write was canceled."""
        self._final_thread: threading.Thread | None = None
        self._cancel_event: threading.Event | None = None
        """Cancels the write that ``save`` has started."""
        self._lost_ranks: set[int] = set()
        self._finished_steps: dict[Location, int] = {}
        self._announced = threading.Event()
        self._closing = threading.Event()
        self._progress_at = 0.0
        self._unconfirmed_ends: set[Location] = set()

    # --- while the launcher runs --------------------------------------------------------------------

    def save(self, lost: Collection[int] = ()) -> None:
        """Start writing the newest snapshot, because training cannot continue. Does not block.

        Args:
            lost: the ranks of nodes that the job has lost, which may include this one. If there are mirrors,
                their step is written instead. It is the one that the survivors can complete, and a newer
                checkpoint would keep the job from resuming from memory.
        """
        with self._lock:
            self._lost_ranks.update(lost)
            if self._cancel_event is None:
                canceled = threading.Event()
                self._cancel_event = canceled
                self._start(self._save, canceled, bool(lost))

    def save_between_attempts(self, *, frees_memory: bool) -> None:
        """Like ``save``, but without a delay. With ``frees_memory``, free the snapshots that are on disk."""
        self.cancel_save(keep_lost=True)
        self._record_progress()
        with self._lock:
            canceled = threading.Event()
            self._cancel_event = canceled
            self._start(self._save_between_attempts, canceled, frees_memory)

    @property
    def is_saving(self) -> bool:
        """Whether ``save_between_attempts`` has neither finished nor stalled."""
        return self._cancel_event is not None and time.monotonic() - self._progress_at < STALL_S

    def cancel_save(self, *, keep_lost: bool = False) -> None:
        """Stop the write that ``save`` has started, and forget the lost ranks unless ``keep_lost``."""
        with self._lock:
            if self._cancel_event is not None:
                self._cancel_event.set()
            self._cancel_event = None
            if not keep_lost:
                self._lost_ranks = set()

    def save_and_release(self, path: Location) -> None:
        """Start writing the snapshot of a directory that is no longer used, and then free its memory."""
        with self._lock:
            self._start(self._save_and_release, path)

    def hand_over(self) -> None:
        """Write this node's parts, which the next workers complete. Blocks until they would wait for them."""
        with self._lock:
            self._start(self._hand_over)
            thread = self._threads[-1]
        thread.join(ANNOUNCE_TIMEOUT_S)  # the marker covers a longer write

    def record_finish(self, path: Location, step: int) -> None:
        """Have the final write make the checkpoint of ``step`` readable by ``dcp.load``."""
        self._finished_steps[path] = step

    def record_early_exit(self, path: Location) -> None:
        """Have the final write delete ``ENDED_FILE``, unless ``record_success`` follows.

        Rank 0 writes that file when the script has run to its end after stopping early. The record is valid
        only if all other ranks succeed too.
        """
        self._unconfirmed_ends.add(path)

    def record_success(self) -> None:
        self._unconfirmed_ends.clear()

    def _save(self, canceled: threading.Event, is_node_lost: bool) -> None:
        def check_canceled() -> None:
            if canceled.is_set():
                raise _Canceled

        for directory in self._directories():
            with _reporting_errors(directory):
                if is_node_lost and (mirrored := self._with_mirrors(directory.path)):
                    self._write_mirrored(directory, mirrored, check_canceled)
                else:
                    self._write_newest(directory, Handover(directory), check_canceled, defers=True)
        self._end_save(canceled)

    def _save_between_attempts(self, canceled: threading.Event, frees_memory: bool) -> None:
        def on_progress() -> None:
            if canceled.is_set():
                raise _Canceled
            self._record_progress()

        for directory in self._directories():
            with _reporting_errors(directory):
                self._write_newest(directory, Handover(directory), on_progress)
                if frees_memory and not self._unsaved(directory) and not canceled.is_set():
                    self._store.release_if_unused(directory.path)
        self._end_save(canceled)

    def _end_save(self, canceled: threading.Event) -> None:
        with self._lock:
            # A newer save may have replaced this one's event.
            if self._cancel_event is canceled:
                self._cancel_event = None

    def _hand_over(self) -> None:
        for directory in self._directories():
            with closing(Handover(directory)) as handover, _reporting_errors(directory):
                if snapshots := self._unsaved(directory):
                    check_owner(directory.path, snapshots[0].metadata.job)
                    handover.announce(snapshots[0])
                for snapshot in snapshots:  # another node may not have reached the newest step
                    if not directory.has_step_or_later(snapshot.step):
                        snapshot.write(directory, handover.record_progress)

    def _save_and_release(self, path: Location) -> None:
        directory = CheckpointDirectory(path)
        self._write_newest(directory, Handover(directory), self._record_progress)
        with suppress(OSError):
            if not self._unsaved(directory) and not self._closing.is_set():
                self._store.release_if_unused(path)

    # --- when the launcher exits --------------------------------------------------------------------

    def begin_final_write(self) -> threading.Thread:
        """Start the write that covers all directories, unless it has begun. No other starts afterward."""
        with self._lock:
            self._start(self._write_all)
            self._final_thread = self._threads[-1]
        self.cancel_save(keep_lost=True)
        return self._final_thread

    def await_announcement(self) -> None:
        """Wait until the final write has created its handover markers, which other nodes wait for."""
        self._announced.wait(ANNOUNCE_TIMEOUT_S)
        self._announced.set()  # wait for a hung disk only once

    def close(self) -> bool:
        """Complete the final write. Returns False if a write has stalled, and so may still read the slots."""
        self._closing.set()
        self._record_progress()
        final_thread = self.begin_final_write()
        for thread in self._threads:
            while thread.is_alive() and time.monotonic() - self._progress_at < STALL_S:
                thread.join(POLL_S)
        if final_thread.is_alive():
            _log.error("Abandoning the last checkpoint: the disk made no progress for %.0f s", STALL_S)
        return not any(thread.is_alive() for thread in self._threads)

    def _write_all(self) -> None:
        """Write the newest snapshot of each directory.

        Normally, this writes once, after the workers have exited and ``close`` is called. If that takes
        longer than ``GRACE_S``, for example because a worker is hung, it writes early and again on ``close``.
        The early write yields to workers that are writing, because both share the disk's bandwidth.
        """
        handovers: dict[Location, Handover] = {}
        for directory in self._directories():
            with logging_bugs(), suppress(OSError):  # the write reports a failing disk
                handover = Handover(directory)
                handovers[directory.path] = handover
                if snapshots := self._unsaved(directory):
                    handover.announce(snapshots[0])
        self._announced.set()
        is_last = self._closing.wait(GRACE_S)
        while True:
            for directory in self._directories():
                handover = handovers.get(directory.path) or Handover(directory)
                if not is_last:
                    self._yield_to_workers(handover)
                    self._yield_to_other_nodes(directory, handover)
                self._write_newest(directory, handover, partial(self._yield_to_workers, handover))
            if is_last:
                break
            is_last = self._closing.wait()
        for directory in self._directories():
            with logging_bugs(), suppress(OSError):
                if self._unsaved(directory):
                    self.relaunch_step = max(directory.steps(), default=0)
        for path in tuple(self._unconfirmed_ends):
            with suppress(OSError):
                CheckpointDirectory(path).storage.delete(ENDED_FILE)
        for path, step in tuple(self._finished_steps.items()):
            self._add_dcp_metadata(CheckpointDirectory(path), step)

    def _yield_to_workers(self, handover: Handover) -> None:
        """Block while this node's workers report that their own write makes progress."""
        while self._workers.idle_s < GRACE_S and not self._closing.wait(POLL_S):
            handover.record_progress()
        self._record_progress()

    def _yield_to_other_nodes(self, directory: CheckpointDirectory, handover: Handover) -> None:
        """If this node's parts are staged, write no older snapshot while other nodes are staging theirs."""
        with logging_bugs(), suppress(OSError):  # the write reports a failing disk
            if not (snapshots := self._unsaved(directory)):
                return
            newest = snapshots[0]
            if newest.by_rank.keys() <= directory.staged_ranks(newest.step, newest.name):
                activity = WriterActivity(directory, GRACE_S, lambda name: newest.name in name)
                while not (self._closing.is_set() or activity.has_stopped()):
                    handover.record_progress()
                    activity.pause()

    def _add_dcp_metadata(self, directory: CheckpointDirectory, step: int) -> None:
        try:
            if step in directory.steps() and directory.lacks_dcp_files(step):
                _log.warning("Adding the metadata for dcp.load to %s", directory.dir_of(step))
                directory.complete(step, lambda *_: self._record_progress())
        except (OSError, ProcGuardError) as error:
            _log.warning(
                "Could not add the metadata for dcp.load: %s. Run: procguard checkpoints complete %s",
                error,
                directory.path,
            )

    # --- writing one directory ----------------------------------------------------------------------

    def _write_newest(
        self,
        directory: CheckpointDirectory,
        handover: Handover,
        check: Callable[[], None],
        *,
        defers: bool = False,
    ) -> None:
        """Write the newest snapshot. With ``defers``, first wait while other replicas are writing."""

        def on_progress() -> None:
            check()
            handover.record_progress()

        with closing(handover), _reporting_errors(directory):
            if snapshots := self._unsaved(directory):
                check_owner(directory.path, snapshots[0].metadata.job)
                handover.announce(snapshots[0])
                if defers:  # a random delay keeps the replicas from starting together
                    idle_s = OTHER_WRITER_S * (1 + random.SystemRandom().random())
                    _await_writers(directory, idle_s, on_progress, except_for=snapshots[0].session)
                    snapshots = self._unsaved(directory)
            if snapshots:
                self._write_snapshots(directory, snapshots, on_progress)

    def _write_mirrored(
        self, directory: CheckpointDirectory, snapshots: list[Snapshot], check: Callable[[], None]
    ) -> None:
        """Write immediately, because some parts have only one copy left. No other replica can be writing."""
        mirrored_step = self._store.mirrored_step
        directory.job = snapshots[0].metadata.part.job
        if not directory.has_step_or_later(snapshots[0].step):
            check_owner(directory.path, snapshots[0].metadata.job)
            self._write_snapshots(directory, snapshots, check)
        if directory.has_step_or_later(min(snapshot.step for snapshot in snapshots)):
            self.saved_mirror_step = mirrored_step

    def _write_snapshots(
        self, directory: CheckpointDirectory, snapshots: list[Snapshot], on_progress: Callable[[], None]
    ) -> None:
        """Write ``snapshots``, and prefer a checkpoint with every rank's part to a newer one without."""
        held = self._store.mirrors(directory.path)
        oldest_step = min(snapshot.step for snapshot in snapshots)

        def write_mirror(own: Snapshot) -> bool:
            return own.name in held and own.write_mirror(held[own.name], directory, on_progress)

        def write_with_lost_node(own: Snapshot) -> bool:
            """Write this node's parts, and also the mirror if its node is known to be lost.

            Any other node first gets the time to write its own parts.
            """
            is_lost = own.name in held and self._lost_ranks.issuperset(held[own.name].by_rank)
            return own.write(directory, on_progress) or (is_lost and write_mirror(own))

        def is_completed_by_others() -> bool:
            is_saved = partial(directory.has_step_or_later, oldest_step)
            _await_writers(directory, GRACE_S, on_progress, is_saved)
            return is_saved()

        # The last resort, if this node has the whole model. The other ranks' own state, such as their RNG
        # state, is then lost.
        def write_alone() -> bool:
            newest = self._store.snapshots(directory.path)[:1]
            if not (newest and newest[0].is_whole):
                return False
            # With mirrors, another node may only now be writing the missing part.
            return (bool(held) and is_completed_by_others()) or newest[0].write_alone(directory, on_progress)

        # A checkpoint needs every node's part of the same step, but another node may not have reached the
        # newest step. Write the snapshots from newest to oldest, until one of them completes a checkpoint.
        if not (
            any(map(write_with_lost_node, snapshots))
            or is_completed_by_others()
            or any(map(write_mirror, snapshots))
            or write_alone()
        ):
            _log.warning("Wrote this node's part of step %d to %s", snapshots[0].step, directory.path)
            return
        if (step := directory.saved_step(oldest_step)) is not None:
            _log.warning("Saved the newest snapshot as %s", directory.dir_of(step))

    def _directories(self) -> list[CheckpointDirectory]:
        return [CheckpointDirectory(path) for path in self._store.paths]

    def _with_mirrors(self, path: Location) -> list[Snapshot]:
        """Return this node's snapshots of which it also holds another node's part."""
        held = self._store.mirrors(path)
        return [snapshot for snapshot in self._store.snapshots(path) if snapshot.name in held]

    def _unsaved(self, directory: CheckpointDirectory) -> list[Snapshot]:
        """Return this node's snapshots, or nothing if the newest is on disk. Also sets ``directory.job``."""
        snapshots = self._store.snapshots(directory.path)
        # With ``job`` set, another job's checkpoint of a later step does not count as a save.
        directory.job = snapshots[0].metadata.part.job if snapshots else None
        return snapshots if snapshots and not directory.has_step_or_later(snapshots[0].step) else []

    def _start(self, write: Callable[..., None], *arguments: object) -> None:
        """Call with the lock held. Does nothing after the final write has begun, which covers all slots."""
        if self._final_thread is None:
            running = [thread for thread in self._threads if thread.is_alive()]
            self._threads = [*running, start_thread("procguard-writer", write, *arguments)]

    def _record_progress(self) -> None:
        self._progress_at = time.monotonic()


@contextmanager
def logging_bugs() -> Iterator[None]:
    """Log an unexpected exception with its traceback, and continue after the block."""
    try:
        yield
    except Exception:  # noqa: BLE001 - the server may hold the only copy of the training state
        _log.exception("Internal error in the snapshot server; please report this bug")


@contextmanager
def _reporting_errors(directory: CheckpointDirectory) -> Iterator[None]:
    with logging_bugs():
        try:
            yield
        except (Overwritten, _Canceled):
            pass  # a running worker is replacing this snapshot with a newer one
        except (OSError, ProcGuardError) as error:
            _log.error("Could not write the newest snapshot to %s: %s", directory.path, error)


def _await_writers(
    directory: CheckpointDirectory,
    idle_s: float,
    on_poll: Callable[[], None],
    is_done: Callable[[], bool] = lambda: False,
    except_for: str | None = None,
) -> None:
    """Wait until no staging file has changed for ``idle_s``, ignoring the session ``except_for``."""
    activity = WriterActivity(directory, idle_s, lambda name: not (except_for and except_for in name))
    deadline = time.monotonic() + STALL_S  # replicas that still train may write indefinitely
    while time.monotonic() < deadline and not is_done() and not activity.has_stopped():
        on_poll()
        activity.pause()
