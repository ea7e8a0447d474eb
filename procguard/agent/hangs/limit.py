"""Decides how long workers that save snapshots may stand still before they are restarted. Does no I/O.

Workers *stand still* while they make no progress and their stacks do not move. One long blocking call looks
like a hang, so the limit grows until such a call fits into it:

1. Each worker reports after how long a standstill it wants to be restarted, say 600 s (``set_timeout``).
2. An upload after step 50 takes 900 s, so the workers are restarted.
3. Their *retry* gets 1200 s (``begin_round``), until the job has passed step 50.
4. The upload completes, so it was no hang. The limit stays at ``GAP_FACTOR`` (2) times 900 s.

Restarted workers can also hang before they report their timeout. ``_StartupLimit`` covers that time.
"""

from __future__ import annotations

from enum import Enum
from math import inf

from procguard.system.progress import GAP_FACTOR

LIMIT_S_MIN = 30.0
"""A shorter time gives too few samples of the stacks."""
NEARLY_EXPIRED_FRACTION = 0.75
"""Another node's timer may expire first, and this node must then double its limit too."""
PASSED_S = 10.0
"""Not every step is reported, so the job has passed a step only after training beyond it for this long."""


class Activity(Enum):
    """Why waiting may help a worker whose stack does not move.

    ``positions`` reports it, and ``HangDetector`` does not count such a worker as standing still.
    """

    CHILD_PROCESS = "a worker waits for its own child process"
    COMPUTATION = "a worker is computing"


class _StartupLimit:
    """The limit for restarted workers: the earlier workers' timeout, plus their time to a first step."""

    def __init__(self) -> None:
        self.limit_s = 0.0
        self.last_timeout_s = 0.0
        self.longest_startup_s = 0.0
        self._applies = True

    def begin(self) -> None:
        self._applies = True
        self.limit_s = 0.0
        if self.last_timeout_s:
            self.raise_to(max(LIMIT_S_MIN, self.last_timeout_s) + self.longest_startup_s)

    def raise_to(self, limit_s: float) -> None:
        if self._applies:
            self.limit_s = max(self.limit_s, limit_s)

    def end(self) -> None:
        self._applies = False
        self.limit_s = 0.0


class HangLimit:
    """The limit of one node. ``HangDetector`` reports the workers' timeouts, steps and standstills."""

    def __init__(self) -> None:
        self._timeouts_s: dict[int, float] = {}
        self._longest_s = 0.0
        """The longest time that the workers have stood still since the last step."""
        self._limit_to_double_s = 0.0
        """The limit, if it has nearly expired since the last step. Otherwise 0."""
        self._survived_s = 0.0
        """The longest standstill that has ended with a step during a retry."""
        self._retry_limit_s = 0.0
        """The doubled limit, or 0 outside a retry."""
        self._step = -1
        self._stopped_step = -1
        self._retry_ends_at = inf
        self._startup = _StartupLimit()

    @property
    def startup_limit_s(self) -> float:
        """0 in the first round, and once this round's workers have reported a timeout or a step."""
        return self._startup.limit_s

    @property
    def limit_s(self) -> float:
        """How long the workers may stand still, or 0 if no worker has asked to be restarted."""
        if not (timeout_s := max(self._timeouts_s.values(), default=self.startup_limit_s)):
            return 0.0
        return max(LIMIT_S_MIN, timeout_s, self._retry_limit_s, GAP_FACTOR * self._survived_s)

    def record_startup(self, seconds: float) -> None:
        """Record how long this round's workers took to complete their first step."""
        self._startup.longest_startup_s = max(self._startup.longest_startup_s, seconds)
        self._startup.end()

    def adopt_startup_limit(self, limit_s: float) -> None:
        """Use another node's startup limit if it is longer. A node that has just joined has none."""
        self._startup.raise_to(limit_s)

    def set_timeout(self, pid: int, timeout_s: float) -> None:
        if timeout_s > 0:
            self._timeouts_s[pid] = timeout_s
            self._startup.last_timeout_s = timeout_s
            self._startup.end()
        else:
            self._timeouts_s.pop(pid, None)

    def observe(self, still_s: float) -> None:
        """Record for how long the workers of all nodes have stood still."""
        self._longest_s = max(self._longest_s, still_s)
        if 0 < NEARLY_EXPIRED_FRACTION * self.limit_s <= still_s:
            self._limit_to_double_s = self.limit_s

    def step_completed(self, step: int, now: float) -> None:
        if self._retry_limit_s:  # the restart may have interrupted a slow operation, which will recur
            self._survived_s = max(self._survived_s, self._longest_s)
        self._step = step
        self._longest_s = 0.0
        self._limit_to_double_s = 0.0
        if step > self._stopped_step:
            self._retry_ends_at = min(self._retry_ends_at, now + PASSED_S)
        if now >= self._retry_ends_at:
            self._retry_limit_s = 0.0

    def begin_round(self, *, is_one_world: bool = False) -> None:
        """Prepare for restarted workers. If the limit had nearly expired, their retry gets twice as long."""
        if is_one_world:
            self._startup.begin()
        else:  # a replica has no startup limit
            self._startup.end()
        if self._limit_to_double_s:
            self._retry_limit_s = 2 * self._limit_to_double_s
            self._stopped_step = max(self._step, self._stopped_step)
        self._timeouts_s = {}
        self._longest_s = 0.0
        self._limit_to_double_s = 0.0
        self._retry_ends_at = inf
