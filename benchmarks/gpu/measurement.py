"""Turns the events of a job with one kill into its figures. Does no I/O."""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from statistics import fmean, median

from benchmarks.gpu import timeline
from benchmarks.gpu.plan import FIGURES, LAUNCHED, SNAPSHOT, Plan
from benchmarks.gpu.timeline import Event, Recovery

WARM_UP_STEPS = 5
"""The first steps, which compile and allocate, count toward no step time."""


@dataclass(frozen=True)
class Measurement:
    """The figures of one job.

    Attributes:
        start_s: from the launch to the end of the first step.
        warm_up_s: what the other warm-up steps take beyond a usual step, apart from a peer's saves.
        step_s: the mean step after the warm-up. It includes ProcGuard's snapshots, but not a peer's saves.
        save_s: how long a peer's save blocks the loop. None for ProcGuard.
        snapshot_lags: for each of those steps, how many steps a kill before it would make ProcGuard repeat.
        snapshots: how many snapshots ProcGuard completed during those steps.
        slow_steps_s: what the resumed attempt's steps take beyond ``step_s``, apart from its first step.
        memory_mib: by name.
    """

    start_s: float
    warm_up_s: float
    step_s: float
    save_s: float | None
    snapshot_lags: Sequence[int]
    snapshots: int
    recovery: Recovery
    slow_steps_s: float
    memory_mib: dict[str, float]

    @property
    def restart_s(self) -> float:
        """The time that the kill has cost, without repeated steps."""
        return self.recovery.lost_s - self.recovery.repeated_s + self.slow_steps_s


def measure(plan: Plan, events: Sequence[Event], host_mib: float) -> Measurement:
    (recovery,) = timeline.recoveries(events)
    before = [event for event in events if event.pid == recovery.fault.pid]
    durations = step_durations(before)
    unsaved = {step: seconds for step, seconds in durations.items() if step - 1 not in plan.save_after}
    step_s = fmean(seconds for step, seconds in unsaved.items() if step > WARM_UP_STEPS)
    saves_s = [durations[step + 1] - step_s for step in plan.save_after]
    resumed_pid = [event.pid for event in events if event.kind == timeline.STEP][-1]
    resumed = step_durations(event for event in events if event.pid == resumed_pid)
    snapshots = _snapshot_steps(before)
    return Measurement(
        start_s=start_s(events),
        warm_up_s=_excess_s((seconds for step, seconds in unsaved.items() if step <= WARM_UP_STEPS), step_s),
        step_s=step_s,
        # If a peer saves several times, the first save allocates its memory.
        save_s=max(0.0, median(saves_s[1:] or saves_s)) if saves_s else None,
        snapshot_lags=[finished - saved for finished, saved in snapshots.items()],
        snapshots=max(0, len(set(snapshots.values())) - 1),
        recovery=recovery,
        slow_steps_s=_excess_s(resumed.values(), step_s),
        memory_mib={"host memory": host_mib} | {name: max(mib) for name, mib in figures(events).items()},
    )


def step_durations(events: Iterable[Event]) -> dict[int, float]:
    """Return the seconds from the end of each step's predecessor to its own end, for one process's events."""
    steps = [event for event in events if event.kind == timeline.STEP]
    return {later.step: later.at - earlier.at for earlier, later in pairwise(steps)}


def start_s(events: Sequence[Event]) -> float:
    """Return the time from the last launch to the end of its first step."""
    launched_at = max(event.at for event in events if event.kind == LAUNCHED)
    stepped_at = min(event.at for event in events if event.kind == timeline.STEP and event.at > launched_at)
    return stepped_at - launched_at


def figures(events: Iterable[Event]) -> dict[str, list[float]]:
    """Return the samples of each figure that the script has measured."""
    samples: dict[str, list[float]] = {}
    for event in events:
        if event.kind == FIGURES:
            for name, value in json.loads(event.detail).items():
                samples.setdefault(name, []).append(value)
    return samples


def step_count_problem(plan: Plan, events: Iterable[Event]) -> str:
    """Describe how the attempts fail to cover exactly the planned steps. Return "" if they do."""
    reached = 0
    expected: dict[int, int] = {}
    for event in events:
        if event.kind == timeline.LOADED:
            if event.step > reached:
                return f"it resumed from step {event.step}, but had only reached step {reached}"
            if reached and not event.step:
                return f"it started over after step {reached}"
            expected[event.pid] = event.step + 1
        elif event.kind == timeline.STEP:
            if event.step != expected[event.pid]:
                return f"it ran step {event.step} instead of step {expected[event.pid]}"
            expected[event.pid] += 1
            reached = max(reached, event.step)
    return "" if reached == plan.steps else f"it ended at step {reached} instead of step {plan.steps}"


def _snapshot_steps(events: Iterable[Event]) -> dict[int, int]:
    """Return the newest snapshot's step by the number of finished steps, from the end of the warm-up on."""
    snapshots = {}
    finished = 0
    for event in events:
        if event.kind == timeline.STEP:
            finished = event.step
        elif event.kind == SNAPSHOT and finished >= WARM_UP_STEPS:
            snapshots[finished] = event.step
    return snapshots


def _excess_s(durations: Iterable[float], step_s: float) -> float:
    return max(0.0, sum(seconds - step_s for seconds in durations))
