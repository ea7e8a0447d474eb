"""The lighthouse's timers: each rank's lease (its heartbeat timeout), and all other timeouts.

Every heartbeat renews a lease, so leases are stored separately, where renewal is cheap.

A *member* is a replica group that has joined a job. A *slot* is one rank of a member.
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
"""After a lighthouse restart, members have this many heartbeat timeouts to reconnect."""
RETURNS_S_MAX = 60.0
"""The longest time that a restarted lighthouse waits for members, counted from the first reconnect."""


def return_timeout_s(settings: Settings) -> float:
    """Return how long a restarted lighthouse waits for further members to reconnect."""
    return RETURN_TIMEOUTS * settings.heartbeat_timeout_s


class Timer(IntEnum):
    """The kind of a timer. An ``IntEnum`` hashes ten times as fast as an ``Enum``."""

    LEASE = auto()
    """A rank sends no heartbeat."""
    GRACE = auto()
    """A rank's monitor process (listener) has lost its connection."""
    STOPPED = auto()
    """A rank's process is stopped (SIGSTOP)."""
    STALLED = auto()
    """A rank makes no progress."""
    RETURN = auto()
    """A member has not reconnected with all of its ranks after a lighthouse restart."""
    REQUEST = auto()
    """A member's quorum request expires."""
    JOIN = auto()
    """A job has enough requests for a quorum and waits for its remaining members."""
    CLAIMED_QUORUM = auto()
    """After a lighthouse restart, some members of the last quorum have requested a new one, but not all."""
    NODES_AWAITED = auto()
    """An elastic run has enough nodes for a rendezvous round and waits for more nodes."""
    RESTART_LIMIT = auto()
    """A worker failure would exceed the restart limit. The run waits, as a lost node may be the cause."""
    NODES_RETURN = auto()
    """After a lighthouse restart, a run waits for the nodes of its last round to reconnect."""
    SETTLE = auto()
    """The lighthouse has restarted, and members may still reconnect."""
    BEACON = auto()
    """The next ``Beacon``, a periodic broadcast to each job, is due."""
    BACKOFF = auto()
    """A job's next quorum is delayed because its steps keep failing."""


_MEMBER_TIMERS = (Timer.RETURN, Timer.REQUEST)
_SLOT_TIMERS = (Timer.GRACE, Timer.STOPPED, Timer.STALLED)
_RETURN_TIMERS = frozenset({Timer.RETURN, Timer.CLAIMED_QUORUM, Timer.NODES_RETURN, Timer.SETTLE})


class Timers:
    """All running timers, by kind and subject."""

    def __init__(self) -> None:
        self.leases: Timeouts[Slot] = Timeouts()
        self.others: Timeouts[tuple[Timer, Any]] = Timeouts()
        self._first_return_at = self._last_return_at = -inf
        self._return_wait_s = 0.0

    def start(self, timer: Timer, subject: Any, now: float, length_s: float) -> None:
        """Start or restart a timer. ``subject`` is a slot, member, job or run, or None for a global timer."""
        self.others.start((timer, subject), now, length_s)

    def stop(self, timer: Timer, subject: Any) -> None:
        self.others.remove((timer, subject))

    def runs(self, timer: Timer, subject: Any = None) -> bool:
        return (timer, subject) in self.others

    def run_while(self, wanted: bool, timer: Timer, subject: Any, now: float, length_s: float) -> None:
        """Start the timer if ``wanted`` is true and it is not running yet. Stop it if ``wanted`` is false."""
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
        """Extend all timers by the time for which the lighthouse itself was stalled."""
        self.leases.prolong_all(now, stalled_s)
        self.others.prolong_all(now, stalled_s)

    def reconnected(self, now: float, timeout_s: float) -> None:
        """Record that a process has reconnected after a lighthouse restart, and extend the wait for others.

        The lighthouse now waits for ``timeout_s`` or for the time since the first reconnect, whichever is
        longer. Thousands of reconnects take many seconds, and clients back off further with each retry.
        """
        if now > self._last_return_at + self._return_wait_s:
            self._first_return_at = now
        self._last_return_at = now
        self._return_wait_s = max(timeout_s, now - self._first_return_at)

    def next(self) -> float:
        """Return the earliest time at which a timer may expire."""
        return min(self.leases.next(), self.others.next())

    def expired(self, now: float) -> Iterator[tuple[Timer, Any]]:
        """Yield each timer that has expired, with its subject; leases come last."""
        for timer, subject in self.others.due(now):
            if timer in _RETURN_TIMERS and self._are_returning(now):
                self.start(timer, subject, self._last_return_at, self._return_wait_s)
            else:
                yield timer, subject
        for slot in self.leases.due(now):
            yield Timer.LEASE, slot

    def _are_returning(self, now: float) -> bool:
        is_late = now >= self._first_return_at + RETURNS_S_MAX
        return now < self._last_return_at + self._return_wait_s and not is_late
