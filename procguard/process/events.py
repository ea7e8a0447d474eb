"""Worker status and the events that a ``ProcessManager`` publishes.

These are immutable values, created on the event loop's thread and safe to share between threads.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, fields
from typing import Any

from procguard.process.exits import Exit, WorkerState


@dataclass(frozen=True, slots=True)
class WorkerStatus:
    """A snapshot of a worker's status. Fields can be read by attribute or by key.

    Attributes:
        pid: None if no process is running.
        started_at: Start time, in Unix seconds.
        restarts: Number of starts after the first.
        adopted: Whether the process was started by a previous supervisor.
        next_start_at: When the worker is scheduled to start, in Unix seconds.
        outdated: Whether the worker's configuration has changed since the process started.
        host: Empty for a local worker.
    """

    worker_id: str
    state: WorkerState
    pid: int | None = None
    started_at: float | None = None
    restarts: int = 0
    last_exit: Exit | None = None
    log_file: str | None = None
    adopted: bool = False
    next_start_at: float | None = None
    error_file: str | None = None
    outdated: bool = False
    host: str = ""

    def __getitem__(self, key: str) -> Any:
        if key not in self.keys():
            raise KeyError(key)
        return getattr(self, key)

    def get(self, key: str, default: Any = None) -> Any:
        """Return the field named ``key``, or ``default`` if there is none."""
        return self[key] if key in self.keys() else default

    def keys(self) -> tuple[str, ...]:
        """Return the field names, so that ``dict(status)`` works."""
        return tuple(field.name for field in fields(self))

    def __iter__(self) -> Iterator[str]:
        return iter(self.keys())


@dataclass(frozen=True, slots=True)
class WorkerStarted:
    """A worker's process was started, or adopted from a previous supervisor. ``at`` is in Unix seconds."""

    worker_id: str
    pid: int
    at: float
    adopted: bool = False


@dataclass(frozen=True, slots=True)
class WorkerEnded:
    """A worker's process exited, or a scheduled start failed. ``at`` is in Unix seconds.

    This event is published immediately, even if descendants of the process are still running. The worker's
    next start waits for those descendants to exit.
    """

    worker_id: str
    exit: Exit
    at: float


@dataclass(frozen=True, slots=True)
class WorkerUnkillable:
    """A worker's process survived SIGKILL, so the manager stopped waiting.

    ``WorkerEnded`` may still follow.
    """

    worker_id: str
    pid: int | None
    at: float


WorkerEvent = WorkerStarted | WorkerEnded | WorkerUnkillable
