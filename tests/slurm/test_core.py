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
    """A core, and a Slurm that starts whatever is submitted on ``node-<replica>``."""

    def __init__(self, replicas: int = 2, quarantine_after: int = 2) -> None:
        self.core = RunnerCore(Options(replicas, POLICY, quarantine_after))
        self.jobs: dict[int, Job] = {}
        self.now = 1000.0
        self.said = ""
        self.excluded: tuple[str, ...] = ()
        self.status: int | None = None

    def look(self, after_s: float = 1.0) -> list[int]:
        """Returns which replicas get a job."""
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


def test_one_that_fails_starts_again_later_each_time_and_not_for_ever() -> None:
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
def test_what_is_nobodys_failure_is_not_counted(state: str) -> None:
    stage = Stage()
    stage.look()
    for _ in range(10):
        stage.end(0, state)
        assert stage.look() == [0]


def test_who_has_stopped_before_its_time_is_over_has_not_failed() -> None:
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


def test_who_stops_as_soon_as_it_has_started_does_not_fill_the_queue() -> None:
    stage = Stage()
    stage.look()
    started = 0
    for _ in range(360):
        stage.end(0, "FAILED", 143)
        started += len(stage.look(after_s=10))
    assert 5 < started < 15, "within an hour"


@pytest.mark.parametrize(("state", "code"), [("FAILED", 93), ("CANCELLED", 0)])
def test_what_would_fail_again_or_is_not_wanted_stays_down(state: str, code: int) -> None:
    stage = Stage(replicas=1)
    stage.look()
    stage.end(0, state, code)
    assert stage.look() == []
    assert stage.status == (code or 1)


def test_when_one_has_finished_nobody_starts_again() -> None:
    stage = Stage()
    stage.look()
    stage.end(0, "COMPLETED")
    stage.end(1, "FAILED", 200)
    assert stage.look() == []
    assert stage.status == 0


def test_a_node_on_which_replicas_die_gets_no_more_of_them() -> None:
    stage = Stage()
    stage.look()
    for excluded in ((), ("node-1",)):
        stage.end(1, "FAILED", 1)
        stage.look()
        stage.look(20)
        assert stage.excluded == excluded


def test_one_word_of_an_unfit_node_is_enough() -> None:
    stage = Stage(quarantine_after=5)
    stage.look()
    stage.end(1, "FAILED", 94)
    stage.look()
    assert stage.excluded == ("node-1",)


def test_what_fails_everywhere_is_no_nodes_fault() -> None:
    stage = Stage(quarantine_after=1)
    stage.look()
    stage.end(0, "FAILED", 1)
    stage.end(1, "FAILED", 1)
    assert stage.look() == [0, 1]
    assert stage.excluded == ()


def test_a_runner_that_is_started_again_finds_its_jobs() -> None:
    stage = Stage(replicas=3)
    stage.jobs = {7: Job(7, 0, "RUNNING"), 5: Job(5, 1, "FAILED", 93), 6: Job(6, 0, "FAILED", 1)}
    assert stage.look() == [2]
    assert stage.core.running_jobs == {7: 0, 4: 2}


def test_a_runner_with_jobs_does_not_end_when_slurm_refuses_one_more() -> None:
    stage = Stage()
    stage.core.step(Seen((Job(7, 0, "RUNNING"),)), 0)
    assert End(2) not in stage.core.step(Refused(1, "unable to contact slurm controller"), 0)


def test_ended_jobs_of_an_earlier_run_mean_nothing() -> None:
    stage = Stage(replicas=1)
    stage.jobs = {5: Job(5, 0, "COMPLETED")}
    assert stage.look() == [0]


def test_a_script_that_is_refused_ends_the_runner_and_a_controller_that_is_away_does_not() -> None:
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
def test_told_to_end(cancels: bool) -> None:
    stage = Stage()
    stage.look()
    first, last = stage.core.step(Signalled(15, cancels), 0)
    assert first == Cancel((1, 2)) if cancels else isinstance(first, Say)
    assert last == End(143)
