"""``procguard failures`` and ``procguard report``: show what failed, why, and at what cost.

``failure_sources`` runs the queries. ``incidents`` formats job failures, ``worker_failures`` formats worker
failures, and ``report`` builds the Markdown report.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from typing import Any

import click

from procguard.admin.query import as_json
from procguard.cli import health, incidents, worker_failures
from procguard.cli.failure_sources import REPORTS_MAX, Known, KnowsFailures, ask_all, find_sources
from procguard.cli.find_guard import guard_flags, not_empty
from procguard.cli.guard_verbs import width_of_terminal
from procguard.cli.report import report_page
from procguard.cli.status_and_kill import guard_option, keys_option, lighthouse_option, timeout_option
from procguard.errors import UsageError
from procguard.system.text import printable

REPORTS_SHOWN_MAX = 5
"""The number of full worker reports in the Markdown report."""
RULE = (
    "By default, this command queries the local guard and the lighthouse in PROCGUARD_LIGHTHOUSE. If "
    "there is neither, it queries the lighthouse on localhost. Passing options for only one of them "
    "excludes the other. With --config, it also reads the reports of a guard that has exited."
)


def _asks(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options that select the guard and the lighthouse."""
    job = click.option(
        "--job", default="", metavar="ID", callback=not_empty, help="Show only this job (lighthouse only)."
    )
    for option in (timeout_option, keys_option, job, lighthouse_option, guard_flags, guard_option):
        command = option(command)
    return command


def _end(known: Known) -> None:
    """Print the errors from sources that did not respond, and exit with code 1 if there are any."""
    for error in known.troubles:
        click.echo(f"\n{error}", err=True)
    if known.troubles:
        raise SystemExit(1)


# --- the list


@click.command(epilog=RULE)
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
@_asks
@click.option("--json", "json_wanted", is_flag=True, help="Print one JSON object.")
def failures(*, which: str | None, count: int, json_wanted: bool, **given: Any) -> None:
    """Show recent replica and worker failures and their cost.

    WHICH is a worker name or a report ID. If given, the full report is shown, including the end of stderr,
    earlier runs, and the stack traces of a hung worker.
    """
    sources = find_sources(given)
    if which:
        _show_report(sources.guard, which, json_wanted)
        return
    known = ask_all(sources)
    if json_wanted:
        click.echo(json.dumps(_as_json(known), indent=2))
    else:
        _print(known, count)
    _end(known)


def _show_report(guard: KnowsFailures | None, which: str, json_wanted: bool) -> None:
    if guard is None:
        raise UsageError(
            f"{which}: failure reports require a guard, and none is running; use --config FILE to "
            "read the reports of a guard that has exited"
        )
    failure = worker_failures.chosen(which, guard.failures(REPORTS_MAX))
    if failure is None:
        raise UsageError(f"no failure found for {which[:80]!r}; run `procguard failures` to list failures")
    report = guard.failure(failure["id"])
    text = json.dumps(report, indent=2) if json_wanted else "\n".join(worker_failures.report_lines(report))
    click.echo(text)


def _as_json(known: Known) -> dict[str, Any]:
    """Return ``jobs`` and the guard's ``failures``, newest first, omitting sources without results."""
    whole: dict[str, Any] = {}
    if known.jobs is not None:
        whole["jobs"] = [
            {
                "job_id": job.job_id,
                "cost": as_json(job.cost),
                "incidents": [{**as_json(one), "at": known.at - one.age_s} for one in job.incidents],
                "health": as_json(job.health),
            }
            for job in known.jobs
        ]
    if known.failures is not None:
        whole["failures"] = known.failures
    return whole


def _print(known: Known, count: int) -> None:
    if known.jobs == ():
        click.echo("No jobs at this lighthouse")
    for job in known.jobs or ():
        click.echo(f"Job {printable(job.job_id)}: {incidents.summary(job)}")
        if job.health:
            click.echo(f"The job has been {printable(health.headline(job.health, job.outcome))}")
        for line in health.outcome(job.outcome):
            click.echo(printable(line))
        told = incidents.worth_telling(job.incidents)
        rows = [incidents.row(one, known.at) for one in told[-count:]]
        _print_table(incidents.HEADINGS, rows, incidents.NUMBERS)
        if job.health:
            _print_table(health.HEADINGS, health.incident_rows(job.health, known.at)[-count:])
    if known.failures is not None:
        shown = known.failures[:count]
        kept = f"The guard recorded {incidents.counted(len(known.failures), 'failure')}"
        click.echo(f"{kept}; run `procguard failures WORKER` for a worker's latest report" if shown else kept)
        rows = [worker_failures.row(one) for one in reversed(shown)]
        _print_table(worker_failures.HEADINGS, rows)


def _print_table(headings: Sequence[str], rows: Sequence[Sequence[str]], right: Sequence[int] = ()) -> None:
    if lines := incidents.table_lines(headings, rows, right, width_of_terminal()):
        click.echo("\n".join([*lines, ""]))


# --- the report


@click.command(epilog=RULE)
@_asks
def report(**given: Any) -> None:
    """Print a failure report in Markdown.

    The report lists failures, their causes, and their cost. With a guard, it includes the last output of each
    failed worker. Example: procguard report > report.md
    """
    sources = find_sources(given)
    known = ask_all(sources)
    reports = _newest_reports(sources.guard, known.failures) if sources.guard and known.failures else []
    click.echo(report_page(known.jobs, known.failures, reports, known.at))
    _end(known)


def _newest_reports(guard: KnowsFailures, failures: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the latest report of each of the most recently failed workers."""
    newest: dict[str, str] = {}
    for failure in failures:
        newest.setdefault(failure["worker_id"], failure["id"])
    return [guard.failure(failure_id) for failure_id in list(newest.values())[:REPORTS_SHOWN_MAX]]
