"""The link between a trainer and its listener: one end of a socket pair.

Each message is one frame with its length in front: four bytes, big-endian.

A listener that does not read is as good as gone, and a message of which only a part went out garbles all that
follow. So a ``send`` that fails ends the link, in both directions, and both sides see its end.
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
from procguard.system.after_fork import own
from procguard.wire.listener_messages import LINK, LinkMessage

RECEIVE_BYTES = 1 << 16
FRAME_BYTES_MAX = 1 << 24
LENGTH = struct.Struct(">I")
SEND_TIMEOUT_S = 1.0
"""Without any room in the socket for so long, the other end is stuck."""


class LinkEnd(Protocol):
    """One end, however it is made."""

    def fileno(self) -> int:
        """To poll for reading."""
        ...

    def send(self, message: LinkMessage) -> bool:
        """False when the link is over: the other end has gone, or did not read."""
        ...

    def receive(self) -> list[LinkMessage] | None:
        """What has come, once ``fileno`` is readable; None at the end of the link."""
        ...

    def close(self) -> None:
        """End the link, in both directions."""
        ...


class Link:
    """One end over a socket. Any thread may send, one receives."""

    def __init__(self, end: socket.socket, send_timeout_s: float = SEND_TIMEOUT_S) -> None:
        self._end = end
        self._end.settimeout(send_timeout_s)
        self._sending = threading.Lock()
        self._received = bytearray()

    def fileno(self) -> int:
        return self._end.fileno()

    def send(self, message: LinkMessage) -> bool:
        """False when the link is over: the other end has gone, or did not read."""
        frame = LINK.encode(message)
        with self._sending:
            try:
                self._end.sendall(LENGTH.pack(len(frame)) + frame)
            except OSError:
                with suppress(OSError):  # not connected any more: then it is over already
                    self._end.shutdown(socket.SHUT_RDWR)
                return False
        return True

    def receive(self) -> list[LinkMessage] | None:
        """What has come, once ``fileno`` is readable; None at the end of the link."""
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
            return [LINK.decode(frame) for frame in self._whole_frames()]
        except ProtocolError:
            return None

    def _whole_frames(self) -> Iterator[bytes]:
        """Takes them out of what has been received."""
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
        with suppress(OSError):  # closed before
            self._end.shutdown(socket.SHUT_RDWR)  # a child forked meanwhile may hold a copy
        self._end.close()


class ListenerLink(Link):
    """The listener's end, which never blocks: a trainer that holds the GIL does not read."""

    def __init__(self, end: socket.socket) -> None:
        super().__init__(end)
        end.settimeout(None)
        self._backlog: deque[bytes] = deque()

    def send(self, message: LinkMessage) -> bool:
        frame = LINK.encode(message)
        data = LENGTH.pack(len(frame)) + frame
        with self._sending:
            if self._backlog:
                if data != self._backlog[-1]:  # the lighthouse repeats its requests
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
            with suppress(OSError):  # the link has ended, which ``receive`` reports
                self._end.sendall(self._backlog[0])
            with self._sending:
                self._backlog.popleft()
                if not self._backlog:
                    return


def link_pair() -> tuple[socket.socket, socket.socket]:
    """Two connected ends, neither inherited unless passed on."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_STREAM)
    return own(ours), own(theirs)
