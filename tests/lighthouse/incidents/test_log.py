"""How the lighthouse computes the cost of each incident, tested in virtual time.

An incident is the failure or departure of a replica. Its cost is the training steps and the time that the job
loses. A replica has healed once it has rejoined and caught up with its peers. In a rollback, the job resumes
from an earlier step.
"""

from __future__ import annotations

import pytest

from procguard.lighthouse.incidents.log import INCIDENTS_MAX, IncidentLog
from procguard.wire.messages import (
    BROKEN_QUORUM_MULTIPLIER,
    Cause,
    CauseKind,
    Incarnation,
    Notice,
    QuorumClaim,
    QuorumId,
)
from procguard.wire.snapshot_messages import CostView, IncidentView
from tests.lighthouse.scenario import SETTINGS, Scenario

STEP_S = 0.5
INTERVAL_S = SETTINGS.heartbeat_interval_s


def training(*names: str, steps: int = 3) -> Scenario:
    """Return a job whose replicas have committed ``steps`` steps and started the next one."""
    scenario = Scenario()
    scenario.join(*names)
    for step in range(steps + 1):
        scenario.request_quorum(*names, step=step)
        if step < steps:
            scenario.advance(STEP_S)
    return scenario


def incident(scenario: Scenario, index: int = 0) -> IncidentView:
    """Return the incident at ``index``, where 0 is the newest."""
    return scenario.job().incidents[index]


def cost(scenario: Scenario) -> CostView:
    found = scenario.job().cost
    assert found is not None
    return found


def test_a_job_without_incidents_reports_no_lost_steps_and_no_lost_time() -> None:
    scenario = Scenario()
    scenario.join("a", "b")
    assert cost(scenario) == CostView(0, 0, 0, 0.0, 0.0, None, 0.0)
    scenario.request_quorum("a", "b")
    scenario.advance(2.0)
    assert scenario.job().incidents == ()
    assert cost(scenario) == CostView(0, 0, 0, 0.0, pytest.approx(2.0), 1.0, 0.0)


def test_a_crash_in_the_middle_of_a_step_costs_that_step_and_the_time_until_the_next_quorum() -> None:
    scenario = training("a", "b", "c")
    scenario.advance(0.2)
    scenario.kill("c")
    opened = incident(scenario)
    assert (opened.number, opened.replica_id, opened.departure, opened.told_count) == (1, "c", False, 2)
    assert opened.cause.kind is CauseKind.PROCESS_EXIT
    assert opened.next_quorum_s is None
    assert opened.next_step_s is None
    assert opened.seconds_lost == pytest.approx(0.2), "the loss so far is shown before recovery"
    scenario.advance(0.1)
    scenario.request_quorum("a", "b", commit_failures=1)
    scenario.advance(STEP_S)
    scenario.request_quorum("a", "b", step=4)
    closed = incident(scenario)
    assert closed.next_quorum_s == pytest.approx(0.1)
    assert closed.next_step_s == pytest.approx(0.1 + STEP_S)
    assert (closed.next_step, closed.steps_lost) == (4, 1)
    assert closed.seconds_lost == pytest.approx(0.3), "from the quorum whose step was lost to the next one"
    assert (closed.healed_s, closed.healed_steps) == (None, None)
    seen = cost(scenario)
    assert (seen.failures, seen.departures, seen.steps_lost) == (1, 0, 1)
    assert seen.seconds_lost == pytest.approx(0.3)
    assert seen.training_ratio == pytest.approx(1 - 0.3 / (3 * STEP_S + 0.3 + STEP_S))


def test_the_settled_lost_time_never_decreases_even_if_the_estimated_lost_time_does() -> None:
    """The settled lost time is the part of the estimate that later reports can no longer revise.

    It is exported as a Prometheus counter, and Prometheus treats a decrease as a reset.
    """
    scenario = training("a", "b", "c")
    seen = []
    scenario.advance(0.4)
    scenario.kill("c")
    seen.append(cost(scenario))
    # Replicas a and b had committed the step before c crashed, so the estimate drops to zero.
    scenario.request_quorum("a", "b", step=4)
    seen.append(cost(scenario))
    scenario.advance(0.2)
    scenario.kill("b")
    seen.append(cost(scenario))
    scenario.request_quorum("a", step=4, commit_failures=1)
    seen.append(cost(scenario))
    assert [one.seconds_lost for one in seen] == pytest.approx([0.4, 0.0, 0.2, 0.2])
    assert [one.seconds_settled for one in seen] == pytest.approx([0.0, 0.0, 0.0, 0.2])


def test_a_replica_counts_as_healed_once_it_commits_a_step_with_its_peers() -> None:
    scenario = training("a", "b")
    scenario.kill("b")
    scenario.request_quorum("a", commit_failures=1)
    scenario.advance(STEP_S)
    scenario.join("b")
    scenario.request_quorum("b", step=0)
    scenario.request_quorum("a", step=4)
    scenario.advance(STEP_S)
    assert incident(scenario).healed_s is None, "it has rejoined, but is not up to date"
    scenario.request_quorum("a", "b", step=5)
    assert incident(scenario).healed_s == pytest.approx(2 * STEP_S)
    assert incident(scenario).healed_steps == 2


def test_a_heartbeat_timeout_costs_no_step_but_the_time_that_the_peer_waited_for_a_quorum() -> None:
    scenario = training("a", "b")
    scenario.silence("b")
    scenario.advance(STEP_S)
    # Replica a committed this step together with b, before b's failure was detected.
    scenario.request_quorum("a", step=4)
    scenario.advance(2.0)
    stopped = incident(scenario)
    assert stopped.cause.kind is CauseKind.HEARTBEAT_TIMEOUT
    assert stopped.silent_s == pytest.approx(1.0)
    assert stopped.next_quorum_s == pytest.approx(0.0), "replica a had already requested the quorum"
    assert stopped.steps_lost == 0
    assert 0.3 < stopped.seconds_lost < 0.7


def test_simultaneous_failures_are_separate_incidents_whose_cost_is_counted_once() -> None:
    scenario = training("a", "b", "c")
    scenario.advance(0.2)
    scenario.kill("b", "c")
    scenario.request_quorum("a", commit_failures=1)
    scenario.advance(STEP_S)
    scenario.request_quorum("a", step=4)
    assert [(i.number, i.replica_id, i.steps_lost) for i in scenario.job().incidents] == [
        (2, "c", 1),
        (1, "b", 1),
    ]
    assert cost(scenario)[:3] == (2, 0, 1)
    assert cost(scenario).seconds_lost == pytest.approx(0.2)


def test_a_step_lost_to_a_second_failure_counts_for_both_incidents_but_once_in_total() -> None:
    scenario = training("a", "b", "c")
    scenario.kill("c")
    scenario.request_quorum("a", "b", commit_failures=1)
    scenario.advance(0.1)
    scenario.kill("b")
    scenario.request_quorum("a", commit_failures=2)
    scenario.advance(STEP_S)
    scenario.request_quorum("a", step=4)
    assert [incident(scenario, index).steps_lost for index in (0, 1)] == [1, 2]
    assert cost(scenario).steps_lost == 2


def test_a_failure_that_invalidates_a_quorum_before_its_step_begins_costs_no_step() -> None:
    scenario = training("a", "b")
    scenario.kill("b")
    scenario.request_quorum("a", commit_failures=BROKEN_QUORUM_MULTIPLIER)
    scenario.advance(STEP_S)
    scenario.request_quorum("a", step=4)
    assert incident(scenario).steps_lost == 0
    assert incident(scenario).next_step == 4


def test_a_departure_between_two_steps_costs_nothing() -> None:
    scenario = training("a", "b")
    scenario.advance(STEP_S)
    scenario.leave("b", step=4)
    scenario.request_quorum("a", step=4)
    scenario.advance(STEP_S)
    scenario.request_quorum("a", step=5)
    left = incident(scenario)
    assert (left.departure, left.steps_lost, left.seconds_lost, left.next_step) == (True, 0, 0.0, 5)
    assert cost(scenario)[:4] == (0, 1, 0, 0.0)


def test_the_failure_of_a_member_outside_the_quorum_costs_nothing() -> None:
    scenario = training("a", "b")
    scenario.join("c")
    scenario.kill("c")
    # The peers also fail a commit, which must not be attributed to the failed member.
    scenario.request_quorum("a", "b", commit_failures=1)
    assert incident(scenario).steps_lost == 0
    assert cost(scenario)[:4] == (1, 0, 0, 0.0)


def test_resuming_from_a_checkpoint_loses_the_steps_since_that_checkpoint() -> None:
    scenario = training("a", "b", steps=9)
    scenario.kill("a", "b")
    scenario.advance(30.0)
    assert cost(scenario).observed_s == pytest.approx(9 * STEP_S), "the clock pauses without members"
    assert incident(scenario).seconds_lost == 0.0
    scenario.join("a", "b")
    scenario.request_quorum("a", "b", step=5)
    scenario.advance(STEP_S)
    scenario.request_quorum("a", "b", step=6)
    seen = cost(scenario)
    assert seen[:3] == (2, 0, 4)
    assert seen.seconds_lost == pytest.approx(4 * STEP_S + 30.0), "the four repeated steps count too"
    assert seen.observed_s == pytest.approx(10 * STEP_S + 30.0)
    assert [i.healed_s for i in scenario.job().incidents] == pytest.approx([30.0 + STEP_S] * 2)


def test_the_lost_steps_and_time_of_two_rollbacks_add_up() -> None:
    scenario = training("a", steps=9)
    for step in (5, 6):
        scenario.kill("a")
        scenario.join("a")
        scenario.request_quorum("a", step=step)
        scenario.advance(2.0)
        scenario.request_quorum("a", step=step + 1)
        scenario.advance(2.0)
        scenario.request_quorum("a", step=step + 2)
    assert cost(scenario).steps_lost == 4 + 1
    assert cost(scenario).seconds_lost == pytest.approx(4 * STEP_S + 2.0)


def test_a_step_that_one_replica_aborted_and_another_committed_costs_a_step_but_no_time() -> None:
    scenario = training("a", "b", "c")
    scenario.advance(0.2)
    scenario.kill("c")
    scenario.request_quorum("b", commit_failures=1)
    scenario.trainers["a"].step = 4
    scenario.advance(5.0)  # The replica that committed is busy for 5 s, for example with a checkpoint.
    scenario.request_quorum("a")
    assert (incident(scenario).steps_lost, incident(scenario).seconds_lost) == (1, 0.0)


def test_a_failed_commit_of_a_new_or_healing_replica_does_not_count_as_a_lost_step() -> None:
    scenario = training("a", "b", "c")
    scenario.join("healing")
    scenario.request_quorum("healing", step=0)
    scenario.request_quorum("a", "b", "c", step=4)
    scenario.kill("c")
    scenario.join("new")
    scenario.request_quorum("new", step=5, commit_failures=1)
    scenario.request_quorum("healing", step=0, commit_failures=1)
    scenario.request_quorum("a", "b", step=5)
    assert cost(scenario)[:4] == (1, 0, 0, 0.0)


def test_healed_steps_includes_the_steps_that_are_repeated_after_a_rollback() -> None:
    """``healed_steps`` is the number of steps that the job takes until the failed replica has healed."""
    scenario = training("a", "b", steps=9)
    scenario.kill("b")
    for step in (9, 10, 11):
        scenario.request_quorum("a", step=step)
    scenario.kill("a")
    scenario.join("a")
    scenario.request_quorum("a", step=5)
    scenario.join("b")
    scenario.request_quorum("b", step=0)
    scenario.request_quorum("a", step=6)
    scenario.request_quorum("a", "b", step=7)
    assert incident(scenario, 1).healed_steps == 2 + 2


def test_a_rollback_does_not_count_previously_lost_steps_and_time_again() -> None:
    scenario = training("a", "b", steps=6)
    scenario.kill("b")
    scenario.advance(5.0)
    scenario.request_quorum("a", commit_failures=1)  # The first failure costs one step and 5 s.
    scenario.advance(STEP_S)
    scenario.request_quorum("a", step=7)
    scenario.kill("a")
    scenario.join("a")
    scenario.request_quorum("a", step=4)
    assert cost(scenario).steps_lost == 1 + 3
    assert cost(scenario).seconds_lost == pytest.approx(5.0 + 3 * STEP_S)


def test_the_time_after_all_replicas_have_left_does_not_count_as_lost_time() -> None:
    scenario = training("a", "b")
    scenario.leave("a", step=4)
    scenario.leave("b", step=4)
    scenario.advance(100.0)
    ended = cost(scenario)
    assert ended[:4] == (0, 2, 0, 0.0)
    assert ended.observed_s == pytest.approx(3 * STEP_S)
    scenario.join("a")
    scenario.request_quorum("a")
    scenario.advance(1.0)
    assert cost(scenario).observed_s == pytest.approx(3 * STEP_S + 1.0)
    assert cost(scenario).seconds_lost == 0.0


def test_a_step_reported_only_in_a_leave_message_is_recorded_as_the_first_commit_after_a_crash() -> None:
    scenario = training("a", "b", "c")
    scenario.kill("c")
    scenario.request_quorum("a", "b", commit_failures=1)
    scenario.advance(STEP_S)
    scenario.leave("a", step=4)
    assert incident(scenario, 1).next_step == 4


def test_a_restarted_lighthouse_has_an_empty_incident_log() -> None:
    scenario = training("a", "b", "c")
    scenario.kill("c")
    scenario.restart()
    scenario.advance(1.0)
    assert scenario.job().incidents == ()
    assert cost(scenario)[:3] == (0, 0, 0)


def test_only_recent_incidents_are_kept_but_all_are_counted() -> None:
    scenario = training("a", "b")
    for _ in range(INCIDENTS_MAX + 5):
        scenario.kill("b")
        scenario.join("b")
    shown = scenario.job().incidents
    assert len(shown) == INCIDENTS_MAX
    assert shown[0].number == cost(scenario).failures == INCIDENTS_MAX + 5


# --- members that take several steps per quorum and report them only in heartbeats


def train_without_requests(scenario: Scenario, *names: str, steps: int) -> None:
    """Take ``steps`` steps without a quorum request, then wait for one heartbeat interval."""
    for _ in range(steps):
        scenario.advance(STEP_S)
        for name in names:
            scenario.trainers[name].step += 1
    scenario.advance(INTERVAL_S)


def test_the_cost_of_an_incident_is_computed_from_steps_reported_in_heartbeats() -> None:
    scenario = training("a", "b", "c")
    train_without_requests(scenario, "a", "b", "c", steps=20)
    scenario.advance(0.3)
    scenario.kill("c")
    scenario.request_quorum("a", "b", commit_failures=1)
    train_without_requests(scenario, "a", "b", steps=4)
    closed = incident(scenario)
    assert (closed.steps_lost, closed.next_step) == (1, 24)
    assert closed.seconds_lost == pytest.approx(0.3, abs=INTERVAL_S)
    assert closed.next_step_s == pytest.approx(STEP_S, abs=INTERVAL_S)
    assert cost(scenario).observed_s == pytest.approx(scenario.now)


def test_a_failure_between_two_steps_costs_nothing_if_steps_are_reported_only_in_heartbeats() -> None:
    scenario = training("a", "b", "c")
    train_without_requests(scenario, "a", "b", "c", steps=20)
    scenario.kill("c")
    scenario.request_quorum("a", "b")
    assert cost(scenario)[:4] == (1, 0, 0, pytest.approx(0.0, abs=INTERVAL_S))


def test_a_step_that_one_replica_aborted_and_another_had_not_started_costs_a_step_and_time() -> None:
    scenario = training("a", "b", "c")
    train_without_requests(scenario, "a", "b", "c", steps=20)
    scenario.advance(0.3)
    scenario.kill("c")
    scenario.request_quorum("b", commit_failures=1)
    scenario.request_quorum("a")
    assert incident(scenario).steps_lost == 1
    assert incident(scenario).seconds_lost == pytest.approx(0.3, abs=INTERVAL_S)


def test_a_restarted_lighthouse_computes_the_cost_of_a_failure_in_a_quorum_that_it_did_not_form() -> None:
    scenario = training("a", "b", "c")
    scenario.restart()
    train_without_requests(scenario, "a", "b", "c", steps=20)
    scenario.advance(0.3)
    scenario.kill("c")
    scenario.request_quorum("a", "b", commit_failures=1)
    seen = cost(scenario)
    assert (seen.failures, seen.steps_lost) == (1, 1)
    assert seen.seconds_lost == pytest.approx(0.3, abs=INTERVAL_S)
    assert seen.observed_s == pytest.approx(20 * STEP_S, abs=2 * STEP_S)


def test_a_replica_that_resumes_ahead_of_a_restarted_lighthouse_gives_no_negative_loss():
    log, incarnation = IncidentLog(), Incarnation(1, 1)
    quorum = QuorumClaim(QuorumId(1, 1), (("a", incarnation),))
    log.record_heartbeat("a", 40, None, now=1.0)
    log.record_incident(Notice("a", incarnation, Cause(CauseKind.LOST_IN_RESTART), 40), quorum, now=5.0)
    log.record_no_members(gracefully=False, now=5.0)
    log.record_heartbeat("a", 41, None, now=30.0)
    assert log.views(35.0)[0].seconds_lost == 0
    assert min(each for each in log.cost(35.0) if each is not None) >= 0


def test_a_wait_for_a_quorum_is_not_lost_time_while_another_replica_commits():
    """Counting it would also give a later rollback into those steps a negative time, which clients reject."""
    scenario = training("a", "b")
    scenario.request_quorum("a", step=4)
    for step in (5, 6):
        scenario.trainer("b").step = step
        scenario.advance(STEP_S)
    with scenario.one_batch():
        scenario.kill("b")
        scenario.join("b")
        scenario.request_quorum("b", step=6)
    assert incident(scenario).seconds_lost == pytest.approx(STEP_S - INTERVAL_S), "since step 6 was reported"

    scenario.kill("b")
    settled_s = cost(scenario).seconds_settled
    scenario.request_quorum("a", step=5, commit_failures=1)
    assert (incident(scenario).replica_id, incident(scenario).steps_lost) == ("b", 1)
    assert incident(scenario).seconds_lost == pytest.approx(STEP_S)
    assert cost(scenario).seconds_settled == pytest.approx(settled_s + STEP_S)
