"""Counts restarts against a limit."""

from __future__ import annotations


class RestartBudget:
    """A restart counter.

    If ``refills`` is True, each committed step resets the counter. The limit then applies only to consecutive
    restarts without a committed step.
    """

    def __init__(self, limit: int, *, refills: bool) -> None:
        self.limit = limit
        self._refills = refills
        self._used = 0

    def stepped(self) -> None:
        """Record that the current attempt has committed a step."""
        if self._refills:
            self._used = 0

    def take(self) -> bool:
        """Count a restart. Returns False if the limit does not allow it."""
        self._used += 1
        return self._used <= self.limit
