"""Counts restarts against a limit."""

from __future__ import annotations


class RestartBudget:
    """A restart counter. With ``reset_on_progress``, each committed training step resets it to zero."""

    def __init__(self, limit: int, *, refills: bool) -> None:
        self.limit = limit
        self._refills = refills
        self._used = 0

    def stepped(self) -> None:
        if self._refills:
            self._used = 0

    def take(self) -> bool:
        """Count a restart. Returns False if it exceeds the limit."""
        self._used += 1
        return self._used <= self.limit
