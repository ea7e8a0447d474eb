"""``StepWatch``: what becomes of the workers' steps: a hang is noticed, and restarts that lead nowhere.

Thread-safe: workers are heard on one thread, and looked after on another.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping
from typing import NamedTuple

from procguard.agent.watch.steps import StepReport, Steps
from procguard.system.learned_timeout import LearnedTimeout

FLOOR_S = 60.0
EARLY = 0.75
"""At this part of the timeout the stacks are taken: the agents of all nodes do so before the first of them
ends anything."""


class Lateness(NamedTuple):
    """No worker has made a step for long. ``pid`` is the one that is furthest behind."""

    pid: int
    why: str
    is_early: bool = False
    """There is time left; this is the moment to see where the workers are."""
    is_sure: bool = False
    """Too little is known of this job's steps to end it for that, where this is False."""


class StepWatch:
    """Of one node's workers.

    Args:
        timeout: for a step; None: any time. ``auto``: learned, and never below ``FLOOR_S``.
        vain_restarts_max: so many restarts in a row may bring no new step; 0: any number.
    """

    def __init__(
        self,
        timeout: float | str | None,
        vain_restarts_max: int,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._clock = clock
        is_learned = timeout == "auto"
        self._is_wanted = bool(timeout)
        self._timeout = LearnedTimeout(FLOOR_S, None if is_learned or not timeout else float(timeout))
        self._vain_restarts_max = vain_restarts_max
        self._steps = Steps()
        self._restart_count = 0
        self._lock = threading.Lock()
        self._told: Lateness | None = None

    @property
    def interval_s(self) -> float:
        """How often to call ``look``, at least."""
        return (self._timeout.timeout_s or FLOOR_S) / 20

    @property
    def is_on_time(self) -> bool:
        """Workers tell their steps, and none is missing for longer than others were."""
        with self._lock:
            timeout_s, silent_s = self._timeout.timeout_s, self._timeout.silent_s(self._clock())
            return bool(self._steps.last or self._steps.paused) and silent_s <= (timeout_s or FLOOR_S)

    def hear(self, report: StepReport | int) -> None:
        """What a worker says of its steps, or the pid of one that has set a timer."""
        now = self._clock()
        with self._lock:
            if isinstance(report, int):
                is_step = self._steps.timer_set(report)
            else:
                is_step = self._steps.report(report)
                self._timeout.pause(bool(self._steps.paused), now)
            if is_step:
                self._timeout.happened(now)
                self._told = None

    def look(self) -> Lateness | None:
        """Returns what is new."""
        now = self._clock()
        with self._lock:
            timeout_s, silent_s = self._timeout.timeout_s, self._timeout.silent_s(now)
            if (
                not self._is_wanted
                or timeout_s is None
                or silent_s < EARLY * timeout_s
                or not self._steps.last
            ):
                return None
            last = self._steps.last
            pid = min(last, key=last.__getitem__)
            if self._told is None or silent_s < timeout_s:
                found = Lateness(pid, "", is_early=True)
            else:
                found = Lateness(pid, self._described(silent_s, last[pid]), is_sure=self._timeout.is_sure)
            if self._told is not None and self._told.is_early is found.is_early:
                return None
            self._told = found
            if found.is_sure:
                self._timeout.ran_out(now)
            return found

    def _described(self, silent_s: float, step: int) -> str:
        usual_s = self._timeout.usual_s
        usual = "" if usual_s is None else f" (typical step time: {usual_s:.2f} s)"
        return f"hung: no step for {silent_s:.0f} s after step {step}{usual}"

    def begin_round(self, restart_count: int, ranks: Mapping[int, int]) -> str:
        """A round is about to begin.

        Args:
            restart_count: the job's.
            ranks: of the workers of the round before, by pid.

        Returns:
            Why it should not, or nothing.
        """
        with self._lock:
            was_restart, has_failed = self._restart_count > 0, restart_count > self._restart_count
            count = self._steps.end_round(ranks, was_restart=was_restart, has_failed=has_failed)
            self._restart_count = restart_count
            self._timeout.begin()
            self._told = None
            if not 0 < self._vain_restarts_max <= count:
                return ""
            best = self._steps.best
            furthest = "" if best is None else f"; the highest completed step is {best}"
            return f"{count} consecutive restarts made no progress{furthest} (--stalled-restarts)"
