"""Faults that signal the lighthouse. If it exits, it must be replaced."""

from __future__ import annotations

import signal

from stress.nemesis import processes
from stress.nemesis.faults.registry import fault
from stress.nemesis.job import Job
from stress.nemesis.observed_job import Abandoned


@fault()
def lighthouse(job: Job) -> None:
    """SIGKILL the lighthouse."""
    _terminate_lighthouse(job, signal.SIGKILL)


@fault()
def lighthouse_term(job: Job) -> None:
    """SIGTERM the lighthouse. One that a launcher has started must keep serving, as in a preemption."""
    if job.layout.separate:
        _terminate_lighthouse(job, signal.SIGTERM)
        return
    signaled = _signal_lighthouse(job, signal.SIGTERM)
    job.recover()
    job.wait(job.status, "the lighthouse to answer")
    job.check(job.cluster.lighthouse() == signaled, "the launcher's lighthouse exited on SIGTERM")


@fault(restarts=1)
def lighthouse_and_rank(job: Job) -> None:
    """SIGKILL the lighthouse and a rank together."""
    job.kill(job.victim())
    _terminate_lighthouse(job, signal.SIGKILL)


def _signal_lighthouse(job: Job, number: int) -> set[int]:
    if not (found := job.cluster.lighthouse()):
        raise Abandoned("no lighthouse process was found")
    processes.send(number, found)
    return found


def _terminate_lighthouse(job: Job, number: int) -> None:
    old = _signal_lighthouse(job, number)
    if job.layout.separate:
        job.cluster.start_lighthouse()
    job.wait(lambda: job.cluster.lighthouse() - old, "the lighthouse to be replaced", poll_s=0.5)
    job.wait(job.status, "the new lighthouse to answer")
