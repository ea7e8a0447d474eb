"""The report's rows for one job, and for a part's jobs compared with each other. Does no I/O."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from statistics import fmean

from benchmarks.gpu.measurement import Measurement
from benchmarks.gpu.plan import DLROVER, PROCGUARD, TORCHRUN
from benchmarks.report import Case, Target

Row = Case | Target

LOST_RATIOS_MAX = {DLROVER: 1 / 3, TORCHRUN: 1 / 4}
OWN_RESTART_MAX_S = 2.0
STEP_COST_MAX_PERCENT = 1.5
SAVE_RATIO_MAX, LOAD_RATIO_MAX = 1.2, 2.0
GPU_MEMORY_MAX_MIB = 256
START_RATIO_MAX = 1.05


def figure(name: str, value: float, unit: str = "s", note: str = "") -> Case:
    return Case.of(name, 1, [value], note, unit)


def job_rows(job: Measurement) -> Iterator[Row]:
    """Yield what was measured in one job."""
    recovery = job.recovery
    yield figure("start", job.start_s)
    yield figure("warm-up", job.warm_up_s)
    yield figure("step", 1000 * job.step_s, "ms")
    if job.save_s is not None:
        yield figure("save", job.save_s)
    if job.snapshot_lags:
        yield figure("snapshots", job.snapshots, "", f"in {len(job.snapshot_lags) - 1} steps")
    for phase, seconds in recovery.phases.items():
        if phase != "repeated steps":
            yield figure(phase, seconds)
    yield figure("slow steps", job.slow_steps_s)
    yield figure(
        "restart", job.restart_s, note=f"{recovery.attempts} attempts" if recovery.attempts > 1 else ""
    )
    yield figure("repeated steps of this kill", recovery.repeated_steps, "")
    for name, mib in job.memory_mib.items():
        yield figure(name, round(mib), "MiB")


def save_interval(job: Measurement, share: float) -> int:
    """Return the fewest steps between two saves at which they add no more than ``share`` to a step."""
    assert job.save_s is not None
    return max(1, math.ceil(job.save_s / (share * job.step_s)))


def compare(jobs: Mapping[str, Measurement], budget: float, pinned_load_s: float | None) -> Iterator[Row]:
    """Yield the rows that the jobs which have finished allow.

    Args:
        budget: the share of the training time that ProcGuard's snapshots may take by default.
        pinned_load_s: the floor of loading, if it was measured.
    """
    own = jobs.get(PROCGUARD)
    plain = jobs.get(TORCHRUN)
    cost = own.step_s / plain.step_s - 1 if own and plain else 0.0
    # A short job may show less than ProcGuard spends in the long run, which must not hold the peers back.
    share = max(cost, budget)
    lost_s = {}
    for peer, job in jobs.items():
        if peer == PROCGUARD:
            repeated_steps = fmean(job.snapshot_lags)
            note = "" if job.snapshots >= 2 else "uncertain: the job was too short for two snapshots"
        else:
            interval = save_interval(job, share)
            yield figure(f"{peer}: save interval", interval, "steps", f"derived, for {share:.1%} per step")
            repeated_steps = (interval - 1) / 2
            note = "derived"
        lost_s[peer] = job.restart_s + repeated_steps * job.step_s
        yield figure(f"{peer}: mean repeated steps", repeated_steps, "", note)
        yield figure(f"{peer}: mean time lost", lost_s[peer], note=note)
        if plain and peer != TORCHRUN:
            for name, mib in _added_mib(job, plain).items():
                yield figure(f"{peer}: added {name}", round(mib), "MiB")
    if not own:
        return
    for peer, ratio_max in LOST_RATIOS_MAX.items():
        if peer in jobs:
            yield figure(f"restart relative to {peer}", own.restart_s / jobs[peer].restart_s, "")
            yield Target.at_most(
                f"mean time lost relative to {peer}", ratio_max, lost_s[PROCGUARD] / lost_s[peer]
            )
    yield Target.at_most("ProcGuard's part of the restart, s", OWN_RESTART_MAX_S, _own_part_s(own, plain))
    snapshots_per_step = own.snapshots / (len(own.snapshot_lags) - 1)
    yield Target.at_least("snapshots per step", 1, snapshots_per_step)
    if pinned_load_s:
        ratio = own.recovery.loading_s / pinned_load_s
        yield Target.at_most("loading relative to a pinned copy", LOAD_RATIO_MAX, ratio)
    if plain:
        yield Target.at_most("cost per step, %", STEP_COST_MAX_PERCENT, 100 * cost)
        if gpu_mib := [mib for name, mib in _added_mib(own, plain).items() if "GPU" in name]:
            yield Target.at_most("added GPU memory, MiB", GPU_MEMORY_MAX_MIB, max(gpu_mib))


def _own_part_s(own: Measurement, plain: Measurement | None) -> float:
    """Return the restart without the script's setup and compilation.

    ProcGuard also works in the first step, so that step is the script's only as far as torchrun's is as slow.
    """
    compilation_s = min(job.recovery.compilation_s for job in (own, plain) if job)
    return own.restart_s - own.recovery.setup_s - compilation_s


def _added_mib(job: Measurement, plain: Measurement) -> dict[str, float]:
    return {name: mib - plain.memory_mib[name] for name, mib in job.memory_mib.items()}
