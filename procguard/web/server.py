"""Runs the HTTP API and dashboard on a background thread, so that clients cannot block the host process.

The server exposes a *guard* (the process supervisor), a *lighthouse* (the quorum server), both, or the job of
one ``procguard-run``. A *launcher* is a ``procguard-worker`` process that runs a worker on another machine
for the guard. A *snapshot* is the guard's status.
"""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import uvicorn

from procguard.admin.query import Target
from procguard.config.tls import tls_context
from procguard.guard.config.schema import WebConfig
from procguard.guard.control.api import GuardApi
from procguard.guard.remote.launchers import Launchers
from procguard.system.network.servers import listening_socket
from procguard.web.access.admission import TOKEN_ENV_VAR, Admission
from procguard.web.access.connections import BoundedListener, BoundedProtocol, connections_max
from procguard.web.access.gate import Gate
from procguard.web.access.token import find_token
from procguard.web.app import HEADERS, make_app
from procguard.web.event_stream import EventStream
from procguard.web.pools import Pools
from procguard.web.routes.failures import FailureRoutes
from procguard.web.routes.guard import GuardRoutes
from procguard.web.routes.health import HealthRoutes
from procguard.web.routes.job import JobRoutes
from procguard.web.routes.launchers import LauncherRoutes
from procguard.web.routes.lighthouse import LighthouseRoutes, events_stub_router
from procguard.web.routes.logs import LogRoutes
from procguard.web.snapshots import STATUS_AGE_S_MAX, Cached, Snapshots

_log = logging.getLogger(__name__)

KEEP_ALIVE_S = 30
SHUTDOWN_TIMEOUT_S = 2
START_TIMEOUT_S = 10.0
BACKLOG = 512


class WebServer:
    """The web server of a guard, a standalone lighthouse or ``procguard-run``.

    Args:
        config: The address and access settings.
        guard: The guard to show and control, if any.
        remote: The guard's API for launchers. If None, launchers cannot register.
        lighthouse: The lighthouse to show, if any.
        directory: Where to save the API token, if the server generates one.
        has_started: Returns whether the guard is ready. Called frequently from the server's thread.
        listener: A socket that is already listening, to use instead of binding one.
        logs_to_console: Whether logs go to the console. If not, a generated token is printed to stderr.
        account_file: Where ``procguard-run`` publishes its job, to show instead of a lighthouse.
    """

    def __init__(
        self,
        config: WebConfig,
        guard: GuardApi | None,
        remote: Launchers | None = None,
        lighthouse: Target | None = None,
        *,
        directory: Path | None = None,
        has_started: Callable[[], bool] = lambda: True,
        listener: socket.socket | None = None,
        logs_to_console: bool = True,
        account_file: Path | None = None,
    ) -> None:
        self._logs_to_console = logs_to_console
        self._config = config
        self._directory = directory
        self._given_listener = listener
        self._pools = Pools()
        self._closers: list[Callable[[], None]] = []
        self._launchers: LauncherRoutes | None = None
        lighthouse_routes = (
            JobRoutes(account_file, self._pools)
            if account_file
            else LighthouseRoutes(lighthouse, self._pools)
        )
        routers = [lighthouse_routes.router()]
        snapshots: Snapshots | None = None
        if guard is not None:
            snapshots = Cached(lambda: self._pools.read(guard.status), STATUS_AGE_S_MAX)
            stream = EventStream(guard, snapshots, self._pools, int(time.time() * 1000))
            logs = LogRoutes(guard, self._pools)
            # Register the launcher routes first, because their paths are more specific.
            if remote is not None:
                self._launchers = LauncherRoutes(remote, snapshots, self._pools)
                self._closers.append(self._launchers.close)
                routers.append(self._launchers.router())
            routers += [GuardRoutes(guard, snapshots, stream, self._pools).router(), logs.router()]
            self._closers += [stream.close, logs.close]
            routers.append(FailureRoutes(guard, self._pools).router())
        else:
            routers.append(events_stub_router())
        routers.append(HealthRoutes(snapshots, lighthouse_routes, has_started).router())
        self.app = make_app(routers)
        self._server: uvicorn.Server | None = None
        self._thread: threading.Thread | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._is_open = threading.Event()
        self.port = config.port
        self.token = ""

    def start(self) -> None:
        """Start serving, and log the URL.

        Raises:
            ConfigError: The address cannot be bound, or the token or a TLS file is invalid.
        """
        config = self._config
        context = tls_context(config.certfile, config.keyfile) if config.certfile else None
        setting = config.token.get_secret_value() if config.token else None
        token = find_token(setting, os.environ, self._directory)
        self.token = token.text
        listener = self._listener()
        self.port = listener.getsockname()[1]
        names = {socket.gethostname(), config.host}
        admission = Admission(token.text, names, trust_loopback=config.trust_loopback)
        options = uvicorn.Config(
            Gate(self.app, admission, f"procguard-{self.port}"),
            http=BoundedProtocol,
            ws="none",
            lifespan="off",
            loop="asyncio",
            log_config=None,
            # Silence uvicorn so that clients cannot flood the log. Our middleware logs internal errors.
            log_level="critical",
            access_log=False,  # URLs may contain the token
            proxy_headers=False,  # use the real peer address, not a forwarded one
            server_header=False,
            headers=list(HEADERS.items()),
            backlog=BACKLOG,
            timeout_keep_alive=KEEP_ALIVE_S,
            timeout_graceful_shutdown=SHUTDOWN_TIMEOUT_S,
        )
        options.load()
        options.ssl = context
        self._server = uvicorn.Server(options)
        self._thread = threading.Thread(target=self._run, args=(listener,), name="procguard-web", daemon=True)
        self._thread.start()
        self._is_open.wait(START_TIMEOUT_S)
        self._announce(is_generated=not token.is_user_provided)

    def close(self) -> None:
        """Stop serving. Idempotent."""
        server, self._server = self._server, None
        if server is None or self._thread is None:
            return
        if self._loop is not None:
            with suppress(RuntimeError):  # the loop has already closed
                self._loop.call_soon_threadsafe(self._close_routes)
        server.should_exit = True
        self._thread.join(SHUTDOWN_TIMEOUT_S + 3)
        self._pools.close()

    def _close_routes(self) -> None:
        for close in self._closers:
            close()

    def _run(self, listener: socket.socket) -> None:
        try:
            asyncio.run(self._serve(listener))
        except Exception:  # noqa: BLE001 - the guard keeps running without the web server
            _log.exception("The web server crashed, but the guard is still running; please report this bug")

    async def _serve(self, listener: socket.socket) -> None:
        assert self._server is not None
        self._loop = asyncio.get_running_loop()
        if self._launchers is not None:
            self._launchers.open(self._loop)
        self._loop.call_soon(self._is_open.set)
        await self._server.serve(sockets=[listener])

    def _listener(self) -> BoundedListener:
        given = self._given_listener
        config = self._config
        if given is None:
            given = listening_socket(
                config.host, config.port, BACKLOG, host_key="web.host", port_key="web.port"
            )
        listener = BoundedListener(fileno=given.detach())
        listener.count_max = connections_max()
        return listener

    def _announce(self, *, is_generated: bool) -> None:
        """Log the dashboard URL and the command line for starting a launcher."""
        config = self._config
        scheme = "https" if config.certfile else "http"
        is_local = config.host in ("127.0.0.1", "::1", "localhost")
        everywhere = config.host in ("0.0.0.0", "::")
        host = socket.gethostname() if everywhere else config.host
        url = f"{scheme}://{f'[{host}]' if ':' in host else host}:{self.port}"
        shows_token = is_generated and not (is_local and config.trust_loopback)
        query = f"/?token={self.token}" if shows_token else ""
        lines = [f"Web: {url}{query}{' (for this machine only)' if is_local else ''}"]
        if self._launchers is not None and not is_local:
            lines.append(
                f"On each other machine: {TOKEN_ENV_VAR}={self.token if is_generated else '...'} "
                f"procguard-worker --worker-id NAME --manager-url {url} --command '...'"
            )
        for line in lines:
            _log.info("%s", line)
        if shows_token and not (self._logs_to_console and _log.isEnabledFor(logging.INFO)):
            with suppress(OSError):
                print(*lines, sep="\n", file=sys.stderr, flush=True)
