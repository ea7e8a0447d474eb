"""Formats the worker failures that a guard (the process supervisor) has recorded, for the CLI.

The guard may run a different ProcGuard version, so missing fields are tolerated. Terminal control characters
in worker output are escaped.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from procguard.cli.incidents import format_local_time, pluralize
from procguard.system.text import format_bytes, format_duration, printable

HEADINGS = ("When", "Worker", "Cause", "Report")
STACK_LINES = 200
STDERR_LINES = 30
"""How many trailing lines of the stack traces and of stderr to show. ``--json`` shows all recorded lines."""

Failure = Mapping[str, Any]


def row(failure: Failure) -> tuple[str, ...]:
    return (
        format_local_time(failure["at"]),
        printable(str(failure["worker_id"])),
        printable(str(failure.get("text") or "?")),
        printable(str(failure["id"])),
    )


def select_failure(name: str, failures: Sequence[Failure]) -> Failure | None:
    """Return the failure whose ID is ``name``, or else the latest failure of the worker with that name."""
    return next((failure for failure in failures if name == failure["id"]), None) or next(
        (failure for failure in failures if name == failure["worker_id"]), None
    )


def report_lines(report: Failure) -> Iterator[str]:
    yield f"{printable(str(report['worker_id']))} failed at {format_local_time(report['at'])}: " + printable(
        str(report.get("text") or "?")
    )
    yield from (f"  {line}" for line in detail_lines(report))
    for title, lines in sections(report, STACK_LINES, STDERR_LINES).items():
        yield ""
        yield f"{title}:"
        yield from (f"  {line}" for line in lines)


def sections(report: Failure, stack_lines: int, stderr_lines: int) -> dict[str, list[str]]:
    """Return the stack traces of a hung worker and the end of its stderr, by section title."""
    found = {}
    if report.get("stacks"):
        found["Stack traces"] = last_lines(report["stacks"], stack_lines)
    elif report.get("threads"):
        why = printable(str(report.get("stacks_by") or "unknown reason"))
        found[f"Thread states; stack traces unavailable ({why})"] = [
            _format_thread(thread) for thread in report["threads"]
        ]
    if report.get("stderr"):
        found["Last lines of stderr"] = last_lines(report["stderr"], stderr_lines)
    return found


def _format_thread(thread: Mapping[str, Any]) -> str:
    sleeps = (
        f"blocked in {thread['sleeps_in']}" if thread.get("sleeps_in") else f"state {thread.get('state')}"
    )
    return printable(f"thread {thread.get('thread')} ({thread.get('name')}) {sleeps}")


def detail_lines(report: Failure) -> Iterator[str]:
    ended = report.get("exit") or {}
    if ended.get("kind"):
        more = ended.get("text") or ""
        yield printable(f"Exit class: {ended['kind']}" + (f", {more}" if more != report.get("text") else ""))
    process = f"Process {report['pid']}" if report.get("pid") else "The process"
    if report.get("started_at"):
        yield f"{process} ran for {format_duration(max(0.0, report['at'] - report['started_at']))}"
    earlier = [run for run in report.get("history") or () if run.get("pid") != report.get("pid")]
    if earlier:
        yield f"{pluralize(len(earlier), 'earlier run')}:"
        yield from (f"  {line}" for line in map(_format_run, earlier))
    if machine := report.get("machine"):
        available = machine["memory_available_bytes"]
        total = machine["memory_bytes"]
        free = f"{format_bytes(available)} of {format_bytes(total)} memory free"
        yield (
            f"Host at the time of failure: load {machine['load'][0]:.1f} on "
            f"{pluralize(machine['cpus'], 'CPU')}, {free}"
        )


def _format_run(run: Mapping[str, Any]) -> str:
    since = format_local_time(run["started_at"]) if run.get("started_at") else "?"
    return f"{since}  pid {run.get('pid') or '?'}: {printable(str(run.get('text') or 'exit status unknown'))}"


def last_lines(text: str, count_max: int) -> list[str]:
    """Return the last lines, escaped for the terminal."""
    return [printable(line.expandtabs()) for line in text.rstrip().splitlines()[-count_max:]]
