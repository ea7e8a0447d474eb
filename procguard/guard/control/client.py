"""``ControlClient``: asks a running guard over its socket, and says in words why it could not.

One connection, kept for those who ask again and again. Where the guard has cut it meanwhile (it was started
again, or made room for others), it is made anew.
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
from procguard.guard.control.api import READING
from procguard.guard.control.protocol import ANSWER_BYTES_MAX, lines, read_answer, request_line
from procguard.guard.control.socket_file import UNKNOWN_PID, Peer, peer_of

TIMEOUT_S = 5.0
CROWD_PAUSE_S = 0.01
"""Between two attempts to get into a full backlog."""


class ControlClient:
    """Not for several threads at once.

    Args:
        path: of the guard's socket.
        timeout_s: for the connection, and for the answer to begin.
    """

    def __init__(self, path: Path, timeout_s: float = TIMEOUT_S) -> None:
        self.path = path
        self.timeout_s = timeout_s
        self.guard_pid = UNKNOWN_PID
        """Of the guard that was reached last."""
        self._connection: socket.socket | None = None
        self._answers: Iterator[bytes] = iter(())

    def ask(self, verb: str, **args: object) -> Any:
        """What the guard answers.

        Raises:
            UsageError: the guard says that this cannot be asked.
            GuardUnreachable: no guard there, or no answer in time.
            GuardError: it could not; or its user is another one.
        """
        line = request_line(verb, args)
        kept = self._connection is not None
        try:
            try:
                answer = self._exchange(line)
            except ConnectionError:
                self.close()
                if not kept or verb not in READING:
                    raise
                answer = self._exchange(line)
            return read_answer(answer)
        except ProtocolError as error:
            self.close()
            raise GuardError(
                f"invalid response from {self.path} (check that the ProcGuard versions match): {error}"
            ) from None
        except OSError as error:
            self.close()
            raise self._explained(error) from None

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
            self._answers = lines(self._connection.recv, ANSWER_BYTES_MAX)
        self._connection.settimeout(self.timeout_s)
        self._connection.sendall(line)
        for answer in self._answers:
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
                except BlockingIOError:  # its backlog is full
                    if time.monotonic() > until:
                        raise TimeoutError from None
                    time.sleep(CROWD_PAUSE_S)
            self._check(peer_of(connection))
        except BaseException:
            connection.close()
            raise
        return connection

    def _check(self, guard: Peer) -> None:
        """In a folder that others can write, somebody else may listen where our guard would."""
        if guard.uid not in (0, os.geteuid()) and os.geteuid() != 0:
            raise GuardError(
                f"the socket {self.path} is served by another user ({user_name(guard.uid)}), so the "
                "request was not sent"
            )
        self.guard_pid = guard.pid

    def _explained(self, error: OSError) -> GuardError:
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
    """The user whose socket this is, or whose folder, where the socket itself cannot be seen."""
    for place in (path, *path.parents):
        with suppress(OSError):
            return user_name(os.lstat(place).st_uid)
    return "another user"


def user_name(uid: int) -> str:
    """As people know the user; ``uid 1000`` where nobody knows."""
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return f"uid {uid}"
