"""How the lighthouse derives a job's health state, goodput and history from the committed steps.

Goodput is the fraction of time that the job spends on useful training. A job is stalled if it commits no step
for longer than the stall threshold.
"""

from __future__ import annotations

import pytest

from procguard.lighthouse.health.progress import HISTORY_MAX, History
from procguard.wire.codec import decode, encode
from procguard.wire.messages import LeaveReason, Phase
from procguard.wire.snapshot_messages import HealthIncidentKind, HealthState
from tests.lighthouse.health.training_job import TrainingJob


def test_the_health_state_goes_from_starting_to_training_to_finished_with_full_goodput():
    job = TrainingJob()
    job.advance(30.0)
    assert (job.health.state, job.health.goodput) == (HealthState.STARTING, None)
    job.commit(6)
    assert (job.health.state, job.health.step, job.health.goodput) == (HealthState.TRAINING, 6, 1.0)
    assert job.health.step_s == pytest.approx(1.0)
    for name in "abcd":
        job.leave(name, step=7)
    job.advance(30.0)
    assert (job.health.state, job.health.step, job.health.goodput) == (HealthState.FINISHED, 7, 1.0)
    assert job.events() == []


def test_a_stall_lowers_goodput_and_is_reported_with_the_replica_that_blocks_the_job():
    job = TrainingJob()
    job.commit(10, seconds=0.5)
    job.set_phase("abd", Phase.COLLECTIVE)
    job.advance(45.0)
    job.answer_probes(stack="File train.py, line 7")
    health = job.health
    assert (health.state, health.waited_for, health.stack) == (
        HealthState.STALLED,
        ("c",),
        "File train.py, line 7",
    )
    assert health.goodput == pytest.approx(0.1)
    assert job.job().cost.training_ratio == pytest.approx(0.1)
    snapshot = job.core.snapshot("", job.now)
    assert decode(encode(snapshot)) == snapshot

    job.commit(2, seconds=0.5)
    (stall,) = job.health.incidents
    assert (stall.kind, stall.replica_id, stall.step) == (HealthIncidentKind.STALL, "c", 10)
    assert stall.duration_s == pytest.approx(45.5, abs=0.6)
    assert job.health.stall_after_s == 10.0
    assert [event["state"] for event in job.events()] == ["stalled", "training"]
    assert sum(sample.steps for sample in job.health.history) >= 10


def test_the_stall_threshold_adapts_to_the_step_time_and_to_recurring_slow_steps():
    job = TrainingJob("ab")
    job.commit(6, seconds=3.0)
    assert job.health.stall_after_s == pytest.approx(30.0)
    job.commit(2, seconds=25.0)
    assert job.health.stall_after_s == pytest.approx(50.0)


def test_a_job_is_not_stalled_while_a_replica_reports_a_pause():
    job = TrainingJob("ab")
    job.commit(6)
    job.set_phase("a", Phase.PAUSED)
    job.advance(60.0)
    assert job.health.state is HealthState.PAUSED
    job.set_phase("a", Phase.COMPUTE)
    job.commit()
    assert (job.health.state, job.health.goodput, job.health.incidents) == (HealthState.TRAINING, 1.0, ())


def test_a_missing_replica_degrades_the_job_until_it_is_replaced():
    job = TrainingJob()
    job.commit(10)
    job.kill("d")
    job.request(*"abc")
    job.await_quorum()
    job.commit(10)
    assert job.health.state is HealthState.DEGRADED
    assert job.health.goodput == pytest.approx(70 / 80)
    job.join("e")
    job.request("e")
    job.commit(2)
    assert job.health.state is HealthState.TRAINING
    assert [event["event"] for event in job.events()] == [
        "replica_failed",
        "health_changed",
        "health_changed",
    ]


def test_a_job_whose_replicas_have_all_failed_is_stalled_not_finished():
    job = TrainingJob("ab")
    job.commit(2)
    job.kill("a", "b")
    assert job.health.state is HealthState.STALLED


def test_a_restarted_lighthouse_reports_a_stall_if_the_job_commits_no_new_step():
    """The step number that reconnecting replicas report must not count as a new commit."""
    job = TrainingJob("ab", stall_timeout_s=5.0)
    job.commit(3)
    job.restart()
    job.advance(6.0)
    assert (job.health.state, job.health.step, job.health.commit_age_s) == (HealthState.STALLED, 3, None)


def test_a_restarted_lighthouse_learns_the_last_step_from_a_departure():
    """The job keeps its cached quorum, and finishes before its next heartbeat."""
    job = TrainingJob("ab")
    job.commit(3)
    job.restart()
    job.advance(1.0)
    for name in "ab":
        job.leave(name, 4, LeaveReason.FINISHED)
    assert (job.health.state, job.health.step) == (HealthState.FINISHED, 4)


def test_a_replica_that_loads_its_state_slowly_is_awaited_and_the_job_is_degraded_not_stalled():
    """While the transfer makes progress, no quorum forms without the replica, even after the join timeout."""
    job = TrainingJob()
    job.commit(6)
    job.set_phase("d", Phase.HEAL)
    job.request(*"abc", failed=True)
    for _ in range(70):
        job.trainer("d").progress += 1
        job.advance(1.0)
    assert (job.health.state, job.answer("a")) == (HealthState.DEGRADED, None)


def test_the_throughput_history_has_a_bounded_size_and_preserves_the_step_rate():
    history = History()
    for second in range(5000):
        history.sample(3 * second, 4, 0.3, float(second))
    samples = history.view(5000.0)
    assert len(samples) < HISTORY_MAX
    assert {sample.steps / sample.duration_s for sample in samples} == {3.0}
    assert sum(sample.duration_s for sample in samples) > 4900
