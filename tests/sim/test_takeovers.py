"""Simulated jobs whose lighthouse moves to another node. The simulator checks its invariants in each run."""

from __future__ import annotations

import pytest

from sim.jobs.plan import Fault, HostKind, JobPlan, Script, Start, plan_of
from sim.jobs.run import run_job


def trace_of(start, *faults, **options):
    options = {"nodes": 2, "script": Script(steps=16), "shares_launch_id": True, **options}
    lines = []
    assert (
        run_job(JobPlan(1, is_embedded=True, start=start, faults=faults, **options), lines.append).violations
        == []
    )
    return "\n".join(lines)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [2, 10, 57, 77, 135, 452, 481])
def test_random_job_with_a_movable_lighthouse_violates_no_invariant(seed):
    plan = plan_of(seed)
    result = run_job(plan)
    assert plan.start and result.violations == [] and result.commits


@pytest.mark.slow
@pytest.mark.parametrize("start", list(Start))
def test_the_last_node_finishes_after_the_holder_and_its_successor_are_lost(start):
    losses = [Fault(HostKind.LOSE, step) for step in (12, 15)]
    trace = trace_of(start, *losses, replicas=3, nodes=3, script=Script(steps=18))
    assert (trace.count("Took over"), trace.count("EXITS with 0")) == (2, 1)
    assert "went back" not in trace


def test_a_spare_takes_the_rank_of_a_lost_holder():
    trace = trace_of(Start.DIRECTORY, Fault(HostKind.LOSE, step=4), spares=1, script=Script(steps=40))
    assert (trace.count(": is node "), trace.count("EXITS with 0")) == (3, 2)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "takeovers"),
    [(HostKind.FREEZE, 1), (HostKind.FREEZE_LAUNCHER, 0), (HostKind.CUT, 0), (HostKind.HUNG_STORAGE, 0)],
)
def test_the_lighthouse_moves_only_if_it_is_unreachable_and_its_lease_lapses(kind, takeovers):
    trace = trace_of(Start.HOME, Fault(kind, step=4, length_s=20.0), script=Script(steps=50))
    assert (trace.count("Took over"), trace.count("EXITS with 0")) == (takeovers, 2)
