"""Converts between signal names and numbers."""

from __future__ import annotations

import signal

from procguard.errors import UsageError

_DIGITS_MAX = 3

PREEMPTION_SIGNALS = (signal.SIGUSR1, signal.SIGUSR2, signal.SIGXCPU, signal.SIGPWR, signal.SIGALRM)
"""The signals besides SIGTERM with which schedulers announce a job's end. Each is fatal by default."""
JOB_WIDE_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, *PREEMPTION_SIGNALS)
"""The signals that a terminal or a scheduler such as Slurm sends to every process of a job.

ProcGuard's helper processes ignore them, so that they keep running while the trainer shuts down.
"""
HELPER_STOP_SIGNAL = signal.SIGRTMAX
"""The signal with which a parent stops a helper that ignores the ``JOB_WIDE_SIGNALS``."""


def signal_name(number: int) -> str:
    """Return a name such as ``SIGKILL``, or ``signal 40`` for a signal without one."""
    try:
        return signal.Signals(number).name
    except ValueError:  # most real-time signals have no name
        return f"signal {number}"


def signal_number(name: str | int, setting: str) -> int:
    """Parse ``SIGTERM``, ``term``, ``"15"`` or 15. If invalid, raise ``UsageError`` naming ``setting``."""
    text = str(name).strip().upper()
    if text.isdecimal() and len(text) <= _DIGITS_MAX and int(text) in signal.valid_signals():
        return int(text)
    known = signal.Signals.__members__.get(text if text.startswith("SIG") else f"SIG{text}")
    if known is None:
        raise UsageError(
            f"{setting}: {str(name)[:40]!r} is not a valid signal; use a name or number such as SIGTERM, "
            "TERM, or 15"
        )
    return int(known)
