"""A worker's connection to the snapshot server of its node.

The server runs in the launcher, and owns the shared memory (*slots*) in which snapshots outlive a crashed
worker. ``slots`` and ``announce_directory`` send a ``Request``. The other ``announce_`` methods send the
fields that ``messages.WorkerUpdate`` describes.
"""

from __future__ import annotations

import logging
import os
import select
import socket
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from pathlib import Path
from queue import SimpleQueue

from procguard.env import DIRECTORY_REPORT, Variable
from procguard.errors import ProtocolError
from procguard.snapshots import channel
from procguard.snapshots.handover import STALL_S
from procguard.snapshots.server import messages
from procguard.snapshots.server.messages import Greeting, Request, ServerUpdate, WorkerUpdate
from procguard.snapshots.slots import Slot
from procguard.snapshots.storage.locations import Location
from procguard.system.text import abridge, printable
from procguard.system.threads import start_thread

POLL_S = 0.05
WARNING_CHARS_MAX = 1000
NO_RESTART = "its launcher is gone or too old"
FRAMEWORKS = {
    "torch": "PyTorch",
    "transformers": "Transformers",
    "accelerate": "Accelerate",
    "lightning": "Lightning",
    "pytorch_lightning": "Lightning",
    "deepspeed": "DeepSpeed",
}

_log = logging.getLogger(__name__)


class SnapshotClient:
    """Obtains a node's slots from the server at ``path``, and keeps the launcher informed.

    The constructor, ``slots`` and ``announce_directory`` raise ``OSError`` if the server is unreachable.

    Attributes:
        node: an ID that is the same for all clients of one server.
        has_mirrors: whether the server can mirror snapshots.
        has_buffers, retries_nan: see ``Greeting``.
    """

    def __init__(self, path: str) -> None:
        self._socket, content = channel.connect(path)
        try:
            greeting = messages.parse(content, Greeting)
        except ProtocolError as error:
            self._socket.close()
            raise ConnectionError(str(error)) from None
        self.node = greeting.node
        self.has_mirrors = greeting.mirrors
        self.has_buffers = greeting.has_buffers
        self.retries_nan = greeting.retries_nan
        self._can_restart = greeting.restarts
        self._obstacles = SimpleQueue[str]()
        """The server's answers to ``request_restart``, which the listening thread passes on."""

    def slots(self, directory: Location, ranks: int, on_restart: Callable[[], None]) -> list[list[Slot]]:
        """Return the slots of each rank on this node.

        ``on_restart`` is called on another thread when the launcher is about to restart the workers.
        """
        messages.send(self._socket, Request(str(directory), ranks, versions=_versions()))
        slots = [[Slot(descriptor) for descriptor in channel.receive(self._socket)[1]] for _ in range(ranks)]
        self._socket.settimeout(None)
        start_thread("procguard-snapshot-client", self._listen, on_restart)
        return slots

    def announce_directory(self, directory: Location, superseded: Sequence[Location] = ()) -> None:
        messages.send(self._socket, Request(str(directory), ranks=0, supersedes=list(map(str, superseded))))
        if superseded:
            # Wait until the server has handled the request, which it shows by closing the connection. If the
            # worker's next request overtook this one, the server would report these directories as abandoned.
            self._socket.shutdown(socket.SHUT_WR)
            self._socket.recv(1)

    def request_save(self, is_wanted: bool) -> None:
        """Have the launcher write this node's newest snapshot to disk, or withdraw that request."""
        self._update(WorkerUpdate(save=is_wanted))

    def request_restart(self, reason: str) -> str:
        """Return why the launcher does not restart the workers, or an empty string. Call ``slots`` first."""
        if not self._can_restart:
            return NO_RESTART
        self._update(WorkerUpdate(restart_for=reason))
        return self._obstacles.get()

    def announce_earlier_steps(self, steps: int) -> None:
        """Tell the launcher by how much the steps that this worker reports exceed its snapshots' steps."""
        self._update(WorkerUpdate(earlier=steps))

    def announce_finish(self, step: int) -> None:
        """Have the launcher make the job's last checkpoint readable by ``dcp.load`` before it exits."""
        self._update(WorkerUpdate(finished=step))

    def announce_resume(self) -> None:
        self._update(WorkerUpdate(resumed=True))

    def announce_repeated_nan(self, rank: int, *, has_nan_gradients: bool) -> None:
        self._update(WorkerUpdate(nan_gradients=(rank, has_nan_gradients)))

    def announce_early_exit(self) -> None:
        self._update(WorkerUpdate(left_early=True))

    def announce_warning(self, topic: str, text: str) -> None:
        self._update(WorkerUpdate(warning=(printable(topic), abridge(printable(text), WARNING_CHARS_MAX))))

    def announce_write_progress(self) -> None:
        """Keep the launcher from writing too. A launcher that does not read must not block the write."""
        with suppress(ValueError):  # the client is closed
            poll = select.poll()
            poll.register(self._socket, select.POLLOUT)
            if poll.poll(0):
                self._update(WorkerUpdate(writing=True))

    def announce_write_time(self, write_s: float) -> None:
        self._update(WorkerUpdate(write_s=write_s))

    def announce_write_status(self, *, is_failing: bool) -> None:
        self._update(WorkerUpdate(write_failing=is_failing))

    def announce_partial_signal(self, *, was_signaled: bool) -> None:
        self._update(WorkerUpdate(was_signaled=was_signaled))

    def announce_restart_grace(self, grace_s: float) -> None:
        self._update(WorkerUpdate(restart_grace=(os.getpid(), grace_s)))

    def announce_stop(self) -> None:
        """Tell the launcher that this worker is exiting on request and must not be restarted."""
        self._update(WorkerUpdate(stopped=True))

    def close(self) -> None:
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()

    def _update(self, update: WorkerUpdate) -> None:
        with suppress(OSError):  # training does not depend on the launcher
            messages.send(self._socket, update)

    def _listen(self, on_restart: Callable[[], None]) -> None:
        with suppress(OSError):
            while True:
                try:
                    update = messages.receive(self._socket, ServerUpdate)
                except ProtocolError as error:
                    _log.warning("Ignoring a message from the launcher's snapshot server: %s", error)
                    continue
                if update.restart:
                    on_restart()
                if update.obstacle is not None:
                    self._obstacles.put(update.obstacle)
        self._can_restart = False
        self._obstacles.put(NO_RESTART)


def _versions() -> dict[str, str]:
    """Return the versions of Python and of the frameworks that the script has imported."""
    versions = {"Python": sys.version.partition(" ")[0]}
    for module, name in FRAMEWORKS.items():
        if version := getattr(sys.modules.get(module), "__version__", ""):
            versions[name] = str(version)
    return versions


def socket_path() -> str | None:
    """Return the address of this node's snapshot server, or None if no launcher provides one."""
    path = Variable(messages.SOCKET_ENV_VAR, str).read(os.environ)
    return path if isinstance(path, str) else None


def announce_directory(directory: Location, superseded: Sequence[Location] = ()) -> None:
    """Tell this worker's launcher, if it has one, which checkpoint directory the job uses.

    Then wait until the launcher has read the lease there. A replaced node 0 could otherwise train with its
    own lighthouse, although the job has moved to another.
    """
    if (path := socket_path()) is None:
        return
    with suppress(OSError), closing(SnapshotClient(path)) as client:
        client.announce_directory(directory, superseded)
        # The server writes the directory's name to ``report``, and the launcher answers by creating
        # ``ready``.
        if isinstance(report := DIRECTORY_REPORT.read(os.environ), Path):
            ready = report.with_suffix(messages.READY_SUFFIX)
            deadline = time.monotonic() + STALL_S
            while report.parent.exists() and not ready.exists() and time.monotonic() < deadline:
                time.sleep(POLL_S)
