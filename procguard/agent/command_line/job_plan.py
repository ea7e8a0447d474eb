"""Turns the parsed command line into a ``JobPlan``.

``line.options`` has a value for every option, and ``line.given`` names those that were not left at their
defaults. The job ID (``run_id``) names the job on its lighthouse, and the launch ID one deliberate start of
it.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from dataclasses import fields, replace
from math import inf
from uuid import uuid4

from procguard.agent.command_line.options import CommandLine
from procguard.agent.command_line.slurm import FORWARDED_PREEMPTION
from procguard.agent.launch import plan_of
from procguard.agent.plan import MAX_RESTARTS, JobPlan, LaunchConfig, place_groups
from procguard.agent.workers import devices, torch_plugins
from procguard.agent.workers.logs import DefaultLogsSpecs
from procguard.client.options import DEFAULT_JOB, QUORUM_TIMEOUT
from procguard.env import TrainerSettings, parse_address
from procguard.errors import UsageError
from procguard.system.network.addresses import LOOPBACK


def build_plan(line: CommandLine, environment: Mapping[str, str]) -> JobPlan:
    """Return the plan of the launch. Raises ``UsageError`` if the options conflict."""
    program, arguments = _command(line, environment)
    plan = plan_of(_launch_config(line, environment), program, arguments, environment)
    plan = replace(
        plan,
        script=(line.script, *line.arguments),
        has_default_stalled_restarts="stalled_restarts" not in line.given,
        # If --from-slurm has chosen the forwarded signal, it requests a stop, also of an idle node.
        forwards_preemption=not line.options["replicas"]
        and line.raw_values.get("forward_signals") == FORWARDED_PREEMPTION,
    )
    # These jobs can recover their state, so they restart by default, and each step resets the count.
    if (line.options["replicas"] or plan.checkpoint_dir) and "max_restarts" not in line.given:
        plan = replace(plan, max_restarts=MAX_RESTARTS, resets_restarts=True)
    return _with_replicas(plan, line, environment) if line.options["replicas"] else plan


def _launch_config(line: CommandLine, environment: Mapping[str, str]) -> LaunchConfig:
    options = line.options
    count = options["nproc_per_node"]
    least, most = (1, 1) if options["standalone"] else options["nnodes"]
    logs = DefaultLogsSpecs(
        options["log_dir"] or None,
        options["redirects"],
        options["tee"],
        options["local_ranks_filter"] or None,
    )
    if options["logs_specs"] not in (None, "default"):
        logs = torch_plugins.logs_specs(options["logs_specs"], logs)
    backend = options["rdzv_backend"]
    if backend not in ("static", "c10d", "procguard") and not (
        options["rdzv_endpoint"] or options["standalone"] or options["replicas"]
    ):
        raise UsageError(f"--rdzv-backend {backend!r} is not built in and requires --rdzv-endpoint")
    if backend == "c10d" and options["from_slurm"] and not options["rdzv_endpoint"]:
        backend = "static"  # Slurm provides the master address and the node ranks
    # A single node then uses a local address and a free port.
    ignores_master = options["standalone"] or (most == 1 and options["master_port"] is None)
    same = {field.name: options[field.name] for field in fields(LaunchConfig) if field.name in options}
    return replace(
        LaunchConfig(least, most, **same),
        nproc_per_node=count if isinstance(count, int) else devices.count(count, environment),
        logs_specs=logs,
        run_id=options["rdzv_id"] if "rdzv_id" in line.given else "",
        rdzv_endpoint="" if options["standalone"] else options["rdzv_endpoint"],
        rdzv_backend=backend,
        rdzv_configs=options["rdzv_conf"],
        restart_timeout=options["workers_stop_timeout"],
        exit_barrier_timeout=options["exit_barrier_timeout"] if "exit_barrier_timeout" in line.given else inf,
        progress_timeout=options["progress_timeout"] or None,
        builtin_checks=options["builtin_checks"] == "on",
        node_rank=options["node_rank"] if "node_rank" in line.given else None,
        master_addr=None if ignores_master else options["master_addr"],
        master_port=None if ignores_master else options["master_port"],
        numa_options=options["numa_binding"] and torch_plugins.numa_options(options["numa_binding"]),
        diagnosis=options["diagnosis"] == "on",
    )


def _with_replicas(plan: JobPlan, line: CommandLine, environment: Mapping[str, str]) -> JobPlan:
    """Add what ``--replicas`` needs: the lighthouse, the job's IDs, and this node's rank and GPUs."""
    options = line.options
    settings = TrainerSettings.read(environment)
    nodes = plan.max_nodes
    if plan.min_nodes != nodes:
        raise UsageError(
            f"--replicas requires a fixed --nnodes, got {plan.min_nodes}:{nodes}. Use one number."
        )
    if plan.on_agent_death == "keep":
        raise UsageError("--replicas does not support --on-agent-death keep. Remove one of them.")
    try:
        external = parse_address(plan.rdzv_endpoint) if plan.rdzv_endpoint else settings.lighthouse
    except UsageError as error:
        raise UsageError(f"--rdzv-endpoint: {error}") from None
    source, job_id = line.raw_values.get("rdzv_id", ("", ""))
    # PROCGUARD_JOB_ID overrides an ID that --from-slurm has only derived, but not an explicit --rdzv-id.
    if not job_id or source.startswith("SLURM_"):
        job_id = settings.job_id or job_id
    plan = replace(
        plan,
        replicas=options["replicas"],
        run_id=job_id,
        external_lighthouse=external,
        master_addr=(plan.master_addr or "").strip("[]") if nodes > 1 else LOOPBACK,
        master_port=options["master_port"],
        given_launch_id=settings.launch_id or "",
        quorum_timeout_s=(settings.quorum_timeout or QUORUM_TIMEOUT).total_seconds(),
    )
    node_rank = _node_rank(plan, line, environment)
    wanted = options["nproc_per_node"]
    workers = wanted if isinstance(wanted, int) else None
    gpus = devices.visible_gpus(environment)
    # GPU detection can fail in a container. If no GPU is found, use ``CUDA_VISIBLE_DEVICES``, provided that
    # it lists enough GPUs for all workers. With ``--nproc-per-node gpu``, a list of any length is accepted.
    if not gpus:
        listed = devices.unverified_gpus(environment)
        groups = max(1, plan.replicas // nodes)
        gpus = listed if wanted == "gpu" or len(listed) >= groups * (workers or 1) else []
    own = place_groups(plan.replicas, nodes, node_rank or 0, gpus, workers)
    # An external lighthouse may serve other jobs, so the ID must be unique. Nodes that meet in the checkpoint
    # directory get both IDs from there once they have joined (see ``node.launcher``).
    if external:
        default_id = f"run-{uuid4().hex[:12]}"
    elif plan.meets_in_directory:
        default_id = ""
    else:
        default_id = DEFAULT_JOB
    return replace(
        plan,
        run_id=job_id or default_id,
        launch_id=plan.given_launch_id or ("" if plan.meets_in_directory else uuid4().hex),
        node_rank=node_rank,
        nproc_per_node=workers or max(1, plan.nproc_per_node // len(own)),
        gpus=tuple(gpus),
    )


def _node_rank(plan: JobPlan, line: CommandLine, environment: Mapping[str, str]) -> int | None:
    """Return this node's rank in a job with replicas, or None if the lighthouse assigns it."""
    nodes = plan.max_nodes
    external = plan.external_lighthouse
    from_slurm = line.options["from_slurm"]
    if nodes == 1:
        if from_slurm and environment["SLURM_STEP_NUM_TASKS"] != "1":
            raise UsageError(
                "--replicas divides all Slurm tasks among the groups. Remove --nnodes and --standalone."
            )
        return 0
    rank: int | None = line.options["node_rank"] if "node_rank" in line.given else None
    if plan.meets_in_directory:
        return rank
    if rank is None and not from_slurm:
        without = "--rdzv-endpoint" if external else "--master-addr"
        raise UsageError(
            f"--replicas on {nodes} nodes requires --node-rank, --from-slurm, or --checkpoint-dir "
            f"without {without}"
        )
    if not (plan.run_id if external else plan.master_addr):
        missing = "--rdzv-id" if external else "--checkpoint-dir, --master-addr or --rdzv-endpoint"
        raise UsageError(f"--replicas on {nodes} nodes requires {missing}, identical on all nodes")
    return int(environment["SLURM_PROCID"]) if rank is None else rank


def _command(line: CommandLine, environment: Mapping[str, str]) -> tuple[str, tuple[str, ...]]:
    """Return the program that a worker runs, and its arguments."""
    options = line.options
    script = (line.script, *line.arguments)
    if options["no_python"] and options["module"]:
        raise UsageError("--no-python and --module are mutually exclusive. Remove one of them.")
    if options["no_python"] and not options["run_path"]:
        return line.script, line.arguments
    if not options["module"] and not os.path.exists(line.script):
        raise UsageError(f"{line.script}: no such file. Check the path, or use -m to run a module.")
    if options["run_path"]:
        return sys.executable, ("-u", "-m", "procguard.agent.run_path", *script)
    python = environment.get("PYTHON_EXEC", sys.executable)
    return python, ("-u", *(("-m",) if options["module"] else ()), *script)
