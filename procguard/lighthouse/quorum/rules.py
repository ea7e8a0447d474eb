"""The rules that decide which replicas form the next quorum. This module does no I/O and reads no clock.

Members are compared by ``(replica_id, incarnation)``, so a process that failed and rejoined is a different
member. A suspect member, which has lost its connection and is in its grace period, cannot be in the new
quorum. It still counts as alive when the majority is computed. It stays suspect for at most
``disconnect_grace``.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from msgspec import Struct

from procguard.wire.messages import Incarnation, Name, Participant, QuorumClaim, QuorumWaiting, Reason

MISSING_NAMED_MAX = 8


class MemberStatus(Struct, frozen=True):
    """The inputs to the quorum decision from one live member."""

    replica_id: str
    incarnation: Incarnation
    suspect: bool
    request: Participant | None
    counted: bool
    """Whether the member has ever requested a quorum, and has not been idle for too long since then.

    A quorum needs more than half of the members that have ``counted`` set.
    """


class Conditions(Struct, frozen=True):
    """The job-wide inputs to the quorum decision."""

    min_replicas: int
    settling: bool
    """The lighthouse has just restarted, and members of an earlier quorum might not have reconnected yet."""
    claimed: bool
    """The lighthouse has restarted, and knows the previous quorum only from what members reported."""
    join_timeout_expired: bool
    """At least ``join_timeout`` has passed since there were enough requests to form a quorum."""
    quorum_stands: bool = False
    """The previous quorum's members may still be training in it, and none has requested a new one."""


class Formed(Struct, frozen=True):
    """The decision that a quorum forms."""

    participants: tuple[Participant, ...]
    excluded: tuple[str, ...]
    """Live members of the previous quorum that are left out because they sent no request."""


class Waiting(NamedTuple):
    """No quorum forms yet: ``have`` of ``need`` members are ready."""

    reason: Reason
    have: int
    need: int
    missing: tuple[Name, ...] = ()

    @property
    def only_for_stragglers(self) -> bool:
        """Whether there are enough requests for a quorum, but some live members have not sent one.

        The quorum forms without those members after ``join_timeout``.
        """
        return self.reason in (Reason.PREVIOUS_MEMBERS_MISSING, Reason.MEMBERS_MISSING)

    def message(self) -> QuorumWaiting:
        return QuorumWaiting(*self)


def decide(
    live: Sequence[MemberStatus], previous: QuorumClaim | None, conditions: Conditions
) -> Formed | Waiting:
    """Decide which quorum forms now, or what it waits for.

    Args:
        live: all alive or suspect members, sorted by ``replica_id``.
        previous: the last quorum of this job.
    """
    was_in = frozenset(previous.members) if previous else frozenset()
    incumbents = [m for m in live if (m.replica_id, m.incarnation) in was_in]
    candidates = [m for m in live if m.request and not m.suspect]
    if conditions.quorum_stands and previous and candidates:
        names = tuple([name for name, _ in previous.members])
        return _missing(Reason.QUORUM_STANDS, len(names), names)
    if any(m.request.shrink_only for m in incumbents if m.request and not m.suspect):
        live = incumbents  # other members can neither join nor count toward the majority
        candidates = [m for m in candidates if (m.replica_id, m.incarnation) in was_in]

    too_few = _too_few(live, candidates, conditions.min_replicas)
    if too_few:
        return too_few
    absent = _not_among(incumbents, candidates)
    if incumbents and not absent:
        return _formed(candidates, ())
    if not incumbents and conditions.settling:
        return Waiting(Reason.SETTLING, 0, 1)
    if conditions.join_timeout_expired:
        return _formed(candidates, absent)
    if absent:
        return _missing(Reason.PREVIOUS_MEMBERS_MISSING, len(incumbents), absent)
    if conditions.claimed:  # no member of the previous quorum has reconnected to the restarted lighthouse
        return Waiting(Reason.PREVIOUS_MEMBERS_MISSING, 0, 1)
    missing = _not_among(live, candidates)
    if missing:
        return _missing(Reason.MEMBERS_MISSING, len(live), missing)
    return _formed(candidates, ())


def formed_by_all(requests: Sequence[Participant | None], conditions: Conditions) -> Formed | None:
    """Return the quorum if every live member has requested it and no special case applies, or else None.

    This is a fast path for ``decide``, which gives the same result but visits each member several times.

    Args:
        requests: one per live member, sorted by ``replica_id``. An entry is None if that member has no
            request or is suspect.
    """
    if conditions.settling or conditions.claimed or conditions.quorum_stands:
        return None
    requesting = [
        participant for participant in requests if participant is not None and not participant.shrink_only
    ]
    if len(requesting) < max(1, conditions.min_replicas, len(requests)):
        return None
    return Formed(tuple(requesting), ())


def _too_few(
    live: Sequence[MemberStatus], candidates: Sequence[MemberStatus], min_replicas: int
) -> Waiting | None:
    """Return what to wait for, unless there are ``min_replicas`` candidates and they form a majority."""
    have = len(candidates)
    if not have:
        return Waiting(Reason.NOBODY_ASKED, 0, min_replicas)
    if have < min_replicas:
        return Waiting(Reason.TOO_FEW_REPLICAS, have, min_replicas, _some_not_among(live, candidates))
    counted = sum(m.counted for m in live)
    candidates_counted = sum(m.counted for m in candidates)
    if 2 * candidates_counted <= counted:
        missing = _some_not_among(live, candidates)
        return Waiting(Reason.NO_MAJORITY, candidates_counted, counted // 2 + 1, missing)
    return None


def _missing(reason: Reason, need: int, missing: tuple[str, ...]) -> Waiting:
    return Waiting(reason, need - len(missing), need, missing[:MISSING_NAMED_MAX])


def _not_among(members: Sequence[MemberStatus], candidates: Sequence[MemberStatus]) -> tuple[str, ...]:
    requesting = {m.replica_id for m in candidates}
    return tuple([m.replica_id for m in members if m.replica_id not in requesting])


def _some_not_among(members: Sequence[MemberStatus], candidates: Sequence[MemberStatus]) -> tuple[str, ...]:
    return _not_among(members, candidates)[:MISSING_NAMED_MAX]


def _formed(candidates: Sequence[MemberStatus], excluded: tuple[str, ...]) -> Formed:
    return Formed(tuple([m.request for m in candidates if m.request]), excluded)
