"""The faults that only a long default timeout ends. The jobs wait concurrently, and use almost no CPU."""

from __future__ import annotations

from contextlib import ExitStack

from benchmarks.one_world.faults import ONCE, await_recovery, cases, inject, next_fault_step, save_steps
from benchmarks.one_world.trainer_job import ONE_WORLD, TORCHRUN, training
from benchmarks.report import Case

LIMIT_S, QUICK_LIMIT_S = 900.0, 10.0
CELLS = ((ONE_WORLD, "hang"), (TORCHRUN, "hang"), (TORCHRUN, "freeze"))
"""In the order of their timeouts, so that no recovered job trains while another is awaited."""


def measure(*, quick: bool) -> list[Case]:
    limit_s = QUICK_LIMIT_S if quick else LIMIT_S
    waiting, rows = [], []
    with ExitStack() as jobs:
        for mode, fault in CELLS:
            job = jobs.enter_context(training(mode, save_steps(mode)))
            inject(job, fault, step := next_fault_step(job, *ONCE))
            waiting.append((job, fault, step))
        for job, fault, step in waiting:
            rows += cases(job.mode, {fault: [await_recovery(job, step, limit_s)]}, limit_s)
            job.close()
    return rows
