"""``ControlClient``: sends commands to a running guard (the process supervisor).

The connection is reused across requests, but the guard may have closed it, for example on a restart. A
read-only command is then retried on a new connection, and any other fails. Socket errors become user-facing
messages.
"""

from __future__ import annotations

import os
import pwd
import socket
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from procguard.errors import GuardError, GuardUnreachable, ProtocolError
from procguard.guard.control.api import READ_ONLY_VERBS
from procguard.guard.control.protocol import RESPONSE_BYTES_MAX, lines, read_response, request_line
from procguard.guard.control.socket_file import UNKNOWN_PID, Peer, peer_of

TIMEOUT_S = 5.0
BACKLOG_RETRY_S = 0.01


class ControlClient:
    """A connection to a guard's control socket. Not thread-safe.

    ``timeout_s`` applies to connecting and to waiting for a response.
    """

    def __init__(self, path: Path, timeout_s: float = TIMEOUT_S) -> None:
        self.path = path
        self.timeout_s = timeout_s
        self.guard_pid = UNKNOWN_PID
        """PID of the most recently connected guard."""
        self._connection: socket.socket | None = None
        self._responses: Iterator[bytes] = iter(())

    def ask(self, verb: str, **args: object) -> Any:
        """Send a command and return its result.

        Raises:
            UsageError: the guard rejected the request as invalid.
            GuardUnreachable: no guard is listening, or it did not respond in time.
            GuardError: the command failed, or the guard belongs to another user.
        """
        line = request_line(verb, args)
        kept = self._connection is not None
        try:
            try:
                answer = self._exchange(line)
            except ConnectionError:
                self.close()
                # Only a reused connection can be stale. A command that changes state may already have run.
                if not kept or verb not in READ_ONLY_VERBS:
                    raise
                answer = self._exchange(line)
            return read_response(answer)
        except ProtocolError as error:
            self.close()
            raise GuardError(
                f"invalid response from {self.path} (check that the ProcGuard versions match): {error}"
            ) from None
        except OSError as error:
            self.close()
            raise self._to_guard_error(error) from None

    def close(self) -> None:
        if self._connection:
            self._connection.close()
        self._connection = None

    def __enter__(self) -> ControlClient:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def _exchange(self, line: bytes) -> bytes:
        if self._connection is None:
            self._connection = self._connect()
            self._responses = lines(self._connection.recv, RESPONSE_BYTES_MAX)
        self._connection.settimeout(self.timeout_s)
        self._connection.sendall(line)
        for answer in self._responses:
            return answer
        raise ConnectionResetError("the guard closed the connection before responding")

    def _connect(self) -> socket.socket:
        connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        connection.settimeout(self.timeout_s)
        until = time.monotonic() + self.timeout_s
        try:
            while True:
                try:
                    connection.connect(str(self.path))
                    break
                except BlockingIOError:  # the guard's listen backlog is full
                    if time.monotonic() > until:
                        raise TimeoutError from None
                    time.sleep(BACKLOG_RETRY_S)
            self._check_server_user(peer_of(connection))
        except BaseException:
            connection.close()
            raise
        return connection

    def _check_server_user(self, guard: Peer) -> None:
        """Reject a server that another user runs, since anyone can create a socket in a shared directory.

        The check is skipped if the server or the client runs as root.
        """
        if guard.uid not in (0, os.geteuid()) and os.geteuid() != 0:
            raise GuardError(
                f"the socket {self.path} is served by another user ({user_name(guard.uid)}), so the "
                "request was not sent"
            )
        self.guard_pid = guard.pid

    def _to_guard_error(self, error: OSError) -> GuardError:
        if isinstance(error, TimeoutError):
            who = f"The guard with pid {self.guard_pid}" if self.guard_pid else "The guard"
            return GuardUnreachable(
                f"{who} did not respond at {self.path} within {self.timeout_s:g} s. It may be suspended or "
                "still processing the request. Check `procguard status`, or increase --timeout"
            )
        if isinstance(error, (FileNotFoundError, NotADirectoryError)):
            return GuardUnreachable(f"no guard is running at {self.path}: the socket does not exist")
        if isinstance(error, ConnectionRefusedError):
            return GuardUnreachable(
                f"no guard is running at {self.path}: the guard that created the socket has exited"
            )
        if isinstance(error, PermissionError):
            owner = _owner_of(self.path)
            return GuardError(
                f"the guard at {self.path} belongs to {owner}, and only {owner} or root can control it; "
                f"run sudo -u {owner} procguard ..."
            )
        if isinstance(error, ConnectionError):
            return GuardUnreachable(
                f"the guard at {self.path} closed the connection before responding; the request may have "
                "been executed"
            )
        return GuardUnreachable(f"cannot reach the guard at {self.path}: {error.strerror or error}")


def _owner_of(path: Path) -> str:
    """Return the owner of ``path`` or, if it is inaccessible, of its nearest accessible ancestor."""
    for place in (path, *path.parents):
        with suppress(OSError):
            return user_name(os.lstat(place).st_uid)
    return "another user"


def user_name(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return f"uid {uid}"
