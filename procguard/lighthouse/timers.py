"""Timers of the core: the leases of ranks, and all other timeouts of ranks, members, jobs and the lighthouse.

A lease is renewed with every heartbeat. Leases are therefore kept by themselves, where renewing is cheap.
"""

from __future__ import annotations

from collections.abc import Iterator
from enum import IntEnum, auto
from math import inf
from typing import Any

from procguard.lighthouse.members import Member, Slot
from procguard.system.deadlines import Timeouts
from procguard.wire.messages import Settings

RETURN_TIMEOUTS = 2
"""After a restart of the lighthouse, members have this many heartbeat timeouts to come back."""
RETURNS_S_MAX = 60.0
"""That time begins anew when a process comes back, unless the first one did so long ago."""


def return_timeout_s(settings: Settings) -> float:
    """How long members from before a restart of the lighthouse are waited for once nobody comes back."""
    return RETURN_TIMEOUTS * settings.heartbeat_timeout_s


class Timer(IntEnum):
    """What a timeout is for. A number, which is hashed ten times as fast."""

    LEASE = auto()
    """Of a rank: no heartbeat."""
    GRACE = auto()
    """Of a rank: its listener's connection is lost."""
    STOPPED = auto()
    """Of a rank: its process is stopped (SIGSTOP)."""
    STALLED = auto()
    """Of a rank: it makes no progress."""
    RETURN = auto()
    """Of a member: known before a restart of the lighthouse, and not back with all its ranks."""
    REQUEST = auto()
    """Of a member: its quorum request."""
    JOIN = auto()
    """Of a job: enough members ask for a quorum, others have not asked yet."""
    CALL_OFF = auto()
    """Of a job: members of a quorum from before a restart wait for others of it."""
    NODES_AWAITED = auto()
    """Of a run: enough nodes are there for a round, and wait for others."""
    TRIAL = auto()
    """Of a run: its workers have failed once too often, unless a node turns out to be gone."""
    NODES_RETURN = auto()
    """Of a run: nodes of a round from before a restart may still come back."""
    SETTLE = auto()
    """Of the lighthouse: it has restarted, and members may still come back."""
    BEACON = auto()
    """Of the lighthouse: the next beacon."""
    BACKOFF = auto()
    """Of a job: its next quorum is delayed because its steps keep failing."""


_MEMBER_TIMERS = (Timer.RETURN, Timer.REQUEST)
_SLOT_TIMERS = (Timer.GRACE, Timer.STOPPED, Timer.STALLED)
_RETURN_TIMERS = frozenset({Timer.RETURN, Timer.CALL_OFF, Timer.NODES_RETURN, Timer.SETTLE})


class Timers:
    """All running timers, by what they are for and whom they concern."""

    def __init__(self) -> None:
        self.leases: Timeouts[Slot] = Timeouts()
        self.others: Timeouts[tuple[Timer, Any]] = Timeouts()
        self._first_return_at = self._last_return_at = -inf
        self._patience_s = 0.0

    def start(self, timer: Timer, subject: Any, now: float, length_s: float) -> None:
        """Start a timer, or start it anew. ``subject``: a slot, member or job; None for the lighthouse."""
        self.others.start((timer, subject), now, length_s)

    def stop(self, timer: Timer, subject: Any) -> None:
        self.others.remove((timer, subject))

    def runs(self, timer: Timer, subject: Any = None) -> bool:
        return (timer, subject) in self.others

    def run_while(self, wanted: bool, timer: Timer, subject: Any, now: float, length_s: float) -> None:
        """Start the timer unless it runs, or stop it: it expires after being wanted for all its length."""
        if not wanted:
            self.stop(timer, subject)
        elif not self.runs(timer, subject):
            self.start(timer, subject, now, length_s)

    def stop_all_of(self, member: Member) -> None:
        """Stop every timer of a member and of its ranks."""
        for timer in _MEMBER_TIMERS:
            self.stop(timer, member)
        for slot in member.slots.values():
            self.leases.remove(slot)
            for timer in _SLOT_TIMERS:
                self.stop(timer, slot)

    def prolong_all(self, now: float, stalled_s: float) -> None:
        """Count no time in which the lighthouse itself did not run."""
        self.leases.prolong_all(now, stalled_s)
        self.others.prolong_all(now, stalled_s)

    def came_back(self, now: float, timeout_s: float) -> None:
        """Let those who are awaited after a restart have ``timeout_s`` from now: a process has come back.

        Thousands that connect at once need many seconds. Who was turned away tries again after pauses that
        grow, so the last ones get as much time as it has taken so far.
        """
        if now > self._last_return_at + self._patience_s:
            self._first_return_at = now
        self._last_return_at = now
        self._patience_s = max(timeout_s, now - self._first_return_at)

    def next(self) -> float:
        """When the next one may expire, at the earliest."""
        return min(self.leases.next(), self.others.next())

    def expired(self, now: float) -> Iterator[tuple[Timer, Any]]:
        """Yield each timer that has expired, with its subject; leases come last."""
        for timer, subject in self.others.due(now):
            if timer in _RETURN_TIMERS and self._are_returning(now):
                self.start(timer, subject, self._last_return_at, self._patience_s)
            else:
                yield timer, subject
        for slot in self.leases.due(now):
            yield Timer.LEASE, slot

    def _are_returning(self, now: float) -> bool:
        is_late = now >= self._first_return_at + RETURNS_S_MAX
        return now < self._last_return_at + self._patience_s and not is_late
