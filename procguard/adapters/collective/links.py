"""Building blocks of the ring's connections: positions, socket helpers and the handshake.

Set up every socket with ``own()`` and close it with ``close_link()``, so that a child process cannot keep a
dead rank's connection open. The handshake is one fixed-size greeting in each direction: HELLO from the
connecting side, and WELCOME or REFUSE in reply. ``rendezvous`` does all waiting and makes all decisions.
"""

from __future__ import annotations

import contextlib
import errno
import hmac
import socket
import struct
from enum import IntEnum
from typing import NamedTuple

from procguard.adapters.collective.fenced_group import Place
from procguard.errors import ProtocolError, UsageError
from procguard.system import after_fork

VERSION = 1
_MAGIC = b"PGRING\r\n"
_GREETING = struct.Struct("!8sHHqii")  # magic, version, kind, quorum id, rank, world size
_SIGNED = 0x8000  # set in the kind field if an HMAC-SHA256 of the greeting follows
_PROOF_BYTES = 32


class RingPlace(Place):
    """One rank's position in the ring of one quorum."""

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


def own(sock: socket.socket) -> socket.socket:
    """Make ``sock`` nonblocking, and close it in forked children.

    An inherited copy would hide this process's exit from peers. Python's sockets already close on exec.
    """
    sock.setblocking(False)
    return after_fork.own(sock)


def close_link(sock: socket.socket) -> None:
    """Shut down and close a socket, so that the peer sees EOF even if a spawning child holds a copy."""
    with contextlib.suppress(OSError):  # never connected, or already closed by the peer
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


def greet(sock: socket.socket, kind: Kind, place: Place) -> None:
    """Send a greeting. This never blocks, because a new connection's send buffer is empty."""
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    flag = _SIGNED if place.secret and kind is not Kind.REFUSE else 0
    text = _GREETING.pack(_MAGIC, VERSION, kind | flag, place.quorum_id, place.rank, place.world_size)
    sock.send(text + hmac.digest(place.secret, text, "sha256") if flag else text)


class GreetingReader:
    """Reads one greeting incrementally."""

    def __init__(self) -> None:
        self._received = bytearray()
        self._size = _GREETING.size

    def proves(self, secret: bytes) -> bool:
        """Return whether the greeting was signed with ``secret``. Without a secret, every greeting passes."""
        text, proof = self._received[: _GREETING.size], self._received[_GREETING.size :]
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
            self._size += _PROOF_BYTES
            return self.read(sock)
        return greeting._replace(kind=greeting.kind & ~_SIGNED)
