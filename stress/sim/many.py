"""Run many schedules in parallel, and build the command that replays one."""

from __future__ import annotations

import gc
import multiprocessing
import os
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from typing import Any

import click

from procguard.system.kernel_calls import sched_getaffinity
from stress.sim.fleet import Result, run
from stress.sim.jobs.plan import plan_of
from stress.sim.jobs.run import run_job
from stress.sim.schedule import schedule_of

CHUNK = 20


class Range(click.ParamType[Any]):
    """``2-64``, or one number."""

    name = "low-high"

    def convert(
        self, value: str | tuple[int, int], param: click.Parameter | None, ctx: click.Context | None
    ) -> tuple[int, int]:
        if isinstance(value, tuple):
            return value
        low, _, high = value.partition("-")
        try:
            bounds = int(low), int(high or low)
        except ValueError:
            self.fail(f"{value!r} is not a range such as 2-64", param, ctx)
        if not 2 <= bounds[0] <= bounds[1]:
            self.fail(f"{value!r}: expected LOW-HIGH with 2 <= LOW <= HIGH", param, ctx)
        return bounds


def run_seed(
    members: tuple[int, int] | None, seed: int, trace: Callable[[str], None] | None = None
) -> Result:
    """Run one schedule and collect its garbage. If ``members`` is None, simulate a whole job."""
    try:
        return run(schedule_of(seed, *members), trace) if members else run_job(plan_of(seed), trace)
    finally:
        gc.collect()


def _prepare_worker(started: Any) -> None:
    """Keep this worker on one core. Its threads take turns, and waking them on another core is slow."""
    gc.freeze()
    with started.get_lock():
        started.value += 1
        cores = sorted(sched_getaffinity())
        os.sched_setaffinity(0, {cores[started.value % len(cores)]})
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))


def run_seeds(seeds: range, members: tuple[int, int] | None, jobs: int) -> Iterator[Result]:
    """Run the seeds in ``jobs`` processes, and yield the results in seed order."""
    spawn = multiprocessing.get_context("spawn")
    started = spawn.Value("i", 0)
    with ProcessPoolExecutor(jobs, spawn, _prepare_worker, (started,)) as pool:
        yield from pool.map(partial(run_seed, members), seeds, chunksize=CHUNK)


def replay_line(seed: int, members: tuple[int, int] | None) -> str:
    """Return the command that replays a seed with a trace."""
    if members is None:
        return f"python -m stress.sim --combined --seed {seed} --trace"
    low, high = members
    return f"python -m stress.sim --seed {seed} --members {low}-{high} --trace"
