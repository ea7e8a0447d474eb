"""Building blocks for hang detection, shared by ProcGuard's coordination server and process supervisors.

``Watchdog`` measures how long a group of ranks has made no progress. ``StepTimeEstimator`` derives a hang
timeout from observed step times. Neither performs I/O, and all times are monotonic seconds.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Hashable
from enum import Enum, auto
from itertools import combinations
from statistics import median

WARMUP_STEPS = 3
"""This many steps after each (re)start are allowed to be slow, for example while caches fill."""
STEP_FACTOR = 10.0
GAP_FACTOR = 2.0
"""Safety factors for the hang timeout. See ``StepTimeEstimator.timeout_s``."""
LONG_GAP_S = 5.0
LONG_GAPS_MAX = 32
PERIODS_MISSED_MAX = 3
"""A periodic pause, such as an evaluation, is forgotten after it fails to occur this many times."""
SAMPLE_S = 1.0
SAMPLES_MAX = 31


class Signal(Enum):
    """Input events for a ``Watchdog``.

    ``WAIT``, ``PAUSE``, ``RESUME`` and ``LEAVE`` apply to a single rank.
    """

    ARM = auto()
    """Records progress and enables the timeout."""
    DISARM = auto()
    PROGRESS = auto()
    WAIT = auto()
    """The rank is waiting for a peer."""
    PAUSE = auto()
    RESUME = auto()
    LEAVE = auto()
    """Exclude the rank from the ``Watchdog``'s check of whether all ranks are waiting.

    Send this event if the rank has exited or does not report its waits.
    """


class Watchdog:
    """Measures the time since any rank last made progress.

    The timer is suspended while a rank is paused, and while all ranks are waiting for peers. After a
    suspension, the timer restarts from zero.
    """

    __slots__ = ("_idle_since", "_paused", "_ranks", "_waiting", "_waiting_since", "is_armed")

    def __init__(self, now: float) -> None:
        self.is_armed = False
        """Whether the timeout is enforced."""
        self._ranks: set[Hashable] = set()
        self._waiting: set[Hashable] = set()
        self._paused: set[Hashable] = set()
        self._idle_since = self._waiting_since = now

    def step(self, signal: Signal, now: float, rank: Hashable = None) -> None:
        if signal is Signal.PROGRESS or signal is Signal.ARM:
            self._idle_since = max(self._idle_since, now)
            if signal is Signal.ARM:
                self.is_armed = True
        elif signal is Signal.DISARM:
            self.is_armed = False
        else:
            if self.is_suspended:
                self._idle_since = max(self._idle_since, now)
            if not self.is_waiting:
                self._waiting_since = now
            _set_membership(self._ranks, rank, is_member=signal is not Signal.LEAVE)
            _set_membership(self._waiting, rank, is_member=signal is Signal.WAIT)
            _set_membership(self._paused, rank, is_member=signal is Signal.PAUSE)

    def skip(self, seconds: float, now: float) -> None:
        """Exclude ``seconds`` from the idle time, for a period in which progress could not be observed."""
        self._idle_since = min(now, self._idle_since + seconds)
        self._waiting_since = min(now, self._waiting_since + seconds)

    @property
    def is_waiting(self) -> bool:
        """Whether all ranks are waiting for peers, which means that the cause of the delay is elsewhere."""
        return 0 < len(self._waiting) == len(self._ranks)

    @property
    def is_suspended(self) -> bool:
        return bool(self._paused) or self.is_waiting

    def idle_s(self, now: float) -> float:
        return 0.0 if self.is_suspended else now - self._idle_since

    def waited_s(self, now: float) -> float:
        """Return how long all ranks have been waiting."""
        return now - self._waiting_since if self.is_waiting else 0.0

    def deadline(self, timeout_s: float) -> float | None:
        """Return when the timeout expires, or None while the watchdog is disarmed or suspended."""
        return self._idle_since + timeout_s if self.is_armed and not self.is_suspended else None


def _set_membership(ranks: set[Hashable], rank: Hashable, *, is_member: bool) -> None:
    if is_member:
        ranks.add(rank)
    else:
        ranks.discard(rank)


class StepTimeEstimator:
    """Estimates a job's step time, and the length of recurring gaps between steps, such as evaluations.

    A single outlier must not inflate the timeout. Estimating the gap length therefore requires two gaps
    longer than ``LONG_GAP_S``, and uses the shorter of the two.
    """

    def __init__(self) -> None:
        self.steps = 0
        self.observed_s = self.longest_s = 0.0  # ``HangDetector`` derives ``floor_s`` from the longest gap
        self._step_times: deque[float] = deque(maxlen=SAMPLES_MAX)
        self._sample_s = 0.0
        self._sample_steps = 0
        self._long_gaps: deque[tuple[float, float]] = deque(maxlen=LONG_GAPS_MAX)
        """``(end, duration)`` pairs, where ``end`` is the value of ``observed_s`` when the gap ended."""
        self._longest_recurring_gap_s = 0.0

    def observe(self, gap_s: float, steps: int, *, is_warmup: bool = False) -> None:
        """Record that ``steps`` steps were completed in ``gap_s`` seconds.

        Do not include hangs, which would inflate the timeout. Warm-up steps never count as recurring gaps.
        """
        self.steps += steps
        self.observed_s += gap_s
        if not is_warmup:
            self.longest_s = max(self.longest_s, gap_s)
            if gap_s > LONG_GAP_S:
                self._long_gaps.append((self.observed_s, gap_s))
        if steps and self._step_times and gap_s > STEP_FACTOR * self._step_times[-1] * steps + SAMPLE_S:
            # Record an unusually long gap as a separate sample, so that it is not averaged with normal steps.
            self._add_sample(gap_s / steps)
            return
        self._sample_s += gap_s
        self._sample_steps += steps
        # Average over at least SAMPLE_S seconds, because timestamps are too coarse to time one short step.
        if self._sample_s >= SAMPLE_S and steps:
            self._add_sample(self._sample_s / self._sample_steps)
            self._sample_s = 0.0
            self._sample_steps = 0

    def _add_sample(self, step_s: float) -> None:
        """Record a step time, and find the longest gap that has occurred twice and is not overdue."""
        self._step_times.append(step_s)
        self._longest_recurring_gap_s = 0.0
        for (first_end, first_s), (second_end, second_s) in combinations(self._long_gaps, 2):
            if self.observed_s - second_end <= PERIODS_MISSED_MAX * (second_end - first_end):
                self._longest_recurring_gap_s = max(self._longest_recurring_gap_s, min(first_s, second_s))

    @property
    def step_s(self) -> float | None:
        """The median time per step, or the minimum while there are fewer than three samples."""
        times = [*self._step_times]
        if self._sample_steps and len(times) < 3:
            times.append(self._sample_s / self._sample_steps)
        return median(times) if len(times) > 2 else min(times, default=None)

    def timeout_s(self, floor_s: float) -> float:
        """Return how long the job may make no progress before it counts as hung.

        This is the maximum of ``floor_s``, ``STEP_FACTOR`` times the median step time, and ``GAP_FACTOR``
        times the longest recurring gap.
        """
        return max(floor_s, STEP_FACTOR * (self.step_s or 0.0), GAP_FACTOR * self._longest_recurring_gap_s)
