"""``procguard status`` of a lighthouse: asks a running lighthouse what it knows, and prints it for people or
as JSON.

It is an observer: no token, no membership, one request and one answer over a connection of its own. What it
prints was chosen by strangers (names, causes of death), so nothing of it reaches the terminal unescaped.
"""

from __future__ import annotations

import json
import os
import shutil
import sys
import textwrap
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, suppress
from datetime import datetime
from enum import IntEnum
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

import click

from procguard.env import (
    LIGHTHOUSE_PORT,
    Address,
    Variable,
    found_in,
    parse_address,
    parse_name,
    parse_path,
    parse_seconds,
)
from procguard.errors import ConfigError, LighthouseError, LighthouseUnreachable, ProtocolError, UsageError
from procguard.system.logs import printable
from procguard.system.text import listed, span, table
from procguard.transport.zmq.endpoints import ZmqMemberTransport
from procguard.transport.zmq.key_files import find_person, read_member
from procguard.transport.zmq.keys import VARIABLE as KEYS_VARIABLE
from procguard.transport.zmq.keys import MemberKeys
from procguard.wire.codec import decode, encode
from procguard.wire.messages import Cause, Divergence, Incarnation, QuorumId
from procguard.wire.protocol import Message
from procguard.wire.rendezvous_messages import RunEnd
from procguard.wire.snapshot_messages import (
    JobView,
    MemberState,
    MemberView,
    NoticeView,
    RankView,
    RunView,
    Snapshot,
    SnapshotRequest,
)

T = TypeVar("T")

VARIABLE = "PROCGUARD_LIGHTHOUSE"
WATCH_INTERVAL_S = 1.0
PATIENCE_S = 1.0
"""How long one connection is given to answer."""


# --- asking


class Target(NamedTuple):
    """The lighthouse that is asked, who said so, and the key to ask with."""

    address: Address
    origin: str
    keys: MemberKeys | None = None


def find(flag: str | None, keys: str | None = None) -> Target:
    """The address by ``--lighthouse``, or else by variable, or else the default; the key by ``--keys`` or by
    variable. Raises ``UsageError``."""
    person = _keys(keys)
    if flag:
        return Target(parsed("--lighthouse", parse_address, flag), "from --lighthouse", person)
    named = Variable(VARIABLE, parse_address).read(os.environ)
    if isinstance(named, Address):
        return Target(named, f"from {found_in(VARIABLE)}", person)
    default = Address("localhost", LIGHTHOUSE_PORT)
    return Target(default, f"the default, as {VARIABLE} is not set", person)


def _keys(flag: str | None) -> MemberKeys | None:
    origin = "--keys" if flag else KEYS_VARIABLE
    path = parsed(origin, parse_path, flag) if flag else Variable(KEYS_VARIABLE, parse_path).read(os.environ)
    if not isinstance(path, Path):
        return None
    try:
        return read_member(find_person(path))
    except ConfigError as error:
        raise ConfigError(f"{origin}: {error}") from None


def ask(target: Target, job_id: str, timeout_s: float) -> Snapshot:
    """The state of one job, or of all when ``job_id`` is empty.

    Raises:
        LighthouseUnreachable: no answer in time.
        LighthouseError: an answer, but none that this version understands.
    """
    return exchange(target, SnapshotRequest(job_id), partial(_snapshot_in, target.address), timeout_s)


def exchange(target: Target, question: Message, read: Callable[[bytes], T | None], timeout_s: float) -> T:
    """Ask until ``read`` makes something of what is answered.

    Raises:
        LighthouseUnreachable: it did not, in time.
    """
    address = target.address
    with closing(ZmqMemberTransport(address.host, address.port, target.keys)) as transport:
        until = time.monotonic() + timeout_s
        while (left_s := until - time.monotonic()) > 0:
            transport.send(encode(question))
            transport.wait(min(left_s, PATIENCE_S))
            for frame in transport.receive(count_max=1):
                answer = read(frame)
                if answer is not None:
                    return answer
            transport.reconnect()  # the other of a name's addresses, perhaps
        refused = transport.explain()
    if refused:
        raise LighthouseUnreachable(f"No response from {address} ({target.origin}): {refused}")
    raise LighthouseUnreachable(
        f"No lighthouse responded at {address} ({target.origin}) within {timeout_s:g} s. Check that "
        "procguard-lighthouse is running on that port and, if it is remote, that it was started "
        f"with --bind. To use another address, set --lighthouse or {VARIABLE}"
    )


def _snapshot_in(address: Address, frame: bytes) -> Snapshot:
    try:
        answer = decode(frame)
    except ProtocolError as error:
        raise LighthouseError(
            f"{address} sent a response that this version of procguard cannot decode: {error}"
        ) from None
    if not isinstance(answer, Snapshot):
        raise LighthouseError(f"{address} responded with {type(answer).__name__} instead of Snapshot")
    return answer


# --- as JSON


def as_json(value: Any) -> Any:
    """A message as what ``json`` can write: records by field name, enums as words, ids as text."""
    if isinstance(value, (Incarnation, QuorumId)):
        return str(value)
    if isinstance(value, IntEnum):
        return value.name.lower()
    if isinstance(value, (Cause, Divergence)):
        return {**_fields(value), "words": str(value)}
    if isinstance(value, Snapshot):
        return {**_fields(value), "counters": {counter.name: counter.value for counter in value.counters}}
    if hasattr(value, "_fields"):
        return _fields(value)
    if isinstance(value, tuple):
        return [as_json(item) for item in value]
    return value


def _fields(record: Any) -> dict[str, Any]:
    return {name: as_json(item) for name, item in zip(record._fields, record, strict=True)}


# --- as text

_COLUMNS = ("REPLICA", "STATE", "FOR", "HEARTBEAT", "STEP", "PHASE", "INCARNATION", "PROCESS")
_NUMBERS = (2, 3, 4)
"""Columns of the members' table that are aligned to the right."""
_TROUBLED_FIRST = (MemberState.SUSPECT, MemberState.FAILED, MemberState.ALIVE, MemberState.LEFT)
_WAITING = "  Waiting: "
JOB_LINES_MIN = 4
"""What it is called, its quorum, what it waits for, and that there is more."""


def as_text(
    snapshot: Snapshot, address: Address, job_id: str = "", size: os.terminal_size | None = None
) -> str:
    """What a person wants to see of it, having asked for this job, or for all.

    Args:
        size: of the terminal that it is to fit into; the jobs share its lines.
    """
    settings = snapshot.settings
    lines = [
        f"Lighthouse {address}: up for {span(snapshot.uptime_s)}, epoch {snapshot.epoch}, heartbeat "
        f"every {span(settings.heartbeat_interval_s)}, timeout {span(settings.heartbeat_timeout_s)}"
    ]
    for job in snapshot.jobs:
        lines += ["", *(_in_short(job, size, len(snapshot.jobs)) if size else _job_lines(job))]
    if job_id and not snapshot.jobs:
        lines += ["", f"No job {job_id!r} here; run `procguard status` without --job to list jobs"]
    elif not snapshot.jobs:
        lines += ["", f"No replicas. In each trainer: export {VARIABLE}={address}"]
    counters = [f"  {counter.value:>7} {counter.name}" for counter in snapshot.counters]
    if counters and (size is None or len(lines) + 2 + len(counters) < size.lines):
        lines += ["", "Since startup", *counters]
    lines = [printable(line) for line in lines]
    if size:
        shown = _first_of(lines, size.lines - 1)  # the cursor stands in the last one
        lines = [line if len(line) <= size.columns else f"{line[: size.columns - 1]}…" for line in shown]
    return "\n".join(lines)


def _in_short(job: JobView, size: os.terminal_size, jobs_count: int) -> list[str]:
    """What there is room for; if that is not all, whoever is in trouble stands before the others."""
    room = max((size.lines - 2) // jobs_count - 1, JOB_LINES_MIN)
    lines = list(_wrapped(_job_lines(job), size.columns))
    if len(lines) > room:
        members = sorted(job.members, key=lambda member: _TROUBLED_FIRST.index(member.state))
        lines = list(_wrapped(_job_lines(job._replace(members=tuple(members))), size.columns))
    return _first_of(lines, room)


def _wrapped(lines: Iterable[str], columns: int) -> Iterator[str]:
    """What a job waits for names the missing at its end, and is not cut as other lines are."""
    for line in lines:
        if line.startswith(_WAITING):
            yield from textwrap.wrap(line, max(columns, 20), subsequent_indent="    ", break_on_hyphens=False)
        else:
            yield line


def _first_of(lines: list[str], room: int) -> list[str]:
    left = len(lines) - room + 1
    return [*lines[: room - 1], f"  ... and {left} more lines"] if left > 1 else lines


def _job_lines(job: JobView) -> Iterator[str]:
    if not job.members:
        yield f"Job {job.job_id}: no replicas remain; see `procguard failures`"
        return
    alive = f"{sum(member.state is MemberState.ALIVE for member in job.members)} of {len(job.members)}"
    if job.run:
        yield f"Job {job.job_id}: {alive} nodes alive"
        yield from _run_lines(job.run)
    else:
        yield f"Job {job.job_id}: {alive} replicas alive, a quorum needs {job.min_replicas}"
        yield from _quorum_lines(job)
    yield ""
    rows = [row for member in job.members for row in _member_rows(member)]
    yield from table([_COLUMNS, *rows], _NUMBERS)
    for member in job.members:
        if member.stop_reason:
            yield f"  {member.replica_id} will stop after its next step ({member.stop_reason})"
    if job.notices:
        yield ""
        yield "  Recent notifications"
        yield from table([_notice_row(notice) for notice in job.notices])


def _run_lines(run: RunView) -> Iterator[str]:
    status = run.status
    number = status.round.number
    yield f"  Round {number}: {listed(run.nodes)}" if number else "  No round yet"
    if status.called_off:
        yield f"  Canceled: {status.called_off}"
    if status.restart_count:
        yield f"  Restarts: {status.restart_count}"
    if status.waiting.have:
        reason = status.waiting.reason.name.lower().replace("_", " ")
        yield f"  Waiting for a round: {status.waiting.have} ({reason})"
    if status.end is not RunEnd.OPEN:
        yield f"  The run has {status.end.name.lower()}: {status.end_reason}"


def _quorum_lines(job: JobView) -> Iterator[str]:
    if job.quorum:
        members = listed(job.quorum.replica_ids)
        stands = ", cached" if job.quorum.stands else ""
        yield f"  Quorum {job.quorum.quorum_id}, {span(job.quorum.age_s)} old{stands}: {members}"
    else:
        yield "  No quorum yet"
    if job.waiting:
        yield f"{_WAITING}{job.waiting}"
    if job.divergence:
        yield f"  Diverged {span(job.divergence.age_s)} ago: {job.divergence.divergence}"


def _member_rows(member: MemberView) -> Iterator[tuple[str, ...]]:
    """One row for a replica of one rank; for a larger group one of the whole, and one for each rank."""
    single = member.group_world_size == 1
    state = (member.replica_id, member.state.name.lower(), span(member.in_state_s))
    if single and member.ranks:
        yield (*state, *_rank_cells(member.ranks[0], str(member.incarnation)))
        return
    there = f"{len(member.ranks)} of {member.group_world_size} ranks" if member.ranks else "not reconnected"
    oldest_s = max([rank.beat_age_s for rank in member.ranks], default=member.in_state_s)
    yield (*state, span(oldest_s), str(member.step), "", str(member.incarnation), there)
    for rank in member.ranks:
        suspect = "suspect" if rank.suspect else ""
        yield (f"  rank {rank.group_rank}", suspect, "", *_rank_cells(rank, ""))


def _rank_cells(rank: RankView, incarnation: str) -> tuple[str, ...]:
    process = f"{rank.process.host}:{rank.process.pid}"
    return span(rank.beat_age_s), str(rank.step), rank.phase.name.lower(), incarnation, process


def _notice_row(view: NoticeView) -> tuple[str, ...]:
    notice = view.notice
    return (
        f"{span(view.age_s)} ago",
        notice.replica_id,
        str(notice.incarnation),
        f"step {notice.step}",
        str(notice.cause),
    )


# --- the command


def timeout_of(text: str) -> float:
    """Seconds. Raises ``UsageError``."""
    return parsed("--timeout", parse_seconds, text).total_seconds()


def parsed(flag: str, parse: Callable[[str], T], text: str) -> T:
    """What a flag says; ``UsageError`` names the flag."""
    try:
        return parse(text)
    except UsageError as error:
        raise UsageError(f"{flag}: {error}") from None


def show(
    lighthouse: str | None, job: str, keys: str | None, timeout: str, *, watch: bool, json_wanted: bool
) -> None:
    """``procguard status`` of a lighthouse; the arguments are the flags as they were written."""
    target = find(lighthouse, keys)
    job_id = parsed("--job", parse_name, job) if job else ""
    timeout_s = timeout_of(timeout)

    def shown() -> str:
        snapshot = ask(target, job_id, timeout_s)
        if json_wanted:
            return json.dumps(as_json(snapshot), indent=None if watch else 2)
        return as_text(snapshot, target.address, job_id, _screen() if watch else None)

    if watch:
        with suppress(KeyboardInterrupt):
            _watch(shown, redraw=not json_wanted)
    else:
        click.echo(shown())


def _screen() -> os.terminal_size | None:
    """The size of the terminal; None where there is none, or it does not know."""
    size = shutil.get_terminal_size() if sys.stdout.isatty() else None
    return size if size and all(size) else None


def _watch(shown: Callable[[], str], redraw: bool) -> None:
    """Print again each second; a lighthouse that is away is a line on stderr and no end."""
    while True:
        try:
            text = shown()
        except LighthouseError as error:
            click.echo(f"{datetime.now():%H:%M:%S} {error}; retrying", err=True)
        else:
            if redraw:
                click.clear()
            click.echo(text)
        time.sleep(WATCH_INTERVAL_S)
