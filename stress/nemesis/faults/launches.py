"""Faults that terminate the whole launch, after which the job is relaunched from its checkpoint."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Literal

from stress.nemesis import processes
from stress.nemesis.directory import Order
from stress.nemesis.faults.registry import fault
from stress.nemesis.job import Job
from stress.nemesis.layout import Layout
from stress.nemesis.plan import Feature


def _is_unsharded(layout: Layout) -> bool:
    """Exclude FSDP2 layouts, which the manual's ``torch.save`` recipe does not cover."""
    return not layout.fsdp


@contextmanager
def relaunch(job: Job, cause: Literal["killed", "stopped"]) -> Iterator[None]:
    """Relaunch the job after the body has terminated it. Steps may be lost only if it was ``killed``."""
    if Feature.BUILT_IN not in job.plan.features:
        job.wait(lambda: job.events("checkpoint", since=0.0), "the first checkpoint")
    job.episode.relaunched = True
    if cause == "killed":
        job.episode.killed.update(job.replicas)
    job.cluster.expect_exit(cause)
    with job.unable_to_commit():
        yield
        job.wait_for_exit()
        job.cluster.launch()
        job.recover()


@fault(restarts=3, fits=_is_unsharded, needs=[Feature.CHECKPOINTS])
def launcher(job: Job) -> None:
    """SIGKILL ``procguard-run`` on every node, and launch again."""
    with relaunch(job, "killed"):
        processes.send(signal.SIGKILL, job.cluster.launchers().values())


@fault(
    restarts=3,
    fits=_is_unsharded,
    needs=[Feature.CHECKPOINTS, Feature.STOP_SIGNALS],
    avoids=[Feature.LOADER_WORKER],  # with loader workers, the manual recommends SIGUSR1
)
def preempt(job: Job) -> None:
    """SIGTERM ``procguard-run`` on every node, and launch again. No step may be lost."""
    with relaunch(job, "stopped"):
        processes.send(signal.SIGTERM, job.cluster.launchers().values())


@fault(restarts=3, fits=_is_unsharded, needs=[Feature.CHECKPOINTS])
def stop_job(job: Job) -> None:
    """One rank calls ``request_stop("job")``, and the job is launched again. No step may be lost."""
    with relaunch(job, "stopped"):
        job.inject("compute", Order("stop_job"))
