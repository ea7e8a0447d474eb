"""The interface through which the HTTP server handles launcher requests. ``Launchers`` implements it.

A *launcher* (``procguard-worker``) runs one worker on another machine, on behalf of the *guard* (ProcGuard's
process supervisor). It sends heartbeats, and the guard replies with commands such as start and stop.

All methods are thread-safe, and none blocks on a launcher, a worker or the network.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple, Protocol

from procguard.guard.remote.messages import Heartbeat, HeartbeatAnswer, Registered, Registration


class RemoteWorkerView(NamedTuple):
    """A launcher and its worker, for display. Times are Unix seconds on the guard's machine."""

    worker_id: str
    host: str
    launcher_pid: int
    command: tuple[str, ...]
    connected: bool
    """The launcher has reported within the heartbeat timeout."""
    registered_at: float
    heard_at: float


class RemoteApi(Protocol):
    def register(self, registration: Registration) -> Registered:
        """Register a new or reconnecting launcher.

        Raises:
            Conflict: a connected launcher or a local worker already uses this worker ID.
            UsageError: the worker's settings are invalid.
        """
        ...

    def heartbeat(self, worker_id: str, heartbeat: Heartbeat) -> HeartbeatAnswer:
        """Process a launcher's heartbeat, and return the commands that the launcher has not received yet.

        Raises:
            NotRegistered: the launcher must register first.
        """
        ...

    def answer(self, worker_id: str, received: int) -> HeartbeatAnswer:
        """Return the launcher's pending commands. The server uses this to answer a long-polling heartbeat.

        Args:
            received: the sequence number of the last command that the launcher received.

        Raises:
            NotRegistered: the launcher must register first.
        """
        ...

    def append_log(self, worker_id: str, launcher_id: str, stream: str, offset: int, content: bytes) -> int:
        """Store a chunk of a worker's output, and return the offset at which the next chunk should begin.

        Bytes that are already stored are ignored. An ``offset`` past the end leaves a gap in the stored log.

        Raises:
            NotRegistered: the launcher must register first.
            UsageError: there is no such stream.
        """
        ...

    def on_command(self, callback: Callable[[str], None]) -> None:
        """Call ``callback(worker_id)`` for each new command. It may run on any thread and must not block."""
        ...

    def forget(self, worker_id: str) -> None:
        """Remove a worker whose machine is permanently gone.

        Any tasks (units of work) that this worker owned go to the next worker that starts.

        Raises:
            UsageError: there is no remote worker with this ID.
            Conflict: its launcher is still connected.
        """
        ...

    def remote_workers(self) -> list[RemoteWorkerView]:
        """Return all known launchers, sorted by worker ID."""
        ...
