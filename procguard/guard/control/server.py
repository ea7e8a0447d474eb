"""``ControlServer``: serves the verbs of a running guard over its unix socket.

One thread accepts connections, and each connection has a thread of its own. So a client that sends half a
line, never reads its answer, or asks for what takes a minute holds up nobody else. Their number is bounded:
beyond it, the connection that has waited longest without a request makes room for the next.

The guard is also entered into the register of running guards. A cleaner of temporary files may take away the
socket file or the entry; both are made again. At the end both are removed, if they are still this guard's.
"""

from __future__ import annotations

import logging
import os
import select
import socket
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from procguard.errors import ProcGuardError, ProtocolError, StateError, UsageError
from procguard.guard.control.api import GuardApi, perform
from procguard.guard.control.protocol import (
    REQUEST_BYTES_MAX,
    lines,
    read_request,
    refusal_line,
    result_line,
)
from procguard.guard.control.registry import Entry, forget_dead, register
from procguard.guard.control.socket_file import claim, open_listener
from procguard.system.after_fork import own

CONNECTIONS_MAX = 64
PATIENCE_S = 60.0
"""A client that neither asks nor reads for so long is cut off."""
PACE_S = 0.005
"""Between the starts of two requests, whoever asks: a flood leaves time for the watching of workers."""
ACCEPT_PAUSE_S = 0.5
"""After the kernel would not give us a connection (no file descriptors left, for one)."""
UPKEEP_S = 60.0
"""Between two looks whether socket file and entry are still there."""
CLOSE_S = 2.0

logger = logging.getLogger(__name__)


class ControlServer:
    """Answers the verbs over a unix socket that only this user, and root, can use.

    Args:
        guard: does the verbs; called from several threads.
        state_file: of the guard, whose lock the caller holds; the socket lies beside it if it can.
        folders: ``env.guard_folders()``: where the guard is registered, and the socket if not there.
        config: the guard's configuration file, for whoever names the guard by it.
        started_at: Unix seconds; now if None.
    """

    def __init__(
        self,
        guard: GuardApi,
        state_file: Path,
        *,
        folders: Sequence[Path] = (),
        config: Path | None = None,
        started_at: float | None = None,
    ) -> None:
        self._guard = guard
        self._state_file = Path(os.path.realpath(state_file))
        self._folders = tuple(folders)
        self._config = Path(os.path.realpath(config)) if config else None
        self._started_at = time.time() if started_at is None else started_at
        self._listener: socket.socket | None = None
        self._path: Path | None = None
        self._file: tuple[int, int] | None = None
        self._entry: Path | None = None
        self._thread = threading.Thread(target=self._accept_all, name="procguard-control", daemon=True)
        self._closing = threading.Event()
        self._pace = threading.Lock()
        self._lock = threading.Lock()
        self._connections: set[socket.socket] = set()
        self._waiting: dict[socket.socket, None] = {}
        """Connections without a request in work, the longest first."""

    @property
    def path(self) -> Path:
        """Of the socket, once it is started."""
        assert self._path is not None, "not started"
        return self._path

    def start(self) -> None:
        """Listen from now on. ``StateError``: another guard listens there, or no socket can be made."""
        forget_dead(self._folders)
        listener, self._path = open_listener(self._state_file, self._folders)
        self._listen_to(listener)
        self._register()
        self._thread.start()

    def close(self) -> None:
        """Listen no longer. A command that is being done goes on, unanswered."""
        if self._listener is None or self._closing.is_set():
            return
        self._closing.set()
        _hang_up(self._listener)
        self._thread.join(CLOSE_S)
        self._listener.close()
        with self._lock:
            for connection in self._connections:
                _hang_up(connection)
        if self._file and _identity(self.path) == self._file:
            _remove(self.path)
        if self._entry:
            _remove(self._entry)

    def __enter__(self) -> ControlServer:
        self.start()
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    # --- connections

    def _accept_all(self) -> None:
        upkeep_at = time.monotonic() + UPKEEP_S
        while not self._closing.is_set():
            self._accept()
            if time.monotonic() >= upkeep_at and not self._closing.is_set():
                self._keep_up()
                upkeep_at = time.monotonic() + UPKEEP_S

    def _accept(self) -> None:
        """Take the next connection, if one comes in time."""
        assert self._listener is not None
        poll = select.poll()
        poll.register(self._listener, select.POLLIN)
        if not poll.poll(UPKEEP_S * 1000):
            return
        try:
            connection = own(self._listener.accept()[0])
        except BlockingIOError:  # who came is gone again
            return
        except OSError as error:
            if not self._closing.is_set():
                logger.warning("Cannot accept a connection on the control socket: %s", error)
                self._closing.wait(ACCEPT_PAUSE_S)
            return
        connection.settimeout(PATIENCE_S)
        refusal = "" if self._make_room(connection) else f"is busy with {CONNECTIONS_MAX} requests"
        if not refusal:
            try:
                threading.Thread(
                    target=self._serve, args=(connection,), name="procguard-verbs", daemon=True
                ).start()
                return
            except RuntimeError as error:
                refusal = f"cannot process the request: {error}"
        with suppress(OSError):
            connection.sendall(refusal_line(f"the guard {refusal}; try again later", False))
        self._drop(connection)

    def _make_room(self, connection: socket.socket) -> bool:
        """Whether this one may stay."""
        with self._lock:
            if len(self._connections) >= CONNECTIONS_MAX:
                if not self._waiting:
                    return False
                longest = next(iter(self._waiting))
                del self._waiting[longest]
                self._connections.discard(longest)
                _hang_up(longest)  # its thread closes it
            self._connections.add(connection)
            self._waiting[connection] = None
            return True

    def _drop(self, connection: socket.socket) -> None:
        with self._lock:
            self._connections.discard(connection)
            self._waiting.pop(connection, None)
        _hang_up(connection)
        connection.close()

    def _serve(self, connection: socket.socket) -> None:
        """One connection, in its thread, until either side ends it."""
        try:
            for line in lines(connection.recv, REQUEST_BYTES_MAX):
                with self._lock:
                    if connection not in self._waiting:  # it had to make room
                        return
                    del self._waiting[connection]
                with self._pace:
                    time.sleep(PACE_S)
                result = answer(self._guard, line)
                with self._lock:
                    self._waiting[connection] = None
                connection.sendall(result)
        except ProtocolError as error:
            with suppress(OSError):
                connection.sendall(refusal_line(f"{error}: not a request", True))
        except OSError:  # it went away, or its time is over
            pass
        finally:
            self._drop(connection)

    # --- socket file and register

    def _listen_to(self, listener: socket.socket) -> None:
        if self._listener:
            self._listener.close()
        self._listener, self._file = listener, _identity(self.path)

    def _register(self) -> None:
        config = str(self._config) if self._config else None
        entry = Entry(os.getpid(), str(self.path), str(self._state_file), config, self._started_at)
        self._entry = register(entry, self._folders)
        if self._folders and self._entry is None:
            logger.warning(
                "Cannot register this guard (none of %s is a private directory); pass --socket %s to "
                "subcommands",
                ", ".join(map(str, self._folders)),
                self.path,
            )

    def _keep_up(self) -> None:
        """Make socket file and entry again where they are gone; a young entry is not cleaned away."""
        if self._entry is not None:
            try:
                os.utime(self._entry)
            except OSError:
                self._register()
        if _identity(self.path) is None:
            try:
                self._listen_to(claim(self.path))
            except (OSError, StateError) as error:
                logger.warning(
                    "The control socket %s was removed and cannot be recreated: %s", self.path, error
                )
            else:
                logger.warning("The control socket %s was removed and has been recreated", self.path)


def answer(guard: GuardApi, line: bytes) -> bytes:
    """Do what a line asks for. What goes wrong is the answer; a bug of ours is in the log, too."""
    try:
        return result_line(perform(guard, read_request(line)))
    except ProcGuardError as error:
        return refusal_line(str(error), isinstance(error, UsageError))
    except Exception as error:  # the guard goes on, and whoever asked is told
        verb = read_request(line).verb
        logger.exception("The guard could not %s", verb)
        return refusal_line(
            f"the guard could not {verb}: {type(error).__name__}: {error}; see its log for details", False
        )


def _hang_up(connection: socket.socket) -> None:
    """End it for both sides, whoever else holds a copy; wakes a thread that waits for it."""
    with suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)


def _identity(path: Path) -> tuple[int, int] | None:
    try:
        status = os.lstat(path)
    except OSError:
        return None
    return status.st_dev, status.st_ino


def _remove(path: Path) -> None:
    with suppress(OSError):
        path.unlink(missing_ok=True)
