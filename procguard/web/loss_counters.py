"""Keeps the Prometheus counters of failures, lost steps and lost time from falling during a launch. No I/O.

A job's *account*, which is its launcher's summary, can refund a loss. For example, the job rolls back by nine
steps, and then a replica returns that still has six of them. Prometheus would take the fall from 9 to 3 for a
reset, and count three further steps. The counter therefore stays at 9 until the account exceeds that.
Likewise, a failure can turn out to have been a departure.
"""

from __future__ import annotations

from typing import NamedTuple

from procguard.wire.snapshot_messages import JobView

JOBS_MAX = 10_000


class _Exported(NamedTuple):
    committed_at: float
    failures: int
    steps: int
    seconds: float


class LossCounters:
    """Remembers the values that one server has last exported for each job."""

    def __init__(self) -> None:
        self._exported: dict[str, _Exported] = {}

    def without_refunds(self, job: JobView) -> JobView:
        """Return the view with the highest losses that its launch has shown."""
        account = job.account
        if account is None or account.committed_at is None or job.cost is None:
            return job
        failures = job.cost.failures
        steps = account.steps_lost
        seconds = account.lost_s
        last = self._exported.pop(job.job_id, None)
        first_commit_at = account.committed_at - account.observed_s
        if last is not None and first_commit_at <= last.committed_at:  # a relaunch counts from 0 again
            failures = max(failures, last.failures)
            steps = max(steps, last.steps)
            seconds = max(seconds, last.seconds)
        self._exported[job.job_id] = _Exported(account.committed_at, failures, steps, seconds)
        if len(self._exported) > JOBS_MAX:
            del self._exported[next(iter(self._exported))]
        return job._replace(
            cost=job.cost._replace(failures=failures, steps_lost=steps, seconds_settled=seconds)
        )
