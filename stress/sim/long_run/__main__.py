"""``python -m stress.sim.long_run``: prints the table of docs/concepts/recovery-policy.md."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import fmean

import click

from stress.sim.long_run.assumptions import NEVER_REPAIRED, SPARES
from stress.sim.long_run.launchers import ProcGuardJob, Result, run_torchrun
from stress.sim.long_run.site import Site


def row(name: str, results: Sequence[Result]) -> str:
    unattended = sum(not result.interventions for result in results)
    interventions = fmean(result.interventions for result in results)
    goodput = fmean(result.goodput for result in results)
    return f"| {name} | {unattended} of {len(results)} | {interventions:.2f} | {goodput:.1%} |"


@click.command(context_settings={"show_default": True})
@click.option("--runs", type=click.IntRange(1), default=100)
@click.option("--seed", default=1, help="The seed of the first run.")
@click.option("--spares", type=click.IntRange(NEVER_REPAIRED), default=SPARES)
def main(runs: int, seed: int, spares: int) -> None:
    """Simulate 54 days on 128 nodes. Exits with 1 if ProcGuard needs a person, or mishandles a bug."""
    seeds = range(seed, seed + runs)
    own = [ProcGuardJob(Site(number, spares)).run() for number in seeds]
    click.echo("| Simulated policy | Runs without a person | Interventions per run | Goodput |")
    click.echo("|---|---|---|---|")
    click.echo(row("ProcGuard", own))
    click.echo(row("torchrun", [run_torchrun(Site(number, spares)) for number in seeds]))

    with_bug = [ProcGuardJob(Site(number, spares, has_bug=True)).run() for number in seeds]
    times_s = [result.stopped_after_s for result in with_bug if result.stopped_after_s is not None]
    excluded = sum(result.healthy_excluded for result in with_bug)
    click.echo(
        f"\nWith a permanent bug, {len(times_s)} of {runs} runs stop, "
        f"after {min(times_s, default=0) / 60:.0f} to {max(times_s, default=0) / 60:.0f} minutes, "
        f"and leave {excluded} healthy nodes excluded."
    )
    if excluded or len(times_s) < runs or any(result.interventions for result in own):
        raise SystemExit(1)


if __name__ == "__main__":
    main()
