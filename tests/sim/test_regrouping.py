"""Simulated jobs whose replicas each lose a node. The simulator checks its invariants in each run."""

from __future__ import annotations

import re

import pytest

from stress.sim.jobs.plan import Fault, HostKind, JobPlan, Script, Start, shrinking_plan_of
from stress.sim.jobs.run import run_job

pytestmark = pytest.mark.slow


def trace_of(*faults, start=Start.DIRECTORY, steps=20, **options):
    options = {"nodes": 4, "script": Script(steps, save_every=3), "shares_launch_id": True, **options}
    lines = []
    plan = JobPlan(1, is_embedded=True, start=start, faults=faults, **options)
    assert run_job(plan, lines.append).violations == []
    return "\n".join(lines)


def kills(*steps):
    return [Fault(HostKind.SHRINK_BY_KILL, step, target=step) for step in steps]


def moves_at(trace):
    return [float(at) for at in re.findall(r"([\d.]+) +lighthouse: Moving", trace)]


def test_two_nodes_of_different_replicas_finish_the_job_from_its_last_checkpoint():
    trace = trace_of(*kills(5, 10))
    assert (len(moves_at(trace)), trace.count("EXITS with 0")) == (1, 2)
    assert re.search(r"forms \S+ of \d@9\n", trace.partition("Moving")[2])


@pytest.mark.release
def test_no_node_moves_if_a_spare_fills_a_gap():
    trace = trace_of(*kills(5, 10), spares=1)
    assert (moves_at(trace), trace.count("EXITS with 0")) == ([], 3)


@pytest.mark.release
def test_two_replicas_regroup_while_the_third_trains():
    trace = trace_of(*kills(5, 10), replicas=3, nodes=6, steps=90)
    assert (len(moves_at(trace)), trace.count("EXITS with 0")) == (1, 4)
    assert re.search(r"Quorum .*: 2 replicas", trace.partition("Moving")[2])
    assert "went back" not in trace


@pytest.mark.release
def test_no_node_moves_while_the_silent_node_of_the_only_copy_may_return():
    trace = trace_of(*kills(5), Fault(HostKind.FREEZE, 12, length_s=50.0))
    assert (moves_at(trace), trace.count("EXITS with 0")) == ([], 3)
    assert "went back" not in trace


@pytest.mark.release
def test_the_survivor_of_the_first_loss_outlasts_its_join_timeout_while_another_replica_trains():
    trace = trace_of(*kills(5, 110), steps=120, quorum_timeout_s=40.0)
    assert (len(moves_at(trace)), trace.count("EXITS with 0")) == (1, 2)


@pytest.mark.subset("1")
@pytest.mark.parametrize("seed", range(1, 13))
def test_a_random_job_that_loses_a_node_of_every_replica_violates_no_invariant(seed):
    result = run_job(shrinking_plan_of(seed))
    assert result.violations == [] and result.commits
