"""Hang detection shared by the lighthouse, ``procguard-run`` and the guard (the process supervisor).

Times are monotonic seconds.

A ``Watchdog`` measures how long a *world* has been idle: the ranks of a replica, the workers of a node, or
the processes of a guard's worker. A ``Pace`` learns a timeout from step times. Neither performs I/O.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Hashable
from enum import Enum, auto
from itertools import combinations
from statistics import median

FIRST_STEPS = 3
"""The number of warm-up steps after a start. They may be slow, for example while caches fill."""
STEP_TIMES, GAP_TIMES = 10.0, 2.0
"""The factors that give the learned timeout.

The timeout is at least ``STEP_TIMES`` times the median step time. It is also at least ``GAP_TIMES`` times the
longest recurring gap between steps.
"""
LONG_GAP_S, LONG_GAPS_MAX = 5.0, 32
PERIODS_MISSED_MAX = 3
"""The number of periods after which a recurring gap between steps is forgotten, unless it occurs again.

A gap is long if it exceeds ``LONG_GAP_S``, as an evaluation may. Any two long gaps count as one recurring
gap, with the duration of the shorter one. Its period is the time between the two.
"""
SAMPLE_S, SAMPLES_MAX = 1.0, 31


class Signal(Enum):
    """The events of a ``Watchdog``. ``WAIT``, ``PAUSE``, ``RESUME`` and ``LEAVE`` apply to a single rank."""

    ARM = auto()
    """Records progress and enables the timeout."""
    DISARM = auto()
    PROGRESS = auto()
    WAIT = auto()
    """The rank is waiting for a peer."""
    PAUSE = auto()
    RESUME = auto()
    LEAVE = auto()
    """The rank has exited, or does not report its waits."""


class Watchdog:
    """Measures the time since any rank last made progress.

    The timer is suspended while a rank is paused, and while all ranks are waiting for peers.
    """

    __slots__ = ("_idle_since", "_paused", "_ranks", "_waiting", "_waiting_since", "is_armed")

    def __init__(self, now: float) -> None:
        self.is_armed = False
        """Whether a supervisor may act on ``idle_s``."""
        self._ranks: set[Hashable] = set()
        self._waiting: set[Hashable] = set()
        self._paused: set[Hashable] = set()
        self._idle_since = self._waiting_since = now

    def step(self, signal: Signal, now: float, rank: Hashable = None) -> None:
        """Process one event."""
        if signal is Signal.PROGRESS or signal is Signal.ARM:
            self._idle_since = max(self._idle_since, now)
            self.is_armed |= signal is Signal.ARM
        elif signal is Signal.DISARM:
            self.is_armed = False
        else:
            if self.is_held:
                self._idle_since = max(self._idle_since, now)
            if not self.is_waiting:
                self._waiting_since = now
            (self._ranks.discard if signal is Signal.LEAVE else self._ranks.add)(rank)
            (self._waiting.add if signal is Signal.WAIT else self._waiting.discard)(rank)
            (self._paused.add if signal is Signal.PAUSE else self._paused.discard)(rank)

    def skip(self, seconds: float, now: float) -> None:
        """Do not count ``seconds`` as idle, because the caller was suspended or could not receive reports."""
        self._idle_since = min(now, self._idle_since + seconds)
        self._waiting_since = min(now, self._waiting_since + seconds)

    @property
    def is_waiting(self) -> bool:
        """Whether all ranks are waiting for peers, which means that the cause of the delay is elsewhere."""
        return 0 < len(self._waiting) == len(self._ranks)

    @property
    def is_held(self) -> bool:
        """Whether the idle timer is suspended, because a rank is paused or all ranks are waiting."""
        return bool(self._paused) or self.is_waiting

    def idle_s(self, now: float) -> float:
        """Return the time without progress."""
        return 0.0 if self.is_held else now - self._idle_since

    def waited_s(self, now: float) -> float:
        """Return how long all ranks have been waiting."""
        return now - self._waiting_since if self.is_waiting else 0.0

    def deadline(self, timeout_s: float) -> float | None:
        """Return when the world counts as hung, or None if that cannot happen without another event."""
        return self._idle_since + timeout_s if self.is_armed and not self.is_held else None


class Pace:
    """Estimates a job's step time and its recurring long gaps, such as evaluations.

    Do not pass the duration of a hang to ``observe``.
    """

    def __init__(self) -> None:
        self.steps = 0
        self.observed_s = self.longest_s = 0.0
        self._step_times: deque[float] = deque(maxlen=SAMPLES_MAX)
        self._sample_s, self._sample_steps = 0.0, 0
        self._long_gaps: deque[tuple[float, float]] = deque(maxlen=LONG_GAPS_MAX)
        """The end time and the duration of each long gap. End times are values of ``observed_s``."""
        self._regular_s = 0.0  # the duration of the longest recurring gap

    def observe(self, gap_s: float, steps: int, *, is_first: bool = False) -> None:
        """Record that ``steps`` steps were completed in ``gap_s`` seconds.

        ``is_first`` marks the warm-up steps after a start, which never count as long gaps.
        """
        self.steps += steps
        self.observed_s += gap_s
        if not is_first:
            self.longest_s = max(self.longest_s, gap_s)
            if gap_s > LONG_GAP_S:
                self._long_gaps.append((self.observed_s, gap_s))
        if steps and self._step_times and gap_s > STEP_TIMES * self._step_times[-1] * steps + SAMPLE_S:
            self._add_sample(gap_s / steps)  # an outlier gets its own sample, which the median ignores
            return
        self._sample_s += gap_s
        self._sample_steps += steps
        # Average over at least SAMPLE_S, because report times are too coarse to measure one short step.
        if self._sample_s >= SAMPLE_S and steps:
            self._add_sample(self._sample_s / self._sample_steps)
            self._sample_s, self._sample_steps = 0.0, 0

    def _add_sample(self, step_s: float) -> None:
        self._step_times.append(step_s)
        self._regular_s = 0.0
        for (first, first_s), (second, second_s) in combinations(self._long_gaps, 2):
            if self.observed_s - second <= PERIODS_MISSED_MAX * (second - first):
                self._regular_s = max(self._regular_s, min(first_s, second_s))

    @property
    def step_s(self) -> float | None:
        """The median time per step, or the minimum while there are fewer than three samples."""
        times = [*self._step_times]
        if self._sample_steps and len(times) < 3:
            times.append(self._sample_s / self._sample_steps)
        return median(times) if len(times) > 2 else min(times, default=None)

    def limit_s(self, floor_s: float) -> float:
        """Return the learned timeout: the longest time without progress that is not treated as a hang.

        The result is at least ``floor_s``.
        """
        return max(floor_s, STEP_TIMES * (self.step_s or 0.0), GAP_TIMES * self._regular_s)
