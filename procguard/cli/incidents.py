"""A job's incidents in words: who failed, how the job went on, and what that cost.

For ``procguard failures`` and ``report`` and for the end of the demo, so that all of them say the same. Names
and causes were chosen by strangers: each cell is fit for a terminal.
"""

from __future__ import annotations

import textwrap
from collections.abc import Container, Sequence
from datetime import datetime
from typing import TYPE_CHECKING

from procguard.system.logs import printable
from procguard.system.text import span
from procguard.wire.snapshot_messages import IncidentView, JobView

if TYPE_CHECKING:
    from rich.table import Table

HEADINGS = ("When", "Replica", "Cause", "Notified", "Next step after", "Lost", "Rejoined")
NAMED_BY_THEMSELVES = 3
"""So many first cells need no heading to be understood."""
GAP = 2
NUMBERS = (3, 4)
"""Columns that are aligned to the right."""
DEPARTURE_COST_S_MIN = 0.1
"""A departure that held the others up for less is not worth a line."""


def worth_telling(incidents: Sequence[IncidentView]) -> list[IncidentView]:
    """Failures, and the departures that cost something, oldest first."""
    return [
        incident
        for incident in reversed(incidents)
        if not incident.departure or incident.steps_lost or incident.seconds_lost >= DEPARTURE_COST_S_MIN
    ]


def row(incident: IncidentView, now: float) -> tuple[str, ...]:
    """Its cells; ``now`` is the time of the snapshot in Unix seconds."""
    return (
        clock(now - incident.age_s),
        printable(incident.replica_id),
        printable(str(incident.cause)),
        str(incident.told_count),
        "-" if incident.next_step_s is None else span(incident.next_step_s),
        lost(incident.steps_lost, incident.seconds_lost),
        back(incident),
    )


def table_width(headings: Sequence[str], rows: Sequence[Sequence[str]]) -> int:
    """Columns of a terminal that hold the table without breaking a cell."""
    widths = [max(map(len, column)) for column in zip(headings, *rows, strict=True)]
    return sum(widths) + GAP * (len(widths) - 1)


def as_lines(headings: Sequence[str], cells: Sequence[str], width: int) -> list[str]:
    """A row for a narrow terminal: when, who and what, and beneath it the rest with its headings."""
    first = textwrap.wrap("  ".join(cells[:NAMED_BY_THEMSELVES]), width, subsequent_indent="    ")
    rest = zip(headings[NAMED_BY_THEMSELVES:], cells[NAMED_BY_THEMSELVES:], strict=True)
    told = [
        f"{heading.lower()} {cell}".replace(" ", "\0") for heading, cell in rest
    ]  # each stays in one piece
    wrapped = textwrap.wrap("; ".join(told), width, initial_indent="    ", subsequent_indent="    ")
    return [*first, *(line.replace("\0", " ") for line in wrapped)]


def rich_table(headings: Sequence[str], rows: Sequence[Sequence[str]], right: Container[int] = ()) -> Table:
    """A table that fits its cells to the terminal; those in ``right`` are aligned to the right."""
    from rich.table import Table  # here, so that whoever wants none does without
    from rich.text import Text

    table = Table(box=None, pad_edge=False, padding=(0, GAP, 0, 0), header_style="dim")
    for number, heading in enumerate(headings):
        table.add_column(heading, justify="right" if number in right else "left")
    for cells in rows:
        table.add_row(*[Text(cell) for cell in cells])
    return table


def back(incident: IncidentView) -> str:
    """When it was a member again and up to date, and how far the others had got by then."""
    if incident.healed_s is None:
        return "-"
    steps = "" if incident.healed_steps is None else f", {counted(incident.healed_steps, 'step')}"
    return f"{span(incident.healed_s)}{steps}"


def lost(steps: int, seconds: float, joint: str = ", ") -> str:
    """``2 steps, 1.3 s``"""
    if not steps and seconds < 0.001:
        return "nothing"
    return f"{counted(steps, 'step')}{joint}{span(seconds)}" if steps else span(seconds)


def summary(job: JobView) -> str:
    """How many failed, and what that cost the job."""
    cost = job.cost
    if cost is None:
        return "This lighthouse version does not record the cost of failures."
    who = f"{counted(cost.failures, 'replica')} failed" if cost.failures else "No replica failed"
    if cost.departures:
        who += f", and {cost.departures} left gracefully"
    if cost.training_ratio is None:
        return f"{who}. No training steps recorded yet."
    observed = span(cost.observed_s)
    if job.health and job.health.goodput is not None:
        loss = lost(cost.steps_lost, cost.seconds_lost, " and ")
        parts = [who if loss == "nothing" else f"{who}, at a cost of {loss}"]
        if job.health.stalled_s:
            parts.append(f"The job was stalled for {span(job.health.stalled_s)}")
        return ". ".join([*parts, f"Goodput over {observed} was {share(job.health.goodput)}."])
    if not cost.steps_lost and cost.seconds_lost < 0.001:
        return f"{who}. Nothing was lost in {observed} of training."
    return (
        f"{who}. In {observed} the job lost {lost(cost.steps_lost, cost.seconds_lost, ' and ')}: "
        f"{share(cost.training_ratio)} of the time was spent training."
    )


def share(ratio: float) -> str:
    """As a percentage that says 100 % only of all."""
    return "100 %" if ratio == 1 else f"{min(ratio, 0.9999) * 100:.4g} %"


def counted(count: int, noun: str) -> str:
    """``1 step``, ``2 steps``"""
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"


def clock(at: float) -> str:
    """Unix seconds as local time."""
    return datetime.fromtimestamp(at).isoformat(" ", "seconds")
