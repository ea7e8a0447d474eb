"""A job's outcome, replicas that return after the job has ended, and rollbacks.

The outcome states whether the job is running, finished, stopped or failed. A launch is one start of the whole
job, and restarted replicas keep their launch ID. In a rollback, the job continues from an earlier step.
"""

from __future__ import annotations

import pytest

from procguard.wire.messages import Blocked, Cause, CauseKind, LeaveReason, Rejected, Rejoin, StopScope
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


def test_a_replica_that_leaves_early_does_not_finish_the_job():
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


def test_a_replica_may_repeat_the_last_step_after_its_peer_has_finished():
    job = LaunchScenario()
    job.start("a", "b")
    job.train("a", "b", until=99)
    job.trainer("a").step = 100
    job.finish("a")
    assert job.request("b", step=99).directive is None
    assert job.outcome[:3] == (JobOutcome.FINISHED, 100, True)


def test_a_replica_that_was_evicted_while_saving_still_finishes_the_job():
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
def test_a_finished_replica_may_train_again_only_after_a_deliberate_error_exit(exited_attempt, is_late):
    """The replica is restarted. It trains only if it reports that its previous attempt chose to exit."""
    job = job_without_b()
    job.finish("a")
    job.start("a", attempt=1, exited_attempt=exited_attempt)
    assert job.request("a", step=90).directive.is_late is is_late


@pytest.mark.parametrize("first", ["a", "b"])
def test_a_second_launch_trains_regardless_of_which_replica_starts_first(first):
    job = job_without_b()
    job.finish("a")
    job.start(first, launch="second")
    job.train(first, until=5)
    assert job.outcome[:4] == (JobOutcome.RUNNING, 5, False, 0)


@pytest.mark.parametrize("launch", ["first", ""])
def test_a_script_may_train_a_second_time(launch):
    job = job_without_b(launch)
    job.finish("a")
    job.start("a", launch=launch)
    job.train("a", until=5)
    assert job.outcome[:4] == (JobOutcome.RUNNING, 5, False, 0)


@pytest.mark.parametrize("second_run", [True, False])
def test_without_a_launch_id_a_replica_that_returns_after_the_job_has_finished_waits(second_run):
    """The replica trains if a peer starts a second run within the join timeout. Otherwise, it is too late."""
    job = job_without_b(launch="")
    job.finish("a")
    job.start("b", launch="")
    assert job.request("b") is None
    if second_run:
        job.start("a", launch="")
        job.request_quorum("a")
    job.advance(JOIN_TIMEOUT_S)
    assert job.answer("b").directive.is_late is not second_run


def test_a_rollback_reports_the_lost_steps_and_their_cause():
    job = job_without_b()
    job.kill("a")
    job.start("b", attempt=1)
    loss = job.request("b", step=70).directive.loss
    assert all(part in loss for part in ("30 steps", "replica a", "SIGKILL"))
    job.train("b", start=70, until=80)
    assert job.outcome.lost_steps == 30


def test_a_rollback_by_the_script_counts_as_lost_steps():
    job = job_without_b()
    job.train("a", start=60, until=70)
    job.finish("a")
    assert job.outcome[:4] == (JobOutcome.FINISHED, 70, True, 40)


@pytest.mark.parametrize("returns", [True, False])
def test_the_job_waits_for_a_suspected_replica_before_it_rolls_back(returns):
    job = job_without_b()
    job.silence("a")
    job.advance(2.0)
    job.start("b", attempt=1)
    assert job.request("b") is None
    job.advance(JOIN_TIMEOUT_S - 5)
    assert job.answer("b") is None
    if returns:
        job.rejoin("a")
        job.request_quorum("a")
    job.advance(6.0)
    assert len(job.answer("b").participants) == 1 + returns
    assert job.outcome.lost_steps == (0 if returns else 100)


def test_the_wait_for_a_suspected_replica_ends_before_the_quorum_timeout():
    job = job_without_b()
    job.silence("a")
    job.advance(2.0)
    job.start("b", attempt=1)
    job.request_quorum("b", ttl_s=20.0)
    job.advance(12.0)
    assert job.answer("b").directive.lost_step == 100


GROUP = {"group_world_size": 2, "group_run": "run"}


def evicted_group():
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


def test_a_partly_rejoined_group_delays_no_quorum_and_joins_once_complete():
    job = evicted_group()
    job.rejoin("b/1")
    job.train("a", start=3, until=4)
    job.rejoin("b")
    assert len(job.request("a", "b", step=4).participants) == 2


def test_a_restarted_rank_never_forms_a_group_with_a_rank_that_has_already_trained():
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
def test_a_replica_that_healed_into_a_second_run_does_not_start_a_third_when_restarted(peer_leaves_first):
    """A run is one training of the model from start to finish. A script may perform several runs."""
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


@pytest.mark.parametrize(("wait_s", "goes_back"), [(5.0, False), (15.0, True)])
def test_a_rollback_waits_for_the_most_up_to_date_replica_to_reconnect(wait_s, goes_back):
    job = job_without_b()
    job.cut("a")
    job.start("b", attempt=1)
    job.request_quorum("b")
    job.advance(wait_s)
    job.request_quorum("b")
    assert (job.outcome.lost_steps > 0) is goes_back


@pytest.mark.parametrize("was_up_to_date", [True, False])
def test_a_lagging_replica_may_repeat_the_last_steps_only_if_it_was_once_up_to_date(was_up_to_date):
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


def test_a_job_is_finished_not_stopped_if_its_replica_exits_without_receiving_a_drain():
    job = job_without_b()
    member = job.core.members.jobs[JOB].members["a"]
    job.core.members.schedule_stop(member, StopScope.GROUP, "requested by ann")
    job.finish("a", LeaveReason.UNSTATED)
    assert job.outcome.outcome is JobOutcome.FINISHED


def test_a_peer_at_the_same_step_can_restore_a_replica_only_while_it_requests_a_quorum():
    job = LaunchScenario()
    job.start("a", "b")
    job.train("a", "b", until=10)
    member = job.core.members.jobs[JOB].members["a"]
    assert member.launch.recoverable_step_bound(member) == 10
    job.request_quorum("b", step=10)
    assert member.launch.recoverable_step_bound(member) == 11


def test_a_rollback_names_a_replica_that_left_after_an_error():
    job = job_without_b()
    job.finish("a", LeaveReason.FAILED)
    job.start("b", attempt=1)
    assert "replica a: left (after an error)" in job.request("b").directive.loss


def test_a_replica_at_the_final_step_is_not_marked_obsolete_when_a_peer_finishes():
    """The replica may still have to run the code after its training loop."""
    scenario = LaunchScenario()
    scenario.start("a", "b", "c")
    scenario.trainer("a").step = scenario.trainer("b").step = 40
    scenario.advance(3.0)
    scenario.finish("a")
    groups = tuple(GroupReport(name, False, None, None, 0 if name == "a" else None) for name in "abc")
    effects = scenario.send(b"launcher", LaunchReport(JOB, "first", 1, 3, 0, False, groups, 0, None))
    (status,) = [each.message for each in effects if isinstance(getattr(each, "message", None), LaunchStatus)]
    assert {"b", "c"} & set(status.obsolete) == {"c"}
