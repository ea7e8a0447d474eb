"""Runs one plan against a real job: ``python -m stress.nemesis.seed DIRECTORY``.

Each seed has a process of its own, whose descendants are exactly the job's processes.
"""

from __future__ import annotations

import signal
import socket
import sys
import time
from contextlib import ExitStack
from pathlib import Path

from stress.nemesis import processes, status
from stress.nemesis.directory import Directory, publish
from stress.nemesis.faults import FAULTS, Position
from stress.nemesis.job import Job
from stress.nemesis.observed_job import Abandoned
from stress.nemesis.record import Failures

ONE_FAILURE_PER_VICTIM = {"kill", "kill_vote", "kill_loader", "kill_two", "kill_all", "exception", "oom"}
NO_FAILURE = {"start", "end", "nan", "oom_caught", "lighthouse", "lighthouse_term"}
"""For the other faults, timing decides the number of failures, so the outputs only have to agree on it."""


def _check_accounts(job: Job) -> None:
    for episode in job.record.episodes:
        count = len(episode.killed) if episode.fault in ONE_FAILURE_PER_VICTIM else 0
        most = count if count or episode.fault in NO_FAILURE else None
        job.record.failures.append(Failures((socket.gethostname(),), count, most))
    checkpoints = str(job.directory.checkpoints) if job.plan.settings.script == "built_in" else None
    # Without a stored record, a node that is launched again cannot know the earlier failures.
    has_new_node = not checkpoints and any(each.cause for each in job.record.exits)
    job.check_accounts(
        job.directory.console.read_text(errors="replace"), checkpoints, is_partial=has_new_node
    )


def _run(job: Job) -> None:
    faults = [FAULTS[name] for name in job.plan.faults]
    first = faults.pop(0) if faults and faults[0].position is Position.FIRST else None
    job.begin(first.name if first else "start")
    if job.layout.separate:
        job.cluster.start_lighthouse()
    job.cluster.launch()
    if first:
        first.inject(job)
    job.recover()
    for fault in faults:
        # So that a fault can hit any phase of a step.
        job.sleep(job.random.uniform(0, 2 * job.plan.settings.pace_s))
        job.episode.ended = time.monotonic()
        job.begin(fault.name)
        fault.inject(job)
        if job.record.last_step is None:
            job.recover()
    if job.record.last_step is None:
        stalled = job.layout.replicas > 1 and status.stalled_jobs(job.status())
        job.check(not stalled, f"status shows {stalled} as stalled, although the job trains")
        job.episode.ended = time.monotonic()
        job.begin("end")
        prefix = job.cluster.network.prefix(0) if job.layout.nodes > 1 else []
        job.finish_with_metrics(prefix, job.cluster.http_port)
    job.wait_for_exit()
    if any(each.code == 0 for each in job.record.exits):
        _check_accounts(job)


def main(directory: Directory) -> None:
    """Run the directory's plan, remove all processes and namespaces, and publish the record."""
    processes.adopt_orphans()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    with ExitStack() as stack:
        job = Job(directory, stack)
        try:
            _run(job)
        except Abandoned as error:
            job.check(False, str(error))
            job.log(f"running: {', '.join(map(processes.describe, sorted(processes.find())))}")
            job.cluster.procguard("status")
        finally:
            signal.signal(signal.SIGTERM, signal.SIG_IGN)
            job.record.cpu_s = processes.kill_all()
            publish(directory.record, job.record)


if __name__ == "__main__":
    main(Directory(Path(sys.argv[1])))
