"""Builds a Markdown postmortem of a training job's failures.

The data comes from a lighthouse (the quorum server), a guard (the process supervisor), or both. Names,
failure causes, and worker output are untrusted, so any Markdown or HTML in them is escaped.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime
from typing import Any

from procguard.cli import health, incidents, worker_failures
from procguard.cli.incidents import format_local_time, pluralize
from procguard.system.text import align, printable
from procguard.wire.snapshot_messages import IncidentView, JobView, MemberState

STACK_LINES = 60
STDERR_LINES = 15
TOP_FAILURES_SHOWN = 10

FAILURE_LABELS = {
    "error": "Exited with an error",
    "signal": "Killed by a signal",
    "oom": "Out of memory",
    "watchdog": "Hung",
    "unknown": "Unknown exit status",
    "defunct": "Exited but not reaped",
    "no_heartbeat": "No heartbeat",
    "watchdog_triggered": "Reported itself as hung",
    "url_fails": "Health check failed",
    "idle": "Idle for too long",
    "not_ready": "Startup timed out",
    "not_stopping": "Did not stop",
}
"""Display labels, keyed by how a worker exited or by why a running worker was marked as failed."""

DEFINITIONS = """\
## Definitions

- **Notified**: the number of monitor processes that were notified. Durations include the time to detect
  the failure.
- **Next step after**: the time until the first step without the replica was committed.
- **Lost**: steps that were discarded or repeated from a checkpoint, and the time without lasting progress.
  Overlapping failures show the same loss, which the job total counts once.
- **Rejoined**: the time until the replica was up to date again, and the steps committed in that time.
- **Goodput** is productive replica time divided by the replica time of the full job, since the first quorum
  or the last lighthouse restart. Stalls, failed steps and missing replicas lower it.
- Earlier lighthouse versions report the time **spent training** instead, which ignores stalls and missing
  replicas."""


def report_page(
    jobs: Sequence[JobView] | None,
    failures: Sequence[Mapping[str, Any]] | None,
    reports: Sequence[Mapping[str, Any]],
    now: float,
) -> str:
    """Return the report as Markdown.

    Args:
        jobs: The lighthouse's jobs, or None if no lighthouse was queried.
        failures: The guard's failures, newest first, or None if no guard was queried.
        reports: Details, such as stack traces and stderr, for a subset of ``failures``.
        now: The current time, in Unix seconds.
    """
    zone = datetime.fromtimestamp(now).astimezone().strftime("UTC%z")
    parts = ["# Failure report", f"As of {format_local_time(now)} ({zone})."]
    if jobs is not None and not jobs:
        parts.append("The lighthouse has no jobs.")
    for job in jobs or ():
        parts += _job(job, now)
    if failures is not None:
        parts += _workers(failures, reports)
    if any(job.incidents or (job.health and job.health.incidents) for job in jobs or ()):
        parts.append(DEFINITIONS)
    return "\n\n".join(parts)


# --- Lighthouse jobs


def _job(job: JobView, now: float) -> Iterator[str]:
    failed = [incident for incident in reversed(job.incidents) if not incident.departure]
    yield f"## Job {_escaped(job.job_id)}"
    yield incidents.summary(job)
    yield _current_state(job)
    yield from _health(job, now)
    notable = incidents.notable_incidents(job.incidents)
    if notable:
        yield "### Incidents"
        yield _table(incidents.HEADINGS, [incidents.row(incident, now) for incident in notable])
    if job.cost and job.cost.failures > len(failed):
        yield (
            f"Only recent incidents are listed; {job.cost.failures - len(failed)} earlier failures are "
            "included in the totals."
        )
    if failed:
        yield "### Causes"
        yield _table(("Cause", "Failures", "Replicas"), _cause_rows(failed))
        yield "### Most frequent failures"
        yield _table(("Replica or machine", "Failures"), _most_frequent(failed))


def _health(job: JobView, now: float) -> Iterator[str]:
    if job.health is None:
        return
    yield _escaped(f"The job has been {health.headline(job.health, job.outcome)}.")
    yield from (_escaped(f"{line}.") for line in health.outcome_lines(job.outcome))
    if problems := [_list_item(problem) for problem in health.member_problems(job)]:
        yield "\n".join(problems)
    if job.health.stack and job.health.waited_for:
        yield f"Stack of {_escaped(job.health.waited_for[0])}:"
        yield _code_block([printable(line) for line in job.health.stack.splitlines()])
    if job.health.incidents:
        yield "### Stalls and quarantines"
        yield _table(health.HEADINGS, health.incident_rows(job.health, now))


def _current_state(job: JobView) -> str:
    alive = [member for member in job.members if member.state is MemberState.ALIVE]
    if not alive:
        return "No replica is alive now."
    text = f"{len(alive)} of {pluralize(len(job.members), 'replica')} alive now"
    if job.quorum:
        text += f", last quorum: {_escaped(', '.join(job.quorum.replica_ids))}"
    return f"{text}, at step {max(member.step for member in alive)}."


def _cause_rows(failed: Sequence[IncidentView]) -> list[tuple[str, ...]]:
    """Return one table row per failure cause, most frequent first. Error messages do not affect grouping."""
    by_cause: dict[str, Counter[str]] = {}
    for incident in failed:
        by_cause.setdefault(str(incident.cause._replace(text="")), Counter())[incident.replica_id] += 1
    ordered = sorted(by_cause.items(), key=lambda item: -item[1].total())
    return [(cause, str(who.total()), _format_counts(who)) for cause, who in ordered]


def _most_frequent(failed: Sequence[IncidentView]) -> list[tuple[str, ...]]:
    replicas = Counter(incident.replica_id for incident in failed)
    hosts = Counter(host for incident in failed for host in incident.hosts)
    return [
        *((name, str(count)) for name, count in replicas.most_common(TOP_FAILURES_SHOWN)),
        *((f"machine {name}", str(count)) for name, count in hosts.most_common(TOP_FAILURES_SHOWN)),
    ]


# --- Guard workers


def _workers(failures: Sequence[Mapping[str, Any]], reports: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    yield "## Guard workers"
    if not failures:
        yield "No worker has failed."
        return
    by_class: dict[str, Counter[str]] = {}
    for failure in failures:
        by_class.setdefault(_failure_label(failure), Counter())[str(failure["worker_id"])] += 1
    ordered = sorted(by_class.items(), key=lambda item: -item[1].total())
    since = f", the first at {format_local_time(failures[-1]['at'])}" if len(failures) > 1 else ""
    yield f"{pluralize(len(failures), 'failure')}{since}, the last at {format_local_time(failures[0]['at'])}."
    yield _table(
        ("Class", "Failures", "Workers"),
        [(label, str(workers.total()), _format_counts(workers)) for label, workers in ordered],
    )
    for report in reports:
        yield from _worker_report(report)


def _failure_label(failure: Mapping[str, Any]) -> str:
    kind = failure.get("exit_kind") if failure.get("cause") == "died" else failure.get("cause")
    return FAILURE_LABELS.get(str(kind), str(kind or "Unknown"))


def _worker_report(report: Mapping[str, Any]) -> Iterator[str]:
    worker_id = str(report["worker_id"])
    text = str(report.get("text") or "?")
    yield f"### {_escaped(worker_id)}: {_escaped(text)}"
    yield "\n".join(
        [
            _list_item(line)
            for line in [format_local_time(report["at"]), *worker_failures.detail_lines(report)]
        ]
    )
    for title, lines in worker_failures.sections(report, STACK_LINES, STDERR_LINES).items():
        yield f"{_escaped(title)}:"
        yield _code_block(lines)


# --- Markdown


def _format_counts(counts: Counter[str]) -> str:
    return ", ".join(
        name if count == 1 else f"{name} ({count} times)" for name, count in counts.most_common()
    )


def _table(headings: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    lines = [headings, ["---"] * len(headings), *([_escaped(cell) for cell in row] for row in rows)]
    return "\n".join(f"| {' | '.join(cells)} |" for cells in align(lines))


def _list_item(line: str) -> str:
    """Format a list item, keeping its indentation so that items can nest."""
    text = line.lstrip()
    return f"{line[: len(line) - len(text)]}- {_escaped(text)}"


def _escaped(text: str) -> str:
    return re.sub(r"([\\`*_\[\]<>|#&~])", r"\\\1", printable(text))


def _code_block(lines: Sequence[str]) -> str:
    """Format a code block, with a fence longer than any run of backticks in the lines."""
    longest = max((len(run) for line in lines for run in re.findall("`+", line)), default=0)
    fence = "`" * max(3, longest + 1)
    return "\n".join([f"{fence}text", *lines, fence])
