"""Hosts the ``TCPStore`` of ``init_process_group`` for the workers, so that the store outlives rank 0.

Rank 0 requests the store through ``procguard.hook.default_store``. The agent does not import torch, so it
runs the store in a subprocess. That process is reused across restarts, and imports torch only once. In a warm
restart, a node without such a process forks one from its standby, for one *round* (one run of the workers).
"""

from __future__ import annotations

import json
import logging
import os
import select
import signal
import socket
import subprocess
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from procguard import hook
from procguard.env import Variable
from procguard.hook import channel
from procguard.process.spawn import MainProcess
from procguard.system.fork_lock import fork_lock
from procguard.system.threads import start_thread
from procguard.wire.guard_messages import PROCESS_TAGS_VARIABLE

_log = logging.getLogger(__name__)

PROGRAM = Path(hook.__file__).with_name("store_program.py")
OPEN_TIMEOUT_S = 300.0
ANSWER_TIMEOUT_S = 5.0
BUSY_TIMEOUT_S = 1.0
StoreForker = Callable[[Sequence[int]], MainProcess | None]
"""Forks the store's process from the standby, given its standard streams."""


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
        """Close the store, so that the next round gets an empty one. Keep a subprocess that was not forked.

        Call this before any node restarts its workers.
        """
        # A request may be waiting for torch to import. Killing the subprocess ends it and frees the lock.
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
        try:
            self._answer_requests()
        finally:
            with suppress(OSError):
                self._listener.shutdown(socket.SHUT_RDWR)  # or rank 0 would hang waiting for a reply

    def _answer_requests(self) -> None:
        while not self._is_closed:
            try:
                worker = self._listener.accept()[0]
            except OSError:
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
        """Send a request to ``hook.store_program``, and return its error or "". None closes the store."""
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
