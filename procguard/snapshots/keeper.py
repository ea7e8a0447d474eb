"""Keeps a node's snapshots alive when its trainers (worker processes) crash, and writes them to disk.

A *snapshot* is an in-memory checkpoint. A *slot* is a shared memory buffer for one snapshot of one rank. The
*keeper* owns the slots, and runs in the ``procguard-run`` launcher.

Trainers receive the slots' file descriptors over a Unix socket in a private directory, and then write to the
slots directly. The messages are JSON:

    keeper:   {"protocol": 1, "node": ID}
    trainer:  {"directory": PATH, "ranks": N}   N is 0 if the trainer only announces its directory
    keeper:   {}                  sent N times, each with one local rank's file descriptors attached
    trainer:  {"stopped": true}   this trainer is exiting because a stop was requested
    keeper:   {"restart": true}   the next SIGTERM is for a restart, not a preemption
"""

from __future__ import annotations

import json
import logging
import os
import socket
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory, gettempdir
from typing import Any
from uuid import uuid4

from procguard.env import DIRECTORY_REPORT, Variable
from procguard.errors import ProcGuardError
from procguard.snapshots.directory import CheckpointDirectory
from procguard.snapshots.owners import check_owner
from procguard.snapshots.slots import SLOTS_MAX, Overwritten, Slot, Snapshot, snapshots_in
from procguard.system.files import opened

SOCKET_ENV_VAR = "PROCGUARD_SNAPSHOTS"
PROTOCOL = 1
MESSAGE_BYTES_MAX = 1 << 16
CONNECT_TIMEOUT_S = 60.0
GRACE_S = 3.0
"""How long to wait for trainers to exit. Also how long to wait for other nodes to finish a checkpoint."""
STALL_S = 60.0
"""``close`` abandons the final checkpoint if the write makes no progress for this long."""
POLL_S = 0.05

_log = logging.getLogger(__name__)


class SnapshotKeeper:
    """Serves slots to the trainers on this node. It allocates no memory until a trainer connects.

    ``stop_requested`` becomes True when a trainer sends the ``stopped`` message.
    """

    def __init__(self) -> None:
        self._path = ""
        self.stop_requested = False
        self._node = uuid4().hex
        self._lock = threading.Lock()
        self._slots: dict[Path, list[Slot]] = {}
        self._connections: set[socket.socket] = set()
        self._closing = threading.Event()
        self._writer: threading.Thread | None = None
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

    def _listen(self) -> None:
        with suppress(OSError):
            self._stack.close()
        self._path = ""
        try:
            os.makedirs(gettempdir(), 0o700, exist_ok=True)
            path = f"{self._stack.enter_context(TemporaryDirectory(prefix='procguard_snapshots_'))}/socket"
            server = self._stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET))
            with _address(path) as address:
                server.bind(address)
            server.listen(socket.SOMAXCONN)
        except OSError as error:
            _log.warning("Snapshots will not outlive the workers: %s", error)
            return
        self._stack.callback(server.shutdown, socket.SHUT_RDWR)  # wakes accept()
        self._path = path
        threading.Thread(target=self._accept, args=(server,), name="procguard-snapshots", daemon=True).start()

    def before_workers_stop(self, *, is_final: bool) -> None:
        """Call before signaling the trainers. ``is_final`` means that they will not be restarted."""
        if is_final:
            self._begin_writing()
            return
        for connection in tuple(self._connections):
            with suppress(OSError):
                _send(connection, {"restart": True})

    def close(self) -> None:
        """Write the newest snapshot to disk unless it is already there, and free the slots."""
        self._closing.set()
        self._record_progress()
        writer = self._begin_writing()
        while writer.is_alive() and time.monotonic() - self._progress_at < STALL_S:
            writer.join(POLL_S)
        if writer.is_alive():
            _log.error("Abandoning the last checkpoint: the disk made no progress for %.0f s", STALL_S)
        else:
            while self._slots:
                for slot in self._slots.popitem()[1]:
                    slot.close()
        with suppress(OSError):
            self._stack.close()

    def _accept(self, server: socket.socket) -> None:
        with suppress(OSError):
            while True:
                connection, _ = server.accept()
                threading.Thread(target=self._serve, args=(connection,), daemon=True).start()

    def _serve(self, connection: socket.socket) -> None:
        with connection, suppress(OSError, ValueError, KeyError, TypeError):
            _send(connection, {"protocol": PROTOCOL, "node": self._node})
            request = _receive(connection)[0]
            with self._lock:
                self._report_directory(request["directory"])
                slots = self._slots.setdefault(Path(request["directory"]), [])
                slots += [Slot() for _ in range(request["ranks"] * SLOTS_MAX - len(slots))]
            self._connections.add(connection)
            for first in range(0, request["ranks"] * SLOTS_MAX, SLOTS_MAX):
                _send(connection, {}, [slot.descriptor for slot in slots[first : first + SLOTS_MAX]])
            while True:
                if _receive(connection)[0].get("stopped"):
                    self.stop_requested = True
        self._connections.discard(connection)

    def _report_directory(self, directory: str) -> None:
        if isinstance(report := self._report, Path):
            temporary = report.with_name(f"{report.name}.{self._node}")
            try:
                temporary.write_bytes(os.fsencode(directory))
                temporary.replace(report)
                self._report = None
            except OSError as error:
                _log.warning("Cannot report the checkpoint directory in %s: %s", report, error)

    def _begin_writing(self) -> threading.Thread:
        if self._writer is None:
            self._writer = threading.Thread(target=self._write_all, name="procguard-writer", daemon=True)
            self._writer.start()
        return self._writer

    def _write_all(self) -> None:
        """Write the newest snapshots to disk.

        Runs on a background thread that starts when shutdown begins.

        Normally, the thread writes once, after the trainers have exited and ``close`` is called. If that
        takes longer than ``GRACE_S``, for example because a trainer is hung, the thread writes early and then
        again on ``close``.
        """
        is_last = self._closing.wait(GRACE_S)
        while True:
            for path, slots in tuple(self._slots.items()):
                try:
                    self._write(CheckpointDirectory(path), snapshots_in(slots))
                except Overwritten:
                    pass  # a running trainer is replacing this snapshot with a newer one
                except (OSError, ProcGuardError) as error:
                    _log.error("Could not write the newest snapshot to %s: %s", path, error)
            if is_last:
                return
            is_last = self._closing.wait()

    def _write(self, directory: CheckpointDirectory, snapshots: list[Snapshot]) -> None:
        if not snapshots or directory.has_step_or_later(snapshots[0].step):
            return
        check_owner(directory.path, snapshots[0].metadata.job)
        # A checkpoint needs every node's part of the same step, but another node may not have reached the
        # newest step. Write the snapshots from newest to oldest, until one of them completes a checkpoint.
        if not any(each.write(directory, self._record_progress) for each in snapshots):
            time.sleep(GRACE_S)
            is_saved = directory.has_step_or_later(min(each.step for each in snapshots))
            if not is_saved and not snapshots[0].write_alone(directory, self._record_progress):
                _log.warning("Wrote this node's part of step %d to %s", snapshots[0].step, directory.path)
                return
        _log.warning("Saved the newest snapshot as %s", directory.dir_of(directory.steps()[0]))

    def _record_progress(self) -> None:
        self._progress_at = time.monotonic()


class KeeperLink:
    """A trainer's connection to its node's keeper. Raises ``OSError`` if the keeper is unreachable."""

    def __init__(self, path: str) -> None:
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        try:
            self._socket.settimeout(CONNECT_TIMEOUT_S)
            with _address(path) as address:
                self._socket.connect(address)
            greeting = _receive(self._socket)[0]
            if greeting["protocol"] != PROTOCOL:
                raise ConnectionError("procguard-run is from another release")
        except OSError:
            self._socket.close()
            raise
        self.node: str = greeting["node"]

    def slots(self, directory: Path, ranks: int, on_restart: Callable[[], None]) -> list[list[Slot]]:
        """Return the slots of each rank on this node.

        ``on_restart`` is called on another thread when the launcher is about to restart the trainers.
        """
        _send(self._socket, {"directory": str(directory), "ranks": ranks})
        slots = [[Slot(each) for each in _receive(self._socket)[1]] for _ in range(ranks)]
        self._socket.settimeout(None)
        threading.Thread(
            target=self._listen, args=(on_restart,), name="procguard-keeper", daemon=True
        ).start()
        return slots

    def announce_directory(self, directory: Path) -> None:
        _send(self._socket, {"directory": str(directory), "ranks": 0})

    def announce_stop(self) -> None:
        """Tell the launcher that this trainer is exiting on request and must not be restarted."""
        with suppress(OSError):
            _send(self._socket, {"stopped": True})

    def close(self) -> None:
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()

    def _listen(self, on_restart: Callable[[], None]) -> None:
        with suppress(OSError):
            while True:
                if _receive(self._socket)[0].get("restart"):
                    on_restart()


def announce_directory(directory: Path) -> None:
    """Tell this trainer's launcher, if it has one, which checkpoint directory the job uses."""
    if isinstance(path := Variable(SOCKET_ENV_VAR, str).read(os.environ), str):
        with suppress(OSError), closing(KeeperLink(path)) as link:
            link.announce_directory(directory)


@contextmanager
def _address(path: str) -> Iterator[str]:
    """Yield a short alias of ``path``, because a socket address is limited to 108 bytes."""
    with opened(os.path.dirname(path), os.O_PATH) as directory:
        yield f"/proc/self/fd/{directory}/{os.path.basename(path)}"


def _send(connection: socket.socket, message: Any, descriptors: Sequence[int] = ()) -> None:
    socket.send_fds(connection, [json.dumps(message).encode()], descriptors)


def _receive(connection: socket.socket) -> tuple[Any, list[int]]:
    content, descriptors, _, _ = socket.recv_fds(connection, MESSAGE_BYTES_MAX, SLOTS_MAX)
    if not content:
        raise ConnectionError("the other process closed the connection")
    for descriptor in descriptors:
        os.set_inheritable(descriptor, False)
    return json.loads(content), descriptors
