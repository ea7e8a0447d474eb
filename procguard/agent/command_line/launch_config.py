"""Turns the parsed command line into the ``LaunchConfig`` and the command of the workers."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from math import inf

from procguard.agent.command_line import devices
from procguard.agent.command_line.options import CommandLine
from procguard.agent.files.logs import DefaultLogsSpecs
from procguard.agent.launch import LaunchConfig
from procguard.agent.torch_compat import plugins
from procguard.errors import UsageError


def build_launch_config(line: CommandLine, environment: Mapping[str, str]) -> LaunchConfig:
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
        logs = plugins.logs_specs(options["logs_specs"], logs)
    backend = options["rdzv_backend"]
    if backend not in ("static", "c10d", "procguard") and not (
        options["rdzv_endpoint"] or options["standalone"] or options["replicas"]
    ):
        raise UsageError(f"--rdzv-backend {backend!r} is not built in and requires --rdzv-endpoint")
    if backend == "c10d" and options["from_slurm"] and not options["rdzv_endpoint"]:
        backend = "static"  # Slurm provides the master address and the node ranks
    ignores_master = options["standalone"] or (most == 1 and options["master_port"] is None)
    return LaunchConfig(
        min_nodes=least,
        max_nodes=most,
        nproc_per_node=count if isinstance(count, int) else devices.count(count, environment),
        logs_specs=logs,
        run_id=options["rdzv_id"] if "rdzv_id" in line.given else "",
        role=options["role"],
        rdzv_endpoint="" if options["standalone"] else options["rdzv_endpoint"],
        rdzv_backend=backend,
        rdzv_configs=options["rdzv_conf"],
        max_restarts=options["max_restarts"],
        local_addr=options["local_addr"],
        event_log_handler=options["event_log_handler"],
        signals_to_handle=options["signals_to_handle"],
        duplicate_stdout_filters=options["duplicate_stdout_filters"],
        duplicate_stderr_filters=options["duplicate_stderr_filters"],
        virtual_local_rank=options["virtual_local_rank"],
        shutdown_timeout=options["shutdown_timeout"],
        restart_timeout=options["workers_stop_timeout"],
        exit_barrier_timeout=options["exit_barrier_timeout"] if "exit_barrier_timeout" in line.given else inf,
        forward_signals=options["forward_signals"],
        on_agent_death=options["on_agent_death"],
        progress_timeout=options["progress_timeout"] or None,
        stalled_restarts=options["stalled_restarts"],
        node_check=options["node_check"],
        node_check_timeout=options["node_check_timeout"],
        builtin_checks=options["builtin_checks"] == "on",
        node_rank=options["node_rank"] if "node_rank" in line.given else None,
        master_addr=None if ignores_master else options["master_addr"],
        master_port=None if ignores_master else options["master_port"],
        numa_options=options["numa_binding"] and plugins.numa_options(options["numa_binding"]),
        diagnosis=options["diagnosis"] == "on",
        auto_prepare=options["auto_prepare"],
        warm_restart=options["warm_restart"],
        checkpoint_dir=options["checkpoint_dir"],
    )


def command(line: CommandLine, environment: Mapping[str, str]) -> tuple[str, tuple[str, ...]]:
    """Return the program that a worker runs, and its arguments."""
    options, script = line.options, (line.script, *line.arguments)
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
