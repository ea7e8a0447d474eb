"""The JSON-over-HTTP messages between the guard (the process supervisor) and its launchers.

A *launcher* (``procguard-worker``) runs one worker for the guard, usually on another machine. It registers at
startup and after each guard restart. It then long-polls the guard with heartbeats to receive commands. When a
worker event occurs, it immediately sends an extra heartbeat on a second connection.

Events and commands have sequence numbers, and log data has byte offsets. Each side resends unacknowledged
data and drops duplicates. After its own crash, a launcher repeats an unfinished start or stop, but fails an
unfinished signal command, which may have run.

Unknown fields are ignored. Timestamps are Unix seconds and are never compared across machines.
"""

from __future__ import annotations

from enum import Enum
from typing import Annotated, Any

from pydantic import BaseModel, ConfigDict, Field

from procguard.process.exits import ExitKind, StopReason, WorkerState
from procguard.process.health.events import HealthStatus

TEXT_CHARS_MAX = 10_000
REPORT_BYTES_MAX = 1 << 20
"""The size limit of one failure report, as JSON."""
EVENTS_COUNT_MAX = 100
RESULTS_COUNT_MAX = 1_000
LOG_PART_BYTES_MAX = 1 << 20
WAIT_S_MAX = 60.0
REMOTE_VARIABLES = {
    *("PROCGUARD_GUARD", "PROCGUARD_WORKER_ID", "PROCGUARD_TASKS"),
    *("PROCGUARD_LIGHTHOUSE", "PROCGUARD_JOB_ID", "REPLICA_ID"),
}
"""The only environment variables that a launcher accepts from the guard.

If a launcher accepted ``PATH`` or ``LD_PRELOAD``, any server at the guard's URL could run code as the
launcher's user.
"""

Text = Annotated[str, Field(max_length=TEXT_CHARS_MAX)]
Number = Annotated[int, Field(ge=0, lt=1 << 62)]
Time = Annotated[float, Field(ge=0.0, allow_inf_nan=False)]
WorkerId = Annotated[str, Field(pattern=r"^[A-Za-z0-9_][A-Za-z0-9_.:-]{0,127}$")]
LauncherId = Annotated[str, Field(pattern=r"^[0-9a-f]{32}$")]


class _Message(BaseModel):
    model_config = ConfigDict(extra="ignore", frozen=True)


class ExitReport(_Message):
    """How a worker process exited."""

    kind: ExitKind
    code: int | None = None
    signal: Text | None = None
    core_dumped: bool = False
    text: Text = ""


class WorkerReport(_Message):
    """A worker's current status, as reported by its launcher."""

    state: WorkerState
    health: HealthStatus = HealthStatus.UNKNOWN
    reasons: Annotated[tuple[Text, ...], Field(max_length=20)] = ()
    pid: Annotated[int, Field(gt=0)] | None = None
    started_at: Time | None = None
    restarts: Number = 0
    next_start_in_s: Time | None = None
    stays_down: bool = False
    """Whether the worker finished or was stopped on purpose, so that the launcher will not restart it."""
    last_exit: ExitReport | None = None
    adopted: bool = False
    rss_bytes: Number | None = None
    cpu_percent: Time | None = None
    """Percent of one CPU."""
    number: Number = 0
    """This report's sequence number, or 0 if unset. Concurrent heartbeats can arrive out of order."""


class EventKind(str, Enum):
    """The type of a worker event."""

    STARTED = "started"
    ENDED = "ended"
    FAILED = "failed"
    """The worker crashed or hung. A crash produces an ``ENDED`` event and then a ``FAILED`` event."""
    UNKILLABLE = "unkillable"


class RemoteEvent(_Message):
    """A worker process event."""

    seq: Annotated[int, Field(gt=0, lt=1 << 62)]
    """The event's sequence number. Numbering continues across launcher restarts."""
    kind: EventKind
    at: Time
    pid: Annotated[int, Field(gt=0)] | None = None
    adopted: bool = False
    exit: ExitReport | None = None
    """``ENDED`` events only: how the process exited."""
    text: Text = ""
    """``FAILED`` events only: the human-readable cause."""
    hung: bool = False
    """``FAILED`` events only: whether the process is still running."""
    report: dict[str, Any] | None = None
    """``FAILED`` events only: diagnostics, such as the tail of stderr and stack traces."""


class CommandVerb(str, Enum):
    """The type of a launcher command."""

    START = "start"
    """Start the worker, unless it is already running."""
    STOP = "stop"
    SIGNAL = "signal"


class RemoteCommand(_Message):
    """A launcher command. Commands are executed once each, in numerical order."""

    number: Annotated[int, Field(gt=0, lt=1 << 62)]
    verb: CommandVerb
    delay_s: Time = 0.0
    """``START`` only: the delay before the worker starts."""
    environment: dict[str, str] = {}
    """``START`` only: environment variables for the worker. Only ``REMOTE_VARIABLES`` are accepted."""
    tasks: tuple[dict[str, Any], ...] = ()
    """``START`` only: the work items assigned to the worker, each with a ``task_id`` and a ``payload``."""
    reason: StopReason = StopReason.OPERATOR
    """``STOP`` only: a code for why the worker is stopped."""
    because: Text = ""
    """``STOP`` only: a human-readable explanation to accompany the ``reason`` code."""
    force: bool = False
    """``STOP`` only: send SIGKILL immediately."""
    signal: Annotated[int, Field(gt=0, le=64)] | None = None
    """``SIGNAL`` only: the signal number."""


class CommandResult(_Message):
    """Whether a command succeeded, with the reason in ``error`` if it did not."""

    number: Number
    ok: bool
    error: Text = ""


class Registration(_Message):
    """A request to register a launcher and its worker."""

    worker_id: WorkerId
    launcher_id: LauncherId
    """A random ID that survives launcher restarts and distinguishes launchers with the same worker ID."""
    host: Annotated[str, Field(max_length=255)]
    pid: Annotated[int, Field(gt=0)]
    """The launcher's PID."""
    command: Annotated[tuple[Text, ...], Field(min_length=1, max_length=10_000)]
    settings: dict[str, Any] = {}
    """Worker settings that affect recovery, such as ``max_restarts``, ``restart`` and ``stop_timeout``."""
    worker: WorkerReport
    next_event: Annotated[int, Field(gt=0)] = 1
    """The sequence number of the first event that the launcher will send."""


class Registered(_Message):
    """The response to a successful registration."""

    epoch: Number
    """An ID that changes whenever the guard restarts. Command numbering restarts with it."""
    heartbeat_interval_s: float
    """The maximum time between heartbeats."""
    heartbeat_timeout_s: float
    """How long the guard or the launcher waits for a message before it considers the other unreachable."""
    recovers: bool
    """Whether the guard restarts failed workers. If so, the launcher leaves restarts to a reachable guard."""
    log_ends: dict[str, int]
    """The byte offsets at which the launcher should resume uploading ``stdout`` and ``stderr``."""


class Heartbeat(_Message):
    """A launcher heartbeat, with all events and results that the guard has not acknowledged."""

    launcher_id: LauncherId
    epoch: Number
    received: Number = 0
    """The highest command number received."""
    worker: WorkerReport
    events: Annotated[tuple[RemoteEvent, ...], Field(max_length=EVENTS_COUNT_MAX)] = ()
    results: Annotated[tuple[CommandResult, ...], Field(max_length=RESULTS_COUNT_MAX)] = ()
    wait_s: Annotated[float, Field(ge=0.0, le=WAIT_S_MAX)] = 0.0
    """How long the guard may hold the response while waiting for a command."""


class HeartbeatAnswer(_Message):
    """Acknowledgments and commands for a launcher."""

    epoch: Number
    event_seq: Number
    """Acknowledges all events up to this sequence number."""
    commands: tuple[RemoteCommand, ...] = ()
    """The commands that the launcher has not yet acknowledged in ``Heartbeat.received``."""


class LogEnd(_Message):
    """The response to a log upload. ``end`` is the offset of the next byte that the guard expects."""

    end: Number
