"""Converts process starts and exits to health events, and decides whether an exit is a failure.

Starts and exits normally come from the process manager. For a process that was registered by PID, this module
reads the exit status from the kernel. It never reaps a process.
"""

from __future__ import annotations

import contextlib
import os
from dataclasses import dataclass

from procguard.process.events import WorkerEnded, WorkerEvent, WorkerStarted
from procguard.process.exits import FAILURES, Exit, ExitKind, classify
from procguard.process.health.events import Ended
from procguard.system import proc

REPORTED_EXIT_KINDS = FAILURES - {ExitKind.WATCHDOG}
"""The exits to report as a failure: an error code, a signal, an OOM kill, or an unknown status.

A watchdog kill is excluded, because the hang was already reported.
"""


@dataclass(frozen=True, slots=True)
class ProcessStart:
    """A worker's process started. ``at`` is the start time in Unix seconds, if known."""

    pid: int
    at: float | None = None
    adopted: bool = False
    """Whether the process was already running, because a previous run of the supervisor started it."""


@dataclass(frozen=True, slots=True)
class ProcessExit:
    """A worker's process exited.

    ``event`` is passed to the health rules, and ``exit`` holds the details for the failure report.
    """

    event: Ended
    exit: Exit


def from_worker_event(event: WorkerEvent) -> ProcessStart | ProcessExit | None:
    match event:
        case WorkerStarted():
            return ProcessStart(event.pid, event.at, event.adopted)
        case WorkerEnded():
            return _process_exit(event.exit)
    return None


def from_pid(pid: int, pidfd: int | None = None) -> ProcessExit:
    """Describe the exit of a process, with the status from whichever kernel interface still has it."""
    status = None
    stat = None
    with contextlib.suppress(OSError):  # out of file descriptors
        stat = proc.find_stat(pid)
    is_zombie = stat is not None and stat.state_code in "ZX"
    with contextlib.suppress(OSError):  # not a child of this process
        found = os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT | os.WNOHANG)
        status = proc.wait_status(found) if found is not None else None
    if status is None and stat is not None and is_zombie:
        status = stat.exit_status
    if status is None and pidfd is not None:
        status = proc.reaped_exit_status(pidfd)
    return _process_exit(classify(status), defunct=is_zombie)


def _process_exit(exit_: Exit, *, defunct: bool = False) -> ProcessExit:
    """Pair an exit with its health event. ``defunct`` means that the process has not been reaped yet."""
    never_started = exit_.kind is ExitKind.ERROR and exit_.code is None
    text = exit_.text or exit_.kind.value
    return ProcessExit(Ended(exit_.kind in REPORTED_EXIT_KINDS, text, defunct, never_started), exit_)
