"""Notices when the workers stop making progress, and when restarts lead nowhere.

Progress is a reported step. For a script that reports none, it is any collective. Thread-safe.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Collection, Mapping
from typing import NamedTuple

from procguard.agent.watch.steps import CollectivesReport, Report, Steps, WaitReport
from procguard.system.learned_timeout import LearnedTimeout

FLOOR_S = 60.0
STARTUP_TIMES = 2.0
"""After a restart, the first step may take this many times the longest earlier startup, plus the timeout."""
WAITING_S = 2.0
"""A worker counts as waiting for this long after it has said so."""
EARLY = 0.75
"""At this part of the timeout the stacks are taken: the agents of all nodes do so before the first of them
ends anything."""


class Lateness(NamedTuple):
    """No worker has made progress for a long time."""

    why: str
    is_early: bool = False
    """The timeout has not expired yet, but the workers' states should be captured now."""
    not_restarting: str = ""
    """Why this is only a warning. Empty if the workers should be restarted."""
    is_expected: bool = True
    """False if no progress has ever been seen, so the script may simply have no steps or collectives."""


class StepWatch:
    """Of one node's workers.

    Args:
        timeout: for a step. ``auto`` learns it, with a minimum of ``FLOOR_S``. None does too, but only warns.
        vain_restarts_max: so many restarts in a row may bring no new step; 0: any number.
        follows_rollbacks: see ``Steps``.
    """

    def __init__(
        self,
        timeout: float | str | None,
        vain_restarts_max: int,
        clock: Callable[[], float] = time.monotonic,
        *,
        follows_rollbacks: bool = False,
    ) -> None:
        self._clock = clock
        is_learned = timeout == "auto"
        self._is_wanted = bool(timeout)
        self._timeout = LearnedTimeout(FLOOR_S, None if is_learned or not timeout else float(timeout))
        self._vain_restarts_max = vain_restarts_max
        self._steps = Steps(follows_rollbacks=follows_rollbacks)
        self._restart_count = 0
        self._waiting_at: dict[int, float] = {}
        self._lock = threading.Lock()
        self._told: Lateness | None = None
        self._began_at = self._progress_at = clock()
        self._has_started = False
        """This round has made progress of the kind that the timeout applies to."""
        self._has_collectives = self._is_timed_by_collectives = self._should_start = False
        self._startup_s = 0.0
        """The longest time from the start of a round to its first progress."""

    @property
    def is_enforced(self) -> bool:
        """Whether a timeout was requested."""
        return self._is_wanted

    @property
    def is_late(self) -> bool:
        """Whether ``look`` has reported a stall that has not ended."""
        return self._told is not None

    @property
    def interval_s(self) -> float:
        """How often to call ``look``, at least."""
        return (self._timeout.timeout_s or FLOOR_S) / 20

    @property
    def last_step(self) -> int | None:
        """The highest step reported in this round."""
        with self._lock:
            return max(self._steps.last.values(), default=None)

    @property
    def is_on_time(self) -> bool:
        """Workers tell their steps, and none is missing for longer than others were."""
        with self._lock:
            timeout_s, silent_s = self._timeout.timeout_s, self._timeout.silent_s(self._clock())
            return bool(self._steps.active or self._steps.paused) and silent_s <= (timeout_s or FLOOR_S)

    def hear(self, report: Report | int) -> None:
        """Process a worker's report, or the PID of a worker that has set a timer."""
        now = self._clock()
        with self._lock:
            if isinstance(report, WaitReport):
                self._waiting_at[report.pid] = now
                # If all workers wait, another replica is late, and this one may hold the only good state.
                is_timed, is_progress = (
                    False,
                    all(
                        now - self._waiting_at.get(pid, -WAITING_S) < WAITING_S for pid in self._steps.active
                    ),
                )
            elif isinstance(report, int):
                is_progress, is_timed = self._steps.timer_set(report), False
                if is_progress:
                    self._timeout.happened(now)
            elif isinstance(report, CollectivesReport):
                is_progress = not self._steps.active
                is_timed = is_progress and not report.has_steps
                self._has_collectives = True
                self._is_timed_by_collectives |= is_timed
            else:
                is_timed = self._steps.report(report)
                is_progress = is_timed or report.step is None
                self._timeout.pause(bool(self._steps.paused), now)
            if is_timed:
                self._timeout.happened(now)
                if not self._has_started:
                    self._has_started, self._startup_s = True, max(self._startup_s, now - self._began_at)
            if is_progress:
                self._progress_at, self._told = now, None

    def look(self) -> Lateness | None:
        """Report each stall twice: shortly before the timeout, and when it expires."""
        now = self._clock()
        with self._lock:
            timeout_s, silent_s = self._timeout.timeout_s or FLOOR_S, now - self._progress_at
            if self._steps.paused or silent_s < EARLY * timeout_s:
                return None
            is_expected = self._has_started or self._should_start or self._has_collectives
            if self._told is None:
                self._told = Lateness("", is_early=True, is_expected=is_expected)
                return self._told
            if self._should_start and not self._has_started:
                timeout_s += STARTUP_TIMES * self._startup_s
            if not self._told.is_early or silent_s < timeout_s:
                return None
            self._told = Lateness(self._described(silent_s), False, self._not_restarting(), is_expected)
            if not (self._told.not_restarting and self._is_wanted):
                self._timeout.ran_out(now)
            if self._should_start and not self._has_started:  # allow more next time, in case it was only slow
                self._startup_s = max(self._startup_s, now - self._began_at)
            return self._told

    def _not_restarting(self) -> str:
        if not self._is_wanted:
            return "--progress-timeout is not set"
        if not (self._has_started or self._should_start):
            return f"the timeout starts at the first step{'' if self._has_collectives else ' or collective'}"
        return "" if self._timeout.is_sure else "too few steps have been observed"

    def _described(self, silent_s: float) -> str:
        if self._steps.last:
            usual_s = self._timeout.usual_s
            usual = "" if usual_s is None else f" (typical step time: {usual_s:.2f} s)"
            return f"no step for {silent_s:.0f} s after step {max(self._steps.last.values())}{usual}"
        if self._steps.active:
            return f"no progress for {silent_s:.0f} s"
        if self._has_collectives:
            return f"no collective progress for {silent_s:.0f} s"
        return f"no step or collective for {silent_s:.0f} s after the workers started"

    def begin_round(self, restart_count: int, ranks: Mapping[int, int], next_ranks: Collection[int]) -> str:
        """A round is about to begin.

        Args:
            restart_count: the job's.
            ranks: of the workers of the round before, by pid.
            next_ranks: the global ranks of the new workers.

        Returns:
            Why it should not, or nothing.
        """
        with self._lock:
            was_restart, has_failed = self._restart_count > 0, restart_count > self._restart_count
            count = self._steps.end_round(ranks, was_restart=was_restart, has_failed=has_failed)
            self._restart_count = restart_count
            self._timeout.begin()
            self._told, self._waiting_at = None, {}
            self._began_at = self._progress_at = self._clock()
            self._has_started = self._has_collectives = False
            self._should_start = self._is_timed_by_collectives or self._steps.are_expected_from(next_ranks)
            if not 0 < self._vain_restarts_max <= count:
                return ""
            best = self._steps.best
            furthest = "" if best is None else f"; the highest completed step is {best}"
            return f"{count} consecutive restarts made no progress{furthest} (--stalled-restarts)"
