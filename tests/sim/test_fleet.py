"""Deterministic simulations of a lighthouse (the coordination server) and its members under faults.

A member is a training process. A schedule is the list of faults of one run, generated from a seed or given
explicitly. The simulator checks its invariants (correctness conditions) throughout each run.
"""

from __future__ import annotations

import os
import subprocess
import sys
from dataclasses import replace

import pytest

from stress.sim.fleet import Fleet, run
from stress.sim.many import replay_line
from stress.sim.schedule import Fault, Kind, Schedule, mass_crash, one_hangs, schedule_of, undisturbed
from tests.harness.process import REPOSITORY

pytestmark = pytest.mark.slow


def schedule_with(*faults: Fault) -> Schedule:
    """Return a schedule with three members, a reliable network and only these faults."""
    return replace(undisturbed(3), faults=faults)


def fault(kind: Kind, *who: str, at: float = 5.0, length_s: float = 1.0, mode: str = "") -> Fault:
    return Fault(at, kind, who, length_s, 1.0, mode)


def lines(schedule: Schedule) -> list[str]:
    """Run the schedule, assert that it has no violations, and return its trace."""
    trace: list[str] = []
    assert run(schedule, trace.append).violations == []
    return trace


@pytest.mark.subset("1")
@pytest.mark.parametrize("first_seed", range(1, 31, 10))
def test_no_invariant_is_violated_under_fault_schedules_generated_from_fixed_seeds(first_seed: int) -> None:
    for seed in range(first_seed, first_seed + 10):
        violations = run(schedule_of(seed, 2, 8)).violations
        assert not violations, f"{violations[0]}\n{replay_line(seed, (2, 8))}"


@pytest.mark.parametrize(
    ("seed", "max_members"),
    [
        pytest.param(1255, 16, id="peers stay blocked past the join timeout"),
        pytest.param(2530, 8, id="the wrong end of a link holds the only other state"),
        pytest.param(2811, 8, id="a replica joins during a probe"),
        pytest.param(3349, 8, id="a peer crashes while a batch is bad"),
        pytest.param(4808, 8, id="the others are not a majority without it"),
    ],
)
def test_quarantine_of_a_faulty_replica_violates_no_invariant_when_other_faults_overlap(seed, max_members):
    """Quarantine excludes a replica that keeps disrupting steps. Each seed is a regression case."""
    assert run(schedule_of(seed, 2, max_members)).violations == []


def test_no_step_is_lost_if_a_replica_joins_at_the_end_of_a_quorums_first_step():
    assert run(schedule_of(4596, 2, 8)).violations == []


def test_delayed_quorum_request_does_not_make_the_lighthouse_reply_on_an_old_connection():
    """A request from a member's old connection arrives after the member has reconnected."""
    assert run(schedule_of(1429, 2, 8)).violations == []


@pytest.mark.core
def test_run_without_faults_commits_training_steps_and_violates_no_invariant() -> None:
    result = run(schedule_with())
    assert result.violations == []
    assert result.commits > 3 * 15


def test_thirty_simultaneous_crashes_are_all_reported() -> None:
    trace = lines(mass_crash(36, 30))
    assert sum(" has ended: killed by SIGKILL" in line for line in trace) == 30


@pytest.mark.core
def test_member_that_hangs_temporarily_is_not_marked_as_failed() -> None:
    assert not [line for line in lines(one_hangs()) if " has ended" in line]


@pytest.mark.core
def test_crash_of_a_member_is_reported_within_10_ms_and_the_restarted_member_rejoins() -> None:
    trace = lines(schedule_with(fault(Kind.CRASH, "m01")))
    (over,) = [line for line in trace if " has ended" in line]
    assert float(over.split()[0]) < 5.01
    assert [line for line in trace if "m01" in line and "joined" in line and float(line.split()[0]) > 6.0]


@pytest.mark.core
def test_crash_of_a_members_monitor_process_does_not_mark_any_member_as_failed() -> None:
    """The monitor process is a helper process that watches a member and reports its exit."""
    assert not [line for line in lines(schedule_with(fault(Kind.LISTENER, "m01"))) if " has ended" in line]


@pytest.mark.core
def test_member_suspended_by_sigstop_is_marked_as_failed_and_rejoins_after_it_resumes() -> None:
    trace = lines(schedule_with(fault(Kind.STOP, "m01", length_s=3.0)))
    assert [line for line in trace if "process stopped (SIGSTOP)" in line]
    assert [line for line in trace if "m01" in line and "joined" in line and float(line.split()[0]) > 8.0]


def test_killing_and_restarting_the_lighthouse_marks_no_member_as_failed() -> None:
    """The lighthouse restarts with its latest saved state, with an older one, or with none."""
    modes = ("while sending, own state", "after persisting, older state", "at once, none state")
    for mode in modes:
        trace = lines(schedule_with(fault(Kind.LIGHTHOUSE_KILL, mode=mode)))
        assert not [line for line in trace if " has ended" in line]
        assert [line for line in trace if "starts with epoch" in line]


@pytest.mark.release
def test_same_seed_reproduces_a_run_exactly_across_processes_and_python_hash_seeds() -> None:
    code = """
from stress.sim.fleet import run
from stress.sim.schedule import schedule_of
print(*[run(schedule_of(seed)).digest for seed in (3, 5)])
"""
    digests = set()
    for hash_seed in ("1", "2"):
        environ = {**os.environ, "PYTHONHASHSEED": hash_seed, "PYTHONPATH": str(REPOSITORY)}
        ran = subprocess.run(
            [sys.executable, "-c", code], env=environ, capture_output=True, text=True, timeout=60, check=True
        )
        digests.add(ran.stdout)
    assert len(digests) == 1
    first, second = digests.pop().split()
    assert first != second
    assert first == run(schedule_of(3)).digest, "earlier runs in this process must not matter"


def test_finished_run_leaves_no_simulated_process_or_thread_alive() -> None:
    fleet = Fleet(schedule_of(2, 3, 3))
    fleet.run()
    assert fleet.processes == {}
    assert all(process.os_process.dead and not process.os_process.tasks for process in fleet.retired)
