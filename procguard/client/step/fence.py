"""Decides which failure aborts which quorum. No I/O.

An *incarnation* is one membership of a replica. It ends when the replica fails or leaves, and a replica that
rejoins gets a greater one. The *fence* keeps this replica from using a quorum with an ended incarnation.

A failure notification and the quorum it affects arrive on different connections, in either order. The fence
therefore stores each replica's last ended incarnation, as well as ``current``, the quorum in use. ``current``
is None while this replica waits for its next quorum. A notification about a member of ``current`` aborts that
quorum. If the notification arrives before the quorum, ``install`` rejects the quorum. A notification that
arrives after its quorum was replaced aborts nothing.

A standing quorum is reused for many steps. The reuse ends when one of its members fails or leaves. The
lighthouse can also end the reuse from a given step onward, with a ``Regroup`` message.

An incarnation that has ended can become valid again. A restarted lighthouse does not know of earlier
failures, so it accepts whichever incarnation a member reports. Each start of the lighthouse has a higher
number, its *epoch*. A notification does not apply to quorums from a later epoch than its own. Otherwise this
replica would indefinitely reject quorums that its peers accept.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from procguard.wire.messages import Incarnation, Notice, Quorum, QuorumId, Regroup

DEPARTURE_GRACE_S = 0.3
"""How long collectives may take to finish after a peer has left gracefully."""
ENDED_INCARNATIONS_MAX = 10_000
"""The maximum number of ended incarnations that the fence remembers."""


class EndedIncarnation(NamedTuple):
    """A replica's last ended incarnation, and the epoch of the lighthouse that reported it."""

    epoch: int
    incarnation: Incarnation


class Outcome(NamedTuple):
    """The effect of a notification on this replica."""

    news: bool
    """Whether the notification is new, as opposed to a duplicate of an earlier one."""
    abort: QuorumId | None = None
    """The quorum to abort after ``after_s`` seconds, if any."""
    after_s: float = 0.0


class Fence:
    """One replica's record of failures and departures. Not thread-safe: ``FencedAbort`` holds a lock."""

    def __init__(self) -> None:
        self.current: Quorum | None = None
        self._is_invalidated = False
        """The current quorum must not be reused after the current step."""
        self._regroup: Regroup | None = None
        """The most recent invalidation of a standing quorum."""
        self._reformed: tuple[int, int] | None = None
        """The last standing quorum that was invalidated without a failure, as when a new replica joins."""
        self._ends: dict[str, EndedIncarnation] = {}
        self._told: dict[tuple[str, Incarnation], None] = {}
        """The incarnations whose end was already received, to detect repeated notifications."""

    def receive(self, notice: Notice, epoch: int, own_step: int) -> Outcome:
        """Record a notification and return its effect.

        Args:
            epoch: the epoch of the lighthouse that sent it.
            own_step: the number of steps that this replica has committed. If a peer committed more than
                ``own_step`` steps and then left gracefully, it has finished its part of the current step, so
                nothing is aborted.
        """
        news = (notice.replica_id, notice.incarnation) not in self._told
        _put_last(self._told, (notice.replica_id, notice.incarnation), None)
        end = EndedIncarnation(epoch, notice.incarnation)
        _put_last(self._ends, notice.replica_id, max(end, self._ends.get(notice.replica_id, end)))
        if self.current is None or not _ends_quorum(notice, epoch, self.current):
            return Outcome(news)
        self._is_invalidated = True
        if notice.left_in_good_order and notice.step > own_step:
            return Outcome(news)
        return Outcome(news, self.current.quorum_id, DEPARTURE_GRACE_S if notice.left_in_good_order else 0.0)

    def regroup(self, regroup: Regroup, own_step: int) -> Quorum | None:
        """Record the invalidation of a standing quorum.

        Return the current quorum if its other members have abandoned it for step ``own_step + 1``, else None.
        """
        known = self._regroup
        if not regroup.is_over:
            self._reformed = regroup.order
        if known is None or (regroup.order, -regroup.at_step) >= (known.order, -known.at_step):
            self._regroup = regroup
        is_abandoned = regroup.is_over and self.current is not None and _ends(regroup, self.current, own_step)
        return self.current if is_abandoned else None

    def can_reuse(self, step: int) -> bool:
        """Return whether the current quorum is a valid standing quorum for the step after ``step``."""
        current = self.current
        if current is None or not current.formation or self._is_invalidated:
            return False
        return self._regroup is None or not _ends(self._regroup, current, step)

    def expects_joiner(self, min_size: int) -> bool:
        """Return whether the next quorum is likely to have a member that the current one lacks.

        ``min_size`` is the number of replicas that a quorum needs.
        """
        current = self.current
        if current is None:
            return False
        survivors = sum((p.replica_id, p.incarnation) not in self._told for p in current.participants)
        has_too_few = survivors < min(min_size, len(current.participants))
        return has_too_few or self._reformed == (current.quorum_id.epoch, current.formation)

    def end(self) -> None:
        """Prevent the current quorum from being reused."""
        self._is_invalidated = True

    def begin_round(self) -> None:
        """Release the current quorum, whose step has ended."""
        self.current = None

    def install(self, quorum: Quorum, own_step: int = 0) -> bool:
        """Make a quorum the current one. Return False if it was invalidated or has lost a member."""
        if self._regroup is not None and self._regroup.is_over and _ends(self._regroup, quorum, own_step):
            return False
        for member in quorum.participants:
            end = self._ends.get(member.replica_id)
            if end and end.incarnation >= member.incarnation and end.epoch >= quorum.quorum_id.epoch:
                return False
        self.current = quorum
        self._is_invalidated = False
        return True


def _ends(regroup: Regroup, quorum: Quorum, step: int) -> bool:
    """Return whether ``regroup`` invalidates ``quorum`` once ``step`` steps are committed."""
    order = quorum.quorum_id.epoch, quorum.formation
    is_same = order == regroup.order and step >= regroup.at_step
    return quorum.formation > 0 and (order < regroup.order or is_same)


def _ends_quorum(notice: Notice, epoch: int, quorum: Quorum) -> bool:
    """Return whether the notification shows that a member of ``quorum`` has failed or left.

    A notification about a later incarnation of the member counts too. One from an earlier epoch does not.
    """
    return epoch >= quorum.quorum_id.epoch and any(
        p.replica_id == notice.replica_id and p.incarnation <= notice.incarnation for p in quorum.participants
    )


def _put_last(table: dict[Any, Any], key: Any, value: Any) -> None:
    """Insert an entry as the newest, and evict the oldest if the table exceeds ``ENDED_INCARNATIONS_MAX``."""
    table.pop(key, None)
    table[key] = value
    if len(table) > ENDED_INCARNATIONS_MAX:
        del table[next(iter(table))]
