"""JSON messages with file descriptors, on the Unix socket between a worker and its node's snapshot server.

The descriptors are those of the shared memory that holds snapshots. ``server.messages`` defines the content.
"""

from __future__ import annotations

import json
import os
import socket
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from procguard.snapshots.slots import SLOTS_PER_RANK
from procguard.system.files import opened

PROTOCOL = 1
MESSAGE_BYTES_MAX = 1 << 16
CONNECT_TIMEOUT_S = 60.0


def connect(path: str) -> tuple[socket.socket, dict[str, Any]]:
    """Connect to a snapshot server. Return the connection and the greeting, or raise ``OSError``."""
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    try:
        connection.settimeout(CONNECT_TIMEOUT_S)
        with short_address(path) as address:
            connection.connect(address)
        greeting, _ = receive(connection)
        if greeting["protocol"] != PROTOCOL:
            raise ConnectionError("procguard-run is from another release")
    except OSError:
        connection.close()
        raise
    return connection, greeting


@contextmanager
def short_address(path: str) -> Iterator[str]:
    """Yield a short alias of ``path``, because a socket address is limited to 108 bytes."""
    with opened(os.path.dirname(path), os.O_PATH) as directory:
        yield f"/proc/self/fd/{directory}/{os.path.basename(path)}"


def send(connection: socket.socket, message: Any, descriptors: Sequence[int] = ()) -> None:
    socket.send_fds(connection, [json.dumps(message).encode()], descriptors)


def receive(connection: socket.socket) -> tuple[Any, list[int]]:
    content, descriptors, _, _ = socket.recv_fds(connection, MESSAGE_BYTES_MAX, SLOTS_PER_RANK)
    if not content:
        raise ConnectionError("the other process closed the connection")
    for descriptor in descriptors:
        os.set_inheritable(descriptor, False)
    return json.loads(content), descriptors
