"""Deadlines by key, for those that move far more often than they pass. Pure: the caller says what time it is.

A heartbeat moves a deadline ten times a second, and it passes once, if ever. So moving one later must cost no
heap operation: each key has one entry in a heap, and only when that entry comes up is it asked whether the
deadline has moved meanwhile. ``next()`` may therefore be early, never late.
"""

from __future__ import annotations

import heapq
from collections.abc import Hashable, Iterator
from itertools import count
from math import inf
from typing import Generic, TypeVar

K = TypeVar("K", bound=Hashable)

STALE_MAX = 1_000
"""Heap entries that no deadline needs any more, beyond as many as there are deadlines."""


class Deadlines(Generic[K]):
    """Points in time by key, in seconds on the caller's monotonic clock."""

    def __init__(self) -> None:
        self._ends: dict[K, float] = {}
        self._queued: dict[K, float] = {}
        self._heap: list[tuple[float, int, K]] = []
        self._order = count()

    def __contains__(self, key: K) -> bool:
        return key in self._ends

    def set(self, key: K, ends_at: float) -> None:
        """Set the deadline of ``key``, in place of the one it had."""
        self._ends[key] = ends_at
        if self._queued.get(key, inf) > ends_at:
            self._push(key, ends_at)

    def remove(self, key: K) -> None:
        """Remove the deadline, if there is one. Its heap entry goes when it comes up, or with many others."""
        self._ends.pop(key, None)
        if len(self._heap) > 2 * len(self._ends) + STALE_MAX:
            self._drop_stale()

    def next(self) -> float:
        """When to ask ``due`` again; ``inf`` when there is no deadline."""
        return self._heap[0][0] if self._heap else inf

    def due(self, now: float) -> Iterator[K]:
        """Remove and yield the keys whose deadline has passed, one by one in the order of their deadlines.

        The caller acts on each before it asks for the next: one that it removes meanwhile does not come up.
        """
        while self._heap and self._heap[0][0] <= now:
            when, _, key = heapq.heappop(self._heap)
            if self._queued.get(key) != when:
                continue
            del self._queued[key]
            ends_at = self._ends.get(key)
            if ends_at is None:
                continue
            if ends_at > now:
                self._push(key, ends_at)
            else:
                self.remove(key)
                yield key

    def _push(self, key: K, when: float) -> None:
        self._queued[key] = when
        heapq.heappush(self._heap, (when, next(self._order), key))
        if len(self._heap) > 2 * len(self._ends) + STALE_MAX:
            self._drop_stale()

    def _drop_stale(self) -> None:
        """Drop entries of removed keys, and those that an earlier one has replaced."""
        self._queued = {key: when for key, when in self._queued.items() if key in self._ends}
        self._heap = [entry for entry in self._heap if self._queued.get(entry[2]) == entry[0]]
        heapq.heapify(self._heap)


class Timeouts(Deadlines[K]):
    """Deadlines that know their length, so that they can be renewed."""

    def __init__(self) -> None:
        super().__init__()
        self._lengths: dict[K, float] = {}

    def start(self, key: K, now: float, length_s: float) -> None:
        """Let the timeout of ``key`` run from now, in place of the one that ran."""
        self._lengths[key] = length_s
        self.set(key, now + length_s)

    def renew(self, key: K, now: float) -> None:
        """Let a running timeout run its full length from now."""
        self._ends[key] = now + self._lengths[key]

    def prolong_all(self, now: float, lost_s: float) -> None:
        """Give every running timeout back what was lost just now, and as much again to make up for it, but no
        more than its full length from now.

        Not always its full length: many small losses would keep a long timeout from ever passing.
        """
        for key, ends_at in self._ends.items():
            self._ends[key] = min(ends_at + 2 * lost_s, now + self._lengths[key])

    def remove(self, key: K) -> None:
        """Stop the timeout, if it runs."""
        if key in self._ends:
            del self._lengths[key]
            super().remove(key)


class Suspensions:
    """Finds the time in which a polling loop did not run, so that it can extend its deadline by that much."""

    def __init__(self, now: float, turn_s_max: float = 5.0) -> None:
        self._turned_at, self.turn_s_max = now, turn_s_max
        """The loop takes a turn much more often than this while its process runs."""

    def since_last(self, now: float) -> float:
        """Record a turn. Returns the length of the suspension before it, or 0."""
        gap_s, self._turned_at = now - self._turned_at, now
        return gap_s if gap_s > self.turn_s_max else 0.0
