"""The inputs (events) and outputs (effects) of the state machine that tracks a worker's health.

That machine is ``guard.monitoring.rules.WorkerHealth``. Strings such as ``READY=1`` are messages of systemd's
sd_notify protocol, which workers may send to the guard (ProcGuard's process supervisor).
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum
from typing import TYPE_CHECKING, TypeAlias

if TYPE_CHECKING:  # keep msgspec out of the CLI's imports
    from procguard.wire.progress_messages import Report


class HealthStatus(str, Enum):
    """The health of a worker, as determined by the monitor."""

    HEALTHY = "healthy"
    STARTING = "starting"
    UNHEALTHY = "unhealthy"
    """Its health checks are failing."""
    UNRESPONSIVE = "unresponsive"
    """Running, but idle or without heartbeats for too long."""
    DEAD = "dead"
    ZOMBIE = "zombie"
    """Exited but not yet reaped by its parent."""
    STOPPED = "stopped"
    """Exited successfully or was stopped on request."""
    UNKNOWN = "unknown"
    """Not observed yet."""


class Cause(str, Enum):
    """Why a worker was marked as failed."""

    DIED = "died"
    DEFUNCT = "defunct"
    """The process has exited, but its parent has not reaped it (a zombie)."""
    NO_HEARTBEAT = "no_heartbeat"
    WATCHDOG_TRIGGERED = "watchdog_triggered"
    """The worker reported its own failure by sending ``WATCHDOG=trigger``."""
    URL_FAILS = "url_fails"
    """Too many consecutive checks of the worker's health URL failed."""
    IDLE = "idle"
    """The worker showed no sign of activity, such as heartbeats, output or CPU usage, for too long."""
    NOT_READY = "not_ready"
    """The worker did not report that it was ready within ``start_period``."""
    NOT_STOPPING = "not_stopping"
    """The worker sent ``STOPPING=1``, but did not exit within the stop timeout."""


@dataclass(frozen=True, slots=True)
class UrlCheckRule:
    interval_s: float = 5.0
    timeout_s: float = 2.0
    failures_max: int = 3
    """The number of consecutive failed requests after which the worker is marked as failed."""


@dataclass(frozen=True, slots=True)
class Rules:
    """The health requirements of one worker."""

    heartbeat_timeout_s: float = 10.0
    start_period_s: float = 30.0
    stop_timeout_s: float = 10.0
    ready_expected: bool = False
    """Whether the worker must send ``READY=1`` when it has started."""
    idle_fails: bool = True
    """Whether an idle worker is marked as failed."""
    cpu_threshold_percent: float = 1.0
    """A worker counts as idle only while it uses less than this percentage of one CPU."""
    memory_threshold_bytes: float = 0.0
    """A worker counts as idle only while its resident memory is below this size."""
    sample_interval_s: float = 1.0
    url: UrlCheckRule | None = None


# --- events ---


@dataclass(frozen=True, slots=True)
class Started:
    """The worker's process started. ``pid`` is None for a remote worker."""

    pid: int | None = None
    adopted: bool = False
    """Whether the process was adopted from a previous guard. If so, it is assumed to be ready."""


@dataclass(frozen=True, slots=True)
class Ended:
    """The process exited.

    Attributes:
        failed: Whether the worker itself is at fault, as in a crash.
        defunct: Whether the process is a zombie that has not been reaped yet.
        never_started: Whether the process could not be spawned at all.
    """

    failed: bool
    text: str
    defunct: bool = False
    never_started: bool = False


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """The worker sent a heartbeat or ``WATCHDOG=1``."""


@dataclass(frozen=True, slots=True)
class Reported:
    """The worker reported progress.

    The heartbeat timeout starts with the first heartbeat. A progress report resets the timeout if it is
    running, but does not start it.
    """

    pid: int
    report: Report


@dataclass(frozen=True, slots=True)
class Ready:
    """``READY=1``: the worker has finished starting."""


@dataclass(frozen=True, slots=True)
class Notified:
    """Any other sd_notify message, such as ``STATUS=``. It shows activity, but is not a heartbeat."""


@dataclass(frozen=True, slots=True)
class Stopping:
    """``STOPPING=1``: the worker is shutting down."""


@dataclass(frozen=True, slots=True)
class WatchdogTriggered:
    """``WATCHDOG=trigger``: the worker reports that it has failed."""


@dataclass(frozen=True, slots=True)
class HeartbeatTimeoutSet:
    """``WATCHDOG_USEC=...``: changes the heartbeat timeout."""

    timeout_s: float


@dataclass(frozen=True, slots=True)
class TimeoutExtended:
    """``EXTEND_TIMEOUT_USEC=...``: extends the worker's deadlines to at least ``extra_s`` from now."""

    extra_s: float


@dataclass(frozen=True, slots=True)
class Usage:
    """The resource usage of a process or process tree.

    ``output`` is an opaque value that changes whenever stdout or stderr is written to.
    """

    cpu_s: float
    memory_bytes: int
    output: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class Sampled:
    """A measurement of the worker's resource usage. ``usage`` is None if it could not be read."""

    usage: Usage | None
    whole_tree: bool = False


@dataclass(frozen=True, slots=True)
class UrlCheckStarted:
    """The health URL request with ID ``number`` is being sent."""

    number: int


@dataclass(frozen=True, slots=True)
class UrlCheckDone:
    """A health URL request has finished. ``text`` describes the result."""

    number: int
    ok: bool
    text: str


@dataclass(frozen=True, slots=True)
class Tick:
    """Time has passed."""


@dataclass(frozen=True, slots=True)
class MonitorStalled:
    """The monitor itself stalled, and made no observations during that time."""


Event: TypeAlias = (
    Started
    | Ended
    | Heartbeat
    | Reported
    | Ready
    | Notified
    | Stopping
    | WatchdogTriggered
    | HeartbeatTimeoutSet
    | TimeoutExtended
    | Sampled
    | UrlCheckStarted
    | UrlCheckDone
    | Tick
    | MonitorStalled
)


# --- effects ---


@dataclass(frozen=True, slots=True)
class Sample:
    """Tells the monitor to measure the worker's resource usage and send back a ``Sampled`` event."""

    whole_tree: bool = False


@dataclass(frozen=True, slots=True)
class CheckUrl:
    """Tells the monitor to request the health URL and send back ``UrlCheckStarted`` and ``UrlCheckDone``."""

    number: int


@dataclass(frozen=True, slots=True)
class Failed:
    """The worker has failed. ``text`` is the human-readable reason."""

    status: HealthStatus
    cause: Cause
    text: str

    @property
    def hung(self) -> bool:
        """Whether the process is still running, so that its stacks may show where it is stuck."""
        return self.status in (HealthStatus.UNRESPONSIVE, HealthStatus.UNHEALTHY)


@dataclass(frozen=True, slots=True)
class Recovered:
    """A failed worker became healthy again without a restart."""


Effect: TypeAlias = Sample | CheckUrl | Failed | Recovered
