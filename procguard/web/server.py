"""``WebServer``: serves HTTP in a thread of its own, so that no visitor holds up whoever started it."""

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
from procguard.config.guard import WebConfig
from procguard.config.tls import tls_context
from procguard.guard.control.api import GuardApi
from procguard.guard.remote.api import RemoteApi
from procguard.system.servers import listening_socket
from procguard.web.access.admission import Admission
from procguard.web.access.connections import BoundedListener, BoundedProtocol, connections_max
from procguard.web.access.gate import Gate
from procguard.web.access.token import VARIABLE, find_token
from procguard.web.app import HEADERS, make_app
from procguard.web.event_stream import EventStream
from procguard.web.pools import Pools
from procguard.web.routes.failures import FailureRoutes
from procguard.web.routes.guard import GuardRoutes
from procguard.web.routes.health import HealthRoutes
from procguard.web.routes.launchers import LauncherRoutes
from procguard.web.routes.lighthouse import LighthouseRoutes, no_events
from procguard.web.routes.logs import LogRoutes
from procguard.web.snapshots import STATUS_AGE_S_MAX, Recent, Snapshots

_log = logging.getLogger(__name__)

KEEP_ALIVE_S = 30
CLOSE_S = 2
START_S = 10.0
BACKLOG = 512


class WebServer:
    """The server of a guard, or of a lighthouse alone.

    Args:
        config: where it listens, and who may ask.
        guard: what it shows and commands; None: nothing but a lighthouse.
        remote: for launchers; None: none can register.
        lighthouse: the one to show; None: none is named.
        folder: for the token that is made where none is set.
        has_started: whether the guard is ready; asked often, from the server's thread.
        listener: one that listens already.
        logs_to_console: False if the log goes to a file. A generated token is then also printed to stderr.
    """

    def __init__(
        self,
        config: WebConfig,
        guard: GuardApi | None,
        remote: RemoteApi | None = None,
        lighthouse: Target | None = None,
        *,
        folder: Path | None = None,
        has_started: Callable[[], bool] = lambda: True,
        listener: socket.socket | None = None,
        logs_to_console: bool = True,
    ) -> None:
        self._logs_to_console = logs_to_console
        self._config = config
        self._folder = folder
        self._given_listener = listener
        self._pools = Pools()
        self._closers: list[Callable[[], None]] = []
        self._launchers: LauncherRoutes | None = None
        on_lighthouse = LighthouseRoutes(lighthouse, self._pools)
        routers = [on_lighthouse.router()]
        snapshots: Snapshots | None = None
        if guard is not None:
            snapshots = Recent(lambda: self._pools.read(guard.status), STATUS_AGE_S_MAX)
            stream = EventStream(guard, snapshots, self._pools, int(time.time() * 1000))
            logs = LogRoutes(guard, self._pools)
            if remote is not None:  # its paths are the narrower ones, and the first that fits counts
                self._launchers = LauncherRoutes(remote, snapshots, self._pools)
                self._closers.append(self._launchers.close)
                routers.append(self._launchers.router())
            routers += [GuardRoutes(guard, snapshots, stream, self._pools).router(), logs.router()]
            self._closers += [stream.close, logs.close]
            routers.append(FailureRoutes(guard, self._pools).router())
        else:
            routers.append(no_events())
        routers.append(HealthRoutes(snapshots, on_lighthouse, has_started).router())
        self.app = make_app(routers)
        self._server: uvicorn.Server | None = None
        self._thread: threading.Thread | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._is_open = threading.Event()
        self.port = config.port
        self.token = ""

    def start(self) -> None:
        """Listen, serve from now on, and log how to get there.

        Raises:
            ConfigError: it cannot listen there, or the token or a file for TLS cannot be used.
        """
        config = self._config
        context = tls_context(config.certfile, config.keyfile) if config.certfile else None
        setting = config.token.get_secret_value() if config.token else None
        token = find_token(setting, os.environ, self._folder)
        self.token = token.text
        listener = self._listener()
        self.port = listener.getsockname()[1]
        names = {socket.gethostname(), config.host}
        admission = Admission(token.text, names, trusts_machine=config.trust_loopback)
        options = uvicorn.Config(
            Gate(self.app, admission, f"procguard-{self.port}"),
            http=BoundedProtocol,
            ws="none",
            lifespan="off",
            loop="asyncio",
            log_config=None,
            log_level="critical",  # any stranger could fill the log; our own bugs are logged by the gate
            access_log=False,  # a URL may hold a token
            proxy_headers=False,  # whom a proxy names is not who has connected
            server_header=False,
            headers=list(HEADERS.items()),
            backlog=BACKLOG,
            timeout_keep_alive=KEEP_ALIVE_S,
            timeout_graceful_shutdown=CLOSE_S,
        )
        options.load()
        options.ssl = context
        self._server = uvicorn.Server(options)
        self._thread = threading.Thread(target=self._run, args=(listener,), name="procguard-web", daemon=True)
        self._thread.start()
        self._is_open.wait(START_S)
        self._announce(is_made=not token.is_chosen)

    def close(self) -> None:
        """Serve nobody any more. Idempotent."""
        server, self._server = self._server, None
        if server is None or self._thread is None:
            return
        if self._loop is not None:
            with suppress(RuntimeError):  # it has ended already
                self._loop.call_soon_threadsafe(self._end_waiting)
        server.should_exit = True
        self._thread.join(CLOSE_S + 3)
        self._pools.close()

    def _end_waiting(self) -> None:
        for close in self._closers:
            close()

    def _run(self, listener: socket.socket) -> None:
        try:
            asyncio.run(self._serve(listener))
        except Exception:  # noqa: BLE001 - a bug: the guard goes on without its page, and the log says so
            _log.exception("The web server crashed, but the guard is still running; please report this bug")

    async def _serve(self, listener: socket.socket) -> None:
        assert self._server is not None
        self._loop = asyncio.get_running_loop()
        if self._launchers is not None:
            self._launchers.open(self._loop)
        self._loop.call_soon(self._is_open.set)
        await self._server.serve(sockets=[listener])

    def _listener(self) -> BoundedListener:
        given, config = self._given_listener, self._config
        if given is None:
            given = listening_socket(
                config.host, config.port, BACKLOG, host_key="web.host", port_key="web.port"
            )
        listener = BoundedListener(fileno=given.detach())
        listener.count_max = connections_max()
        return listener

    def _announce(self, *, is_made: bool) -> None:
        """Say where it is, and with which words a launcher finds it."""
        config = self._config
        scheme = "https" if config.certfile else "http"
        is_local = config.host in ("127.0.0.1", "::1", "localhost")
        everywhere = config.host in ("0.0.0.0", "::")
        host = socket.gethostname() if everywhere else config.host
        url = f"{scheme}://{f'[{host}]' if ':' in host else host}:{self.port}"
        shows_token = is_made and not (is_local and config.trust_loopback)
        query = f"/?token={self.token}" if shows_token else ""
        lines = [f"Web: {url}{query}{' (for this machine only)' if is_local else ''}"]
        if self._launchers is not None and not is_local:
            lines.append(
                f"On each other machine: {VARIABLE}={self.token if is_made else '...'} "
                f"procguard-worker --worker-id NAME --manager-url {url} --command '...'"
            )
        for line in lines:
            _log.info("%s", line)
        if shows_token and not (self._logs_to_console and _log.isEnabledFor(logging.INFO)):
            with suppress(OSError):
                print(*lines, sep="\n", file=sys.stderr, flush=True)
