"""A min-heap of deadlines, optimized for heartbeat timeouts that are renewed often and rarely expire.

Postponing a deadline is O(1), because its heap entry is updated lazily when the old deadline is reached. As a
result, ``next()`` may cause a spurious early wakeup, but never a late one. The caller supplies the time.
"""

from __future__ import annotations

import heapq
from collections.abc import Hashable, Iterator
from itertools import count
from math import inf
from typing import Generic, TypeVar

K = TypeVar("K", bound=Hashable)

STALE_MAX = 1_000
"""The heap is compacted when its size exceeds twice the number of deadlines plus this slack."""


class Deadlines(Generic[K]):
    """One deadline per key, in seconds on the caller's monotonic clock."""

    def __init__(self) -> None:
        self._deadlines: dict[K, float] = {}
        self._queued: dict[K, float] = {}
        """The time in each key's current heap entry, which may be earlier than the key's deadline."""
        self._heap: list[tuple[float, int, K]] = []
        self._order = count()

    def __contains__(self, key: K) -> bool:
        return key in self._deadlines

    def set(self, key: K, ends_at: float) -> None:
        self._deadlines[key] = ends_at
        if self._queued.get(key, inf) > ends_at:
            self._push(key, ends_at)

    def remove(self, key: K) -> None:
        self._deadlines.pop(key, None)
        if len(self._heap) > 2 * len(self._deadlines) + STALE_MAX:
            self._drop_stale()

    def next(self) -> float:
        """Return when to call ``due`` next, or ``inf`` if there is no deadline."""
        return self._heap[0][0] if self._heap else inf

    def due(self, now: float) -> Iterator[K]:
        """Remove and yield the expired keys one at a time, earliest first.

        A key that the caller removes during iteration is not yielded.
        """
        while self._heap and self._heap[0][0] <= now:
            when, _, key = heapq.heappop(self._heap)
            # An earlier deadline for this key has replaced this entry.
            if self._queued.get(key) != when:
                continue
            del self._queued[key]
            ends_at = self._deadlines.get(key)
            if ends_at is None:
                continue
            if ends_at > when:
                self._push(key, ends_at)
            else:
                self.remove(key)
                yield key

    def _push(self, key: K, when: float) -> None:
        self._queued[key] = when
        heapq.heappush(self._heap, (when, next(self._order), key))
        if len(self._heap) > 2 * len(self._deadlines) + STALE_MAX:
            self._drop_stale()

    def _drop_stale(self) -> None:
        self._queued = {key: when for key, when in self._queued.items() if key in self._deadlines}
        self._heap = [entry for entry in self._heap if self._queued.get(entry[2]) == entry[0]]
        heapq.heapify(self._heap)


class Timeouts(Deadlines[K]):
    """Deadlines that remember their duration, so that they can be renewed."""

    def __init__(self) -> None:
        super().__init__()
        self._lengths: dict[K, float] = {}

    def start(self, key: K, now: float, length_s: float) -> None:
        self._lengths[key] = length_s
        self.set(key, now + length_s)

    def renew(self, key: K, now: float) -> None:
        """Reset a running timeout to its full duration."""
        self._deadlines[key] = now + self._lengths[key]

    def prolong_all(self, now: float, stalled_s: float) -> None:
        """Compensate all timeouts for a stall of this process, during which it could not see heartbeats.

        The time left on each timeout grows by ``2 * stalled_s``, up to its full duration. Timeouts are not
        simply reset, because frequent short stalls would then keep them from expiring.
        """
        for key, ends_at in self._deadlines.items():
            self._deadlines[key] = min(ends_at + 2 * stalled_s, now + self._lengths[key])

    def remove(self, key: K) -> None:
        if key in self._deadlines:
            del self._lengths[key]
            super().remove(key)


class SuspensionDetector:
    """Detects that a polling loop was suspended, as by SIGSTOP, so that it can extend its timeout."""

    def __init__(self, now: float, threshold_s: float = 5.0) -> None:
        self._last_iteration_at = now
        self.threshold_s = threshold_s

    def tick(self, now: float) -> float:
        """Call once per iteration. Returns the time since the last call if above ``threshold_s``, else 0."""
        gap_s = now - self._last_iteration_at
        self._last_iteration_at = now
        return gap_s if gap_s > self.threshold_s else 0.0
