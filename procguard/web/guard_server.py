"""Builds the web server of a guard (the process supervisor) from its configuration."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

from procguard.admin.query import VARIABLE, Target, find
from procguard.env import LIGHTHOUSE_PORT, Address, Variable, parse_address
from procguard.guard.config.schema import GuardConfig
from procguard.guard.control.api import GuardApi
from procguard.guard.remote.launchers import Launchers
from procguard.system.files import own_descriptor
from procguard.web.server import WebServer


def guard_server(
    config: GuardConfig, guard: GuardApi, remote: Launchers, directory: Path, has_started: Callable[[], bool]
) -> WebServer:
    """Create the server without starting it.

    Args:
        remote: The API through which ``procguard-worker`` processes on other machines reach the guard.
        directory: The guard's state directory.
        has_started: Returns whether the guard has taken control of its workers. Some workers may not have
            started yet.

    Raises:
        ConfigError: The key for authenticating to the lighthouse (the quorum server) cannot be read.
    """
    lighthouse = configured_lighthouse(config)
    # The user must see a generated token, so the server prints it unless the log goes to stdout or stderr.
    logs_to_console = config.logging.file is None or own_descriptor(config.logging.file) in (1, 2)
    return WebServer(
        config.web,
        guard,
        remote,
        lighthouse,
        directory=directory,
        has_started=has_started,
        logs_to_console=logs_to_console,
    )


def configured_lighthouse(config: GuardConfig) -> Target | None:
    """Return the configured lighthouse, or None.

    ``web.lighthouse`` takes precedence, followed by the ``communication`` section of the configuration and
    then ``PROCGUARD_LIGHTHOUSE``.
    """
    adapter = config.communication.adapter_config
    keys = (adapter.model_extra or {}).get("keys")
    if config.web.lighthouse is not None:
        return find(config.web.lighthouse, keys)._replace(origin="from web.lighthouse")
    if config.communication.adapter_type == "lighthouse":
        address = Address(adapter.host, adapter.port_base or LIGHTHOUSE_PORT)
        return find(str(address), keys)._replace(origin="from communication.adapter_config")
    if Variable(VARIABLE, parse_address).read(os.environ) is not None:
        return find(None)
    return None
