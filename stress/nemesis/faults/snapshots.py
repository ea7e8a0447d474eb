"""Faults for a job with ``checkpoint_dir``, which may repeat at most two steps after any of them."""

from __future__ import annotations

import signal

from stress.nemesis import processes
from stress.nemesis.directory import Order, Point
from stress.nemesis.faults.launches import relaunch
from stress.nemesis.faults.registry import fault
from stress.nemesis.job import Job
from stress.nemesis.oracle import REPEATED_MAX
from stress.nemesis.plan import Feature

NEEDS = [Feature.BUILT_IN]


@fault(restarts=2, needs=NEEDS)
def snapshot_any(job: Job) -> None:
    """SIGKILL a random subset of all ranks."""
    ranks = [(replica, pid) for replica in job.replicas for pid in job.ranks(replica)]
    _kill(job, job.random.sample(ranks, job.random.randint(1, len(ranks))))


@fault(restarts=3, needs=NEEDS)
def snapshot_all(job: Job) -> None:
    """SIGKILL all ranks."""
    _kill(job, [(replica, pid) for replica in job.replicas for pid in job.ranks(replica)])


@fault(restarts=3, needs=NEEDS)
def snapshot_copy(job: Job) -> None:
    """SIGKILL a rank during the copy of a snapshot, and then the other replicas."""
    _kill_during(job, "copy")


@fault(restarts=3, needs=NEEDS)
def snapshot_write(job: Job) -> None:
    """SIGKILL a rank during the write of a checkpoint, and then the other replicas."""
    _kill_during(job, "write")


@fault(restarts=3, needs=NEEDS)
def snapshot_preempt(job: Job) -> None:
    """SIGTERM ``procguard-run``, and launch again. No step may be lost."""
    with relaunch(job, "stopped"):
        processes.send(signal.SIGTERM, job.cluster.launchers().values())


@fault(restarts=3, needs=NEEDS)
def snapshot_hung(job: Job) -> None:
    """SIGTERM ``procguard-run`` while all ranks are frozen, and launch again."""

    def is_saved() -> bool:
        steps = (int(path.stem.partition("-")[2]) for path in job.directory.checkpoints.glob("step-*.dcp"))
        return max(steps, default=0) >= job.step() - REPEATED_MAX

    with relaunch(job, "stopped"):
        job.episode.killed.update(job.replicas)
        processes.send(signal.SIGSTOP, ranks := job.ranks(*job.replicas))
        processes.send(signal.SIGTERM, job.cluster.launchers().values())
        job.wait(is_saved, "procguard-run to write the newest snapshot")
        processes.send(signal.SIGKILL, ranks)  # instead of waiting for --shutdown-timeout


def _kill(job: Job, victims: list[tuple[int, int]]) -> None:
    job.episode.killed.update(replica for replica, _ in victims)
    with job.unable_to_commit():
        processes.send(signal.SIGKILL, [pid for _, pid in victims])
        for replica in job.episode.killed:
            job.wait_for_restart(replica)
        job.recover()


def _kill_during(job: Job, point: Point) -> None:
    """Kill a rank at ``point``, then all other replicas. All get the order, because the writer is unknown."""
    victims = [(replica, job.random.choice(job.ranks(replica))) for replica in job.replicas]
    for replica in job.replicas:
        job.order(replica, point, Order("kill"))
    job.wait(lambda: job.events("obeyed"), f"a rank to reach the {point} point")
    job.directory.cancel_orders()
    _kill(job, victims)
