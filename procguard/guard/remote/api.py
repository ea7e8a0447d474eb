"""What the HTTP server calls for launchers; ``RemoteWorkers`` does it.

No call waits for a launcher, a worker or a network; all may be made from several threads at once. To wait for
a command, ``on_command`` tells when one is there.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple, Protocol

from procguard.process.remote_messages import Heartbeat, HeartbeatAnswer, Registered, Registration


class RemoteWorkerView(NamedTuple):
    """A launcher and its worker, for people. Times in Unix seconds of the guard's machine."""

    worker_id: str
    host: str
    launcher_pid: int
    command: tuple[str, ...]
    connected: bool
    """It has been heard within the heartbeat timeout."""
    registered_at: float
    heard_at: float


class RemoteApi(Protocol):
    """Workers on other machines, for their launchers."""

    def register(self, registration: Registration) -> Registered:
        """A launcher begins, or comes back.

        Raises:
            Conflict: another launcher that lives has this worker id, or a worker of this machine has.
            UsageError: its settings cannot be.
        """
        ...

    def heartbeat(self, worker_id: str, heartbeat: Heartbeat) -> HeartbeatAnswer:
        """A launcher's report; the answer holds what it has not heard yet.

        Raises:
            NotRegistered: it has to register first, perhaps again.
        """
        ...

    def answer(self, worker_id: str, received: int) -> HeartbeatAnswer:
        """What a launcher that has heard the commands up to ``received`` is to know and to do; for a
        heartbeat that has waited. Raises ``NotRegistered``."""
        ...

    def append_log(self, worker_id: str, launcher_id: str, stream: str, offset: int, content: bytes) -> int:
        """Keep this part of a worker's output; returns the offset from which on the guard has nothing.

        What is known already is dropped. Where ``offset`` is beyond the end, the bytes between are lost.

        Raises:
            NotRegistered: as ``heartbeat``.
            UsageError: there is no such stream.
        """
        ...

    def on_command(self, callback: Callable[[str], None]) -> None:
        """Have ``callback`` called with the worker's id whenever a command for it is there; from any thread,
        and it must return at once."""
        ...

    def forget(self, worker_id: str) -> None:
        """Strike off a worker whose machine will not come back; its tasks wait for the next one that starts.

        Raises:
            UsageError: there is no such worker of another machine.
            Conflict: its launcher is in touch.
        """
        ...

    def remote_workers(self) -> list[RemoteWorkerView]:
        """All launchers that are known, by worker id."""
        ...
