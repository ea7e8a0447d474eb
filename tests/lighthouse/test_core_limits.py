"""The lighthouse's memory use is bounded: each of its tables has a size limit or expires old entries.

A member is a replica that has joined the lighthouse. An ended member is one that has failed or left.
"""

from __future__ import annotations

import pytest

from procguard.lighthouse import admission, join_requests, member_list
from procguard.lighthouse.events import TopicSubscribed
from procguard.lighthouse.incidents import log
from procguard.wire.messages import (
    CauseKind,
    Incarnation,
    QuorumClaim,
    QuorumId,
    Rejected,
    Rejection,
    Welcome,
)
from procguard.wire.snapshot_messages import MemberState
from tests.lighthouse.scenario import EPOCH, Scenario


def test_a_new_job_is_rejected_at_the_job_limit_until_another_job_has_expired(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(admission, "JOBS_MAX", 2)
    monkeypatch.setattr(member_list, "ENDED_KEPT_S", 5.0)
    scenario = Scenario()
    scenario.join("one:a", "two:a")
    refused = scenario.join("three:a")
    assert scenario.expect(refused, Rejected).reason is Rejection.FULL
    scenario.join("two:b")
    assert scenario.state("two:b") is MemberState.ALIVE
    scenario.kill("one:a")
    scenario.advance(6.0)
    scenario.rejoin(refused)
    scenario.expect(refused, Welcome)


def test_a_new_replica_is_rejected_at_the_member_limit_but_a_restarted_one_may_rejoin(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(admission, "MEMBERS_MAX", 3)
    scenario = Scenario()
    scenario.join("a", "b", "c")
    refused = scenario.join("d")
    assert scenario.expect(refused, Rejected).reason is Rejection.FULL
    scenario.kill("b")
    scenario.join("b", "other:d")
    assert [m.replica_id for m in scenario.job().members] == ["a", "b", "c"]
    scenario.request_quorum("a", "b", "c")
    scenario.expect_quorum("a", "b", "c")


def test_the_member_limit_also_applies_to_members_restored_after_a_lighthouse_restart(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """After a restart, the lighthouse learns of members from the last quorum that a trainer reports."""
    monkeypatch.setattr(admission, "MEMBERS_MAX", 3)
    scenario = Scenario(restarted=True)
    a = scenario.new_trainer("a", incarnation=Incarnation(EPOCH - 1, 1))
    claimed = tuple((f"r{number:02d}", Incarnation(EPOCH - 1, 2)) for number in range(50))
    a.claimed = QuorumClaim(QuorumId(EPOCH - 1, 9), claimed)
    scenario.reconnect(a)
    assert [m.replica_id for m in scenario.job().members] == ["a", "r00", "r01"]
    later = (("r00", Incarnation(EPOCH - 1, 3)), ("r01", Incarnation(EPOCH - 1, 2)))
    a.claimed = QuorumClaim(QuorumId(EPOCH - 1, 10), later)
    scenario.reconnect(a)
    assert scenario.expect_notice("r00", CauseKind.SUPERSEDED).incarnation == claimed[0][1]
    assert scenario.member("r00").incarnation == later[0][1], "a known replica ID is exempt from the limit"


def test_only_a_limited_number_of_the_most_recently_ended_members_are_kept(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(member_list, "ENDED_KEPT_MAX", 2)
    scenario = Scenario()
    scenario.join("a")
    for name in "bcdef":
        scenario.join(name)
    for name in "bfdec":
        scenario.kill(name)
        scenario.advance(0.1)
    scenario.advance(0.5)
    assert [m.replica_id for m in scenario.job().members] == ["a", "c", "e"], "the latest failures are kept"
    assert len(scenario.core.members.by_token) == 3
    assert len(scenario.core.members.by_topic) == 3


def test_ended_members_are_removed_after_the_retention_time_and_so_is_their_empty_job(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(member_list, "ENDED_KEPT_S", 10.0)
    scenario = Scenario()
    scenario.join("a", "b")
    scenario.kill("b")
    scenario.advance(9.0)
    assert scenario.state("b") is MemberState.FAILED
    scenario.advance(2.0)
    assert [m.replica_id for m in scenario.job().members] == ["a"]
    scenario.kill("a")
    scenario.advance(11.0)
    assert scenario.core.snapshot("", scenario.now).jobs == ()
    assert not scenario.core.members.by_token
    beacons = len(scenario.beacons())
    scenario.advance(2.0)
    assert len(scenario.beacons()) == beacons


def test_a_failed_job_stays_in_the_status_snapshot_until_its_failure_records_expire(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(member_list, "ENDED_KEPT_S", 10.0)
    monkeypatch.setattr(log, "RETENTION_S", 60.0)
    scenario = Scenario()
    for job_id in ("failed", "left"):
        scenario.join(f"{job_id}:a", f"{job_id}:b", min_replicas=2)
        scenario.request_quorum(f"{job_id}:a", f"{job_id}:b")
        scenario.advance(2.0)
        scenario.leave(f"{job_id}:b")
    scenario.kill("failed:a")
    scenario.leave("left:a")
    scenario.advance(15.0)
    (job,) = scenario.core.snapshot("", scenario.now).jobs
    assert (job.job_id, job.members, job.incidents[0].replica_id) == ("failed", (), "a")
    scenario.join("failed:a")
    scenario.request_quorum("failed:a")
    scenario.expect_quorum("failed:a")
    cost = scenario.job("failed").cost
    assert cost is not None
    assert (cost.failures, cost.seconds_lost) == (1, 0.0), "the pause between runs is not a loss"
    scenario.leave("failed:a")
    scenario.advance(60.0)
    assert scenario.core.snapshot("", scenario.now).jobs == ()


def test_only_a_limited_number_of_jobs_without_members_are_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(member_list, "ENDED_KEPT_S", 10.0)
    monkeypatch.setattr(member_list, "ENDED_JOBS_MAX", 2)
    scenario = Scenario()
    for job_id in ("one", "two", "three"):
        scenario.join(f"{job_id}:a")
        scenario.request_quorum(f"{job_id}:a")
    scenario.advance(1.0)
    scenario.kill("one:a", "two:a", "three:a")
    scenario.advance(15.0)
    assert len(scenario.core.members.jobs) == 2


def test_pub_sub_subscriptions_beyond_the_limit_are_dropped_without_affecting_a_member(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(join_requests, "TOPICS_MAX", 10)
    scenario = Scenario()
    scenario.join("a")
    for number in range(50):
        scenario.step(TopicSubscribed(b"\0%d" % number))
    assert len(scenario.core._joins._subscribed_topics) == 10
    scenario.advance(2.0)
    assert scenario.state("a") is MemberState.ALIVE
    scenario.cut("a")
    scenario.advance(0.4)
    scenario.expect_notice("a", CauseKind.CONNECTION_LOST)


def test_the_number_of_deferred_replies_to_join_requests_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    """The lighthouse defers its reply to a join request until the sender subscribes to notifications."""
    monkeypatch.setattr(join_requests, "TOPICS_MAX", 10)
    scenario = Scenario()
    a = scenario.join("a")
    for number in range(50):
        a.topic = b"\0never %d" % number
        scenario.send(a.listener_peer, a.hello(claim=True, topic=True))
    assert len(scenario.core._joins._deferred_welcomes) == 10
    assert len(scenario.core.members.by_topic) == 1


def test_only_a_limited_number_of_exited_processes_are_remembered_and_barred_from_joining(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(member_list, "DEAD_TOKENS_MAX", 3)
    scenario = Scenario()
    dead = [scenario.new_trainer(f"r{number}") for number in range(5)]
    scenario.kill(*dead)
    answers = []
    for trainer in dead:
        trainer.inbox.clear()
        scenario.send(trainer.trainer_peer, trainer.hello())
        answers.append(type(trainer.inbox[0]))
    assert answers == [Welcome, Welcome, Rejected, Rejected, Rejected]
