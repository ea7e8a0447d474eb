"""Failure notification latency in typical training loops when a replica is killed.

Replicas of ``examples/train_with_dataloader.py`` train in one of the configurations in
``benchmarks.loops.variants``. Each in turn is killed with SIGKILL and restarted half a second later. Its
DataLoader workers survive as orphans, with copies of all its file descriptors, until they exit on their own.

Times run from ``kill()`` to each survivor's ``on_failure``. torchft's Manager has no such callback, so its
times end when ProcGuard logs that it aborted the survivor's step.
"""

from __future__ import annotations

import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

import click

from benchmarks.fleet import lighthouse
from benchmarks.loops.analysis import (
    Journals,
    Kill,
    differing_steps,
    false_notices,
    notices_of,
)
from benchmarks.loops.descendants import kill_descendants_on_exit
from benchmarks.loops.job import Job, TrainingStopped
from benchmarks.loops.variants import VARIANTS, Variant
from benchmarks.report import Case, Report, Target, new_report

NOTIFICATION_MS = 50
PAUSES_S = (2.0, 0.0, 1.0)
"""The training time before each kill, used in turn. 0 means right after the last victim's first commit."""
RESTART_AFTER_S = 0.5
NEVER_MS = 60_000.0
"""The value recorded for a survivor that was never notified."""


@dataclass
class Findings:
    """The combined results of all runs of one variant."""

    notified_ms: list[float] = field(default_factory=list)
    forks_ms: list[float] = field(default_factory=list)
    """The durations of forks by a background thread. A fork delays that trainer's notifications."""
    causes: set[str] = field(default_factory=set)
    """The reported failure causes. A killed trainer should not be reported as a heartbeat timeout."""
    false: int = 0
    differing: int = 0
    stopped: int = 0


def run(variant: Variant, kills: int, findings: Findings) -> None:
    """Run one job, killing and restarting replicas. The results so far count even if the job stalls."""
    done: list[Kill] = []
    with (
        tempfile.TemporaryDirectory() as directory,
        kill_descendants_on_exit(),
        lighthouse("--min-replicas=2") as address,
    ):
        job = Job(variant, Path(directory), address)
        try:
            job.await_training()
            for number in range(kills):
                time.sleep(PAUSES_S[number % len(PAUSES_S)])
                kill = job.kill(number % variant.groups, (number + 1) % variant.ranks)
                done.append(kill)
                time.sleep(RESTART_AFTER_S)
                job.restart(kill.group)
                job.await_training()
        except TrainingStopped as error:
            findings.stopped += 1
            click.echo(f"{variant.name}: {error}", err=True)
        journals = {(trainer.group, trainer.rank): trainer.events for trainer in job.trainers}
    judge(variant, done, journals, findings)


def judge(variant: Variant, kills: Sequence[Kill], journals: Journals, findings: Findings) -> None:
    """Add a run's results to ``findings``, and log each kill on stderr."""
    for kill in kills:
        notices = notices_of(kill, kills, journals)
        times = [(notice["at"] - kill.at) * 1000 if notice else NEVER_MS for notice in notices]
        findings.notified_ms += times
        findings.causes |= {notice["cause"] if notice else "never notified" for notice in notices}
        shown = ", ".join(f"{ms:.1f}" for ms in times)
        click.echo(f"{variant.name}: killed replica {kill.group}, notified after {shown} ms", err=True)
    findings.forks_ms += [e["ms"] for events in journals.values() for e in events if e["event"] == "fork"]
    for notice in false_notices(kills, journals):
        findings.false += 1
        click.echo(f"{variant.name}: false notification {notice}", err=True)
    differing = differing_steps(journals)
    findings.differing += len(differing)
    if differing:
        click.echo(f"{variant.name}: weights differ after steps {differing[:10]}", err=True)


def measure(report: Report, variant: Variant, runs: int, kills: int) -> None:
    findings = Findings()
    for _ in range(runs):
        run(variant, kills, findings)
    name = variant.name
    if findings.forks_ms:
        report.cases.append(Case.of(f"{name}: floor: a fork", variant.groups, findings.forks_ms))
    if findings.notified_ms:
        note = ", ".join(sorted(findings.causes))
        report.cases.append(Case.of(f"{name}: told", variant.groups, findings.notified_ms, note))
        report.targets.append(
            Target.at_most(
                f"the longest notification time in ms ({name} variant)",
                NOTIFICATION_MS,
                max(findings.notified_ms),
            )
        )
    report.targets.append(
        Target.at_most(f"the number of false notifications ({name} variant)", 0, findings.false)
    )
    report.targets.append(
        Target.at_most(f"the number of steps with diverged weights ({name} variant)", 0, findings.differing)
    )
    report.targets.append(
        Target.at_most(f"the number of runs that stopped early ({name} variant)", 0, findings.stopped)
    )


@click.command()
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of tables.")
@click.option("--variant", "names", type=click.Choice(list(VARIANTS)), multiple=True, help="May be repeated.")
@click.option("--runs", default=1, show_default=True, help="Runs per variant.")
@click.option("--kills", default=3, show_default=True, help="Kills per run.")
def main(*, as_json: bool, names: Sequence[str], runs: int, kills: int) -> None:
    """Kill replicas of real training loops. Exits with 1 if a target is missed."""
    report = new_report("train_loops")
    for name in names or VARIANTS:
        measure(report, VARIANTS[name], runs, kills)
    report.show(as_json)
    sys.exit(not all(target.met for target in report.targets))


if __name__ == "__main__":
    main()
