"""Virtual time, implemented as a heap of scheduled calls. No real clock is read.

Calls that are due at the same time run in the order in which they were scheduled, so runs are deterministic.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable
from itertools import count
from typing import Any

Alarm = list[Any]
"""``[when, order, call, args]``. ``call`` is None once the alarm was canceled or has fired."""
EVENTS_MAX = 1 << 20
"""The limit on pending calls. Exceeding it means that something reschedules itself without bound."""
EVENTS_PER_INSTANT_MAX = 50_000
"""The limit on calls at one instant. Exceeding it means that a loop spins without advancing time."""


class VirtualClock:
    """A monotonic clock, in seconds, that advances only when no call is due."""

    def __init__(self) -> None:
        self.now = 0.0
        self.events = 0
        """The number of calls made so far."""
        self._heap: list[Alarm] = []
        self._order = count()
        self._events_this_instant = 0

    def __call__(self) -> float:
        return self.now

    def at(self, when: float, call: Callable[..., object], *args: Any) -> Alarm:
        """Schedule a call at ``when``, or now if that time has passed."""
        alarm = [max(when, self.now), next(self._order), call, args]
        heapq.heappush(self._heap, alarm)
        assert len(self._heap) <= EVENTS_MAX
        return alarm

    def after(self, delay_s: float, call: Callable[..., object], *args: Any) -> Alarm:
        """Schedule a call ``delay_s`` seconds from now."""
        return self.at(self.now + delay_s, call, *args)

    def cancel(self, alarm: Alarm | None) -> None:
        """Cancel a call. This has no effect if it was already made."""
        if alarm is not None:
            alarm[2] = None

    def run_until(self, end: float) -> None:
        """Make all calls that are due by ``end``."""
        heap = self._heap
        while heap and heap[0][0] <= end:
            alarm = heapq.heappop(heap)
            call = alarm[2]
            if call is None:
                continue
            if alarm[0] > self.now:
                self._events_this_instant = 0
            self._events_this_instant += 1
            assert self._events_this_instant <= EVENTS_PER_INSTANT_MAX, (
                f"time does not advance; {call} may be spinning"
            )
            self.now = alarm[0]
            self.events += 1
            alarm[2] = None
            call(*alarm[3])
        self.now = max(self.now, end)


class SkewedClock:
    """One machine's view of a ``VirtualClock``, with its own origin and rate."""

    def __init__(self, clock: VirtualClock, offset_s: float, rate: float) -> None:
        self._clock, self._offset_s, self._rate = clock, offset_s, rate
        self.cancel = clock.cancel

    @property
    def now(self) -> float:
        return self._offset_s + self._rate * self._clock.now

    def at(self, when: float, call: Callable[..., object], *args: Any) -> Alarm:
        """Schedule a call. It is slightly late, so that rounding cannot make it early."""
        return self.after(when - self.now + 1e-6, call, *args)

    def after(self, delay_s: float, call: Callable[..., object], *args: Any) -> Alarm:
        return self._clock.after(delay_s / self._rate, call, *args)
