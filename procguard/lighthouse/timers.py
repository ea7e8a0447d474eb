"""The timers of the lighthouse, the server that forms quorums.

A *member* is a replica group that has joined a job, and a *slot* is one of its ranks. A *lease* is a slot's
heartbeat timeout. Leases are stored apart from the other timers, so that renewing one is cheap.
"""

from __future__ import annotations

from collections.abc import Iterator
from enum import IntEnum, auto
from math import inf
from typing import Any

from procguard.lighthouse.members import Member, Slot
from procguard.system.deadlines import Timeouts
from procguard.wire.messages import Settings

RECONNECT_TIMEOUT_FACTOR = 2
"""The reconnect timeout after a lighthouse restart, as a multiple of the heartbeat timeout."""
RECONNECT_WINDOW_S_MAX = 60.0
"""Roughly the longest time that a restarted lighthouse waits for clients after the first one reconnects."""


def reconnect_timeout_s(settings: Settings) -> float:
    return RECONNECT_TIMEOUT_FACTOR * settings.heartbeat_timeout_s


class Timer(IntEnum):
    """The kind of a timer. This is an ``IntEnum`` because it hashes ten times as fast as an ``Enum``."""

    LEASE = auto()
    """Waits for a rank's next heartbeat."""
    GRACE = auto()
    """Waits for a rank's disconnected monitor process to reconnect."""
    RESUBSCRIBE = auto()
    """Checks a rank that has sent a message since it was disconnected, but has not subscribed again."""
    STOPPED = auto()
    """Waits for a rank that was suspended with SIGSTOP to continue."""
    STALLED = auto()
    """Waits for a rank to make progress."""
    RECONNECT = auto()
    """Waits for all ranks of a member to reconnect after a lighthouse restart."""
    REQUEST = auto()
    """Times out a member's quorum request."""
    JOIN = auto()
    """Waits for a job's remaining members, once enough have requested a quorum."""
    RESTORED_QUORUM = auto()
    """After a lighthouse restart, waits for all members of the previous quorum to request a new one."""
    NODES_AWAITED = auto()
    """Waits for more nodes, once an elastic rendezvous has the minimum number."""
    RESTART_LIMIT = auto()
    """Waits briefly before failing a job that has reached its restart limit.

    The last failure may turn out to be caused by a lost node, and such failures are exempt from the limit.
    """
    NODES_RECONNECT = auto()
    """Waits for the nodes of the last elastic rendezvous to reconnect after a lighthouse restart."""
    MISSING_NODES = auto()
    """Gives the nodes of that rendezvous that are still missing their keep-alive timeout."""
    SETTLE = auto()
    """The grace period after a lighthouse restart, during which members may still be reconnecting."""
    BEACON = auto()
    """Schedules the periodic broadcast that lets clients detect missed failure notifications."""
    BACKOFF = auto()
    """Delays a job's next quorum after repeated step failures."""


_MEMBER_TIMERS = (Timer.RECONNECT, Timer.REQUEST)
_SLOT_TIMERS = (Timer.GRACE, Timer.RESUBSCRIBE, Timer.STOPPED, Timer.STALLED)
_RECONNECT_TIMERS = frozenset(
    {Timer.RECONNECT, Timer.RESTORED_QUORUM, Timer.NODES_RECONNECT, Timer.MISSING_NODES, Timer.SETTLE}
)


class Timers:
    def __init__(self) -> None:
        self.leases: Timeouts[Slot] = Timeouts()
        self.others: Timeouts[tuple[Timer, Any]] = Timeouts()
        self._first_reconnect_at = -inf
        self._last_reconnect_at = -inf
        self._reconnect_wait_s = 0.0

    def start(self, timer: Timer, subject: Any, now: float, length_s: float) -> None:
        """Start or restart the timer for ``subject``, such as a member. Use None for a global timer."""
        self.others.start((timer, subject), now, length_s)

    def stop(self, timer: Timer, subject: Any) -> None:
        self.others.remove((timer, subject))

    def is_running(self, timer: Timer, subject: Any = None) -> bool:
        return (timer, subject) in self.others

    def run_while(self, condition: bool, timer: Timer, subject: Any, now: float, length_s: float) -> None:
        """Keep the timer running (without restarting it) if ``condition`` is true. Otherwise stop it."""
        if not condition:
            self.stop(timer, subject)
        elif not self.is_running(timer, subject):
            self.start(timer, subject, now, length_s)

    def stop_all_of(self, member: Member) -> None:
        for timer in _MEMBER_TIMERS:
            self.stop(timer, member)
        for slot in member.slots.values():
            self.leases.remove(slot)
            for timer in _SLOT_TIMERS:
                self.stop(timer, slot)

    def prolong_all(self, now: float, stalled_s: float) -> None:
        """After a stall of the lighthouse, extend each timer by twice that time, up to its full length."""
        self.leases.prolong_all(now, stalled_s)
        self.others.prolong_all(now, stalled_s)

    def reconnected(self, now: float, timeout_s: float) -> None:
        """Record a reconnect after a lighthouse restart, and extend the reconnect timeouts.

        Thousands of clients take many seconds to reconnect, and they back off further with each retry. The
        timeout therefore grows: if clients have been reconnecting for 20 s, the lighthouse waits another 20 s
        for the next one. It waits at least ``timeout_s``. The extensions end ``RECONNECT_WINDOW_S_MAX``
        seconds after the first reconnect.
        """
        if now > self._last_reconnect_at + self._reconnect_wait_s:
            self._first_reconnect_at = now
        self._last_reconnect_at = now
        self._reconnect_wait_s = max(timeout_s, now - self._first_reconnect_at)

    def next(self) -> float:
        """Return the earliest time at which a timer may expire."""
        return min(self.leases.next(), self.others.next())

    def expired(self, now: float) -> Iterator[tuple[Timer, Any]]:
        """Yield each timer that has expired, with its subject; leases come last."""
        for timer, subject in self.others.due(now):
            if timer in _RECONNECT_TIMERS and self._expects_more_reconnects(now):
                self.start(timer, subject, self._last_reconnect_at, self._reconnect_wait_s)
            else:
                yield timer, subject
        for slot in self.leases.due(now):
            yield Timer.LEASE, slot

    def _expects_more_reconnects(self, now: float) -> bool:
        is_late = now >= self._first_reconnect_at + RECONNECT_WINDOW_S_MAX
        return now < self._last_reconnect_at + self._reconnect_wait_s and not is_late
