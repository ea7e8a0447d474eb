"""How the lighthouse determines a job's outcome and handles returning replicas, tested in virtual time.

The outcome is running, finished, stopped or failed. A launch is one start of the whole job, and restarted
replicas keep their launch ID. In a rollback, the job continues from an earlier step.
"""

from __future__ import annotations

import pytest

from procguard.wire.feed_messages import EventKind, FeedEvent, FeedRequest
from procguard.wire.messages import (
    Blocked,
    Cause,
    CauseKind,
    LeaveReason,
    Rejected,
    Rejoin,
    StepReport,
    StopScope,
)
from procguard.wire.outcome_messages import GroupReport, JobOutcome, LaunchReport, LaunchStatus
from procguard.wire.snapshot_messages import MemberState
from tests.lighthouse.outcome.launch_scenario import LaunchScenario
from tests.lighthouse.trainer import JOB

JOIN_TIMEOUT_S = 60.0


def job_without_b(launch="first"):
    """Return a job in which replica b crashed at step 40 and replica a has reached step 100."""
    job = LaunchScenario()
    job.start("a", "b", launch=launch)
    job.train("a", "b", until=40)
    job.kill("b")
    job.train("a", start=40, until=100)
    return job


@pytest.mark.parametrize(
    ("reason", "outcome"),
    [
        (LeaveReason.FINISHED, JobOutcome.FINISHED),
        (LeaveReason.UNSTATED, JobOutcome.FINISHED),
        (LeaveReason.STOPPED, JobOutcome.STOPPED),
        (LeaveReason.JOB_STOPPED, JobOutcome.STOPPED),
        (LeaveReason.FAILED, JobOutcome.FAILED),
    ],
)
def test_the_outcome_depends_on_why_the_most_up_to_date_replica_left(reason, outcome):
    job = job_without_b()
    assert job.outcome.outcome is JobOutcome.RUNNING
    job.finish("a", reason)
    assert job.outcome[:2] == (outcome, 100)


def test_the_job_fails_if_one_replica_finishes_early_and_the_other_crashes_at_a_later_step():
    job = LaunchScenario()
    job.start("a", "b")
    job.train("a", "b", until=40)
    job.finish("b")
    job.train("a", start=40, until=50)
    job.kill("a")
    assert job.outcome[:2] == (JobOutcome.FAILED, 50)


def test_a_job_finishes_even_if_a_crashed_peer_had_committed_one_more_step():
    job = LaunchScenario()
    job.start("a", "b")
    job.train("a", "b", until=40)
    job.trainer("b").step = 41
    job.advance(0.2)
    job.kill("b")
    job.finish("a")
    assert job.outcome[:2] == (JobOutcome.FINISHED, 40)


def test_a_replica_one_step_behind_may_still_run_the_last_step_after_its_peer_has_finished():
    job = LaunchScenario()
    job.start("a", "b")
    job.train("a", "b", until=99)
    job.trainer("a").step = 100
    job.finish("a")
    assert job.request("b", step=99).directive is None
    assert job.outcome[:3] == (JobOutcome.FINISHED, 100, True)


def test_the_job_is_finished_if_its_last_replica_misses_its_heartbeats_but_then_finishes():
    """For example, the replica is evicted while it saves the final checkpoint."""
    job = job_without_b()
    job.silence("a")
    job.advance(2.0)
    job.finish("a")
    assert job.outcome.outcome is JobOutcome.FINISHED


@pytest.mark.parametrize("resumed_at", [0, 90, 99, 100])
@pytest.mark.parametrize("launch", ["first", ""])
def test_a_restarted_replica_does_not_train_after_the_job_has_finished(resumed_at, launch):
    job = job_without_b(launch)
    job.finish("a")
    job.start("b", launch=launch, attempt=1)
    directive = job.request("b", step=resumed_at).directive
    assert (directive.is_late, directive.lost_step) == (True, 100)
    job.kill("b")
    assert job.outcome[:2] == (JobOutcome.FINISHED, 100)


def test_an_evicted_replica_does_not_train_after_the_job_has_finished():
    job = LaunchScenario()
    job.start("a", "b")
    job.train("a", "b", until=40)
    job.silence("b")
    job.advance(2.0)
    job.train("a", start=40, until=100)
    job.finish("a")
    job.rejoin("b")
    assert job.request("b", step=40).directive.is_late


@pytest.mark.parametrize(("exited_attempt", "is_late"), [("", True), ("#0", False)])
def test_a_finished_replica_trains_again_after_a_restart_only_if_its_script_exited_on_its_own(
    exited_attempt, is_late
):
    """``exited_attempt`` names the last attempt that exited deliberately, e.g. with ``sys.exit(1)``."""
    job = job_without_b()
    job.finish("a")
    job.start("a", attempt=1, exited_attempt=exited_attempt)
    assert job.request("a", step=90).directive.is_late is is_late


@pytest.mark.parametrize("first_replica", ["a", "b"])
def test_a_new_launch_of_a_finished_job_trains_regardless_of_which_replica_starts_first(first_replica):
    job = job_without_b()
    job.finish("a")
    job.start(first_replica, launch="second")
    job.train(first_replica, until=5)
    assert job.outcome[:4] == (JobOutcome.RUNNING, 5, False, 0)


@pytest.mark.parametrize("launch", ["first", ""])
def test_a_script_that_has_finished_training_may_start_a_second_run_without_being_restarted(launch):
    job = job_without_b(launch)
    job.finish("a")
    job.start("a", launch=launch)
    job.train("a", until=5)
    assert job.outcome[:4] == (JobOutcome.RUNNING, 5, False, 0)


@pytest.mark.parametrize("second_run", [True, False])
def test_without_a_launch_id_a_replica_that_returns_after_the_job_has_finished_waits(second_run):
    """The replica trains if a peer starts a second training run within the join timeout.

    Otherwise, the lighthouse informs the replica that the job has already ended.
    """
    job = job_without_b(launch="")
    job.finish("a")
    job.start("b", launch="")
    assert job.request("b") is None
    if second_run:
        job.start("a", launch="")
        job.request_quorum("a")
    job.advance(JOIN_TIMEOUT_S)
    assert job.answer("b").directive.is_late is not second_run


def job_that_needs_two_replicas(launch):
    """Return a job in which replica c crashed at step 40, and replicas a and b have reached step 100."""
    job = LaunchScenario(min_replicas=2)
    job.start("a", "b", "c", launch=launch)
    job.train("a", "b", "c", until=40)
    job.kill("c")
    job.train("a", "b", start=40, until=100)
    return job


@pytest.mark.parametrize("launch", ["first", ""])
def test_a_late_replica_is_rejected_without_waiting_for_the_minimum_number_of_replicas(launch):
    job = job_that_needs_two_replicas(launch)
    job.finish("a")
    job.finish("b")
    job.start("c", launch=launch, attempt=1)
    directive = job.request("c", step=90).directive
    assert (directive.is_late, directive.lost_step) == (True, 100)


@pytest.mark.parametrize(
    ("launch", "attempt", "wait_s"),
    [("first", 1, 0.0), ("", 0, JOIN_TIMEOUT_S)],
    ids=["by a launcher", "by hand"],
)
def test_a_replica_that_is_waiting_to_join_is_rejected_when_the_last_of_its_peers_finishes(
    launch, attempt, wait_s
):
    job = job_that_needs_two_replicas(launch)
    job.start("c", launch=launch, attempt=attempt)
    job.finish("a")
    assert job.request("c", step=90) is None, "b may still need c for another step"
    job.finish("b")
    job.advance(wait_s + 1.0)
    assert job.answer("c").directive.is_late


@pytest.mark.parametrize(("first", "second"), [("first", "second"), ("", "")])
def test_the_first_replica_of_a_second_run_waits_for_the_minimum_number_of_replicas(first, second):
    job = job_that_needs_two_replicas(first)
    job.finish("a")
    job.finish("b")
    job.start("c", launch=second)
    job.request_quorum("c", ttl_s=4 * JOIN_TIMEOUT_S)
    job.advance(2 * JOIN_TIMEOUT_S)
    assert job.answer("c") is None
    job.start("a", launch=second)
    job.train("a", until=5)


def job_that_ends_before_c_rejoins(min_replicas, launch=""):
    """Return a job that has finished at step 100, and whose state at step 90 replica c has fetched."""
    job = LaunchScenario(min_replicas=min_replicas)
    serves = StepReport(serves_observers=True)
    job.start("a", "b", launch=launch)
    job.request_quorum("a", "b", step=89, report=serves)
    job.start("c", launch=launch)
    job.trainer("c").round = -1  # a client numbers this request 0, and its first regular one 1
    job.request_quorum("c", report=StepReport(observes=True))
    job.request_quorum("a", "b", step=90, report=serves)
    assert [each.step for each in job.answer("c").participants] == [90, 90, 0]
    job.train("a", "b", start=90, until=100)
    job.finish("a")
    job.finish("b")
    return job


@pytest.mark.parametrize("min_replicas", [1, 2])
def test_a_replica_that_has_fetched_the_jobs_state_waits_for_a_second_run_only_until_the_join_timeout(
    min_replicas,
):
    job = job_that_ends_before_c_rejoins(min_replicas)
    job.request_quorum("c", step=90, ttl_s=10 * JOIN_TIMEOUT_S)
    job.advance(JOIN_TIMEOUT_S + 1)
    directive = job.answer("c").directive
    assert (directive.is_late, directive.lost_step) == (True, 100)


@pytest.mark.parametrize("min_replicas", [1, 2])
def test_a_replica_that_has_fetched_the_jobs_state_joins_a_second_run_that_resumes_from_the_final_step(
    min_replicas,
):
    job = job_that_ends_before_c_rejoins(min_replicas)
    job.request_quorum("c", step=90, ttl_s=10 * JOIN_TIMEOUT_S)
    job.advance(JOIN_TIMEOUT_S - 5)
    assert job.answer("c") is None
    job.start("a", launch="")
    quorum = job.request("a", step=100)
    assert {each.replica_id: each.step for each in quorum.participants} == {"a": 100, "c": 90}
    assert quorum.directive is None


@pytest.mark.parametrize("launch", ["first", ""])
@pytest.mark.parametrize("second_run_step", [0, 5])
def test_a_second_run_does_not_heal_from_a_replica_that_is_left_over_from_the_first(launch, second_run_step):
    job = job_that_ends_before_c_rejoins(min_replicas=2, launch=launch)
    job.start("a", "b", launch=launch)
    if second_run_step:
        job.request_quorum("a", "b")
        job.advance(JOIN_TIMEOUT_S + 1)  # the first quorum waits for c
        job.train("a", "b", start=1, until=second_run_step)
    with job.one_batch():
        job.request_quorum("a", "b", step=second_run_step)
        job.request_quorum("c", step=90)
    directive = job.answer("c").directive
    assert directive is not None and (directive.is_late, directive.lost_step) == (True, 100)

    job.finish("c", LeaveReason.FAILED)
    job.advance(1.0)
    steps = {each.replica_id: each.step for each in job.answer("a").participants}
    assert steps == {"a": second_run_step, "b": second_run_step}
    assert job.outcome[:4] == (JobOutcome.RUNNING, second_run_step, False, 0)


@pytest.mark.parametrize("launch", ["first", ""])
def test_a_second_run_trains_although_a_leftover_replica_is_at_the_first_runs_final_step(launch):
    job = job_that_ends_before_c_rejoins(min_replicas=2, launch=launch)
    job.start("a", "b", launch=launch)
    with job.one_batch():
        job.request_quorum("a", "b", step=0)
        job.request_quorum("c", step=100)
    assert job.answer("c").directive.is_late
    job.finish("c", LeaveReason.FAILED)
    job.advance(1.0)
    quorum = job.answer("a")
    assert {each.replica_id: each.step for each in quorum.participants} == {"a": 0, "b": 0}
    assert not (quorum.directive and quorum.directive.is_late)


@pytest.mark.parametrize("launch", ["first", ""])
def test_a_replica_that_leaves_and_returns_heals_from_a_peer_that_has_not_stopped_training(launch):
    """The job counts as finished in between, because the peer is still at the step of the departure."""
    job = LaunchScenario(min_replicas=2)
    job.start("a", "b", launch=launch)
    job.train("a", "b", until=50)
    job.finish("a")
    job.start("a", launch=launch)
    with job.one_batch():
        job.request_quorum("a", step=0)
        job.request_quorum("b", step=50)
    quorum = job.answer("a")
    assert {each.replica_id: each.step for each in quorum.participants} == {"a": 0, "b": 50}
    assert quorum.directive is None


def job_in_which_b_misses_the_last_commit(launch, min_replicas):
    """Return a job in which replica a has finished at step 50, and replica b is still at step 49."""
    job = LaunchScenario(min_replicas=min_replicas)
    job.start("a", "b", launch=launch)
    job.train("a", "b", until=49)
    job.trainer("a").step = 50
    job.finish("a")
    return job


@pytest.mark.parametrize("launch", ["first", ""])
@pytest.mark.parametrize("min_replicas", [1, 2])
def test_a_replica_that_leaves_and_returns_heals_from_a_peer_that_missed_the_last_commit(
    launch, min_replicas
):
    job = job_in_which_b_misses_the_last_commit(launch, min_replicas)
    job.start("a", launch=launch)
    with job.one_batch():
        job.request_quorum("a", step=0)
        job.request_quorum("b", step=49)
    quorum = job.answer("b")
    assert {each.replica_id: each.step for each in quorum.participants} == {"a": 0, "b": 49}
    assert quorum.directive is None
    job.train("a", "b", start=50, until=60)
    assert job.outcome[:2] == (JobOutcome.RUNNING, 60)


@pytest.mark.parametrize(
    "second_launch",
    [
        "second",
        pytest.param(
            "first",
            marks=pytest.mark.xfail(
                strict=True, reason="A script's next phase looks like a replica that leaves and returns."
            ),
        ),
    ],
)
def test_a_second_run_does_not_start_from_the_state_of_a_replica_that_missed_the_last_commit(second_launch):
    job = job_in_which_b_misses_the_last_commit("first", min_replicas=1)
    job.start("a", launch=second_launch)
    with job.one_batch():
        job.request_quorum("a", step=0)
        job.request_quorum("b", step=49)
    job.finish("b", LeaveReason.FAILED)
    job.advance(1.0)
    assert [each.step for each in job.answer("a").participants] == [0]


@pytest.mark.parametrize("launch", ["first", ""])
def test_a_second_run_that_has_trained_does_not_heal_from_a_replica_that_missed_the_last_commit(launch):
    job = job_in_which_b_misses_the_last_commit(launch, min_replicas=1)
    job.silence("b")
    job.advance(2.0)
    job.start("a", launch=launch)
    job.train("a", until=5)
    job.rejoin("b")
    with job.one_batch():
        job.request_quorum("a", step=5)
        job.request_quorum("b", step=49)
    assert job.answer("b").directive.is_late


@pytest.mark.parametrize("min_replicas", [1, 2])
def test_a_slow_replica_without_a_launch_id_or_a_state_joins_the_second_run_of_its_peers(min_replicas):
    job = LaunchScenario(min_replicas=min_replicas)
    job.start("a", "b", launch="")
    job.train("a", "b", until=5)
    job.start("c", launch="")
    job.finish("a")
    job.finish("b")
    assert job.request("c") is None
    job.start("a", launch="")
    quorum = job.request("a")
    assert [each.replica_id for each in quorum.participants] == ["a", "c"]
    assert not quorum.directive.is_late


def test_a_rollback_reports_the_lost_steps_and_their_cause():
    job = job_without_b()
    job.kill("a")
    job.start("b", attempt=1)
    loss = job.request("b", step=70).directive.loss
    assert all(part in loss for part in ("30 steps", "replica a", "SIGKILL"))
    job.train("b", start=70, until=80)
    assert job.outcome.lost_steps == 30


def test_steps_count_as_lost_if_the_training_script_itself_returns_to_an_earlier_step():
    job = job_without_b()
    job.train("a", start=60, until=70)
    job.finish("a")
    assert job.outcome[:4] == (JobOutcome.FINISHED, 70, True, 40)


@pytest.mark.parametrize("replica_returns", [True, False])
def test_a_rollback_waits_up_to_the_join_timeout_for_an_unresponsive_replica_with_newer_state(
    replica_returns,
):
    job = job_without_b()
    job.silence("a")
    job.advance(2.0)
    job.start("b", attempt=1)
    assert job.request("b") is None
    job.advance(JOIN_TIMEOUT_S - 5)
    assert job.answer("b") is None
    if replica_returns:
        job.rejoin("a")
        job.request_quorum("a")
    job.advance(6.0)
    assert len(job.answer("b").participants) == 1 + replica_returns
    assert job.outcome.lost_steps == (0 if replica_returns else 100)


def test_a_rollback_stops_waiting_for_an_unresponsive_replica_before_the_quorum_request_expires():
    job = job_without_b()
    job.silence("a")
    job.advance(2.0)
    job.start("b", attempt=1)
    job.request_quorum("b", ttl_s=20.0)
    job.advance(12.0)
    assert job.answer("b").directive.lost_step == 100


GROUP = {"group_world_size": 2, "group_run": "run"}


def evicted_group():
    """Return a job with two groups of two ranks, in which group b was evicted after an OOM error."""
    job = LaunchScenario()
    job.join("a", "a/1", **GROUP)
    job.join("b", "b/1", **GROUP)
    for step in range(3):
        job.trainer("a/1").round = job.trainer("b/1").round = step + 1
        job.train("a", "b", start=step, until=step + 1)
    rank = job.trainer("b/1")
    job.send(rank.trainer_peer, Blocked(rank.token, rank.incarnation, "failed with OOM"))
    assert "OOM" in job.expect_notice("b", CauseKind.STALLED).cause.text
    job.advance(0.2)
    return job


def test_an_evicted_group_delays_no_quorum_and_joins_one_only_after_all_its_ranks_rejoin():
    job = evicted_group()
    job.rejoin("b/1")
    job.train("a", start=3, until=4)
    job.rejoin("b")
    assert len(job.request("a", "b", step=4).participants) == 2


def test_a_surviving_rank_is_rejected_once_another_rank_of_its_group_has_been_restarted():
    """The restarted rank has lost its state, so the group forms again only from restarted ranks."""
    job = evicted_group()
    survivor = job.trainer("b/1")
    job.rejoin(survivor)
    job.join("b", **GROUP)
    job.advance(0.2)
    assert [each.cause for each in survivor.inbox if isinstance(each, Rejoin)][-1] == Cause(
        CauseKind.SUPERSEDED
    )
    job.rejoin(survivor)
    assert isinstance(survivor.inbox[-1], Rejected)
    job.join("b/1", **GROUP)
    assert (job.state("b"), len(job.member("b").ranks)) == (MemberState.ALIVE, 2)


@pytest.mark.parametrize("peer_leaves_first", [True, False])
def test_a_replica_restarted_after_finishing_a_second_run_does_not_start_a_third(peer_leaves_first):
    """The script trains twice in a row, and the replica joins the second run by loading a peer's state."""
    job = job_without_b()
    job.finish("a")
    job.start("a")
    job.train("a", until=5)
    job.start("b", attempt=1)
    with job.one_batch():
        job.request_quorum("a", step=5)
        job.request_quorum("b")
    job.train("a", "b", start=6, until=10)
    job.finish("b")
    if peer_leaves_first:
        job.finish("a")
    job.start("b", attempt=1)
    if not peer_leaves_first:
        job.finish("a")
    assert job.request("b").directive.is_late


@pytest.mark.parametrize(("wait_s", "rolls_back"), [(5.0, False), (15.0, True)])
def test_a_rollback_waits_a_limited_time_for_the_most_up_to_date_replica_to_reconnect(wait_s, rolls_back):
    job = job_without_b()
    job.cut("a")
    job.start("b", attempt=1)
    job.request_quorum("b")
    job.advance(wait_s)
    job.request_quorum("b")
    assert (job.outcome.lost_steps > 0) is rolls_back


@pytest.mark.parametrize("was_up_to_date", [True, False])
def test_after_its_peer_finishes_a_lagging_replica_may_continue_only_if_it_was_once_up_to_date(
    was_up_to_date,
):
    job = LaunchScenario()
    job.start("a", "b")
    behind = 5 * was_up_to_date
    for ahead in (5, 6, 7):
        with job.one_batch():
            job.request_quorum("a", step=ahead)
            job.request_quorum("b", step=behind)
        assert job.answer("b") is not None
    job.leave("a", 8, LeaveReason.FINISHED)
    directive = job.request("b", step=behind).directive
    assert bool(directive and directive.is_late) is not was_up_to_date
    assert job.outcome[:4] == (JobOutcome.FINISHED, 8, True, 0)


def test_the_outcome_is_finished_not_stopped_if_the_replica_exits_before_a_stop_request_arrives():
    job = job_without_b()
    member = job.core.members.jobs[JOB].members["a"]
    job.core.members.schedule_stop(member, StopScope.GROUP, "requested by ann")
    job.finish("a", LeaveReason.UNSTATED)
    assert job.outcome.outcome is JobOutcome.FINISHED


def test_a_peers_current_step_counts_as_recoverable_only_while_the_peer_waits_for_a_quorum():
    """A peer that is not waiting may be stuck in the same step as the replica that needs its state."""
    job = LaunchScenario()
    job.start("a", "b")
    job.train("a", "b", until=10)
    member = job.core.members.jobs[JOB].members["a"]
    assert member.launch.recovery_threshold(member) == 10
    job.request_quorum("b", step=10)
    assert member.launch.recovery_threshold(member) == 11


def test_the_rollback_message_names_the_replica_that_left_after_an_error():
    job = job_without_b()
    job.finish("a", LeaveReason.FAILED)
    job.start("b", attempt=1)
    assert "replica a: left (after an error)" in job.request("b").directive.loss


def test_when_a_replica_finishes_the_launcher_must_stop_only_peers_that_are_behind():
    """A peer at the final step is not stopped, because it may still run code after its training loop."""
    scenario = LaunchScenario()
    scenario.start("a", "b", "c")
    scenario.trainer("a").step = scenario.trainer("b").step = 40
    scenario.advance(3.0)
    scenario.finish("a")
    groups = tuple(GroupReport(name, False, None, None, 0 if name == "a" else None) for name in "abc")
    effects = scenario.send(b"launcher", LaunchReport(JOB, "first", 1, 3, 0, False, groups, 0, None))
    (status,) = [each.message for each in effects if isinstance(getattr(each, "message", None), LaunchStatus)]
    assert {"b", "c"} & set(status.obsolete) == {"c"}


@pytest.mark.parametrize("has_finished", [False, True])
def test_a_late_replica_that_its_launcher_was_asked_to_stop_has_not_failed(has_finished):
    scenario = LaunchScenario()
    scenario.start("a", "b")
    scenario.train("a", "b", until=40)
    scenario.start("c")
    if has_finished:
        scenario.finish("a")
    groups = (GroupReport("c", False, None, None, None),)
    scenario.send(b"launcher", LaunchReport(JOB, "first", 1, 3, 0, False, groups, 0, None))
    scenario.kill("c")
    answer = scenario.send(b"launcher", FeedRequest(JOB, "token", "", 0, scenario.now, False, False, ()))[-1]
    kinds = [event.kind for _, event in answer.message.events if event.replica == "c"]
    assert kinds == [EventKind.FINISH if has_finished else EventKind.FAILURE]


@pytest.mark.parametrize(("exit_code", "expected"), [(None, ["ImportError"]), (1, [])], ids=["same", "rerun"])
def test_a_failed_start_before_any_replica_has_joined_belongs_to_its_launch(exit_code, expected):
    def report(name, node, code):
        groups = (GroupReport(name, False, None, None, code),)
        scenario.send(name.encode(), LaunchReport(JOB, "first", 1, 2, node, False, groups, 0, None))

    scenario, request = LaunchScenario(), FeedRequest(JOB, "token", "", 0, 100.0, False, False, ())
    report("a", 0, exit_code)
    report("b", 1, 1)
    note = FeedEvent(EventKind.FAILED_START, 0, "b", ("far",), "ImportError")
    for _ in range(2):
        scenario.send(b"b", request._replace(notes=(("key", note),)))
    report("a", 0, None)
    scenario.start("a")
    events = scenario.send(b"a", request)[-1].message.events
    assert [event.text for _, event in events if event.replica == "b"] == expected
