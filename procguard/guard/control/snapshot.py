"""The status that a guard (the process supervisor) reports about itself, its workers and any recovery.

``procguard status --json`` prints these field names. Scripts parse that output, so fields may be added but
never renamed or removed. All timestamps are Unix seconds.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum

from procguard.process.exits import ExitKind, WorkerState
from procguard.process.health.events import HealthStatus


class GuardState(str, Enum):
    RUNNING = "running"
    RECOVERING = "recovering"
    STOPPING = "stopping"
    GAVE_UP = "gave_up"
    """Recovery has failed, so the guard no longer restarts workers automatically."""


class StepState(str, Enum):
    DONE = "done"
    DOING = "doing"
    TO_DO = "to_do"


@dataclass(frozen=True, slots=True)
class GuardStatus:
    """The status of the guard process. ``reason`` and ``exit_code`` are set once it stops or gives up."""

    pid: int
    started_at: float
    config: str
    state: GuardState
    reason: str = ""
    exit_code: int = 0
    host: str = ""
    warnings: tuple[str, ...] = ()
    """Non-fatal problems that need an operator's attention, such as a full disk."""


@dataclass(frozen=True, slots=True)
class LastExit:
    """How a worker's last process exited. ``at`` is None if the time is unknown."""

    kind: ExitKind
    text: str
    at: float | None


@dataclass(frozen=True, slots=True)
class WorkerSnapshot:
    """One worker's status.

    ``reasons`` explains ``state`` and ``health`` in words. ``restarts`` counts the restarts in a sliding
    window of ``restart_window_s``, as of the worker's last failure. ``max_restarts`` is the limit per window.
    """

    worker_id: str
    state: WorkerState
    health: HealthStatus
    reasons: tuple[str, ...]
    pid: int | None
    started_at: float | None
    restarts: int
    max_restarts: int
    restart_window_s: float
    next_start_at: float | None
    last_exit: LastExit | None
    tasks: tuple[str, ...]
    rss_bytes: int | None
    cpu_percent: float | None
    """Percentage of one CPU."""
    adopted: bool
    """Whether the process was inherited from a previous run of its supervisor."""
    host: str = ""
    """Empty for a local worker."""
    recovering: bool = False
    """Whether the worker is scheduled to start, or a recovery in progress may still restart it."""


@dataclass(frozen=True, slots=True)
class StepSnapshot:
    """One step of a recovery. ``step`` is a display name, such as "stop" or "restart"."""

    step: str
    state: StepState


@dataclass(frozen=True, slots=True)
class RecoverySnapshot:
    """The recovery in progress. ``text`` is the error from the last failed attempt, if any."""

    failed: tuple[str, ...]
    """The IDs of the failed workers."""
    attempt: int
    max_attempts: int
    started_at: float
    steps: tuple[StepSnapshot, ...]
    text: str


@dataclass(frozen=True, slots=True)
class GuardSnapshot:
    guard: GuardStatus
    workers: tuple[WorkerSnapshot, ...]
    recovery: RecoverySnapshot | None
