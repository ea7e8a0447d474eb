"""Matches failure notifications to quorums, to abort any quorum that has lost a member. No I/O.

The lighthouse server sends both quorums and notifications, but on different connections, so they race:

- If the quorum arrives first, the notification aborts it.
- If the notification arrives first, ``install`` rejects the quorum.
- If the quorum has already been replaced, the notification aborts nothing.

An *incarnation* is the increasing ID that a replica gets each time it joins. When the replica fails or
leaves, its incarnation is said to have *ended*. A *standing quorum* is reused across steps until it loses a
member or the lighthouse invalidates it with a ``Regroup`` message.

The *epoch* increases each time the lighthouse restarts. A restarted lighthouse has forgotten earlier
failures, and may put an ended incarnation into a new quorum. All members must agree on whether to use that
quorum, but some may have missed the old notification. Every replica therefore ignores notifications from
earlier epochs when it checks a quorum.

A quorum's ``formation`` is its sequence number as a standing quorum, or 0 if it lasts for one step. A
``Regroup`` names its quorum by ``order``, which is ``(epoch, formation)``, and takes effect at ``at_step``.
It has ``is_over`` if the quorum has already ended, and otherwise schedules a change of members.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from procguard.wire.messages import Incarnation, Notice, Quorum, QuorumId, Regroup

DEPARTURE_GRACE_S = 0.3
"""How long collectives may take to finish after a peer has left gracefully."""
ENDED_INCARNATIONS_MAX = 10_000


class EndedIncarnation(NamedTuple):
    """A replica's last ended incarnation, and the epoch of the lighthouse that reported it."""

    epoch: int
    incarnation: Incarnation


class Outcome(NamedTuple):
    """The effect of a notification on this replica."""

    is_new: bool
    abort: QuorumId | None = None
    """The quorum to abort after ``after_s`` seconds, if any."""
    after_s: float = 0.0


class Fence:
    """Tracks one replica's current quorum and its failed peers. Not thread-safe: the caller must lock."""

    def __init__(self) -> None:
        self.current: Quorum | None = None
        """The quorum in use, or None while this replica waits for the next one."""
        self._is_invalidated = False
        """If set, the current quorum may finish its step but must not be reused."""
        self._last_regroup: Regroup | None = None
        self._scheduled_to_end: tuple[int, int] | None = None
        """The ``(epoch, sequence number)`` of the last standing quorum that was scheduled to end."""
        self._last_ended: dict[str, EndedIncarnation] = {}
        self._seen_notices: dict[tuple[str, Incarnation], None] = {}

    def receive(self, notice: Notice, epoch: int, own_step: int) -> Outcome:
        """Record a notification that the lighthouse sent during ``epoch``, and return its effect.

        ``own_step`` is the number of steps that this replica has committed. If a peer committed the current
        step and then left gracefully, it has done its part, so nothing is aborted.
        """
        is_new = (notice.replica_id, notice.incarnation) not in self._seen_notices
        _lru_put(self._seen_notices, (notice.replica_id, notice.incarnation), None)
        end = EndedIncarnation(epoch, notice.incarnation)
        _lru_put(self._last_ended, notice.replica_id, max(end, self._last_ended.get(notice.replica_id, end)))
        if self.current is None or not _affects_quorum(notice, epoch, self.current):
            return Outcome(is_new)
        self._is_invalidated = True
        # A replica that is healing runs the step of its most advanced peer.
        step = max(own_step, *[participant.step for participant in self.current.participants])
        if notice.left_in_good_order and notice.step > step:
            return Outcome(is_new)
        return Outcome(
            is_new, self.current.quorum_id, DEPARTURE_GRACE_S if notice.left_in_good_order else 0.0
        )

    def regroup(self, regroup: Regroup, own_step: int) -> Quorum | None:
        """Record a ``Regroup`` message, and return the quorum to abort, if any.

        The current quorum must be aborted if the peers have requested a new one for the step in progress.
        """
        known = self._last_regroup
        if not regroup.is_over:
            self._scheduled_to_end = regroup.order
        # Keep the message for the newest quorum, and for the same quorum the one that ends it soonest.
        if known is None or (regroup.order, -regroup.at_step) >= (known.order, -known.at_step):
            self._last_regroup = regroup
        is_abandoned = (
            regroup.is_over and self.current is not None and _invalidates(regroup, self.current, own_step)
        )
        return self.current if is_abandoned else None

    def can_reuse(self, step: int) -> bool:
        """Whether the current quorum can be reused once ``step`` steps are committed."""
        current = self.current
        if current is None or not current.formation or self._is_invalidated:
            return False
        return self._last_regroup is None or not _invalidates(self._last_regroup, current, step)

    def expects_joiner(self, min_size: int) -> bool:
        """Whether a new replica is likely to join the next quorum, which needs ``min_size`` replicas."""
        current = self.current
        if current is None:
            return False
        survivors = sum((p.replica_id, p.incarnation) not in self._seen_notices for p in current.participants)
        has_too_few = survivors < min(min_size, len(current.participants))
        # The lighthouse schedules the end of a standing quorum to admit a replica, or to let one stop.
        return has_too_few or self._scheduled_to_end == (current.quorum_id.epoch, current.formation)

    def prevent_reuse(self) -> None:
        self._is_invalidated = True

    def begin_round(self) -> None:
        """Forget the previous step's quorum, so that later failures do not abort it."""
        self.current = None

    def install(self, quorum: Quorum, own_step: int = 0) -> bool:
        """Make a quorum the current one. Return False if it was invalidated or has lost a member."""
        if (
            self._last_regroup is not None
            and self._last_regroup.is_over
            and _invalidates(self._last_regroup, quorum, own_step)
        ):
            return False
        for member in quorum.participants:
            end = self._last_ended.get(member.replica_id)
            if end and end.incarnation >= member.incarnation and end.epoch >= quorum.quorum_id.epoch:
                return False
        self.current = quorum
        self._is_invalidated = False
        return True


def _invalidates(regroup: Regroup, quorum: Quorum, step: int) -> bool:
    order = quorum.quorum_id.epoch, quorum.formation
    is_same = order == regroup.order and step >= regroup.at_step
    return quorum.formation > 0 and (order < regroup.order or is_same)


def _affects_quorum(notice: Notice, epoch: int, quorum: Quorum) -> bool:
    """Whether the notification shows that a member of ``quorum`` has failed or left.

    If the notification names a newer incarnation of a member, the one in the quorum has ended too.
    """
    return epoch >= quorum.quorum_id.epoch and any(
        p.replica_id == notice.replica_id and p.incarnation <= notice.incarnation for p in quorum.participants
    )


def _lru_put(table: dict[Any, Any], key: Any, value: Any) -> None:
    table.pop(key, None)
    table[key] = value
    if len(table) > ENDED_INCARNATIONS_MAX:
        del table[next(iter(table))]
