"""Ranks that hang but keep sending heartbeats. By default, ProcGuard only shows the stall."""

from __future__ import annotations

import fcntl
from collections.abc import Iterator
from contextlib import contextmanager

from nemesis import status
from nemesis.directory import Order, Point
from nemesis.faults.registry import fault
from nemesis.job import STATUS_POLL_S, Job
from nemesis.plan import Feature

STALL_S = 10.0
"""The lowest stall threshold. It applies once a lighthouse has seen five steps."""


@contextmanager
def _hanging(job: Job) -> Iterator[None]:
    """Ranks that obey a hang order block until this context exits."""
    job.recover(steps=5)
    with job.unable_to_commit(), job.directory.hang_lock.open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def _expect_stall(job: Job) -> None:
    job.sleep(STALL_S)
    job.wait(lambda: status.stalled_jobs(job.status()), "status to show the stall", STATUS_POLL_S)
    job.episode.undetected = "hang detection is off by default; status showed the stall"


def _hang_one(job: Job, point: Point, order: Order, *, is_permanent: bool = False) -> None:
    with _hanging(job):
        replica = job.inject(point, order)
        _expect_stall(job)
        job.expect_blame(replica)
        if is_permanent:
            job.kill(replica)
            job.wait_for_restart(replica)


@fault(is_slow=True)
def hang(job: Job) -> None:
    """One rank hangs until status shows the stall."""
    _hang_one(job, "compute", Order("hang"))


@fault(is_slow=True)
def hang_gil(job: Job) -> None:
    """One rank holds the GIL until status shows the stall."""
    _hang_one(job, "compute", Order("hang_gil"))


@fault(is_slow=True, needs=[Feature.LOADER_WORKER])
def hang_loader(job: Job) -> None:
    """A DataLoader worker hangs until status shows the stall."""
    _hang_one(job, "data", Order("hang"))


@fault(restarts=1, is_slow=True)
def hang_forever(job: Job) -> None:
    """One rank never releases the GIL. An operator kills the replica that status names."""
    _hang_one(job, "compute", Order("hang_gil"), is_permanent=True)


@fault(is_slow=True)
def hang_all(job: Job) -> None:
    """All replicas hang in the same step, as when a shared file system stalls."""
    with _hanging(job):
        order = Order("hang", from_step=job.step() + 3)
        for replica in job.replicas:
            job.order(replica, "compute", order)
        job.wait(lambda: len(job.events("obeyed")) == len(job.replicas), "all replicas to hang")
        _expect_stall(job)
