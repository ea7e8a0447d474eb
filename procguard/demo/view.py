"""Displays a ``procguard demo`` run: as a live dashboard on a terminal, and as plain lines otherwise."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Sequence

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.panel import Panel
from rich.table import Table
from rich.text import Text

from procguard.admin.query import Observer, read_snapshot
from procguard.cli import incidents
from procguard.demo.agreement import FinalSnapshot
from procguard.demo.report import Result, headings, rows, summary_line, timeline
from procguard.demo.timeline import Milestone, RunHistory
from procguard.env import parse_address
from procguard.transport.zmq.member_transport import ZmqMemberTransport
from procguard.wire.snapshot_messages import JobView, MemberState, MemberView, SnapshotRequest

PLAIN_WIDTH = 120
"""The table width when there is no terminal."""
REDRAW_S = 0.15
RESERVED_LINES = 9
"""The terminal lines taken up by borders, headings and status lines."""
TIMELINE_LINES_MIN = 5
MEMBER_COLUMNS = {
    "Replica": 7,
    "State": 7,
    "Step": 7,
    "Phase": 10,
    "Incarnation": 11,
    "Pid": 10,
    "Cause": None,
}
"""Fixed column widths, which keep the layout stable."""
OPTIONAL_COLUMNS = ("Incarnation", "Pid", "Phase", "Cause")
"""The columns to drop, in order, if the terminal is too narrow."""
CAUSE_WIDTH_MIN = 17
BORDER_WIDTH = 3
"""The characters that padding and a separator add to each column's width."""
WIDE_TABLE_WIDTH_MIN = 70
"""Narrower terminals show the result table with one value per line."""
HEADING_WIDTH_MAX = 14
STYLES = {
    MemberState.ALIVE: "green",
    MemberState.SUSPECT: "yellow",
    MemberState.FAILED: "bold red",
    MemberState.LEFT: "dim",
}


class View:
    """A context manager that displays a run in progress. This base class shows nothing."""

    def on_lighthouse_ready(self, address: str) -> None:
        """Called when the lighthouse is listening at ``address``."""

    def show(self, history: RunHistory, waiting_for: str) -> None:
        """Display the progress so far. Called from the demo's polling loop, so it must be fast."""

    def __enter__(self) -> View:
        return self

    def __exit__(self, *exception: object) -> None:
        pass


class LineView(View):
    def __init__(self, console: Console) -> None:
        self._console = console
        self._began_at = time.monotonic()
        self._printed_count = 0

    def show(self, history: RunHistory, waiting_for: str) -> None:
        new_milestones = history.milestones[self._printed_count :]
        self._printed_count += len(new_milestones)
        for line in timeline(new_milestones, self._began_at):
            print_line(self._console, line)


class LiveView(LineView):
    """A live dashboard of the replicas, quorum and timeline. Only the timeline remains after the run."""

    def __init__(self, console: Console) -> None:
        super().__init__(console)
        self._live = Live(console=console, auto_refresh=False, transient=True)
        self._lighthouse: Observer | None = None
        self._job: JobView | None = None
        self._redraw_at = 0.0
        self._milestones: Sequence[Milestone] = ()

    def on_lighthouse_ready(self, address: str) -> None:
        where = parse_address(address)
        self._lighthouse = Observer(ZmqMemberTransport(where.host, where.port))

    def show(self, history: RunHistory, waiting_for: str) -> None:
        self._milestones = history.milestones
        now = time.monotonic()
        if now < self._redraw_at:
            return
        self._redraw_at = now + REDRAW_S
        if self._lighthouse:  # to avoid blocking, use the lighthouse's reply to the previous request
            for snapshot in self._lighthouse.receive(read_snapshot):
                self._job = snapshot.jobs[0] if snapshot.jobs else None
            self._lighthouse.send(SnapshotRequest(""))
        self._live.update(self._render(self._job, f"{now - self._began_at:7.3f} s  ... until {waiting_for}"))
        self._live.refresh()

    def _render(self, job: JobView | None, status_line: str) -> RenderableType:
        members = job.members if job else ()
        lines_max = self._console.height - RESERVED_LINES - len(members)
        milestones = timeline(self._milestones, self._began_at)
        lines = [*milestones[-max(TIMELINE_LINES_MIN, lines_max) :], status_line]
        timeline_text = Text("\n".join(lines), no_wrap=True, overflow="ellipsis")
        table = _members_table(members, self._console.width)
        return Group(table, _quorum_line(job), Panel(timeline_text, title="Timeline"))

    def __enter__(self) -> LiveView:
        self._live.start()
        return self

    def __exit__(self, *exception: object) -> None:
        self._live.stop()
        if self._lighthouse:
            self._lighthouse.close()
        for line in timeline(self._milestones, self._began_at):
            print_line(self._console, line)


def make_view(*, silent: bool) -> View:
    if silent:
        return View()
    console = Console()
    return LiveView(console) if console.is_terminal else LineView(console)


def print_report(result: Result) -> None:
    width_is_known = sys.stdout.isatty() or "COLUMNS" in os.environ
    console = Console() if width_is_known else Console(width=PLAIN_WIDTH)
    recovery = "on" if result.proactive else "off"
    title = f"Seed {result.seed}, proactive recovery {recovery}"
    console.print()
    console.print(
        _wide_table(result, title) if console.width >= WIDE_TABLE_WIDTH_MIN else _narrow_table(result, title)
    )
    print_line(console, summary_line(result))
    if result.final_snapshot:
        _print_incidents(console, result.final_snapshot, since_restart=result.history.outage is not None)


def _print_incidents(console: Console, final_snapshot: FinalSnapshot, *, since_restart: bool) -> None:
    """Print what ``procguard failures`` would show. A restarted lighthouse omits earlier failures."""
    notable = incidents.notable_incidents(final_snapshot.job.incidents)
    at = time.time() - (time.monotonic() - final_snapshot.answered_at)
    console.print()
    what = "the time since the lighthouse restarted" if since_restart else "it"
    print_line(console, f"`procguard failures` for {what}: {incidents.summary(final_snapshot.job)}")
    rows = [incidents.row(incident, at) for incident in notable]
    for line in incidents.table_lines(
        incidents.HEADINGS, rows, incidents.RIGHT_ALIGNED_COLUMNS, console.width
    ):
        print_line(console, line)
    console.print()


def _wide_table(result: Result, title: str) -> Table:
    table = Table(*headings(result), title=title, show_lines=True)
    for row in rows(result):
        table.add_row(*row)
    return table


def _narrow_table(result: Result, title: str) -> Table:
    table = Table(title=title, show_header=False)
    table.add_column(max_width=HEADING_WIDTH_MAX)
    table.add_column()
    for row in rows(result):
        for heading, cell in zip(headings(result), row, strict=True):
            table.add_row(heading, cell)
        table.add_section()
    return table


def print_line(console: Console, line: str) -> None:
    console.print(line, markup=False, highlight=False, soft_wrap=True)


def _members_table(members: tuple[MemberView, ...], width: int) -> Table:
    shown = _columns_that_fit(width)
    table = Table(expand="Cause" in shown)
    for heading in shown:
        fixed = MEMBER_COLUMNS[heading]
        table.add_column(heading, width=fixed, ratio=None if fixed else 1, no_wrap=True)
    for member in members:
        style = STYLES[member.state]
        cells: dict[str, str | Text] = {
            "Replica": member.replica_id,
            "State": Text(member.state.name.lower(), style),
            "Step": str(member.step),
            "Phase": "/".join([rank.phase.name.lower() for rank in member.ranks]),
            "Incarnation": str(member.incarnation.number),
            "Pid": "/".join([str(rank.process.pid) for rank in member.ranks]),
            "Cause": Text(str(member.cause) if member.cause else "", style),
        }
        table.add_row(*[cells[heading] for heading in shown])
    return table


def _columns_that_fit(width: int) -> list[str]:
    shown = list(MEMBER_COLUMNS)
    for heading in OPTIONAL_COLUMNS:
        if 1 + sum((MEMBER_COLUMNS[name] or CAUSE_WIDTH_MIN) + BORDER_WIDTH for name in shown) <= width:
            break
        shown.remove(heading)
    return shown


def _quorum_line(job: JobView | None) -> Text:
    if job is None or job.quorum is None:
        return Text(" No quorum yet", "yellow")
    number = job.quorum.quorum_id.number
    members = ", ".join(job.quorum.replica_ids)
    return Text(f" Quorum {number}: replicas {members}, {job.quorum.age_s:.1f} s old")
