"""``adapter_type: mock``, the default: an in-memory adapter for tests and for plain process supervision.

The adapter opens no connections and runs everything on the caller's thread. To simulate a worker, call
``send_heartbeat`` for it and handle its commands with ``set_command_callback``. Commands to a worker without
a callback succeed and do nothing.
"""

from __future__ import annotations

import json
import threading
from collections import deque
from collections.abc import Mapping
from typing import Any, NamedTuple

from procguard.errors import UsageError
from procguard.guard.communication.base import (
    CommandAnswer,
    CommandCallback,
    CommunicationAdapter,
    encode_arguments,
)

SENT_KEPT_MAX = 1000


class Sent(NamedTuple):
    worker_id: str
    command: str
    arguments: Mapping[str, Any]


class MockCommunicationAdapter(CommunicationAdapter):
    """An in-memory adapter, for tests and for workers that send no heartbeats.

    ``host``, ``port_base``, and ``timeout`` are ignored. They let a configuration switch between ``mock`` and
    ``zmq`` without other changes.
    """

    def __init__(self, host: str = "", port_base: int = 0, timeout: int = 0) -> None:
        self.sent: deque[Sent] = deque(maxlen=SENT_KEPT_MAX)
        """The most recently sent commands, oldest first."""
        self._lock = threading.Lock()
        self._open = False
        self._registered: set[str] = set()
        self._callbacks: dict[str, CommandCallback] = {}
        self._in_callback = threading.local()

    def initialize(self) -> None:
        self._open = True

    def close(self) -> None:
        self._open = False

    def register_worker(self, worker_id: str) -> None:
        with self._lock:
            self._registered.add(worker_id)

    def unregister_worker(self, worker_id: str) -> None:
        with self._lock:
            self._registered.discard(worker_id)

    def set_command_callback(self, worker_id: str, callback: CommandCallback | None) -> None:
        """Set the function that handles a worker's commands. If it raises, the command fails."""
        with self._lock:
            if callback is None:
                self._callbacks.pop(worker_id, None)
            else:
                self._callbacks[worker_id] = callback

    def request(
        self,
        worker_id: str,
        command: str,
        arguments: Mapping[str, Any] | None = None,
        timeout_s: float | None = None,
    ) -> CommandAnswer:
        # Like the ``zmq`` adapter, whose callbacks run on the thread that would receive the answer.
        if getattr(self._in_callback, "now", False):
            raise UsageError("a heartbeat callback cannot send commands; use another thread")
        decoded = json.loads(encode_arguments(command, arguments))
        with self._lock:
            if not self._open:
                return CommandAnswer(False, error="the adapter is closed")
            if worker_id not in self._registered:
                return CommandAnswer(False, error=f"no worker {worker_id!r} is registered")
            self.sent.append(Sent(worker_id, command, decoded))
            callback = self._callbacks.get(worker_id)
        if callback is None:
            return CommandAnswer(True)
        try:
            return CommandAnswer(True, json.loads(json.dumps(callback(command, decoded))))
        except Exception as error:  # noqa: BLE001 - returned to the command's sender
            return CommandAnswer(False, error=f"{type(error).__name__}: {error}")

    def send_heartbeat(self, worker_id: str) -> bool:
        with self._lock:
            if not self._open or worker_id not in self._registered:
                return False
        self._in_callback.now = True
        try:
            self._report_heartbeats(worker_id)
        finally:
            self._in_callback.now = False
        return True

    def connected_workers(self) -> list[str]:
        with self._lock:
            return sorted(self._registered) if self._open else []
