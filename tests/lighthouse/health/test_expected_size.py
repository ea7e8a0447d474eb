"""A job's health and goodput are measured against the size with which it was launched."""

from __future__ import annotations

import pytest

from procguard.cli.lighthouse_status import as_text
from procguard.env import Address
from procguard.wire.messages import LeaveReason, Provenance
from procguard.wire.outcome_messages import GroupReport, LaunchReport
from procguard.wire.snapshot_messages import HealthState
from tests.lighthouse.health.training_job import TrainingJob


def launched(names, replicas):
    job = TrainingJob(names, min_replicas=1)
    groups = tuple(map(GroupReport, names))
    job.send(b"launcher", LaunchReport(job.job().job_id, "launch", 1, replicas, 0, False, groups))
    return job


def test_a_replica_that_never_started_makes_the_job_degraded_and_lowers_goodput():
    job = launched("01", 3)
    job.commit(6)
    assert (job.health.state, job.health.expected_replicas) == (HealthState.DEGRADED, 3)
    assert job.health.goodput == pytest.approx(2 / 3)
    text = as_text(job.core.snapshot("", job.now), Address("host", 1))
    assert "2 of 3 replicas alive" in text and "replica 2 did not join" in text


def test_the_job_is_healthy_once_the_late_replica_trains():
    job = launched("01", 3)
    job.commit(6)
    job.join("2")
    job.request("2")
    job.commit(6)
    assert job.health.state is HealthState.TRAINING
    assert 2 / 3 < job.health.goodput < 1


def test_a_replica_that_left_gracefully_is_no_longer_expected():
    job = launched("012", 3)
    job.commit(6)
    job.leave("2", 6, LeaveReason.STOPPED)
    job.request("0", "1")
    job.await_quorum()
    job.commit(6)
    assert (job.health.state, job.health.expected_replicas) == (HealthState.TRAINING, 2)


def test_trainers_report_the_size_if_no_launcher_does():
    job = TrainingJob("a", min_replicas=1)
    job.join("b", provenance=Provenance(replicas=4))
    job.request("b")
    job.commit(6)
    assert (job.health.state, job.health.reason) == (HealthState.DEGRADED, "2 of 4 replicas are training")
