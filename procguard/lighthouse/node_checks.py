"""Compares the built-in checks of a job's nodes, and remembers the retired hardware. Does no I/O.

A check that most nodes fail is distrusted: its cause is probably a switch, a driver version or the check
itself, and retiring those nodes would end the job.

Each node's agent tests its own hardware, and sends the lighthouse a ``CheckReport``. The answer is to stay,
to *retire* (leave the job), or to wait for more results and report again.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass, field
from typing import NamedTuple

from procguard.lighthouse.events import Outbox
from procguard.lighthouse.member_list import drop_oldest
from procguard.wire.check_messages import CheckAnswer, CheckDecision, CheckReport
from procguard.wire.messages import clipped

COMPARE_S = 10.0
"""How long a failed node waits for the others' results. Nodes whose workers keep running send none."""
STARTUP_COMPARE_S = 30.0
"""Replaces ``COMPARE_S`` until most nodes have reported once."""
SAME_INCIDENT_S = 120.0
"""A retired node counts toward a majority for this long, so that unrelated faults do not add up to one."""
REMEMBER_S = 24 * 3600.0
"""A later job may reuse the ID after a repair that needed no reboot."""
JOBS_MAX = 256
AGENTS_MAX = 16_384


class _Result(NamedTuple):
    report: CheckReport
    at: float
    is_retired: bool = False


@dataclass
class _Job:
    results: dict[tuple[str, ...], _Result] = field(default_factory=dict)
    """The latest result of each agent, by its hardware."""
    retired: dict[str, _Result] = field(default_factory=dict)
    """The result that led to each retirement, by hardware ID."""


class NodeCheckResults:
    """The latest check results of all jobs."""

    def __init__(self, outbox: Outbox) -> None:
        self._outbox = outbox
        self._jobs: dict[str, _Job] = {}

    def report(self, peer: bytes, report: CheckReport, now: float) -> None:
        self._outbox.send(peer, self.decide(report, now))

    def decide(self, report: CheckReport, now: float) -> CheckAnswer:
        """Record a node's result, and return whether the node stays, retires or waits."""
        job = self._jobs.pop(report.job_id, _Job())
        self._jobs[report.job_id] = job  # reinserted, so that the least recently used job is dropped
        drop_oldest(self._jobs, JOBS_MAX)
        for name in report.hardware:
            earlier = job.retired.get(name)
            if earlier and now - earlier.at < REMEMBER_S:
                text = f"the job has retired this machine until it reboots, because {earlier.report.reason}"
                return CheckAnswer(CheckDecision.RETIRE, clipped(text))
        job.results[report.hardware] = _Result(report, now)
        drop_oldest(job.results, AGENTS_MAX)
        if not report.failed:
            return CheckAnswer(CheckDecision.STAY)
        # ``is_isolated`` means that the check itself has shown that the other nodes pass.
        decision = CheckDecision.RETIRE if report.is_isolated else _compare(job, report, now)
        if decision is CheckDecision.RETIRE:
            result = _Result(report, now, is_retired=True)
            job.results[report.hardware] = result
            for name in report.hardware:
                job.retired[name] = result
                drop_oldest(job.retired, AGENTS_MAX)
            self._outbox.log(f"Retiring {report.host}: {report.reason}", report.job_id, level=logging.WARNING)
        return CheckAnswer(decision, report.reason)


def _compare(job: _Job, report: CheckReport, now: float) -> CheckDecision:
    """Decide on a node that has failed a check.

    It stays if most nodes, and at least two, fail each of its failed checks. Otherwise, it retires once half
    of the nodes have passed, which rules out such a majority, or once it has waited long enough. A job's only
    node retires immediately.
    """
    results = [
        result
        for result in job.results.values()
        if not result.is_retired or now - result.at < SAME_INCIDENT_S
    ]
    known = len({result.report.host for result in results})
    nodes = max(report.nodes, known)
    hosts_per_check = [
        {result.report.host for result in results if check in result.report.failed} for check in report.failed
    ]
    failing = min(hosts_per_check, key=len)
    if len(failing) > max(1, nodes / 2):
        for earlier in results:  # nodes that reported too early to see the majority may return
            if earlier.is_retired and set(earlier.report.failed) <= set(report.failed):
                for name in earlier.report.hardware:
                    job.retired.pop(name, None)
        return CheckDecision.STAY
    # Count only the results that have arrived since this node's check, because older ones may predate the
    # fault.
    passing = {result.report.host for result in results if now - result.at <= report.waited_s} - failing
    limit_s = COMPARE_S if known > nodes / 2 else STARTUP_COMPARE_S
    is_settled = nodes == 1 or len(passing) >= nodes / 2 or report.waited_s >= limit_s
    return CheckDecision.RETIRE if is_settled else CheckDecision.WAIT
