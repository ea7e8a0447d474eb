"""Time lost to a kill or an exception, compared with torchrun and the Trainer's checkpoints every ten steps.

A sample lasts from the fault until the job begins that step again, so it includes the repeated steps.
"""

from __future__ import annotations

from collections.abc import Sequence
from statistics import fmean

from benchmarks.one_world.trainer_job import PROCGUARD, RANKS, TORCHRUN, TrainerJob, training
from benchmarks.report import Case, Target

SAVE_STEPS, RATIO_MAX = 10, 0.25
FAULTS = ("kill", "exception")
OFFSETS = (1, 4, 8)
"""The steps between torchrun's last checkpoint and each fault."""


def lost_ms(job: TrainerJob, fault: str, offset: int) -> float:
    step = (job.step // SAVE_STEPS + 2) * SAVE_STEPS + offset
    (job.directory / f"fault-{step}").write_text(fault)
    return 1000 * (job.await_step(step, times=2) - job.await_step(step))


def losses(job: TrainerJob, offsets: Sequence[int]) -> dict[str, list[float]]:
    return {fault: [lost_ms(job, fault, offset) for offset in offsets] for fault in FAULTS}


def measure(*, quick: bool) -> list[Case | Target]:
    offsets = OFFSETS[:1] if quick else OFFSETS
    with training(TORCHRUN, SAVE_STEPS) as job:
        plain = losses(job, offsets)
    with training(PROCGUARD) as job:
        job.await_standby()
        own = losses(job, offsets)
    rows: list[Case | Target] = []
    for fault in FAULTS:
        ratio = fmean(own[fault]) / fmean(plain[fault])
        rows += [
            Case.of(f"{fault}, torchrun", RANKS, plain[fault]),
            Case.of(f"{fault}, procguard-run", RANKS, own[fault], "once the standby is ready"),
            Target.at_most(f"{fault}: mean time lost relative to torchrun", RATIO_MAX, ratio),
        ]
    return rows
