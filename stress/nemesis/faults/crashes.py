"""Faults that kill ranks or their DataLoader workers."""

from __future__ import annotations

import signal
import time

from stress.nemesis.directory import Order, Point
from stress.nemesis.faults.registry import Position, fault
from stress.nemesis.job import Job
from stress.nemesis.plan import Feature


@fault(restarts=1)
def kill(job: Job) -> None:
    """SIGKILL one rank."""
    job.kill(replica := job.victim())
    job.expect_blame(replica)


@fault(restarts=1, avoids=[Feature.STOP_SIGNALS])
def term(job: Job) -> None:
    """SIGTERM one rank that does not handle it."""
    job.kill(replica := job.victim(), number=signal.SIGTERM)
    job.expect_blame(replica)


@fault(restarts=1)
def kill_vote(job: Job) -> None:
    """SIGKILL one rank between its backward pass and the commit."""
    job.expect_blame(job.inject("vote", Order("kill"), is_fatal=True))


@fault(restarts=1, needs=[Feature.LOADER_WORKER])
def kill_loader(job: Job) -> None:
    """SIGKILL a DataLoader worker."""
    job.wait_for_restart(replica := job.inject("data", Order("kill"), is_fatal=True))
    job.expect_blame(replica)


@fault(restarts=2, fits=lambda layout: layout.replicas > 2)
def kill_two(job: Job) -> None:
    """SIGKILL a rank in each of two replicas."""
    job.kill(*(victims := job.random.sample(job.replicas, 2)))
    job.expect_blame(*victims)


@fault(restarts=3)
def kill_all(job: Job) -> None:
    """SIGKILL a rank in every replica, which destroys the job's state."""
    _kill_every_replica(job, [job.replicas])


@fault(restarts=3)
def kill_each(job: Job) -> None:
    """SIGKILL the replicas one after the other, before any has healed."""
    _kill_every_replica(job, [[replica] for replica in job.random.sample(job.replicas, len(job.replicas))])


def _kill_every_replica(job: Job, waves: list[list[int]]) -> None:
    job.recover(steps=4)  # so that the loss is larger than a step in progress
    with job.unable_to_commit():
        for wave in waves:
            job.kill(*wave)
            job.sleep(0.7)
        job.expect_blame(*job.replicas)
        job.recover()


@fault(restarts=4)
def crashes(job: Job) -> None:
    """SIGKILL one replica four times, with a full recovery each time."""
    replica = job.victim()
    for _ in range(4):
        since = time.monotonic()
        job.kill(replica)
        job.wait_for_restart(replica, since)
        job.recover()


@fault(restarts=1, position=Position.FIRST)
def kill_first(job: Job) -> None:
    """SIGKILL one rank in its first step."""
    job.wait_for_restart(job.inject("vote", Order("kill"), is_fatal=True), time.monotonic())


@fault(restarts=1, position=Position.LAST)
def kill_last(job: Job) -> None:
    """SIGKILL one rank in the job's last step."""
    points: list[Point] = ["compute", "vote"]
    job.inject(job.random.choice(points), Order("kill", from_step=job.schedule_end() - 1), is_fatal=True)
