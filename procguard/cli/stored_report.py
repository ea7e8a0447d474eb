"""``procguard report DIR``: prints the report that a job keeps in its checkpoint directory."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from datetime import datetime

import msgspec

from procguard.cli.incidents import format_cost, format_local_time, pluralize
from procguard.cli.report import TOP_FAILURES_SHOWN
from procguard.errors import UsageError
from procguard.report import store
from procguard.report.console.wording import format_goodput
from procguard.report.page import render_page
from procguard.report.record import Incident
from procguard.report.totals import Report, build_report, losses
from procguard.snapshots.storage.locations import locate, storage_at
from procguard.system.text import format_duration, join_names, printable, table


def stored_report(directory: str, *, as_json: bool, as_html: bool) -> str:
    report = _read(directory)
    if as_json:
        return json.dumps(msgspec.to_builtins(report), indent=2)
    return render_page(report) if as_html else "\n".join(_lines(report))


def _read(directory: str) -> Report:
    try:
        storage = storage_at(locate(directory), store.RETRY_S)
        records = [store.read_launch(storage, name) for name in store.launch_names(storage)]
    except OSError as error:
        raise UsageError(
            f"cannot read {directory!r}: {error.strerror or error}. Check the location and your access to it"
        ) from None
    if not records:
        raise UsageError(
            f"no job is recorded in {directory!r}. Pass the checkpoint directory of a job that has trained "
            "under procguard-run, or omit DIR to query a running lighthouse"
        )
    if not any(records):
        raise UsageError(
            f"the records in {directory!r} are damaged or from a newer release. Upgrade ProcGuard, or open "
            f"{store.PAGE_NAME} in that directory"
        )
    return build_report(directory, records)


def _lines(report: Report) -> Iterator[str]:
    last = report.launches[-1]
    outcome = (last.outcome or "last seen").capitalize()
    failures = pluralize(report.failures, "failure")
    yield f"{outcome} at step {report.step}, {format_local_time(last.ended_at)}."
    ratio = "" if report.goodput is None else f", {format_goodput(report.goodput)} goodput"
    lost_s = sum(losses(report).values())
    loss = format_cost(report.steps_lost, lost_s, " and ")
    if report.failures and not report.observed_s and not report.step:
        yield f"{failures}. No step was reported."
    else:
        yield f"{failures}{ratio}. Lost {loss} in {format_duration(report.observed_s)}."
    yield from report.warnings
    yield from _section("Job", (), [(name, text) for name, text in _job_rows(report) if text])
    lost = [(label, format_duration(seconds)) for label, seconds in losses(report).items()]
    yield from _section("Lost time", (), lost if lost_s else [])
    causes = [
        (
            str(cause.count),
            format_duration(cause.lost_s),
            join_names(cause.hosts),
            f"{cause.cause} [{cause.line}]" if cause.line else cause.cause,
        )
        for cause in report.causes
    ]
    yield from _section("Root causes", ("Count", "Lost", "Hosts", "Cause"), causes)
    hosts = [(host, str(count)) for host, count in report.host_failures[:TOP_FAILURES_SHOWN]]
    yield from _section("Hosts that failed most", (), hosts)
    headings = ("When", "Step", "Replica", "Hosts", "Lost", "Back after", "Cause")
    rows = [headings, *map(_incident_row, report.incidents)]
    if report.mode == "one_world":
        column = headings.index("Replica")
        rows = [(*row[:column], *row[column + 1 :]) for row in rows]
    yield from _section("Incidents", rows[0], rows[1:])
    launches = [
        (
            format_local_time(launch.began_at),
            f"{launch.first_step} to {launch.step}",
            launch.outcome or "unknown",
        )
        for launch in report.launches
    ]
    yield from _section("Launches", ("Began", "Steps", "Outcome"), launches)


def _job_rows(report: Report) -> Iterator[tuple[str, str]]:
    yield "Script", report.script
    yield "Began", format_date(report.launches[0].began_at)
    yield "Versions", ", ".join(f"{name} {version}" for name, version in report.versions.items())
    if report.checkpoints:
        last = report.checkpoints[-1]
        yield "Checkpoints", f"{report.checkpoints_written} written, the last at step {last.step}"
    elif report.checkpoints_written is not None:
        yield "Checkpoints", "none written"


def format_date(at: float) -> str:
    return f"{datetime.fromtimestamp(at).astimezone():%Y-%m-%d %H:%M:%S %Z}"


def _incident_row(incident: Incident) -> tuple[str, ...]:
    return (
        format_local_time(incident.at),
        str(incident.step),
        incident.replica or "-",
        join_names(incident.hosts),
        format_cost(incident.steps_lost, incident.share_s),
        "-" if incident.back_s is None else format_duration(incident.back_s),
        f"{incident.kind}: {incident.root_cause or incident.cause}",
    )


def _section(title: str, headings: Sequence[str], rows: Sequence[Sequence[str]]) -> Iterator[str]:
    if rows:
        yield f"\n{title}"
        yield from table([[printable(cell) for cell in row] for row in (headings, *rows) if row])
