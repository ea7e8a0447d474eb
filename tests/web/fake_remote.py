"""An in-memory ``Launchers``, the guard's interface to remote agents, with commands that a test queues."""

from __future__ import annotations

import threading
from collections.abc import Callable

from procguard.errors import Conflict, NotRegistered, UsageError
from procguard.guard.remote.launchers import RemoteWorkerView
from procguard.guard.remote.messages import (
    CommandVerb,
    Heartbeat,
    HeartbeatAnswer,
    Registered,
    Registration,
    RemoteCommand,
)

EPOCH = 7


class FakeRemote:
    """Records the registrations, heartbeats and logs of remote agents."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self.known: dict[str, Registration] = {}
        self.heartbeats: list[Heartbeat] = []
        self.commands: dict[str, list[RemoteCommand]] = {}
        self.logs: dict[tuple[str, str], bytes] = {}
        self._callbacks: list[Callable[[str], None]] = []

    def command(self, worker_id: str, verb: CommandVerb = CommandVerb.START) -> None:
        """Queue a command for a remote agent."""
        with self._lock:
            waiting = self.commands.setdefault(worker_id, [])
            waiting.append(RemoteCommand(number=len(waiting) + 1, verb=verb))
        for callback in self._callbacks:
            callback(worker_id)

    def register(self, registration: Registration) -> Registered:
        known = self.known.get(registration.worker_id)
        if known is not None and known.launcher_id != registration.launcher_id:
            raise Conflict(f"{registration.worker_id}: has a launcher on {known.host}; choose another name")
        self.known[registration.worker_id] = registration
        return Registered(
            epoch=EPOCH,
            heartbeat_interval_s=2.5,
            heartbeat_timeout_s=10.0,
            recovers=True,
            log_ends={"stdout": 0, "stderr": 0},
        )

    def heartbeat(self, worker_id: str, heartbeat: Heartbeat) -> HeartbeatAnswer:
        self._registered(worker_id)
        self.heartbeats.append(heartbeat)
        return self.answer(worker_id, heartbeat.received)

    def answer(self, worker_id: str, received: int) -> HeartbeatAnswer:
        self._registered(worker_id)
        with self._lock:
            commands = tuple(c for c in self.commands.get(worker_id, []) if c.number > received)
        return HeartbeatAnswer(epoch=EPOCH, event_seq=0, commands=commands)

    def append_log(self, worker_id: str, launcher_id: str, stream: str, offset: int, content: bytes) -> int:
        self._registered(worker_id)
        log = self.logs.get((worker_id, stream), b"")
        self.logs[worker_id, stream] = log[:offset] + content
        return offset + len(content)

    def on_command(self, callback: Callable[[str], None]) -> None:
        self._callbacks.append(callback)

    def forget(self, worker_id: str) -> None:
        if worker_id not in self.known:
            raise UsageError(f"no worker {worker_id!r} on another machine")
        del self.known[worker_id]

    def remote_workers(self) -> list[RemoteWorkerView]:
        return [
            RemoteWorkerView(
                worker_id=worker_id,
                host=known.host,
                launcher_pid=known.pid,
                command=known.command,
                connected=True,
                registered_at=1.0,
                heard_at=2.0,
            )
            for worker_id, known in self.known.items()
        ]

    def _registered(self, worker_id: str) -> None:
        if worker_id not in self.known:
            raise NotRegistered(f"{worker_id[:80]}: is not registered; register first")
