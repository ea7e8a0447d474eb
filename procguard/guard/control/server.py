"""``ControlServer``: serves the commands of a guard (the process supervisor) on a Unix socket.

Each connection has its own thread, so a stalled client or a slow command blocks no other client. At the
connection limit, the least recently used idle connection is closed to make room.

The server also writes a registry entry, a file through which the CLI discovers this guard. The entry and the
socket file are recreated if a tool such as ``systemd-tmpfiles`` deletes them, and are removed at shutdown.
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
from procguard.guard.control.api import GuardApi, dispatch_request
from procguard.guard.control.protocol import (
    REQUEST_BYTES_MAX,
    error_line,
    lines,
    read_request,
    result_line,
)
from procguard.guard.control.registry import Entry, register, remove_stale_entries
from procguard.guard.control.socket_file import listen_at, open_listener
from procguard.system.after_fork import close_in_children
from procguard.system.threads import start_thread

CONNECTIONS_MAX = 64
IDLE_TIMEOUT_S = 60.0
REQUEST_INTERVAL_S = 0.005
"""A rate limit shared by all clients, so that a flood of requests cannot starve worker monitoring."""
ACCEPT_PAUSE_S = 0.5
"""Backoff after ``accept`` fails, for example when file descriptors run out."""
FILE_CHECK_INTERVAL_S = 60.0
"""How often to check that the socket file and the registry entry still exist."""
CLOSE_TIMEOUT_S = 2.0

logger = logging.getLogger(__name__)


class ControlServer:
    """Serves commands on a Unix socket that only this user and root can access.

    Args:
        guard: executes the commands; called from several threads.
        state_file: the guard's state file, which the caller must have locked. The socket is created next to
            it if possible.
        directories: candidate directories for the registry entry, and fallback locations for the socket.
        config: the guard's configuration file. The CLI uses it to tell guards apart.
        started_at: the guard's start time in Unix seconds. Defaults to now.
    """

    def __init__(
        self,
        guard: GuardApi,
        state_file: Path,
        *,
        directories: Sequence[Path] = (),
        config: Path | None = None,
        started_at: float | None = None,
    ) -> None:
        self._guard = guard
        self._state_file = Path(os.path.realpath(state_file))
        self._directories = tuple(directories)
        self._config = Path(os.path.realpath(config)) if config else None
        self._started_at = time.time() if started_at is None else started_at
        self._listener: socket.socket | None = None
        self._path: Path | None = None
        self._socket_inode: tuple[int, int] | None = None
        self._registry_entry_path: Path | None = None
        self._thread = threading.Thread(target=self._accept_all, name="procguard-control", daemon=True)
        self._closing = threading.Event()
        self._rate_limit_lock = threading.Lock()
        self._lock = threading.Lock()
        self._connections: set[socket.socket] = set()
        self._idle_connections: dict[socket.socket, None] = {}
        """A dict used as an ordered set, least recently used first."""

    @property
    def path(self) -> Path:
        """The socket's path. Available after ``start``."""
        assert self._path is not None, "not started"
        return self._path

    def start(self) -> None:
        """Start listening. Raises ``StateError`` if the socket is in use or cannot be created."""
        remove_stale_entries(self._directories)
        listener, self._path = open_listener(self._state_file, self._directories)
        self._set_listener(listener)
        self._register()
        self._thread.start()

    def close(self) -> None:
        """Stop listening. A command in progress continues, but gets no response.

        The socket file is removed, unless another file has replaced it.
        """
        if self._listener is None or self._closing.is_set():
            return
        self._closing.set()
        _shut_down(self._listener)
        self._thread.join(CLOSE_TIMEOUT_S)
        self._listener.close()
        with self._lock:
            for connection in self._connections:
                _shut_down(connection)
        if self._socket_inode and _device_and_inode(self.path) == self._socket_inode:
            _remove(self.path)
        if self._registry_entry_path:
            _remove(self._registry_entry_path)

    # --- connections

    def _accept_all(self) -> None:
        upkeep_at = time.monotonic() + FILE_CHECK_INTERVAL_S
        while not self._closing.is_set():
            self._accept()
            if time.monotonic() >= upkeep_at and not self._closing.is_set():
                self._recreate_missing_files()
                upkeep_at = time.monotonic() + FILE_CHECK_INTERVAL_S

    def _accept(self) -> None:
        """Accept the next connection, waiting up to ``FILE_CHECK_INTERVAL_S``."""
        assert self._listener is not None
        poll = select.poll()
        poll.register(self._listener, select.POLLIN)
        if not poll.poll(FILE_CHECK_INTERVAL_S * 1000):
            return
        try:
            connection = close_in_children(self._listener.accept()[0])
        except BlockingIOError:  # the client has already disconnected
            return
        except OSError as error:
            if not self._closing.is_set():
                logger.warning("Cannot accept a connection on the control socket: %s", error)
                self._closing.wait(ACCEPT_PAUSE_S)
            return
        connection.settimeout(IDLE_TIMEOUT_S)
        refusal = "" if self._admit(connection) else f"is busy with {CONNECTIONS_MAX} requests"
        if not refusal:
            try:
                start_thread("procguard-verbs", self._serve, connection)
                return
            except RuntimeError as error:
                refusal = f"cannot process the request: {error}"
        with suppress(OSError):
            connection.sendall(error_line(f"the guard {refusal}; try again later", usage=False))
        self._drop(connection)

    def _admit(self, connection: socket.socket) -> bool:
        """Admit a connection. At the limit, evict an idle connection, or return False if none is idle."""
        with self._lock:
            if len(self._connections) >= CONNECTIONS_MAX:
                if not self._idle_connections:
                    return False
                longest = next(iter(self._idle_connections))
                del self._idle_connections[longest]
                self._connections.discard(longest)
                _shut_down(longest)  # the evicted connection's own thread closes it
            self._connections.add(connection)
            self._idle_connections[connection] = None
            return True

    def _drop(self, connection: socket.socket) -> None:
        with self._lock:
            self._connections.discard(connection)
            self._idle_connections.pop(connection, None)
        _shut_down(connection)
        connection.close()

    def _serve(self, connection: socket.socket) -> None:
        try:
            for line in lines(connection.recv, REQUEST_BYTES_MAX):
                with self._lock:
                    if connection not in self._idle_connections:  # the connection was evicted while idle
                        return
                    del self._idle_connections[connection]
                with self._rate_limit_lock:
                    time.sleep(REQUEST_INTERVAL_S)
                result = handle_request(self._guard, line)
                with self._lock:
                    self._idle_connections[connection] = None
                connection.sendall(result)
        except ProtocolError as error:
            with suppress(OSError):
                connection.sendall(error_line(f"{error}: not a request", usage=True))
        except OSError:  # the client disconnected or timed out
            pass
        finally:
            self._drop(connection)

    # --- socket file and registry

    def _set_listener(self, listener: socket.socket) -> None:
        if self._listener:
            self._listener.close()
        self._listener = listener
        self._socket_inode = _device_and_inode(self.path)

    def _register(self) -> None:
        config = str(self._config) if self._config else None
        entry = Entry(os.getpid(), str(self.path), str(self._state_file), config, self._started_at)
        self._registry_entry_path = register(entry, self._directories)
        if self._directories and self._registry_entry_path is None:
            logger.warning(
                "Cannot register this guard (none of %s is a private directory); pass --socket %s to "
                "subcommands",
                ", ".join(map(str, self._directories)),
                self.path,
            )

    def _recreate_missing_files(self) -> None:
        """Recreate the socket file and the registry entry if they are missing.

        This also refreshes the entry's mtime, so that temporary file cleaners do not consider it unused.
        """
        if self._registry_entry_path is not None:
            try:
                os.utime(self._registry_entry_path)
            except OSError:
                self._register()
        if _device_and_inode(self.path) is None:
            try:
                self._set_listener(listen_at(self.path))
            except (OSError, StateError) as error:
                logger.warning(
                    "The control socket %s was removed and cannot be recreated: %s", self.path, error
                )
            else:
                logger.warning("The control socket %s was removed and has been recreated", self.path)


def handle_request(guard: GuardApi, line: bytes) -> bytes:
    """Execute a request and return the response. Errors become responses; unexpected ones are logged."""
    try:
        return result_line(dispatch_request(guard, read_request(line)))
    except ProcGuardError as error:
        return error_line(str(error), isinstance(error, UsageError))
    except Exception as error:  # a bug in one command must not take down the server
        verb = read_request(line).verb
        logger.exception("The guard could not %s", verb)
        return error_line(
            f"the guard could not {verb}: {type(error).__name__}: {error}; see its log for details",
            usage=False,
        )


def _shut_down(connection: socket.socket) -> None:
    """End all traffic on a socket, without closing its descriptor.

    Unlike ``close``, ``shutdown`` wakes blocked threads and works even if a child inherited the socket.
    """
    with suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)


def _device_and_inode(path: Path) -> tuple[int, int] | None:
    try:
        status = os.lstat(path)
    except OSError:
        return None
    return status.st_dev, status.st_ino


def _remove(path: Path) -> None:
    with suppress(OSError):
        path.unlink(missing_ok=True)
