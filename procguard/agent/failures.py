"""Who failed first, and the report that says so at the end of a run.

The first failure is the cause; what follows is mostly its echo in a collective. "First" is when a worker has
written its error, or else when it has ended: one that raised first may well end last, with its teardown
before it, or by the agent's own signal.

Pure.
"""

from __future__ import annotations

import signal
from collections.abc import Iterator, Sequence
from datetime import datetime

from procguard.agent.spec import ProcessFailure
from procguard.exit_codes import FAILED, SIGNAL_BASE
from procguard.process.exits import Exit
from procguard.system.signals import signal_number

OTHERS_SHOWN_MAX = 8
RULE = "=" * 80


def exit_code_of(exit_: Exit) -> int:
    """As ``subprocess`` tells it: negative for a signal."""
    if exit_.signal is not None:
        return -signal_number(exit_.signal.removeprefix("signal "), "signal")
    return FAILED if exit_.code is None else exit_.code


def root_cause(failures: Sequence[ProcessFailure]) -> ProcessFailure:
    """The first of them."""
    return min(failures, key=lambda failure: failure.timestamp)


def status_of(failure: ProcessFailure) -> int:
    """With what the agent exits for it: the worker's own code where there is one."""
    if failure.ended_by_agent or failure.exitcode == 0:
        return FAILED
    return failure.exitcode if failure.exitcode > 0 else SIGNAL_BASE - failure.exitcode


def report(
    name: str,
    failures: Sequence[ProcessFailure],
    stopped: Sequence[int],
    restarts: int,
    told_to_all: str = "",
) -> str:
    """What a person reads who wants to know why the job has ended.

    Args:
        name: of the program.
        stopped: the ranks that the agent has ended, which had not failed.
        told_to_all: why the job has ended, as all nodes know it; this one knows its own workers only.
    """
    first = root_cause(failures)
    others = sorted((failure for failure in failures if failure is not first), key=lambda one: one.timestamp)
    lines = [*_lines(name, first, others, restarts)]
    if stopped:
        lines += ["", f"Terminated by the agent: rank {', '.join(map(str, sorted(stopped)))}"]
    if told_to_all:
        lines += ["", f"Job status: {told_to_all}"]
    return "\n".join([RULE, *lines, RULE])


def _lines(
    name: str, first: ProcessFailure, others: Sequence[ProcessFailure], restarts: int
) -> Iterator[str]:
    after = f" after {restarts} restart{'s' if restarts > 1 else ''}" if restarts else ""
    yield f"{name} FAILED{after}. First observed failure on rank {first.rank}:"
    yield ""
    yield from _full(first)
    if others:
        yield ""
        yield "Later failures, possibly caused by the first:"
        for failure in others[:OTHERS_SHOWN_MAX]:
            message = f": {failure.message.splitlines()[0]}" if failure.message else ""
            yield f"  rank {failure.rank} on {failure.hostname}, {_time(failure)}: {failure.text}{message}"
        if len(others) > OTHERS_SHOWN_MAX:
            yield f"  and {len(others) - OTHERS_SHOWN_MAX} more"


def _full(failure: ProcessFailure) -> Iterator[str]:
    yield f"  reason:     {failure.text}"
    yield f"  host:       {failure.hostname} (local rank {failure.local_rank}, pid {failure.pid})"
    yield f"  time:       {_time(failure)}"
    if failure.error_file:
        yield f"  error file: {failure.error_file}"
    if failure.stderr_file:
        yield f"  stderr:     {failure.stderr_file}"
    if failure.traceback or failure.message:
        yield ""
        yield from (f"  {line}" for line in (failure.traceback or failure.message).rstrip().splitlines())
    elif failure.exitcode == -signal.SIGKILL and not failure.ended_by_agent:
        yield "  cause:      SIGKILL leaves no traceback. It usually comes from the out-of-memory killer"
        yield "              (check `dmesg` on that host) or from `kill -9`"
    elif not failure.stderr_file:
        yield "  traceback:  not recorded; see the output above. To show it here, use --run-path or"
        yield "              decorate main() with @record (from torch or procguard.agent)"


def _time(failure: ProcessFailure) -> str:
    return datetime.fromtimestamp(failure.timestamp).isoformat(" ", "milliseconds")
