"""The runner's decisions, in virtual time."""

from __future__ import annotations

import pytest

from procguard.process.restart_policy import RestartPolicy
from procguard.slurm.core import (
    Cancel,
    Effect,
    End,
    Job,
    Options,
    Refused,
    RunnerCore,
    Say,
    Seen,
    Signalled,
    Submit,
    Submitted,
)

POLICY = RestartPolicy(max_restarts=3, window_s=3600, delay_s=10, delay_max_s=600)


class Stage:
    """A RunnerCore and a fake Slurm that runs each submitted job on ``node-<replica>``."""

    def __init__(self, replicas: int = 2, quarantine_after: int = 2) -> None:
        self.core = RunnerCore(Options(replicas, POLICY, quarantine_after))
        self.jobs: dict[int, Job] = {}
        self.now = 1000.0
        self.said = ""
        self.excluded: tuple[str, ...] = ()
        self.status: int | None = None

    def look(self, after_s: float = 1.0) -> list[int]:
        """Advance the clock, poll the jobs, and return the replicas that were submitted."""
        self.now += after_s
        effects = self.core.step(Seen(tuple(self.jobs.values())), self.now)
        self._hear(effects)
        started = [effect for effect in effects if isinstance(effect, Submit)]
        for submit in started:
            job = Job(len(self.jobs) + 1, submit.replica, "RUNNING", 0, (f"node-{submit.replica}",))
            self.jobs[job.id], self.excluded = job, submit.exclude
            self._hear(self.core.step(Submitted(submit.replica, job.id), self.now))
        return [submit.replica for submit in started]

    def end(self, replica: int, state: str, code: int = 0) -> None:
        job = max((job for job in self.jobs.values() if job.replica == replica), key=lambda job: job.id)
        self.jobs[job.id] = Job(job.id, replica, state, code, job.nodes)

    def _hear(self, effects: tuple[Effect, ...]) -> None:
        for effect in effects:
            if isinstance(effect, Say):
                self.said = effect.text
            elif isinstance(effect, End):
                self.status = effect.status


def test_failed_replica_restarts_with_backoff_up_to_the_limit() -> None:
    stage = Stage()
    assert stage.look() == [0, 1]
    assert stage.look() == []
    for wait_s in (0, 10, 20):
        stage.end(1, "FAILED", 1)
        if wait_s:
            assert stage.look() == []
            assert stage.look(wait_s - 2) == []
        assert stage.look(2) == [1]
    stage.end(1, "FAILED", 1)
    assert stage.look(3000) == []
    assert "not be restarted" in stage.said and "after 3 restarts" in stage.said
    assert stage.status is None, "the other one runs"


@pytest.mark.parametrize("state", ["TIMEOUT", "PREEMPTED", "NODE_FAIL"])
def test_timeouts_preemptions_and_node_failures_do_not_count_as_restarts(state: str) -> None:
    stage = Stage()
    stage.look()
    for _ in range(10):
        stage.end(0, state)
        assert stage.look() == [0]


def test_exit_code_143_is_not_a_failure() -> None:
    stage = Stage(replicas=4)
    stage.look()
    for replica in range(3):
        job = stage.jobs[replica + 1]
        stage.jobs[job.id] = Job(job.id, replica, "FAILED", 143, ("node-0",))
    assert stage.look() == [0, 1, 2]
    assert stage.excluded == ()
    for _ in range(20):
        stage.end(0, "FAILED", 143)
        assert stage.look(after_s=600) == [0]
    assert stage.excluded == ()


def test_repeated_immediate_stops_are_rate_limited() -> None:
    stage = Stage()
    stage.look()
    started = 0
    for _ in range(360):
        stage.end(0, "FAILED", 143)
        started += len(stage.look(after_s=10))
    assert 5 < started < 15, "within an hour"


@pytest.mark.parametrize(("state", "code"), [("FAILED", 93), ("CANCELLED", 0)])
def test_permanent_failure_or_cancellation_is_not_resubmitted(state: str, code: int) -> None:
    stage = Stage(replicas=1)
    stage.look()
    stage.end(0, state, code)
    assert stage.look() == []
    assert stage.status == (code or 1)


def test_no_replica_restarts_after_one_has_completed() -> None:
    stage = Stage()
    stage.look()
    stage.end(0, "COMPLETED")
    stage.end(1, "FAILED", 200)
    assert stage.look() == []
    assert stage.status == 0


def test_node_with_repeated_failures_is_excluded() -> None:
    stage = Stage()
    stage.look()
    for excluded in ((), ("node-1",)):
        stage.end(1, "FAILED", 1)
        stage.look()
        stage.look(20)
        assert stage.excluded == excluded


def test_exit_code_94_excludes_the_node_immediately() -> None:
    stage = Stage(quarantine_after=5)
    stage.look()
    stage.end(1, "FAILED", 94)
    stage.look()
    assert stage.excluded == ("node-1",)


def test_failure_on_all_nodes_excludes_no_node() -> None:
    stage = Stage(quarantine_after=1)
    stage.look()
    stage.end(0, "FAILED", 1)
    stage.end(1, "FAILED", 1)
    assert stage.look() == [0, 1]
    assert stage.excluded == ()


def test_a_restarted_runner_finds_its_jobs() -> None:
    stage = Stage(replicas=3)
    stage.jobs = {7: Job(7, 0, "RUNNING"), 5: Job(5, 1, "FAILED", 93), 6: Job(6, 0, "FAILED", 1)}
    assert stage.look() == [2]
    assert stage.core.running_jobs == {7: 0, 4: 2}


def test_a_rejected_submission_is_not_fatal_while_other_jobs_run() -> None:
    stage = Stage()
    stage.core.step(Seen((Job(7, 0, "RUNNING"),)), 0)
    assert End(2) not in stage.core.step(Refused(1, "unable to contact slurm controller"), 0)


def test_completed_jobs_of_an_earlier_run_are_ignored() -> None:
    stage = Stage(replicas=1)
    stage.jobs = {5: Job(5, 0, "COMPLETED")}
    assert stage.look() == [0]


def test_rejected_submission_is_fatal_at_first_and_retried_later() -> None:
    stage = Stage()
    stage.core.step(Seen(()), 0)
    assert End(2) in stage.core.step(Refused(0, "invalid partition"), 0)
    stage = Stage()
    stage.look()
    stage.end(0, "FAILED", 1)
    submits = stage.core.step(Seen(tuple(stage.jobs.values())), 0)
    assert submits[-1] == Submit(0)
    (said,) = stage.core.step(Refused(0, "unable to contact slurm controller"), 0)
    assert isinstance(said, Say)
    stage.now = 0
    assert stage.look(59) == []
    assert stage.look(2) == [0]


@pytest.mark.parametrize("cancels", [True, False])
def test_signal_exits_the_runner_and_optionally_cancels_its_jobs(cancels: bool) -> None:
    stage = Stage()
    stage.look()
    first, last = stage.core.step(Signalled(15, cancels), 0)
    assert first == Cancel((1, 2)) if cancels else isinstance(first, Say)
    assert last == End(143)
