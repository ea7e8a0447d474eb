"""The timeout settings under which ProcGuard and torchft are compared."""

from __future__ import annotations

from datetime import timedelta

DEFAULT, TUNED = SETTINGS = ("default", "tuned")
SHORT_JOIN = "10 s join timeout"
"""The defaults, with the join timeout that torchft's README uses."""
COLLECTIVE_TIMEOUT = {
    DEFAULT: timedelta(seconds=60),
    SHORT_JOIN: timedelta(seconds=60),
    TUNED: timedelta(seconds=2),
}
"""Both libraries default to 60 s."""
LIGHTHOUSE_TIMEOUTS: dict[str, dict[str, int]] = {
    DEFAULT: {},
    SHORT_JOIN: {"join_timeout_ms": 10_000},
    TUNED: {"heartbeat_timeout_ms": 1000, "join_timeout_ms": 1000},
}
PROGRESS_TIMEOUT = {DEFAULT: None, TUNED: timedelta(seconds=2)}
"""ProcGuard only: torchft has no equivalent."""


def lighthouse_flags(settings: str, separator: str = "-") -> list[str]:
    """Return the lighthouse's command-line flags. torchft separates words with ``_``."""
    return [f"--{key.replace('_', separator)}={ms}" for key, ms in LIGHTHOUSE_TIMEOUTS[settings].items()]
