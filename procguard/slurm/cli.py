"""The ``procguard slurm`` subcommands."""

from __future__ import annotations

import os
from pathlib import Path

import click

from procguard.env import TrainerSettings, parse_address
from procguard.errors import UsageError
from procguard.process.restart_policy import RestartPolicy
from procguard.slurm.commands import Slurm
from procguard.slurm.core import Options
from procguard.slurm.runner import Runner
from procguard.system import ctrl_c
from procguard.system.logs import log_output
from procguard.system.text import table

DELAY_MAX_S = 600.0
HEADINGS = ("Replica", "Job", "State", "Exit code", "Nodes")


@click.group()
def slurm() -> None:
    """Run each replica group as a separate Slurm job."""


@slurm.command(context_settings={"ignore_unknown_options": True, "allow_interspersed_args": False})
@click.option("--name", help="Job name prefix (NAME-0, NAME-1, ...).  [default: the script name]")
@click.option("--replicas", type=click.IntRange(1, 10_000), required=True, help="Number of replica groups.")
@click.option(
    "--lighthouse", metavar="HOST:PORT", help="Lighthouse address.  [default: PROCGUARD_LIGHTHOUSE]"
)
@click.option(
    "--max-restarts", default=10, show_default=True, help="Restart limit per replica within --restart-window."
)
@click.option(
    "--restart-window", default=3600.0, show_default=True, help="Seconds over which restarts are counted."
)
@click.option(
    "--restart-delay",
    default=10.0,
    show_default=True,
    help="Seconds before the second restart. Doubles with each further restart.",
)
@click.option(
    "--quarantine-after",
    default=3,
    show_default=True,
    help="Exclude a node after this many failures within --restart-window (0 disables this).",
)
@click.option(
    "--interval",
    type=click.FloatRange(0.1),
    default=10.0,
    show_default=True,
    help="Seconds between squeue polls.",
)
@click.option("--cancel-on-exit", is_flag=True, help="Cancel the jobs on Ctrl-C or SIGTERM.")
@click.argument("script", type=click.Path(path_type=Path, exists=True, dir_okay=False))
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
@click.pass_context
def run(
    ctx: click.Context,
    *,
    name: str | None,
    replicas: int,
    lighthouse: str | None,
    max_restarts: int,
    restart_window: float,
    restart_delay: float,
    quarantine_after: int,
    interval: float,
    cancel_on_exit: bool,
    script: Path,
    arguments: tuple[str, ...],
) -> None:
    """Submit SCRIPT once per replica, and resubmit it after a failure.

    If SCRIPT exits with code 0, training is complete. If it exits with code 2 (usage error) or 93 (do not
    retry), it is not resubmitted. If this command is restarted, it finds its jobs by name.
    """
    name = name or script.stem
    policy = RestartPolicy(max_restarts, restart_window, restart_delay, DELAY_MAX_S)
    options = Options(replicas, policy, quarantine_after)
    settings = TrainerSettings.read(os.environ)
    address = parse_address(lighthouse) if lighthouse else settings.lighthouse
    if address is None:
        raise UsageError("no lighthouse address. Start procguard-lighthouse and set --lighthouse HOST:PORT.")
    variables = {"PROCGUARD_LIGHTHOUSE": str(address), "PROCGUARD_JOB_ID": settings.job_id or name}
    with log_output("text", "info"), ctrl_c.Interruptible():
        runner = Runner(
            name,
            [str(script), *arguments],
            options,
            variables,
            interval_s=interval,
            cancel_on_exit=cancel_on_exit,
        )
        ctx.exit(runner.run())


@slurm.command()
@click.argument("name")
def status(name: str) -> None:
    """List the current and recently finished jobs with the prefix NAME."""
    jobs = sorted(Slurm(name).jobs(), key=lambda job: (job.replica, job.id))
    if not jobs:
        raise click.ClickException(f"you have no Slurm jobs named {name}-0, {name}-1, ...")
    rows = [
        (
            str(job.replica),
            str(job.id),
            job.state,
            str(job.exit_code) if job.has_ended else "",
            ",".join(job.nodes),
        )
        for job in jobs
    ]
    for line in table([HEADINGS, *rows]):
        click.echo(line)
