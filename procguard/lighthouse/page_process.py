"""Runs the dashboard in a separate process, so that HTTP requests never slow down the lighthouse's loop.

The dashboard is an ordinary client of the lighthouse, like ``procguard status``. It exits when the lighthouse
exits for any reason, and is restarted if a signal kills it (for example, from the OOM killer).
"""

from __future__ import annotations

import contextlib
import json
import os
import socket
from collections.abc import Iterator, Mapping
from importlib.util import find_spec
from pathlib import Path

from procguard.config.lighthouse import LighthouseConfig
from procguard.errors import ConfigError
from procguard.system.helper_process import HelperProcess
from procguard.system.network.servers import listening_socket
from procguard.transport.zmq.keys import VARIABLE as KEYS_VARIABLE

MODULE = "procguard.web.lighthouse_page"
BACKLOG = 128
RESTART_DELAY_S = 1.0
PORT_WAIT_S = 2.0
"""How long to wait for the HTTP port, which the dashboard of a killed lighthouse may still hold."""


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
    _check_requirements(config)
    with listening_socket(
        config.http_host,
        config.http_port,
        BACKLOG,
        host_key="http_host",
        port_key="http_port",
        wait_s=PORT_WAIT_S,
    ) as listener:
        options = {
            "lighthouse": [_connect_address(config.bind), port],
            "host": config.http_host,
            "port": config.http_port,
            "folder": str(folder) if folder else None,
            "log": [config.log_format, config.log_level],
        }
        with serving(listener, options):
            yield


@contextlib.contextmanager
def serving(
    listener: socket.socket, options: Mapping[str, object], environment: Mapping[str, str] | None = None
) -> Iterator[None]:
    """Run the dashboard's process with the given options for the duration of the context."""
    text = json.dumps({**options, "listener": listener.fileno()})
    dashboard = HelperProcess(MODULE, text, pass_fds=[listener.fileno()], env=environment)
    with contextlib.closing(dashboard):
        # Unless a signal killed the dashboard, a restart is pointless: it would hit the same error again.
        dashboard.keep_running("the dashboard", RESTART_DELAY_S, only_if_killed=True)
        yield


def require_web_extra(option: str, port: int) -> None:
    if find_spec("fastapi") is None or find_spec("uvicorn") is None:
        raise ConfigError(
            f"{option} = {port} requires FastAPI; run pip install '.[web]' in ProcGuard's clone, or unset "
            f"{option}"
        )


def _check_requirements(config: LighthouseConfig) -> None:
    require_web_extra("http_port", config.http_port)
    if config.keys and not os.environ.get(KEYS_VARIABLE):
        raise ConfigError(
            f"http_port = {config.http_port}: the dashboard needs a key to query this lighthouse; set "
            f"{KEYS_VARIABLE} to a member key file, or to an operator key file to allow evicting replicas"
        )


def _connect_address(bind: str) -> str:
    return {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(bind, bind)
