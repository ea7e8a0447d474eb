"""Signals by name and by number. Pure."""

from __future__ import annotations

import signal

from procguard.errors import UsageError

_DIGITS_MAX = 3

SENT_TO_ALL = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
"""What a terminal, or a scheduler such as Slurm, sends to every process of a job. A process that serves
another one ignores them, and ends with it."""


def signal_name(number: int) -> str:
    """``SIGKILL`` of 9; ``signal 40`` of a number without a name."""
    try:
        return signal.Signals(number).name
    except ValueError:  # most real-time signals have none
        return f"signal {number}"


def signal_number(name: str | int, setting: str) -> int:
    """The number of ``SIGTERM``, ``term``, ``15`` or 15. ``UsageError``: ``setting`` names no signal."""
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
