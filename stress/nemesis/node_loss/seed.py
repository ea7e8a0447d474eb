"""Runs one plan of lost nodes: ``python -m stress.nemesis.node_loss.seed DIRECTORY``."""

from __future__ import annotations

import signal
import sys
import time
from contextlib import ExitStack
from pathlib import Path

from stress.nemesis import processes
from stress.nemesis.bucket.job import BucketJob
from stress.nemesis.directory import Directory, publish
from stress.nemesis.node_loss.job import NodeJob
from stress.nemesis.observed_job import Abandoned
from stress.nemesis.one_world.unhealthy import UnhealthyJob
from stress.nemesis.overlap.job import DiskJob, OutageJob
from stress.nemesis.plan import Feature


def _job_class(features: frozenset[Feature]) -> type[NodeJob]:
    if Feature.ONE_WORLD in features:
        return UnhealthyJob
    if Feature.OVERLAP in features:
        return OutageJob if Feature.BUCKET in features else DiskJob
    return BucketJob if Feature.BUCKET in features else NodeJob


def _run(job: NodeJob) -> None:
    job.begin("start")
    for _ in range(job.layout.nodes):
        job.launch()
    job.recover()
    for fault in job.plan.faults:
        job.inject(fault)
    job.episode.ended = time.monotonic()
    job.begin("end")
    job.finish()
    job.check_end()


def main(directory: Directory) -> None:
    """Run the directory's plan, remove all processes and namespaces, and publish the record."""
    processes.adopt_orphans()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    with ExitStack() as stack:
        job = _job_class(directory.read_plan().features)(directory, stack)
        try:
            try:
                _run(job)
            except Abandoned as error:
                job.check(False, f"{error}; running nodes: {job.launchers()}")
            processes.kill_all()
            job.write_reference()
        finally:
            signal.signal(signal.SIGTERM, signal.SIG_IGN)
            job.record.cpu_s = processes.kill_all()
            publish(directory.record, job.record)


if __name__ == "__main__":
    main(Directory(Path(sys.argv[1])))
