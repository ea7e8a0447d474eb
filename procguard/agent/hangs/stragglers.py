"""Finds the ranks of one world that the others keep waiting for, and adds up the cost. Does no I/O.

All ranks have the same step time, so a slow rank shows only in that it waits less. About five times per
second, each rank takes a *sample*: is it waiting in a collective? The rest of its time is its *busy* share.
If rank 3 is busy 90% of the time and the median rank 60%, rank 3's *cost* is 30% of each step.

``world_watch`` collects the samples in *windows* of several seconds, each with at least one step. A busy
share is the median over a *horizon*, a number of recent windows, so that an evaluation or a save on one rank
does not count, however long it takes. A rank is a straggler if its share is well above the median rank's
(``find_stragglers``), and its cost exceeds the sampling noise.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass
from math import inf, sqrt
from statistics import median
from typing import NamedTuple

from procguard.agent.hangs.wording import join_truncated
from procguard.lighthouse.health.stragglers import find_stragglers
from procguard.system.text import format_duration

WINDOW_S_MIN = 4.0
HORIZONS = (7, 21, 63)
"""Numbers of windows. A large slowdown is certain after a few, and a small one needs many."""
NOISE_FACTOR = 4.0
"""Divided by the root of the number of samples, this is over four standard errors of a cost."""
BUSY_SHARE_MIN = 0.01


class Load(NamedTuple):
    """One rank's latest windows. ``busy`` and ``samples`` have an entry per horizon that it has reached."""

    rank: int
    host: str
    busy: tuple[float, ...]
    samples: tuple[int, ...]


class Windows:
    """The samples of one rank in one round."""

    def __init__(self, rank: int, host: str) -> None:
        self._rank = rank
        self._host = host
        self._windows: deque[tuple[int, float]] = deque(maxlen=HORIZONS[-1])

    def add(self, samples: int, waiting: float) -> None:
        """Add a window in which the rank was waiting in ``waiting`` of its ``samples``."""
        if samples:
            self._windows.append((samples, 1 - waiting / samples))

    def load(self) -> Load:
        horizons = [list(self._windows)[-count:] for count in HORIZONS if count <= len(self._windows)]
        busy = (round(median(share for _, share in horizon), 3) for horizon in horizons)
        samples = (len(horizon) * int(median(count for count, _ in horizon)) for horizon in horizons)
        return Load(self._rank, self._host, tuple(busy), tuple(samples))


@dataclass(slots=True)
class _Cost:
    lost_s: float = 0.0
    slow_s: float = 0.0
    until: float = -inf


class StragglerMachine:
    """Names the stragglers, and adds up their cost over all restarts of a launch."""

    def __init__(self) -> None:
        self._costs: dict[str, _Cost] = {}
        self.lost_s = 0.0
        """The cost to the job. Ranks that are slow at the same time cost only as much as the slowest."""
        self._current: set[str] = set()
        self._window_times: deque[float] = deque(maxlen=2 * HORIZONS[-1])

    def begin_round(self) -> None:
        self._window_times.clear()

    @property
    def summary(self) -> str:
        """A sentence for the last line and the report. Empty if there has been no straggler."""
        worst_first = sorted(self._costs.items(), key=lambda item: -item[1].lost_s)
        texts = [
            f"{name} cost about {format_duration(cost.lost_s)} "
            f"({cost.lost_s / cost.slow_s:.0%} of each step while it was slow)"
            for name, cost in worst_first
        ]
        return f"Straggler: {join_truncated(texts)}" if texts else ""

    def observe(self, loads: list[Load], window_s: float, now: float) -> list[str]:
        """Call at the end of each window, with all ranks' loads. Return a line for each new straggler."""
        self._window_times.append(window_s)
        by_name = {f"rank {load.rank} on {load.host}": load for load in loads}
        found = self._find(by_name)
        lines = []
        added_s = 0.0
        for name, (cost, windows) in found.items():
            if name not in self._costs:
                lines.append(
                    f"{name} is a straggler: the other ranks wait about {cost:.0%} of each step for it"
                )
            total = self._costs.setdefault(name, _Cost())
            # A new straggler was already slow before it was proven. A known one adds only the time since the
            # last call.
            slow_s = min(now - total.until, median(self._window_times) * self._slow_windows(windows))
            total.lost_s += cost * slow_s
            added_s = max(added_s, cost * slow_s)
            total.slow_s += slow_s
            total.until = now
        self._current = set(found)
        self.lost_s += added_s
        return lines

    def _slow_windows(self, horizon: int) -> int:
        """Return for how many windows a rank has been slow when this horizon first proves it."""
        # A median follows a change after half its windows, and another node's load can be two windows old.
        is_from_start = len(self._window_times) <= horizon + 2
        return len(self._window_times) if is_from_start else horizon // 2 + 1

    def _find(self, loads: Mapping[str, Load]) -> dict[str, tuple[float, int]]:
        """Return each straggler's cost, and the shortest horizon that proves it."""
        found: dict[str, tuple[float, int]] = {}
        candidates = set(loads)
        for index in range(min((len(load.busy) for load in loads.values()), default=0)):
            busy = {name: max(BUSY_SHARE_MIN, load.busy[index]) for name, load in loads.items()}
            noise = NOISE_FACTOR / sqrt(max(1, min(load.samples[index] for load in loads.values())))
            # Shares are times in a step of length 1. A known straggler has a lower threshold.
            slow = find_stragglers(busy, step_s=1.0, current_stragglers=self._current)
            candidates &= slow.keys()  # a long horizon still shows a rank that has recovered
            for name in sorted(candidates):
                if slow[name].cost >= noise:
                    found.setdefault(name, (slow[name].cost, HORIZONS[index]))
        return found
