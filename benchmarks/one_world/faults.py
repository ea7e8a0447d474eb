"""Injects faults into a ``TrainerJob``, and measures the pauses that they cause.

A *pause* is the longest time that the job takes to reach a new step, less one usual step, between a fault and
the return of all ranks. It therefore includes detection, the restart and the repeated steps.
"""

from __future__ import annotations

import signal
import time
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise
from statistics import median
from typing import NamedTuple

import click

from benchmarks.one_world.trainer_job import (
    ONE_WORLD,
    RANKS,
    REPLICAS,
    TORCHRUN,
    JobStalled,
    StepStart,
    TrainerJob,
    training,
)
from benchmarks.report import Case

SAVE_STEPS, USUAL_STEPS, RECOVERY_LIMIT_S = 10, 8, 300.0
ONCE, TWICE, THRICE = (4,), (1, 8), (1, 4, 8)
"""For each sample, the steps between torchrun's last checkpoint and the fault."""


class Recovery(NamedTuple):
    pause_ms: float
    all_ranks_ms: float
    """The time from the fault until all ranks train again."""


Recoveries = Mapping[str, Sequence[Recovery | None]]
"""The samples of each fault. None stands for a job that did not recover in time."""


def pause_s(journal: Iterable[StepStart], fault_step: int) -> float:
    reached_at: dict[int, float] = {}
    for each in journal:
        reached_at.setdefault(each.step, each.at)
    durations = {step: reached_at[later] - reached_at[step] for step, later in pairwise(sorted(reached_at))}
    before = [seconds for step, seconds in durations.items() if step < fault_step]
    after = [seconds for step, seconds in durations.items() if step >= fault_step]
    return max(after) - median(before[-USUAL_STEPS:])


def save_steps(mode: str) -> int:
    return SAVE_STEPS if mode == TORCHRUN else 0


def next_fault_step(job: TrainerJob, offset: int) -> int:
    """Return the first step at ``offset`` from a checkpoint that follows enough undisturbed steps."""
    earliest = job.step + USUAL_STEPS
    return earliest + (offset - earliest) % SAVE_STEPS


def inject(job: TrainerJob, fault: str, step: int) -> None:
    if fault == "preemption":
        job.await_step(step)
        job.launchers[0].terminate()
        job.launchers[0].wait(RECOVERY_LIMIT_S)
        job.launch()
        return
    injected = job.order(fault.removeprefix("early "), step)
    job.wait(injected.exists, f"step {step}")
    if job.mode == REPLICAS and fault in ("freeze", "hang"):
        # The launcher would replace that replica only after minutes, during which its peer trains.
        job.wait(lambda: job.step > step, "a step of the other replica", RECOVERY_LIMIT_S)
        job.end_hang()
        job.signal(signal.SIGCONT)


def await_recovery(job: TrainerJob, fault_step: int, limit_s: float = RECOVERY_LIMIT_S) -> Recovery | None:
    fault_at = min(each.at for each in job.journal() if each.step == fault_step)
    try:
        job.await_all_ranks(job.step, fault_at + limit_s - time.monotonic())
    except JobStalled as error:
        click.echo(error.message, err=True)
        return None
    return Recovery(1000 * pause_s(job.journal(), fault_step), 1000 * (time.monotonic() - fault_at))


def run_faults(mode: str, offsets: Mapping[str, Sequence[int]], *, quick: bool) -> Recoveries:
    """Inject the faults in order into one job, which is replaced only if it does not recover."""
    pending = [(fault, offset) for fault in offsets for offset in (ONCE if quick else offsets[fault])]
    found: dict[str, list[Recovery | None]] = defaultdict(list)
    while pending:
        with training(mode, save_steps(mode)) as job:
            while pending:
                fault, offset = pending.pop(0)
                found[fault].append(recovery := _run_fault(job, fault, offset))
                click.echo(f"{fault}, {mode}: {recovery}", err=True)
                if recovery is None:
                    break
    return found


def _run_fault(job: TrainerJob, fault: str, offset: int) -> Recovery | None:
    if job.mode == ONE_WORLD and fault not in ("early kill", "preemption"):
        job.hold_for_standbys()
    inject(job, fault, step := next_fault_step(job, offset))
    if fault == "early kill" and job.has_standbys():
        raise click.ClickException("the standby was ready before the early kill. Use `taskset -c 0,1`.")
    return await_recovery(job, step)


def cases(mode: str, found: Recoveries, limit_s: float = RECOVERY_LIMIT_S) -> list[Case]:
    pauses_ms = {fault: [each.pause_ms if each else None for each in found[fault]] for fault in found}
    return [Case.of_trials(f"{fault}, {mode}", RANKS, times, limit_s) for fault, times in pauses_ms.items()]
