"""Tracks the workers' steps. For a replica, it also counts the restarts in a row that reach no new step.

A *round* lasts from one (re)start of a node's workers to the next. Many scripts report steps only on rank 0,
so nothing is counted on a node whose ranks have never reported a step. This module does no I/O.

``HangDetector`` calls these methods. ``GroupMachine`` stops restarting once the count reaches
``--stalled-restarts``. Without replicas, the recovery policy decides that, from facts such as
``has_renewed_timer``.
"""

from __future__ import annotations

from collections.abc import Mapping


class Steps:
    """Tracks the training steps of one node's workers.

    Args:
        allow_rollback: If False, a step counts as new if it exceeds the highest step of all earlier rounds.
            If True, only the previous round is considered, which allows the job to roll back to an older
            checkpoint. It is True for replicas.
    """

    def __init__(self, *, allow_rollback: bool = False) -> None:
        self._allow_rollback = allow_rollback
        self.last: dict[int, int] = {}
        """The last step that each worker reported in this round, by PID."""
        self.first: int | None = None
        """The first step that was reported in this round."""
        self.high_water_mark = -1
        self.has_renewed_timer = False
        self._has_advanced = False
        self._pids_with_timers: set[int] = set()
        self._reporting_ranks: set[int] = set()
        self._stalled_count = 0
        self._restart_count = 0

    def report(self, pid: int, step: int) -> bool:
        """Record a step. Return whether it is higher than the last step of every worker on this node."""
        is_new = step > max(self.last.values(), default=-1)
        self.first = self.first if self.last else step
        self.last[pid] = step
        if step > self.high_water_mark:
            self.high_water_mark = step
            self._has_advanced = True
        return is_new

    def timer_set(self, pid: int) -> bool:
        """Record a new torchelastic watchdog timer, and return whether it counts as a completed step.

        Scripts typically set a timer at the start of each step, so every timer after a worker's first one
        shows that the worker has completed a step.
        """
        is_second = pid in self._pids_with_timers
        self._pids_with_timers.add(pid)
        self._has_advanced = self._has_advanced or is_second
        self.has_renewed_timer |= is_second
        return is_second

    @property
    def has_timers(self) -> bool:
        return bool(self._pids_with_timers)

    @property
    def stalled_count_after_failure(self) -> int:
        """The most that ``end_round`` would return if the workers failed now."""
        return 0 if self._has_advanced else self._stalled_count + 1

    def end_round(self, restart_count: int, ranks: Mapping[int, int]) -> int:
        """Finish a round, and return the number of consecutive restarts that reached no new step.

        ``ranks`` maps the PIDs of the round's workers to their global ranks.
        """
        # The first attempt is not a restart, and a round that ends without a failure does not raise the
        # count.
        has_failed_again = restart_count > self._restart_count > 0
        self._restart_count = restart_count
        self._reporting_ranks |= {ranks[pid] for pid in {*self.last, *self._pids_with_timers} if pid in ranks}
        if self._has_advanced:
            self._stalled_count = 0
        elif has_failed_again and not self._reporting_ranks.isdisjoint(ranks.values()):
            self._stalled_count += 1
        if self._allow_rollback:
            self.high_water_mark = max(self.last.values(), default=self.high_water_mark)
        self.last = {}
        self._pids_with_timers = set()
        self._has_advanced = False
        self.has_renewed_timer = False
        return self._stalled_count
