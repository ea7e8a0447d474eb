"""``procguard failures`` and ``procguard report``: show failures, their causes, and the training time lost.

Replica failures come from the lighthouse (the quorum server). Worker process failures come from the guard
(the process supervisor), which keeps a detailed report of each one. Given a checkpoint directory, ``report``
can instead print the record that the job's launchers have stored there, which needs no server.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

import click

from procguard.admin.query import as_json
from procguard.cli import health, incidents, worker_failures
from procguard.cli.failure_sources import REPORTS_MAX, FailureData, FailureSource, find_sources, query_sources
from procguard.cli.job_directory import JobDirectory
from procguard.cli.report import report_page
from procguard.cli.status_and_kill import (
    DIRECTORY_KEY,
    guard_option,
    keys_option,
    lighthouse_option,
    timeout_option,
)
from procguard.cli.stored_report import stored_report
from procguard.errors import LighthouseUnreachable, UsageError
from procguard.guard.cli.find_guard import guard_flags, not_empty
from procguard.guard.cli.guard_verbs import width_of_terminal
from procguard.report.totals import mode_of
from procguard.system.text import printable

REPORTS_SHOWN_MAX = 5
"""The maximum number of workers whose detailed failure report is included in the Markdown output."""
TARGET_HELP = (
    "By default, this command queries the local guard and the lighthouse in PROCGUARD_LIGHTHOUSE. If "
    "there is neither, it queries the lighthouse on localhost. Passing options for only one of them "
    "excludes the other. With --config, it also reads the reports of a guard that has exited."
)


def _guard_and_lighthouse_options(command: Callable[..., Any]) -> Callable[..., Any]:
    job = click.option(
        "--job", default="", metavar="ID", callback=not_empty, help="Show only this job (lighthouse only)."
    )
    for option in (timeout_option, keys_option, job, lighthouse_option, guard_flags, guard_option):
        command = option(command)
    return command


def _exit_on_errors(failure_data: FailureData) -> None:
    for error in failure_data.errors:
        click.echo(f"\n{error}", err=True)
    if failure_data.errors:
        raise SystemExit(1)


# --- procguard failures


@click.command(epilog=TARGET_HELP)
@click.argument("which", required=False)
@click.option(
    "-n",
    "--lines",
    "count",
    default=20,
    type=click.IntRange(1),
    show_default=True,
    help="Number of entries per list.",
)
@_guard_and_lighthouse_options
@click.option("--json", "json_wanted", is_flag=True, help="Print one JSON object.")
def failures(*, which: str | None, count: int, json_wanted: bool, **options: Any) -> None:
    """Show recent replica and worker failures and their cost.

    WHICH is a worker name or a report ID. If given, the full report is shown, including the end of stderr,
    the worker's earlier runs, and the stack traces of a hung worker.
    """
    sources = find_sources(options)
    if which:
        _show_report(sources.guard, which, json_wanted)
        return
    failure_data = query_sources(sources)
    if json_wanted:
        click.echo(json.dumps(_as_json(failure_data), indent=2))
    else:
        _print_failures(failure_data, count)
    _exit_on_errors(failure_data)


def _show_report(guard: FailureSource | None, which: str, json_wanted: bool) -> None:
    if guard is None:
        raise UsageError(
            f"{which}: failure reports require a guard, and none is running; use --config FILE to "
            "read the reports of a guard that has exited"
        )
    failure = worker_failures.select_failure(which, guard.failures(REPORTS_MAX))
    if failure is None:
        raise UsageError(f"no failure found for {which[:80]!r}; run `procguard failures` to list failures")
    report = guard.failure(failure["id"])
    text = json.dumps(report, indent=2) if json_wanted else "\n".join(worker_failures.report_lines(report))
    click.echo(text)


def _as_json(failure_data: FailureData) -> dict[str, Any]:
    """Build the ``--json`` output, with the keys ``jobs`` (lighthouse) and ``failures`` (guard).

    A key is omitted if its server was not queried or did not respond. Failures are listed newest first.
    """
    result: dict[str, Any] = {}
    if failure_data.jobs is not None:
        result["jobs"] = [
            {
                "job_id": job.job_id,
                "cost": as_json(job.cost),
                "incidents": [
                    {**as_json(incident), "at": failure_data.at - incident.age_s}
                    for incident in job.incidents
                ],
                "health": as_json(job.health),
            }
            for job in failure_data.jobs
        ]
    if failure_data.failures is not None:
        result["failures"] = failure_data.failures
    return result


def _print_failures(failure_data: FailureData, count: int) -> None:
    if failure_data.jobs == ():
        click.echo("No jobs at this lighthouse")
    for job in failure_data.jobs or ():
        click.echo(f"Job {printable(job.job_id)}: {incidents.summary(job)}")
        if job.health:
            click.echo(f"The job has been {printable(health.headline(job.health, job.outcome))}")
        for line in health.outcome_lines(job.outcome):
            click.echo(printable(line))
        notable = incidents.notable_incidents(job.incidents)
        rows = [incidents.row(incident, failure_data.at) for incident in notable[-count:]]
        _print_table(incidents.HEADINGS, rows, incidents.RIGHT_ALIGNED_COLUMNS)
        if job.health:
            _print_table(health.HEADINGS, health.incident_rows(job.health, failure_data.at)[-count:])
    if failure_data.failures is not None:
        shown = failure_data.failures[:count]
        kept = f"The guard recorded {incidents.pluralize(len(failure_data.failures), 'failure')}"
        click.echo(f"{kept}; run `procguard failures WORKER` for a worker's latest report" if shown else kept)
        rows = [worker_failures.row(failure) for failure in reversed(shown)]
        _print_table(worker_failures.HEADINGS, rows)


def _print_table(
    headings: Sequence[str], rows: Sequence[Sequence[str]], right_aligned: Sequence[int] = ()
) -> None:
    if lines := incidents.table_lines(headings, rows, right_aligned, width_of_terminal()):
        click.echo("\n".join([*lines, ""]))


# --- procguard report


@click.command(epilog=TARGET_HELP)
@click.argument("directory", metavar="[DIR]", required=False)
@_guard_and_lighthouse_options
@click.option("--json", "json_wanted", is_flag=True, help="With DIR, print one JSON object.")
@click.option("--html", "html_wanted", is_flag=True, help="With DIR, print a self-contained HTML page.")
def report(
    *, directory: str | None = None, json_wanted: bool = False, html_wanted: bool = False, **options: Any
) -> None:
    """Print a report of failures, their causes, and their cost.

    DIR is a job's checkpoint directory or bucket URL. Its report covers all launches. --checkpoint-dir prints
    that report too, unless a job with replicas is running.

    Without DIR, the report is in Markdown. With a guard, it includes the last output of the most recently
    failed workers. Example: procguard report > report.md
    """
    if json_wanted and html_wanted:
        raise UsageError("--json and --html cannot be combined; choose one")
    # ``flagged`` is --checkpoint-dir. Its callback has set the lighthouse, if the directory names one.
    if (flagged := click.get_current_context().meta.get(DIRECTORY_KEY)) and directory is None:
        with suppress(LighthouseUnreachable):  # the job was killed
            if options["lighthouse"] and not (json_wanted or html_wanted or _is_one_world(flagged)):
                _print_live_report(options)
                return
        directory = flagged
        options = {}
    elif flagged:
        raise UsageError(f"DIR ({directory!r}) cannot be combined with --checkpoint-dir; remove one of them")
    if directory is not None:
        if given := [name for name, value in options.items() if value and name != "timeout"]:
            raise UsageError(f"DIR ({directory!r}) cannot be combined with --{given[0]}; remove one of them")
        click.echo(stored_report(directory, as_json=json_wanted, as_html=html_wanted))
        return
    if json_wanted or html_wanted:
        raise UsageError("--json and --html need DIR, the job's checkpoint directory: procguard report DIR")
    _print_live_report(options)


def _is_one_world(directory: str) -> bool:
    """Return whether the directory's newest launch has no replicas.

    The lighthouse of such a job does not know its steps or its workers' failures.
    """
    record = JobDirectory(directory).record
    return record is not None and mode_of([record]) == "one_world"


def _print_live_report(options: dict[str, Any]) -> None:
    sources = find_sources(options)
    failure_data = query_sources(sources)
    reports = (
        _newest_reports(sources.guard, failure_data.failures)
        if sources.guard and failure_data.failures
        else []
    )
    click.echo(report_page(failure_data.jobs, failure_data.failures, reports, failure_data.at))
    _exit_on_errors(failure_data)


def _newest_reports(guard: FailureSource, failures: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the latest report of each of the most recently failed workers.

    ``failures`` must be sorted newest first.
    """
    newest: dict[str, str] = {}
    for failure in failures:
        newest.setdefault(failure["worker_id"], failure["id"])
    return [guard.failure(failure_id) for failure_id in list(newest.values())[:REPORTS_SHOWN_MAX]]
