"""The pauses of each tool after faults at random moments, in jobs that alternate between the tools."""

from __future__ import annotations

import random
import time
from collections import defaultdict
from collections.abc import Sequence
from statistics import fmean
from typing import NamedTuple

import click

from benchmarks.one_world.faults import SAVE_STEPS, await_recovery, next_fault_step
from benchmarks.one_world.peers.jobs import DLROVER, IN_PROCESS, NVRX, memory_mib, require_peers, running
from benchmarks.one_world.trainer_job import ONE_WORLD, RANKS, TORCHRUN, TrainerJob
from benchmarks.report import Case, Target, quantile

ROUNDS, FAULTS_PER_JOB = 3, 5
TORCHRUN_RATIO_MAX, PEER_RATIO_MAX = 0.25, 1 / 3
RESAMPLES = 10_000
_LAUNCHERS = TORCHRUN, NVRX, DLROVER, ONE_WORLD
MODES: dict[str, dict[str, tuple[str, ...]]] = {
    "loop": {"kill": _LAUNCHERS, "exception": (*_LAUNCHERS, IN_PROCESS)},
    "trainer": {"kill": _LAUNCHERS},
}
"""The tools that get each fault. A restart within the process cannot survive a kill."""


class Moment(NamedTuple):
    offset: int
    """The steps since torchrun's last checkpoint."""
    share: float
    """How much of the step has passed at a kill. An exception is raised as the step begins."""


def pause_ms(job: TrainerJob, fault: str, moment: Moment) -> float:
    if job.mode == ONE_WORLD:
        job.hold_for_standbys()
    step = next_fault_step(job, moment.offset)
    step_s = (job.await_step(step - 3) - job.await_step(step - 6)) / 3
    delay_s = moment.share * step_s if fault == "kill" else 0.0
    job.wait(job.order(f"{fault} after {delay_s}", step).exists, f"step {step}")
    time.sleep(delay_s)
    if (recovery := await_recovery(job, step)) is None:
        raise click.ClickException(f"{job.mode} did not recover from the {fault} in step {step}")
    return recovery.pause_ms


def interval(samples: Sequence[float], divisor: Sequence[float] = (1.0,)) -> list[float]:
    """Return the bootstrap's 95% interval for the mean of ``samples``, divided by the mean of ``divisor``."""
    generator = random.Random(0)

    def resampled_mean(values: Sequence[float]) -> float:
        return fmean(generator.choices(values, k=len(values)))

    ratios = [resampled_mean(samples) / resampled_mean(divisor) for _ in range(RESAMPLES)]
    return [quantile(ratios, 0.025), quantile(ratios, 0.975)]


def summarize(fault: str, pauses: dict[str, list[float]]) -> list[Case]:
    rows = []
    for mode, samples in pauses.items():
        name = f"{fault}, {mode}"
        rows.append(Case.of(name, RANKS, samples))
        rows.append(Case.of(f"{name}: mean", RANKS, [fmean(samples)]))
        rows.append(Case.of(f"{name}: interval", RANKS, interval(samples)))
        if mode != ONE_WORLD:
            own = pauses[ONE_WORLD]
            rows.append(Case.of(f"{name}: ratio", RANKS, [fmean(own) / fmean(samples)], unit=""))
            rows.append(Case.of(f"{name}: ratio's interval", RANKS, interval(own, samples), unit=""))
    return rows


def targets(kills: dict[str, list[float]]) -> list[Target]:
    means = {mode: fmean(samples) for mode, samples in kills.items()}
    own = means[ONE_WORLD]
    best_peer = min(means[NVRX], means[DLROVER])
    return [
        Target.at_most("kill: mean pause relative to torchrun", TORCHRUN_RATIO_MAX, own / means[TORCHRUN]),
        Target.at_most("kill: mean pause relative to the best peer", PEER_RATIO_MAX, own / best_peer),
    ]


def measure_pauses(workload: str, *, quick: bool) -> list[Case | Target]:
    require_peers()
    modes = MODES[workload]
    generator = random.Random()
    pauses: dict[str, dict[str, list[float]]] = {fault: defaultdict(list) for fault in modes}
    memory: dict[str, list[float]] = defaultdict(list)
    for _ in range(1 if quick else ROUNDS):
        count = 1 if quick else FAULTS_PER_JOB
        moments = [Moment(generator.randrange(SAVE_STEPS), generator.random()) for _ in range(count)]
        for mode in max(modes.values(), key=len):
            with running(mode, workload) as job:
                for moment in moments:
                    for fault in (fault for fault in modes if mode in modes[fault]):
                        pauses[fault][mode].append(pause_ms(job, fault, moment))
                        click.echo(f"{fault}, {mode}, {moment}: {pauses[fault][mode][-1]:.0f} ms", err=True)
                job.await_step(job.step + SAVE_STEPS)
                memory[mode].append(memory_mib(job))
    return [
        *(row for fault in modes for row in summarize(fault, pauses[fault])),
        *(Case.of(f"memory, {mode}", RANKS, [fmean(mib)], unit="MiB") for mode, mib in memory.items()),
        *targets(pauses["kill"]),
    ]
