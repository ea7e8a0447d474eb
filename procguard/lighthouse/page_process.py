"""Runs the dashboard in a separate process, so that HTTP requests never slow down the lighthouse's loop.

The dashboard queries the lighthouse like ``procguard status``, and exits when the lighthouse exits for any
reason. It is restarted if a signal kills it, for example from the OOM killer.
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from importlib.util import find_spec
from pathlib import Path

from procguard.config.lighthouse import LighthouseConfig
from procguard.errors import ConfigError
from procguard.system.servers import listening_socket
from procguard.system.signals import signal_name
from procguard.transport.zmq.keys import VARIABLE as KEYS_VARIABLE

_log = logging.getLogger(__name__)

MODULE = "procguard.web.lighthouse_page"
BACKLOG = 128
END_S = 3.0
RESTART_S = 1.0
PORT_WAIT_S = 2.0
"""How long to wait for the dashboard of a killed lighthouse to release the port."""


@contextlib.contextmanager
def page_process(config: LighthouseConfig, port: int, folder: Path | None) -> Iterator[None]:
    """Serve the dashboard for the duration of the context, if it is enabled.

    Args:
        port: the lighthouse's port.
        folder: the directory that stores the API token, or None to not store it.

    Raises:
        ConfigError: the dashboard cannot be served.
    """
    if not config.http_port:
        yield
        return
    _check(config)
    with listening_socket(
        config.http_host,
        config.http_port,
        BACKLOG,
        host_key="http_host",
        port_key="http_port",
        wait_s=PORT_WAIT_S,
    ) as listener:
        options = {
            "lighthouse": [_reachable(config.bind), port],
            "host": config.http_host,
            "port": config.http_port,
            "listener": listener.fileno(),
            "parent": os.getpid(),
            "folder": str(folder) if folder else None,
            "log": [config.log_format, config.log_level],
        }
        command = [sys.executable, "-m", MODULE, json.dumps(options)]
        with contextlib.closing(_Page(command, listener.fileno())):
            yield


class _Page:
    """The dashboard process, and a thread that waits for it to exit."""

    def __init__(self, command: Sequence[str], listener: int) -> None:
        self._command, self._listener = command, listener
        self._is_over = threading.Event()
        self._lock = threading.Lock()
        """Serializes restarts with shutdown."""
        self._process = self._started()
        self._thread = threading.Thread(target=self._keep, name="procguard-page", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Terminate the process, and kill it after a timeout."""
        with self._lock:
            self._is_over.set()
            self._process.terminate()
        self._thread.join(END_S)
        self._process.kill()
        self._process.wait()

    def _started(self) -> subprocess.Popen[bytes]:
        return subprocess.Popen(
            self._command,
            stdin=subprocess.DEVNULL,
            pass_fds=[self._listener],
            start_new_session=True,  # Ctrl-C in a terminal must reach only the lighthouse
        )

    def _keep(self) -> None:
        """Restart the process after a signal.

        If it exits by itself, it logged why and would only exit again.
        """
        while (code := self._process.wait()) < 0 and not self._is_over.is_set():
            _log.warning("The dashboard process was killed by %s; restarting it", signal_name(-code))
            self._is_over.wait(RESTART_S)
            # If the start fails for lack of memory, the next iteration retries.
            with self._lock, contextlib.suppress(OSError):
                if not self._is_over.is_set():
                    self._process = self._started()


def _check(config: LighthouseConfig) -> None:
    if find_spec("fastapi") is None or find_spec("uvicorn") is None:
        raise ConfigError(
            f"http_port = {config.http_port} requires FastAPI; run pip install 'procguard[web]', or unset "
            "http_port"
        )
    if config.keys and not os.environ.get(KEYS_VARIABLE):
        raise ConfigError(
            f"http_port = {config.http_port}: the dashboard needs a key to query this lighthouse; set "
            f"{KEYS_VARIABLE} to a member key file, or to an operator key file to allow evicting replicas"
        )


def _reachable(bind: str) -> str:
    return {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(bind, bind)
