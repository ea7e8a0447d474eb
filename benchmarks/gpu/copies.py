"""The parts that time copies of the state: the hardware's floors, and ProcGuard's snapshots."""

from __future__ import annotations

import time
from collections.abc import Sequence

from benchmarks.gpu import timeline, watch
from benchmarks.gpu.bench import Bench
from benchmarks.gpu.comparison import SAVE_RATIO_MAX, figure
from benchmarks.gpu.measurement import WARM_UP_STEPS, figures, step_durations
from benchmarks.gpu.plan import HOLD, PROCGUARD
from benchmarks.gpu.scripts.floors import TO_HOST
from benchmarks.report import Case, Target, median

SNAPSHOTS = 8
FEW_TOKENS = 8


def measure_floors(bench: Bench, part: str, peers: Sequence[str]) -> None:
    with bench.running(part, "floors", bench.plan()) as job:
        try:
            job.await_event(timeline.FAULT)
            job.await_exit()
        finally:  # a floor that fails does not invalidate the earlier ones
            samples = figures(job.events())
            bench.floors_s = {name: min(seconds) for name, seconds in samples.items()}
            bench.results.add(
                part, [Case.of(name, 1, seconds, unit="s") for name, seconds in samples.items()]
            )
        time.sleep(2 * watch.READ_INTERVAL_S)  # until the exit is recorded
        at = {event.kind: event.at for event in job.events()}
        bench.results.add(part, [figure("exit after a kill", at[timeline.EXITED] - at[timeline.FAULT])])


def measure_snapshots(bench: Bench, part: str, peers: Sequence[str]) -> None:
    """Take a snapshot after each of some steps that compute almost nothing, and so last as long as a save."""
    bench.require_model()
    workload = bench.workload._replace(rows=1, tokens=FEW_TOKENS)
    last = WARM_UP_STEPS + SNAPSHOTS
    plan = bench.plan()._replace(
        workload=workload, peer=PROCGUARD, steps=last + 1, hold_after=last, snapshot_every=1
    )
    with bench.running(part, "loop", plan) as job:
        job.await_event(HOLD)
        durations = [
            seconds for step, seconds in step_durations(job.events()).items() if step > WARM_UP_STEPS
        ]
        bench.results.add(part, [Case.of("save", 1, durations, "includes an update", "s")])
        if floor_s := bench.floors_s.get(TO_HOST):
            ratio = median(durations) / floor_s
            bench.results.add(
                part, [Target.at_most("saving relative to a pinned copy", SAVE_RATIO_MAX, ratio)]
            )
