"""Writes the snapshots of a node to disk, when its workers cannot. All writes run on background threads.

A checkpoint needs every rank's *part* of one step. Each node stages its own parts, and the last one publishes
them. Say that nodes A and B are at step 12, and A holds a *mirror* (a copy) of B's parts of step 10:

- If the job is stopped, both write step 12. Each first creates a ``Handover`` marker, a file that makes a
  resuming node wait for the write.
- If B is lost, A writes step 10, from its own parts and the mirror. The job can then take step 10 directly
  from memory, which a resume does only if the disk has nothing newer.

``SnapshotServer`` starts a write in these situations::

    save()                  training is blocked           first waits while other replicas write
    save(lost)              a node is lost                writes the mirrored step, immediately
    save_between_attempts   a pause before a restart      writes immediately, and may free the memory
    save_and_release        the script left a directory   writes that directory, and frees its memory
    hand_over               a spare replaces this node    writes this node's parts, and waits for no others
    begin_final_write       the launcher exits            first waits for the workers to exit

Lists of snapshots have the newest first. ``check_owner`` raises if another running job uses the directory.
"""

from __future__ import annotations

import logging
import random
import threading
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial

from procguard.containment.parts import SNAPSHOTS
from procguard.errors import CheckpointError, ProcGuardError
from procguard.snapshots.activity import WriterActivity
from procguard.snapshots.directory import CheckpointDirectory
from procguard.snapshots.handover import STALL_S, Handover
from procguard.snapshots.owners import check_owner
from procguard.snapshots.server.endings import Endings
from procguard.snapshots.server.store import SnapshotStore
from procguard.snapshots.server.worker_writes import WorkerWrites
from procguard.snapshots.slots import NodeSnapshot, Overwritten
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
    """Runs the writes of one node, each on its own thread.

    Attributes:
        endings: how the script's trainings have ended, which the final write records on disk.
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
        """The threads that may still read the snapshots' memory, including those whose write was canceled."""
        self._final_thread: threading.Thread | None = None
        self._cancel_event: threading.Event | None = None
        """Cancels the write that ``save`` has started."""
        self._lost_ranks: set[int] = set()
        self._announced = threading.Event()
        self._closing = threading.Event()
        self._progress_at = 0.0
        self.endings = Endings()

    # --- while the launcher runs --------------------------------------------------------------------

    def save(self, lost: Collection[int] = ()) -> None:
        """Start writing the newest snapshot, because training cannot continue. Does not block.

        Args:
            lost: the ranks of nodes that the job has lost. They are this node's own if the job has continued
                without it.
        """
        with self._lock:
            self._lost_ranks.update(lost)
            if self._cancel_event is None:
                canceled = threading.Event()
                self._cancel_event = canceled
                self._start(self._save, canceled, bool(lost))

    def _save(self, canceled: threading.Event, is_node_lost: bool) -> None:
        def check_canceled() -> None:
            if canceled.is_set():
                raise _Canceled

        for directory in self._directories():
            with _reporting_errors(directory):
                if is_node_lost and (mirrored := self._with_mirrors(directory.path)):
                    self._write_mirrored(directory, mirrored, check_canceled)
                else:
                    self._write_newest(
                        directory, Handover(directory), check_canceled, yields_to_replicas=True
                    )
        self._end_save(canceled)

    def save_between_attempts(self, *, frees_memory: bool) -> None:
        """Like ``save``, but without a delay. With ``frees_memory``, free the snapshots that are on disk."""
        self.cancel_save(keep_lost=True)
        self._record_progress()
        with self._lock:
            canceled = threading.Event()
            self._cancel_event = canceled
            self._start(self._save_between_attempts, canceled, frees_memory)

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

    def _save_and_release(self, path: Location) -> None:
        directory = CheckpointDirectory(path)
        self._write_newest(directory, Handover(directory), self._record_progress)
        with suppress(OSError):
            if not self._unsaved(directory) and not self._closing.is_set():
                self._store.release_if_unused(path)

    def hand_over(self) -> None:
        """Stage this node's parts, to which the job's next workers add those of the other nodes.

        Blocks until the write ends, or for ``ANNOUNCE_TIMEOUT_S``. After that, the marker makes them wait.
        """
        with self._lock:
            self._start(self._hand_over)
            thread = self._threads[-1]
        thread.join(ANNOUNCE_TIMEOUT_S)

    def _hand_over(self) -> None:
        for directory in self._directories():
            with closing(Handover(directory)) as handover, _reporting_errors(directory):
                if snapshots := self._unsaved(directory):
                    check_owner(directory.path, snapshots[0].metadata.job)
                    handover.announce(snapshots[0])
                for snapshot in snapshots:  # another node may not have reached the newest step
                    if not directory.has_step_or_later(snapshot.step):
                        snapshot.write(directory, handover.record_progress)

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
        handovers = self._announce_all()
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
            with SNAPSHOTS, suppress(OSError):
                if self._unsaved(directory):
                    self.relaunch_step = max(directory.steps(), default=0)
        self.endings.write(self._record_progress)

    def _announce_all(self) -> dict[Location, Handover]:
        handovers: dict[Location, Handover] = {}
        for directory in self._directories():
            with SNAPSHOTS, suppress(OSError):  # the write reports a failing disk
                handover = Handover(directory)
                handovers[directory.path] = handover
                if snapshots := self._unsaved(directory):
                    handover.announce(snapshots[0])
        self._announced.set()
        return handovers

    def _yield_to_workers(self, handover: Handover) -> None:
        """Block while this node's workers report that their own write makes progress."""
        while self._workers.idle_s < GRACE_S and not self._closing.wait(POLL_S):
            handover.record_progress()
        self._record_progress()

    def _yield_to_other_nodes(self, directory: CheckpointDirectory, handover: Handover) -> None:
        """If this node's parts are staged, write no older snapshot while other nodes are staging theirs."""
        with SNAPSHOTS, suppress(OSError):  # the write reports a failing disk
            if not (snapshots := self._unsaved(directory)):
                return
            newest = snapshots[0]
            if newest.by_rank.keys() <= directory.staged_ranks(newest.step, newest.name):
                activity = WriterActivity(directory, GRACE_S, lambda name: newest.name in name)
                while not (self._closing.is_set() or activity.has_stopped()):
                    handover.record_progress()
                    activity.pause()

    # --- writing one directory ----------------------------------------------------------------------

    def _write_newest(
        self,
        directory: CheckpointDirectory,
        handover: Handover,
        check: Callable[[], None],
        *,
        yields_to_replicas: bool = False,
    ) -> None:
        """Write the newest snapshot, unless it is on disk. ``check`` may block the write, or cancel it."""

        def on_progress() -> None:
            check()
            handover.record_progress()

        with closing(handover), _reporting_errors(directory):
            if snapshots := self._unsaved(directory):
                check_owner(directory.path, snapshots[0].metadata.job)
                handover.announce(snapshots[0])
                if yields_to_replicas:  # a random delay keeps the replicas from starting together
                    idle_s = OTHER_WRITER_S * (1 + random.SystemRandom().random())
                    _await_writers(directory, idle_s, on_progress, except_for=snapshots[0].session)
                    snapshots = self._unsaved(directory)
            if snapshots:
                self._write_snapshots(directory, snapshots, on_progress)

    def _write_mirrored(
        self, directory: CheckpointDirectory, snapshots: list[NodeSnapshot], check: Callable[[], None]
    ) -> None:
        """Write immediately, because some parts have only one copy left.

        Only a job without replicas has mirrors, so there is no other replica to wait for.
        """
        mirrored_step = self._store.mirrored_step
        directory.job = snapshots[0].metadata.part.job  # see ``_unsaved``
        if not directory.has_step_or_later(snapshots[0].step):
            check_owner(directory.path, snapshots[0].metadata.job)
            self._write_snapshots(directory, snapshots, check)
        if directory.has_step_or_later(min(snapshot.step for snapshot in snapshots)):
            self.saved_mirror_step = mirrored_step

    def _write_snapshots(
        self, directory: CheckpointDirectory, snapshots: list[NodeSnapshot], on_progress: Callable[[], None]
    ) -> None:
        """Try to complete a checkpoint from one of ``snapshots``, and log the result."""
        oldest_step = min(snapshot.step for snapshot in snapshots)
        if not self._complete_checkpoint(directory, snapshots, oldest_step, on_progress):
            _log.warning("Wrote this node's part of step %d to %s", snapshots[0].step, directory.path)
            return
        if (step := directory.saved_step(oldest_step)) is not None:
            _log.warning("Saved the newest snapshot as %s", directory.dir_of(step))

    def _complete_checkpoint(
        self,
        directory: CheckpointDirectory,
        snapshots: list[NodeSnapshot],
        oldest_step: int,
        on_progress: Callable[[], None],
    ) -> bool:
        """Prefer a checkpoint with every rank's part to a newer one without.

        Like each ``write`` method of ``NodeSnapshot``, return whether a whole checkpoint now exists.
        """
        mirrors = self._store.mirrors(directory.path)  # by a snapshot's name, which all nodes share
        # 1. Write this node's parts, and those of a node that is known to be lost. Continue with the older
        # snapshots, because another node may not have reached the newest step.
        for own in snapshots:
            is_lost = own.name in mirrors and self._lost_ranks.issuperset(mirrors[own.name].by_rank)
            if own.write(directory, on_progress):
                return True
            if is_lost and own.write_mirror(mirrors[own.name], directory, on_progress):
                return True
        # 2. Give the other nodes time to write their parts.
        if _await_checkpoint(directory, oldest_step, on_progress):
            return True
        # 3. A node has not done so. Write the mirror that this node holds.
        for own in snapshots:
            if own.name in mirrors and own.write_mirror(mirrors[own.name], directory, on_progress):
                return True
        # 4. If this node has the whole model, save it without the other ranks' own state, such as RNG state.
        newest = self._store.snapshots(directory.path)[:1]
        if not (newest and newest[0].is_whole):
            return False
        # The node with the missing mirror may only now have reached its own point 3.
        if mirrors and _await_checkpoint(directory, oldest_step, on_progress):
            return True
        return newest[0].write_alone(directory, on_progress)

    def _directories(self) -> list[CheckpointDirectory]:
        return [CheckpointDirectory(path) for path in self._store.paths]

    def _with_mirrors(self, path: Location) -> list[NodeSnapshot]:
        """Return this node's snapshots of which it also holds another node's part."""
        held = self._store.mirrors(path)
        return [snapshot for snapshot in self._store.snapshots(path) if snapshot.name in held]

    def _unsaved(self, directory: CheckpointDirectory) -> list[NodeSnapshot]:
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
def _reporting_errors(directory: CheckpointDirectory) -> Iterator[None]:
    with SNAPSHOTS:
        try:
            yield
        except (Overwritten, _Canceled):
            pass  # a running worker is replacing this snapshot with a newer one
        except (OSError, ProcGuardError) as error:
            _log.error("Could not write the newest snapshot to %s: %s", directory.path, error)


def _await_checkpoint(directory: CheckpointDirectory, step: int, on_poll: Callable[[], None]) -> bool:
    """Wait while other nodes write. Return whether they have published ``step`` or a later one."""
    is_saved = partial(directory.has_step_or_later, step)
    _await_writers(directory, GRACE_S, on_poll, is_saved)
    return is_saved()


def _await_writers(
    directory: CheckpointDirectory,
    idle_s: float,
    on_poll: Callable[[], None],
    is_done: Callable[[], bool] = lambda: False,
    except_for: str | None = None,
) -> None:
    """Wait until no staging file has changed for ``idle_s``.

    ``except_for`` ignores the files of one *session*, which is one start of one replica's workers.
    """
    activity = WriterActivity(directory, idle_s, lambda name: not (except_for and except_for in name))
    deadline = time.monotonic() + STALL_S  # replicas that still train may write indefinitely
    while time.monotonic() < deadline and not is_done() and not activity.has_stopped():
        on_poll()
        activity.pause()
