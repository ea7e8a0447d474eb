"""Counts restarts against ``--max-restarts``, for the state machines of a group and of a node."""

from __future__ import annotations


class RestartBudget:
    """A restart counter. With ``reset_on_progress``, each committed training step resets it to zero."""

    def __init__(self, limit: int, *, reset_on_progress: bool) -> None:
        self.limit = limit
        self._reset_on_progress = reset_on_progress
        self._used = 0

    def record_progress(self) -> None:
        if self._reset_on_progress:
            self._used = 0

    def has_room(self, *, after_progress: bool) -> bool:
        """Return whether another restart would be within the limit."""
        used = 0 if after_progress and self._reset_on_progress else self._used
        return used < self.limit

    def try_consume(self) -> bool:
        """Count a restart. Returns False if it exceeds the limit."""
        self._used += 1
        return self._used <= self.limit
