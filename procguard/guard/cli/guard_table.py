"""Formats the status of a guard (the process supervisor) and its workers for ``procguard status``.

The table adapts to the terminal size. A narrow terminal drops the least important columns, and a short one
lists unhealthy workers first.

The status snapshot may come from another ProcGuard version, so missing fields are tolerated. Its strings are
untrusted and are escaped for the terminal.
"""

from __future__ import annotations

import enum
import textwrap
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime
from typing import Any, NamedTuple

from procguard.system.text import COLUMN_GAP, align, display_width, format_bytes, format_duration, printable

Worker = Mapping[str, Any]
StatusJson = Mapping[str, Any]

WIDTH_MIN = 40
"""The layout never shrinks below this many columns."""
INDENT = "      "


class Style(enum.Enum):
    """The styles of text, as ANSI SGR parameters."""

    PLAIN = "0"
    GOOD = "32"
    BAD = "1;31"
    BUSY = "33"
    DIM = "2"
    STRONG = "1"


class StyledText(NamedTuple):
    text: str
    style: Style = Style.PLAIN


Line = tuple[StyledText, ...]

_STATE_STYLES = {
    "running": Style.GOOD,
    **dict.fromkeys(("starting", "stopping", "waiting"), Style.BUSY),
    **dict.fromkeys(("stopped", "finished"), Style.DIM),
}
_NORMAL_HEALTH = {"healthy", "starting", "stopped", "unknown", ""}
"""A running worker with any other health value shows that value in the STATE column."""
_ACTIVE_STATES = {"running", "starting", "stopping"}
_SORT_ORDER_BY_STYLE = {Style.BAD: 0, Style.BUSY: 1, Style.GOOD: 2, Style.DIM: 3}
_STATE_LABELS = {"exhausted": "gave up", "gave_up": "gave up"}


class _Column(NamedTuple):
    title: str
    right_aligned: bool
    drop_order: int
    """On a narrow terminal, columns with higher values are dropped first. 0 means never dropped."""


_COLUMNS = (
    _Column("WORKER", False, 0),
    _Column("STATE", False, 0),
    _Column("FOR", True, 0),
    _Column("HOST", False, 2),
    _Column("PID", True, 1),
    _Column("RESTARTS", True, 2),
    _Column("TASKS", True, 3),
    _Column("CPU", True, 5),
    _Column("MEMORY", True, 4),
)


class _WorkerBlock(NamedTuple):
    """The lines that show one worker: its row, and the details that do not fit into that row."""

    style: Style
    state: str
    lines: list[Line]


def guard_lines(
    snapshot: StatusJson, now: float, width: int | None = None, height: int | None = None
) -> list[Line]:
    """Format the whole status display.

    Args:
        now: The current time, in Unix seconds.
        width: The terminal width in columns, or None for no limit.
        height: The terminal height in lines, or None for no limit.
    """
    width = None if width is None else max(width, WIDTH_MIN)
    workers: list[Worker] = list(snapshot.get("workers", ()))
    above = [
        *_heading(snapshot.get("guard", {}), workers, now, width),
        *_recovery_progress_lines(snapshot, now, width),
    ]
    if not workers:
        return [*above, (), (StyledText("No workers: none are configured, or all are remote"),)]
    lines_max = None if height is None else max(3, height - len(above) - 1)
    return [*above, (), *_table(workers, now, width, lines_max)]


def as_text(lines: Sequence[Line]) -> str:
    return "\n".join("".join(piece.text for piece in line).rstrip() for line in lines)


def as_ansi(lines: Sequence[Line]) -> str:
    return "\n".join("".join(f"\x1b[{style.value}m{text}\x1b[0m" for text, style in line) for line in lines)


# --- header


def _heading(
    guard: Mapping[str, Any], workers: Sequence[Worker], now: float, width: int | None
) -> list[Line]:
    state = str(guard.get("state", "running"))
    style = {"running": Style.STRONG, "gave_up": Style.BAD}.get(state, Style.BUSY)
    status = _STATE_LABELS.get(state, state)
    if guard.get("reason"):
        status += f": {guard['reason']}"
    if guard.get("exit_code") not in (None, 0):
        status += f" (exit code {guard['exit_code']})"
    up = f", up for {format_duration(max(0.0, now - guard['started_at']))}" if guard.get("started_at") else ""
    lines = _wrapped(f"Guard {guard.get('pid', '?')}: {status}{up}", width, style)
    for warning in guard.get("warnings", ()):
        lines += _wrapped(f"  Warning: {warning}", width, Style.BAD)
    if guard.get("config"):
        lines += _wrapped(f"  {guard['config']}", width, Style.DIM)
    if workers:
        counts = Counter(_state_of(worker) for worker in workers)
        listed = ", ".join(f"{count} {name}" for name, count in counts.most_common())
        noun = "workers" if len(workers) > 1 else "worker"
        lines += _wrapped(f"  {len(workers)} {noun}: {listed}", width, Style.PLAIN)
    return lines


def _recovery_progress_lines(snapshot: StatusJson, now: float, width: int | None) -> list[Line]:
    recovery = snapshot.get("recovery")
    if not recovery:
        return []
    who = ", ".join(map(str, recovery.get("failed", ()))) or "the workers"
    text = f"  Recovering {who}"
    if recovery.get("attempt"):
        limit = f" of {recovery['max_attempts']}" if recovery.get("max_attempts") else ""
        text += f", attempt {recovery['attempt']}{limit}"
    if recovery.get("started_at"):
        text += f", for {format_duration(max(0.0, now - recovery['started_at']))}"
    if steps := [_format_recovery_step(step) for step in recovery.get("steps", ())]:
        text += f": {' > '.join(steps)}"
    if recovery.get("text"):
        text += f" ({recovery['text']})"
    return _wrapped(text, width, Style.BUSY)


def _format_recovery_step(step: Mapping[str, Any]) -> str:
    marks = {"done": "{} done", "doing": "{} ..."}
    return marks.get(str(step.get("state")), "{}").format(step.get("step", "?"))


# --- the table


def _table(workers: Sequence[Worker], now: float, width: int | None, lines_max: int | None) -> list[Line]:
    titles, *rows = _fit_columns([_cells(worker, now) for worker in workers], width)
    table_width = display_width(COLUMN_GAP.join(titles))
    if not width or table_width + len(COLUMN_GAP + "DETAILS") <= width:
        titles.append("DETAILS")
    blocks = []
    for worker, (name, state, *rest) in zip(workers, rows, strict=True):
        style = style_of(worker)
        details = describe_worker(worker, now)
        details_style = Style.PLAIN if style is Style.GOOD else style
        lines: list[Line] = [
            (
                StyledText(name + COLUMN_GAP, Style.STRONG),
                StyledText(state, style),
                StyledText(COLUMN_GAP + COLUMN_GAP.join(rest)),
            )
        ]
        if width and table_width + len(COLUMN_GAP) + display_width(details) > width:
            wrapped = textwrap.wrap(details, width, initial_indent=INDENT, subsequent_indent=INDENT)
            lines += [(StyledText(part, details_style),) for part in wrapped]
        elif details:
            lines[0] += (StyledText(COLUMN_GAP + details, details_style),)
        blocks.append(_WorkerBlock(style, _state_of(worker), lines))
    return [
        (StyledText(COLUMN_GAP.join(titles), Style.DIM),),
        *_fit_height(blocks, None if lines_max is None else lines_max - 1),
    ]


def _fit_height(blocks: Sequence[_WorkerBlock], lines_max: int | None) -> Iterator[Line]:
    """Yield each worker's lines. If they exceed ``lines_max``, put unhealthy workers first and truncate."""
    if lines_max is None or sum(len(block.lines) for block in blocks) <= lines_max:
        yield from (line for block in blocks for line in block.lines)
        return
    waiting = sorted(blocks, key=lambda block: _SORT_ORDER_BY_STYLE.get(block.style, 0))
    left = lines_max - 1
    while waiting and len(waiting[0].lines) <= left:
        lines = waiting.pop(0).lines
        left -= len(lines)
        yield from lines
    counts = Counter(block.state for block in waiting)
    listed = ", ".join(f"{count} {state}" for state, count in counts.most_common())
    yield (StyledText(f"... and {len(waiting)} more: {listed}", Style.DIM),)


def _cells(worker: Worker, now: float) -> list[str]:
    cpu = worker.get("cpu_percent")
    rss = worker.get("rss_bytes")
    up = worker.get("state") in _ACTIVE_STATES
    return [
        str(worker.get("worker_id", "?")),
        _state_of(worker),
        _time_in_state(worker, now),
        str(worker.get("host") or ""),
        str(worker.get("pid") or "") if up else "",
        _restart_count(worker),
        str(len(worker.get("tasks") or ())),
        f"{cpu:.0f} %" if cpu is not None and up else "",
        format_bytes(rss) if rss is not None and up else "",
    ]


def _restart_count(worker: Worker) -> str:
    restarts = worker.get("restarts")
    limit = worker.get("max_restarts")
    if restarts is None:
        return ""
    return str(restarts) if limit is None else f"{restarts} of {limit}"


def _fit_columns(rows: Sequence[Sequence[str]], width: int | None) -> list[list[str]]:
    """Return the aligned titles and rows, omitting columns that are empty or do not fit.

    If the required columns alone are too wide, the worker names are truncated.
    """
    rows = [[column.title for column in _COLUMNS], *rows]
    widths = {
        i: display_width(title)
        for i, title in enumerate(align(rows)[0])
        if not _COLUMNS[i].drop_order or any(row[i] not in ("", "0") for row in rows[1:])
    }
    while width:
        excess = sum(widths.values()) + len(COLUMN_GAP) * (len(widths) - 1) - width
        if excess <= 0:
            break
        least_important = max(widths, key=lambda i: _COLUMNS[i].drop_order)
        if not _COLUMNS[least_important].drop_order:
            widths[0] = max(8, widths[0] - excess)
            break
        del widths[least_important]
    right_aligned = [i for i, column in enumerate(_COLUMNS) if column.right_aligned]
    return [[row[i] for i in widths] for row in align(rows, right_aligned, widths)]


# --- per-worker fields


def style_of(worker: Worker) -> Style:
    """Return the style for a worker's state. Unknown states are shown as problems."""
    style = _STATE_STYLES.get(str(worker.get("state")), Style.BAD)
    return Style.BAD if style is Style.GOOD and _health_problem(worker) else style


def _health_problem(worker: Worker) -> str:
    health = str(worker.get("health") or "").lower()
    return "" if health in _NORMAL_HEALTH else health


def _state_of(worker: Worker) -> str:
    state = str(worker.get("state", "?"))
    problem = _health_problem(worker) if state == "running" else ""
    return problem or _STATE_LABELS.get(state, state)


def _time_in_state(worker: Worker, now: float) -> str:
    since = (
        worker.get("started_at")
        if worker.get("state") in _ACTIVE_STATES
        else (worker.get("last_exit") or {}).get("at")
    )
    return format_duration(max(0.0, now - since)) if since else ""


def describe_worker(worker: Worker, now: float) -> str:
    """Describe the worker's problems, its last exit, and what happens next."""
    state = worker.get("state")
    parts = [str(reason) for reason in worker.get("reasons") or ()]
    last = worker.get("last_exit") or {}
    if state in _ACTIVE_STATES:
        if worker.get("adopted"):
            parts.append("adopted from an earlier guard")
        if last.get("text") and last.get("at") and worker.get("restarts"):
            parts.append(f"previous exit: {last['text']}, {format_duration(max(0.0, now - last['at']))} ago")
    elif last.get("text"):
        parts.insert(0, str(last["text"]))
    if state == "waiting" and worker.get("next_start_at"):
        left_s = worker["next_start_at"] - now
        parts.append(f"starts in {left_s:.1f} s" if left_s > 0 else "starts now")
    elif state == "exhausted" and not any("gave up" in text for text in parts):
        within = f" in {worker['restart_window_s']:g} s" if worker.get("restart_window_s") else ""
        limit = worker.get("max_restarts")
        parts.append(f"gave up after {limit} restarts{within}" if limit else "gave up")
    elif state == "unreachable":
        parts.append("will be synchronized when its launcher reconnects")
    elif state == "failed" and worker.get("recovering"):
        parts.append("recovery in progress")
    elif state == "failed":
        parts.append("no restart scheduled; run `procguard start`")
    return printable("; ".join(dict.fromkeys(parts)))


# --- helpers for ``status --watch``, ``tasks`` and ``events``


def without_volatile_fields(snapshot: StatusJson) -> object:
    """Drop the timestamp and the CPU and memory usage, so that snapshots can be compared for changes."""
    usage_keys = {"rss_bytes", "cpu_percent"}
    workers = [
        {k: v for k, v in worker.items() if k not in usage_keys} for worker in snapshot.get("workers", ())
    ]
    return {"guard": snapshot.get("guard"), "workers": workers, "recovery": snapshot.get("recovery")}


def task_rows(tasks: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Return ``(task, worker)`` rows grouped by worker, with unassigned tasks last."""
    assigned = [(str(task), worker) for worker, ids in tasks.get("workers", {}).items() for task in ids]
    waiting = [(str(task), "(unassigned)") for task in tasks.get("queue", ())]
    return [(printable(task), printable(str(worker))) for task, worker in (*assigned, *waiting)]


def event_line(event: Mapping[str, Any]) -> str:
    """Format an event in local time, such as ``2026-11-20 09:56:03.512  w1  killed by SIGKILL``."""
    at = event.get("at")
    when = datetime.fromtimestamp(at).isoformat(" ", "milliseconds") if at is not None else "?"
    who = event.get("worker_id") or "-"
    return printable(f"{when}  {who}  {event.get('text') or event.get('kind') or ''}").rstrip()


def _wrapped(text: str, width: int | None, style: Style) -> list[Line]:
    clean = printable(text)
    if width is None or len(clean) <= width:
        return [(StyledText(clean, style),)]
    indent = " " * (len(clean) - len(clean.lstrip()))
    parts = textwrap.wrap(clean.strip(), width, initial_indent=indent, subsequent_indent=indent + "  ")
    return [(StyledText(part, style),) for part in parts]
