"""The pauses of the same script with two replicas."""

from __future__ import annotations

from benchmarks.one_world.faults import ONCE, RECOVERY_LIMIT_S, TWICE, cases, run_faults
from benchmarks.one_world.trainer_job import RANKS, REPLICAS
from benchmarks.report import Case

FAULTS = {"kill": TWICE, "exception": TWICE, "freeze": TWICE, "hang": ONCE, "preemption": ONCE}


def measure(*, quick: bool) -> list[Case]:
    found = run_faults(REPLICAS, FAULTS, quick=quick)
    back_ms = [each.all_ranks_ms if each else None for each in found["kill"]]
    return [
        *cases(REPLICAS, found),
        Case.of_trials("killed replica is back", RANKS, back_ms, RECOVERY_LIMIT_S),
    ]
