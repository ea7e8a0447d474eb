"""The scenario of ``procguard demo``, run against simulated replicas.

The scenario is a sequence of actions: inject a fault, wait for a condition, restore the replica, and so on. A
survivor is a replica that the fault did not target. With ``proactive`` set, survivors are notified of a
failure instead of detecting it through a failed step.
"""

from __future__ import annotations

from random import Random

import pytest

from procguard.demo.faults import Fault, Kind, generate_faults
from procguard.demo.scenario import END_EVERY_STEPS, STEPS_MIN, STEPS_WITHOUT_VICTIM, WaitUntil, scenario
from procguard.demo.timeline import RunHistory
from tests.demo.fake_job import FakeJob

REPLICAS = ["0", "1", "2", "3"]


def simulated_run(*faults: Fault, proactive: bool = True) -> FakeJob:
    job = FakeJob(RunHistory(REPLICAS, proactive=proactive), notices=proactive)
    for action in scenario(faults, job.history):
        job.perform(action)
    return job


@pytest.mark.parametrize("kills", [0, 1, 3])
@pytest.mark.parametrize("proactive", [True, False])
def test_every_scenario_runs_to_completion_and_each_failed_replica_rejoins_training(
    kills: int, proactive: bool
) -> None:
    job = simulated_run(*generate_faults(Random(kills), REPLICAS, kills), proactive=proactive)
    assert job.actions == ["InjectFault", "RestoreReplica"] * (kills + 1) + ["Finish"]
    assert set(job.history.final_entries) == set(REPLICAS)
    assert job.history.step >= STEPS_MIN
    assert job.history.false_notices == 0
    for incident in job.history.incidents:
        assert incident.healed_at is not None
        assert len(incident.notified_at) == 3


@pytest.mark.parametrize("kills", [1, 2, 3])
def test_killing_one_rank_is_recorded_as_a_failure_and_recovery_of_all_ranks_of_its_replica(
    kills: int,
) -> None:
    history = RunHistory(REPLICAS, proactive=True, ranks=2)
    job = FakeJob(history)
    faults = generate_faults(Random(kills), REPLICAS, kills, ranks=2)
    for action in scenario(faults, history):
        job.perform(action)
    assert job.actions == ["InjectFault", "RestoreReplica"] * kills + ["Finish"]
    assert set(history.final_entries) == {
        f"{replica_id}/{rank}" for replica_id in REPLICAS for rank in (0, 1)
    }
    for fault, incident in zip(faults, history.incidents, strict=True):
        assert set(incident.victims) == {f"{fault.replica_id}/0", f"{fault.replica_id}/1"} == incident.healed
        assert set(incident.notified_at) == set(history.names) - set(incident.victims)
    assert job.step % END_EVERY_STEPS < END_EVERY_STEPS // 4, "all ranks get the request in time"


def test_a_fault_is_injected_only_after_its_planned_number_of_normal_steps() -> None:
    job = simulated_run(Fault(Kind.KILL, "1", 0, 80, 0.0), Fault(Kind.STOP, "2", 0, 100, 0.0))
    first, second = job.history.incidents
    assert first.step == 1 + 80 + 1
    assert second.step > first.step + 100


def test_a_suspended_replica_is_resumed_after_the_survivors_have_trained_without_it() -> None:
    job = simulated_run(Fault(Kind.STOP, "0", 0, 60, 0.0))
    (incident,) = job.history.incidents
    assert set(incident.steps_without_victim) == {"1", "2", "3"}
    assert incident.return_step - incident.step + 1 == STEPS_WITHOUT_VICTIM[Kind.STOP]


def test_the_scenario_does_not_proceed_past_a_fault_if_the_survivors_are_never_notified() -> None:
    history = RunHistory(REPLICAS, proactive=True)
    job = FakeJob(history, notices=False)
    with pytest.raises(AssertionError, match="the survivors detect the failure of 3"):
        for action in scenario([Fault(Kind.KILL, "3", 0, 60, 0.0)], history):
            job.perform(action)
    assert job.actions == ["InjectFault"]


def test_each_wait_action_has_a_readable_description_of_the_condition_it_waits_for() -> None:
    history = RunHistory(REPLICAS, proactive=True)
    job = FakeJob(history)
    conditions = []
    for action in scenario([Fault(Kind.KILL, "3", 0, 60, 0.0)], history):
        conditions += [action.description] if isinstance(action, WaitUntil) else []
        job.perform(action)
    assert conditions == [
        "all replicas train together",
        "all replicas reach step 61",
        "the survivors detect the failure of 3 and continue",
        "the new replica 3 has healed",
        f"all replicas reach step {STEPS_MIN}",
        "the last steps begin",
        "all replicas have finished",
    ]
