"""``procguard status`` for a lighthouse (the quorum server): prints its jobs and replicas as text or JSON.

The query is read-only and does not join any job. Names and failure causes are untrusted, so they are escaped
for the terminal.

A ``Snapshot`` is the lighthouse's status here. In it, a job with a ``run`` is a rendezvous of launchers, so
its members are nodes instead of replicas.
"""

from __future__ import annotations

import json
import os
import shutil
import sys
import textwrap
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from datetime import datetime

import click

from procguard.admin.query import VARIABLE, Target, as_json, ask, exchange, find, parsed, timeout_of
from procguard.cli import health
from procguard.cli.incidents import pluralize
from procguard.env import Address, parse_name
from procguard.errors import LighthouseError
from procguard.lighthouse.lease import find_lighthouse
from procguard.snapshots.storage.locations import locate
from procguard.system.text import format_duration, join_names, printable, table, truncate
from procguard.wire.rendezvous_messages import RoundReason, RunEnd
from procguard.wire.snapshot_messages import (
    JobView,
    MemberState,
    MemberView,
    NoticeView,
    RankView,
    RunView,
    Snapshot,
)

__all__ = ["Target", "as_json", "as_text", "ask", "exchange", "find", "parsed", "show", "timeout_of"]

WATCH_INTERVAL_S = 1.0


# --- text formatting

_COLUMNS = ("REPLICA", "STATE", "FOR", "HEARTBEAT", "STEP", "PHASE", "INCARNATION", "PROCESS")
_RIGHT_ALIGNED_COLUMNS = (2, 3, 4)
_NODE_COLUMNS = ("NODE", "STATE", "FOR", "HEARTBEAT", "INCARNATION", "PROCESS")
"""A launcher's heartbeats carry no step or phase."""
_STATES_BY_URGENCY = (MemberState.SUSPECT, MemberState.FAILED, MemberState.ALIVE, MemberState.LEFT)
_WAITING_PREFIX = "  Waiting: "
_HEALTH_PREFIX = "  Health: "
_PROGRESS_PREFIX = "  Progress: "
_LOST_STEPS_PREFIX = "  Lost: "
JOB_LINES_MIN = 4
"""Each job gets at least three lines of status, plus one for ``... and N more lines``."""


def as_text(
    snapshot: Snapshot,
    address: Address,
    job_id: str = "",
    size: os.terminal_size | None = None,
    *,
    has_progress: bool = True,
) -> str:
    """Format a snapshot of the job ``job_id``, or of all jobs, as text.

    Args:
        size: The terminal size to fit into. Each job gets an equal number of lines.
        has_progress: False omits the step and the goodput, which the caller takes from the job's record.
    """
    settings = snapshot.settings
    lines = [
        f"Lighthouse {address}: up for {format_duration(snapshot.uptime_s)}, epoch {snapshot.epoch}, "
        f"heartbeat every {format_duration(settings.heartbeat_interval_s)}, "
        f"timeout {format_duration(settings.heartbeat_timeout_s)}"
    ]
    for job in snapshot.jobs:
        lines += ["", *(_fit_job(job, size, len(snapshot.jobs)) if size else _job_lines(job))]
    lines = [line for line in lines if has_progress or not line.startswith(_PROGRESS_PREFIX)]
    if job_id and not snapshot.jobs:
        lines += ["", f"No job {job_id!r} here; run `procguard status` without --job to list jobs"]
    elif not snapshot.jobs:
        lines += ["", f"No replicas. In each trainer: export {VARIABLE}={address}"]
    counters = [f"  {counter.value:>7} {counter.name}" for counter in snapshot.counters]
    if counters and (size is None or len(lines) + 2 + len(counters) < size.lines):
        lines += ["", "Since startup", *counters]
    lines = [printable(line) for line in lines]
    if size:
        shown = _truncate_lines(lines, size.lines - 1)  # the cursor occupies the last line
        lines = [truncate(line, size.columns) for line in shown]
    return "\n".join(lines)


def _fit_job(job: JobView, size: os.terminal_size, jobs_count: int) -> list[str]:
    """Truncate a job's section to fit the terminal, keeping unhealthy replicas visible where possible."""
    lines_max = max((size.lines - 2) // jobs_count - 1, JOB_LINES_MIN)
    lines = list(_wrapped(_job_lines(job), size.columns))
    if len(lines) > lines_max:
        members = sorted(job.members, key=_urgency)
        lines = list(_wrapped(_job_lines(job._replace(members=tuple(members))), size.columns))
    return _truncate_lines(lines, lines_max)


def _urgency(member: MemberView) -> tuple[int, bool]:
    return _STATES_BY_URGENCY.index(member.state), not (member.quarantine or member.straggler)


def _wrapped(lines: Iterable[str], columns: int) -> Iterator[str]:
    """Wrap the ``Waiting:``, ``Health:`` and ``Lost:`` lines, which are too important to truncate."""
    for line in lines:
        if line.startswith((_WAITING_PREFIX, _HEALTH_PREFIX, _LOST_STEPS_PREFIX)):
            yield from textwrap.wrap(line, max(columns, 20), subsequent_indent="    ", break_on_hyphens=False)
        else:
            yield line


def _truncate_lines(lines: list[str], lines_max: int) -> list[str]:
    left = len(lines) - lines_max + 1
    return [*lines[: lines_max - 1], f"  ... and {left} more lines"] if left > 1 else lines


def _job_lines(job: JobView) -> Iterator[str]:
    if not job.members:
        yield f"Job {job.job_id}: no replicas remain; see `procguard failures`"
        if job.health:
            yield f"{_HEALTH_PREFIX}{health.headline(job.health, job.outcome)}"
        yield from (f"  {line}" for line in health.outcome_lines(job.outcome))
        return
    size = max(len(job.members), (job.health and job.health.expected_replicas) or 0)
    alive = f"{sum(member.state is MemberState.ALIVE for member in job.members)} of {size}"
    if job.run:
        yield f"Job {job.job_id}: {alive} nodes alive"
        yield from _run_lines(job.run, job.members)
    else:
        count = sum(health.member_state(member) == "quarantined" for member in job.members)
        quarantined = f" ({count} quarantined)" if count else ""
        yield f"Job {job.job_id}: {alive} replicas alive{quarantined}, a quorum needs {job.min_replicas}"
        if job.health:
            yield f"{_HEALTH_PREFIX}{health.headline(job.health, job.outcome)}"
            yield f"{_PROGRESS_PREFIX}{health.progress(job.health)}"
        if job.saved:
            yield f"  Saved: {health.format_save_status(job.saved)}"
        yield from (f"  {line}" for line in health.outcome_lines(job.outcome))
        yield from _quorum_lines(job)
    yield ""
    rows = [row for member in job.members for row in _member_rows(member)]
    yield from _node_table(rows) if job.run else table([_COLUMNS, *rows], _RIGHT_ALIGNED_COLUMNS)
    for member in job.members:
        if member.stop_reason:
            yield f"  {member.replica_id} will stop after its next step ({member.stop_reason})"
    yield from (f"  {problem}" for problem in health.member_problems(job))
    if job.health and job.health.stack and job.health.waited_for:
        yield ""
        yield f"  Stack of {job.health.waited_for[0]}"
        yield from (f"    {line}" for line in job.health.stack.splitlines())
    if job.notices:
        yield ""
        yield "  Recent notifications"
        yield from table([_notice_row(notice, has_step=not job.run) for notice in job.notices])


def _node_table(rows: list[tuple[str, ...]]) -> Iterable[str]:
    step = _COLUMNS.index("STEP")
    phase = _COLUMNS.index("PHASE")
    cells = [(*row[:step], *row[phase + 1 :]) for row in rows]
    return table([_NODE_COLUMNS, *cells], [column for column in _RIGHT_ALIGNED_COLUMNS if column < step])


def _run_lines(run: RunView, members: Iterable[MemberView]) -> Iterator[str]:
    status = run.status
    number = status.round.number
    yield f"  Round {number}: {join_names(run.nodes)}" if number else "  No round yet"
    if run.mirrored_step is not None:
        at_risk = pluralize(max(0, run.step - run.mirrored_step), "step")
        yield f"  Mirrored up to step {run.mirrored_step}: {at_risk} at risk if a node is lost"
    if status.called_off:
        yield f"  Canceled: {status.called_off}"
    yield from (f"  Excluded: {exclusion.node}, because {exclusion.reason}" for exclusion in status.excluded)
    if status.restart_count:
        yield f"  Restarts: {status.restart_count}"
    if status.waiting.have and status.waiting.reason is RoundReason.GOES_ON:
        # An excluded node waits too, for as long as it is alive.
        alive = {member.replica_id for member in members if member.state <= MemberState.SUSPECT}
        spare_count = status.waiting.have - sum(exclusion.node in alive for exclusion in status.excluded)
        if spare_count > 0:
            yield f"  Waiting as spares: {pluralize(spare_count, 'node')}"
    elif status.waiting.have:
        reason = status.waiting.reason.name.lower().replace("_", " ")
        yield f"  Waiting for a round: {status.waiting.have} ({reason})"
    if status.end is not RunEnd.OPEN:
        yield f"  The run has {status.end.name.lower()}: {status.end_reason}"


def _quorum_lines(job: JobView) -> Iterator[str]:
    if job.quorum:
        members = join_names(job.quorum.replica_ids)
        stands = ", cached" if job.quorum.stands else ""
        yield f"  Quorum {job.quorum.quorum_id}, {format_duration(job.quorum.age_s)} old{stands}: {members}"
    else:
        yield "  No quorum yet"
    if job.waiting:
        yield f"{_WAITING_PREFIX}{job.waiting}"
    if job.divergence:
        yield f"  Diverged {format_duration(job.divergence.age_s)} ago: {job.divergence.divergence}"


def _member_rows(member: MemberView) -> Iterator[tuple[str, ...]]:
    """Yield one row for a single-rank replica, or a summary row followed by one row per rank."""
    single = member.group_world_size == 1
    state = (member.replica_id, health.member_state(member), format_duration(member.in_state_s))
    if single and member.ranks:
        yield (*state, *_rank_cells(member.ranks[0], str(member.incarnation)))
        return
    connected = (
        f"{len(member.ranks)} of {member.group_world_size} ranks" if member.ranks else "not reconnected"
    )
    oldest_s = max([rank.beat_age_s for rank in member.ranks], default=member.in_state_s)
    yield (*state, format_duration(oldest_s), str(member.step), "", str(member.incarnation), connected)
    for rank in member.ranks:
        suspect = "suspect" if rank.suspect else ""
        yield (f"  rank {rank.group_rank}", suspect, "", *_rank_cells(rank, ""))


def _rank_cells(rank: RankView, incarnation: str) -> tuple[str, ...]:
    process = f"{rank.process.host}:{rank.process.pid}"
    return format_duration(rank.beat_age_s), str(rank.step), rank.phase.name.lower(), incarnation, process


def _notice_row(view: NoticeView, *, has_step: bool) -> tuple[str, ...]:
    notice = view.notice
    return (
        f"{format_duration(view.age_s)} ago",
        notice.replica_id,
        str(notice.incarnation),
        *([f"step {notice.step}"] if has_step else []),
        str(notice.cause),
    )


# --- the command


def show(
    lighthouse: str | None,
    job: str,
    keys: str | None,
    timeout: str,
    *,
    watch: bool,
    json_wanted: bool,
    checkpoint_dir: str | None = None,
) -> None:
    """Run ``procguard status`` against a lighthouse. The arguments are unparsed command-line values.

    ``keys`` is the path of a key file or key directory for authentication. With ``checkpoint_dir``, each
    refresh uses the lighthouse that the lease in that directory names.
    """
    target = find(lighthouse, keys)
    job_id = parsed("--job", parse_name, job) if job else ""
    timeout_s = timeout_of(timeout)

    def render_status() -> str:
        nonlocal target
        if checkpoint_dir:
            target = target._replace(
                address=find_lighthouse(locate(checkpoint_dir)), origin="from --checkpoint-dir"
            )
        snapshot = ask(target, job_id, timeout_s)
        if json_wanted:
            return json.dumps(as_json(snapshot), indent=None if watch else 2)
        return as_text(snapshot, target.address, job_id, _terminal_size() if watch else None)

    if watch:
        with suppress(KeyboardInterrupt):
            keep_printing(render_status, redraw=not json_wanted)
    else:
        click.echo(render_status())


def _terminal_size() -> os.terminal_size | None:
    """Return the terminal size, or None if there is no terminal or its size is unknown."""
    size = shutil.get_terminal_size() if sys.stdout.isatty() else None
    return size if size and all(size) else None


def size_below(lines: list[str]) -> os.terminal_size | None:
    """Return the size of the part of the terminal that ``lines`` leave free."""
    if (size := _terminal_size()) is None:
        return None
    used = sum(1 + len(line) // size.columns for line in lines)
    return os.terminal_size((size.columns, max(2, size.lines - used)))


def keep_printing(render_status: Callable[[], str], redraw: bool) -> None:
    """Print the status every second. Report lighthouse errors on stderr and keep polling."""
    while True:
        try:
            text = render_status()
        except LighthouseError as error:
            click.echo(f"{datetime.now():%H:%M:%S} {error}; retrying", err=True)
        else:
            if redraw:
                click.clear()
            click.echo(text)
        time.sleep(WATCH_INTERVAL_S)
