"""Goodput of a job under repeated faults: ProcGuard and torchft, with default and tuned timeouts.

Four replicas train on scikit-learn's digits and write a checkpoint every 100 steps. Every job gets the same
fault schedule. A process that exits is restarted after 0.5 s; a stopped or hung replica is killed after 10 s.
Goodput counts one batch per participating replica in each step that advances the job, relative to the rate of
the same job before the first fault.
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Sequence
from importlib.util import find_spec
from itertools import product
from pathlib import Path

import click

from benchmarks.loops.analysis import differing_steps
from benchmarks.loops.descendants import kill_descendants_on_exit
from benchmarks.loops.failures import (
    KILL,
    KINDS,
    Failure,
    advances,
    failures,
    goodput,
    in_order,
    median_step_s,
    steps_lost,
)
from benchmarks.loops.job import TrainingStopped
from benchmarks.loops.restarting_job import RestartingJob
from benchmarks.report import Case, Report, Target, new_report
from benchmarks.timeouts import SETTINGS

GROUPS = 4
PROCGUARD, TORCHFT = "procguard", "torchft"
BASELINE_S = 3.0


def measure(
    report: Report,
    library: str,
    settings: str,
    schedule: Sequence[Failure],
    every_s: float,
    step_time_s: float,
) -> None:
    """Run one job through the fault schedule."""
    with tempfile.TemporaryDirectory() as directory, kill_descendants_on_exit():
        job = RestartingJob(library, settings, Path(directory), GROUPS, step_time_s)
        job.await_training()
        ready = time.monotonic()
        start = end = ready + max(BASELINE_S, 10 * step_time_s)
        job.run_until(start)
        for failure in schedule:
            job.inject(failure)
            end += every_s
            job.run_until(end)
        journals = job.journals()
    steps = in_order(journals)
    step_s = median_step_s([step["at"] for step in advances(steps) if ready < step["at"] < start])
    lost = steps_lost([step for step in steps if start < step["at"] < end])
    name = f"{library}, {settings}"
    note = f"{len(schedule)} faults; {lost} steps discarded or repeated; {1000 * step_s:.0f} ms per step"
    report.cases.append(
        Case.of(f"goodput, {name}", GROUPS, [goodput(steps, start, end, step_s, GROUPS)], note, "%")
    )
    if library == PROCGUARD:
        report.targets.append(
            Target.at_most(
                f"the number of steps with diverged weights ({settings} timeouts)",
                0,
                len(differing_steps(journals)),
            )
        )


@click.command(context_settings={"show_default": True})
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of tables.")
@click.option("--count", type=click.IntRange(1), default=5, help="Faults per job.")
@click.option("--fault", "kinds", type=click.Choice(KINDS), multiple=True, default=[KILL])
@click.option("--every", "every_s", default=20.0, help="Seconds between faults.")
@click.option("--step-time-ms", default=100, help="Sleep per step, standing in for a larger model.")
@click.option("--seed", default=1, help="Seed of the fault schedule.")
@click.option("--settings", type=click.Choice(SETTINGS), multiple=True, default=SETTINGS)
@click.option(
    "--by", type=click.Choice([PROCGUARD, TORCHFT]), multiple=True, help="Measure only this library."
)
def main(
    *,
    as_json: bool,
    count: int,
    kinds: Sequence[str],
    every_s: float,
    step_time_ms: int,
    seed: int,
    settings: Sequence[str],
    by: Sequence[str],
) -> None:
    """Measure goodput under repeated faults."""
    report = new_report("end_to_end")
    libraries = by or ([PROCGUARD, TORCHFT] if find_spec("torchft") else [PROCGUARD])
    schedule = failures(seed, count, GROUPS, kinds)
    for chosen, library in product(settings, libraries):
        try:
            measure(report, library, chosen, schedule, every_s, step_time_ms / 1000)
        except TrainingStopped as error:
            raise click.ClickException(f"{library}, {chosen}: {error}") from None
    report.show(as_json)


if __name__ == "__main__":
    main()
