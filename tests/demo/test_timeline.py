"""How the demo's ``RunHistory`` derives detection times, recovery times, and lost steps from replica logs.

A quorum is the set of replicas that train a step together. It gets a new ID when its members change. A
survivor is a replica that the injected fault did not target. A notification tells a survivor that a replica
has failed or left.
"""

from __future__ import annotations

import pytest

from procguard.demo.faults import Fault, Kind
from procguard.demo.journal import Notified, StepFinished, TrainingFinished
from procguard.demo.timeline import Incident, RunHistory, Stage

KILL = Fault(Kind.KILL, "2", 0, 0, 0.5)
STOP = Fault(Kind.STOP, "2", 0, 0, 0.5)


def trained(*, proactive: bool = True, step: int = 10) -> RunHistory:
    """Return the history of three replicas that have committed a step together in quorum 5."""
    history = RunHistory("012", proactive=proactive)
    for replica_id in "012":
        history.add_entry(StepFinished(replica_id, 1.0, step, True, 5))
    return history


def after_fault(fault: Fault = KILL, *, proactive: bool = True) -> tuple[RunHistory, Incident]:
    history = trained(proactive=proactive)
    history.inject_fault(fault, 2.0)
    return history, history.incidents[0]


def test_the_start_of_training_is_recorded_once_all_replicas_commit_a_step_in_the_same_quorum() -> None:
    history = RunHistory("01", proactive=True)
    history.add_entry(StepFinished("0", 1.0, 3, True, 4))
    history.add_entry(StepFinished("1", 1.1, 4, True, 5))
    assert not history.all_training
    history.add_entry(StepFinished("0", 1.2, 4, True, 5))
    assert history.all_training
    assert history.milestones == [(1.2, Stage.TRAINING, None)]


def test_the_delay_from_a_fault_to_its_notification_is_recorded_per_survivor() -> None:
    history, incident = after_fault()
    history.add_entry(Notified("1", 2.002, "2", False))
    assert not any(milestone.stage is Stage.NOTIFIED for milestone in history.milestones)
    history.add_entry(Notified("0", 2.003, "2", False))
    assert incident.notified_ms == pytest.approx([3, 2])
    assert history.milestones[-1] == (2.003, Stage.NOTIFIED, incident)
    assert history.false_notices == 0


@pytest.mark.parametrize(
    "notified",
    [
        pytest.param(Notified("0", 2.1, "1", False), id="about a healthy replica"),
        pytest.param(Notified("0", 1.9, "2", False), id="before the fault"),
        pytest.param(Notified("2", 2.1, "2", False), id="to the restarted replica itself"),
    ],
)
def test_a_failure_notification_that_matches_no_injected_fault_counts_as_a_false_alarm(
    notified: Notified,
) -> None:
    history, incident = after_fault()
    history.add_entry(notified)
    assert history.false_notices == 1
    assert not incident.notified_at


def test_a_duplicate_failure_notification_counts_as_a_false_alarm() -> None:
    history, _ = after_fault()
    history.add_entry(Notified("0", 2.1, "2", False))
    history.add_entry(Notified("0", 2.2, "2", False))
    assert history.false_notices == 1


def test_a_notification_of_a_graceful_exit_counts_as_neither_a_detection_nor_a_false_alarm() -> None:
    history, incident = after_fault()
    history.add_entry(Notified("0", 2.1, "2", True))
    assert history.false_notices == 0
    assert not incident.notified_at


def test_recovery_time_lasts_until_all_survivors_commit_a_step_without_the_failed_replica() -> None:
    history, incident = after_fault()
    # Replica 0 still commits step 11 in the old quorum, which does not count as recovery.
    history.add_entry(StepFinished("0", 2.001, 11, True, 5))
    history.add_entry(StepFinished("1", 2.002, 10, False, 5))
    assert not incident.resumed_at
    history.add_entry(StepFinished("0", 2.020, 12, True, 6))
    assert incident.next_step_ms is None
    history.add_entry(StepFinished("1", 2.021, 12, True, 6))
    assert incident.next_step_ms == pytest.approx(21)
    assert incident.steps_lost == history.steps_lost == 1


def test_steps_committed_before_a_fault_but_read_after_it_do_not_count_as_recovery() -> None:
    history, incident = after_fault()
    for replica_id in "012":
        history.add_entry(StepFinished(replica_id, 1.9, 11, True, 6))
    assert (incident.step, incident.quorum) == (12, 6)
    assert not incident.resumed_at
    history.add_entry(StepFinished("0", 2.1, 12, True, 6))
    assert not incident.resumed_at


def test_with_notifications_disabled_a_failed_step_or_new_quorum_counts_as_failure_detection() -> None:
    history, incident = after_fault(proactive=False)
    history.add_entry(StepFinished("0", 7.0, 10, False, 5))
    history.add_entry(StepFinished("0", 7.1, 11, True, 6))
    # Replica 1 has no failed step. Its first step in the new quorum counts as its detection.
    history.add_entry(StepFinished("1", 7.2, 11, True, 6))
    assert incident.notified_ms == pytest.approx([5000, 5200])


def test_with_notifications_enabled_a_failed_step_does_not_count_as_failure_detection() -> None:
    history, incident = after_fault()
    history.add_entry(StepFinished("0", 2.1, 10, False, 5))
    assert not incident.notified_at


def test_a_restarted_replica_counts_as_recovered_once_it_commits_a_step_with_its_peers() -> None:
    history, incident = after_fault()
    for replica_id in "01":
        history.add_entry(StepFinished(replica_id, 2.5, 20, True, 6))
    history.restore_replica(3.0)
    history.add_entry(StepFinished("2", 4.0, 0, False, 0))
    assert incident.healed_at is None
    history.add_entry(StepFinished("2", 4.1, 31, True, 7))
    # The recovery time of a killed replica is measured from the kill.
    assert incident.healed_ms == pytest.approx(2100)
    assert history.milestones[-1].stage is Stage.HEALED
    assert history.steps_lost == 0


def test_a_suspended_replica_counts_as_recovered_only_once_it_commits_a_step_in_a_new_quorum() -> None:
    """After SIGCONT, the replica may first commit the step in which it was suspended. That does not count."""
    history, incident = after_fault(STOP)
    for replica_id in "01":
        history.add_entry(StepFinished(replica_id, 4.0, 20, True, 6))
    history.restore_replica(5.0)
    history.add_entry(StepFinished("2", 5.001, 11, True, 5))
    assert incident.healed_at is None
    history.add_entry(StepFinished("2", 5.040, 22, True, 7))
    # The recovery time of a suspended replica is measured from the SIGCONT.
    assert incident.healed_ms == pytest.approx(40)


def test_the_jobs_current_step_is_the_minimum_over_replicas_excluding_failed_ones() -> None:
    history, _ = after_fault()
    for replica_id in "01":
        history.add_entry(StepFinished(replica_id, 2.5, 20, True, 6))
    assert history.step == 20
    history.restore_replica(3.0)
    history.add_entry(StepFinished("2", 4.1, 21, True, 7))
    assert history.step == 20


def test_a_step_that_fails_on_all_replicas_without_an_injected_fault_counts_as_one_lost_step() -> None:
    history = trained()
    for replica_id in "012":
        history.add_entry(StepFinished(replica_id, 1.1, 10, False, 5))
    assert history.steps_lost == 1


def test_a_step_that_a_survivor_misses_while_healing_from_another_survivor_is_not_lost() -> None:
    """Replica 0 commits the step in which the fault occurs, but replica 1 discards it and falls behind."""
    history, incident = after_fault(STOP)
    history.add_entry(StepFinished("0", 2.01, 11, True, 5))
    history.add_entry(StepFinished("0", 3.0, 11, False, 5))
    history.add_entry(StepFinished("1", 3.0, 10, False, 5))
    history.add_entry(StepFinished("1", 3.1, 10, False, 5))
    assert incident.steps_lost == 1
    history.add_entry(StepFinished("0", 3.1, 11, False, 5))
    assert incident.steps_lost == 2, "an up-to-date survivor's steps still count"


def test_steps_that_fail_before_all_replicas_have_started_training_do_not_count_as_lost() -> None:
    history = RunHistory("012", proactive=True)
    history.add_entry(StepFinished("0", 1.1, 0, False, 0))
    assert history.steps_lost == 0


def test_the_end_of_the_run_is_recorded_only_once_all_replicas_have_finished() -> None:
    history = trained()
    for replica_id in "012":
        assert history.milestones[-1].stage is not Stage.ENDED
        history.add_entry(TrainingFinished(replica_id, 9.0, 10, 0.9, "ab"))
    assert history.milestones[-1] == (9.0, Stage.ENDED, None)
