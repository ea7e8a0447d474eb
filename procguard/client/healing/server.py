"""The HTTP server from which a healing (out-of-date) replica downloads this rank's state.

The only request is ``GET /checkpoint/<token>`` with the headers ``ProcGuard-Step`` and ``ProcGuard-Wait``
(seconds). It is a long poll: the response is delayed until a state is published. The query ``?manifest``
returns only the checksums and sizes of the arrays, ``?digests=<hexadecimal bit mask>`` the SHA-256 digests of
some by index, and ``?omit=<mask>`` skips arrays. Healing ranks use these queries to leave out what they have
(see ``reuse``), and to split a download (see ``sharing``). Status codes:
- 200: the serialized state follows.
- 400: the request is malformed.
- 403: the access token is unknown.
- 404: the path is not that of a checkpoint.
- 409: the published state is for a different step.
- 425: retry later. This rank is still fetching its own share of a split download, or the digests for it.
- 503: no state was published in time, the server is busy, or ``abort`` was called.

``transport.HTTPTransport`` owns the server, and publishes the state when a peer must heal. Transfers read the
trainer's live arrays, so call ``withdraw`` before modifying them.

Each connection has a daemon thread. No lock is held while data is sent.
"""

from __future__ import annotations

import hmac
import logging
import os
import re
import secrets
import socket
import struct
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from socketserver import ThreadingTCPServer
from typing import Any

from procguard.client.healing.stream import Encoded, encode
from procguard.system.network.peer_ports import listen
from procguard.system.network.servers import DeadlineRequestHandler

PATH_PREFIX = "/checkpoint/"
STEP_HEADER = "ProcGuard-Step"
WAIT_HEADER = "ProcGuard-Wait"
MANIFEST_QUERY = "manifest"
DIGESTS_QUERY = "digests"
OMIT_QUERY = "omit"
HTTP_TOO_EARLY = 425

CONNECTION_COUNT_MAX = 64  # one thread each; further connections get a 503
TRANSFER_COUNT_MAX = 4  # transfers share one network card, so requests beyond this number wait
# Each attempt at a training step gets a new token. The previous token stays valid, because a request may
# already be in flight when it is replaced.
TOKEN_COUNT_MAX = 2
REQUEST_TIMEOUT_S = 10.0  # how long a client may take to send its request
WAIT_S_MAX = 3600.0  # upper bound on the ProcGuard-Wait header
WRITE_BUFFER_BYTES = 64 << 10  # coalesces small arrays; larger writes bypass the buffer

_TIMEVAL = struct.Struct("@ll")  # struct timeval: seconds, microseconds

_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class Publication:
    """The state that the server currently offers."""

    step: int
    encoded: Encoded | None
    """None if only the manifest is available, because this rank is still fetching the arrays from a peer."""
    stall_timeout_s: float
    manifest: Callable[[], Any]
    digests: Callable[[set[int]], dict[int, bytes]] | None = lambda buffers: {}
    """None while this rank is still fetching the digests from a peer."""
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def answer(self, query: str, buffers: set[int]) -> Encoded:
        if query in (MANIFEST_QUERY, DIGESTS_QUERY):
            with self._lock:  # concurrent requests would bypass the caches, and each stage a GPU array
                if query == MANIFEST_QUERY:
                    return encode(self.manifest())
                assert self.digests is not None
                return encode(self.digests(buffers))
        assert self.encoded is not None
        return self.encoded.without(buffers) if buffers else self.encoded


@dataclass(frozen=True)
class Rejection:
    status: int
    reason: str


def format_query(name: str, buffers: Iterable[int]) -> str:
    return f"{name}={sum(1 << buffer for buffer in buffers):x}"


def parse_query(query: str) -> tuple[str, set[int]]:
    """Return a query's name and the buffer indices in its mask. Raises ``ValueError`` for an unknown one."""
    if query in ("", MANIFEST_QUERY):
        return query, set()
    found = re.fullmatch(f"({DIGESTS_QUERY}|{OMIT_QUERY})=([0-9a-f]+)", query)
    if not found:
        raise ValueError(query)
    bits = f"{int(found[2], 16):b}"
    return found[1], {index for index, bit in enumerate(reversed(bits)) if bit == "1"}


def format_omit_query(buffers: set[int]) -> str:
    return format_query(OMIT_QUERY, buffers)


def parse_omit_query(query: str) -> set[int]:
    """Return the indices of the arrays to omit. Raises ``ValueError`` for an unknown query."""
    name, buffers = parse_query(query)
    return buffers if name == OMIT_QUERY else set()


class CheckpointSource:
    """A server that offers one state at a time. Thread-safe."""

    def __init__(self, port: int, address: str = "") -> None:
        self.address = address
        self._changed = threading.Condition()
        self._tokens: deque[str] = deque(maxlen=TOKEN_COUNT_MAX)
        self._published: Publication | None = None
        self._active_connections: set[socket.socket] = set()
        self._aborted_tokens: tuple[str, ...] = ()
        self._closed = False
        self._finished_transfers = 0
        """Successful and failed transfers since the last ``publish``."""
        self.last_progress_at = 0.0
        self._server = _Server(self, listen(address, port, CONNECTION_COUNT_MAX))
        self._accept_thread = threading.Thread(
            target=self._server.serve_forever, name="procguard-checkpoint", daemon=True
        )
        self._accept_thread.start()

    @property
    def port(self) -> int:
        return int(self._server.server_address[1])

    def mint_token(self) -> str:
        token = secrets.token_urlsafe(32)
        with self._changed:
            self._tokens.append(token)
            self._changed.notify_all()
        return token

    def publish(self, publication: Publication) -> None:
        with self._changed:
            self._published = publication
            self._finished_transfers = 0
            self._changed.notify_all()

    def wait_for_transfers(self, count: int, timeout_s: float) -> bool:
        """Wait until ``count`` transfers finish or no state is served. Return False on a timeout.

        ``abort`` ends the wait immediately. ``withdraw`` does not wake a waiting thread.
        """
        with self._changed:
            return self._changed.wait_for(
                lambda: self._finished_transfers >= count or self._published is None, timeout_s
            )

    def withdraw(self, timeout_s: float) -> None:
        """Stop serving the state, and wait for the running transfers to finish.

        If no transfer makes progress for ``timeout_s``, all remaining transfers are canceled. Their receivers
        reject the incomplete state.
        """
        with self._changed:
            self._published = None
            last_progress_at = time.monotonic()
            while not self._changed.wait_for(
                lambda: not self._active_connections, last_progress_at + timeout_s - time.monotonic()
            ):
                if self.last_progress_at <= last_progress_at:
                    count = len(self._active_connections)
                    _log.warning(
                        "canceled %d checkpoint transfers after %g s without progress", count, timeout_s
                    )
                    self._disconnect_all()
                    return
                last_progress_at = self.last_progress_at

    def abort(self) -> None:
        """Cancel running transfers, and reject all requests that use a token issued so far."""
        with self._changed:
            self._published = None
            self._aborted_tokens = tuple(self._tokens)
            self._disconnect_all()
            self._changed.notify_all()

    def close(self) -> None:
        self._closed = True
        self.abort()
        with suppress(OSError):
            self._server.socket.shutdown(socket.SHUT_RDWR)  # wakes the accepting thread
        self._server.shutdown()
        self._accept_thread.join()
        self._server.server_close()

    def close_inherited(self) -> None:
        """Close a forked child's copies of the sockets, without affecting the parent's connections.

        The lock is replaced, because one of the parent's threads may have held it during the fork.
        """
        self._changed = threading.Condition()
        self._active_connections = set()
        for sock in (self._server.socket, *self._server.connections):
            with suppress(OSError):
                os.close(sock.detach())

    def admit(
        self,
        token: str,
        step: int,
        wait_s: float,
        connection: socket.socket,
        *,
        is_transfer: bool = True,
        needs_digests: bool = False,
    ) -> Publication | Rejection:
        """Block until a request can be served or rejected. After serving it, call ``release``.

        ``is_transfer`` is False for a manifest or digests, which are exempt from ``TRANSFER_COUNT_MAX``.
        """
        with self._changed:
            self._changed.wait_for(lambda: self._decide(token, step, is_transfer, needs_digests), wait_s)
            decision = self._decide(token, step, is_transfer, needs_digests)
            if isinstance(decision, Publication):
                self._active_connections.add(connection)
            if decision is None and self._published is not None and self._published.encoded is None:
                return Rejection(HTTP_TOO_EARLY, "the source is still fetching its part")
            return decision or Rejection(503, f"the source had no state to serve within {wait_s:g} s")

    def release(self, connection: socket.socket, *, is_transfer: bool = True) -> None:
        with self._changed:
            self._active_connections.discard(connection)
            if is_transfer:
                self._finished_transfers += 1
            self._changed.notify_all()

    def _decide(
        self, token: str, step: int, is_transfer: bool, needs_digests: bool
    ) -> Publication | Rejection | None:
        """Return what to serve, or why to reject the request, or None if it must keep waiting."""
        published = self._published
        if not any(hmac.compare_digest(token.encode(), known.encode()) for known in self._tokens):
            return Rejection(403, "the token is invalid or has expired")
        if token in self._aborted_tokens or self._closed:
            return Rejection(503, "the source aborted")
        if published is not None and published.step != step:
            return Rejection(409, f"the source serves step {published.step}, not step {step}")
        if published is None or (needs_digests and published.digests is None):
            return None
        if not is_transfer:
            return published
        return published if published.encoded and len(self._active_connections) < TRANSFER_COUNT_MAX else None

    def _disconnect_all(self) -> None:
        for sock in self._active_connections:
            with suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)  # unlike close(), this unblocks a send


class _Server(ThreadingTCPServer):
    """Used instead of ``http.server.HTTPServer``, which does a DNS lookup when it starts."""

    daemon_threads = True

    def __init__(self, source: CheckpointSource, listener: socket.socket) -> None:
        self.source = source
        self.connections: set[socket.socket] = set()
        super().__init__(listener.getsockname(), _RequestHandler, bind_and_activate=False)
        self.socket.close()
        self.socket = listener

    def process_request(self, request: Any, client_address: Any) -> None:
        if len(self.connections) >= CONNECTION_COUNT_MAX:
            with suppress(OSError):
                request.sendall(b"HTTP/1.1 503 Busy\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
            self.shutdown_request(request)
            return
        self.connections.add(request)
        super().process_request(request, client_address)

    def shutdown_request(self, request: Any) -> None:
        self.connections.discard(request)
        super().shutdown_request(request)

    def handle_error(self, request: Any, client_address: Any) -> None:
        error = sys.exc_info()[1]
        level = logging.INFO if isinstance(error, OSError) else logging.WARNING
        _log.log(level, "checkpoint connection from %s ended: %r", client_address[0], error)


class _RequestHandler(DeadlineRequestHandler):
    server: _Server
    protocol_version = "HTTP/1.1"
    default_request_version = "HTTP/1.1"  # so that a request without a version also gets a status line
    server_version = "ProcGuard"
    sys_version = ""
    timeout = REQUEST_TIMEOUT_S
    wbufsize = WRITE_BUFFER_BYTES

    def do_GET(self) -> None:
        if not self.path.startswith(PATH_PREFIX):
            return self._send_text_response(
                404, "ProcGuard serves checkpoints on this port, and nothing else"
            )
        try:
            step = int(self.headers[STEP_HEADER])
            wait_s = float(self.headers[WAIT_HEADER])
        except (TypeError, ValueError):
            return self._send_text_response(400, f"{STEP_HEADER} and {WAIT_HEADER} must be numbers")
        token, _, query = self.path[len(PATH_PREFIX) :].partition("?")
        try:
            query, buffers = parse_query(query)
        except ValueError:
            return self._send_text_response(
                400, f"the query must be {MANIFEST_QUERY}, or {DIGESTS_QUERY} or {OMIT_QUERY}=<hex mask>"
            )
        is_transfer = query in ("", OMIT_QUERY)
        wait_s = max(0.0, min(WAIT_S_MAX, wait_s))
        decision = self.server.source.admit(
            token,
            step,
            wait_s,
            self.connection,
            is_transfer=is_transfer,
            needs_digests=query == DIGESTS_QUERY,
        )
        if isinstance(decision, Rejection):
            return self._send_text_response(decision.status, decision.reason)
        try:
            self._stream(decision.answer(query, buffers), decision.stall_timeout_s)
        finally:
            self.server.source.release(self.connection, is_transfer=is_transfer)

    def _stream(self, encoded: Encoded, stall_timeout_s: float) -> None:
        # Use SO_SNDTIMEO instead of settimeout(), so that each chunk needs only one system call. After each
        # call, this thread may have to wait several milliseconds for the training thread to release the GIL.
        self.connection.settimeout(None)
        # Halve the timeout, because a stall can span two send() calls: the first times out with a partial
        # write, and only the second raises.
        stall_us = int(stall_timeout_s / 2 * 1e6)
        self.connection.setsockopt(
            socket.SOL_SOCKET, socket.SO_SNDTIMEO, _TIMEVAL.pack(*divmod(stall_us, 10**6))
        )
        self._send_headers(200, "application/octet-stream", encoded.length_bytes)
        try:
            for part in encoded.parts():
                self._send(memoryview(part).cast("B"))
            self.wfile.flush()
        except OSError:
            self.connection.shutdown(socket.SHUT_RDWR)  # otherwise the final flush would block again
            raise

    def _send(self, part: memoryview) -> None:
        if len(part) < WRITE_BUFFER_BYTES:
            self.wfile.write(part)
            self.server.source.last_progress_at = time.monotonic()
            return
        self.wfile.flush()
        rest = part
        while rest:  # on a slow link, send() can time out after a partial write
            rest = rest[self.connection.send(rest) :]
            self.server.source.last_progress_at = time.monotonic()

    def _send_text_response(self, status: int, reason: str) -> None:
        text = reason.encode()
        self._send_headers(status, "text/plain; charset=utf-8", len(text))
        self.wfile.write(text)

    def _send_headers(self, status: int, content_type: str, length_bytes: int) -> None:
        self.send_response(status)
        self.send_header("Content-Type", content_type)
        self.send_header("Content-Length", str(length_bytes))
        self.send_header("Connection", "close")
        self.end_headers()

    def send_error(self, code: int, message: str | None = None, explain: str | None = None) -> None:
        """Reject a malformed request. The status is never 5xx, because the error is the client's."""
        self._send_text_response(code if code < 500 else 400, "invalid checkpoint request")

    def log_message(self, format: str, *args: Any) -> None:
        """Suppress the access log, which would contain the token."""
