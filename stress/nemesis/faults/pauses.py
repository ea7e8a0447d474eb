"""Faults that suspend processes with SIGSTOP. No process is killed, so no state may be lost."""

from __future__ import annotations

import signal
import time

from stress.nemesis import processes
from stress.nemesis.faults.registry import Position, fault
from stress.nemesis.job import Job

LEASE_S = 45.0
LEASE_USED_S = 38.0
"""Replicas stop using the default lease a few seconds before it expires."""


@fault(restarts=1)
def stop(job: Job) -> None:
    """Suspend one rank until the other replicas have continued without it."""
    replica = job.victim()
    with job.suspended([job.random.choice(job.ranks(replica))]):
        job.wait_for_commit_without(replica)
        job.expect_blame(replica)


@fault(position=Position.LAST)
def stop_forever(job: Job) -> None:
    """Suspend one rank permanently. The job must finish and exit without it."""
    replica = job.victim()
    processes.send(signal.SIGSTOP, [job.random.choice(job.ranks(replica))])
    job.record.disabled.add(replica)
    job.expect_blame(replica)


@fault()
def stop_all(job: Job) -> None:
    """Suspend all ranks of all replicas for three seconds."""
    with job.unable_to_commit(), job.suspended(job.ranks(*job.replicas)):
        job.sleep(3)


@fault()
def suspend(job: Job) -> None:
    """Suspend every process of the job for five seconds, as a scheduler does."""
    with job.unable_to_commit(), job.suspended(job.cluster.leftovers()):
        job.sleep(5)


@fault(is_slow=True)
def lighthouse_down(job: Job) -> None:
    """Suspend the lighthouse beyond its lease. Training must last for the lease, and resume afterward."""
    job.wait_for_lease()
    with job.suspended(job.cluster.lighthouse()):
        began = time.monotonic()
        job.sleep(LEASE_USED_S)
        with job.unable_to_commit():
            job.sleep(LEASE_S + 7 - LEASE_USED_S)
        lasted = max((commit.time for commit in job.events("commit")), default=began) - began
        job.check(lasted > LEASE_USED_S, f"training lasted for only {lasted:.0f} s without the lighthouse")
