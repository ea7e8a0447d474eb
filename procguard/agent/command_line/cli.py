"""``procguard-run``: a torchrun replacement that does not require torch."""

from __future__ import annotations

import os
import signal
import sys
import time
from collections.abc import Mapping, Sequence
from math import inf

from procguard.agent.command_line import devices, slurm
from procguard.agent.command_line.options import CommandLine, parse
from procguard.agent.command_line.slurm_stand_in import StandIn
from procguard.agent.failures import launcher_exit_code, root_cause
from procguard.agent.files.error_files import propagate_error
from procguard.agent.files.launch_directory import launch_directory
from procguard.agent.files.logs import DefaultLogsSpecs
from procguard.agent.launch import LaunchConfig, elastic_launch
from procguard.agent.narration.account import Account
from procguard.agent.narration.facts import Raised
from procguard.agent.replicas.budget import MAX_RESTARTS, UNLIMITED_RESTARTS
from procguard.agent.replicas.link import BUDGET_VARIABLE, SupervisorLink
from procguard.agent.torch_compat import plugins
from procguard.errors import (
    ChildFailedError,
    ProcGuardError,
    SignalException,
    UsageError,
)
from procguard.exit_codes import DONE, SIGNAL_BASE, code_for
from procguard.system import ctrl_c
from procguard.system.logs import log_output
from procguard.system.text import printable_lines

LOG_FORMAT = "procguard-run: %(message)s"
LOG_LEVELS = ("DEBUG", "INFO", "WARNING", "ERROR", "CRITICAL")


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the workers, and exit with a code that reflects their result."""
    status, stand_in = DONE, None
    # A scheduler may send SIGUSR1 to announce preemption. Treat it like SIGTERM, so that this process shuts
    # down gracefully and has time to write the workers' in-memory checkpoints to disk.
    if signal.getsignal(signal.SIGUSR1) is signal.SIG_DFL:
        signal.signal(signal.SIGUSR1, lambda *_: signal.raise_signal(signal.SIGTERM))
    supervisor = SupervisorLink.from_environment(dict(os.environ))
    account = Account(is_command=True, relay=supervisor.send_fact if supervisor.is_present else None)
    level = "WARNING"
    try:
        with ctrl_c.Interruptible(), account.activate():
            line = parse(sys.argv[1:] if arguments is None else arguments, os.environ)
            with (
                log_output(LOG_FORMAT, level := log_level(os.environ)),
                launch_directory(is_supervised=supervisor.is_present),
            ):
                program, words = command(line, os.environ)
                if line.options["from_slurm"]:
                    slurm.exit_with_slurmstepd()
                    stand_in = StandIn(line.options["checkpoint_dir"], os.environ)
                    slurm.watch_first_node(os.environ, slurm.run_command, stand_in.why_job_cannot_continue)
                    os.environ.update(slurm.variables(line.options, os.environ, time.time()))
                status = _launch(line, program, words)
    except SignalException as error:
        status = SIGNAL_BASE + error.sigval
        account.is_stopped = True
    except SystemExit as error:
        if error.code != ctrl_c.EXIT_STATUS:
            raise
        status = ctrl_c.EXIT_STATUS
        account.stop(signal.SIGINT)
    except ChildFailedError as error:
        first = root_cause(list(error.failures.values()))
        if not account.errors.has_printed(first.message):
            print(printable_lines(str(error)), file=sys.stderr)
        propagate_error(first.error_file_data, first.exitcode)
        status = launcher_exit_code(first, list(error.failures.values()))
    except ProcGuardError as error:
        if not (supervisor.is_present and supervisor.send_fact(Raised("", str(error)))):
            print(f"procguard-run: {printable_lines(str(error))}", file=sys.stderr)
        status = code_for(error)
    with log_output(LOG_FORMAT, level):
        account.close(status)
    if stand_in is not None:
        with log_output(LOG_FORMAT, "WARNING"):
            stand_in.finish(status)
    raise SystemExit(status)


def _launch(line: CommandLine, program: str, words: Sequence[str]) -> int:
    if line.options["seed_micro_batches"]:
        os.environ["PROCGUARD_SEED_MICRO_BATCHES"] = "1"
    if line.options["replicas"]:
        from procguard.agent.replicas.supervisor import run_replicas

        return run_replicas(line, os.environ)
    config = build_launch_config(line, os.environ)
    if config.checkpoint_dir and "max_restarts" not in line.given:
        config.max_restarts, os.environ[BUDGET_VARIABLE] = UNLIMITED_RESTARTS, str(MAX_RESTARTS)
    elastic_launch(config, program)(*words)
    return DONE


def log_level(environment: Mapping[str, str]) -> str:
    level = environment.get("LOGLEVEL") or "WARNING"
    level = {"WARN": "WARNING", "FATAL": "CRITICAL", "NOTSET": "WARNING"}.get(level.upper(), level)
    if level.upper() not in LOG_LEVELS:
        raise UsageError(f"LOGLEVEL: {level!r} is not a valid log level. Use one of {', '.join(LOG_LEVELS)}")
    return level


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
        options["rdzv_endpoint"] or options["standalone"]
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
