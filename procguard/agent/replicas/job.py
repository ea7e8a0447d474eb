"""Builds the configuration and environment of each replica group's agent for ``procguard-run --replicas``.

An agent runs one group's workers on one node, like ``torchrun``. The lighthouse is the job's quorum server.
"""

from __future__ import annotations

from collections.abc import Mapping
from copy import copy
from dataclasses import dataclass, replace
from uuid import uuid4

from procguard.agent.command_line import devices
from procguard.agent.command_line.launch_config import build_launch_config
from procguard.agent.command_line.options import CommandLine
from procguard.agent.environment import VISIBLE_DEVICES
from procguard.agent.launch import LaunchConfig, config_variables
from procguard.agent.replicas.budget import MAX_RESTARTS, UNLIMITED_RESTARTS
from procguard.agent.replicas.layout import GroupPlacement, place_groups
from procguard.agent.watch import health_port
from procguard.client.options import DEFAULT_JOB, QUORUM_TIMEOUT
from procguard.env import Address, TrainerSettings, parse_address
from procguard.errors import UsageError


@dataclass(frozen=True)
class Job:
    """This node's view of the job.

    If ``external_lighthouse`` is None, node 0 starts one at ``host``. Without a ``host``, the nodes find each
    other through the checkpoint directory, and the IDs may be empty until they have.
    """

    config: LaunchConfig
    """The options as given. ``group_config`` replaces those that describe the whole job."""
    command: tuple[str, ...]
    job_id: str
    replicas: int
    nodes: int
    node_rank: int
    placements: list[GroupPlacement]
    workers: int
    """The number of workers that each group runs on this node."""
    max_restarts: int
    external_lighthouse: Address | None
    host: str
    port: int | None
    launch_id: str = ""
    has_per_node_launch_id: bool = False
    """True if the job has several nodes and the user did not give them a common ``launch_id``.

    Each node then generates its own ID, so the lighthouse cannot tell which nodes were launched together.
    """
    reset_on_progress: bool = False
    """Whether each committed step resets the count toward ``max_restarts``."""
    quorum_timeout_s: float = QUORUM_TIMEOUT.total_seconds()
    is_rank_fixed: bool = True
    """False if the lighthouse assigns the node rank. ``placements`` is then provisional."""
    gpus: tuple[str, ...] = ()
    is_named_launch: bool = False
    """Whether the nodes meet in the checkpoint directory, and a scheduler has set their launch ID.

    The scheduler may replace a node after the end, and counts the job as complete if all nodes exit with 0.
    """

    def at_rank(self, node_rank: int) -> Job:
        placements = place_groups(self.replicas, self.nodes, node_rank, self.gpus, None)
        return replace(self, node_rank=node_rank, placements=placements)


def parse_job(line: CommandLine, command: tuple[str, ...], environment: Mapping[str, str]) -> Job:
    """Build a ``Job`` from the command line. Raises ``UsageError`` for invalid options."""
    options, settings = line.options, TrainerSettings.read(environment)
    least, nodes = (1, 1) if options["standalone"] else options["nnodes"]
    if least != nodes:
        raise UsageError(f"--replicas requires a fixed --nnodes, got {least}:{nodes}. Use one number.")
    if options["on_agent_death"] == "keep":
        raise UsageError("--replicas does not support --on-agent-death keep. Remove one of them.")
    external = settings.lighthouse
    if options["rdzv_endpoint"] and not options["standalone"]:
        try:
            external = parse_address(options["rdzv_endpoint"])
        except UsageError as error:
            raise UsageError(f"--rdzv-endpoint: {error}") from None
    source, job_id = line.raw_values.get("rdzv_id", ("", ""))
    if not job_id or source.startswith("SLURM_"):
        job_id = settings.job_id or job_id
    node_rank = options["node_rank"] if nodes > 1 else 0
    uses_directory = bool(
        nodes > 1 and options["checkpoint_dir"] and not (external or options["master_addr"])
    )
    if nodes > 1 and not uses_directory:
        if options["from_slurm"] and "node_rank" not in line.given:
            node_rank = int(environment["SLURM_PROCID"])
        elif "node_rank" not in line.given:
            without = "--rdzv-endpoint" if external else "--master-addr"
            raise UsageError(
                f"--replicas on {nodes} nodes requires --node-rank, --from-slurm, or --checkpoint-dir "
                f"without {without}"
            )
        if not (job_id if external else options["master_addr"]):
            missing = "--rdzv-id" if external else "--checkpoint-dir, --master-addr or --rdzv-endpoint"
            raise UsageError(f"--replicas on {nodes} nodes requires {missing}, identical on all nodes")
    elif nodes == 1 and options["from_slurm"] and environment["SLURM_STEP_NUM_TASKS"] != "1":
        raise UsageError(
            "--replicas divides all Slurm tasks among the groups. Remove --nnodes and --standalone."
        )
    wanted = options["nproc_per_node"]
    workers, gpus = wanted if isinstance(wanted, int) else None, devices.visible_gpus(environment)
    # GPU detection can fail in a container. If no GPU is found, use ``CUDA_VISIBLE_DEVICES``, provided that
    # it lists enough GPUs for all workers. With ``--nproc-per-node gpu``, a list of any length is accepted.
    if not gpus:
        listed, groups = devices.unverified_gpus(environment), max(1, options["replicas"] // nodes)
        gpus = listed if wanted == "gpu" or len(listed) >= groups * (workers or 1) else []
    own = place_groups(options["replicas"], nodes, node_rank, gpus, workers)
    default_id = f"run-{uuid4().hex[:12]}" if external else "" if uses_directory else DEFAULT_JOB
    return Job(
        config=build_launch_config(line, environment),
        command=command,
        job_id=job_id or default_id,
        replicas=options["replicas"],
        nodes=nodes,
        node_rank=node_rank,
        placements=own,
        workers=workers or max(1, devices.count(wanted, environment) // len(own)),
        max_restarts=options["max_restarts"] if "max_restarts" in line.given else MAX_RESTARTS,
        external_lighthouse=external,
        host=(options["master_addr"] or "").strip("[]") if nodes > 1 else "127.0.0.1",
        port=options["master_port"],
        launch_id=settings.launch_id or ("" if uses_directory else uuid4().hex),
        has_per_node_launch_id=nodes > 1 and not (settings.launch_id or uses_directory),
        reset_on_progress="max_restarts" not in line.given,
        quorum_timeout_s=(settings.quorum_timeout or QUORUM_TIMEOUT).total_seconds(),
        is_rank_fixed=not uses_directory or "node_rank" in line.given,
        gpus=tuple(gpus),
        is_named_launch=uses_directory and bool(settings.launch_id),
    )


def group_config(job: Job, placement: GroupPlacement, lighthouse: Address) -> LaunchConfig:
    has_peers = placement.nodes > 1
    return replace(
        job.config,
        min_nodes=placement.nodes,
        max_nodes=placement.nodes,
        nproc_per_node=job.workers,
        max_restarts=UNLIMITED_RESTARTS if job.reset_on_progress else job.max_restarts,
        run_id=f"{job.job_id}-replica{placement.replica}",
        logs_specs=copy(job.config.logs_specs),  # one of torch's remembers its run's directory
        node_rank=placement.node_rank if has_peers else None,
        master_addr=None,
        master_port=None,
        rdzv_backend="procguard" if has_peers else "static",
        rdzv_endpoint=str(lighthouse) if has_peers else "",
        # Agents should tolerate a lighthouse outage for as long as the workers do.
        rdzv_configs={"connect_timeout": job.quorum_timeout_s, **job.config.rdzv_configs},
    )


def group_environment(
    job: Job, placement: GroupPlacement, lighthouse: Address, inherited: Mapping[str, str]
) -> dict[str, str]:
    """Return the environment overrides for one group's agent. An empty value means unset."""
    cleared = ["REPLICA_ID", health_port.PORT_ENV_VAR]
    if job.external_lighthouse is None:  # a lighthouse that procguard-run starts does not use encryption
        cleared.append("PROCGUARD_KEYS")
    variables = {name: "" for name in cleared if name in inherited} | {
        **config_variables(job.config),
        "PROCGUARD_LIGHTHOUSE": str(lighthouse),
        "PROCGUARD_JOB_ID": job.job_id,
        "PROCGUARD_LAUNCH_ID": job.launch_id,
        "REPLICA_GROUP_ID": str(placement.replica),
        "NUM_REPLICA_GROUPS": str(job.replicas),
    }
    if len(job.placements) > 1:
        variables["OMP_NUM_THREADS"] = inherited.get("OMP_NUM_THREADS", "1")
        if placement.gpus:
            names = [VISIBLE_DEVICES, *inherited.keys() & {"HIP_VISIBLE_DEVICES"}]
            variables |= dict.fromkeys(names, ",".join(placement.gpus))
    return variables
