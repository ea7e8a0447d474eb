"""Turns the workers' commits into the rows of the self-test's table. Does no I/O.

A *commit* records one worker's step, with a fingerprint of its weights. The *reference* is the commits of
plain PyTorch, and a *mode* is the way in which ProcGuard runs the job, such as with replicas.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, Literal, NamedTuple

from procguard.selftest.records import REPLICAS, Commit

KILL = "kill"
FREEZE = "freeze"
KILL_ALL = "kill all"
PREEMPTION = "preemption"
DECLARED_STATE = "declared state"
WARM_RESTART = "warm restart"
MISMATCH = "mismatch"
OTHER_GPUS = "other GPUs"
TOLERANCE = 1e-3
"""Relative to how far training has moved the weights. Replicas sum gradients in another order than DDP."""

Events = Sequence[dict[str, Any]]
"""Entries of the launcher's event log."""


class Row(NamedTuple):
    subject: str
    check: str
    status: Literal["ok", "failed", "skipped"]
    detail: str


@dataclass
class Fault:
    """An injected fault. The job's ``commits[first:end]`` are those from the fault to the recovery."""

    name: str
    first: int
    end: int | None = None
    idle_s: float = 0.0
    """How long a preempted job waited for the self-test to run it again."""
    problem: str = ""
    """What the launcher did wrong, although the job recovered."""


def matches(commit: Commit, expected: Commit) -> bool:
    return _is_close(commit.fingerprint, expected.fingerprint)


def _is_close(values: Sequence[float], expected: Sequence[float]) -> bool:
    return math.dist(values, expected) < TOLERANCE * math.hypot(*expected)


def judge_declared_state(mode: str, commits: Sequence[Commit], reference: Sequence[Commit]) -> Row:
    """Compare the tensor in ``Checkpointer(state=...)``. ``commits`` must include a recovery."""
    averages = {commit.step: commit.average for commit in reference}
    for commit in commits:
        if not commit.is_average_on_device:
            return Row(mode, DECLARED_STATE, "failed", f"a tensor is on another device at step {commit.step}")
        if commit.step not in averages:
            return Row(mode, DECLARED_STATE, "failed", f"plain PyTorch did not reach step {commit.step}")
        if not _is_close(commit.average, averages[commit.step]):
            return Row(mode, DECLARED_STATE, "failed", f"a tensor differs at step {commit.step}")
    return Row(mode, DECLARED_STATE, "ok", "a moving average matches, and is on its device")


def judge_other_gpus(mode: str, commits: Sequence[Commit], reference: Sequence[Commit]) -> Row:
    """Fail if a worker has a CUDA context on another rank's GPU, unless it also has without ProcGuard."""
    expected = {(commit.worker, gpu) for commit in reference for gpu in commit.other_gpus}
    for commit in commits:
        for gpu in commit.other_gpus:
            if (commit.worker, gpu) not in expected:
                return Row(mode, OTHER_GPUS, "failed", f"worker {commit.worker} has a context on GPU {gpu}")
    return Row(mode, OTHER_GPUS, "ok", "no worker has an extra CUDA context")


def judge_fault(mode: str, fault: Fault, commits: Sequence[Commit], reference: Sequence[Commit]) -> Row:
    before = commits[: fault.first]
    after = commits[fault.first : fault.end]
    times = sorted(commit.at for commit in (before[-1], *after))
    pause_s = max(later - earlier for earlier, later in pairwise(times)) - fault.idle_s
    seen = {(commit.worker, commit.step) for commit in before}
    repeated = set()
    for commit in after:
        if (commit.worker, commit.step) in seen:
            repeated.add(commit.step)
        seen.add((commit.worker, commit.step))
    detail = f"pause {pause_s:.1f} s, steps repeated: {len(repeated)}"
    if fault.problem:
        return Row(mode, fault.name, "failed", f"{detail}, {fault.problem}")
    # A job that loses its state still reaches the right weights, by training again.
    if any(commit.step == 1 for commit in after):
        return Row(mode, fault.name, "failed", f"{detail}, training started over")
    # These faults must lose no step: a preempted job saves its last one, and a surviving replica has it.
    if repeated and (fault.name == PREEMPTION or (mode == REPLICAS and fault.name != KILL_ALL)):
        return Row(mode, fault.name, "failed", f"{detail}, expected none")
    return _judge_weights(mode, fault.name, detail, after, reference)


def is_standby_ready(events: Events) -> bool:
    names = [event["name"] for event in events if event["name"].startswith("standby")]
    return names[-1:] == ["standby ready"]


def warm_restart_problem(events: Events) -> str:
    """Return why the restart in these events does not count as warm, or an empty string."""
    for event in events:
        if event["name"] == "cold start":
            return f"the workers started cold, because {event['metadata']['reason']}"
    return "" if any(event["name"] == "warm start" for event in events) else "the workers started cold"


def mismatch_problem(events: Events, rank: int) -> str:
    """Return an empty string if a diagnosis blames only the rank that called the extra collective."""
    blamed = [event["metadata"]["ranks"] for event in events if event["name"] == "diagnosis"]
    return "" if [rank] in blamed else f"rank {rank} was not blamed"


def judge_cost(mode: str, phase: str, commits: Sequence[Commit], reference: Sequence[Commit]) -> Row:
    """Report the costs, which depend on the machine's load, and judge only the weights."""
    own = [commit for commit in commits if commit.phase == phase]
    plain = [commit for commit in reference if commit.phase == phase]
    if not (own and plain):
        return Row(mode, phase, "skipped", "not measured")
    step_s = max(commit.step_s for commit in own)
    plain_s = max(commit.step_s for commit in plain)
    peak = max(commit.peak_bytes for commit in own)
    plain_peak = max(commit.peak_bytes for commit in plain)
    detail = (
        f"step {step_s / plain_s:.2f}x ({step_s * 1000:.0f} ms), "
        f"memory {peak / plain_peak:.2f}x ({peak >> 20} MiB)"
    )
    return _judge_weights(mode, phase, detail, own, reference)


def _judge_weights(
    mode: str, check: str, detail: str, commits: Sequence[Commit], reference: Sequence[Commit]
) -> Row:
    by_step = {commit.step: commit for commit in reference}
    for commit in commits:
        if (expected := by_step.get(commit.step)) is None:
            return Row(mode, check, "failed", f"{detail}, plain PyTorch did not reach step {commit.step}")
        if not matches(commit, expected):
            return Row(mode, check, "failed", f"{detail}, weights differ at step {commit.step}")
    return Row(mode, check, "ok", f"{detail}, weights match")
