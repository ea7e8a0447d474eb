"""The agent's specification and result types, named as in torch's elastic agent. This module does no I/O."""

from __future__ import annotations

import signal
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum
from typing import TYPE_CHECKING, Any, Literal

from procguard.errors import UsageError

if TYPE_CHECKING:
    from procguard.client.rendezvous.rounds import Rendezvous

DEFAULT_ROLE = "default"
LOCAL_RANK_MACRO = "${local_rank}"
"""A placeholder in ``WorkerSpec.args`` that is replaced with each worker's local rank."""

Entrypoint = Callable[..., Any] | str
OnAgentDeath = Literal["keep", "kill"]


class WorkerState(str, Enum):
    """The state of a worker group as a whole."""

    UNKNOWN = "UNKNOWN"
    """The agent cannot determine the state."""
    INIT = "INIT"
    HEALTHY = "HEALTHY"
    UNHEALTHY = "UNHEALTHY"
    """A worker is running but not making progress."""
    STOPPED = "STOPPED"
    """Stopped by the agent, usually for a restart."""
    SUCCEEDED = "SUCCEEDED"
    FAILED = "FAILED"

    @staticmethod
    def is_running(state: WorkerState) -> bool:
        """Return whether the workers are running, healthy or not."""
        return state in (WorkerState.HEALTHY, WorkerState.UNHEALTHY)


@dataclass
class WorkerSpec:
    """Describes the workers of one node.

    ``entrypoint`` is a function or a command, and receives ``args``. Without an ``rdzv_handler``, the job
    has a single node. ``monitor_interval`` has no effect, because exits are detected immediately.
    ``rdzv_handler`` may be one of torch's ``RendezvousHandler`` objects.
    """

    role: str
    local_world_size: int
    rdzv_handler: Rendezvous | None = None
    fn: Callable[..., Any] | None = None
    """An alias of ``entrypoint``."""
    entrypoint: Entrypoint | None = None
    args: tuple[Any, ...] = ()
    max_restarts: int = 3
    monitor_interval: float = 0.1
    master_port: int | None = None
    master_addr: str | None = None
    local_addr: str | None = None
    event_log_handler: str = "null"
    duplicate_stdout_filters: list[str] | None = None
    duplicate_stderr_filters: list[str] | None = None
    virtual_local_rank: bool = False
    numa_options: Any = None
    """torch's ``NumaOptions``, to bind each worker to the CPUs closest to its GPU."""

    def __post_init__(self) -> None:
        if self.local_world_size < 1:
            raise UsageError(f"local_world_size must be at least 1, got {self.local_world_size}")
        if self.max_restarts < 0:
            raise UsageError(f"max_restarts must be at least 0, got {self.max_restarts}")
        self.entrypoint = self.entrypoint or self.fn
        if not self.entrypoint:
            raise UsageError("entrypoint is required. Pass a function or a command such as 'python'.")

    def get_entrypoint_name(self) -> str:
        """Return the display name of the function, program, or Python script."""
        if isinstance(self.entrypoint, str):
            words = [str(word) for word in self.args if not str(word).startswith("-")]
            name = words[0] if words and "python" in self.entrypoint else self.entrypoint
            return name.rpartition("/")[2]
        return str(getattr(self.entrypoint, "__qualname__", self.entrypoint))


@dataclass
class Worker:
    """A worker and its ranks. ``id`` is its PID, or None before it starts."""

    local_rank: int
    global_rank: int = -1
    role_rank: int = -1
    world_size: int = -1
    role_world_size: int = -1
    id: int | None = None


class WorkerGroup:
    """The workers of one node, with their shared state and rendezvous result."""

    def __init__(self, spec: WorkerSpec) -> None:
        self.spec = spec
        self.workers = [Worker(local_rank) for local_rank in range(spec.local_world_size)]
        self.group_rank: int | None = None
        self.group_world_size: int | None = None
        self.master_addr: str | None = None
        self.master_port: int | None = None
        self.state = WorkerState.INIT


@dataclass(frozen=True)
class ProcessFailure:
    """Describes a failed worker.

    Attributes:
        exitcode: The exit code, or the negated signal number.
        message: The error message that the worker recorded, if any.
        timestamp: Unix time at which the worker recorded its error or exited.
        text: A readable description of the exit.
        stderr_file: Path of the worker's redirected stderr, if it is not empty.
        ended_by_agent: Whether the agent terminated the worker after a hang or a recorded error.
        error_file_data: The parsed contents of ``error_file``.
        is_secondary: Whether another rank was identified as the root cause.
    """

    local_rank: int
    pid: int
    exitcode: int
    error_file: str
    message: str
    timestamp: float
    rank: int = -1
    text: str = ""
    traceback: str = ""
    stderr_file: str = ""
    hostname: str = ""
    ended_by_agent: bool = False
    error_file_data: dict[str, Any] = field(default_factory=dict)
    is_secondary: bool = False

    def signal_name(self) -> str:
        """Return the name of the signal that terminated the worker, or ``<N/A>``."""
        try:
            return signal.Signals(-self.exitcode).name
        except ValueError:
            return "<N/A>"


@dataclass(frozen=True)
class Diagnosis:
    """The root cause of a hang or failure, across all nodes.

    Attributes:
        summary: One line. Empty if there is nothing to report.
        culprits: The blamed global ranks. Empty if the evidence is insufficient.
        details: The culprit's traceback, or the stacks of all ranks.
        is_failure: True if the culprit raised an exception or exited. False for a hang or for mismatched
            collectives.
        hosts: The culprits' hosts. Empty unless every rank has reported, because a lost node cannot.
    """

    summary: str = ""
    culprits: tuple[int, ...] = ()
    details: str = ""
    is_failure: bool = False
    hosts: tuple[str, ...] = field(default=(), compare=False)


@dataclass
class RunResult:
    """The return values and failures of this node's workers, keyed by global rank."""

    state: WorkerState
    return_values: dict[int, Any] = field(default_factory=dict)
    failures: dict[int, ProcessFailure] = field(default_factory=dict)

    def is_failed(self) -> bool:
        """Return whether the run failed."""
        return self.state is WorkerState.FAILED
