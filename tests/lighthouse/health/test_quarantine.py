"""Which replicas are quarantined, when they are readmitted, and the limits of quarantine.

The lighthouse quarantines a replica that prevents commits by leaving it out of quorums. The replica then runs
trial steps, alone and without committing them. It is readmitted after it passes a probe, which checks its
trial steps and its network path. To heal is to load the training state from a peer.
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


@pytest.mark.parametrize("runs", [[1] * 20, [2] * 20, [1, 4, 1, 10, 2, 20]])
def test_a_replica_that_skips_batches_is_only_quarantined_once_it_stops_committing(job, runs):
    for skipped in runs:
        job.fail(skipped, b=ERROR)
        job.commit(seconds=0.1)
    assert job.health.quarantines == 0
    job.fail(3 + 2 * max(runs), b=ERROR)
    assert job.quarantined() == "b"


@pytest.mark.parametrize(("fails", "quarantined"), [([1, 1, 0] * 5, ""), ([1, 1, 1], "b")])
def test_errors_after_the_collective_cause_a_quarantine_only_if_they_are_consecutive(job, fails, quarantined):
    """The peers commit these steps. A step without an error resets the count, even without healing."""
    for has_failed in fails:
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


def test_a_replica_that_passes_some_trial_steps_is_never_told_to_exit(job):
    for _ in range(8):
        job.fail(3, b=ERROR)
        assert job.quarantined() == "b"
        readmit_after_one_clean_trial(job)


def test_a_readmitted_replica_that_commits_is_allowed_more_failed_steps_than_at_first(job):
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


def test_a_replica_that_keeps_failing_after_it_has_healed_must_exit():
    job = TrainingJob(quarantine_probes=2)
    job.commit()
    job.fail(3, b=ERROR)
    job.commit()
    fail_trials_until_readmitted(job, **ERROR)
    job.fail(3, b=ERROR)
    job.commit()
    assert [job.trial("b", **ERROR).directive.must_exit for _ in range(10)][-1]


def test_a_failing_replica_is_not_told_to_exit_while_its_peers_make_no_progress_either():
    job = TrainingJob(quarantine_probes=2)
    job.commit()
    job.fail(3, b=ERROR)
    assert not any(job.trial("b", **ERROR).directive.must_exit for _ in range(10))


def test_a_replica_with_corrupt_weights_heals_instead_of_failing_its_probe(job):
    job.vitals("b", nonfinite_steps=3)
    job.commit(2)
    assert job.quarantined() == "b"
    fail_trials_until_readmitted(job, nonfinite_steps=5)
    job.commit(3)
    assert (job.members, job.health.quarantines) == ("abcd", 1)


@pytest.mark.parametrize("fault", ["errors", "nonfinite"])
def test_a_replica_that_cannot_be_quarantined_heals_once_instead(fault):
    """A quarantine would take the job below ``min_replicas``."""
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


def test_a_forced_heal_is_repeated_until_the_state_is_loaded():
    job = TrainingJob("ab", min_replicas=2)
    job.commit(2)
    job.fail(6, b=ERROR)
    assert [each.committed_in for each in job.quorum.participants] == [1, 0]
    job.fail(b={**ERROR, "has_healed": True})
    assert [each.committed_in for each in job.quorum.participants] == [1, 1]


def test_the_job_never_shrinks_below_min_replicas():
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


def test_a_quarantined_replica_returns_if_the_others_lose_their_state():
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


def test_if_all_replicas_fail_identically_none_is_evicted_and_the_job_backs_off(job):
    job.fail(3, others=ERROR)
    began_at = job.now
    job.fail(8, others=ERROR)
    assert job.members == "abcd"
    assert job.now - began_at > 3.0
    assert "ECC" in job.health.reason


def test_a_replica_of_an_earlier_release_is_never_quarantined(job):
    """Earlier ProcGuard releases send no step reports."""
    for _ in range(5):
        job.request(*"abc", failed=True, **PEER)
        job.request_quorum("d", commit_failures=1)
        job.await_quorum()
    assert job.members == "abcd"


@pytest.mark.parametrize("victim_commits", [False, True])
def test_a_network_partition_aborts_the_blocked_step_and_quarantines_the_isolated_replica(
    job, victim_commits
):
    job.trainer("a").step += victim_commits
    job.set_phase("abcd", Phase.COLLECTIVE)
    job.advance(1.0)
    job.answer_probes(lambda source, target: "a" in (source, target))
    assert {job.expect(name, Abort).quorum_id for name in "abcd"} == {job.quorum.quorum_id}
    job.fail()
    assert job.members == "bcd"


@pytest.mark.parametrize("min_replicas", [1, 2])
def test_a_replica_wrongly_blamed_for_a_bad_link_is_readmitted_when_its_peer_fails_again(min_replicas):
    """Replica c is blamed for the bad link a-c. When the link a-b fails too, a is quarantined instead."""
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


def test_an_error_aborts_the_step_on_replicas_that_stay_blocked(job):
    job.set_phase("acd", Phase.COLLECTIVE)
    job.request("b", failed=True, **ERROR)
    job.request("c", failed=True, **PEER)
    job.expect_nothing("a", Abort)  # its collective may be about to complete
    job.advance(1.0)
    for name in "ad":
        aborts = [message for message in job.trainer(name).inbox if isinstance(message, Abort)]
        assert {abort.quorum_id for abort in aborts} == {job.quorum.quorum_id}
    job.expect_nothing("c", Abort)


def test_a_probe_that_one_rank_does_not_answer_is_inconclusive(job):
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


@pytest.mark.parametrize("bad", [{1}, {0, 1}, {1, 2, 3}])
def test_a_batch_that_fails_on_every_replica_is_reported_without_a_quarantine(job, bad):
    for _ in range(8):
        fail_on_batches(job, lambda name, batch: batch in bad)
    assert job.members == "abcd"
    assert {batch.number for batch in job.quorum.directive.bad_batches if batch.is_certain} == bad
    assert job.health.incidents[0].kind is HealthIncidentKind.BAD_BATCH
    assert "7, 9" in job.health.reason


def test_a_replica_that_fails_on_every_batch_is_quarantined(job):
    for _ in range(3):
        fail_on_batches(job, lambda name, batch: name == "b")
    assert (job.members, job.quorum.directive.bad_batches) == ("acd", ())


@pytest.mark.parametrize(("nonfinite", "quarantined"), [("c", "c"), ("abcd", "")])
def test_repeated_nonfinite_gradients_quarantine_a_replica_unless_all_have_them(job, nonfinite, quarantined):
    for name in nonfinite:
        job.vitals(name, nonfinite_steps=3)
    job.commit()
    assert job.quarantined() == quarantined


@pytest.mark.parametrize("evicts", [False, True])
def test_a_straggler_is_reported_but_quarantined_only_with_evict_stragglers(evicts):
    job = TrainingJob(evict_stragglers=evicts)
    for name in "abcd":
        job.vitals(name, compute_s=0.2 if name == "c" else 0.02)
    job.commit(5, seconds=0.2)
    assert job.member("c").straggler == pytest.approx((10.0, 0.9))
    job.commit(35, seconds=0.2)
    assert job.quarantined() == "c" * evicts
