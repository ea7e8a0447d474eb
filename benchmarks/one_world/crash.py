"""The pauses of one world, compared with torchrun and the Trainer's checkpoints every ten steps."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import fmean

from benchmarks.one_world.faults import ONCE, RECOVERY_LIMIT_S, THRICE, TWICE, Recovery, cases, run_faults
from benchmarks.one_world.trainer_job import ONE_WORLD, TORCHRUN
from benchmarks.report import Case, Target

RATIO_MAX = 0.25
CRASHES = {"kill": THRICE, "exception": THRICE}
TORCHRUN_FAULTS = {**CRASHES, "preemption": TWICE}
ONE_WORLD_FAULTS = {"early kill": ONCE, **CRASHES, "freeze": TWICE, "preemption": TWICE}


def mean_ms(recoveries: Sequence[Recovery | None]) -> float:
    return fmean(each.pause_ms if each else 1000 * RECOVERY_LIMIT_S for each in recoveries)


def measure(*, quick: bool) -> list[Case | Target]:
    own = run_faults(ONE_WORLD, ONE_WORLD_FAULTS, quick=quick)
    plain = run_faults(TORCHRUN, TORCHRUN_FAULTS, quick=quick)
    rows: list[Case | Target] = [*cases(TORCHRUN, plain), *cases(ONE_WORLD, own)]
    for fault in CRASHES:
        ratio = mean_ms(own[fault]) / mean_ms(plain[fault])
        rows.append(Target.at_most(f"{fault}: mean time lost relative to torchrun", RATIO_MAX, ratio))
    return rows
