"""Detects workers that stay in uninterruptible sleep (state D) for too long. Does no I/O.

Such a worker cannot be killed and still holds its GPU, so the agent fails the run instead of restarting the
workers.
"""

from __future__ import annotations

from collections.abc import Mapping

from procguard.errors import UsageError

TIMEOUT_ENV_VAR = "TORCHELASTIC_UNINTERRUPTIBLE_STATE_TIMEOUT"
UNINTERRUPTIBLE_STATE = "D"


class StuckWorkers:
    """Tracks how long each worker has been in state D. A ``timeout_s`` of 0 disables the check."""

    def __init__(self, timeout_s: float) -> None:
        self.timeout_s = timeout_s
        self._since: dict[int, float] = {}

    @classmethod
    def from_environment(cls, environment: Mapping[str, str], timeout_s: float | None) -> StuckWorkers:
        """Use ``timeout_s`` if it is not None, and otherwise read the timeout from ``environment``."""
        text = environment.get(TIMEOUT_ENV_VAR) or "0"
        try:
            return cls(max(0.0, float(text)) if timeout_s is None else timeout_s)
        except ValueError:
            raise UsageError(
                f"{TIMEOUT_ENV_VAR}: {text!r} is not a valid duration. Use seconds, or 0 to disable."
            ) from None

    def check(self, states: Mapping[int, str], now: float) -> int | None:
        """Return the local rank of a stuck worker, if any. ``states`` maps local ranks to process states."""
        self._since = {
            rank: self._since.get(rank, now)
            for rank, letter in states.items()
            if letter == UNINTERRUPTIBLE_STATE and self.timeout_s
        }
        return next((rank for rank, since in self._since.items() if now - since >= self.timeout_s), None)
