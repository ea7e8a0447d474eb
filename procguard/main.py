"""The ``procguard`` command, which imports each subcommand only when it is used.

``procguard status`` and ``--help`` must start quickly and work without NumPy, so ``SUBCOMMANDS`` also holds
each subcommand's help summary.

A ``ProcGuardError`` is printed as one message on stderr, with exit code 2 for a usage error and 1 otherwise.
"""

from __future__ import annotations

from procguard.system import ctrl_c

if __name__ == "__main__":
    ctrl_c.quiet_start()

import errno
import os
import sys
from contextlib import suppress
from importlib import import_module
from typing import Any, NamedTuple

import click

from procguard.errors import ProcGuardError, UsageError
from procguard.exit_codes import USAGE


class Subcommand(NamedTuple):
    module: str
    command: str
    summary: str


_GUARD = "procguard.guard.cli.guard_verbs"
_FAILURES = "procguard.cli.failures"
_STATUS_AND_KILL = "procguard.cli.status_and_kill"
SUBCOMMANDS = {
    "check-config": Subcommand(
        "procguard.guard.cli.check_config",
        "check_config",
        "Validate a guard configuration file and list all errors.",
    ),
    "check-node": Subcommand(
        "procguard.agent.checks.command", "check_node", "Check this machine's GPUs and InfiniBand ports."
    ),
    "checkpoints": Subcommand(
        "procguard.cli.checkpoints", "checkpoints", "List, verify, export, and rewind checkpoints."
    ),
    "demo": Subcommand(
        "procguard.demo.command", "demo", "Run a small training job and inject replica failures."
    ),
    "drain": Subcommand(
        "procguard.cli.lighthouse_drain",
        "drain",
        "Stop a job or a replica gracefully, or move the ranks of a host.",
    ),
    "events": Subcommand(_GUARD, "events", "Show a guard's event log."),
    "failures": Subcommand(_FAILURES, "failures", "List failures with their causes and costs."),
    "keys": Subcommand("procguard.cli.keys", "keys", "Create, list, and revoke authentication keys."),
    "kill": Subcommand(_STATUS_AND_KILL, "kill", "Send a signal to a worker, or evict a replica."),
    "logs": Subcommand(_GUARD, "logs", "Show a worker's output."),
    "reload": Subcommand(_GUARD, "reload", "Reload a guard's configuration file."),
    "report": Subcommand(_FAILURES, "report", "Write a failure report."),
    "restart": Subcommand(_GUARD, "restart", "Restart a guard's workers."),
    "selftest": Subcommand(
        "procguard.selftest.command", "selftest", "Test training and recovery on this machine's GPUs."
    ),
    "slurm": Subcommand(
        "procguard.slurm.cli", "slurm", "Run and restart replica groups as separate Slurm jobs."
    ),
    "start": Subcommand(_GUARD, "start", "Start a guard's workers."),
    "status": Subcommand(
        _STATUS_AND_KILL,
        "status",
        "Show the status of a job, a guard or a lighthouse.",
    ),
    "stop": Subcommand(_GUARD, "stop", "Stop a guard's workers without restarting them."),
    "tasks": Subcommand(_GUARD, "tasks", "Show the tasks assigned to each worker."),
}
SECTIONS = {
    "Inspect and control a job": ("status", "report", "failures", "checkpoints", "drain", "kill"),
    "Test a machine": ("selftest", "check-node", "demo"),
    "Set up a cluster": ("keys", "slurm"),
    "Control a guard": ("check-config", "start", "stop", "restart", "reload", "logs", "events", "tasks"),
}
"""The subcommands by purpose, as ``--help`` lists them."""


class _UsageException(click.ClickException):
    exit_code = USAGE


class _LazyGroup(click.Group):
    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(SUBCOMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        subcommand = SUBCOMMANDS.get(cmd_name)
        if subcommand is None:
            return None
        command = getattr(import_module(subcommand.module), subcommand.command)
        assert isinstance(command, click.Command)
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        for title, names in SECTIONS.items():
            with formatter.section(title):
                formatter.write_dl([(name, SUBCOMMANDS[name].summary) for name in names])

    def invoke(self, ctx: click.Context) -> Any:
        try:
            with ctrl_c.Interruptible():
                return super().invoke(ctx)
        except ProcGuardError as error:
            error_class = _UsageException if isinstance(error, UsageError) else click.ClickException
            raise error_class(str(error)) from None
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
            with suppress(OSError):
                sys.stdout.close()  # otherwise, Python's flush at exit fails again
            raise click.ClickException(
                f"cannot write {error.filename or 'the output'}: {error.strerror}"
            ) from None


@click.group(
    cls=_LazyGroup, invoke_without_command=True, context_settings={"help_option_names": ["-h", "--help"]}
)
@click.version_option(package_name="procguard")
@click.option("--config", metavar="FILE", help="Run a guard with this YAML configuration file.")
@click.option(
    "--web", is_flag=True, help="With --config, serve the HTTP API and dashboard (overrides web.enabled)."
)
@click.pass_context
def main(ctx: click.Context, config: str | None, web: bool = False) -> None:
    """Keep distributed training running through failures.

    To launch a training job, use procguard-run in place of torchrun:

    \b
      procguard-run --nproc-per-node gpu --checkpoint-dir run1 train.py
      procguard-run --help

    The commands below inspect and control such a job. `procguard --config FILE` starts a guard, which
    supervises arbitrary processes.
    """
    if ctx.invoked_subcommand is None:
        if config is None:
            click.echo(ctx.get_help())
            return
        _ensure_standard_streams_open()
        from procguard.guard.guard import ProcGuard

        ctx.exit(ProcGuard(config, web=web).run())
    elif config is not None:
        name = ctx.invoked_subcommand
        raise UsageError(
            f"--config must follow the {name} subcommand; run `procguard {name} --config {config}`"
        )


def _ensure_standard_streams_open() -> None:
    """Open /dev/null in place of stdin, stdout or stderr if it is closed.

    Otherwise, after ``2>&-``, the next file opened would become stderr and be corrupted by log output.
    """
    for descriptor in (0, 1, 2):
        try:
            os.fstat(descriptor)
        except OSError:
            os.open(os.devnull, os.O_RDWR)  # open() returns the lowest free descriptor


if __name__ == "__main__":
    main(prog_name="procguard")
