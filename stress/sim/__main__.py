"""``python -m stress.sim``: run many schedules, and print the replay command for each that fails."""

from __future__ import annotations

import json
import os
import resource
import sys
import time

import click

from stress.sim.fleet import Result, run
from stress.sim.many import Range, replay_line, run_seed, run_seeds
from stress.sim.schedule import mass_crash

SHOWN_MAX = 20
"""The number of failing seeds to print. The rest are only counted."""
SURVIVORS = 20


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option(
    "--schedules", type=click.IntRange(1), default=1, show_default=True, help="Number of schedules."
)
@click.option("--seed", type=int, default=1, show_default=True, help="Seed of the first schedule.")
@click.option("--members", type=Range(), default="2-64", show_default=True, help="Range of the member count.")
@click.option(
    "--jobs",
    type=click.IntRange(1),
    default=os.cpu_count() or 1,
    help="Number of processes.  [default: one per core]",
)
@click.option("--json", "as_json", is_flag=True, help="Print JSON instead of text.")
@click.option(
    "--mass-death",
    "dying",
    type=click.IntRange(1, 2000),
    help="Instead of random schedules, crash this many members simultaneously while 20 survive.",
)
@click.option(
    "--combined", is_flag=True, help="Simulate whole jobs, with launchers and agents. Ignores --members."
)
@click.option("--trace", is_flag=True, help="Run only the first schedule, and print its events.")
def main(
    *,
    schedules: int,
    seed: int,
    members: tuple[int, int],
    jobs: int,
    as_json: bool,
    dying: int | None,
    combined: bool,
    trace: bool,
) -> None:
    """Run the lighthouse and trainers through fault schedules in virtual time, and check the invariants.

    The code under test is real. The clock, network and processes are simulated. The same seed gives the same
    run. Exits with 1 if an invariant is violated.
    """
    if dying is not None:
        sys.exit(_run_mass_crash(dying, seed, as_json))
    sizes = None if combined else members
    if trace:
        result = run_seed(sizes, seed, click.echo)
        sys.exit(bool(result.violations))
    began_at = time.monotonic()
    failed: list[Result] = []
    totals = dict.fromkeys(("schedules", "members", "events", "commits"), 0)
    virtual_s = 0.0
    for result in run_seeds(range(seed, seed + schedules), sizes, min(jobs, schedules)):
        totals["schedules"] += 1
        totals["members"] += result.members
        totals["events"] += result.events
        totals["commits"] += result.commits
        virtual_s += result.virtual_s
        if result.violations:
            failed.append(result)
            if len(failed) <= SHOWN_MAX and not as_json:
                click.echo(f"seed {result.seed}: {result.violations[0]}")
                click.echo(f"  {replay_line(result.seed, sizes)}")
    seconds = time.monotonic() - began_at
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    cpu_s = round(used.ru_utime + used.ru_stime, 1)
    spent = {"virtual_s": round(virtual_s), "seconds": round(seconds, 1), "cpu_s": cpu_s}
    report = {**totals, **spent, "failed": len(failed)}
    if as_json:
        shown = [
            {
                "seed": result.seed,
                "violations": [str(violation) for violation in result.violations],
                "replay": replay_line(result.seed, sizes),
            }
            for result in failed[:SHOWN_MAX]
        ]
        click.echo(json.dumps({**report, "failures": shown}, indent=2))
    else:
        done = ", ".join(f"{count} {what}" for what, count in totals.items())
        hours = virtual_s / 3600
        click.echo(
            f"{done}, {hours:.1f} virtual hours in {seconds:.1f} s ({cpu_s} s of CPU): {len(failed)} failed"
        )
    sys.exit(bool(failed))


def _run_mass_crash(dying: int, seed: int, as_json: bool) -> bool:
    """Run the mass failure schedule, and return whether an invariant was violated."""
    began_at = time.monotonic()
    result = run(mass_crash(dying + SURVIVORS, dying, seed))
    report = {
        "died": dying,
        "survivors": SURVIVORS,
        "events": result.events,
        "seconds": round(time.monotonic() - began_at, 1),
        "violations": [str(violation) for violation in result.violations],
    }
    click.echo(json.dumps(report, indent=2) if as_json else ", ".join(f"{k} {v}" for k, v in report.items()))
    return bool(result.violations)


if __name__ == "__main__":
    main()
