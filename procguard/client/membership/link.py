"""The link between a trainer and its listener (the monitor process next to it), over a socket pair.

Each message is one frame, prefixed with its length as four big-endian bytes.

On the trainer's end, a ``send`` that fails or times out shuts down the link in both directions, which both
sides detect. The link cannot be used again, because a partially sent message would corrupt all later ones.
"""

from __future__ import annotations

import socket
import struct
import threading
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from typing import Protocol

from procguard.errors import ProtocolError
from procguard.system.after_fork import close_in_children
from procguard.wire.listener_messages import LINK, LinkMessage

RECEIVE_BYTES = 1 << 16
FRAME_BYTES_MAX = 1 << 24
LENGTH = struct.Struct(">I")
SEND_TIMEOUT_S = 1.0
"""How long the socket buffer may stay full before the other end is considered stuck."""


class LinkEnd(Protocol):
    def fileno(self) -> int: ...

    def send(self, message: LinkMessage) -> bool:
        """Send a message. Return False if the other end has closed or stopped reading."""
        ...

    def receive(self) -> list[LinkMessage] | None:
        """Return the received messages, or None if the link has closed. Call when ``fileno`` is readable."""
        ...

    def close(self) -> None: ...


class Link:
    """A ``LinkEnd`` over a socket. Any thread may send, but only one may receive."""

    def __init__(self, end: socket.socket, send_timeout_s: float = SEND_TIMEOUT_S) -> None:
        self._end = end
        self._end.settimeout(send_timeout_s)
        self._send_lock = threading.Lock()
        self._received = bytearray()

    def fileno(self) -> int:
        return self._end.fileno()

    def send(self, message: LinkMessage) -> bool:
        frame = LINK.encode(message)
        with self._send_lock:
            try:
                self._end.sendall(LENGTH.pack(len(frame)) + frame)
            except OSError:
                with suppress(OSError):
                    self._end.shutdown(socket.SHUT_RDWR)
                return False
        return True

    def receive(self) -> list[LinkMessage] | None:
        try:
            chunk = self._end.recv(RECEIVE_BYTES)
        except TimeoutError:
            return []
        except OSError:
            return None
        if not chunk:
            return None
        self._received += chunk
        try:
            return [LINK.decode(frame) for frame in self._pop_complete_frames()]
        except ProtocolError:
            return None

    def _pop_complete_frames(self) -> Iterator[bytes]:
        while len(self._received) >= LENGTH.size:
            (length,) = LENGTH.unpack_from(self._received)
            if length > FRAME_BYTES_MAX:
                raise ProtocolError(f"a frame of {length} bytes exceeds the limit of {FRAME_BYTES_MAX}")
            end = LENGTH.size + length
            if len(self._received) < end:
                return
            frame = bytes(self._received[LENGTH.size : end])
            del self._received[:end]
            yield frame

    def close(self) -> None:
        with suppress(OSError):
            self._end.shutdown(socket.SHUT_RDWR)  # close() alone sends no EOF if a fork holds the socket
        self._end.close()


class ListenerLink(Link):
    """The listener's end of the link. It queues messages rather than block on a busy trainer."""

    def __init__(self, end: socket.socket) -> None:
        super().__init__(end)
        end.settimeout(None)
        self._backlog: deque[bytes] = deque()

    def send(self, message: LinkMessage) -> bool:
        frame = LINK.encode(message)
        data = LENGTH.pack(len(frame)) + frame
        with self._send_lock:
            if self._backlog:
                # A request for the trainer may be retried many times, so avoid queueing duplicates.
                if data != self._backlog[-1]:
                    self._backlog.append(data)
                return True
            try:
                data = data[self._end.send(data, socket.MSG_DONTWAIT) :]
            except OSError as error:
                if not isinstance(error, BlockingIOError):
                    return False
            if data:
                self._backlog.append(data)
                threading.Thread(target=self._drain, name="procguard-link", daemon=True).start()
        return True

    def _drain(self) -> None:
        while True:
            with suppress(OSError):  # ``receive`` reports the closed link
                self._end.sendall(self._backlog[0])
            with self._send_lock:
                self._backlog.popleft()
                if not self._backlog:
                    return


def link_pair() -> tuple[socket.socket, socket.socket]:
    """Return two connected sockets, which child processes inherit only if they are passed explicitly."""
    local, remote = socket.socketpair(socket.AF_UNIX, socket.SOCK_STREAM)
    return close_in_children(local), close_in_children(remote)
