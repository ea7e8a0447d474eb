"""Runs the dashboard in a separate process, so that HTTP requests never slow down the lighthouse's loop.

The dashboard is an ordinary client of the lighthouse, like ``procguard status``. It exits when the lighthouse
exits for any reason, and is restarted if a signal kills it (for example, from the OOM killer).
"""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Iterator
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
            "listener": listener.fileno(),
            "folder": str(folder) if folder else None,
            "log": [config.log_format, config.log_level],
        }
        dashboard = HelperProcess(MODULE, json.dumps(options), pass_fds=[listener.fileno()])
        with contextlib.closing(dashboard):
            # Unless a signal killed the dashboard, a restart is pointless: it would hit the same error again.
            dashboard.keep_running("the dashboard", RESTART_DELAY_S, only_if_killed=True)
            yield


def _check_requirements(config: LighthouseConfig) -> None:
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


def _connect_address(bind: str) -> str:
    return {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(bind, bind)
