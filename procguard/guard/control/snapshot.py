"""A guard's status snapshot: the guard process, each worker, and the recovery in progress.

``procguard status --json`` prints it with these field names. Scripts parse that output, so fields may be
added but never renamed or removed. All times are Unix seconds.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum

from procguard.process.exits import ExitKind, WorkerState
from procguard.process.health.events import HealthStatus


class GuardState(str, Enum):
    """The guard's current state."""

    RUNNING = "running"
    RECOVERING = "recovering"
    STOPPING = "stopping"
    GAVE_UP = "gave_up"
    """Recovery has failed, so the guard no longer restarts workers automatically."""


class StepState(str, Enum):
    """The progress of a recovery step."""

    DONE = "done"
    DOING = "doing"
    TO_DO = "to_do"


@dataclass(frozen=True, slots=True)
class GuardStatus:
    """The status of the guard process. ``reason`` and ``exit_code`` describe why and how it exits."""

    pid: int
    started_at: float
    config: str
    state: GuardState
    reason: str = ""
    exit_code: int = 0
    host: str = ""
    warnings: tuple[str, ...] = ()
    """Conditions that need an operator although the guard keeps running, such as a full disk."""


@dataclass(frozen=True, slots=True)
class LastExit:
    """How a worker's last process exited. ``at`` is None if the time is unknown."""

    kind: ExitKind
    text: str
    at: float | None


@dataclass(frozen=True, slots=True)
class WorkerSnapshot:
    """One worker's status.

    ``restarts`` is the number of restarts within ``restart_window_s``, counted at the worker's last failure.
    ``max_restarts`` is the limit for that number.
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
    """The IDs of the tasks that are assigned to this worker."""
    rss_bytes: int | None
    cpu_percent: float | None
    """Percentage of one CPU."""
    adopted: bool
    """Whether the process was found running after a restart of its supervisor, instead of being started."""
    host: str = ""
    """The worker's host. Empty for a local worker."""
    recovering: bool = False
    """Whether the worker is waiting to be started, or for a recovery to decide whether to restart it."""


@dataclass(frozen=True, slots=True)
class StepSnapshot:
    """One recovery step, with a human-readable name."""

    step: str
    state: StepState


@dataclass(frozen=True, slots=True)
class RecoverySnapshot:
    """The recovery in progress. ``text`` explains why its last attempt failed."""

    failed: tuple[str, ...]
    """The IDs of the failed workers."""
    attempt: int
    max_attempts: int
    started_at: float
    steps: tuple[StepSnapshot, ...]
    text: str


@dataclass(frozen=True, slots=True)
class GuardSnapshot:
    """The complete state that a guard reports."""

    guard: GuardStatus
    workers: tuple[WorkerSnapshot, ...]
    recovery: RecoverySnapshot | None
