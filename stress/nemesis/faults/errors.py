"""Faults that cause exceptions, NaNs or wrong gradients in one rank."""

from __future__ import annotations

import time

from stress.nemesis import processes
from stress.nemesis.directory import Action, Order
from stress.nemesis.faults.registry import Position, fault
from stress.nemesis.job import Job

NO_PROCESS_S = 3.0
"""A replica without a process for this long is not being restarted."""


def _raise_once(job: Job, action: Action) -> None:
    job.wait_for_restart(replica := job.inject("compute", Order(action), is_fatal=True))
    job.expect_blame(replica)


@fault(restarts=1)
def exception(job: Job) -> None:
    """An uncaught exception."""
    _raise_once(job, "raise")


@fault(restarts=1)
def exception_thread(job: Job) -> None:
    """An uncaught exception in a process that a non-daemon thread keeps alive."""
    _raise_once(job, "raise_with_thread")


@fault(restarts=1)
def oom(job: Job) -> None:
    """An uncaught failed allocation."""
    _raise_once(job, "oom")


@fault(restarts=4, position=Position.LAST)
def exception_always(job: Job) -> None:
    """One replica raises in every step. The restart budget must end its crash loop."""
    replica = job.inject("compute", Order("raise", repeat=True), is_fatal=True)
    job.record.disabled.add(replica)
    job.expect_blame(replica)
    seen_at = time.monotonic()

    def stays_down() -> bool:
        nonlocal seen_at
        if processes.find(replica=replica):
            seen_at = time.monotonic()
        return time.monotonic() - seen_at > NO_PROCESS_S

    job.wait(stays_down, f"the crash loop of replica {replica} to end", poll_s=0.5)


def _until_quarantined(job: Job, action: Action) -> int:
    replica = job.inject("compute", Order(action, repeat=True))
    job.wait_for_commit_without(replica)
    job.expect_blame(replica)
    return replica


@fault()
def oom_caught(job: Job) -> None:
    """One out-of-memory error, passed to ``report_error()``."""
    job.inject("compute", Order("report"))


@fault()
def oom_caught_many(job: Job) -> None:
    """An error passed to ``report_error()`` in every step, until the replica is quarantined."""
    _until_quarantined(job, "report")
    job.directory.cancel_orders()


@fault()
def nan(job: Job) -> None:
    """NaN gradients in one step."""
    job.inject("compute", Order("nan"))


@fault()
def nan_many(job: Job) -> None:
    """NaN gradients in every step, until the replica is quarantined."""
    _until_quarantined(job, "nan")
    job.directory.cancel_orders()


@fault(position=Position.LAST)
def nan_always(job: Job) -> None:
    """NaN gradients permanently. The job must finish and exit without the replica."""
    job.record.disabled.add(_until_quarantined(job, "nan"))


@fault()
def nan_weight(job: Job) -> None:
    """Some of one replica's weights become NaN, as after a memory error. It must heal."""
    job.inject("compute", Order("nan_weight"))


@fault(position=Position.LAST)
def wrong(job: Job) -> None:
    """Finite but wrong gradients in one step. The reference repeats the error if it was committed."""
    job.inject("compute", Order("wrong"))
    job.recover()
    if steps := [commit.step for commit in job.events("commit") if commit.corrupted]:
        job.episode.undetected = f"finite but wrong gradients were committed in step {steps[0]}"
