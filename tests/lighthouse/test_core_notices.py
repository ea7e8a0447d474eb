"""What the lighthouse reports: failure notifications (notices), beacons and status snapshots.

Notices are published in numbered batches. A beacon is a periodic message with the sequence number of a job's
last batch. Each trainer has a monitor process (its listener), which sends a resync request to get the notices
that it has missed.
"""

from __future__ import annotations

import logging

import pytest

from procguard.lighthouse import notices as notice_log
from procguard.lighthouse.events import Log, MessageReceived, Publish
from procguard.wire.codec import encode
from procguard.wire.messages import Cause, CauseKind, NoticeBatch, Phase, Resync, Welcome
from procguard.wire.snapshot_messages import Counter, MemberState, Snapshot, SnapshotRequest
from tests.lighthouse.scenario import EPOCH, SETTINGS, Scenario


def names(batch: NoticeBatch) -> list[str]:
    return [notice.replica_id for notice in batch.notices]


class TestBatches:
    def test_failures_reported_together_are_published_in_one_notice_batch(self) -> None:
        scenario = Scenario()
        doomed = [f"r{number:03d}" for number in range(500)]
        scenario.join("a", *doomed)
        scenario.kill(*doomed)
        (batch,) = scenario.batches()
        assert sorted(names(batch)) == doomed
        assert (batch.epoch, batch.seq) == (EPOCH, 1)

    def test_heartbeat_timeouts_that_expire_together_are_published_in_one_notice_batch(self) -> None:
        scenario = Scenario()
        doomed = [f"r{number:03d}" for number in range(100)]
        scenario.join("a", *doomed)
        scenario.advance(1.0)
        scenario.silence(*doomed)
        scenario.advance(1.1)
        (batch,) = scenario.batches()
        assert sorted(names(batch)) == doomed

    def test_notice_batches_are_numbered_consecutively_within_each_job(self) -> None:
        scenario = Scenario()
        scenario.join("a", "b", "c", "other:a", "other:b")
        scenario.kill("a")
        scenario.kill("b", "other:a")
        assert [(batch.seq, names(batch)) for batch in scenario.batches()] == [(1, ["a"]), (2, ["b"])]
        assert [(batch.seq, names(batch)) for batch in scenario.batches("other")] == [(1, ["a"])]
        late = scenario.join("d")
        assert scenario.expect(late, Welcome).seq == 2

    def test_each_failure_or_leave_is_logged_with_the_replica_and_the_cause(self) -> None:
        scenario = Scenario()
        scenario.join("a", "b", "c")
        scenario.silence("a")
        scenario.kill("b", cause=Cause(CauseKind.PROCESS_EXIT, signal=11))
        scenario.leave("c", step=8)
        scenario.advance(1.1)
        lines = {effect.replica_id: effect for effect in scenario.effects if isinstance(effect, Log)}
        assert "Replica a timed out" in lines["a"].text
        assert "Replica b failed: killed by SIGSEGV" in lines["b"].text
        assert f"pid {scenario.trainer('b').process.pid} on host" in lines["b"].text
        assert "sending failure notification" in lines["b"].text
        assert "Replica c left at step 8" in lines["c"].text
        assert [lines[name].level for name in "abc"] == [logging.WARNING, logging.WARNING, logging.INFO]
        assert {line.job_id for line in lines.values()} == {"train"}


class TestBeacons:
    def test_each_job_gets_a_beacon_with_its_last_sequence_number_twice_per_second(self) -> None:
        scenario = Scenario()
        scenario.join("a", "b", "other:a")
        scenario.advance(0.4)
        scenario.kill("a")
        scenario.advance(9.7)
        beacons = scenario.beacons()
        assert 20 <= len(beacons) <= 21
        assert set(beacons) == {(EPOCH, 1)}
        assert set(scenario.beacons("other")) == {(EPOCH, 0)}

    def test_a_lighthouse_without_members_sends_no_beacons(self) -> None:
        scenario = Scenario()
        scenario.advance(5.0)
        assert [effect for effect in scenario.effects if isinstance(effect, Publish)] == []


class TestResync:
    def test_a_resync_returns_the_notices_after_the_listeners_last_sequence_number(self) -> None:
        scenario = Scenario()
        a = scenario.join("a", "b", "c", "d")
        for name in "bcd":
            scenario.kill(name)
        a = scenario.trainer("a")
        scenario.send(a.listener_peer, Resync(a.token, EPOCH, 1))
        assert scenario.expect(a, NoticeBatch)[:3] == (EPOCH, 3, tuple(scenario.notices[1:]))
        scenario.send(a.listener_peer, Resync(a.token, EPOCH, 3))
        assert scenario.expect(a, NoticeBatch)[:3] == (EPOCH, 3, ())

    def test_a_resync_from_before_a_lighthouse_restart_returns_the_last_notice_of_each_replica(self) -> None:
        scenario = Scenario()
        scenario.join("a", "b", "c")
        scenario.kill("b")
        scenario.join("b")
        scenario.kill("b")
        scenario.kill("c")
        a = scenario.trainer("a")
        scenario.send(a.listener_peer, Resync(a.token, EPOCH - 1, 3))
        resync = scenario.expect(a, NoticeBatch)
        assert (resync.epoch, resync.seq) == (EPOCH, 3)
        assert resync.notices == tuple(scenario.notices[1:]), "only the last incarnation of b is included"

    def test_a_resync_returns_the_last_notice_of_each_replica_if_missed_batches_were_dropped(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """The lighthouse keeps only a limited number of batches, and the listener is further behind."""
        monkeypatch.setattr(notice_log, "BATCHES_MAX", 4)
        scenario = Scenario()
        scenario.join("a")
        for name in "bcdefg":
            scenario.join(name)
            scenario.kill(name)
        a = scenario.trainer("a")
        scenario.send(a.listener_peer, Resync(a.token, EPOCH, 2))
        assert names(scenario.expect(a, NoticeBatch)) == ["d", "e", "f", "g"]
        scenario.send(a.listener_peer, Resync(a.token, EPOCH, 1))
        assert names(scenario.expect(a, NoticeBatch)) == ["b", "c", "d", "e", "f", "g"]

    def test_a_resync_from_a_failed_member_returns_the_notice_of_its_own_failure(self) -> None:
        scenario = Scenario()
        a = scenario.join("a")
        scenario.kill("a")
        scenario.send(a.listener_peer, Resync(a.token, EPOCH, 0))
        assert names(scenario.expect(a, NoticeBatch)) == ["a"]

    def test_a_resync_omits_notices_that_are_about_to_be_published(self) -> None:
        scenario = Scenario()
        a = scenario.join("a")
        scenario.join("b")
        with scenario.one_batch():
            scenario.kill("b")
            scenario.step(MessageReceived(a.listener_peer, Resync(a.token, EPOCH, 0)))
        scenario.kill("b")
        assert scenario.expect(a, NoticeBatch)[:3] == (EPOCH, 0, ())
        assert [names(batch) for batch in scenario.batches()] == [["b"]]


class TestSnapshot:
    def test_a_snapshot_shows_members_quorum_and_notices(self) -> None:
        scenario = Scenario()
        scenario.join("a", "b", "c")
        scenario.advance(1.0)
        scenario.request_quorum("a", "b", "c", step=4)
        scenario.advance(2.0)
        scenario.trainer("a").phase = Phase.HEAL
        scenario.send_heartbeat("a")
        scenario.kill("c")
        scenario.request_quorum("a", step=5)
        scenario.advance(0.05)
        viewer = scenario.new_trainer("viewer")
        scenario.send(viewer.trainer_peer, SnapshotRequest("train"))
        view = scenario.expect(viewer, Snapshot)
        assert view == scenario.core.snapshot("train", scenario.now)
        assert (view.epoch, view.settings) == (EPOCH, SETTINGS)
        assert view.uptime_s == pytest.approx(3.05)
        (job,) = view.jobs
        assert (job.job_id, job.min_replicas, job.seq) == ("train", 1, 1)
        assert job.quorum.replica_ids == ("a", "b", "c")
        assert job.quorum.age_s == pytest.approx(2.05)
        a, b, c = job.members
        assert (a.replica_id, a.state, a.waiting) == ("a", MemberState.ALIVE, True)
        assert a.ranks[0].phase is Phase.HEAL
        assert (b.waiting, b.step, b.incarnation) == (False, 4, scenario.trainer("b").incarnation)
        assert b.ranks[0].beat_age_s == pytest.approx(0.05)
        assert (c.state, c.cause) == (MemberState.FAILED, Cause(CauseKind.PROCESS_EXIT, signal=9))
        assert c.in_state_s == pytest.approx(0.05)
        assert c.ranks[0].process == scenario.trainer("c").process
        assert [shown.notice.replica_id for shown in job.notices] == ["c"]
        assert Counter("members that failed", 1) in view.counters

    def test_a_snapshot_contains_no_process_tokens_passwords_or_user_data(self) -> None:
        scenario = Scenario()
        scenario.join("a", "b")
        scenario.request_quorum("a", "b", data=b"of no interest")
        scenario.request_quorum("a")
        frame = encode(scenario.core.snapshot("", scenario.now))
        for name in "ab":
            assert scenario.trainer(name).token not in frame
        assert b"password of" not in frame
        assert b"of no interest" not in frame

    def test_a_snapshot_shows_one_job_or_all_jobs(self) -> None:
        scenario = Scenario()
        scenario.join("a", "other:a", "third:a")

        def jobs(job_id: str) -> list[str]:
            return [job.job_id for job in scenario.core.snapshot(job_id, scenario.now).jobs]

        assert jobs("other") == ["other"]
        assert jobs("") == ["other", "third", "train"]
        assert jobs("none such") == []

    def test_a_snapshot_shows_only_the_newest_notices(self) -> None:
        scenario = Scenario()
        scenario.join("a")
        for _ in range(30):
            scenario.join("b")
            scenario.kill("b")
        shown = [view.notice.incarnation for view in scenario.job().notices]
        assert len(shown) == 20
        assert shown == sorted(shown, reverse=True)
        assert shown[0] == scenario.trainer("b").incarnation
