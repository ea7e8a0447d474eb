"""Turns the workers' journals into the rows of the self-test's table. Does no I/O."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Literal, NamedTuple

from procguard.selftest.records import REPLICAS, Commit

KILL = "kill"
FREEZE = "freeze"
KILL_ALL = "kill all"
PREEMPTION = "preemption"
TOLERANCE = 1e-3
"""Relative to how far training has moved the weights. Replicas sum gradients in another order than DDP."""


class Row(NamedTuple):
    subject: str
    check: str
    status: Literal["ok", "failed", "skipped"]
    detail: str


@dataclass
class Fault:
    """``first`` and ``end`` delimit the commits from the fault to the recovery, as indices of the journal."""

    name: str
    first: int
    end: int | None = None
    idle_s: float = 0.0
    """How long a preempted job waited for the self-test to run it again."""


def matches(commit: Commit, expected: Commit) -> bool:
    return math.dist(commit.fingerprint, expected.fingerprint) < TOLERANCE * math.hypot(*expected.fingerprint)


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
    # A job that loses its state still reaches the right weights, by training again.
    if any(commit.step == 1 for commit in after):
        return Row(mode, fault.name, "failed", f"{detail}, training started over")
    if repeated and (fault.name == PREEMPTION or (mode == REPLICAS and fault.name != KILL_ALL)):
        return Row(mode, fault.name, "failed", f"{detail}, expected none")
    return _judge_weights(mode, fault.name, detail, after, reference)


def judge_cost(mode: str, phase: str, commits: Sequence[Commit], reference: Sequence[Commit]) -> Row:
    """Report the costs, which depend on the machine's load, and judge only the weights."""
    own, plain = ([commit for commit in journal if commit.phase == phase] for journal in (commits, reference))
    if not (own and plain):
        return Row(mode, phase, "skipped", "not measured")
    step_s, plain_s = (max(commit.step_s for commit in group) for group in (own, plain))
    peak, plain_peak = (max(commit.peak_bytes for commit in group) for group in (own, plain))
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
