"""Enables the worker hook through environment variables, and queries it.

The *hook* is code that ``procguard-run`` loads into each Python worker before the script starts. A *round*
lasts from a start of the workers until they are stopped or restarted.
"""

from __future__ import annotations

import json
import logging
import os
import socket
from collections.abc import Mapping
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from procguard.agent import hook
from procguard.agent.hook import channel
from procguard.agent.store_host import StoreHost

_log = logging.getLogger(__name__)

STARTUP = str(Path(hook.__file__).with_name("startup"))
STORE = "store.sock"


class WorkerHook:
    """Owns the directory of the workers' sockets, which only this user can access.

    Args:
        diagnose: Whether workers report collectives, stacks and exceptions.
        log_imports: Whether workers record their imports, which a standby process preloads to restart faster.
        hosts_store: Whether this process serves torch's default store in place of rank 0. Ignored unless
            ``diagnose`` or ``log_imports`` is set.
        interval_s: How often workers check their collectives for progress.
    """

    def __init__(
        self, stack: ExitStack, *, diagnose: bool, log_imports: bool, hosts_store: bool, interval_s: float
    ) -> None:
        self.diagnoses = diagnose
        self._settings = {"diagnose": diagnose, "log_imports": log_imports, "interval_s": interval_s}
        self._directory: Path | None = None
        self._store: StoreHost | None = None
        if diagnose or log_imports:
            try:
                directory = TemporaryDirectory(prefix="procguard_hook_", ignore_cleanup_errors=True)
                self._directory = Path(stack.enter_context(directory))
                if hosts_store:
                    self._store = stack.enter_context(closing(StoreHost(self._directory / STORE)))
            except OSError as error:
                _log.warning("Hang diagnosis and warm restarts are unavailable: %s", error)

    def begin_round(self) -> None:
        """Delete the files of the previous workers."""
        for path in self._directory.glob("[0-9]*") if self._directory else ():
            path.unlink(missing_ok=True)

    def repair(self) -> None:
        """Recreate the directory if it was deleted. Each hook then recreates its socket and other files."""
        if self._directory:
            with suppress(OSError):
                self._directory.mkdir(0o700, parents=True)

    def is_running_in(self, pid: int) -> bool:
        """Return False if a process's hook has stopped, for example because the script closed its socket."""
        for path in self._directory.glob(f"*-{pid}.sock") if self._directory else ():
            try:
                query_hook(path, "import count", 0.1)
            except OSError as error:
                return not isinstance(error, ConnectionRefusedError)
        return True

    def end_round(self) -> None:
        """Close the store of the previous workers."""
        if self._store:
            self._store.end_round()

    def environment(self, local_rank: int, inherited: Mapping[str, str], progress: str) -> dict[str, str]:
        """Return the variables that load the hook. ``progress`` is the socket for its reports."""
        if self._directory is None:
            return {}
        settings = {
            **self._settings,
            "path": STARTUP,
            "prefix": f"{self._directory}/{local_rank}",
            "progress": progress,
            "store": f"{self._directory}/{STORE}" if self._store else "",
        }
        paths = [STARTUP, *([inherited["PYTHONPATH"]] if inherited.get("PYTHONPATH") else [])]
        return {hook.VARIABLE: json.dumps(settings), "PYTHONPATH": os.pathsep.join(paths)}

    def processes(self, local_rank: int) -> dict[int, Path]:
        """Return the socket of each Python process of a worker by PID, newest first."""
        with suppress(OSError):
            paths = self._directory.glob(f"{local_rank}-*.sock") if self._directory else ()
            newest_first = sorted(paths, key=lambda path: -path.stat().st_mtime_ns)
            return {int(path.stem.partition("-")[2]): path for path in newest_first}
        return {}


def query_hook(path: Path, request: str, timeout_s: float) -> Any:
    """Send a request to a worker's hook. Raises ``TimeoutError``, or ``OSError`` if it has exited."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(timeout_s)
        with channel.short_path(str(path)) as address:
            connection.connect(address)
        channel.send(connection, request)
        return channel.receive(connection)
