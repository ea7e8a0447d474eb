"""Limits the number of HTTP connections, and times out slow clients.

In the guard (the process supervisor), the server shares a process that needs file descriptors for its
workers. Excess connections are therefore closed immediately, before any TLS handshake.
"""

from __future__ import annotations

import asyncio
import socket
from typing import Any

from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol

from procguard.system.open_files import raise_limit
from procguard.web.access.admission import is_loopback

CONNECTIONS_COUNT_MAX = 4096
"""Enough for 1,000 remote workers with three connections each, plus operators."""
LOOPBACK_EXTRA_CONNECTIONS = 64
"""Loopback clients may exceed the limit by this many connections, so that a local operator can get in."""
OPEN_FILES_WANTED = 4 * CONNECTIONS_COUNT_MAX
RECEIVE_TIMEOUT_S = 30.0
"""How long a client may take to begin a request. It then has the same time to finish sending the request."""
SEND_TIMEOUT_S = 60.0
"""How long a client may take to read buffered output."""
HEAD_BYTES_MAX = 1 << 16


def connections_max() -> int:
    """Raise the open file limit if possible, and return a connection limit of at most half of it."""
    return min(CONNECTIONS_COUNT_MAX, raise_limit(OPEN_FILES_WANTED) // 2)


class _Connection(socket.socket):
    """A socket that counts toward the limit until it is closed."""

    listener: BoundedListener | None = None

    def close(self) -> None:
        if self.listener is not None:
            self.listener.open_count -= 1
            self.listener = None
        super().close()


class BoundedListener(socket.socket):
    """A listening socket for asyncio that enforces the connection limit."""

    open_count = 0
    count_max = CONNECTIONS_COUNT_MAX

    def accept(self) -> tuple[socket.socket, Any]:
        """Accept a connection. Raises ``BlockingIOError`` if there is none or the limit is reached."""
        accepted, address = super().accept()
        connection = _Connection(self.family, self.type, self.proto, fileno=accepted.detach())
        if self.open_count >= self.count_max + (LOOPBACK_EXTRA_CONNECTIONS if is_loopback(address[0]) else 0):
            connection.close()
            raise BlockingIOError
        connection.listener = self
        self.open_count += 1
        return connection, address


class BoundedProtocol(HttpToolsProtocol):
    """An HTTP protocol that aborts connections that are too slow or send oversized headers."""

    _receive_timer: asyncio.TimerHandle | None = None
    _send_timer: asyncio.TimerHandle | None = None
    _head_bytes = 0
    _in_head = True

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        transport.set_write_buffer_limits(high=1, low=0)  # any unsent output starts the send timeout
        self._expect_request()

    def connection_lost(self, exc: Exception | None) -> None:
        self._stop_receive_timer()
        self._stop_send_timer()
        super().connection_lost(exc)

    def data_received(self, data: bytes | memoryview) -> None:
        if self._in_head:
            self._head_bytes += len(data)
        super().data_received(data)
        if self._in_head and self._head_bytes > HEAD_BYTES_MAX:
            self.transport.abort()

    def on_message_begin(self) -> None:
        super().on_message_begin()
        self._expect_request()

    def on_headers_complete(self) -> None:
        self._in_head = False
        # Check the header size here too, because ``data_received`` only checks incomplete headers.
        if len(self.url) + sum(len(name) + len(value) + 4 for name, value in self.headers) > HEAD_BYTES_MAX:
            # Uvicorn turns the ValueError into a 400 response
            raise ValueError("the request headers are too large")
        super().on_headers_complete()

    def on_message_complete(self) -> None:
        self._stop_receive_timer()
        self._in_head = True
        self._head_bytes = 0
        super().on_message_complete()

    def pause_writing(self) -> None:
        super().pause_writing()
        self._stop_send_timer()
        self._send_timer = self.loop.call_later(SEND_TIMEOUT_S, self.transport.abort)

    def resume_writing(self) -> None:
        self._stop_send_timer()
        super().resume_writing()

    def _expect_request(self) -> None:
        self._stop_receive_timer()
        self._receive_timer = self.loop.call_later(RECEIVE_TIMEOUT_S, self.transport.abort)

    def _stop_receive_timer(self) -> None:
        if self._receive_timer is not None:
            self._receive_timer.cancel()
            self._receive_timer = None

    def _stop_send_timer(self) -> None:
        if self._send_timer is not None:
            self._send_timer.cancel()
            self._send_timer = None
