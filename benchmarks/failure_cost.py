"""What a crash of the lighthouse or of all replicas costs the quickstart's script, with two replicas.

The script has default settings, logs its commits, and trains until the benchmark ends. The faults follow one
another in one job, each after both replicas have trained together again. ``benchmarks.one_world`` measures
the faults that all modes have in common.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import pairwise
from typing import NamedTuple

import click
import psutil

from benchmarks.quickstart_job import REPLICAS, Event, Job, instrumented, running
from benchmarks.report import MEDIAN_SAMPLES, Case, new_report

EPOCHS = 1_000_000
STEADY_STEPS = 150
"""Steps that both replicas commit together before the next fault."""
OPTIMIZER_STEP = """\
        if optimizer.step():
            log("commit", step=manager.current_step(), members=manager.num_participants())
"""


class Cost(NamedTuple):
    pause_s: float
    """The longest time in which no replica committed a step, including pauses for healing."""
    lost_steps: int
    """Committed steps that had to be trained again."""


def cost_of(commits: Sequence[Event], fault_at: float) -> Cost:
    """Compute the cost of a fault from the commits before and after it."""
    commits = sorted(commits, key=lambda commit: commit["at"])
    pause_s = max(b["at"] - a["at"] for a, b in pairwise(commits) if b["at"] > fault_at)
    lost_steps = 0
    for replica in range(REPLICAS):  # a replica logs a step again only after a rollback
        steps = [commit["step"] for commit in commits if commit["replica"] == replica]
        lost_steps = max([lost_steps, *(before - after + 1 for before, after in pairwise(steps))])
    return Cost(pause_s, lost_steps)


def _trainer(job: Job, replica: int) -> int:
    return int(next(each["pid"] for each in reversed(job.events("commit")) if each["replica"] == replica))


def _await_both(job: Job) -> None:
    since = time.time()
    job.wait(
        lambda: (
            sum(each["members"] == REPLICAS for each in job.events("commit", since))
            >= REPLICAS * STEADY_STEPS
        ),
        "both replicas to train",
    )


def crash_lighthouse(job: Job) -> None:
    def lighthouses() -> list[psutil.Process]:
        found = []
        for child in psutil.Process(job.launcher.pid).children():
            with suppress(psutil.Error):
                found += [child] if "procguard.lighthouse" in " ".join(child.cmdline()) else []
        return found

    (old,) = lighthouses()
    old.kill()
    job.wait(lambda: set(lighthouses()) - {old}, "a new lighthouse")
    time.sleep(3)  # the replicas use their cached quorum until they have reconnected


def crash_all(job: Job) -> None:
    for pid in [_trainer(job, replica) for replica in range(REPLICAS)]:
        os.kill(pid, signal.SIGKILL)


FAULTS: dict[str, Callable[[Job], None]] = {"lighthouse": crash_lighthouse, "all": crash_all}


@click.command(context_settings={"show_default": True})
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of tables.")
@click.option("--trials", type=click.IntRange(1), default=MEDIAN_SAMPLES, help="Faults of each kind.")
@click.option("--fault", "faults", type=click.Choice(list(FAULTS)), multiple=True, default=list(FAULTS))
def main(*, as_json: bool, trials: int, faults: Sequence[str]) -> None:
    """Measure the pause and the lost steps after a crash of the lighthouse or of all replicas."""
    report = new_report("failure_cost")
    costs: dict[str, list[Cost]] = {fault: [] for fault in faults}
    with running(instrumented(OPTIMIZER_STEP, EPOCHS), ranks=1) as job:
        _await_both(job)
        steady = [each["at"] for each in job.events("commit") if each["replica"] == 0][-STEADY_STEPS:]
        for _ in range(trials):
            for fault in faults:
                fault_at = time.time()
                FAULTS[fault](job)
                _await_both(job)
                costs[fault].append(cost_of(job.events("commit", fault_at - 1), fault_at))
                click.echo(f"{fault}: {costs[fault][-1]}", err=True)
    report.cases.append(Case.of("step", REPLICAS, [1000 * (b - a) for a, b in pairwise(steady)]))
    for fault, found in costs.items():
        report.cases.append(Case.of(f"{fault}: pause", REPLICAS, [1000 * each.pause_s for each in found]))
        report.cases.append(Case.of(f"{fault}: lost", REPLICAS, [each.lost_steps for each in found], unit=""))
    report.show(as_json)


if __name__ == "__main__":
    main()
