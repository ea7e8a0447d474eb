"""``procguard-run``: a torchrun replacement that does not require torch.

``main`` turns the command line into a ``JobPlan``, runs it as one group of workers or as replicas, and maps
the result to an exit code. With ``--rehearse``, ``procguard.rehearsal`` replaces this process, and starts its
own launchers.
"""

from __future__ import annotations

import os
import signal
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

from procguard.agent.command_line import accelerate_config, late_node, slurm
from procguard.agent.command_line.job_plan import build_plan
from procguard.agent.command_line.monitoring import monitoring_of
from procguard.agent.command_line.options import CommandLine, parse
from procguard.agent.command_line.slurm_allocation import Allocation
from procguard.agent.group.launch_code import code_of
from procguard.agent.launch import report_failure, run_group
from procguard.agent.link import GroupLink
from procguard.agent.plan import JobPlan
from procguard.agent.status.collector import script_name
from procguard.agent.workers.launch_directory import launch_directory
from procguard.containment import error_log
from procguard.containment.causes import is_internal
from procguard.containment.essential import LOSS, essential_threads
from procguard.containment.observers import check_disabled_names
from procguard.env import TrainerSettings
from procguard.errors import (
    ChildFailedError,
    LighthouseUnreachable,
    ProcGuardError,
    RendezvousTimeout,
    SignalException,
    UsageError,
)
from procguard.exit_codes import DONE, FAILED, SIGNAL_BASE, code_for
from procguard.process.stop_signals import treat_preemption_as_sigterm
from procguard.report.console.launch import LaunchConsole
from procguard.report.facts import Facts
from procguard.report.failed_start import record_failed_start
from procguard.report.live.publisher import Publisher
from procguard.system import ctrl_c
from procguard.system.logs import log_output
from procguard.system.text import printable_lines

LOG_FORMAT = "procguard-run: %(message)s"
LOG_LEVELS = ("DEBUG", "INFO", "WARNING", "ERROR", "CRITICAL")


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the workers, and exit with a code that reflects their result."""
    status = DONE
    allocation = None
    publisher = None
    treat_preemption_as_sigterm()  # the default action would lose the workers' snapshots
    console = LaunchConsole(is_command=True)
    level = "WARNING"
    try:
        with ctrl_c.Interruptible():
            words = sys.argv[1:] if arguments is None else arguments
            line = parse(words, os.environ)
            if line.options["rehearse"]:
                os.execv(sys.executable, [sys.executable, "-m", "procguard.rehearsal", *words])
            level = log_level(os.environ)
            # After ``shared_after`` lines, the log first moves past any progress bar that a worker has left.
            with log_output(LOG_FORMAT, level, shared_after=1), launch_directory():
                if line.options["from_slurm"]:
                    allocation = _join_allocation(line)
                    os.environ.update(slurm.variables(line.options, os.environ, time.time()))
                line = _export_settings(line)
                plan = build_plan(line, os.environ)
                # Serves the dashboard and posts to the webhook, from what the console knows.
                publisher = Publisher(monitoring_of(line, plan, os.environ), console)
                with essential_threads.in_launcher(FAILED), _recording_failed_start(plan, console):
                    status = _launch(plan, console)
    except SignalException as error:
        status = SIGNAL_BASE + error.sigval
        console.stop(error.sigval)
    except SystemExit as error:
        if error.code != ctrl_c.EXIT_STATUS:
            raise
        status = ctrl_c.EXIT_STATUS
        console.stop(signal.SIGINT)
    except ChildFailedError as error:
        status = report_failure(error, console, partial(print, file=sys.stderr))
    except ProcGuardError as error:
        print(f"procguard-run: {printable_lines(str(error))}", file=sys.stderr)
        status = code_for(error)
    except Exception as error:
        if not is_internal(error):  # such as the error of a custom rendezvous backend
            raise
        error_log.record(error, "launcher", LOSS)
        status = FAILED
    with log_output(LOG_FORMAT, level, shared_after=None if status == DONE else 0):
        console.close(status)
        if publisher is not None:
            publisher.close()
    if allocation is not None:
        with log_output(LOG_FORMAT, "WARNING"):
            # If Slurm's batch script is gone, the job's last task has to end the allocation.
            allocation.finish(status)
    raise SystemExit(status)


def _join_allocation(line: CommandLine) -> Allocation:
    slurm.exit_with_slurmstepd()
    allocation = Allocation(line.options["checkpoint_dir"], os.environ)
    slurm.watch_first_node(os.environ, slurm.run_command, allocation.why_job_cannot_continue)
    return allocation


def _export_settings(line: CommandLine) -> CommandLine:
    """Complete the workers' environment, and return the command line with Accelerate's settings."""
    check_disabled_names()
    line, variables = accelerate_config.apply(line, os.environ)
    os.environ.update(variables)
    os.environ.update(_script_defaults(line.options))
    return line


def _script_defaults(options: Mapping[str, Any]) -> dict[str, str]:
    """Return the environment variables for the options that only the workers use."""
    variables = {
        "PROCGUARD_SEED_MICRO_BATCHES": int(options["seed_micro_batches"]),
        "PROCGUARD_CHECKPOINT_EVERY": options["checkpoint_every"],
        "PROCGUARD_KEEP_CHECKPOINTS": options["keep_checkpoints"],
        "PROCGUARD_KEEP_EVERY": options["keep_every"],
    }
    return {name: str(value) for name, value in variables.items() if value}


@contextmanager
def _recording_failed_start(plan: JobPlan, console: LaunchConsole) -> Iterator[None]:
    """Record in the checkpoint directory if the block fails because the nodes never met.

    A launch that was rejected raises other errors, and leaves no record.
    """
    began_at = time.time()
    try:
        yield
    except (RendezvousTimeout, LighthouseUnreachable) as error:
        if plan.checkpoint_dir and not console.is_open:
            facts = Facts(
                script_name(plan), mode="replicas" if plan.replicas else "one_world", code=code_of(plan, {})
            )
            record_failed_start(plan.checkpoint_dir, began_at, str(error), facts)
        raise


def _launch(plan: JobPlan, console: LaunchConsole) -> int:
    if plan.replicas:
        from procguard.agent.node.launcher import run_replicas

        return run_replicas(plan, console)
    console.is_late = late_node.has_launch_finished(plan)
    is_named = bool(TrainerSettings.read().launch_id)
    try:
        run_group(
            late_node.with_short_wait(plan) if console.is_late and is_named else plan,
            GroupLink(console=console),
        )
    except RendezvousTimeout:
        if console.is_open or not (console.is_late and is_named):
            raise
        print("procguard-run: The job had finished before this node started.", file=sys.stderr)
    return DONE


def log_level(environment: Mapping[str, str]) -> str:
    level = environment.get("LOGLEVEL") or "WARNING"
    level = {"WARN": "WARNING", "FATAL": "CRITICAL", "NOTSET": "WARNING"}.get(level.upper(), level)
    if level.upper() not in LOG_LEVELS:
        raise UsageError(f"LOGLEVEL: {level!r} is not a valid log level. Use one of {', '.join(LOG_LEVELS)}")
    return level
