"""Neither a hung nor a mismatched replica takes more from its peers than the guarantees allow."""

from __future__ import annotations

import multiprocessing
from dataclasses import replace

import pytest

from stress.sim.fleet import run
from stress.sim.member import TrainerProcess
from stress.sim.mutants import run_mutant
from stress.sim.schedule import edited_restart, long_hang

pytestmark = pytest.mark.slow
LAYOUTS = pytest.mark.parametrize(("members", "ranks"), [(2, 1), (3, 1), (2, 2)])


def trace_of(schedule):
    trace = []
    assert run(schedule, trace.append).violations == []
    return "\n".join(trace).partition("FAULT")[2]


@LAYOUTS
@pytest.mark.parametrize("check_state_every", [0, 1])
def test_a_hung_replica_costs_one_timeout_and_is_not_marked_as_failed(members, ranks, check_state_every):
    trace = trace_of(replace(long_hang(members), ranks=ranks, check_state_every=check_state_every))
    assert "excluded by" in trace
    assert (
        ranks > 1 or "has ended" not in trace
    )  # a replica's own ranks do not wait for one another this long


def test_a_slow_replica_that_the_job_needs_commits_the_step_that_it_has_computed():
    trace = trace_of(replace(long_hang(2), min_replicas=2, check_state_every=0))
    assert trace.count("lighthouse: quorum") == 1 and "excluded by" not in trace


def test_a_longer_join_timeout_still_keeps_a_slow_replica_in_the_quorum():
    schedule = long_hang(3)
    trace = trace_of(replace(schedule, settings=schedule.settings._replace(join_timeout_s=17.0)))
    assert "excluded by" not in trace


def test_a_replica_in_a_declared_pause_is_awaited_for_more_than_two_timeouts(monkeypatch):
    def pause_once(process, replica):
        if process.name == "m00" and replica.current_step() == 10:
            process.checker.line("FAULT pause")
            with replica.pause_progress("evaluation"):
                process.task.sleep(2.5 * process.plan.timeout_s)
            monkeypatch.undo()

    monkeypatch.setattr(TrainerProcess, "_apply_gray_failure", pause_once)
    trace = trace_of(replace(long_hang(3), faults=(), check_state_every=0))
    assert "commits" in trace and "excluded by" not in trace


@LAYOUTS
def test_only_the_replica_that_restarts_from_an_edited_script_raises(members, ranks):
    schedule = replace(edited_restart(members), ranks=ranks)
    raised = [line for line in trace_of(schedule).splitlines() if "exits with UsageError" in line]
    assert raised and all(schedule.faults[0].who[0] in line for line in raised)


def test_the_invariants_catch_bugs_in_these_rules():
    mutants = {
        "a mismatch counts against every member": "harmless-join",
        "a hung trainer requests a quorum": "one-timeout",
        "the join timeout follows the collective timeout": "one-timeout",
    }
    with multiprocessing.get_context("spawn").Pool(1, maxtasksperchild=1) as pool:
        assert {caught.name: caught.invariant for caught in pool.imap(run_mutant, mutants)} == mutants
