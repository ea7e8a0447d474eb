"""Ranks that hang but keep sending heartbeats.

The other replicas must evict the hung one ("leave it behind") and continue without it.
"""

from __future__ import annotations

import fcntl
import re
from collections.abc import Iterator
from contextlib import contextmanager

from stress.nemesis import status
from stress.nemesis.directory import Order, Point
from stress.nemesis.faults.registry import fault
from stress.nemesis.job import STATUS_POLL_S, Job
from stress.nemesis.plan import Feature

LEFT_BEHIND_S = 15.0
"""The lowest threshold of ``progress_timeout="auto"``. It applies after a replica's first steps."""
AUTO = Feature.AUTO_TIMEOUT


@contextmanager
def _hanging(job: Job) -> Iterator[None]:
    """Hold the lock on which ranks with a hang order block. They resume when this context exits."""
    job.recover(steps=5)
    with job.directory.hang_lock.open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def _expect_stall(job: Job) -> None:
    """Check that a hang of all replicas is shown as a stall, and that none of them is evicted."""
    with job.unable_to_commit():
        job.sleep(LEFT_BEHIND_S + 5)  # the console waits for a diagnosis before it names a replica
        job.wait(lambda: status.stalled_jobs(job.status()), "status to show the stall", STATUS_POLL_S)
        job.check(not _is_left_behind(job, r"\S+"), "a replica was left behind although all were late")


def _is_left_behind(job: Job, replica: object) -> bool:
    console = job.directory.console.read_bytes()[job.episode.console_offset :].decode(errors="replace")
    return bool(re.search(rf"replica {replica} \(.*\) failed: no progress \(.*left behind", console))


def _hang_one(job: Job, point: Point, order: Order, *, is_permanent: bool = False) -> None:
    with _hanging(job):
        replica = job.inject(point, order)
        if len(job.replicas) == 1:
            _expect_stall(job)
        else:
            with job.unable_to_commit():
                job.sleep(LEFT_BEHIND_S)
            job.wait_for_commit_without(replica)
            job.wait(
                lambda: _is_left_behind(job, replica), f"the console to name replica {replica} as left behind"
            )
            job.check(not job.events("start"), "a process was restarted")
        for rank in range(job.layout.ranks):
            job.directory.order(replica, rank, point).unlink(missing_ok=True)
        job.expect_blame(replica)
        if is_permanent:
            job.kill(replica)
            job.wait_for_restart(replica)


@fault(is_slow=True, needs=[AUTO])
def hang(job: Job) -> None:
    """One rank hangs until its replica is left behind."""
    _hang_one(job, "compute", Order("hang"))


@fault(is_slow=True, needs=[AUTO])
def hang_gil(job: Job) -> None:
    """One rank holds the GIL until its replica is left behind."""
    _hang_one(job, "compute", Order("hang_gil"))


@fault(is_slow=True, needs=[AUTO, Feature.LOADER_WORKER])
def hang_loader(job: Job) -> None:
    """A DataLoader worker hangs until its replica is left behind."""
    # The order repeats, because the loader replaces its worker at the end of an epoch.
    _hang_one(job, "data", Order("hang", repeat=True))


@fault(restarts=1, is_slow=True, needs=[AUTO])
def hang_forever(job: Job) -> None:
    """One rank never releases the GIL. An operator kills the replica that status names."""
    _hang_one(job, "compute", Order("hang_gil"), is_permanent=True)


@fault(is_slow=True, needs=[AUTO])
def hang_all(job: Job) -> None:
    """All replicas hang in the same step, as when a shared file system stalls."""
    with _hanging(job):
        order = Order("hang", from_step=job.step() + 3)
        for replica in job.replicas:
            job.order(replica, "compute", order)
        job.wait(lambda: len(job.events("obeyed")) == len(job.replicas), "all replicas to hang")
        _expect_stall(job)
