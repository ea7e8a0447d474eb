"""``StuckWorkers``: detects workers that stay in uninterruptible sleep (state D) for too long.

Such a worker still holds its device, so a new worker could not use that device. The agent therefore ends the
run instead of restarting the workers. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Mapping

from procguard.errors import UsageError

VARIABLE = "TORCHELASTIC_UNINTERRUPTIBLE_STATE_TIMEOUT"
STATE = "D"


class StuckWorkers:
    """Tracks how long each worker has been in state D. A ``timeout_s`` of 0 disables the check."""

    def __init__(self, timeout_s: float) -> None:
        self.timeout_s = timeout_s
        self._since: dict[int, float] = {}

    @classmethod
    def of(cls, environment: Mapping[str, str], timeout_s: float | None) -> StuckWorkers:
        """Take the timeout from the environment, unless one is given."""
        text = environment.get(VARIABLE) or "0"
        try:
            return cls(max(0.0, float(text)) if timeout_s is None else timeout_s)
        except ValueError:
            raise UsageError(
                f"{VARIABLE}: {text!r} is not a valid duration. Use seconds, or 0 to disable."
            ) from None

    def check(self, states: Mapping[int, str], now: float) -> int | None:
        """Return a stuck local rank, if any.

        ``states`` holds each local rank's process state from ``/proc``.
        """
        self._since = {
            rank: self._since.get(rank, now)
            for rank, letter in states.items()
            if letter == STATE and self.timeout_s
        }
        return next((rank for rank, since in self._since.items() if now - since >= self.timeout_s), None)
