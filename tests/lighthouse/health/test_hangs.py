"""When the lighthouse evicts a hung replica under ``progress_timeout="auto"``, tested in virtual time.

A replica is evicted when it has blocked its peers for longer than the hang threshold. The threshold adapts to
the job's step time, and is higher during the first steps. To heal is to load the training state from a peer.
"""

from __future__ import annotations

import pytest

from procguard.lighthouse.events import LoopStalled
from procguard.wire.diagnosis_messages import Abort, SavedState, Vitals
from procguard.wire.messages import CauseKind, Phase, StopScope
from procguard.wire.snapshot_messages import MemberState
from tests.lighthouse.health.training_job import TrainingJob


class AutoJob(TrainingJob):
    """A job that uses ``progress_timeout="auto"`` and has committed ``steps`` steps."""

    def __init__(self, names="abc", min_replicas=1, steps=4, step_s=0.5):
        self.auto = {"has_auto_timeout": True, "progress_timeout_s": 600.0}
        super().__init__(names, min_replicas)
        self.commit(steps, step_s)

    def join(self, *names, **fields):
        return super().join(*names, **{**fields, **self.auto})

    def commit(self, steps=1, seconds=0.5):
        for _ in range(steps):
            self.set_phase(self.members, Phase.COMPUTE)
            super().commit(1, seconds)
            for trainer in self.trainers.values():
                trainer.progress += 1

    def hang(self, name, limit_s=700):
        """Block the peers in a collective, and return the seconds until ``name`` is evicted, or None."""
        self.set_phase(self.members.replace(name, ""), Phase.COLLECTIVE)
        for seconds in range(1, limit_s):
            self.advance(1.0)
            if self.state(name) is MemberState.FAILED:
                return seconds
        return None

    def heal(self, name, steps):
        self.request(*self.members.replace(name, ""), failed=True)
        self.await_quorum()
        self.commit(2)
        self.rejoin(name)
        self.request(name)
        self.commit(1 + steps)


@pytest.mark.parametrize(("step_s", "seconds"), [(0.5, 16), (3.0, 31)])
def test_the_hang_threshold_is_ten_times_the_step_time_and_at_least_15_seconds(step_s, seconds):
    job = AutoJob(step_s=step_s)
    assert job.hang("b") == pytest.approx(seconds, abs=1)
    assert "left behind" in job.expect_notice("b", CauseKind.STALLED).cause.text
    assert job.state("a") is job.state("c") is MemberState.ALIVE


def test_repeated_hangs_do_not_raise_the_threshold():
    job = AutoJob()
    for _ in range(5):
        assert job.hang("b") == 16
        job.advance(20.0)
        job.heal("b", steps=4)


def test_the_hang_threshold_for_the_first_steps_doubles_after_each_eviction():
    job = AutoJob(steps=1)
    assert job.hang("b") == 61
    job.heal("b", steps=0)
    assert job.hang("b") == 121


def test_recurring_slow_steps_raise_the_hang_threshold():
    job = AutoJob()
    for _ in range(2):
        job.commit(1, 12.0)
        job.commit(10)
    assert job.hang("b") == pytest.approx(25, abs=1)


def test_a_replica_that_reports_a_pause_is_not_evicted():
    job = AutoJob()
    job.set_phase("b", Phase.PAUSED)
    assert job.hang("b", 100) is None


def test_a_step_that_is_slow_on_all_replicas_evicts_none_and_raises_the_hang_threshold():
    job = AutoJob()
    job.advance(100.0)
    job.expect_no_notice()
    assert job.hang("b") == pytest.approx(101, abs=1)


@pytest.mark.parametrize(("saved", "seconds"), [(None, None), (SavedState(1.0, None, None, False), 601)])
def test_a_hung_replica_with_the_only_up_to_date_state_is_evicted_only_if_it_has_a_checkpoint(saved, seconds):
    """With a checkpoint, it is evicted after the full progress timeout instead of the hang threshold."""
    job = AutoJob("ab")
    job.trainer("a").step = 0
    job.send(job.trainer("b").listener_peer, Vitals(job.trainer("b").token, 0, 0, saved))
    assert job.hang("b") == seconds


def test_a_hung_replica_needed_for_min_replicas_is_evicted_after_half_the_progress_timeout():
    """Its peers have not timed out by then."""
    assert AutoJob("ab", min_replicas=2).hang("b") == 301


def test_time_in_which_the_lighthouse_was_suspended_does_not_count_toward_a_hang():
    job = AutoJob()
    assert job.hang("b", 6) is None
    job.now += 100.0
    job.step(LoopStalled(100.0))
    assert job.hang("b") == pytest.approx(11, abs=1)


def test_without_the_auto_progress_timeout_no_replica_is_evicted():
    job = TrainingJob("ab")
    job.commit(5)
    job.set_phase("a", Phase.COLLECTIVE)
    job.advance(100.0)
    job.expect_no_notice()


@pytest.mark.parametrize(("names", "min_replicas"), [("ab", 2), ("b", 1)])
def test_a_hung_replica_is_evicted_if_it_blocks_a_replica_that_waits_to_join(names, min_replicas):
    job = AutoJob(names, min_replicas, steps=0)
    job.join("c", phase=Phase.QUORUM)
    job.request("c")
    assert job.hang("b") == 60


def test_a_replica_that_must_stop_is_sent_an_abort_if_a_hung_peer_blocks_its_first_step():
    """The stop request (a drain) aborts the step within seconds, long before the hang threshold."""
    job = AutoJob("ab", steps=0)
    job.core.members.schedule_stop(job.core.members.jobs["train"].members["a"], StopScope.GROUP)
    job.hang("b", 5)
    assert not [message for message in job.trainer("a").inbox if isinstance(message, Abort)]
    job.advance(2.0)
    assert [message for message in job.trainer("a").inbox if isinstance(message, Abort)]


def test_a_lighthouse_restart_does_not_reapply_the_higher_threshold_for_the_first_steps():
    job = AutoJob()
    assert job.hang("b", 6) is None
    job.restart()
    assert job.hang("b") == pytest.approx(16, abs=1)


@pytest.mark.parametrize("source_phase", [Phase.COLLECTIVE, Phase.HEAL])
def test_a_healing_replica_is_evicted_only_after_its_state_transfer_stops_making_progress(source_phase):
    job = AutoJob("a")
    joiner = job.join("b", phase=Phase.QUORUM)
    job.request("b")
    job.commit()
    joiner.phase = Phase.HEAL
    job.set_phase("a", source_phase)
    for _ in range(20):
        job.advance(5.0)
        joiner.progress += 1
    job.advance(55.0)
    assert (job.state("b"), job.health.waited_for) == (MemberState.ALIVE, ("b",))
    job.advance(6.0)
    assert (job.state("a"), job.state("b")) == (MemberState.ALIVE, MemberState.FAILED)


def test_a_hung_replica_in_the_heal_phase_gets_no_extra_time_if_no_transfer_is_in_progress():
    job = AutoJob()
    job.set_phase("b", Phase.HEAL)
    assert job.hang("b") == 16
