"""An HTTP health check for ``procguard-run``: 200 while it makes progress, and 503 otherwise."""

from __future__ import annotations

import socket
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, closing, nullcontext
from http.server import ThreadingHTTPServer
from typing import Any

from procguard.errors import UsageError
from procguard.system.network.servers import DeadlineRequestHandler, listening_socket
from procguard.system.threads import start_thread

PORT_ENV_VAR = "TORCHELASTIC_HEALTH_CHECK_PORT"
HOST = "0.0.0.0"
UNHEALTHY_AFTER_S = 60.0
REQUEST_TIMEOUT_S = 2.0
BACKLOG = 64
CONNECTIONS_COUNT_MAX = 64
"""Limits the number of server threads. Excess connections are closed."""


class HealthPort:
    """Serves the health check on all network interfaces.

    Args:
        port: 0 picks a free port.
        get_idle_s: returns the seconds since the last progress.

    Raises:
        UsageError: the port is in use or invalid.
    """

    def __init__(self, port: str | int, get_idle_s: Callable[[], float]) -> None:
        if not str(port).isdecimal():
            raise UsageError(f"{PORT_ENV_VAR}: {port!r} is not a valid port. Use a number, such as 8080")
        listener = listening_socket(HOST, int(port), BACKLOG, host_key="the address", port_key=PORT_ENV_VAR)
        self._server = _Server((HOST, 0), _handler_class(get_idle_s), bind_and_activate=False)
        self._server.socket.close()
        self._server.socket = listener
        self.port: int = listener.getsockname()[1]
        self._thread = start_thread("procguard-health-port", self._server.serve_forever)

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()


def report_healthy(environment: Mapping[str, str]) -> AbstractContextManager[object]:
    """Answer health checks with 200 during the ``with`` block, if a health check port is configured.

    This keeps a scheduler from killing a node that is waiting for the other nodes. With ``--replicas``, the
    block covers the whole launch, so the answer is never 503.
    """
    port = environment.get(PORT_ENV_VAR)
    return closing(HealthPort(port, lambda: 0.0)) if port else nullcontext()


class _Server(ThreadingHTTPServer):
    """A threaded server, so that a slow client blocks neither the scheduler nor the agent's shutdown."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._connections: set[socket.socket] = set()

    def verify_request(self, request: Any, client_address: Any) -> bool:
        if len(self._connections) >= CONNECTIONS_COUNT_MAX:
            return False
        self._connections.add(request)
        return True

    def shutdown_request(self, request: Any) -> None:
        self._connections.discard(request)
        super().shutdown_request(request)


def _handler_class(get_idle_s: Callable[[], float]) -> type[DeadlineRequestHandler]:
    class Handler(DeadlineRequestHandler):
        timeout = REQUEST_TIMEOUT_S

        def do_GET(self) -> None:
            seconds = get_idle_s()
            is_healthy = seconds <= UNHEALTHY_AFTER_S
            text = "ok" if is_healthy else f"no progress for {seconds:.0f} s"
            body = f"{text}\n".encode()
            self.send_response(200 if is_healthy else 503)
            self.send_header("Content-Type", "text/plain; charset=utf-8")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, format: str, *args: object) -> None:
            """Do not log requests."""

    return Handler
