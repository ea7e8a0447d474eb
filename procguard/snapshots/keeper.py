"""Keeps a node's snapshots alive when its trainers (worker processes) crash, and writes them to disk.

A *snapshot* is an in-memory checkpoint. A *slot* is a shared memory buffer for one snapshot of one rank. The
*keeper* owns the slots, and runs in the ``procguard-run`` launcher.

Trainers receive the slots' file descriptors over a Unix socket in a private directory, and then write to the
slots directly. The messages are JSON:

    keeper:   {"protocol": 1, "node": ID, "mirrors": true}
    trainer:  {"directory": PATH, "ranks": N}   N is 0 if the trainer only announces its directory
    keeper:   {}                  sent N times, each with one local rank's file descriptors attached
    trainer:  {"stopped": true}   this trainer is exiting because a stop was requested
    keeper:   {"restart": true}   the next SIGTERM is for a restart, not a preemption
    trainer:  {"save": BOOL}      training cannot continue, or continues again
    trainer:  {"earlier": N}      the launcher counts N steps of the script's earlier trainings
    trainer:  {"finished": STEP}  from rank 0: the job has ended normally with this checkpoint

A connection that begins with ``{"directory": PATH, "mirrors": true}`` belongs to ``MirrorService`` instead.
"""

from __future__ import annotations

import logging
import os
import random
import socket
import threading
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory, gettempdir
from uuid import uuid4

from procguard.env import DIRECTORY_REPORT, Variable
from procguard.errors import CheckpointError, ProcGuardError, UsageError
from procguard.snapshots.activity import WriterActivity
from procguard.snapshots.channel import PROTOCOL, connect, receive, send, short_address
from procguard.snapshots.directory import CheckpointDirectory
from procguard.snapshots.handover import STALL_S, Handover
from procguard.snapshots.mirrors.service import MirrorService
from procguard.snapshots.owners import check_owner
from procguard.snapshots.slots import SLOTS_PER_RANK, Overwritten, Slot, Snapshot, snapshots_in
from procguard.snapshots.storage.locations import Location, locate
from procguard.system.logs import once_per_console
from procguard.system.threads import start_thread

SOCKET_ENV_VAR = "PROCGUARD_SNAPSHOTS"
GRACE_S = 3.0
"""How long to wait for trainers to exit. Also how long to wait for other nodes to finish a checkpoint."""
ANNOUNCE_TIMEOUT_S = 5.0
OTHER_WRITER_S = 1.0
"""A replica that cannot train saves after other replicas have written nothing for one to two times this."""
READY_SUFFIX = ".ready"
"""Names the file, next to the directory report, that the launcher creates once it has read the lease."""
POLL_S = 0.05

_log = logging.getLogger(__name__)
_log.addFilter(once_per_console)


class _Canceled(CheckpointError):
    """The trainers are running again, or the final write has begun."""


class SnapshotKeeper:
    """Serves slots to the trainers on this node. It allocates no memory until a trainer connects.

    Attributes:
        stop_requested: becomes True when a trainer sends the ``stopped`` message.
        relaunch_step: after ``close``, the newest checkpoint's step (or 0) if a newer snapshot was not saved.
    """

    def __init__(self) -> None:
        self._path = ""
        self.stop_requested = False
        self.relaunch_step: int | None = None
        self._node = uuid4().hex
        self._lock = threading.Lock()
        self._slots: dict[Location, list[Slot]] = {}
        self._mirrors: dict[Location, MirrorService] = {}
        self._current: set[Location] = set()
        """The directories that the trainers have used since their last restart."""
        self._left: set[Location] = set()
        self._finished: dict[Location, int] = {}
        self._earlier_steps: dict[Location, int] = {}
        self._saved_mirror: int | None = None
        """The value that ``mirrored_step`` had when a mirrored snapshot was last found on disk."""
        self._saving: threading.Event | None = None
        """Cancels the write that ``save`` has started."""
        self._lost: set[int] = set()
        """The ranks of nodes that are known to be lost."""
        self._announced = threading.Event()
        self._connections: set[socket.socket] = set()
        self._closing = threading.Event()
        self._writers: list[threading.Thread] = []
        """The threads that may still read the slots, including those whose write was canceled."""
        self._final_writer: threading.Thread | None = None
        self._progress_at = 0.0
        self._report = DIRECTORY_REPORT.read(os.environ)
        self._stack = ExitStack()
        self._listen()

    @property
    def environment(self) -> dict[str, str]:
        """The environment that tells trainers the socket path. Recreates the socket if it was deleted."""
        if self._path and not os.path.exists(self._path):
            self._listen()
        return {SOCKET_ENV_VAR: self._path}

    @property
    def mirrored_step(self) -> int | None:
        """The step of the mirrors that this node holds for the latest training, as the launcher counts."""
        for path, service in tuple(self._mirrors.items())[-1:]:
            if (step := service.store.step) is not None:
                return self._earlier_steps.get(path, 0) + step
        return None

    @property
    def is_mirror_saved(self) -> bool:
        """Whether a checkpoint has taken the mirrors' place, so that losing more nodes costs no state."""
        return self._saved_mirror is not None and self._saved_mirror == self.mirrored_step

    def _listen(self) -> None:
        with suppress(OSError):
            self._stack.close()
        self._path = ""
        try:
            os.makedirs(gettempdir(), 0o700, exist_ok=True)
            path = f"{self._stack.enter_context(TemporaryDirectory(prefix='procguard_snapshots_'))}/socket"
            server = self._stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET))
            with short_address(path) as address:
                server.bind(address)
            server.listen(socket.SOMAXCONN)
        except OSError as error:
            _log.warning("Snapshots will not outlive the workers: %s", error)
            return
        self._stack.callback(server.shutdown, socket.SHUT_RDWR)  # wakes accept()
        self._path = path
        start_thread("procguard-snapshots", self._accept, server)

    def has_saved(self, *, has_stepped: bool) -> bool:
        """Return whether a restart would resume. After a step, the state may be on disk instead."""
        with self._lock:
            return any(has_stepped or snapshots_in(slots) for slots in self._slots.values() if slots)

    def before_workers_stop(self, *, is_final: bool) -> None:
        """Call before signaling the trainers. ``is_final`` means that they will not be restarted."""
        if is_final:
            self._begin_writing()
            return
        self._current = set()
        for connection in tuple(self._connections):
            with suppress(OSError):
                send(connection, {"restart": True})

    def before_leaving(self) -> None:
        """Call before the other nodes learn that this one leaves, so that they wait for its snapshot."""
        self._begin_writing()
        self._announced.wait(ANNOUNCE_TIMEOUT_S)
        self._announced.set()  # wait for a hung disk only once

    def save(self, lost: Collection[int] = ()) -> None:
        """Start writing the newest snapshot, because training cannot continue. Does not block.

        Args:
            lost: the ranks of nodes that the job has lost, which may include this one. If there are mirrors,
                their step is written instead. It is the one that the survivors can complete, and a newer
                checkpoint would keep the job from resuming from memory.
        """
        with self._lock:
            self._lost.update(lost)
            if self._saving is None:
                canceled = self._saving = threading.Event()
                self._start_writer(self._save, canceled, bool(lost))

    def close(self) -> None:
        """Write the newest snapshot to disk unless it is already there, and free the slots."""
        self._closing.set()
        self._record_progress()
        final_writer = self._begin_writing()
        for writer in self._writers:
            while writer.is_alive() and time.monotonic() - self._progress_at < STALL_S:
                writer.join(POLL_S)
        if final_writer.is_alive():
            _log.error("Abandoning the last checkpoint: the disk made no progress for %.0f s", STALL_S)
        elif not any(writer.is_alive() for writer in self._writers):
            self._close_slots()
        with suppress(OSError):
            self._stack.close()

    def _close_slots(self) -> None:
        with self._lock:
            while self._slots:
                for slot in self._slots.popitem()[1]:
                    slot.close()
            while self._mirrors:
                self._mirrors.popitem()[1].close()

    def _accept(self, server: socket.socket) -> None:
        with suppress(OSError):
            while True:
                connection, _ = server.accept()
                start_thread("procguard-snapshots", self._serve, connection)

    def _serve(self, connection: socket.socket) -> None:
        with connection, suppress(OSError, ValueError, KeyError, TypeError, UsageError):
            send(connection, {"protocol": PROTOCOL, "node": self._node, "mirrors": True})
            request = receive(connection)[0]
            with self._lock:
                self._report_directory(request["directory"])
                path = locate(request["directory"])
                if path not in self._mirrors:
                    self._leave_directories(path)
                mirrors = self._mirrors.setdefault(path, MirrorService(self.save))
            if request.get("mirrors"):
                mirrors.serve_trainer(connection)
                return
            if request["ranks"]:  # the new trainers resume, which writes whatever is still needed
                mirrors.end_session()
                self._cancel_save()
            with self._lock:
                self._current.add(path)
                slots = self._slots.setdefault(path, [])
                slots += [Slot() for _ in range(request["ranks"] * SLOTS_PER_RANK - len(slots))]
            self._connections.add(connection)
            for first in range(0, request["ranks"] * SLOTS_PER_RANK, SLOTS_PER_RANK):
                send(connection, {}, [slot.descriptor for slot in slots[first : first + SLOTS_PER_RANK]])
            while True:
                message = receive(connection)[0]
                if message.get("stopped"):
                    self.stop_requested = True
                elif "save" in message:
                    self.save() if message["save"] else self._cancel_save()
                elif "earlier" in message:
                    self._earlier_steps[path] = message["earlier"]
                elif "finished" in message:
                    self._finished[path] = message["finished"]
        self._connections.discard(connection)

    def _leave_directories(self, new: Location) -> None:
        """Report and save the state of earlier attempts, if a restarted script has chosen a new directory."""
        for path in self._slots.keys() - self._current - self._left:
            if snapshots := snapshots_in(self._slots[path]):
                self._left.add(path)
                _log.warning(
                    "The restarted script uses the new checkpoint directory %s, so it does not resume from "
                    "step %d, which is saved in %s. Choose a name that is the same after a restart",
                    new,
                    snapshots[0].step,
                    path,
                )
                self._start_writer(self._free, path)

    def _free(self, path: Location) -> None:
        directory = CheckpointDirectory(path)
        self._write(directory, Handover(directory), self._record_progress)
        with suppress(OSError):
            is_saved = not self._unsaved(directory)
            with self._lock:
                if is_saved and path not in self._current and not self._closing.is_set():
                    for slot in self._slots[path]:
                        slot.release()

    def _report_directory(self, directory: str) -> None:
        if isinstance(report := self._report, Path):
            temporary = report.with_name(f"{report.name}.{self._node}")
            try:
                temporary.write_bytes(os.fsencode(directory))
                temporary.replace(report)
                self._report = None
            except OSError as error:
                _log.warning("Cannot report the checkpoint directory in %s: %s", report, error)

    def _start_writer(self, write: Callable[..., None], *arguments: object) -> None:
        """Call with the lock held. Does nothing after the final write has begun, which covers all slots."""
        if self._final_writer is None:
            running = [writer for writer in self._writers if writer.is_alive()]
            self._writers = [*running, start_thread("procguard-writer", write, *arguments)]

    def _begin_writing(self) -> threading.Thread:
        with self._lock:
            self._start_writer(self._write_all)
            self._final_writer = self._writers[-1]
        self._cancel_save(keep_lost=True)
        return self._final_writer

    def _write_all(self) -> None:
        """Write the newest snapshots to disk.

        Runs on a background thread that starts when shutdown begins.

        Normally, the thread writes once, after the trainers have exited and ``close`` is called. If that
        takes longer than ``GRACE_S``, for example because a trainer is hung, the thread writes early and then
        again on ``close``.
        """
        directories = [CheckpointDirectory(path) for path in tuple(self._slots)]
        handovers = {each.path: Handover(each) for each in directories}
        for directory in directories:
            with suppress(OSError):
                if snapshots := self._unsaved(directory):
                    handovers[directory.path].announce(snapshots[0])
        self._announced.set()
        is_last = self._closing.wait(GRACE_S)
        while True:
            for directory in map(CheckpointDirectory, tuple(self._slots)):
                self._write(
                    directory, handovers.get(directory.path) or Handover(directory), self._record_progress
                )
            if is_last:
                break
            is_last = self._closing.wait()
        for directory in map(CheckpointDirectory, tuple(self._slots)):
            with suppress(OSError):
                if self._unsaved(directory):
                    self.relaunch_step = max(directory.steps(), default=0)
        for path, step in tuple(self._finished.items()):
            self._complete(CheckpointDirectory(path), step)

    def _complete(self, directory: CheckpointDirectory, step: int) -> None:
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

    def _save(self, canceled: threading.Event, is_node_lost: bool) -> None:
        def check() -> None:
            if canceled.is_set():
                raise _Canceled

        for directory in map(CheckpointDirectory, tuple(self._slots)):
            if is_node_lost and (mirrored := self._mirrored(directory.path)):
                self._write_mirrored(directory, mirrored, check)
            else:
                self._write(directory, Handover(directory), check, defers=True)
        with self._lock:
            if self._saving is canceled:
                self._saving = None

    def _mirrored(self, path: Location) -> list[Snapshot]:
        """Return this node's snapshots of which it also holds another node's part."""
        held = {each.name for each in snapshots_in(self._mirrors[path].store.slots)}
        return [each for each in snapshots_in(self._slots.get(path, ())) if each.name in held]

    def _write_mirrored(
        self, directory: CheckpointDirectory, snapshots: list[Snapshot], check: Callable[[], None]
    ) -> None:
        """Write immediately, because some parts have only one copy left. No other replica can be writing."""
        mirrored_step, directory.job = self.mirrored_step, snapshots[0].metadata.part.job
        with _reporting_errors(directory):
            if not directory.has_step_or_later(snapshots[0].step):
                check_owner(directory.path, snapshots[0].metadata.job)
                self._write_snapshots(directory, snapshots, check)
            if directory.has_step_or_later(min(each.step for each in snapshots)):
                self._saved_mirror = mirrored_step

    def _cancel_save(self, *, keep_lost: bool = False) -> None:
        with self._lock:
            if self._saving is not None:
                self._saving.set()
            self._saving, self._lost = None, self._lost if keep_lost else set()

    def _unsaved(self, directory: CheckpointDirectory) -> list[Snapshot]:
        """Return this node's snapshots, or nothing if the newest is already on disk. Sets the job."""
        snapshots = snapshots_in(self._slots.get(directory.path, ()))
        directory.job = snapshots[0].metadata.part.job if snapshots else None
        return snapshots if snapshots and not directory.has_step_or_later(snapshots[0].step) else []

    def _write(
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

    def _write_snapshots(
        self, directory: CheckpointDirectory, snapshots: list[Snapshot], on_progress: Callable[[], None]
    ) -> None:
        held = {each.name: each for each in snapshots_in(self._mirrors[directory.path].store.slots)}
        mirrors = [held[each.name] for each in snapshots if each.name in held]
        orphans = [each for each in mirrors if self._lost.issuperset(each.by_rank)]
        is_saved = partial(directory.has_step_or_later, min(each.step for each in snapshots))
        # A checkpoint needs every node's part of the same step, but another node may not have reached the
        # newest step. Write the snapshots from newest to oldest, until one of them completes a checkpoint.
        parts = [part for own in snapshots for part in (own, *orphans) if part.name == own.name]
        if not any(each.write(directory, on_progress) for each in parts):
            _await_writers(directory, GRACE_S, on_progress, is_saved)
            if not (
                is_saved()
                or snapshots[0].write_alone(directory, on_progress)
                or any(each.write(directory, on_progress) for each in mirrors)
            ):
                _log.warning("Wrote this node's part of step %d to %s", snapshots[0].step, directory.path)
                return
        if (step := directory.saved_step(min(each.step for each in snapshots))) is not None:
            _log.warning("Saved the newest snapshot as %s", directory.dir_of(step))

    def _record_progress(self) -> None:
        self._progress_at = time.monotonic()


class KeeperLink:
    """A trainer's connection to its node's keeper. Raises ``OSError`` if the keeper is unreachable."""

    def __init__(self, path: str) -> None:
        self._socket, greeting = connect(path)
        self.node: str = greeting["node"]
        self.has_mirrors: bool = greeting.get("mirrors", False)

    def slots(self, directory: Location, ranks: int, on_restart: Callable[[], None]) -> list[list[Slot]]:
        """Return the slots of each rank on this node.

        ``on_restart`` is called on another thread when the launcher is about to restart the trainers.
        """
        send(self._socket, {"directory": str(directory), "ranks": ranks})
        slots = [[Slot(each) for each in receive(self._socket)[1]] for _ in range(ranks)]
        self._socket.settimeout(None)
        start_thread("procguard-keeper", self._listen, on_restart)
        return slots

    def announce_directory(self, directory: Location) -> None:
        send(self._socket, {"directory": str(directory), "ranks": 0})

    def request_save(self, is_wanted: bool) -> None:
        """Have the launcher write this node's newest snapshot to disk, or withdraw that request."""
        with suppress(OSError):
            send(self._socket, {"save": is_wanted})

    def announce_earlier_steps(self, steps: int) -> None:
        """Tell the launcher by how much the steps that this trainer reports exceed its snapshots' steps."""
        with suppress(OSError):
            send(self._socket, {"earlier": steps})

    def announce_finish(self, step: int) -> None:
        """Have the launcher make the job's last checkpoint readable by ``dcp.load`` before it exits."""
        with suppress(OSError):
            send(self._socket, {"finished": step})

    def announce_stop(self) -> None:
        """Tell the launcher that this trainer is exiting on request and must not be restarted."""
        with suppress(OSError):
            send(self._socket, {"stopped": True})

    def close(self) -> None:
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()

    def _listen(self, on_restart: Callable[[], None]) -> None:
        with suppress(OSError):
            while True:
                if receive(self._socket)[0].get("restart"):
                    on_restart()


@contextmanager
def _reporting_errors(directory: CheckpointDirectory) -> Iterator[None]:
    try:
        yield
    except (Overwritten, _Canceled):
        pass  # a running trainer is replacing this snapshot with a newer one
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


def announce_directory(directory: Location) -> None:
    """Tell this trainer's launcher, if it has one, which checkpoint directory the job uses.

    Then wait until the launcher has read the lease there. A replaced node 0 could otherwise train with its
    own lighthouse, although the job has moved to another.
    """
    if isinstance(path := Variable(SOCKET_ENV_VAR, str).read(os.environ), str):
        with suppress(OSError), closing(KeeperLink(path)) as link:
            link.announce_directory(directory)
            if isinstance(report := DIRECTORY_REPORT.read(os.environ), Path):
                ready, deadline = report.with_suffix(READY_SUFFIX), time.monotonic() + STALL_S
                while report.parent.exists() and not ready.exists() and time.monotonic() < deadline:
                    time.sleep(POLL_S)
