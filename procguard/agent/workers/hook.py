"""The agent's side of the worker hook: installs it through environment variables, and queries it.

The *hook* is code that ``procguard-run`` loads into each Python worker before the script starts. It answers
the agent's queries on a Unix socket. A *round* is one attempt to run the workers.

Rank 0's hook also asks the agent to open the ``TCPStore`` of ``init_process_group``. See ``store_host``.
"""

from __future__ import annotations

import json
import logging
import os
import socket
import sys
from collections.abc import Mapping
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from procguard import hook
from procguard.agent.workers.store_host import StoreForker, StoreHost
from procguard.client.on_success import Deferred, read_deferred
from procguard.env import ON_SUCCESS_FILE
from procguard.errors import UsageError
from procguard.hook import channel, joining, tracebacks, trial

_log = logging.getLogger(__name__)

STARTUP_DIRECTORY = str(Path(hook.__file__).with_name("startup"))
STORE_SOCKET = "store.sock"
ON_SUCCESS_SUFFIX = ".on-success"


class WorkerHook:
    """Configures the hooks, and owns the private temporary directory that holds their sockets.

    Args:
        diagnose: Whether workers report their collectives, stacks and exceptions.
        log_imports: Whether workers record their imports, so that the agent can preload them for a restart.
        hosts_store: Whether the agent, instead of rank 0, hosts the default ``TCPStore``. Ignored unless
            ``diagnose`` or ``log_imports`` is set.
        interval_s: How often workers check their collectives for progress.
        auto_prepare: Whether workers call ``auto_prepare()`` before the script starts.
        reports_updates: Whether a worker reports its first optimizer step.
    """

    def __init__(
        self,
        stack: ExitStack,
        *,
        diagnose: bool,
        log_imports: bool,
        hosts_store: bool,
        interval_s: float,
        auto_prepare: bool = False,
        reports_updates: bool = False,
    ) -> None:
        self.diagnosis_enabled = diagnose
        self._settings = {"diagnose": diagnose, "log_imports": log_imports, "interval_s": interval_s}
        self._settings |= {"auto_prepare": auto_prepare, "reports_updates": reports_updates}
        self._directory: Path | None = None
        self._store: StoreHost | None = None
        if diagnose or log_imports or auto_prepare:
            try:
                directory = TemporaryDirectory(prefix="procguard_hook_", ignore_cleanup_errors=True)
                self._directory = Path(stack.enter_context(directory))
                if hosts_store and (diagnose or log_imports):
                    self._store = stack.enter_context(closing(StoreHost(self._directory / STORE_SOCKET)))
            except OSError as error:
                if auto_prepare and self._directory is None:
                    raise UsageError(
                        f"--auto-prepare needs a temporary directory: {error}. Set TMPDIR."
                    ) from None
                _log.warning("Hang diagnosis and warm restarts are unavailable: %s", error)

    @property
    def directory(self) -> Path | None:
        return self._directory

    def begin_round(self) -> None:
        """Delete the sockets and other files that the previous round's hooks left behind."""
        # Their names begin with a local rank. The store's socket and the log of source files must stay.
        for path in self._directory.glob("[0-9]*") if self._directory else ():
            path.unlink(missing_ok=True)

    def take_errors(self) -> list[list[str]]:
        """Return ProcGuard's own errors in the workers, which the agent prints once for all ranks."""
        errors = []
        with suppress(OSError):
            for path in sorted(self._directory.glob(f"*{tracebacks.SUFFIX}")) if self._directory else ():
                errors.append(json.loads(path.read_bytes()))
                path.unlink()
        return errors

    def deferred(self, local_rank: int) -> list[Deferred]:
        """Return what a worker that has exited with 0 has left to its launcher."""
        return read_deferred(self._directory / f"{local_rank}{ON_SUCCESS_SUFFIX}") if self._directory else []

    def has_updated(self) -> bool:
        """Return whether an optimizer of local rank 0 has made a step in this round."""
        return self._directory is not None and os.path.exists(f"{self._directory}/0{joining.UPDATED_SUFFIX}")

    def warm_difference(self) -> str:
        """Return why workers forked from the standby have requested new processes, if they have."""
        with suppress(OSError):
            return (self._directory / trial.FILE_NAME).read_text("utf-8") if self._directory else ""
        return ""

    def repair(self) -> None:
        """Recreate the socket directory if it was deleted. The hooks then recreate their own files in it."""
        if self._directory:
            with suppress(OSError):
                self._directory.mkdir(0o700, parents=True)

    def is_running_in(self, pid: int) -> bool:
        """Return False if the hook in ``pid`` has stopped, e.g. because the script closed its socket."""
        for path in self._directory.glob(f"*-{pid}.sock") if self._directory else ():
            try:
                # Any request will do, because only a refused connection shows that the hook has stopped.
                query_hook(path, "import count", 0.1)
            except OSError as error:
                return not isinstance(error, ConnectionRefusedError)
        return True

    def end_round(self) -> None:
        """Close the ``TCPStore``, if the agent hosts it."""
        if self._store:
            self._store.end_round()

    def prepare_store(self, fork: StoreForker) -> None:
        """Fork the store's process from the standby, which has already imported torch.

        A node that has just taken over rank 0 would otherwise import torch while all ranks wait.
        """
        if self._store:
            self._store.prepare(fork)

    def environment(
        self, local_rank: int, inherited: Mapping[str, str], progress_socket: str
    ) -> dict[str, str]:
        """Return the environment variables that load and configure the hook in a worker."""
        if self._directory is None:
            return {}
        settings = {
            **self._settings,
            "path": STARTUP_DIRECTORY,
            "prefix": f"{self._directory}/{local_rank}",
            "python": sys.executable,
            "progress": progress_socket,
            "store": f"{self._directory}/{STORE_SOCKET}" if self._store else "",
        }
        paths = [STARTUP_DIRECTORY, *([inherited["PYTHONPATH"]] if inherited.get("PYTHONPATH") else [])]
        return {
            hook.VARIABLE: json.dumps(settings),
            "PYTHONPATH": os.pathsep.join(paths),
            ON_SUCCESS_FILE.name: f"{self._directory}/{local_rank}{ON_SUCCESS_SUFFIX}",
        }

    def sockets_by_pid(self, local_rank: int) -> dict[int, Path]:
        """Return the hook sockets of a worker and its Python subprocesses, newest first."""
        with suppress(OSError):
            paths = self._directory.glob(f"{local_rank}-*.sock") if self._directory else ()
            newest_first = sorted(paths, key=lambda path: -path.stat().st_mtime_ns)
            return {int(path.stem.partition("-")[2]): path for path in newest_first}
        return {}


def query_hook(path: Path, request: str, timeout_s: float) -> Any:
    """Return the hook's reply. Raises ``TimeoutError``, or ``OSError`` if the worker has exited."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(timeout_s)
        with channel.short_path(str(path)) as address:
            connection.connect(address)
        channel.send(connection, request)
        return channel.receive(connection)
