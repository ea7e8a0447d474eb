"""Length-prefixed JSON messages on a Unix stream socket, optionally with file descriptors.

The launcher uses them to talk to its own processes, such as the standby and the hook in each worker.
"""

from __future__ import annotations

import json
import os
import socket
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

HEADER_BYTES = 4
FDS_MAX = 4


def send(connection: socket.socket, message: Any, fds: Sequence[int] = ()) -> None:
    body = json.dumps(message).encode()
    header = len(body).to_bytes(HEADER_BYTES, "big")
    if fds:
        socket.send_fds(connection, [header], fds)
    connection.sendall(body if fds else header + body, socket.MSG_NOSIGNAL)


def receive_with_fds(connection: socket.socket) -> tuple[Any, list[int]]:
    """Return the next message and its file descriptors.

    Raises ``OSError`` on failure, including when the peer has closed the connection.
    """
    header, fds, _, _ = socket.recv_fds(connection, HEADER_BYTES, FDS_MAX)
    header += _read(connection, HEADER_BYTES - len(header))
    return json.loads(_read(connection, int.from_bytes(header, "big"))), fds


def receive(connection: socket.socket) -> Any:
    return receive_with_fds(connection)[0]


@contextmanager
def short_path(path: str) -> Iterator[str]:
    """Yield an alias of ``path`` that fits the 108-byte limit of socket addresses."""
    directory = os.open(os.path.dirname(path), os.O_PATH | os.O_CLOEXEC)
    try:
        yield f"/proc/self/fd/{directory}/{os.path.basename(path)}"
    finally:
        os.close(directory)


def _read(connection: socket.socket, count: int) -> bytes:
    data = bytearray()
    while len(data) < count:
        chunk = connection.recv(count - len(data))
        if not chunk:
            raise ConnectionError("the other process closed the connection")
        data += chunk
    return bytes(data)
