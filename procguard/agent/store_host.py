"""Serves torch's default store on request from rank 0. See ``procguard.agent.hook.default_store``.

The store is torch's own ``TCPStore``, in a separate process, because the agent does not import torch. That
process is reused across restarts, so it imports torch only once.
"""

from __future__ import annotations

import json
import logging
import os
import socket
import subprocess
import threading
from contextlib import suppress
from pathlib import Path
from typing import Any

from procguard.agent import hook
from procguard.agent.hook import channel
from procguard.env import Variable
from procguard.system.fork_lock import fork_lock
from procguard.wire.guard_messages import START_VARIABLE

_log = logging.getLogger(__name__)

PROGRAM = Path(hook.__file__).with_name("store_program.py")
OPEN_TIMEOUT_S = 300.0
ANSWER_TIMEOUT_S = 5.0
BUSY_TIMEOUT_S = 1.0


class StoreHost:
    """Listens for rank 0's requests at ``path``. Raises ``OSError``."""

    def __init__(self, path: Path) -> None:
        self._process: subprocess.Popen[bytes] | None = None
        self._control: socket.socket | None = None
        self._lock = threading.Lock()
        """Held during a request to the store process."""
        self._is_closed = False
        self._listener = socket.socket(socket.AF_UNIX)
        try:
            with channel.short_path(str(path)) as address:
                self._listener.bind(address)
            self._listener.listen()
        except OSError:
            self._listener.close()
            raise
        self._thread = threading.Thread(target=self._serve, name="procguard-store", daemon=True)
        self._thread.start()

    def end_round(self) -> None:
        """Close the current rendezvous round's store. Call this before any node can restart its workers."""
        while not self._lock.acquire(timeout=BUSY_TIMEOUT_S):
            self._kill()
        try:
            if self._process is not None:
                self._call(None, ANSWER_TIMEOUT_S)
        finally:
            self._lock.release()

    def close(self) -> None:
        """Terminate the store's process."""
        self._is_closed = True
        with suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        while self._thread.is_alive():
            self._kill()
            self._thread.join(0.1)
        self._listener.close()
        self._discard()

    def _serve(self) -> None:
        while not self._is_closed:
            try:
                worker = self._listener.accept()[0]
            except OSError:
                with suppress(OSError):
                    self._listener.shutdown(socket.SHUT_RDWR)  # rank 0 must not wait for an answer
                return
            with worker, suppress(OSError, ValueError):
                worker.settimeout(ANSWER_TIMEOUT_S)
                request = channel.receive(worker)
                with self._lock:
                    problem = self._open(request)
                channel.send(worker, not problem)  # fails if the worker has been stopped meanwhile
                if problem:
                    _log.warning("Rank 0 serves the default store, which will close with it: %s", problem)

    def _open(self, request: dict[str, Any]) -> str:
        """Open the store. Return an error message, or an empty string on success."""
        if request["network"] != os.readlink("/proc/self/ns/net"):
            return "it runs in another network namespace"
        if self._process is None or self._process.poll() is not None:
            self._discard()
            try:
                self._start(request["python"], request["environment"])
            except OSError as error:
                return str(error)
        return self._call({key: request[key] for key in ("path", "port", "use_libuv")}, OPEN_TIMEOUT_S)

    def _start(self, python: str, environment: dict[str, str]) -> None:
        # This environment variable marks the processes that are terminated along with a worker. Give the
        # store process the agent's value instead of the worker's, so that the store outlives the worker.
        environment[START_VARIABLE] = str(Variable(START_VARIABLE, str).read(os.environ) or "")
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
            self._discard()
            return "the store's process exited or did not answer"

    def _kill(self) -> None:
        if process := self._process:
            process.kill()

    def _discard(self) -> None:
        self._kill()
        if self._process is not None:
            self._process.wait()
        if self._control is not None:
            self._control.close()
        self._process = self._control = None
