"""Simulated jobs whose lighthouse moves to another node. The simulator checks its invariants in each run."""

from __future__ import annotations

import re
from itertools import pairwise

import pytest

from procguard.lighthouse.outcome.launch import MAIN_SILENCE_S
from stress.sim.jobs.plan import Fault, HostKind, JobPlan, Kind, Script, Start, overlapping_plan_of, plan_of
from stress.sim.jobs.run import run_job


def trace_of(start, *faults, seed=1, **options):
    options = {"nodes": 2, "script": Script(steps=16), "shares_launch_id": True, **options}
    lines = []
    plan = JobPlan(seed, is_embedded=True, start=start, faults=faults, **options)
    assert run_job(plan, lines.append).violations == []
    return "\n".join(lines)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [2, 10, 57, 77, 135, 214, 234, 452, 481, 1411, 1858])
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


def limitation(reason):
    """Expect ``pytest.fail``. A failed assertion about the scenario itself is still an error."""
    return pytest.mark.xfail(raises=pytest.fail.Exception, reason=reason)


@pytest.mark.slow
@pytest.mark.parametrize(
    "start",
    [
        Start.ADDRESS,
        Start.SCRIPT,
        pytest.param(
            Start.DIRECTORY,
            marks=limitation(
                "With min_replica_size=1, the first replica trains alone until its peers have joined."
            ),
        ),
    ],
)
def test_no_step_is_lost_if_the_holder_is_lost_early_and_its_successor_soon_afterward(start):
    faults = Fault(HostKind.LOSE, step=6), Fault(HostKind.LOSE, step=11)
    trace = trace_of(start, *faults, seed=28, replicas=3, nodes=3)  # with this seed, the peers start late
    assert (trace.count("Took over"), trace.count("EXITS with 0")) == (2, 1)
    if rollback := re.search("the job went back.*", trace):
        pytest.fail(rollback[0])


@pytest.mark.slow
def test_no_step_is_lost_with_the_holder_if_it_must_wait_for_a_peer():
    trace = trace_of(Start.DIRECTORY, Fault(HostKind.LOSE, 6), seed=28, replicas=3, nodes=3, min_replicas=2)
    assert trace.count("EXITS with 0") == 2 and "went back" not in trace


@pytest.mark.slow
@pytest.mark.parametrize(
    "step",
    [
        pytest.param(
            20, marks=limitation("For a minute, a lost node may only be cut off, and able to take the lease.")
        ),
        pytest.param(160, marks=pytest.mark.release),
    ],
    ids=["soon", "after a minute"],
)
def test_training_continues_through_a_storage_outage_after_a_spare_has_replaced_a_lost_node(step):
    faults = Fault(HostKind.LOSE, step=4), Fault(HostKind.BROKEN_STORAGE, step, length_s=30.0)
    trace = trace_of(Start.DIRECTORY, *faults, spares=1, script=Script(steps=step + 15))
    assert trace.count("EXITS with 0") == 2
    outage = trace.partition("FAULT make storage return errors")[2]
    commits_at = [float(at) for at in re.findall(r"([\d.]+) .*: commits step", outage)]
    if (pause_s := max(later - earlier for earlier, later in pairwise(commits_at))) > 5.0:
        assert "The lighthouse has paused" in outage
        pytest.fail(f"training paused for {pause_s:.0f} s")


def test_a_launcher_that_starts_during_a_storage_outage_retries_and_joins():
    faults = Fault(HostKind.BROKEN_STORAGE, 4, length_s=20.0), Fault(HostKind.RESTART, 4, 0.5, 2.0)
    trace = trace_of(Start.DIRECTORY, *faults)
    assert (trace.count("Input/output error. Retrying"), trace.count("EXITS with 0")) == (1, 2)


@pytest.mark.slow
def test_a_node_that_returns_with_the_newest_state_gets_its_rank_back_from_a_spare_that_has_trained():
    faults = Fault(HostKind.SHRINK_BY_KILL, 40, target=5), Fault(HostKind.CUT_WITH_STORAGE, 40, length_s=24.0)
    trace = trace_of(Start.DIRECTORY, *faults, spares=2, script=Script(steps=70))
    repeated = trace.partition("the job went back")[2]
    assert "commits step 5\n" in repeated and "commits step 39\n" not in repeated
    assert trace.count("EXITS with 0") == 3


PREEMPTIBLE = Script(steps=40, save_every=3, start_s=8.0, stop_scope="group", stopped_exit_code=143)


@pytest.mark.slow
@pytest.mark.parametrize("delay_s", [0.0, 5.0], ids=["at once", "while the spare starts"])
def test_a_spare_finishes_the_job_after_all_other_nodes_were_preempted(delay_s):
    faults = Fault(HostKind.PREEMPT_OTHER, 16), Fault(HostKind.PREEMPT, 16, delay_s)
    trace = trace_of(Start.DIRECTORY, *faults, spares=1, script=PREEMPTIBLE)
    assert re.findall(r"EXITS with (\d+)", trace) == ["143", "143", "0"]


@pytest.mark.slow
@pytest.mark.parametrize("kind", [HostKind.PREEMPT, HostKind.PREEMPT_OTHER])
def test_a_spare_replaces_a_preempted_node_of_the_only_replica(kind):
    trace = trace_of(Start.DIRECTORY, Fault(kind, 16), replicas=1, spares=1, script=PREEMPTIBLE)
    assert re.findall(r"EXITS with (\d+)", trace) == ["143", "0", "0"]


@pytest.mark.slow
@pytest.mark.parametrize("kind", [Kind.SIGNAL, Kind.STOP_JOB])
def test_stopping_the_whole_job_also_ends_its_spare(kind):
    trace = trace_of(Start.DIRECTORY, Fault(kind, 16), spares=1, script=PREEMPTIBLE)
    assert re.findall(r"EXITS with (\d+)", trace) == ["143"] * 3


SAVES_SLOWLY = Script(steps=14, save_every=3, exit_s=30.0)


@pytest.mark.slow
def test_the_other_node_and_the_spare_wait_for_a_main_process_that_is_frozen_while_it_saves():
    trace = trace_of(Start.DIRECTORY, Fault(HostKind.FREEZE, 14, 3.0, 40.0), spares=1, script=SAVES_SLOWLY)
    assert (trace.count("starts as"), trace.count("EXITS with 0")) == (2, 3)


@pytest.mark.slow
@pytest.mark.parametrize(("replicas", "kind"), [(2, HostKind.LOSE), (1, HostKind.LOSE), (1, HostKind.SHRINK)])
def test_a_spare_saves_the_model_if_the_main_replica_loses_a_node_after_training(replicas, kind):
    trace = trace_of(Start.DIRECTORY, Fault(kind, 14, 3.0), replicas=replicas, spares=1, script=SAVES_SLOWLY)
    assert (trace.count(": is node "), trace.count("EXITS with 0")) == (3, 2)
    assert "commits step" not in trace.partition("FAULT")[2]


@pytest.mark.slow
def test_without_a_spare_the_job_fails_with_its_main_process_and_says_how_to_get_the_model():
    trace = trace_of(Start.ADDRESS, Fault(HostKind.LOSE, 14, 3.0), script=SAVES_SLOWLY)
    assert re.findall(r"EXITS with (\d+)", trace) == ["1"] and "Run the command again" in trace


@pytest.mark.slow
def test_a_job_whose_storage_never_records_its_success_still_exits_with_0():
    trace = trace_of(Start.DIRECTORY, Fault(HostKind.HUNG_STORAGE, 8, length_s=500.0, target=1))
    exits_at = [float(at) for at in re.findall(r"([\d.]+) .*EXITS with 0", trace)]
    assert len(exits_at) == 2 and MAIN_SILENCE_S < min(exits_at) <= max(exits_at) < 2 * MAIN_SILENCE_S


@pytest.mark.subset("1", "2")
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1, 41))
def test_a_random_job_with_two_faults_within_two_seconds_violates_no_invariant(seed):
    result = run_job(overlapping_plan_of(seed))
    assert result.violations == [] and result.commits


def test_a_node_takes_over_while_the_directory_is_full():
    trace = trace_of(Start.DIRECTORY, Fault(HostKind.FULL_STORAGE, 4, length_s=1e4), Fault(HostKind.LOSE, 10))
    assert (trace.count("Took over"), trace.count("EXITS with 0")) == (1, 1)


def test_a_launcher_on_a_copy_of_the_directory_does_not_replace_a_lost_node():
    faults = Fault(HostKind.COPY, 4), Fault(HostKind.SHRINK_BY_KILL, 4)
    trace = trace_of(Start.DIRECTORY, *faults, script=Script(steps=40))
    assert (trace.count("starts a job of its own"), trace.count(": is node ")) == (1, 2)


def test_a_spare_takes_the_rank_of_a_lost_holder():
    trace = trace_of(Start.DIRECTORY, Fault(HostKind.LOSE, step=4), spares=1, script=Script(steps=40))
    assert (trace.count(": is node "), trace.count("EXITS with 0")) == (3, 2)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "takeovers"),
    [(HostKind.FREEZE, 1), (HostKind.FREEZE_LAUNCHER, 0), (HostKind.CUT, 0), (HostKind.HUNG_STORAGE, 0)],
)
def test_the_lighthouse_moves_only_if_it_is_unreachable_and_its_lease_lapses(kind, takeovers):
    trace = trace_of(Start.ADDRESS, Fault(kind, step=4, length_s=20.0), script=Script(steps=50))
    assert (trace.count("Took over"), trace.count("EXITS with 0")) == (takeovers, 2)


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(33, id="a replacement arrives while the finishing nodes are frozen"),
        pytest.param(2226, id="node 0 of a relaunch takes an abandoned lease late"),
        pytest.param(2591, id="a rank joins after its peer has finished"),
    ],
)
def test_a_launch_that_overlaps_with_the_end_of_a_job_violates_no_invariant(seed):
    assert run_job(plan_of(seed)).violations == []
