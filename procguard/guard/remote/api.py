"""The interface that the HTTP server calls for launchers (``procguard-worker``). See ``Launchers``.

A launcher runs one worker on another machine, on behalf of the *guard* (ProcGuard's supervisor process).

All methods are thread-safe, and none waits for a launcher, a worker or the network. Use ``on_command`` to be
notified of new commands.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple, Protocol

from procguard.process.remote_messages import Heartbeat, HeartbeatAnswer, Registered, Registration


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
    """The guard's API for the launchers of remote workers."""

    def register(self, registration: Registration) -> Registered:
        """Register a new or reconnecting launcher.

        Raises:
            Conflict: a connected launcher or a local worker already uses this worker ID.
            UsageError: the worker's settings are invalid.
        """
        ...

    def heartbeat(self, worker_id: str, heartbeat: Heartbeat) -> HeartbeatAnswer:
        """Process a launcher's report, and return the commands that it has not received yet.

        Raises:
            NotRegistered: the launcher must register, or register again.
        """
        ...

    def answer(self, worker_id: str, received: int) -> HeartbeatAnswer:
        """Return the commands whose number is greater than ``received``, for a long-polling heartbeat.

        Raises ``NotRegistered`` if the launcher must register.
        """
        ...

    def append_log(self, worker_id: str, launcher_id: str, stream: str, offset: int, content: bytes) -> int:
        """Store part of a worker's output, and return the next offset that the guard expects.

        Duplicate bytes are dropped. If ``offset`` is beyond the end of the guard's copy, the copy has a gap.

        Raises:
            NotRegistered: the launcher must register, or register again.
            UsageError: there is no such stream.
        """
        ...

    def on_command(self, callback: Callable[[str], None]) -> None:
        """Register a callback for new commands. It gets the worker ID on any thread and must not block."""
        ...

    def forget(self, worker_id: str) -> None:
        """Remove a worker whose machine will not return.

        The tasks that were assigned to this worker go to the next worker that starts.

        Raises:
            UsageError: there is no remote worker with this ID.
            Conflict: its launcher is still connected.
        """
        ...

    def remote_workers(self) -> list[RemoteWorkerView]:
        """Return all known launchers, sorted by worker ID."""
        ...
