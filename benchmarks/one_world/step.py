"""The fault-free step time, including snapshots, compared with torchrun without any checkpoints.

A machine's speed drifts by more than the difference. So the jobs exist at the same time and take turns, and
all processes of the waiting jobs are suspended. A pair is a turn of a mode and the adjacent turn of torchrun.
"""

from __future__ import annotations

import time
from contextlib import ExitStack
from math import sqrt
from signal import SIGCONT, SIGSTOP
from statistics import fmean, stdev

import click

from benchmarks.one_world.trainer_job import ONE_WORLD, RANKS, REPLICAS, TORCHRUN, TrainerJob, training
from benchmarks.report import Case, Target

LAUNCHES, PAIRS_PER_LAUNCH, TURN_STEPS = 2, 20, 6
RATIO_MAX, STEP_MS_MIN, RESOLUTION = 1.03, 200, 0.02
RECONNECT_S = 0.3
T_95 = 2.02
"""Student's t for a 95 % interval from 40 pairs."""


def pause_at(job: TrainerJob, step: int) -> float:
    """Let the job train until ``step``, and return its training time by then."""
    earlier = list(job.directory.glob("pause-*"))
    (job.directory / f"pause-{step}").touch()
    job.signal(SIGCONT)
    if job.mode == REPLICAS:
        time.sleep(RECONNECT_S)  # after a suspension, replicas reconnect to the lighthouse
    for pause in earlier:
        pause.unlink()
    at = job.await_step(step)
    job.signal(SIGSTOP)
    return at


def turn_ms(job: TrainerJob) -> float:
    began_at = job.await_step(step := job.step)
    return 1000 * (pause_at(job, step + TURN_STEPS) - began_at) / TURN_STEPS


def time_standby(job: TrainerJob) -> list[Case]:
    job.wait(job.has_standbys, "a standby")
    import_s = job.await_step(step := job.step) - job.await_step(1)
    return [
        Case.of("step while the standby imports", RANKS, [1000 * import_s / (step - 1)]),
        Case.of("first step until the standby is ready", RANKS, [import_s], unit="s"),
    ]


def take_turns(count: int, *, times_standby: bool) -> tuple[list[dict[str, float]], list[Case]]:
    """Return each round's step times by mode, and the cases of the standby's import if it was timed."""
    jobs, standby = {}, []
    with ExitStack() as stack:
        for mode in (ONE_WORLD, TORCHRUN, REPLICAS):
            job = jobs[mode] = stack.enter_context(training(mode))
            if mode == ONE_WORLD:
                standby = time_standby(job) if times_standby else []
                job.hold_for_standbys()
            pause_at(job, job.step + TURN_STEPS)
        rounds = [{mode: turn_ms(job) for mode, job in jobs.items()} for _ in range(count)]
        for job in jobs.values():
            # The console shows whether a launcher took a suspension for a failure.
            click.echo(f"{job.mode}:\n{job.console()}", err=True)
    return rounds, standby


def ratio_of_means(rounds: list[dict[str, float]], mode: str, plain: str = TORCHRUN) -> tuple[float, float]:
    """Also return half the width of the ratio's confidence interval."""
    pairs = [(each[plain], each[mode]) for each in rounds]
    plain_ms, own_ms = map(fmean, zip(*pairs, strict=True))
    ratio = own_ms / plain_ms
    return ratio, T_95 * stdev(own - ratio * other for other, own in pairs) / plain_ms / sqrt(len(pairs))


def measure(*, quick: bool) -> list[Case | Target]:
    launches = [
        take_turns(4 if quick else PAIRS_PER_LAUNCH, times_standby=launch == 0)
        for launch in range(1 if quick else LAUNCHES)
    ]
    rounds = [each for turns, _ in launches for each in turns]
    plain_ms = fmean(each[TORCHRUN] for each in rounds)
    rows = [case for _, standby in launches for case in standby]
    rows += [Case.of(f"step, {mode}", RANKS, [each[mode] for each in rounds]) for mode in rounds[0]]
    for mode in (ONE_WORLD, REPLICAS):
        ratio, margin = ratio_of_means(rounds, mode)
        by_launch = [ratio_of_means(turns, mode)[0] for turns, _ in launches]
        rows += [
            Case.of(f"step cost, {mode}", RANKS, [round(100 * (ratio - 1), 1)], unit="%"),
            Case.of(f"margin, {mode}", RANKS, [round(100 * margin, 1)], unit="%"),
            Case.of(f"step ratio by launch, {mode}", RANKS, by_launch, unit=""),
        ]
    ratio, margin = ratio_of_means(rounds, ONE_WORLD)
    return [
        *rows,
        Case.of("mean step, torchrun", RANKS, [plain_ms]),
        Target.at_least("step under torchrun (ms)", STEP_MS_MIN, plain_ms),
        Target.at_most("mean step time relative to torchrun", RATIO_MAX, ratio),
        Target.at_most("step ratio: half of the 95 % interval", RESOLUTION, margin),
    ]
