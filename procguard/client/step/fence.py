"""Which failure ends which collective: the fence between one quorum and the next. Pure.

A notice and the quorum it concerns reach a trainer on two connections, in either order. So both are
remembered: for each replica the end of its last life, and ``current`` (the quorum in use; None from the start
of a round until its quorum is installed). A notice that names a member of ``current`` ends that quorum; a
quorum that names a member known to be over is not installed. Nothing else is touched, whatever comes late.

A quorum that stands is used for step after step. ``goes_on`` says whether it may be used for one more: not
once a notice has named a member of it, nor from the step on at which the lighthouse wants its members to ask.

A life can come back: a lighthouse that was restarted knows nothing of the notices of the one before, and
takes a member that claims its incarnation at its word. So a notice binds the quorums up to its own epoch and
none of a later one; else this replica would refuse for ever what the others accept.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from procguard.wire.messages import Incarnation, Notice, Quorum, QuorumId, Regroup

DEPARTURE_GRACE_S = 0.3
"""How long collectives may take to finish after a peer has left in good order."""
LIVES_MAX = 10_000


class End(NamedTuple):
    """The end of a replica's last known life, and the epoch of the lighthouse that said so."""

    epoch: int
    incarnation: Incarnation


class Outcome(NamedTuple):
    """What a notice means here."""

    news: bool
    """Heard for the first time."""
    abort: QuorumId | None = None
    after_s: float = 0.0


class Fence:
    """One replica's view of who is over. Not thread-safe: the Manager holds its lock."""

    def __init__(self) -> None:
        self.current: Quorum | None = None
        self._is_over = False
        """The current quorum is used for the step in progress at most."""
        self._regroup: Regroup | None = None
        """The last one."""
        self._reformed: tuple[int, int] | None = None
        """The last formation that the lighthouse ended of its own accord, as it does to admit a replica."""
        self._ends: dict[str, End] = {}
        self._told: dict[tuple[str, Incarnation], None] = {}
        """Each life once: a notice is heard again after every resync."""

    def receive(self, notice: Notice, epoch: int, own_step: int) -> Outcome:
        """Take in a notice.

        Args:
            epoch: of the lighthouse that gave it.
            own_step: steps this replica has committed. One that left with more has finished the step
                in progress here, so its going ends nothing.
        """
        news = (notice.replica_id, notice.incarnation) not in self._told
        _put_last(self._told, (notice.replica_id, notice.incarnation), None)
        end = End(epoch, notice.incarnation)
        _put_last(self._ends, notice.replica_id, max(end, self._ends.get(notice.replica_id, end)))
        if self.current is None or not _ends_quorum(notice, epoch, self.current):
            return Outcome(news)
        self._is_over = True
        if notice.left_in_good_order and notice.step > own_step:
            return Outcome(news)
        return Outcome(news, self.current.quorum_id, DEPARTURE_GRACE_S if notice.left_in_good_order else 0.0)

    def regroup(self, regroup: Regroup, own_step: int) -> Quorum | None:
        """Take in the end of a standing quorum. Returns the current one if its other members do not come to
        the step after ``own_step``."""
        known = self._regroup
        if not regroup.is_over:
            self._reformed = regroup.order
        if known is None or (regroup.order, -regroup.at_step) >= (known.order, -known.at_step):
            self._regroup = regroup
        is_in_vain = regroup.is_over and self.current is not None and _ends(regroup, self.current, own_step)
        return self.current if is_in_vain else None

    def goes_on(self, step: int) -> bool:
        """Whether the current quorum stands, and the step after ``step`` may be begun in it."""
        current = self.current
        if current is None or not current.formation or self._is_over:
            return False
        return self._regroup is None or not _ends(self._regroup, current, step)

    def expects_joiner(self, min_size: int) -> bool:
        """Return whether the next quorum is likely to have a member that the current one lacks."""
        current = self.current
        if current is None:
            return False
        survivors = sum((p.replica_id, p.incarnation) not in self._told for p in current.participants)
        has_too_few = survivors < min(min_size, len(current.participants))
        return has_too_few or self._reformed == (current.quorum_id.epoch, current.formation)

    def end(self) -> None:
        """The current quorum is used for no further step."""
        self._is_over = True

    def begin_round(self) -> None:
        """The step that used the current quorum is over."""
        self.current = None

    def install(self, quorum: Quorum, own_step: int = 0) -> bool:
        """Make it the current quorum; False when it, or one of its members, is known to be over."""
        if self._regroup is not None and self._regroup.is_over and _ends(self._regroup, quorum, own_step):
            return False
        for member in quorum.participants:
            end = self._ends.get(member.replica_id)
            if end and end.incarnation >= member.incarnation and end.epoch >= quorum.quorum_id.epoch:
                return False
        self.current = quorum
        self._is_over = False
        return True


def _ends(regroup: Regroup, quorum: Quorum, step: int) -> bool:
    """Whether the members of a quorum ask once they have committed so many steps."""
    order = quorum.quorum_id.epoch, quorum.formation
    is_it = order == regroup.order and step >= regroup.at_step
    return quorum.formation > 0 and (order < regroup.order or is_it)


def _ends_quorum(notice: Notice, epoch: int, quorum: Quorum) -> bool:
    """Whether it names this or a later life of a member, and is not from before the quorum."""
    return epoch >= quorum.quorum_id.epoch and any(
        p.replica_id == notice.replica_id and p.incarnation <= notice.incarnation for p in quorum.participants
    )


def _put_last(table: dict[Any, Any], key: Any, value: Any) -> None:
    """Set the newest entry of a table; let its oldest go when there is one too many."""
    table.pop(key, None)
    table[key] = value
    if len(table) > LIVES_MAX:
        del table[next(iter(table))]
