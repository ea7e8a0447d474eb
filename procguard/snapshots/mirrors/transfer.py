"""The TCP protocol with which one node's snapshot server sends *mirrors* (copies of snapshots) to another's.

The connecting side first sends the listening server's token, as a password, and a ``Hello``. The token, the
data and the index are sent unframed, and the other messages as length-prefixed JSON.

    copy:   Offer ->, <- Reply, data and index ->, CRC-32 ->, <- Reply      repeated for each snapshot
    watch:  <- Heartbeat                                                    repeated every second
"""

from __future__ import annotations

import socket
import struct
import time
import zlib
from collections.abc import Iterator
from typing import Annotated, Any, TypeVar

import msgspec
from msgspec.structs import replace

from procguard.snapshots.format import Chunk
from procguard.snapshots.slots import DATA_START, Index, SealedSlot
from procguard.system.decoding import resolved

T = TypeVar("T")

TOKEN_BYTES = 32
TIMEOUT_S = 10.0
"""A connection has failed if it makes no progress for this long."""
ALLOCATION_TIMEOUT_S = 120.0
MESSAGE_BYTES_MAX = 1 << 16
INDEX_BYTES_MAX = 256 << 20
GAP_BYTES_MAX = 4096
QUEUE_DELAY_S = 0.001
"""How long the data in flight may keep the link busy, which is how long it can delay a collective."""
WINDOW_BYTES_MIN = 16 << 10
WINDOW_BYTES_MAX = 16 << 20
WINDOW_INTERVAL_S = 0.01
SEGMENT_BYTES_MAX = 4096
"""The smallest window must hold several segments, or it would wait for delayed acknowledgments."""
_NUMBER = struct.Struct("<I")
_TCP_INFO_RTT = struct.Struct("=68xI")


class Peer(msgspec.Struct, frozen=True):
    """How to reach a node's snapshot server, and the ranks that run there."""

    host: str
    port: int
    token: str
    ranks: tuple[int, ...]


class Hello(msgspec.Struct, frozen=True):
    session: str
    rank: int | None
    """The rank whose snapshots will be sent, or None to receive heartbeats."""


class Offer(msgspec.Struct, frozen=True):
    snapshot: str
    keep: str
    """The snapshot whose mirror must not be overwritten."""
    data_bytes: Annotated[int, msgspec.Meta(ge=0, le=1 << 48)]
    index_bytes: Annotated[int, msgspec.Meta(ge=1, le=INDEX_BYTES_MAX)]


class Reply(msgspec.Struct, frozen=True):
    error: str = ""
    lacks_memory: bool = False


class Heartbeat(msgspec.Struct, frozen=True):
    lost: tuple[int, ...] = ()
    """The ranks of a node that has become unreachable."""


def connect(peer: Peer, hello: Hello) -> socket.socket:
    connection = socket.socket(socket.AF_INET6 if ":" in peer.host else socket.AF_INET)
    try:
        connection.settimeout(TIMEOUT_S)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, SEGMENT_BYTES_MAX)
        connection.connect((peer.host, peer.port))
        connection.sendall(peer.token.encode())
        send(connection, hello)
    except OSError:
        connection.close()
        raise
    return connection


def send(connection: socket.socket, message: Any) -> None:
    content = msgspec.json.encode(message)
    connection.sendall(_NUMBER.pack(len(content)) + content)


def receive(connection: socket.socket, kind: type[T]) -> T:
    """Receive a message. Raises ``OSError`` if the connection fails or the message is invalid."""
    (length,) = _NUMBER.unpack(read(connection, _NUMBER.size))
    if length > MESSAGE_BYTES_MAX:
        raise ConnectionError(f"a message of {length} bytes is too long")
    try:
        return msgspec.json.decode(read(connection, length), type=resolved(kind))
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise ConnectionError(f"invalid message: {error}") from None


def read(connection: socket.socket, count: int) -> bytearray:
    content = bytearray(count)
    read_into(connection, memoryview(content))
    return content


def read_into(connection: socket.socket, view: memoryview) -> None:
    while view:
        if not (count := connection.recv_into(view)):
            raise ConnectionError("the other node closed the connection")
        view = view[count:]


class Sender:
    """Sends one rank's snapshots to another node, at a lower priority than the training's traffic.

    TCP would fill the link's queue, which delays every collective. The send buffer is therefore limited to
    what the link currently delivers in a round trip plus ``QUEUE_DELAY_S``. If other traffic builds up a
    queue, that amount shrinks, and the copy yields.
    """

    def __init__(self, peer: Peer, hello: Hello) -> None:
        self._connection = connect(peer, hello)
        self._round_trip_s = _round_trip_s(self._connection)
        self._resize(4 * WINDOW_BYTES_MIN)

    def copy(self, held: SealedSlot, keep: str) -> Reply:
        """Copy a snapshot. After ``OSError`` or ``Overwritten``, this object must be closed."""
        index, spans = _compact(held.metadata)
        content = msgspec.json.encode(index)
        connection = self._connection
        connection.settimeout(ALLOCATION_TIMEOUT_S)
        send(connection, Offer(index.part.snapshot, keep, sum(span.length for span in spans), len(content)))
        if (reply := receive(connection, Reply)).error:
            return reply
        connection.settimeout(TIMEOUT_S)
        self._round_trip_s = min(self._round_trip_s, _round_trip_s(connection))

        def pieces() -> Iterator[bytes]:
            for span in spans:
                yield from held.read(span)
            yield content

        send(connection, self._send_paced(pieces()))
        return receive(connection, Reply)

    def close(self) -> None:
        self._connection.close()

    def _send_paced(self, pieces: Iterator[bytes]) -> int:
        crc32 = 0
        sent = 0
        elapsed_s = 0.0
        for piece in pieces:
            crc32 = zlib.crc32(piece, crc32)
            view = memoryview(piece)
            while view:
                began = time.monotonic()
                count = self._connection.send(view)
                view = view[count:]
                sent = sent + count
                elapsed_s = elapsed_s + time.monotonic() - began
                if elapsed_s > WINDOW_INTERVAL_S:
                    # Linux doubles the requested size.
                    self._resize(int(sent / elapsed_s * (self._round_trip_s + QUEUE_DELAY_S) / 2))
                    sent = 0
                    elapsed_s = 0.0
        return crc32

    def _resize(self, window: int) -> None:
        window = min(max(window, WINDOW_BYTES_MIN), WINDOW_BYTES_MAX)
        self._connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, window)


def _round_trip_s(connection: socket.socket) -> float:
    """Return the kernel's estimate, which excludes the time that a busy server takes to reply."""
    info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO_RTT.size)
    return float(_TCP_INFO_RTT.unpack(info.ljust(_TCP_INFO_RTT.size, b"\0"))[0] / 1e6)


def _compact(index: Index) -> tuple[Index, list[Chunk]]:
    """Return a mirror's index, and the spans to copy.

    The mirror omits the chunks that another node would write, and those that its holder has anyway.
    """
    needed = [chunk for chunk in index.part.chunks if not (chunk.is_spare or chunk.is_on_every_node)]
    # Nearby chunks merge into one ``[start, end]`` span. ``shift`` counts the omitted bytes before a span.
    spans: list[list[int]] = []
    moved = {}
    shift = 0
    for start, length in sorted({(chunk.start, chunk.length) for chunk in needed}):
        if not spans or start - spans[-1][1] > GAP_BYTES_MAX:
            shift += start - (spans[-1][1] if spans else DATA_START)
            spans.append([start, start])
        spans[-1][1] = max(spans[-1][1], start + length)
        moved[start] = start - shift
    chunks = tuple(replace(chunk, start=moved[chunk.start]) for chunk in needed)
    original = index.part.chunks if len(needed) < len(index.part.chunks) else ()
    mirror_index = replace(index, part=replace(index.part, chunks=chunks), original_chunks=original)
    return mirror_index, [Chunk("", 0, "uint8", (), (), start, end - start) for start, end in spans]
