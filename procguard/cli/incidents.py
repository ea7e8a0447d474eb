"""Formats a job's incidents: which replica failed, how the job recovered, and the steps and time lost.

An incident is the failure or graceful departure of a replica, as recorded by the lighthouse (the quorum
server). ``procguard failures``, ``procguard report`` and the demo share this module. Replica names and
failure causes are untrusted, so they are escaped for the terminal.
"""

from __future__ import annotations

import textwrap
from collections.abc import Container, Sequence
from datetime import datetime

from procguard.report.console.wording import format_goodput
from procguard.system.text import display_width, format_duration, printable, table
from procguard.wire.snapshot_messages import IncidentView, JobView

HEADINGS = ("When", "Replica", "Cause", "Notified", "Next step after", "Lost", "Rejoined")
"""The "Next step after" column shows how long the job took to commit a step without the replica."""
UNLABELED_COLUMNS = 3
"""In the narrow layout, the first three columns are printed without their headings."""
RIGHT_ALIGNED_COLUMNS = (3, 4)
DEPARTURE_COST_S_MIN = 0.1
"""A graceful departure is shown if it delayed the other replicas by at least this many seconds."""


def notable_incidents(incidents: Sequence[IncidentView]) -> list[IncidentView]:
    """Return the failures, and the graceful departures that cost steps or time, oldest first."""
    return [
        incident
        for incident in reversed(incidents)
        if not incident.departure or incident.steps_lost or incident.seconds_lost >= DEPARTURE_COST_S_MIN
    ]


def row(incident: IncidentView, now: float) -> tuple[str, ...]:
    """Return an incident's table cells. ``now`` is the Unix time at which the lighthouse was queried.

    The lighthouse's durations count from its notification, so the time to detect the failure is added.
    """
    return (
        format_local_time(now - incident.age_s),
        printable(incident.replica_id),
        printable(str(incident.cause)),
        str(incident.told_count),
        "-"
        if incident.next_step_s is None
        else format_duration(incident.undetected_s + incident.next_step_s),
        format_cost(incident.steps_lost, incident.seconds_lost),
        format_rejoin_time(incident),
    )


def table_lines(
    headings: Sequence[str], rows: Sequence[Sequence[str]], right_aligned: Container[int], width: int | None
) -> list[str]:
    """Format ``rows`` as a table, or with ``format_narrow_row`` if the table is wider than ``width``."""
    lines = list(table([headings, *rows], right_aligned, indent="")) if rows else []
    if width is None or all(display_width(line) <= width for line in lines):
        return lines
    return [line for cells in rows for line in format_narrow_row(headings, [*map(printable, cells)], width)]


def format_narrow_row(headings: Sequence[str], cells: Sequence[str], width: int) -> list[str]:
    """Format a table row as wrapped text with inline labels, for a narrow terminal."""
    first = textwrap.wrap("  ".join(cells[:UNLABELED_COLUMNS]), width, subsequent_indent="    ")
    rest = zip(headings[UNLABELED_COLUMNS:], cells[UNLABELED_COLUMNS:], strict=True)
    # Temporarily replace spaces with NUL, so that textwrap cannot break between a label and its value.
    fields = [f"{heading.lower()} {cell}".replace(" ", "\0") for heading, cell in rest]
    wrapped = textwrap.wrap("; ".join(fields), width, initial_indent="    ", subsequent_indent="    ")
    return [*first, *(line.replace("\0", " ") for line in wrapped)]


def format_rejoin_time(incident: IncidentView) -> str:
    """Format how long the replica took to rejoin and catch up, in seconds and in steps."""
    if incident.healed_s is None:
        return "-"
    steps = "" if incident.healed_steps is None else f", {pluralize(incident.healed_steps, 'step')}"
    return f"{format_duration(incident.undetected_s + incident.healed_s)}{steps}"


def format_cost(steps: int, seconds: float, separator: str = ", ") -> str:
    """Format the lost steps and time, for example as ``2 steps, 1.3 s``."""
    if not steps and seconds < 0.001:
        return "nothing"
    return (
        f"{pluralize(steps, 'step')}{separator}{format_duration(seconds)}"
        if steps
        else format_duration(seconds)
    )


def summary(job: JobView) -> str:
    cost = job.cost
    if cost is None:
        return "This lighthouse version does not record the cost of failures."
    who = f"{pluralize(cost.failures, 'replica')} failed" if cost.failures else "No replica failed"
    if cost.departures:
        who += f", and {cost.departures} left gracefully"
    if cost.training_ratio is None:
        return f"{who}. No training steps recorded yet."
    observed = format_duration(cost.observed_s)
    if job.health and job.health.goodput is not None:
        loss = format_cost(cost.steps_lost, cost.seconds_lost, " and ")
        parts = [who if loss == "nothing" else f"{who}, at a cost of {loss}"]
        if job.health.stalled_s:
            parts.append(f"The job was stalled for {format_duration(job.health.stalled_s)}")
        return ". ".join([*parts, f"Goodput over {observed} was {format_goodput(job.health.goodput)}."])
    # An older lighthouse reports no goodput, but the share of the time that was spent training.
    if not cost.steps_lost and cost.seconds_lost < 0.001:
        return f"{who}. Nothing was lost in {observed} of training."
    return (
        f"{who}. In {observed} the job lost {format_cost(cost.steps_lost, cost.seconds_lost, ' and ')}: "
        f"{format_percent(cost.training_ratio)} of the time was spent training."
    )


def format_percent(ratio: float) -> str:
    """Format a ratio as a percentage. A ratio below 1 is never rounded up to 100 %."""
    return "100 %" if ratio == 1 else f"{min(ratio, 0.9999) * 100:.4g} %"


def pluralize(count: int, noun: str) -> str:
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"


def format_local_time(at: float) -> str:
    return datetime.fromtimestamp(at).isoformat(" ", "seconds")
