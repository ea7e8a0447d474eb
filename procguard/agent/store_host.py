"""Hosts the ``TCPStore`` of ``init_process_group`` outside rank 0, so that the store outlives that rank.

Rank 0 asks the agent to open the store (see ``procguard.agent.hook.default_store``). The agent does not
import torch, so it runs the store in a subprocess. The subprocess is reused across worker restarts, so it
imports torch only once.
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
from procguard.system.threads import start_thread
from procguard.wire.guard_messages import PROCESS_TAGS_VARIABLE

_log = logging.getLogger(__name__)

PROGRAM = Path(hook.__file__).with_name("store_program.py")
OPEN_TIMEOUT_S = 300.0
ANSWER_TIMEOUT_S = 5.0
BUSY_TIMEOUT_S = 1.0


class StoreHost:
    """Listens for rank 0's requests on the Unix socket ``path``. Raises ``OSError`` if it cannot bind."""

    def __init__(self, path: Path) -> None:
        self._process: subprocess.Popen[bytes] | None = None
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

    def end_round(self) -> None:
        """Close the store, but keep the subprocess for reuse.

        Call this before any node restarts its workers.
        """
        while not self._lock.acquire(timeout=BUSY_TIMEOUT_S):
            self._kill()
        try:
            if self._process is not None:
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
        self._process = self._control = None
