"""Connections with bounds: how many there are, and how long each may take to say and to hear something.

A guard's descriptors are needed for its workers. So whoever comes when there are enough connections is sent
away at once, be it in the middle of a TLS handshake.
"""

from __future__ import annotations

import asyncio
import socket
from typing import Any

from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol

from procguard.system.open_files import raise_limit

CONNECTIONS_COUNT_MAX = 4096
"""Three for each of a thousand launchers, and the people."""
RESERVED_COUNT = 64
"""Further ones for this machine, so that an operator gets through."""
OPEN_FILES_WANTED = 4 * CONNECTIONS_COUNT_MAX
RECEIVE_S = 30.0
"""From a request's first byte to its last, and from the connection to the first request's."""
TAKE_S = 60.0
"""Until a reader has taken what it was sent."""
HEAD_BYTES_MAX = 1 << 16


def connections_max() -> int:
    """As many as leave half of this process's descriptors to others; raises their number where it may."""
    return min(CONNECTIONS_COUNT_MAX, raise_limit(OPEN_FILES_WANTED) // 2)


class _Connection(socket.socket):
    """One that is counted until it is closed."""

    listener: BoundedListener | None = None

    def close(self) -> None:
        if self.listener is not None:
            self.listener.open_count -= 1
            self.listener = None
        super().close()


class BoundedListener(socket.socket):
    """A listening socket; asyncio accepts from it."""

    open_count = 0
    count_max = CONNECTIONS_COUNT_MAX

    def accept(self) -> tuple[socket.socket, Any]:
        """The next connection. Raises ``BlockingIOError`` when there is none, or one too many."""
        accepted, address = super().accept()
        connection = _Connection(self.family, self.type, self.proto, fileno=accepted.detach())
        is_here = str(address[0]).removeprefix("::ffff:").startswith("127.") or address[0] == "::1"
        if self.open_count >= self.count_max + (RESERVED_COUNT if is_here else 0):
            connection.close()
            raise BlockingIOError
        connection.listener = self
        self.open_count += 1
        return connection, address


class BoundedProtocol(HttpToolsProtocol):
    """HTTP on one connection, which is cut when its peer takes too long to say or to hear something."""

    _receive_timer: asyncio.TimerHandle | None = None
    _take_timer: asyncio.TimerHandle | None = None
    _head_bytes = 0
    _in_head = True

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        """Wait for the first request."""
        super().connection_made(transport)
        transport.set_write_buffer_limits(high=1, low=0)  # so that whatever is not taken counts
        self._expect_request()

    def connection_lost(self, exc: Exception | None) -> None:
        """It is over."""
        self._stop_receive_timer()
        self._stop_take_timer()
        super().connection_lost(exc)

    def data_received(self, data: bytes) -> None:
        """Take some bytes of a request."""
        if self._in_head:
            self._head_bytes += len(data)
        super().data_received(data)
        if self._in_head and self._head_bytes > HEAD_BYTES_MAX:
            self.transport.abort()

    def on_message_begin(self) -> None:
        """A request's first byte has come."""
        super().on_message_begin()
        self._expect_request()

    def on_headers_complete(self) -> None:
        """The body may follow."""
        self._in_head = False
        # All of it may have come at once, and so have passed the look at one without end.
        if len(self.url) + sum(len(name) + len(value) + 4 for name, value in self.headers) > HEAD_BYTES_MAX:
            raise ValueError(
                "the request headers are too large"
            )  # uvicorn answers with status 400, and hangs up
        super().on_headers_complete()

    def on_message_complete(self) -> None:
        """All of the request is here."""
        self._stop_receive_timer()
        self._in_head, self._head_bytes = True, 0
        super().on_message_complete()

    def pause_writing(self) -> None:
        """The peer has not taken everything yet."""
        super().pause_writing()
        self._stop_take_timer()
        self._take_timer = self.loop.call_later(TAKE_S, self.transport.abort)

    def resume_writing(self) -> None:
        """It has."""
        self._stop_take_timer()
        super().resume_writing()

    def _expect_request(self) -> None:
        self._stop_receive_timer()
        self._receive_timer = self.loop.call_later(RECEIVE_S, self.transport.abort)

    def _stop_receive_timer(self) -> None:
        if self._receive_timer is not None:
            self._receive_timer.cancel()
            self._receive_timer = None

    def _stop_take_timer(self) -> None:
        if self._take_timer is not None:
            self._take_timer.cancel()
            self._take_timer = None
