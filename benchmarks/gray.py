"""Recovery when one of four replicas is faulty but keeps sending heartbeats: ProcGuard and tuned torchft.

The job needs two replicas. ProcGuard has its default settings, including the 60 s timeout. Times and attempts
are measured on a healthy replica, from the fault until it commits a step without the victim. For an error or
a network cut, the attempts are the failed steps plus the one that commits.
"""

from __future__ import annotations

import math
import sys
import time
from collections.abc import Callable, Sequence
from functools import partial, wraps
from typing import Any, NamedTuple

import click
import torch

from benchmarks.gray_job import Job, Network, Setup, Trainer, finish_step, running, until
from benchmarks.managers import KINDS, PROCGUARD, TORCHFT
from benchmarks.report import Case, Report, Target, median, new_report
from procguard.adapters.torch import DistributedDataParallel
from procguard.adapters.torch.replicas.gradients.nonfinite import FiniteCheck
from procguard.client.step.recorder import StepRecorder

FAULTS = ("error", "cut", "nan", "straggler")
STEP_S = 0.05
STRAGGLER_FACTOR = 1.5
WARM_UP_STEPS = 20
LIMIT_S = 10.0
ATTEMPTS_MAX, CUT_MS_MAX, STRAGGLER_STEPS_MAX, OVERHEAD_PERCENT_MAX = 5, 3000, 30, 2
NEVER = 1e9
"""The measured value of a target if a trial did not recover."""
WIDTH, BATCH = 1024, 32
OVERHEAD_STEPS = 15


class Outcome(NamedTuple):
    ms: float
    attempts: int


def faulty_loop(fault: str, victim: int, trainer: Trainer) -> None:
    manager, is_victim = trainer.manager, trainer.replica == victim
    while True:
        manager.start_quorum()
        active = fault if is_victim and (trainer.directory / "fault").exists() else ""
        time.sleep(STEP_S * (STRAGGLER_FACTOR if active == "straggler" else 1))
        if active == "error":
            manager.report_error(RuntimeError("uncorrectable ECC error"))
        finish_step(trainer, trainer.state["weights"] * 0 + (math.nan if active == "nan" else 1))


def trial(setup: Setup, fault: str, victim: int) -> tuple[Outcome | None, bool]:
    """Return how the job recovered, if it did, and whether a healthy replica's weights are right."""
    options = {"on_nonfinite": "exclude"} if fault == "nan" else {}
    with running(
        setup._replace(has_network=fault == "cut"), partial(faulty_loop, fault, victim), **options
    ) as job:
        job.await_commits(WARM_UP_STEPS)
        healthy = (victim + 1) % setup.replicas
        first, began_at = job.steps(healthy)[-1], time.monotonic()
        if job.network:
            job.network.cut(victim)
        (job.directory / "fault").touch()

        def steps() -> list[Any]:
            return [step for step in job.steps(healthy) if step["at"] > began_at]

        def without_victim() -> list[int]:
            return [n for n, s in enumerate(steps(), 1) if s["committed"] and s["replicas"] < setup.replicas]

        outcome = None
        if fault == "straggler":
            if until(partial(is_named, job, victim), LIMIT_S):
                outcome = Outcome((time.monotonic() - began_at) * 1000, len(steps()))
        elif until(without_victim, LIMIT_S):
            count = without_victim()[0]
            attempts = count if fault == "nan" else 1 + sum(not step["committed"] for step in steps()[:count])
            outcome = Outcome((steps()[count - 1]["at"] - began_at) * 1000, attempts)
        last = job.steps(healthy)[-1]
        expected = first["weight"] - (last["step"] - first["step"])  # each gradient is 1
        return outcome, math.isclose(last["weight"], expected, rel_tol=1e-4)


def is_named(job: Job, victim: int) -> bool:
    return [member.replica_id for member in job.view().members if member.straggler] == [str(victim)]


def measure(report: Report, setup: Setup, fault: str, victims: Sequence[int]) -> None:
    outcomes, are_right = zip(*[trial(setup, fault, victim) for victim in victims], strict=True)
    name = f"{fault}: {setup.system}" + (", tuned" if setup.system == TORCHFT else "")
    note = "" if all(are_right) else "wrong weights"
    times_ms = [outcome.ms if outcome else None for outcome in outcomes]
    report.cases.append(Case.of_trials(name, setup.replicas, times_ms, LIMIT_S, note))
    if attempts := [outcome.attempts for outcome in outcomes if outcome]:
        report.cases.append(Case.of(f"{name}: attempts", setup.replicas, attempts, unit="steps"))
    if setup.system != PROCGUARD:
        return
    slowest_ms = max(outcome.ms if outcome else NEVER for outcome in outcomes)
    most = max(outcome.attempts if outcome else NEVER for outcome in outcomes)
    report.targets += [
        {
            "error": Target.at_most(
                "the number of attempted steps until training resumes after repeated errors",
                ATTEMPTS_MAX,
                most,
            ),
            "cut": Target.at_most("the longest recovery in ms after a network cut", CUT_MS_MAX, slowest_ms),
            "nan": Target.at_most("the number of NaN trials without a quarantine", 0, outcomes.count(None)),
            "straggler": Target.at_most(
                "the number of steps until a straggler is reported", STRAGGLER_STEPS_MAX, most
            ),
        }[fault],
        Target.at_most(f"the number of {fault} trials with wrong weights", 0, are_right.count(False)),
    ]


def timed_loop(mib: int, trainer: Trainer) -> None:
    """Train a model of this size, and record how long each step spends in the checks."""
    spent_s = [0.0]

    def timed(function: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(function)
        def call(*arguments: Any, **named: Any) -> Any:
            began_at = time.perf_counter()
            try:
                return function(*arguments, **named)
            finally:
                spent_s[0] += time.perf_counter() - began_at

        return call

    for owner in (FiniteCheck, StepRecorder):
        for name, method in list(vars(owner).items()):
            if callable(method) and not name.startswith("_"):
                setattr(owner, name, timed(method))
    torch.manual_seed(0)
    layers = [torch.nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(max(1, mib * 2**20 // (4 * WIDTH**2)))]
    model = torch.nn.Sequential(*[part for layer in layers for part in (layer, torch.nn.LayerNorm(WIDTH))])
    manager, optimizer = trainer.manager, torch.optim.AdamW(model.parameters(), 1e-5)
    wrapped = DistributedDataParallel(manager, model)
    while True:
        began_at, spent_s[0] = time.perf_counter(), 0.0
        manager.start_quorum()
        optimizer.zero_grad()
        wrapped(torch.randn(BATCH, WIDTH))[:, 0].mean().backward()
        if committed := manager.should_commit():
            optimizer.step()
        times = {"ms": (time.perf_counter() - began_at) * 1000, "checks_ms": spent_s[0] * 1000}
        trainer.journal.write("step", committed=committed, replicas=manager.num_participants(), **times)


def measure_overhead(report: Report, mib: int) -> None:
    """Measure the time inside the checks, because whole runs differ by more than the checks cost."""
    for policy in ("ignore", "exclude"):
        with running(Setup(replicas=2), partial(timed_loop, mib), on_nonfinite=policy) as job:
            job.await_commits(OVERHEAD_STEPS + 3)
            steps = job.steps(0)[-OVERHEAD_STEPS:]
        note = f"{mib} MiB, batch {BATCH}, AdamW"
        report.cases.append(Case.of(f"step, on_nonfinite={policy}", 2, [step["ms"] for step in steps], note))
    report.cases.append(Case.of("checks per step", 2, [step["checks_ms"] for step in steps], note))
    percent = 100 * median([step["checks_ms"] / step["ms"] for step in steps])
    report.targets.append(
        Target.at_most("the percentage of a step spent in health checks", OVERHEAD_PERCENT_MAX, percent)
    )


@click.command()
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of tables.")
@click.option(
    "--case", "cases", type=click.Choice([*FAULTS, "overhead"]), multiple=True, help="Default: all."
)
@click.option("--victim", "victims", type=click.IntRange(0, 3), multiple=True, help="Default: each in turn.")
@click.option("--backend", type=click.Choice(["gloo", "ring"]), default="gloo", show_default=True)
@click.option("--ranks", default=1, show_default=True, help="Ranks per ProcGuard replica.")
@click.option("--mib", default=100, show_default=True, help="Size of the gradients for the overhead case.")
@click.option("--torchft/--no-torchft", default=True, help="Also run torchft, once per fault, if installed.")
def main(
    *,
    as_json: bool,
    cases: Sequence[str],
    victims: Sequence[int],
    backend: str,
    ranks: int,
    mib: int,
    torchft: bool,
) -> None:
    """Measure recovery from gray failures. Exits with 1 if a target is missed."""
    report, victims = new_report("gray"), victims or range(4)
    for case in cases or (*FAULTS, "overhead"):
        if case == "overhead":
            measure_overhead(report, mib)
        elif case == "cut" and not Network.is_available():
            click.echo("Skipping the network cut, which needs root and the ip command", err=True)
        else:
            measure(report, Setup(PROCGUARD, backend, ranks=ranks), case, victims)
            if torchft and TORCHFT in KINDS and case != "straggler":  # torchft does not report stragglers
                measure(report, Setup(TORCHFT), case, victims[:1])
    report.show(as_json)
    sys.exit(not all(target.met for target in report.targets))


if __name__ == "__main__":
    main()
