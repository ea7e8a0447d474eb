"""What ``RunHistory`` infers from the events that replicas log, even if they arrive late or interleaved.

A survivor is a replica that the injected fault did not target. A notification is the lighthouse's message
that a replica has failed. The notification counts as false if no injected fault explains it.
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


def test_training_begins_when_all_replicas_share_a_quorum() -> None:
    history = RunHistory("01", proactive=True)
    history.add_entry(StepFinished("0", 1.0, 3, True, 4))
    history.add_entry(StepFinished("1", 1.1, 4, True, 5))
    assert not history.all_training
    history.add_entry(StepFinished("0", 1.2, 4, True, 5))
    assert history.all_training
    assert history.milestones == [(1.2, Stage.TRAINING, None)]


def test_the_notification_delay_is_recorded_per_survivor() -> None:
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
def test_a_notification_without_a_matching_fault_counts_as_false(notified: Notified) -> None:
    history, incident = after_fault()
    history.add_entry(notified)
    assert history.false_notices == 1
    assert not incident.notified_at


def test_a_duplicate_notification_counts_as_false() -> None:
    history, _ = after_fault()
    history.add_entry(Notified("0", 2.1, "2", False))
    history.add_entry(Notified("0", 2.2, "2", False))
    assert history.false_notices == 1


def test_a_graceful_departure_is_not_a_failure() -> None:
    history, incident = after_fault()
    history.add_entry(Notified("0", 2.1, "2", True))
    assert history.false_notices == 0
    assert not incident.notified_at


def test_recovery_time_lasts_until_all_survivors_commit_a_step_without_the_failed_replica() -> None:
    history, incident = after_fault()
    history.add_entry(StepFinished("0", 2.001, 11, True, 5))  # its collective was complete before the kill
    history.add_entry(StepFinished("1", 2.002, 10, False, 5))
    assert not incident.resumed_at
    history.add_entry(StepFinished("0", 2.020, 12, True, 6))
    assert incident.next_step_ms is None
    history.add_entry(StepFinished("1", 2.021, 12, True, 6))
    assert incident.next_step_ms == pytest.approx(21)
    assert incident.steps_lost == history.steps_lost == 1


def test_late_entries_from_before_the_fault_do_not_count_as_recovery() -> None:
    history, incident = after_fault()
    for replica_id in "012":
        history.add_entry(StepFinished(replica_id, 1.9, 11, True, 6))
    assert (incident.step, incident.quorum) == (12, 6)
    assert not incident.resumed_at
    history.add_entry(StepFinished("0", 2.1, 12, True, 6))
    assert not incident.resumed_at


def test_without_notifications_a_failed_step_or_new_quorum_counts_as_detection() -> None:
    history, incident = after_fault(proactive=False)
    history.add_entry(StepFinished("0", 7.0, 10, False, 5))
    history.add_entry(StepFinished("0", 7.1, 11, True, 6))
    history.add_entry(StepFinished("1", 7.2, 11, True, 6))  # detects the failure from the new quorum
    assert incident.notified_ms == pytest.approx([5000, 5200])


def test_with_notifications_a_failed_step_does_not_count_as_detection() -> None:
    history, incident = after_fault()
    history.add_entry(StepFinished("0", 2.1, 10, False, 5))
    assert not incident.notified_at


def test_a_restarted_replica_counts_as_healed_once_it_commits_a_step_with_its_peers() -> None:
    history, incident = after_fault()
    for replica_id in "01":
        history.add_entry(StepFinished(replica_id, 2.5, 20, True, 6))
    history.restore_replica(3.0)
    history.add_entry(StepFinished("2", 4.0, 0, False, 0))
    assert incident.healed_at is None
    history.add_entry(StepFinished("2", 4.1, 31, True, 7))
    assert incident.healed_ms == pytest.approx(2100)  # since the kill
    assert history.milestones[-1].stage is Stage.HEALED
    assert history.steps_lost == 0


def test_a_resumed_replica_has_not_healed_by_finishing_its_old_step() -> None:
    """After SIGCONT, a replica may commit the step in which it was suspended.

    Only a commit in a new quorum counts as healing.
    """
    history, incident = after_fault(STOP)
    for replica_id in "01":
        history.add_entry(StepFinished(replica_id, 4.0, 20, True, 6))
    history.restore_replica(5.0)
    history.add_entry(StepFinished("2", 5.001, 11, True, 5))
    assert incident.healed_at is None
    history.add_entry(StepFinished("2", 5.040, 22, True, 7))
    assert incident.healed_ms == pytest.approx(40)  # since the SIGCONT


def test_job_step_is_the_lowest_step_of_the_replicas_that_are_not_down() -> None:
    history, _ = after_fault()
    for replica_id in "01":
        history.add_entry(StepFinished(replica_id, 2.5, 20, True, 6))
    assert history.step == 20
    history.restore_replica(3.0)
    history.add_entry(StepFinished("2", 4.1, 21, True, 7))
    assert history.step == 20


def test_a_step_lost_without_a_fault_is_counted_once() -> None:
    history = trained()
    for replica_id in "012":
        history.add_entry(StepFinished(replica_id, 1.1, 10, False, 5))
    assert history.steps_lost == 1


def test_steps_that_fail_before_training_begins_are_not_counted() -> None:
    history = RunHistory("012", proactive=True)
    history.add_entry(StepFinished("0", 1.1, 0, False, 0))
    assert history.steps_lost == 0


def test_the_run_ends_when_all_replicas_have_finished() -> None:
    history = trained()
    for replica_id in "012":
        assert history.milestones[-1].stage is not Stage.ENDED
        history.add_entry(TrainingFinished(replica_id, 9.0, 10, 0.9, "ab"))
    assert history.milestones[-1] == (9.0, Stage.ENDED, None)
