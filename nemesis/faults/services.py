"""Faults that terminate the lighthouse, which must be replaced."""

from __future__ import annotations

import signal

from nemesis import processes
from nemesis.faults.registry import fault
from nemesis.job import Job
from nemesis.observed_job import Abandoned


@fault()
def lighthouse(job: Job) -> None:
    """SIGKILL the lighthouse."""
    _terminate_lighthouse(job, signal.SIGKILL)


@fault()
def lighthouse_term(job: Job) -> None:
    """SIGTERM the lighthouse, as ``kill PID`` does."""
    _terminate_lighthouse(job, signal.SIGTERM)


@fault(restarts=1)
def lighthouse_and_rank(job: Job) -> None:
    """SIGKILL the lighthouse and a rank together."""
    job.kill(job.victim())
    _terminate_lighthouse(job, signal.SIGKILL)


def _terminate_lighthouse(job: Job, number: int) -> None:
    if not (old := job.cluster.lighthouse()):
        raise Abandoned("no lighthouse process was found")
    processes.send(number, old)
    if job.layout.separate:
        job.cluster.start_lighthouse()
    job.wait(lambda: job.cluster.lighthouse() - old, "the lighthouse to be replaced", poll_s=0.5)
    job.wait(job.status, "the new lighthouse to answer")
