"""Runs HTTP health checks on a thread pool.

As in Kubernetes, a status from 200 to 399 is healthy. Redirects and proxy settings are ignored, because the
check must reach the worker itself.

This module uses raw sockets to enforce one deadline for the whole request. ``urllib`` applies its timeout per
read, so a server that trickles bytes could hold a thread for hours. A DNS lookup can still block past the
deadline, so the threads are daemons, and the caller counts an overdue request as failed.
"""

from __future__ import annotations

import logging
import re
import socket
import threading
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import TypeAlias
from urllib.parse import SplitResult, urlsplit

from procguard.errors import UsageError
from procguard.process.health.events import UrlCheckDone, UrlCheckStarted
from procguard.system.text import is_http_url

_log = logging.getLogger(__name__)

THREADS_MAX = 32
STATUS_LINE_BYTES_MAX = 1024
_STATUS_LINE = re.compile(rb"HTTP/1\.[01] ([0-9]{3})(?: |\r?\n)")
_HEALTHY_STATUSES = range(200, 400)
_PORTS = {"http": 80, "https": 443}

OnEvent: TypeAlias = Callable[[str, "UrlCheckStarted | UrlCheckDone"], None]


def parse_health_url(url: str) -> SplitResult:
    """Parse a health check URL. Raises ``UsageError`` if it is invalid."""
    if not is_http_url(url):
        raise UsageError(
            f"health_check_url: {url!r} is not a valid URL; use a URL such as http://127.0.0.1:8080/health"
        )
    return urlsplit(url)


def check_health(url: str, timeout_s: float) -> tuple[bool, str]:
    """Request a URL, and return whether it is healthy and a description of the result.

    Takes at most ``timeout_s``, excluding the DNS lookup.
    """
    deadline = time.monotonic() + timeout_s
    try:
        parts = parse_health_url(url)
        with _connect(parts, deadline) as connection:
            connection.settimeout(_remaining_s(deadline))
            connection.sendall(_request(parts))
            status = _status(connection, deadline)
    except UsageError as error:
        return False, str(error)
    except TimeoutError:
        return False, f"no response within {timeout_s:g} s"
    except OSError as error:
        return False, f"{error.strerror or error}"
    except ValueError as error:
        return False, str(error)
    return status in _HEALTHY_STATUSES, f"HTTP status {status}"


def _connect(parts: SplitResult, deadline: float) -> socket.socket:
    assert parts.hostname is not None
    port = parts.port or _PORTS[parts.scheme]
    connection = socket.create_connection((parts.hostname, port), _remaining_s(deadline))
    if parts.scheme == "http":
        return connection
    import ssl  # imported lazily, which saves 3 MiB without HTTPS

    try:
        connection.settimeout(_remaining_s(deadline))
        return ssl.create_default_context().wrap_socket(connection, server_hostname=parts.hostname)
    except BaseException:
        connection.close()
        raise


def _request(parts: SplitResult) -> bytes:
    path = parts._replace(scheme="", netloc="", fragment="").geturl() or "/"
    host = parts.netloc.rpartition("@")[2]
    lines = (f"GET {path if path.startswith('/') else '/' + path} HTTP/1.1", f"Host: {host}")
    return "\r\n".join([*lines, "User-Agent: procguard", "Accept: */*", "Connection: close", "", ""]).encode(
        "ascii"
    )


def _status(connection: socket.socket, deadline: float) -> int:
    """Read the status code. Raises ``ValueError`` if the response is not HTTP."""
    received = b""
    while b"\n" not in received and len(received) < STATUS_LINE_BYTES_MAX:
        connection.settimeout(_remaining_s(deadline))
        more = connection.recv(STATUS_LINE_BYTES_MAX)
        if not more:
            break
        received += more
    match = _STATUS_LINE.match(received)
    if match is None:
        raise ValueError(
            "the connection was closed without a response" if not received else "the response is not HTTP"
        )
    return int(match[1])


def _remaining_s(deadline: float) -> float:
    left = deadline - time.monotonic()
    if left <= 0:
        raise TimeoutError
    return left


@dataclass(frozen=True, slots=True)
class _Request:
    worker_id: str
    request_id: int
    url: str
    timeout_s: float


class UrlChecks:
    """A thread pool that calls ``on_event(worker_id, event)`` when a request starts and when it ends."""

    def __init__(self, on_event: OnEvent, threads_max: int = THREADS_MAX) -> None:
        self._on_event = on_event
        self._threads_max = threads_max
        self._requests: deque[_Request] = deque()  # at most one per worker
        self._changed = threading.Condition()
        self._threads = 0
        self._idle = 0
        self._closed = False

    def start(self, worker_id: str, request_id: int, url: str, timeout_s: float) -> None:
        """Queue a request without blocking. The resulting events carry ``request_id``.

        If the pool has no threads and cannot start one, ``UrlCheckDone`` is emitted without a preceding
        ``UrlCheckStarted``. The caller ignores such a result, so it does not count against the worker.
        """
        with self._changed:
            if self._requests:  # drop a queued request for the worker's previous process
                self._requests = deque(
                    request for request in self._requests if request.worker_id != worker_id
                )
            self._requests.append(_Request(worker_id, request_id, url, timeout_s))
            if self._idle >= len(self._requests) or self._threads >= self._threads_max:
                self._changed.notify()
                return
            try:
                threading.Thread(target=self._work, name="procguard-url", daemon=True).start()
                self._threads += 1
                return
            except RuntimeError:  # the thread limit was reached
                _log.warning("Could not start a health check thread for %s", url)
            if self._threads:
                return  # an existing thread will run the request
            self._requests.pop()
        self._on_event(worker_id, UrlCheckDone(request_id, False, "could not start a health check thread"))

    def close(self) -> None:
        """Let the threads exit after their current requests, without waiting for them."""
        with self._changed:
            self._closed = True
            self._requests.clear()
            self._changed.notify_all()

    def _work(self) -> None:
        while (request := self._take()) is not None:
            self._on_event(request.worker_id, UrlCheckStarted(request.request_id))
            ok, text = check_health(request.url, request.timeout_s)
            self._on_event(request.worker_id, UrlCheckDone(request.request_id, ok, text))

    def _take(self) -> _Request | None:
        with self._changed:
            self._idle += 1
            while not self._requests and not self._closed:
                self._changed.wait()
            self._idle -= 1
            return None if self._closed else self._requests.popleft()
