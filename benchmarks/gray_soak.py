"""False quarantines on an oversubscribed machine. No replica has a fault, so every quarantine is false.

Steps use a random amount of CPU time. Replica 0 evaluates in a declared pause, replica 1 writes checkpoints
without declaring them, and now and then a replica takes ten times as long.
"""

from __future__ import annotations

import os
import sys
import time
from random import Random

import click

from benchmarks.gray_job import Setup, Trainer, finish_step, running
from benchmarks.report import Case, Target, new_report
from benchmarks.soak import busy_processes

STEP_CPU_S = (0.005, 0.04)
OUTLIER_SHARE, OUTLIER_FACTOR = 0.03, 10
EVALUATE_EVERY, EVALUATION_CPU_S = 40, 1.0
SAVE_EVERY, SAVE_CPU_S, CHECKPOINT_BYTES = 25, 0.5, 32 << 20


def compute(cpu_s: float) -> None:
    end = time.thread_time() + cpu_s
    while time.thread_time() < end:
        sum(range(10_000))


def uneven_loop(trainer: Trainer) -> None:
    manager, random = trainer.manager, Random(os.getpid())
    while True:
        manager.start_quorum()
        compute(random.uniform(*STEP_CPU_S) * (OUTLIER_FACTOR if random.random() < OUTLIER_SHARE else 1))
        finish_step(trainer, trainer.state["weights"] * 0 + 1)
        step = manager.current_step()
        if trainer.replica == 0 and step % EVALUATE_EVERY == 0:
            with manager.pause_progress("evaluation"):
                compute(EVALUATION_CPU_S)
        if trainer.replica == 1 and step % SAVE_EVERY == 0:
            compute(SAVE_CPU_S)
            with (trainer.directory / "checkpoint").open("wb") as file:
                file.write(bytes(CHECKPOINT_BYTES))
                os.fsync(file.fileno())


@click.command()
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of tables.")
@click.option("--seconds", default=60.0, show_default=True, help="Duration of the run.")
@click.option("--replicas", default=4, show_default=True)
@click.option("--ranks", default=1, show_default=True, help="Ranks per replica.")
@click.option("--backend", type=click.Choice(["gloo", "ring"]), default="gloo", show_default=True)
@click.option("--per-core", default=4, show_default=True, help="Busy processes per core, besides the job.")
def main(*, as_json: bool, seconds: float, replicas: int, ranks: int, backend: str, per_core: int) -> None:
    """Count false quarantines under CPU oversubscription. Exits with 1 if a target is missed."""
    report = new_report("gray_soak")
    with running(
        Setup(backend=backend, replicas=replicas, ranks=ranks), uneven_loop, on_nonfinite="exclude"
    ) as job:
        job.await_commits(1)
        before = len(job.steps(0))
        with busy_processes(per_core) as busy:
            time.sleep(seconds)
        health, steps = job.view().health, job.steps(0)[before:]
        exited = sum(not trainer.is_alive() for trainer in job.trainers)
    assert health is not None
    commits = sum(step["committed"] for step in steps)
    note = f"in {seconds:g} s, with {busy} busy processes"
    report.cases.append(Case.of("committed steps", replicas, [commits], note, "steps"))
    report.cases.append(Case.of("failed steps", replicas, [health.failed_steps], unit="steps"))
    report.cases.append(Case.of("time stalled", replicas, [health.stalled_s], unit="s"))
    report.targets.append(Target.at_most("the number of false quarantines", 0, health.quarantines))
    report.targets.append(Target.at_most("the number of trainers that exited", 0, exited))
    report.targets.append(Target.at_least("the number of committed steps", 1, commits))
    report.show(as_json)
    sys.exit(not all(target.met for target in report.targets))


if __name__ == "__main__":
    main()
