"""The snapshot server, in which the launcher keeps a node's snapshots when its workers crash.

It passes requests to the ``store``, which owns the shared memory, and to the ``writer``, which saves it to
disk. A job that crashes once goes like this:

1. The launcher calls ``begin_attempt``, and starts the workers with ``environment``.
2. A worker connects, names its checkpoint directory, and gets the *slots* (shared memory buffers) of the
   node's ranks. They write snapshots there directly, and send only short updates (see ``messages``).
3. A worker crashes. The launcher calls ``before_workers_stop``, and restarts from point 1. The new workers
   get the same slots, and resume from them. That needs no disk, unless the restart is delayed
   (``save_between_attempts``), a node is missing (``save``), or a spare replaces this one (``hand_over``).
4. At the end, ``before_workers_stop(is_final=True)`` or ``before_leaving`` begins the final write, and
   ``close`` waits for it.

A script can run several *trainings*, each with its own directory. The launcher counts their steps together.

A malformed message or a bug is logged, and never affects the snapshots that the server holds. If it prevents
the reply to a ``Request``, the server closes the connection, so that the worker fails instead of waiting.
"""

from __future__ import annotations

import logging
import os
import socket
import threading
from collections import deque
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager, suppress
from contextvars import copy_context
from math import inf
from pathlib import Path
from tempfile import TemporaryDirectory, gettempdir
from uuid import uuid4

from msgspec.structs import replace

from procguard.containment import error_log
from procguard.containment.essential import essential_threads
from procguard.containment.parts import MIRRORS, SNAPSHOTS
from procguard.env import DIRECTORY_REPORT
from procguard.errors import ProtocolError, UsageError
from procguard.snapshots import channel
from procguard.snapshots.server import messages
from procguard.snapshots.server.messages import Greeting, Request, ServerUpdate, WorkerUpdate
from procguard.snapshots.server.peaks import MemoryPeaks
from procguard.snapshots.server.store import SnapshotStore, Training
from procguard.snapshots.server.worker_writes import WorkerWrites
from procguard.snapshots.server.writer import SnapshotWriter
from procguard.snapshots.storage.locations import Location, locate
from procguard.system.logs import once_per_console
from procguard.system.threads import start_thread

_log = logging.getLogger(__name__)
_log.addFilter(once_per_console)


class SnapshotServer:
    """Serves snapshot memory to the workers on this node. It allocates none until a worker connects.

    Attributes:
        stop_requested: becomes True when a worker reports that it is exiting on request.
        signaled_workers: the values of ``WorkerUpdate.was_signaled`` so far.
        warnings: the workers' latest warning on each topic. It is empty once they have withdrawn it.
        versions: those of the workers' Python and frameworks, by name.
        has_begun_resume: becomes True when a worker asks for its snapshots. The launcher resets it.
        has_request: whether a worker has named its directory since ``begin_attempt``.
        nan_gradients: if a repeated step has made the weights NaN again, whether each rank's gradients were.
        on_restart_request: gets a worker's reason, on another thread. ``answer_restart`` must follow.
    """

    def __init__(self, shutdown_timeout_s: float = inf) -> None:
        self.stop_requested = False
        self.signaled_workers: set[bool] = set()
        self.warnings: dict[str, str] = {}
        self.versions: dict[str, str] = {}
        self.has_begun_resume = False
        self.is_checkpoint_failing = False
        self.on_restart_request: Callable[[str], None] | None = None
        self.has_request = False
        self.nan_gradients: dict[int, bool] = {}
        self._has_resumed = False
        self._requesters = deque[socket.socket]()
        self._store = SnapshotStore()
        self._worker_writes = WorkerWrites(shutdown_timeout_s)
        self._writer = SnapshotWriter(self._store, self._worker_writes)
        self._peaks: MemoryPeaks | None = None
        self._node = uuid4().hex
        self._greeting = Greeting(channel.PROTOCOL, self._node, mirrors=True)
        self._connections: dict[socket.socket, tuple[int, float] | None] = {}
        """The connections of workers, each with its latest ``WorkerUpdate.restart_grace``."""
        self._report = DIRECTORY_REPORT.read(os.environ)
        """The file in which the launcher expects the checkpoint directory. None once it is written."""
        self._report_lock = threading.Lock()
        self._socket_path = ""
        self._socket_resources = ExitStack()
        self._listen()

    # --- for the launcher ---------------------------------------------------------------------------

    @property
    def environment(self) -> dict[str, str]:
        """The environment that tells workers the socket path. Recreates the socket if it was deleted."""
        if self._socket_path and not os.path.exists(self._socket_path):
            self._listen()
        return {messages.SOCKET_ENV_VAR: self._socket_path}

    @property
    def mirrored_step(self) -> int | None:
        """The step of the mirrors that this node holds for the latest training, as the launcher counts."""
        return self._store.mirrored_step

    @property
    def is_mirror_saved(self) -> bool:
        """Whether the mirrored step is on disk, so that losing more nodes costs no state."""
        saved = self._writer.saved_mirror_step
        return saved is not None and saved == self.mirrored_step

    @property
    def relaunch_step(self) -> int | None:
        """After ``close``, the newest checkpoint's step (or 0) if a newer snapshot was not saved."""
        return self._writer.relaunch_step

    @property
    def is_in_use(self) -> bool:
        """Whether any worker has named a checkpoint directory."""
        return bool(self._store.paths)

    @property
    def next_buffer_bytes(self) -> int:
        """The memory that the workers would need for one more snapshot buffer each."""
        return self._store.next_buffer_bytes

    @property
    def training(self) -> Training | None:
        return self._store.training

    def newest_snapshot(self) -> tuple[int, float] | None:
        """Return the newest snapshot's step, as the launcher counts, and its Unix time."""
        return self._store.newest_snapshot()

    def has_saved(self, *, has_stepped: bool) -> bool:
        """Return whether a restart would resume. After a step, the state may be on disk instead."""
        return self._has_resumed or self._store.has_saved(has_stepped=has_stepped)

    def forget_stop(self) -> None:
        """Call if the job continues although its workers have stopped on request, as in a drain."""
        self.stop_requested = False
        self.signaled_workers = set()

    def begin_attempt(self, *, has_buffers: bool, retries_nan: bool) -> None:
        """Set whether the next workers may keep snapshots, and may restart again if a NaN returns."""
        self._greeting = replace(self._greeting, has_buffers=has_buffers, retries_nan=retries_nan)
        self.has_request = False
        self.nan_gradients = {}

    def set_trust(self, *, is_trusted: bool) -> bool:
        """Set whether to load a snapshot again from which the last attempt resumed without completing a step.

        Returns whether there is such a snapshot. Call it only while no workers run.
        """
        return self._store.set_trust(is_trusted=is_trusted)

    def save_between_attempts(self, *, frees_memory: bool) -> None:
        """Start writing the newest snapshot. Start the next workers once ``is_saving`` is false."""
        self._writer.save_between_attempts(frees_memory=frees_memory)

    @property
    def is_saving(self) -> bool:
        return self._writer.is_saving

    def measure_memory(self, pids: Callable[[], Collection[int]]) -> None:
        """Measure the workers' peak memory, for which snapshots must leave room.

        Call whenever workers start. Another thread calls ``pids`` to get the running workers.
        """
        self._peaks = self._peaks or MemoryPeaks(pids, lambda: self._socket_path)
        self._peaks.expect_growth()

    def before_workers_stop(self, *, is_final: bool) -> None:
        """Call before signaling the workers. ``is_final`` means that they will not be restarted."""
        if is_final:
            self._writer.begin_final_write()
            return
        self._store.record_restart()
        # Otherwise, the workers would take the coming SIGTERM for a preemption, and try to save a checkpoint.
        for connection in tuple(self._connections):
            with suppress(OSError):
                messages.send(connection, ServerUpdate(restart=True))

    def restart_graces(self) -> dict[int, float]:
        """Return how long each connected worker needs after the announcement of a restart, by PID."""
        return dict(filter(None, tuple(self._connections.values())))

    def answer_restart(self, obstacle: str) -> None:
        """Answer the oldest request for a restart. Without an ``obstacle``, that worker exits."""
        with suppress(OSError):
            messages.send(self._requesters.popleft(), ServerUpdate(obstacle=obstacle))

    def before_leaving(self) -> None:
        """Call before the other nodes learn that this one leaves, so that they wait for its snapshot."""
        self._writer.begin_final_write()
        self._writer.await_announcement()

    def record_success(self) -> None:
        """Call before ``close`` if all workers of the job have exited with 0."""
        self._writer.endings.record_success()

    def write_on_success(self, directory: str, name: str, text: str) -> None:
        """Have ``close`` write a file in a checkpoint directory, if ``record_success`` precedes it."""
        self._writer.endings.write_on_success(locate(directory), name, text)

    def hand_over(self) -> None:
        """Call before the job continues without this node, which keeps running. See ``SnapshotWriter``."""
        self._writer.hand_over()

    def save(self, lost: Collection[int] = ()) -> None:
        """Start writing the newest snapshot, because training cannot continue. See ``SnapshotWriter``."""
        self._writer.save(lost)

    def finish_writing(self) -> None:
        """Write as ``close`` does, but free nothing. Any thread may call this."""
        self._writer.close()

    def close(self) -> None:
        """Write the newest snapshot to disk unless it is already there, and free the memory."""
        if self._peaks is not None:
            self._peaks.close()
        if self._writer.close():  # otherwise, a stalled write may still read the slots
            self._store.close()
        with suppress(OSError):
            self._socket_resources.close()

    # --- for the workers ----------------------------------------------------------------------------

    def _listen(self) -> None:
        resources = self._socket_resources
        with suppress(OSError):
            resources.close()
        self._socket_path = ""
        try:
            os.makedirs(gettempdir(), 0o700, exist_ok=True)
            path = f"{resources.enter_context(TemporaryDirectory(prefix='procguard_snapshots_'))}/socket"
            server = resources.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET))
            with channel.short_address(path) as address:
                server.bind(address)
            server.listen(socket.SOMAXCONN)
        except OSError as error:
            _log.warning("Snapshots will not outlive the workers: %s", error)
            return
        resources.callback(server.shutdown, socket.SHUT_RDWR)  # wakes accept()
        self._socket_path = path
        essential_threads.thread("procguard-snapshots", copy_context().run, self._accept, server).start()

    def _accept(self, server: socket.socket) -> None:
        with suppress(OSError):
            while True:
                connection, _ = server.accept()
                start_thread("procguard-snapshots", self._serve, connection)

    def _serve(self, connection: socket.socket) -> None:
        with connection:
            try:
                with _rejecting_bad_requests():
                    restarts = self.on_restart_request is not None
                    messages.send(connection, replace(self._greeting, restarts=restarts))
                    self._serve_request(connection, messages.receive(connection, Request))
            except Exception as error:  # noqa: BLE001 - the worker fails, as it needs its slots to resume
                error_log.record(error, SNAPSHOTS.name, "a worker cannot reach its snapshots")
        self._connections.pop(connection, None)

    def _serve_request(self, connection: socket.socket, request: Request) -> None:
        """Serve one of three kinds of connection, until it closes.

        - ``mirrors=True`` controls the copying of snapshots to another node's memory.
        - ``ranks=0`` only announces the directory.
        - ``ranks=8`` asks for the slots of 8 local ranks, which new workers do in order to resume.
        """
        self.has_request = True
        SNAPSHOTS.call(self._report_directory, request.directory)
        self.versions = request.versions or self.versions
        path = locate(request.directory)
        with SNAPSHOTS:
            # The script has moved on from these trainings, so their snapshots need not stay in memory.
            for superseded in map(locate, request.supersedes):
                if self._store.retire(superseded):
                    self._writer.save_and_release(superseded)
            if self._store.is_new(path):
                self._save_abandoned_directories(path)
        mirror_service = self._store.mirror_service(path, self.save)
        if request.mirrors:
            with MIRRORS, _rejecting_bad_requests():
                mirror_service.serve_trainer(connection)
            return
        if request.ranks:
            self.has_begun_resume = True
            self.is_checkpoint_failing = False
            if self._peaks is not None:
                SNAPSHOTS.call(self._peaks.expect_growth)
            # The nodes of the previous attempt stop watching each other. Their mirrors remain.
            MIRRORS.call(mirror_service.end_session)
            SNAPSHOTS.call(self._writer.cancel_save)  # the resume writes whatever is still needed
        slots_by_rank = self._store.slots_for(path, request.ranks or 0)
        self._connections[connection] = None
        # The workers write their snapshots directly to these descriptors, without further messages.
        for slots in slots_by_rank:
            channel.send(connection, {}, [slot.descriptor for slot in slots])
        self._serve_updates(connection, path)

    def _serve_updates(self, connection: socket.socket, path: Location) -> None:
        """Run until the worker disconnects. An error keeps the connection, which announces restarts."""
        while True:
            try:
                update = messages.receive(connection, WorkerUpdate)
            except ProtocolError as error:
                _log.warning("Ignoring a worker's message to the snapshot server: %s", error)
                continue
            if update.restart_for is not None and self.on_restart_request is not None:
                self._requesters.append(connection)
                self.on_restart_request(update.restart_for)
            if update.restart_grace is not None:
                self._connections[connection] = update.restart_grace
            with SNAPSHOTS:
                self._apply(update, path)

    def _apply(self, update: WorkerUpdate, path: Location) -> None:
        """Handle an update, in which exactly one field is set.

        ``save`` is True while training is blocked, and False once it continues. ``earlier`` counts the steps
        of the script's earlier trainings, and ``finished`` is the step of its final checkpoint.
        ``left_early`` means that the script has broken out of its epoch loop.
        """
        if update.stopped:
            self.stop_requested = True
        elif update.save:
            self.save()
        elif update.save is not None:
            self._writer.cancel_save()
        elif update.earlier is not None:
            self._store.record_earlier_steps(path, update.earlier)
        elif update.finished is not None:
            self._writer.endings.record_finish(path, update.finished)
        elif update.left_early:
            self._writer.endings.record_early_exit(path)
        else:
            self._record_status(update)

    def _record_status(self, update: WorkerUpdate) -> None:
        if update.resumed:
            self._has_resumed = True
        elif update.was_signaled is not None:
            self.signaled_workers.add(update.was_signaled)
        elif update.nan_gradients is not None:
            rank, is_nan = update.nan_gradients
            self.nan_gradients[rank] = is_nan
        elif update.writing:
            self._worker_writes.record_progress()
        elif update.write_s is not None:
            self._worker_writes.record_duration(update.write_s)
        elif update.write_failing is not None:
            self.is_checkpoint_failing = update.write_failing
        elif update.warning is not None:
            topic, text = update.warning
            self.warnings[topic] = text

    def _save_abandoned_directories(self, new: Location) -> None:
        """Report and save the state of earlier attempts, if a restarted script has chosen a new directory."""
        for path, step in self._store.take_abandoned().items():
            _log.warning(
                "The restarted script uses the new checkpoint directory %s, so it does not resume from "
                "step %d, which is saved in %s. Choose a name that is the same after a restart",
                new,
                step,
                path,
            )
            self._writer.save_and_release(path)

    def _report_directory(self, directory: str) -> None:
        with self._report_lock:
            if isinstance(report := self._report, Path):
                temporary = report.with_name(f"{report.name}.{self._node}")
                try:
                    temporary.write_bytes(os.fsencode(directory))
                    temporary.replace(report)
                    self._report = None
                except OSError as error:
                    _log.warning("Cannot report the checkpoint directory in %s: %s", report, error)


@contextmanager
def _rejecting_bad_requests() -> Iterator[None]:
    try:
        yield
    except ConnectionError:
        pass  # the worker has exited, or has closed its client
    except (ProtocolError, UsageError, OSError) as error:
        _log.warning("Rejecting a worker's request to the snapshot server: %s", error)
