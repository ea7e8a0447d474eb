"""The agent's side of the worker hook: installs it through environment variables, and queries it.

The *hook* is code that ``procguard-run`` loads into each Python worker before the script starts. It answers
the agent's queries on a Unix socket. A *round* is one attempt to run the workers.

Rank 0's hook also asks the agent to open the ``TCPStore`` of ``init_process_group``, so that the store
outlives that rank. The agent does not import torch, so it runs the store in a subprocess. That process is
reused across restarts, and imports torch only once.
"""

from __future__ import annotations

import json
import logging
import os
import select
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from procguard import hook
from procguard.env import Variable
from procguard.errors import UsageError
from procguard.hook import channel, joining, tracebacks, trial
from procguard.process.spawn import MainProcess
from procguard.system.fork_lock import fork_lock
from procguard.system.threads import start_thread
from procguard.wire.guard_messages import PROCESS_TAGS_VARIABLE

_log = logging.getLogger(__name__)

STARTUP_DIRECTORY = str(Path(hook.__file__).with_name("startup"))
STORE_SOCKET = "store.sock"
PROGRAM = Path(hook.__file__).with_name("store_program.py")
OPEN_TIMEOUT_S = 300.0
ANSWER_TIMEOUT_S = 5.0
BUSY_TIMEOUT_S = 1.0

StoreForker = Callable[[Sequence[int]], MainProcess | None]
"""Forks the store's process from the standby, given its standard streams."""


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
        for path in self._directory.glob("[0-9]*") if self._directory else ():
            path.unlink(missing_ok=True)

    def take_errors(self) -> list[list[str]]:
        """Return the deliberate errors that the workers have left for the agent to print."""
        errors = []
        with suppress(OSError):
            for path in sorted(self._directory.glob(f"*{tracebacks.SUFFIX}")) if self._directory else ():
                errors.append(json.loads(path.read_bytes()))
                path.unlink()
        return errors

    def has_updated(self) -> bool:
        """Return whether an optimizer of local rank 0 has made a step in this round."""
        return self._directory is not None and os.path.exists(f"{self._directory}/0{joining.UPDATED_SUFFIX}")

    def warm_difference(self) -> str:
        """Return why warm workers have requested a cold retry in this round, or an empty string."""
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
        return {hook.VARIABLE: json.dumps(settings), "PYTHONPATH": os.pathsep.join(paths)}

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


class _ForkedStore:
    """The methods of ``Popen`` that ``StoreHost`` uses."""

    def __init__(self, process: MainProcess) -> None:
        self._process = process

    def poll(self) -> int | None:
        return self._process.status()

    def kill(self) -> None:
        with suppress(OSError):
            self._process.signal(signal.SIGKILL)

    def wait(self) -> None:
        exited = select.poll()
        exited.register(self._process.pidfd, select.POLLIN)
        exited.poll()
        self._process.close()


class StoreHost:
    """Listens for rank 0's requests on the Unix socket ``path``. Raises ``OSError`` if it cannot bind."""

    def __init__(self, path: Path) -> None:
        self._process: subprocess.Popen[bytes] | _ForkedStore | None = None
        self._control: socket.socket | None = None
        self._lock = threading.Lock()
        """Serializes requests to the subprocess."""
        self._is_closed = False
        self._listener = socket.socket(socket.AF_UNIX)
        try:
            with channel.short_path(str(path)) as address:
                self._listener.bind(address)
            self._listener.listen()
        except OSError:
            self._listener.close()
            raise
        self._thread = start_thread("procguard-store", self._serve)

    def prepare(self, fork: StoreForker) -> None:
        """Fork the subprocess for one round, unless it exists."""
        if self._process is not None:
            return
        with self._lock, suppress(OSError):
            self._kill_and_reap()
            self._control, theirs = socket.socketpair()
            with theirs, open(os.devnull, "wb") as null:
                if process := fork([theirs.fileno(), null.fileno(), null.fileno()]):
                    self._process = _ForkedStore(process)

    def end_round(self) -> None:
        """Close the store, but keep the subprocess for reuse.

        Call this before any node restarts its workers.
        """
        while not self._lock.acquire(timeout=BUSY_TIMEOUT_S):
            self._kill()
        try:
            if isinstance(self._process, _ForkedStore):  # a cold retry must use nothing of the standby
                self._kill_and_reap()
            elif self._process is not None:
                self._call(None, ANSWER_TIMEOUT_S)
        finally:
            self._lock.release()

    def close(self) -> None:
        """Stop listening and terminate the subprocess."""
        self._is_closed = True
        with suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        while self._thread.is_alive():
            self._kill()
            self._thread.join(0.1)
        self._listener.close()
        self._kill_and_reap()

    def _serve(self) -> None:
        while not self._is_closed:
            try:
                worker = self._listener.accept()[0]
            except OSError:
                with suppress(OSError):
                    # ``accept`` failed. Shut down the socket, or rank 0 would hang waiting for a reply.
                    self._listener.shutdown(socket.SHUT_RDWR)
                return
            with worker, suppress(OSError, ValueError):
                worker.settimeout(ANSWER_TIMEOUT_S)
                request = channel.receive(worker)
                with self._lock:
                    problem = self._open(request)
                channel.send(worker, not problem)
                if problem:
                    _log.warning("Rank 0 serves the default store, which will close with it: %s", problem)

    def _open(self, request: dict[str, Any]) -> str:
        """Open the store. Return an error message, or an empty string on success."""
        if request["network"] != os.readlink("/proc/self/ns/net"):
            return "it runs in another network namespace"
        if self._process is None or self._process.poll() is not None:
            self._kill_and_reap()
            try:
                self._start(request["python"], request["environment"])
            except OSError as error:
                return str(error)
        return self._call({key: request[key] for key in ("path", "port", "use_libuv")}, OPEN_TIMEOUT_S)

    def _start(self, python: str, environment: dict[str, str]) -> None:
        # When a worker is stopped, so is every process that has the worker's tag in its environment. The
        # store must outlive rank 0, so replace rank 0's tag with the agent's.
        environment[PROCESS_TAGS_VARIABLE] = str(Variable(PROCESS_TAGS_VARIABLE, str).read(os.environ) or "")
        self._control, theirs = socket.socketpair()
        with theirs, fork_lock:
            self._process = subprocess.Popen(
                [python, str(PROGRAM)],
                stdin=theirs.fileno(),
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                env=environment,
                start_new_session=True,
            )

    def _call(self, request: dict[str, Any] | None, timeout_s: float) -> str:
        assert self._control is not None
        try:
            self._control.settimeout(timeout_s)
            self._control.sendall(f"{json.dumps(request)}\n".encode(), socket.MSG_NOSIGNAL)
            with self._control.makefile() as answers:
                return str(json.loads(answers.readline()))
        except (OSError, ValueError):
            self._kill_and_reap()
            return "the store's process exited or did not answer"

    def _kill(self) -> None:
        if process := self._process:
            process.kill()

    def _kill_and_reap(self) -> None:
        self._kill()
        if self._process is not None:
            self._process.wait()
        if self._control is not None:
            self._control.close()
        self._process = None
        self._control = None
