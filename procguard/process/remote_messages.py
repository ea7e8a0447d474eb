"""The JSON-over-HTTP messages between a launcher (``procguard-worker``) and the guard.

The guard is the process supervisor. A launcher runs one worker for the guard, usually on another machine.

A launcher registers at startup, and registers again after the guard restarts (which changes the ``epoch``).
It then sends two kinds of heartbeats on separate connections: a long poll for commands (``wait_s``), and an
immediate heartbeat for each worker event.

Delivery is exactly once, even if either side crashes or retries. The launcher numbers events, the guard
numbers commands within its epoch, and log bytes have offsets. Each side resends what is unacknowledged and
drops duplicates. Unknown fields from newer versions are ignored.

Timestamps are Unix seconds on the sender's clock and are never compared across machines.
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
"""The event limit per heartbeat."""
RESULTS_COUNT_MAX = 1_000
LOG_PART_BYTES_MAX = 1 << 20
"""The limit on log bytes per request."""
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
    """How often the worker was restarted."""
    next_start_in_s: Time | None = None
    stays_down: bool = False
    """The worker finished or was stopped. The launcher will not restart it, even if the guard is down."""
    last_exit: ExitReport | None = None
    adopted: bool = False
    rss_bytes: Number | None = None
    cpu_percent: Time | None = None
    """Percent of one CPU."""
    number: Number = 0
    """A sequence number, because concurrent heartbeats can arrive out of order. 0 means not set."""


class EventKind(str, Enum):
    """The type of a worker event."""

    STARTED = "started"
    ENDED = "ended"
    FAILED = "failed"
    """The worker crashed or is hung. After a crash, this follows ``ended``."""
    UNKILLABLE = "unkillable"


class RemoteEvent(_Message):
    """A worker process event."""

    seq: Annotated[int, Field(gt=0, lt=1 << 62)]
    """Increases by one with each event of this launcher, also across launcher restarts."""
    kind: EventKind
    at: Time
    pid: Annotated[int, Field(gt=0)] | None = None
    adopted: bool = False
    exit: ExitReport | None = None
    """With ``ended``: how the process exited."""
    text: Text = ""
    """With ``failed``: the reason."""
    hung: bool = False
    """With ``failed``: the process is still running."""
    report: dict[str, Any] | None = None
    """With ``failed``: the failure report (``health.reports``), with the end of stderr, and stacks."""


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
    """With ``start``: the delay before the worker starts."""
    environment: dict[str, str] = {}
    """With ``start``: overrides the launcher's values. Names not in ``REMOTE_VARIABLES`` are ignored."""
    tasks: tuple[dict[str, Any], ...] = ()
    """With ``start``: ``{"task_id", "payload"}`` of each task, for the file ``PROCGUARD_TASKS_FILE``."""
    reason: StopReason = StopReason.OPERATOR
    """With ``stop``: why the worker is stopped. ``because`` adds human-readable detail."""
    because: Text = ""
    force: bool = False
    """With ``stop``: send SIGKILL immediately."""
    signal: Annotated[int, Field(gt=0, le=64)] | None = None
    """With ``signal``: the signal number."""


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
    """Identifies this start of the guard. Command numbers begin again with each epoch."""
    heartbeat_interval_s: float
    """The maximum time between heartbeats."""
    heartbeat_timeout_s: float
    """How long the guard or the launcher waits for a message before it considers the other unreachable."""
    recovers: bool
    """Whether the guard, instead of the launcher, restarts a failed worker while the two are connected."""
    log_ends: dict[str, int]
    """By stream (``stdout``, ``stderr``): the offset of the first byte that the guard does not have."""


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
    """All commands numbered above the heartbeat's ``received``."""


class LogEnd(_Message):
    """The offset of the first byte of a log that the guard does not have."""

    end: Number
