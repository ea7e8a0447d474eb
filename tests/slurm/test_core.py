"""The decisions of the runner (``procguard slurm``), tested with a fake Slurm in virtual time.

The runner submits one Slurm job per replica, resubmits jobs that fail, and excludes faulty nodes from later
submissions.
"""

from __future__ import annotations

import pytest

from procguard.process.restart_policy import RestartPolicy
from procguard.slurm.core import (
    Cancel,
    Effect,
    Exit,
    Job,
    Log,
    Options,
    Polled,
    RunnerCore,
    Signaled,
    Submit,
    SubmitFailed,
    Submitted,
)

POLICY = RestartPolicy(max_restarts=3, window_s=3600, delay_s=10, delay_max_s=600)


class Simulation:
    """A RunnerCore and a fake Slurm that runs each submitted job on ``node-<replica>``."""

    def __init__(self, replicas: int = 2, quarantine_after: int = 2) -> None:
        self.core = RunnerCore(Options(replicas, POLICY, quarantine_after))
        self.jobs: dict[int, Job] = {}
        self.now = 1000.0
        self.last_log = ""
        self.excluded: tuple[str, ...] = ()
        self.status: int | None = None

    def poll(self, after_s: float = 1.0) -> list[int]:
        """Advance the clock, poll the jobs, and return the replicas that were submitted."""
        self.now += after_s
        effects = self.core.step(Polled(tuple(self.jobs.values())), self.now)
        self._record(effects)
        started = [effect for effect in effects if isinstance(effect, Submit)]
        for submit in started:
            job = Job(len(self.jobs) + 1, submit.replica, "RUNNING", 0, (f"node-{submit.replica}",))
            self.jobs[job.id], self.excluded = job, submit.exclude
            self._record(self.core.step(Submitted(submit.replica, job.id), self.now))
        return [submit.replica for submit in started]

    def end(self, replica: int, state: str, code: int = 0) -> None:
        job = max((job for job in self.jobs.values() if job.replica == replica), key=lambda job: job.id)
        self.jobs[job.id] = Job(job.id, replica, state, code, job.nodes)

    def _record(self, effects: tuple[Effect, ...]) -> None:
        for effect in effects:
            if isinstance(effect, Log):
                self.last_log = effect.text
            elif isinstance(effect, Exit):
                self.status = effect.status


def test_failed_replica_restarts_with_backoff_up_to_the_limit() -> None:
    sim = Simulation()
    assert sim.poll() == [0, 1]
    assert sim.poll() == []
    for wait_s in (0, 10, 20):
        sim.end(1, "FAILED", 1)
        if wait_s:
            assert sim.poll() == []
            assert sim.poll(wait_s - 2) == []
        assert sim.poll(2) == [1]
    sim.end(1, "FAILED", 1)
    assert sim.poll(3000) == []
    assert "not be restarted" in sim.last_log and "after 3 restarts" in sim.last_log
    assert sim.status is None, "the other replica is still running"


@pytest.mark.parametrize("state", ["TIMEOUT", "PREEMPTED", "NODE_FAIL"])
def test_timed_out_preempted_or_node_failed_job_is_resubmitted_regardless_of_the_restart_limit(
    state: str,
) -> None:
    sim = Simulation()
    sim.poll()
    for _ in range(10):
        sim.end(0, state)
        assert sim.poll() == [0]


def test_job_stopped_by_sigterm_is_resubmitted_without_counting_as_a_failure() -> None:
    """Exit code 143 (128 + SIGTERM) neither counts toward the restart limit nor excludes the node."""
    sim = Simulation(replicas=4)
    sim.poll()
    for replica in range(3):
        job = sim.jobs[replica + 1]
        sim.jobs[job.id] = Job(job.id, replica, "FAILED", 143, ("node-0",))
    assert sim.poll() == [0, 1, 2]
    assert sim.excluded == ()
    for _ in range(20):
        sim.end(0, "FAILED", 143)
        assert sim.poll(after_s=600) == [0]
    assert sim.excluded == ()


def test_resubmission_is_rate_limited_if_a_job_keeps_stopping_right_after_it_starts() -> None:
    sim = Simulation()
    sim.poll()
    started = 0
    for _ in range(360):
        sim.end(0, "FAILED", 143)
        started += len(sim.poll(after_s=10))
    assert 5 < started < 15, "within an hour"


@pytest.mark.parametrize(("state", "code"), [("FAILED", 93), ("CANCELLED", 0)])
def test_job_that_was_canceled_or_exited_with_the_permanent_failure_code_is_not_resubmitted(
    state: str, code: int
) -> None:
    sim = Simulation(replicas=1)
    sim.poll()
    sim.end(0, state, code)
    assert sim.poll() == []
    assert sim.status == (code or 1)


def test_failed_job_is_not_resubmitted_once_another_replica_has_completed_training() -> None:
    sim = Simulation()
    sim.poll()
    sim.end(0, "COMPLETED")
    sim.end(1, "FAILED", 200)
    assert sim.poll() == []
    assert sim.status == 0


def test_node_with_repeated_failures_is_excluded() -> None:
    sim = Simulation()
    sim.poll()
    for excluded in ((), ("node-1",)):
        sim.end(1, "FAILED", 1)
        sim.poll()
        sim.poll(20)
        assert sim.excluded == excluded


def test_node_is_excluded_after_one_job_exits_with_the_bad_node_exit_code() -> None:
    """A job exits with code 94 to report that its node is faulty."""
    sim = Simulation(quarantine_after=5)
    sim.poll()
    sim.end(1, "FAILED", 94)
    sim.poll()
    assert sim.excluded == ("node-1",)


def test_no_node_is_excluded_if_the_jobs_on_all_nodes_fail_together() -> None:
    sim = Simulation(quarantine_after=1)
    sim.poll()
    sim.end(0, "FAILED", 1)
    sim.end(1, "FAILED", 1)
    assert sim.poll() == [0, 1]
    assert sim.excluded == ()


def test_restarted_runner_tracks_existing_jobs_and_submits_only_replicas_that_have_none() -> None:
    sim = Simulation(replicas=3)
    sim.jobs = {7: Job(7, 0, "RUNNING"), 5: Job(5, 1, "FAILED", 93), 6: Job(6, 0, "FAILED", 1)}
    assert sim.poll() == [2]
    assert sim.core.running_jobs == {7: 0, 4: 2}


def test_a_rejected_submission_is_not_fatal_while_other_jobs_run() -> None:
    sim = Simulation()
    sim.core.step(Polled((Job(7, 0, "RUNNING"),)), 0)
    assert Exit(2) not in sim.core.step(SubmitFailed(1, "unable to contact slurm controller"), 0)


def test_completed_job_from_an_earlier_runner_does_not_prevent_a_new_submission() -> None:
    sim = Simulation(replicas=1)
    sim.jobs = {5: Job(5, 0, "COMPLETED")}
    assert sim.poll() == [0]


def test_rejected_first_submission_is_fatal_but_a_rejected_resubmission_is_retried() -> None:
    sim = Simulation()
    sim.core.step(Polled(()), 0)
    assert Exit(2) in sim.core.step(SubmitFailed(0, "invalid partition"), 0)
    sim = Simulation()
    sim.poll()
    sim.end(0, "FAILED", 1)
    submits = sim.core.step(Polled(tuple(sim.jobs.values())), 0)
    assert submits[-1] == Submit(0)
    (logged,) = sim.core.step(SubmitFailed(0, "unable to contact slurm controller"), 0)
    assert isinstance(logged, Log)
    sim.now = 0
    assert sim.poll(59) == []
    assert sim.poll(2) == [0]


@pytest.mark.parametrize("cancel_on_exit", [True, False])
def test_sigterm_makes_the_runner_exit_and_cancel_its_jobs_only_if_configured_to(
    cancel_on_exit: bool,
) -> None:
    sim = Simulation()
    sim.poll()
    first, last = sim.core.step(Signaled(15, cancel_on_exit), 0)
    assert first == Cancel((1, 2)) if cancel_on_exit else isinstance(first, Log)
    assert last == Exit(143)
