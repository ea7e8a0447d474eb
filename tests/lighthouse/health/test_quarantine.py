"""When the lighthouse quarantines a faulty replica and when it readmits it, tested in virtual time.

A quarantined replica is left out of quorums. It runs trial steps, alone and without committing them. It is
readmitted after it passes a probe, which checks its trial steps and its network path. To heal is to load the
training state from a peer.
"""

from __future__ import annotations

import pytest

from procguard.wire.diagnosis_messages import Abort
from procguard.wire.messages import Failure, Phase
from procguard.wire.snapshot_messages import HealthIncidentKind, HealthState
from tests.lighthouse.health.training_job import ERROR, PEER, TrainingJob


@pytest.fixture
def job():
    job = TrainingJob()
    job.commit(2)
    return job


def test_a_replica_is_quarantined_after_three_failed_steps(job):
    job.fail(2, b=ERROR)
    assert job.members == "abcd"
    job.fail(b=ERROR)
    job.commit()
    assert (job.members, job.quarantined(), job.health.failed_steps) == ("acd", "b", 3)
    assert job.health.state is HealthState.DEGRADED
    assert "ECC" in job.member("b").quarantine.reason


@pytest.mark.parametrize("failure_streaks", [[1] * 20, [2] * 20, [1, 4, 1, 10, 2, 20]])
def test_failed_steps_between_commits_cause_no_quarantine_but_a_much_longer_streak_does(job, failure_streaks):
    """A script that skips bad batches fails some steps in a row and then commits again."""
    for skipped in failure_streaks:
        job.fail(skipped, b=ERROR)
        job.commit(seconds=0.1)
    assert job.health.quarantines == 0
    job.fail(3 + 2 * max(failure_streaks), b=ERROR)
    assert job.quarantined() == "b"


@pytest.mark.parametrize(("error_per_step", "quarantined"), [([1, 1, 0] * 5, ""), ([1, 1, 1], "b")])
def test_errors_after_the_collective_cause_a_quarantine_only_if_they_are_consecutive(
    job, error_per_step, quarantined
):
    """Only one replica reports these errors, and its peers commit the steps.

    One step without an error resets the replica's error count, even if the replica has not healed.
    """
    for has_failed in error_per_step:
        job.advance(0.1)
        for name in "acd":
            job.trainer(name).step += 1
        job.request(*"acd")
        job.request("b", failed=True, **(ERROR if has_failed else {}))
        job.await_quorum()
    assert job.quarantined() == quarantined


def readmit_after_one_clean_trial(job):
    job.commit(seconds=0.1)
    job.trial("b")
    while job.quarantined():
        answer = job.trial("b", **ERROR)
        assert answer is None or not answer.directive.must_exit
        job.answer_probes()
    job.request("b")
    job.commit(seconds=0.1)
    assert job.members == "abcd"


def test_a_repeatedly_quarantined_replica_need_not_exit_if_it_passes_a_trial_step_each_time(job):
    for _ in range(8):
        job.fail(3, b=ERROR)
        assert job.quarantined() == "b"
        readmit_after_one_clean_trial(job)


def test_a_readmitted_replica_that_commits_is_quarantined_after_nine_failed_steps_not_three(job):
    job.fail(3, b=ERROR)
    readmit_after_one_clean_trial(job)
    job.commit(seconds=0.1)
    job.fail(8, b=ERROR)
    assert job.quarantined() == ""
    job.fail(b=ERROR)
    assert job.member("b").quarantine.strikes == 1


def test_quarantine_can_be_disabled():
    job = TrainingJob(quarantine_after=0)
    job.fail(5, b=ERROR)
    assert job.members == "abcd"


def test_a_replica_is_readmitted_after_clean_trial_steps_and_a_probe(job):
    job.fail(3, b=ERROR)
    job.commit()
    for _ in range(3):
        assert job.trial("b").is_trial
    job.answer_probes(lambda source, target: target == "b")
    assert job.member("b").quarantine.strikes == 2
    for _ in range(5):
        job.trial("b")
    job.answer_probes()
    job.request("b")
    job.commit()
    assert job.members == "abcd"
    job.fail(3, b=ERROR)
    assert job.member("b").quarantine.strikes == 3
    events = [event["event"] for event in job.events() if event["replica_id"] == "b"]
    assert events == ["replica_quarantined", "replica_readmitted", "replica_quarantined"]


def fail_trials_until_readmitted(job, **report):
    for _ in range(10):
        answer = job.trial("b", **report)
        assert answer is None or not answer.directive.must_exit
        if not job.quarantined():
            job.request("b")
            job.commit(seconds=0.1)
            return
    raise AssertionError("it was never allowed to heal")


def test_a_replica_is_instructed_to_exit_if_it_keeps_failing_after_readmission_and_healing():
    job = TrainingJob(quarantine_probes=2)
    job.commit()
    job.fail(3, b=ERROR)
    job.commit()
    fail_trials_until_readmitted(job, **ERROR)
    job.fail(3, b=ERROR)
    job.commit()
    assert [job.trial("b", **ERROR).directive.must_exit for _ in range(10)][-1]


def test_a_failing_replica_is_not_instructed_to_exit_while_its_peers_commit_no_steps_either():
    job = TrainingJob(quarantine_probes=2)
    job.commit()
    job.fail(3, b=ERROR)
    assert not any(job.trial("b", **ERROR).directive.must_exit for _ in range(10))


def test_a_replica_with_nonfinite_gradients_in_trial_steps_is_readmitted_so_that_it_can_heal(job):
    """Its weights may be corrupt, in which case healing fixes it."""
    job.vitals("b", nonfinite_steps=3)
    job.commit(2)
    assert job.quarantined() == "b"
    fail_trials_until_readmitted(job, nonfinite_steps=5)
    job.commit(3)
    assert (job.members, job.health.quarantines) == ("abcd", 1)


@pytest.mark.parametrize("fault", ["errors", "nonfinite"])
def test_a_faulty_replica_needed_for_min_replicas_is_forced_to_heal_once_and_not_quarantined(fault):
    job = TrainingJob("ab", min_replicas=2)
    job.commit(2)
    healed = []
    for _ in range(8):
        if fault == "errors":
            job.fail(b={**ERROR, "has_healed": bool(healed)})
        else:
            job.vitals("b", nonfinite_steps=3)
            job.commit()
        healed += [each.replica_id for each in job.quorum.participants if not each.committed_in]
    assert (job.members, healed) == ("ab", ["b"])


def test_a_faulty_replica_is_instructed_to_heal_until_it_reports_that_it_has_healed():
    job = TrainingJob("ab", min_replicas=2)
    job.commit(2)
    job.fail(6, b=ERROR)
    assert [each.committed_in for each in job.quorum.participants] == [1, 0]
    job.fail(b={**ERROR, "has_healed": True})
    assert [each.committed_in for each in job.quorum.participants] == [1, 1]


def test_quarantine_never_shrinks_the_job_below_min_replicas():
    """If a healthy replica then crashes, the quarantined replica is readmitted."""
    job = TrainingJob(min_replicas=3)
    job.fail(6, a=ERROR, b=ERROR)
    assert len(job.members) == 3
    job.kill("d")
    job.request("c", failed=True, **PEER)
    job.advance(0.5)
    assert job.quarantined() == ""


def test_a_quarantined_replica_stays_quarantined_when_its_peers_finish():
    job = TrainingJob("abc")
    job.fail(3, c=ERROR)
    job.commit(2)
    job.leave("a", step=3)
    job.leave("b", step=3)
    assert job.trial("c", **ERROR).is_trial


def test_the_only_up_to_date_replica_is_not_quarantined():
    job = TrainingJob("a", min_replicas=1)
    job.commit(5)
    job.join("b", "c")
    job.request("b", "c")
    job.commit()
    for name in "bc":
        job.trainer(name).step = 0
    job.fail(6, a=ERROR)
    assert job.members == "abc"


def test_a_quarantined_replica_is_readmitted_if_all_its_peers_restart_and_lose_their_state():
    job = TrainingJob("abc")
    job.commit(5)
    job.fail(3, c=ERROR)
    job.kill("a")
    job.join("a")
    job.kill("b")
    job.join("b")
    job.request("a", "b", "c")
    job.await_quorum()
    assert [participant.step for participant in job.quorum.participants] == [0, 0, 5]


def test_if_all_replicas_report_the_same_error_none_is_quarantined_and_retries_are_delayed(job):
    job.fail(3, others=ERROR)
    began_at = job.now
    job.fail(8, others=ERROR)
    assert job.members == "abcd"
    assert job.now - began_at > 3.0
    assert "ECC" in job.health.reason


def test_a_replica_that_sends_no_step_reports_is_never_quarantined(job):
    """A step report describes why a step failed. Earlier ProcGuard releases do not send one."""
    for _ in range(5):
        job.request(*"abc", failed=True, **PEER)
        job.request_quorum("d", commit_failures=1)
        job.await_quorum()
    assert job.members == "abcd"


@pytest.mark.parametrize("isolated_replica_commits", [False, True])
def test_a_network_partition_aborts_the_blocked_step_and_quarantines_the_isolated_replica(
    job, isolated_replica_commits
):
    job.trainer("a").step += isolated_replica_commits
    job.set_phase("abcd", Phase.COLLECTIVE)
    job.advance(1.0)
    job.answer_probes(lambda source, target: "a" in (source, target))
    assert {job.expect(name, Abort).quorum_id for name in "abcd"} == {job.quorum.quorum_id}
    job.fail()
    assert job.members == "bcd"


@pytest.mark.parametrize("min_replicas", [1, 2])
def test_a_second_failed_link_moves_the_quarantine_to_the_replica_that_both_links_share(min_replicas):
    """Replica c is quarantined when its link to a fails, and readmitted when a's link to b fails too."""
    job = TrainingJob("abc", min_replicas)
    job.commit(2)
    for cut, quarantined in (("ac", "c"), ("ab", "a")):
        job.set_phase(job.members, Phase.COLLECTIVE)
        job.advance(1.0)
        job.answer_probes(lambda *link, cut=cut: set(link) == set(cut))
        assert any(isinstance(message, Abort) for message in job.trainer("b").inbox)
        job.trainer("b").inbox.clear()
        job.request("c", failed=True, **PEER)
        job.request("a", "b", failed=True, **PEER)
        job.await_quorum()
        assert job.quarantined() == quarantined
    assert job.members == "bc"


def test_an_error_on_one_replica_aborts_the_step_on_peers_that_stay_blocked_in_a_collective(job):
    job.set_phase("acd", Phase.COLLECTIVE)
    job.request("b", failed=True, **ERROR)
    job.request("c", failed=True, **PEER)
    # The abort is not sent immediately, because the collective may be about to complete.
    job.expect_nothing("a", Abort)
    job.advance(1.0)
    for name in "ad":
        aborts = [message for message in job.trainer(name).inbox if isinstance(message, Abort)]
        assert {abort.quorum_id for abort in aborts} == {job.quorum.quorum_id}
    job.expect_nothing("c", Abort)


def test_a_network_probe_does_not_abort_the_step_if_one_replica_never_reports_its_result(job):
    job.set_phase("abcd", Phase.COLLECTIVE)
    for _ in range(10):
        job.advance(1.0)
        job.trainer("d").inbox.clear()
        job.answer_probes(lambda source, target: "d" in (source, target))
    job.expect_nothing("a", Abort)


def test_a_replica_that_misses_the_join_timeout_in_every_step_is_quarantined(job):
    for _ in range(3):
        missed = job.quorum
        job.request(*"abc", failed=True, failure=Failure.TIMEOUT, compute_s=1.0, timeout_s=60.0)
        job.advance(61.0)
        job.await_quorum()
        job.commit(8, seconds=0.1)
        current, job.quorum = job.quorum, missed
        job.request("d", failed=True, compute_s=130.0, **PEER)
        job.quorum = current
        job.commit(seconds=0.1)
    assert job.quarantined() == "d"


def fail_on_batches(job, is_bad):
    """Run one attempt in which each replica takes the batch that the quorum's rotation gives it."""
    shift, reports = job.quorum.directive.batch_shift, {}
    for index, name in enumerate(job.members):
        batch = (index + shift) % len(job.members)
        reports[name] = {"batch": batch, **({"samples": "7, 9", **ERROR} if is_bad(name, batch) else PEER)}
    job.fail(**reports)


@pytest.mark.parametrize("bad_batch_numbers", [{1}, {0, 1}, {1, 2, 3}])
def test_a_batch_that_fails_on_each_replica_in_turn_is_reported_as_bad_without_a_quarantine(
    job, bad_batch_numbers
):
    for _ in range(8):
        fail_on_batches(job, lambda name, batch: batch in bad_batch_numbers)
    assert job.members == "abcd"
    assert {
        batch.number for batch in job.quorum.directive.bad_batches if batch.is_certain
    } == bad_batch_numbers
    assert job.health.incidents[0].kind is HealthIncidentKind.BAD_BATCH
    assert "7, 9" in job.health.reason


def test_a_replica_that_fails_on_every_batch_is_quarantined(job):
    for _ in range(3):
        fail_on_batches(job, lambda name, batch: name == "b")
    assert (job.members, job.quorum.directive.bad_batches) == ("acd", ())


@pytest.mark.parametrize(("nonfinite_replicas", "quarantined"), [("c", "c"), ("abcd", "")])
def test_repeated_nonfinite_gradients_quarantine_a_replica_unless_all_have_them(
    job, nonfinite_replicas, quarantined
):
    for name in nonfinite_replicas:
        job.vitals(name, nonfinite_steps=3)
    job.commit()
    assert job.quarantined() == quarantined


@pytest.mark.parametrize("evict_stragglers", [False, True])
def test_a_straggler_is_reported_but_quarantined_only_with_evict_stragglers(evict_stragglers):
    job = TrainingJob(evict_stragglers=evict_stragglers)
    for name in "abcd":
        job.vitals(name, compute_s=0.2 if name == "c" else 0.02)
    job.commit(5, seconds=0.2)
    assert job.member("c").straggler == pytest.approx((10.0, 0.9))
    job.commit(35, seconds=0.2)
    assert job.quarantined() == "c" * evict_stragglers


def test_three_wrong_results_quarantine_a_replica_despite_commits_in_between(job):
    for _ in range(3):
        job.commit(20)
        assert job.quarantined() == ""
        job.fail(others={}, b={"had_wrong_result": True})
    assert job.quarantined() == "b"
