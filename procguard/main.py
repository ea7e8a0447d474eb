"""The ``procguard`` command, which imports each subcommand only when it is used.

``procguard status`` and ``--help`` must start quickly and work without NumPy, so ``DOORS`` also holds each
subcommand's help summary.

A ``ProcGuardError`` is printed as one message on stderr, with exit code 2 for a usage error and 1 otherwise.
"""

from __future__ import annotations

from procguard.system import ctrl_c

if __name__ == "__main__":
    ctrl_c.quiet_start()

import os
from importlib import import_module
from typing import Any, NamedTuple

import click

from procguard.errors import ProcGuardError, UsageError
from procguard.exit_codes import USAGE


class Door(NamedTuple):
    """A subcommand's location and help summary."""

    module: str
    command: str
    summary: str


_GUARD = "procguard.cli.guard_verbs"
_FAILURES = "procguard.cli.failures"
_BOTH = "procguard.cli.status_and_kill"
DOORS = {
    "check-config": Door(
        "procguard.cli.check_config",
        "check_config",
        "Validate a guard configuration file and list all errors.",
    ),
    "demo": Door("procguard.demo.command", "demo", "Run a small training job and inject replica failures."),
    "drain": Door(
        "procguard.cli.lighthouse_drain", "drain", "Stop a replica gracefully after its next step."
    ),
    "events": Door(_GUARD, "events", "Show a guard's event log."),
    "failures": Door(_FAILURES, "failures", "List failures with their causes and costs."),
    "keys": Door("procguard.cli.keys", "keys", "Create, list, and revoke authentication keys."),
    "kill": Door(_BOTH, "kill", "Send a signal to a worker, or evict a replica."),
    "logs": Door(_GUARD, "logs", "Show a worker's output."),
    "reload": Door(_GUARD, "reload", "Reload a guard's configuration file."),
    "report": Door(_FAILURES, "report", "Write a failure report."),
    "restart": Door(_GUARD, "restart", "Restart a guard's workers."),
    "slurm": Door("procguard.slurm.cli", "slurm", "Run and restart replica groups as separate Slurm jobs."),
    "start": Door(_GUARD, "start", "Start a guard's workers."),
    "status": Door(
        _BOTH,
        "status",
        "Show the status of a guard or a lighthouse.",
    ),
    "stop": Door(_GUARD, "stop", "Stop a guard's workers without restarting them."),
    "tasks": Door(_GUARD, "tasks", "Show the tasks assigned to each worker."),
}


class _Misuse(click.ClickException):
    exit_code = USAGE


class _Doors(click.Group):
    """A group that imports its subcommands lazily."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(DOORS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        door = DOORS.get(cmd_name)
        if door is None:
            return None
        command = getattr(import_module(door.module), door.command)
        assert isinstance(command, click.Command)
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Commands"):
            formatter.write_dl([(name, door.summary) for name, door in DOORS.items()])

    def invoke(self, ctx: click.Context) -> Any:
        try:
            with ctrl_c.Working():
                return super().invoke(ctx)
        except ProcGuardError as error:
            refusal = _Misuse if isinstance(error, UsageError) else click.ClickException
            raise refusal(str(error)) from None


@click.group(
    cls=_Doors, invoke_without_command=True, context_settings={"help_option_names": ["-h", "--help"]}
)
@click.version_option(package_name="procguard")
@click.option("--config", metavar="FILE", help="Run a guard with this YAML configuration file.")
@click.option(
    "--web", is_flag=True, help="With --config, serve the HTTP API and dashboard (overrides web.enabled)."
)
@click.pass_context
def main(ctx: click.Context, config: str | None, web: bool = False) -> None:
    """Keep distributed training running through failures.

    Run `procguard --config FILE` to start a guard. Use the subcommands to inspect and control a running
    guard or lighthouse.
    """
    if ctx.invoked_subcommand is None:
        if config is None:
            click.echo(ctx.get_help())
            return
        _hold_standard_streams()
        from procguard.guard.guard import ProcGuard

        ctx.exit(ProcGuard(config, web=web).run())
    elif config is not None:
        name = ctx.invoked_subcommand
        raise UsageError(
            f"--config must follow the {name} subcommand; run `procguard {name} --config {config}`"
        )


def _hold_standard_streams() -> None:
    """Open /dev/null on any closed standard descriptor.

    Otherwise, after ``2>&-``, the next file opened would become stderr, and logs could corrupt the state.
    """
    for descriptor in (0, 1, 2):
        try:
            os.fstat(descriptor)
        except OSError:
            os.open(os.devnull, os.O_RDWR)  # takes the lowest free number, which is this one


if __name__ == "__main__":
    main(prog_name="procguard")
