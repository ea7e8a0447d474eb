"""Worker states and the classification of exits, without I/O.

If a stop was requested *before* a worker exited, the exit counts as a stop, whatever its code or signal.
ProcGuard's own signals are therefore never reported as crashes, and a crash that precedes the request remains
a crash. Every stop request carries a ``StopReason``. The stop of a hung worker (``WATCHDOG``) still counts as
a failure.
"""

from __future__ import annotations

import signal as signals
from dataclasses import dataclass, replace
from enum import Enum

from procguard.system.signals import signal_name

EXEC_FAILED_CODES = {126: "the command cannot be executed", 127: "a command was not found"}
"""Exit codes that a shell uses when it cannot run a command."""


class WorkerState(str, Enum):
    """The state of a worker, as users see it."""

    STOPPED = "stopped"
    """Never started, or stopped on request. No process is running and no start is scheduled."""
    STARTING = "starting"
    RUNNING = "running"
    STOPPING = "stopping"
    """A stop was requested, and at least one process is still running."""
    WAITING = "waiting"
    """Scheduled to start after a delay, such as a restart backoff."""
    FINISHED = "finished"
    """Exited on its own with code 0."""
    FAILED = "failed"
    """Exited abnormally, and no start is scheduled."""
    UNKILLABLE = "unkillable"
    """A process survived SIGKILL because it is stuck in a system call (state D)."""
    UNREACHABLE = "unreachable"
    """The agent on the worker's remote host is not responding, so the worker may still be running."""
    EXHAUSTED = "exhausted"
    """Reached its restart limit. Reported by the guard (the supervisor), never by ``ProcessManager``."""


class StopReason(str, Enum):
    """Why ProcGuard stops a worker."""

    OPERATOR = "operator"
    RECOVERY = "recovery"
    """The worker is stopped in order to be restarted."""
    GAVE_UP = "gave_up"
    """Recovery has failed permanently, so the worker is stopped and not restarted."""
    WATCHDOG = "watchdog"
    """The worker was found to be hung."""
    SHUTDOWN = "shutdown"
    """The guard is shutting down."""
    RELOAD = "reload"
    """A configuration reload removes or restarts the worker."""


class ExitKind(str, Enum):
    """How a worker's process ended."""

    CLEAN = "clean"
    ERROR = "error"
    """An exit code other than 0, or a start that failed."""
    SIGNAL = "signal"
    OOM = "oom"
    WATCHDOG = "watchdog"
    """Stopped by ProcGuard because the worker was hung."""
    OPERATOR = "operator"
    """Stopped on request, not necessarily an operator's. Covers recovery, reloads and shutdown too."""
    UNKILLABLE = "unkillable"
    UNKNOWN = "unknown"
    """The exit status is unavailable.

    Either the exit was not observed, or the process was adopted from a previous supervisor and this kernel
    does not keep the status of such processes.
    """


FAILURES = frozenset({ExitKind.ERROR, ExitKind.SIGNAL, ExitKind.OOM, ExitKind.WATCHDOG, ExitKind.UNKNOWN})


@dataclass(frozen=True, slots=True)
class Exit:
    """How a worker exited. ``text`` is human-readable, and ``signal`` is a signal name."""

    kind: ExitKind
    code: int | None = None
    signal: str | None = None
    core_dumped: bool = False
    text: str = ""


@dataclass(frozen=True, slots=True)
class Stop:
    """A stop request. ``because`` adds human-readable detail to ``reason``."""

    reason: StopReason
    because: str = ""


def with_timeout_note(stop: Stop, timeout_s: float) -> Stop:
    """Return ``stop`` with a note that the worker was killed for failing to exit within ``timeout_s``."""
    late = f"killed because it did not exit within {timeout_s:g} s (stop_timeout)"
    return replace(stop, because=f"{stop.because}; {late}" if stop.because else late)


_STOPPED_TEXTS = {
    StopReason.OPERATOR: "stopped by operator",
    StopReason.RECOVERY: "stopped for a recovery",
    StopReason.GAVE_UP: "stopped because recovery failed",
    StopReason.SHUTDOWN: "stopped with the guard",
    StopReason.RELOAD: "stopped by a reload",
    StopReason.WATCHDOG: "hung",
}


def may_have_message(status: int | None) -> bool:
    """Return whether a process with this wait status probably wrote an error message to stderr."""
    if status is None:
        return False
    number = status & 0x7F
    return number == signals.SIGABRT or (number == 0 and status != 0)


def classify(status: int | None, *, stop: Stop | None = None, oom: bool = False, message: str = "") -> Exit:
    """Convert a wait status to an ``Exit``.

    Args:
        status: The wait status (see ``man 2 wait``), or None if it is unknown.
        stop: The stop that was requested before the exit, if any.
        oom: Whether the kernel's OOM kill count has risen since the last check.
        message: The reason that the worker wrote to stderr, or empty if unknown.
    """
    exit_ = _from_wait_status(status, oom=oom)
    if stop is None:
        return replace(exit_, text=f"{exit_.text}: {message}") if message else exit_
    kind = ExitKind.WATCHDOG if stop.reason is StopReason.WATCHDOG else ExitKind.OPERATOR
    text = _STOPPED_TEXTS[stop.reason] + (f": {stop.because}" if stop.because else "")
    return Exit(kind, exit_.code, exit_.signal, exit_.core_dumped, text)


def _from_wait_status(status: int | None, *, oom: bool) -> Exit:
    if status is None:
        return Exit(ExitKind.UNKNOWN, text="exited with unknown status")
    number = status & 0x7F
    if number == 0:
        code = status >> 8 & 0xFF
        remark = f" ({EXEC_FAILED_CODES[code]})" if code in EXEC_FAILED_CODES else ""
        return Exit(ExitKind.ERROR if code else ExitKind.CLEAN, code, text=f"exit code {code}{remark}")
    name = signal_name(number)
    core = bool(status & 0x80)
    if number == signals.SIGKILL and oom:
        return Exit(ExitKind.OOM, signal=name, text="killed by the OOM killer")
    text = f"killed by {name}" + (", core dumped" if core else "")
    return Exit(ExitKind.SIGNAL, signal=name, core_dumped=core, text=text)


def not_started(why: str) -> Exit:
    """Return the ``Exit`` for a process that could not be started."""
    return Exit(ExitKind.ERROR, text=f"could not be started: {why}")


def state_after(exit_: Exit) -> WorkerState:
    """Return the state of a worker after all its processes have exited."""
    if exit_.kind is ExitKind.CLEAN:
        return WorkerState.FINISHED
    if exit_.kind is ExitKind.UNKILLABLE:
        return WorkerState.UNKILLABLE
    return WorkerState.FAILED if exit_.kind in FAILURES else WorkerState.STOPPED
