"""Finds the root cause among a node's worker failures, and formats the final error report. No I/O.

The earliest failure is the root cause, unless the job-wide ``Diagnosis`` blames another rank.

Failures are ordered by when each worker wrote its error file, or by exit time if it wrote none. Exit order
alone is unreliable, because the worker that raised first may exit last.
"""

from __future__ import annotations

import signal
from collections.abc import Iterator, Sequence
from datetime import datetime
from textwrap import indent

from procguard.agent.spec import Diagnosis, ProcessFailure
from procguard.exit_codes import FAILED, SIGNAL_BASE
from procguard.process.exits import Exit
from procguard.system.signals import signal_number

LISTED_FAILURES_MAX = 8
SEPARATOR = "=" * 80


def exit_code_of(exit_: Exit) -> int:
    """Return the exit code as ``subprocess`` does: negative for a signal."""
    if exit_.signal is not None:
        return -signal_number(exit_.signal.removeprefix("signal "), "signal")
    return FAILED if exit_.code is None else exit_.code


def root_cause(failures: Sequence[ProcessFailure]) -> ProcessFailure:
    """Return the earliest failure, preferring those that were not caused by another rank."""
    return min(failures, key=lambda failure: (failure.is_secondary, failure.timestamp))


def launcher_exit_code(failure: ProcessFailure, others: Sequence[ProcessFailure] = ()) -> int:
    """Return the exit code with which the launcher reports ``failure`` to the shell."""
    if failure.ended_by_agent and failure.message:  # a rank with the same error may have exited faster
        same = (each for each in others if each.message == failure.message and not each.ended_by_agent)
        failure = next(same, failure)
    if failure.ended_by_agent or failure.exitcode == 0:
        return FAILED
    return failure.exitcode if failure.exitcode > 0 else SIGNAL_BASE - failure.exitcode


def report(
    name: str,
    failures: Sequence[ProcessFailure],
    terminated_ranks: Sequence[int],
    restarts: int,
    job_status: str = "",
    diagnosis: Diagnosis | None = None,
) -> str:
    """Format the report that explains why the script or function ``name`` failed.

    ``failures`` covers only this node, while ``job_status`` is the failure reason of the whole job.
    """
    after = f" after {restarts} restart{'s' if restarts > 1 else ''}" if restarts else ""
    lines = [*_report_lines(f"{name} FAILED{after}.", failures, diagnosis or Diagnosis())]
    if terminated_ranks:
        lines += ["", f"Terminated by the agent: rank {', '.join(map(str, sorted(terminated_ranks)))}"]
    if job_status:
        lines += ["", f"Job status: {job_status}"]
    return "\n".join([SEPARATOR, *lines, SEPARATOR])


def _report_lines(title: str, failures: Sequence[ProcessFailure], diagnosis: Diagnosis) -> Iterator[str]:
    ordered = sorted(failures, key=lambda failure: (failure.is_secondary, failure.timestamp))
    has_culprit = bool(diagnosis.culprits)
    if ordered and (not diagnosis.summary or (has_culprit and not ordered[0].is_secondary)):
        first, *ordered = ordered
        yield f"{title} First observed failure on rank {first.rank}:"
        yield ""
        yield from _failure_details(first, diagnosis)
        heading = "Later failures, possibly caused by the first:"
    else:
        yield f"{title} {'Root cause' if has_culprit else 'No rank can be blamed'}: {diagnosis.summary}"
        yield from ["", indent(diagnosis.details, "  ")] if diagnosis.details else []
        heading = "Affected ranks on this node:"
    if ordered:
        yield ""
        yield heading
        for failure in ordered[:LISTED_FAILURES_MAX]:
            message = f": {failure.message.splitlines()[0]}" if failure.message else ""
            yield f"  rank {failure.rank} on {failure.hostname}, {_time(failure)}: {failure.text}{message}"
        if len(ordered) > LISTED_FAILURES_MAX:
            yield f"  and {len(ordered) - LISTED_FAILURES_MAX} more"


def _failure_details(failure: ProcessFailure, diagnosis: Diagnosis) -> Iterator[str]:
    yield f"  reason:     {failure.text}"
    if diagnosis.summary:
        yield f"  root cause: {diagnosis.summary}"
    yield f"  host:       {failure.hostname} (local rank {failure.local_rank}, pid {failure.pid})"
    yield f"  time:       {_time(failure)}"
    if failure.error_file:
        yield f"  error file: {failure.error_file}"
    if failure.stderr_file:
        yield f"  stderr:     {failure.stderr_file}"
    if (failure.traceback or failure.message) and (diagnosis.is_failure or not diagnosis.summary):
        yield ""
        yield from (f"  {line}" for line in (failure.traceback or failure.message).rstrip().splitlines())
    elif failure.exitcode == -signal.SIGKILL and not failure.ended_by_agent:
        yield "  cause:      SIGKILL leaves no traceback. It usually comes from the out-of-memory killer"
        yield "              (check `dmesg` on that host) or from `kill -9`"
    elif diagnosis.details:
        yield ""
        yield indent(diagnosis.details, "  ")
    elif not failure.stderr_file:
        yield "  traceback:  none was recorded; see the output above"


def _time(failure: ProcessFailure) -> str:
    return datetime.fromtimestamp(failure.timestamp).isoformat(" ", "milliseconds")
