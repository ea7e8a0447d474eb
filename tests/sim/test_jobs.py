"""Deterministic simulations of whole training jobs, including their launchers and agents, under faults.

The simulator checks its invariants (correctness conditions) throughout each run, for example that no training
state is lost and that the job exits with the right code.
"""

from __future__ import annotations

import pytest
from click.testing import CliRunner

from stress.sim.__main__ import main
from stress.sim.jobs.plan import Fault, JobPlan, Kind, Script, fixed_plan_of, plan_of
from stress.sim.jobs.run import run_job as run

pytestmark = pytest.mark.slow


def trace_of(plan):
    lines = []
    assert run(plan, lines.append).violations == []
    return "\n".join(lines)


@pytest.mark.parametrize("seed", [*range(1, 9), 1450, 1840, 1984])
def test_randomly_generated_job_commits_steps_and_violates_no_invariant(seed):
    result = run(fixed_plan_of(seed))
    assert result.violations == [] and result.commits


def test_a_seed_always_gives_the_same_run():
    assert run(plan_of(3)).digest == run(plan_of(3)).digest


@pytest.mark.parametrize("kind", [Kind.PAUSE_ALL_NODES, Kind.RESET_CONNECTIONS, Kind.KILL_LIGHTHOUSE])
def test_replicas_that_span_nodes_finish_without_a_restart_despite_a_temporary_fault(kind):
    plan = JobPlan(1, nodes=4, script=Script(steps=12), faults=(Fault(kind, step=2, length_s=25.0),))
    trace = trace_of(plan)
    assert (trace.count("starts as"), trace.count("EXITS with 0")) == (4, 4)


@pytest.mark.core
def test_a_job_whose_ranks_are_all_killed_resumes_and_reports_the_number_of_lost_steps():
    kill = Fault(Kind.KILL_ALL_RANKS, step=7, delay_s=0.1)
    trace = trace_of(JobPlan(1, workers=2, script=Script(steps=9, save_every=4), faults=(kill,)))
    assert "The job lost 3 steps in total" in trace and "EXITS with 0" in trace


def test_simulator_command_with_combined_and_trace_options_prints_a_jobs_events_until_exit():
    """``--combined`` simulates a whole job, and ``--trace`` prints its events."""
    result = CliRunner().invoke(main, ["--combined", "--seed", "2", "--trace"])
    assert result.exit_code == 0 and "EXITS with" in result.output
