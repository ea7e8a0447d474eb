"""What a launch was asked to do. Does no I/O.

The command line and the Python API each build one ``JobPlan``, so the agent does not depend on which it was.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import FrozenInstanceError, dataclass, field
from hashlib import sha256
from itertools import cycle, islice
from math import inf
from typing import Any, Literal, NamedTuple

from procguard.agent.spec import Entrypoint, OnAgentDeath
from procguard.env import Address
from procguard.errors import UsageError
from procguard.wire.messages import clipped
from procguard.wire.recovery_messages import RestartLimits

STOP_SIGNALS = ("SIGTERM", "SIGINT", "SIGHUP", "SIGQUIT")
MAX_RESTARTS = 3
UNLIMITED_RESTARTS = 1_000_000
"""Stands for no limit where torchrun's interfaces need a number."""
SHUTDOWN_TIMEOUT_S = 30.0
COMMAND_SHOWN_MAX = 200


@dataclass
class LaunchConfig:
    """Job settings for :class:`elastic_launch`. See ``procguard-run --help`` for their meaning.

    The fields up to ``shutdown_timeout`` match ``torch.distributed.launcher.api.LaunchConfig``.
    ``monitor_interval``, ``start_method`` and ``metrics_cfg`` are accepted but have no effect.
    ``logs_specs`` is a :class:`DefaultLogsSpecs`, or one of torch's ``LogsSpecs``.
    """

    min_nodes: int
    max_nodes: int
    nproc_per_node: int
    logs_specs: Any = None
    run_id: str = ""
    role: str = "default_role"
    rdzv_endpoint: str = ""
    rdzv_backend: str = "static"
    rdzv_configs: dict[str, Any] = field(default_factory=dict)
    rdzv_timeout: int = -1
    max_restarts: int = 3
    monitor_interval: float = 0.1
    start_method: str = "spawn"
    log_line_prefix_template: str | None = None
    local_addr: str | None = None
    event_log_handler: str = "null"
    signals_to_handle: str = ",".join(STOP_SIGNALS)
    duplicate_stdout_filters: list[str] | None = None
    duplicate_stderr_filters: list[str] | None = None
    virtual_local_rank: bool = False
    shutdown_timeout: float | None = None
    restart_timeout: float | None = None
    exit_barrier_timeout: float = inf
    forward_signals: str = ""
    on_agent_death: OnAgentDeath = "kill"
    progress_timeout: float | Literal["auto"] | None = None
    stalled_restarts: int = 3
    node_check: Sequence[str] = ()
    node_check_timeout: float = 30.0
    node_rank: int | None = None
    master_addr: str | None = None
    master_port: int | None = None
    metrics_cfg: dict[str, str] = field(default_factory=dict)
    numa_options: Any = None
    diagnosis: bool = True
    warm_restart: bool | Sequence[str] | None = False
    """None is the default of ``procguard-run``: on once a job without replicas has a snapshot."""
    checkpoint_dir: str | None = None
    auto_prepare: bool = False
    builtin_checks: bool = True


@dataclass(kw_only=True)
class JobPlan(LaunchConfig):
    """A ``LaunchConfig`` with its defaults resolved, and with what it cannot express. It is immutable."""

    entrypoint: Entrypoint = ""
    arguments: tuple[Any, ...] = ()
    checkpoint_dir: str = ""
    shutdown_timeout: float = SHUTDOWN_TIMEOUT_S
    stuck_timeout_s: float | None = None
    """How long a worker may stay in uninterruptible sleep (D state). If None, the environment decides."""
    resets_restarts: bool = False
    """Whether each committed step resets the count toward ``max_restarts``."""
    has_default_stalled_restarts: bool = False
    """Whether the recovery policy may exceed ``stalled_restarts``, because the user has not set it."""
    script: tuple[str, ...] = ()
    """The script and its arguments, as the user gave them. Empty in a launch from Python."""
    forwards_preemption: bool = False
    """Whether ``forward_signals`` is the scheduler's request to stop, which also stops an idle node."""

    replicas: int = 0
    """0 without ``--replicas``. The job is then one group, and the remaining fields are unused."""
    gpus: tuple[str, ...] = ()
    external_lighthouse: Address | None = None
    """If None, node 0 starts one at ``master_addr``. Without that, nodes meet in ``checkpoint_dir``."""
    given_launch_id: str = ""
    """``PROCGUARD_LAUNCH_ID``. It names one start of the job, while ``run_id`` (the job ID) names the job."""
    launch_id: str = ""
    """The given ID or a generated one. Like ``run_id``, it may be empty until the nodes have met."""
    is_rank_assigned: bool = False
    """Whether the lighthouse has chosen ``node_rank``, which a spare can then take over."""
    quorum_timeout_s: float = 600.0
    key_file: str = ""
    """The key for an embedded lighthouse, once this node has joined. Empty if the job has none."""

    def __setattr__(self, name: str, value: Any) -> None:
        if name in vars(self):  # a frozen dataclass cannot extend a mutable one
            raise FrozenInstanceError(f"cannot assign to field {name!r}")
        super().__setattr__(name, value)

    @property
    def total_restarts(self) -> int:
        """The limit on restarts over the whole run, which the rendezvous enforces for all nodes."""
        return UNLIMITED_RESTARTS if self.resets_restarts else self.max_restarts

    @property
    def restart_limits(self) -> RestartLimits:
        restarts = min(max(0, self.max_restarts), UNLIMITED_RESTARTS)
        return RestartLimits(
            total=None if self.resets_restarts else restarts,
            stepless=restarts if self.resets_restarts else None,
            stalled=min(self.stalled_restarts, UNLIMITED_RESTARTS) if self.stalled_restarts > 0 else None,
            is_stalled_explicit=not self.has_default_stalled_restarts,
        )

    @property
    def command(self) -> tuple[str, ...]:
        """The arguments that are text, which identify a job that has no ID."""
        return tuple(word for word in self.arguments if isinstance(word, str))

    @property
    def placements(self) -> list[GroupPlacement]:
        """This node's replica groups. They are provisional while ``node_rank`` is None."""
        return place_groups(
            self.replicas, self.max_nodes, self.node_rank or 0, self.gpus, self.nproc_per_node
        )

    @property
    def shares_gpus(self) -> bool:
        """Whether several of this node's replica groups use the same GPU."""
        return sum(len(placement.gpus) for placement in self.placements) > len(self.gpus)

    @property
    def meets_in_directory(self) -> bool:
        has_address = self.external_lighthouse or self.master_addr
        return bool(self.max_nodes > 1 and self.checkpoint_dir and not has_address)

    @property
    def has_per_node_launch_id(self) -> bool:
        """Whether the lighthouse cannot tell if a new node is joining the last run or starting another."""
        return self.max_nodes > 1 and not (self.given_launch_id or self.meets_in_directory)

    @property
    def is_named_launch(self) -> bool:
        """Whether the nodes meet in the directory, and a scheduler has set their launch ID.

        The scheduler may replace a node after the end. It counts the job as complete if all exit with 0.
        """
        return self.meets_in_directory and bool(self.given_launch_id)


class GroupPlacement(NamedTuple):
    """The part of a replica group that runs on this node."""

    replica: int
    nodes: int
    node_rank: int
    gpus: tuple[str, ...] = ()


def place_groups(
    replicas: int, nodes: int, node_rank: int, gpus: Sequence[str], workers: int | None
) -> list[GroupPlacement]:
    """Return the placement of each replica group that runs on this node.

    ``workers`` is the number of workers per group on each node. None means one worker per GPU. If the
    GPUs are too few for each group to have its own, the groups share them.
    """
    if node_rank >= nodes:
        raise UsageError(f"--node-rank {node_rank} must be less than --nnodes {nodes}")
    if replicas % nodes and nodes % replicas:
        raise UsageError(
            f"--replicas {replicas} cannot be divided evenly among {nodes} nodes. "
            "Use a multiple or a divisor of --nnodes."
        )
    count = max(1, replicas // nodes)
    nodes_per_group = max(1, nodes // replicas)
    gpus_per_group = min(len(gpus), max(len(gpus) // count, workers or 1))
    in_turn = cycle(gpus)
    return [
        GroupPlacement(
            node_rank // nodes_per_group * count + index,
            nodes_per_group,
            node_rank % nodes_per_group,
            tuple(islice(in_turn, gpus_per_group)),
        )
        for index in range(count)
    ]


def describe_launch(
    options: str,
    job_id: str,
    launch_id: str,
    fixed_address: Address | None,
    command: Sequence[str],
    directory: str,
    *,
    has_arguments: bool = True,
) -> str:
    """Return the text that must be equal on all nodes of a job. Error messages show it.

    The command counts only if nothing else names the job, because a job with an ID or an address may pass
    different arguments on each node. An argument may be a secret, so a command that has any appears only as
    a digest. The address's host is left out, because nodes may know it by different names.
    """
    parts = [options]
    parts += [f"port {fixed_address.port}"] if fixed_address else []
    parts += [f"job ID {job_id!r}"] if job_id else []
    parts += [f"launch ID {launch_id!r}"] if launch_id else []
    if fixed_address and directory and not job_id:
        parts.append(f"--checkpoint-dir {directory!r}")
    if not (fixed_address or job_id):
        shown = "" if has_arguments else f"{' '.join(command)[:COMMAND_SHOWN_MAX]!r} "
        parts.append(f"command {shown}#{digest(command)[:8]}")
    return clipped(", ".join(parts))


def digest(words: Sequence[str]) -> str:
    return sha256(repr(list(words)).encode(errors="replace")).hexdigest()[:32]
