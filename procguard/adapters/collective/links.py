"""Socket helpers and the handshake format for the TCP connections (*links*) of a ring all-reduce.

In the handshake, each side sends one fixed-size message, its *greeting*. The connecting rank sends HELLO, and
the accepting rank replies with WELCOME or REFUSE. If the quorum has a secret, HELLO and WELCOME are signed
with it, to authenticate both ranks. The ``rendezvous`` module drives this exchange.

Pass every socket to ``prepare_socket()`` and close it with ``close_link()``. Otherwise, a child process could
keep a dead rank's connection open, and peers would not notice the failure.
"""

from __future__ import annotations

import contextlib
import errno
import hmac
import socket
import struct
from enum import IntEnum
from typing import NamedTuple

from procguard.adapters.collective.fenced_group import QuorumConfig
from procguard.errors import ProtocolError, UsageError
from procguard.system import after_fork

VERSION = 1
_MAGIC = b"PGRING\r\n"
_GREETING = struct.Struct("!8sHHqii")  # magic, version, kind, quorum id, rank, world size
_SIGNED = 0x8000  # set in the kind field if an HMAC-SHA256 of the greeting follows
_SIGNATURE_BYTES = 32


class RingConfig(QuorumConfig):
    """One rank's position in the ring."""

    @property
    def successor(self) -> int:
        return (self.rank + 1) % self.world_size

    @property
    def predecessor(self) -> int:
        return (self.rank - 1) % self.world_size

    def name(self, rank: int) -> str:
        return f"rank {rank} ({self.handles[rank]})"


class Links(NamedTuple):
    """The two connections of a rank: data comes from the predecessor and goes to the successor."""

    predecessor: socket.socket
    successor: socket.socket


def split_handle(handle: str) -> tuple[str, int]:
    """Split ``host:port`` or ``[v6]:port``. Raises ``UsageError`` for any other format."""
    host, _, port = handle.rpartition(":")
    if not host or not port.isdecimal() or not 0 < int(port) < 65536:
        raise UsageError(f"handle {handle!r} is not host:port; use what handle() of that rank returned")
    return host.removeprefix("[").removesuffix("]"), int(port)


def prepare_socket(sock: socket.socket) -> socket.socket:
    """Make ``sock`` nonblocking, and have forked children close their copy of it."""
    sock.setblocking(False)
    return after_fork.close_in_children(sock)


def close_link(sock: socket.socket) -> None:
    """Shut down and close a socket, so that the peer sees EOF even if a child process has a copy of it."""
    with contextlib.suppress(OSError):  # the socket may not be connected
        sock.shutdown(socket.SHUT_RDWR)
    sock.close()


class Kind(IntEnum):
    HELLO = 1
    WELCOME = 2
    REFUSE = 3


class Greeting(NamedTuple):
    version: int
    kind: int
    quorum_id: int
    rank: int
    world_size: int


def greet(sock: socket.socket, kind: Kind, config: QuorumConfig) -> None:
    """Send a greeting. This never blocks, because a new connection's send buffer is empty."""
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    flag = _SIGNED if config.secret and kind is not Kind.REFUSE else 0
    text = _GREETING.pack(_MAGIC, VERSION, kind | flag, config.quorum_id, config.rank, config.world_size)
    sock.send(text + hmac.digest(config.secret, text, "sha256") if flag else text)


class GreetingReader:
    """Collects one greeting from a nonblocking socket, across several reads."""

    def __init__(self) -> None:
        self._received = bytearray()
        self._size = _GREETING.size

    def verify_signature(self, secret: bytes) -> bool:
        """Return whether the greeting was signed with ``secret``. Always True if ``secret`` is empty."""
        text = self._received[: _GREETING.size]
        proof = self._received[_GREETING.size :]
        return not secret or hmac.compare_digest(proof, hmac.digest(secret, text, "sha256"))

    def read(self, sock: socket.socket) -> Greeting | None:
        """Return the greeting, or None if it is incomplete.

        Raises ``ProtocolError`` if the data is not a greeting, or ``OSError`` if the peer closed.
        """
        try:
            piece = sock.recv(self._size - len(self._received))
        except BlockingIOError:
            return None
        if not piece:
            raise ConnectionResetError(errno.ECONNRESET, "connection closed before an answer")
        self._received += piece
        if not _MAGIC.startswith(self._received[: len(_MAGIC)]):
            raise ProtocolError("not a ProcGuard process group")
        if len(self._received) < self._size:
            return None
        greeting = Greeting(*_GREETING.unpack_from(self._received)[1:])
        if greeting.kind & _SIGNED and self._size == _GREETING.size:
            self._size += _SIGNATURE_BYTES
            return self.read(sock)
        return greeting._replace(kind=greeting.kind & ~_SIGNED)
