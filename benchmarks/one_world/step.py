"""The fault-free step time, including snapshots, compared with torchrun without any checkpoints.

A machine's speed drifts by more than the difference. So both jobs exist at the same time and take turns, and
all processes of the waiting job are suspended. A pair is one turn of each.
"""

from __future__ import annotations

from math import sqrt
from signal import SIGCONT, SIGSTOP
from statistics import fmean, stdev

from benchmarks.one_world.trainer_job import PROCGUARD, RANKS, TORCHRUN, TrainerJob, training
from benchmarks.report import Case, Target

LAUNCHES, PAIRS_PER_LAUNCH, TURN_STEPS = 2, 20, 6
RATIO_MAX, STEP_MS_MIN, RESOLUTION = 1.03, 200, 0.02
T_95 = 2.02
"""Student's t for a 95 % interval from 40 pairs."""


def pause_at(job: TrainerJob, step: int) -> float:
    """Let the job train until ``step``, and return its training time by then."""
    earlier = list(job.directory.glob("pause-*"))
    (job.directory / f"pause-{step}").touch()
    job.signal(SIGCONT)
    for pause in earlier:
        pause.unlink()
    at = job.await_step(step)
    job.signal(SIGSTOP)
    return at


def turn_ms(job: TrainerJob) -> float:
    began_at = job.await_step(step := job.step)
    return 1000 * (pause_at(job, step + TURN_STEPS) - began_at) / TURN_STEPS


def take_turns(count: int) -> tuple[list[tuple[float, float]], float, float]:
    """Return the pairs of step times, and the duration (s) and step time of the standby's import."""
    with training(TORCHRUN) as plain:
        pause_at(plain, plain.step + TURN_STEPS)
        with training(PROCGUARD) as own:
            own.await_standby()
            import_s = own.await_step(step := own.step) - own.await_step(1)
            pause_at(own, step + TURN_STEPS)
            pairs = [(turn_ms(plain), turn_ms(own)) for _ in range(count)]
    return pairs, import_s, 1000 * import_s / (step - 1)


def ratio_of_means(pairs: list[tuple[float, float]]) -> tuple[float, float]:
    """Also return half the width of the ratio's confidence interval."""
    plain_ms, own_ms = map(fmean, zip(*pairs, strict=True))
    ratio = own_ms / plain_ms
    return ratio, T_95 * stdev(own - ratio * plain for plain, own in pairs) / plain_ms / sqrt(len(pairs))


def measure(*, quick: bool) -> list[Case | Target]:
    launches = [take_turns(2)] if quick else [take_turns(PAIRS_PER_LAUNCH) for _ in range(LAUNCHES)]
    by_launch, import_s, import_step_ms = zip(*launches, strict=True)
    pairs = [pair for each in by_launch for pair in each]
    plain, own = zip(*pairs, strict=True)
    ratio, margin = ratio_of_means(pairs)
    interval = f"95 % interval over all pairs: {ratio - margin:.3f} to {ratio + margin:.3f}"
    return [
        Case.of("step, torchrun", RANKS, plain),
        Case.of("step, procguard-run", RANKS, own),
        Case.of("step ratio by launch", RANKS, [ratio_of_means(each)[0] for each in by_launch], interval, ""),
        Case.of("step while the standby imports", RANKS, import_step_ms),
        Case.of("first step until the standby is ready", RANKS, import_s, unit="s"),
        Target.at_least("step under torchrun (ms)", STEP_MS_MIN, fmean(plain)),
        Target.at_most("mean step time relative to torchrun", RATIO_MAX, ratio),
        Target.at_most("step ratio: half of the 95 % interval", RESOLUTION, margin),
    ]
