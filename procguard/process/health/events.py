"""Health statuses of a worker, and the events and effects of the rules of health."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum
from typing import TypeAlias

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
    """Why a worker is failed."""

    DIED = "died"
    DEFUNCT = "defunct"
    NO_HEARTBEAT = "no_heartbeat"
    WATCHDOG_TRIGGERED = "watchdog_triggered"
    URL_FAILS = "url_fails"
    IDLE = "idle"
    NOT_READY = "not_ready"
    NOT_STOPPING = "not_stopping"


@dataclass(frozen=True, slots=True)
class UrlCheckRule:
    """A health URL is requested every ``interval_s``, and has ``timeout_s`` to answer."""

    interval_s: float = 5.0
    timeout_s: float = 2.0
    failures_max: int = 3
    """So many in a row are a failure of the worker."""


@dataclass(frozen=True, slots=True)
class Rules:
    """What is asked of one worker."""

    heartbeat_timeout_s: float = 10.0
    start_period_s: float = 30.0
    stop_timeout_s: float = 10.0
    ready_expected: bool = False
    idle_fails: bool = True
    cpu_threshold_percent: float = 1.0
    """Of one CPU."""
    memory_threshold_bytes: float = 0.0
    """Resident."""
    sample_interval_s: float = 1.0
    url: UrlCheckRule | None = None


# --- what can happen ---


@dataclass(frozen=True, slots=True)
class Started:
    """A process of the worker runs; ``pid`` None for one that is not on this machine."""

    pid: int | None = None
    adopted: bool = False
    """It was started by an earlier guard, which has heard what a worker says at its start."""


@dataclass(frozen=True, slots=True)
class Ended:
    """The process has ended. ``failed``: by its own fault; ``defunct``: nobody has reaped it yet;
    ``never_started``: there was none, as a start failed."""

    failed: bool
    text: str
    defunct: bool = False
    never_started: bool = False


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """A heartbeat, or ``WATCHDOG=1``."""


@dataclass(frozen=True, slots=True)
class Reported:
    """A progress report. It feeds the heartbeat timeout, but only a heartbeat starts that."""

    pid: int
    report: Report


@dataclass(frozen=True, slots=True)
class Ready:
    """``READY=1``."""


@dataclass(frozen=True, slots=True)
class Notified:
    """Anything else on ``NOTIFY_SOCKET`` (``STATUS=...``): a sign of life, not a heartbeat."""


@dataclass(frozen=True, slots=True)
class Stopping:
    """``STOPPING=1``: it is shutting down."""


@dataclass(frozen=True, slots=True)
class WatchdogTriggered:
    """``WATCHDOG=trigger``."""


@dataclass(frozen=True, slots=True)
class HeartbeatTimeoutSet:
    """``WATCHDOG_USEC=...``: from now on another heartbeat timeout."""

    timeout_s: float


@dataclass(frozen=True, slots=True)
class TimeoutExtended:
    """``EXTEND_TIMEOUT_USEC=...``: no deadline of this worker ends before ``now + extra_s``."""

    extra_s: float


@dataclass(frozen=True, slots=True)
class Usage:
    """What a process, or a tree of processes, has used so far; ``output`` changes with what it writes."""

    cpu_s: float
    memory_bytes: int
    output: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class Sampled:
    """The answer to ``Sample``; ``usage`` None where it cannot be seen."""

    usage: Usage | None
    whole_tree: bool = False


@dataclass(frozen=True, slots=True)
class UrlCheckStarted:
    """The request of this number is sent, after it has waited for its turn."""

    number: int


@dataclass(frozen=True, slots=True)
class UrlCheckDone:
    """It is answered, or failed; ``text`` says how."""

    number: int
    ok: bool
    text: str


@dataclass(frozen=True, slots=True)
class Tick:
    """Time has passed."""


@dataclass(frozen=True, slots=True)
class MonitorStalled:
    """The monitor itself was held up, and knows nothing of the time between."""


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


# --- what should be done ---


@dataclass(frozen=True, slots=True)
class Sample:
    """Measure the worker's root process, or all of its tree, and tell by ``Sampled``."""

    whole_tree: bool = False


@dataclass(frozen=True, slots=True)
class CheckUrl:
    """Request the health URL, and tell by ``UrlCheckStarted`` and ``UrlCheckDone`` with this number."""

    number: int


@dataclass(frozen=True, slots=True)
class Failed:
    """The worker is failed, for this reason; ``text`` is for people."""

    status: HealthStatus
    cause: Cause
    text: str

    @property
    def hung(self) -> bool:
        """It lives: its stacks may say where it hangs."""
        return self.status in (HealthStatus.UNRESPONSIVE, HealthStatus.UNHEALTHY)


@dataclass(frozen=True, slots=True)
class Recovered:
    """A failed worker is healthy again, by itself."""


Effect: TypeAlias = Sample | CheckUrl | Failed | Recovered
