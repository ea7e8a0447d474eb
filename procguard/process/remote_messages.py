"""What a launcher and the guard say to each other; JSON over HTTP.

A launcher registers once, and again whenever the guard does not know it (``epoch`` is another one). Then it
has two kinds of heartbeats under way, each on a connection of its own: one that waits at the guard until a
command is there (``wait_s``), and one that is sent at once when something has happened to the worker.

Nothing is lost and nothing is done twice, whichever side dies or repeats itself: events are numbered by the
launcher, commands by the guard within its epoch, and a byte of a log by its offset. Each side repeats what
the other has not confirmed, and drops what it knows. A newer version may send more fields; they are ignored.

All times are Unix seconds of the machine that says them; nobody compares those of two machines.
"""

from __future__ import annotations

from enum import Enum
from typing import Annotated, Any

from pydantic import BaseModel, ConfigDict, Field

from procguard.process.exits import ExitKind, StopReason, WorkerState
from procguard.process.health.events import HealthStatus

TEXT_CHARS_MAX = 10_000
REPORT_BYTES_MAX = 1 << 20
"""Of one failure report, as JSON."""
EVENTS_COUNT_MAX = 100
"""In one heartbeat."""
RESULTS_COUNT_MAX = 1_000
LOG_PART_BYTES_MAX = 1 << 20
"""Of a log, in one request."""
WAIT_S_MAX = 60.0
REMOTE_VARIABLES = {
    *("PROCGUARD_GUARD", "PROCGUARD_WORKER_ID", "PROCGUARD_TASKS"),
    *("PROCGUARD_LIGHTHOUSE", "PROCGUARD_JOB_ID", "REPLICA_ID"),
}
"""What ProcGuard's adapters and the recovery tell a worker. A launcher takes no others: with ``PATH`` or
``LD_PRELOAD``, whoever answers at its manager's URL would choose what runs as the launcher's user."""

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
    """Starts after the first one."""
    next_start_in_s: Time | None = None
    stays_down: bool = False
    """It does not start by itself, not even while the guard is silent: finished, or stopped for good."""
    last_exit: ExitReport | None = None
    adopted: bool = False
    rss_bytes: Number | None = None
    cpu_percent: Time | None = None
    """Of one CPU."""
    number: Number = 0
    """Grows with each report: of two heartbeats under way at once the older may arrive last. 0: not said."""


class EventKind(str, Enum):
    """The type of a worker event."""

    STARTED = "started"
    ENDED = "ended"
    FAILED = "failed"
    """It has ended by its own fault, or hangs; follows ``ended`` where there was an end."""
    UNKILLABLE = "unkillable"


class RemoteEvent(_Message):
    """A worker process event."""

    seq: Annotated[int, Field(gt=0, lt=1 << 62)]
    """Grows by one with each event of this launcher, also over its own restart."""
    kind: EventKind
    at: Time
    pid: Annotated[int, Field(gt=0)] | None = None
    adopted: bool = False
    exit: ExitReport | None = None
    """With ``ended``."""
    text: Text = ""
    """With ``failed``: why."""
    hung: bool = False
    """With ``failed``: the process still lives."""
    report: dict[str, Any] | None = None
    """With ``failed``: the failure report (``health.reports``), with the end of stderr, and stacks."""


class CommandVerb(str, Enum):
    """The type of a launcher command."""

    START = "start"
    """Have the worker run; nothing happens when it does."""
    STOP = "stop"
    SIGNAL = "signal"


class RemoteCommand(_Message):
    """A launcher command. Commands are executed once each, in numerical order."""

    number: Annotated[int, Field(gt=0, lt=1 << 62)]
    verb: CommandVerb
    delay_s: Time = 0.0
    """With ``start``."""
    environment: dict[str, str] = {}
    """With ``start``: those in ``REMOTE_VARIABLES`` win over the launcher's own; others are left out."""
    tasks: tuple[dict[str, Any], ...] = ()
    """With ``start``: ``{"task_id", "payload"}`` of each task, for the file ``PROCGUARD_TASKS_FILE``."""
    reason: StopReason = StopReason.OPERATOR
    """With ``stop``; ``because`` tells people more."""
    because: Text = ""
    force: bool = False
    """With ``stop``: SIGKILL at once."""
    signal: Annotated[int, Field(gt=0, le=64)] | None = None
    """With ``signal``."""


class CommandResult(_Message):
    """Whether a command succeeded, with the reason in ``error`` if it did not."""

    number: Number
    ok: bool
    error: Text = ""


class Registration(_Message):
    """A request to register a launcher and its worker."""

    worker_id: WorkerId
    launcher_id: LauncherId
    """Random, kept over the launcher's own restart: two with one worker id are told apart by it."""
    host: Annotated[str, Field(max_length=255)]
    pid: Annotated[int, Field(gt=0)]
    """Of the launcher."""
    command: Annotated[tuple[Text, ...], Field(min_length=1, max_length=10_000)]
    settings: dict[str, Any] = {}
    """Further keys of the YAML's ``workers`` that matter for its recovery, such as ``max_restarts``,
    ``restart_delay``, ``restart``, ``stop_timeout``."""
    worker: WorkerReport
    next_event: Annotated[int, Field(gt=0)] = 1
    """The number of the first event that it will send."""


class Registered(_Message):
    """The response to a successful registration."""

    epoch: Number
    """Of this start of the guard; command numbers count within it."""
    heartbeat_interval_s: float
    """At most so long without a word."""
    heartbeat_timeout_s: float
    """After so long a silence each side goes on without the other."""
    recovers: bool
    """The guard restarts the worker when it fails, as long as it is in touch; False: the launcher does."""
    log_ends: dict[str, int]
    """By stream (``stdout``, ``stderr``): the offset of the first byte that the guard does not have."""


class Heartbeat(_Message):
    """A launcher heartbeat, with all events and results that the guard has not acknowledged."""

    launcher_id: LauncherId
    epoch: Number
    received: Number = 0
    """The greatest command number that has arrived."""
    worker: WorkerReport
    events: Annotated[tuple[RemoteEvent, ...], Field(max_length=EVENTS_COUNT_MAX)] = ()
    results: Annotated[tuple[CommandResult, ...], Field(max_length=RESULTS_COUNT_MAX)] = ()
    wait_s: Annotated[float, Field(ge=0.0, le=WAIT_S_MAX)] = 0.0
    """How long the answer may wait for a command."""


class HeartbeatAnswer(_Message):
    """Acknowledgments and commands for a launcher."""

    epoch: Number
    event_seq: Number
    """Events up to this one have arrived."""
    commands: tuple[RemoteCommand, ...] = ()
    """All those after ``received``."""


class LogEnd(_Message):
    """The offset of the first byte of a log that the guard does not have."""

    end: Number
