"""Pure functions that choose the members of the next quorum, used by the lighthouse (the quorum server).

Members are identified by ``(replica_id, incarnation)``, so a restarted replica is a new member.

A member that has lost its connection is *suspect* for up to ``disconnect_grace``. It cannot join the new
quorum, but it still counts as alive when the required majority is computed.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from msgspec import Struct

from procguard.wire.messages import Incarnation, Name, Participant, QuorumClaim, QuorumWaiting, Reason

MISSING_NAMED_MAX = 8


class MemberStatus(Struct, frozen=True):
    """One live member's inputs to the quorum decision."""

    replica_id: str
    incarnation: Incarnation
    suspect: bool
    request: Participant | None
    counts_toward_majority: bool
    """False if the member has never requested a quorum, or has been idle for too long."""
    is_hung: bool = False
    """Whether its peers have already waited for it for the join timeout, beginning in a collective."""


class Conditions(Struct, frozen=True):
    """The job-wide inputs to the quorum decision."""

    min_replicas: int
    settling: bool
    """The lighthouse has just restarted, and members may still be reconnecting."""
    is_quorum_restored: bool
    """The previous quorum formed before a lighthouse restart, and was restored from members' reports."""
    join_timeout_expired: bool
    """At least ``join_timeout`` has passed since there were enough requests to form a quorum."""
    is_quorum_in_use: bool = False
    """The members of the previous quorum may still be reusing it for further training steps."""


class Formed(Struct, frozen=True):
    """The result of ``decide`` when a quorum can form."""

    participants: tuple[Participant, ...]
    excluded: tuple[str, ...]
    """Live members of the previous quorum that are left out because they sent no request."""


class Waiting(NamedTuple):
    """The result of ``decide`` when no quorum can form yet: ``have`` members are ready, out of ``need``."""

    reason: Reason
    have: int
    need: int
    missing: tuple[Name, ...] = ()

    @property
    def only_for_stragglers(self) -> bool:
        """Whether a quorum could form now, but is waiting up to ``join_timeout`` for slower members."""
        return self.reason in (Reason.PREVIOUS_MEMBERS_MISSING, Reason.MEMBERS_MISSING)

    def message(self) -> QuorumWaiting:
        return QuorumWaiting(*self)


def decide(
    live: Sequence[MemberStatus], previous: QuorumClaim | None, conditions: Conditions
) -> Formed | Waiting:
    """Return the next quorum, or the reason why it cannot form yet.

    Args:
        live: all alive or suspect members, sorted by ``replica_id``.
    """
    was_in = frozenset(previous.members) if previous else frozenset()
    incumbents = [m for m in live if (m.replica_id, m.incarnation) in was_in]
    candidates = [m for m in live if m.request and not m.suspect]
    # A second quorum would split the job while the members of the first may still be training.
    if conditions.is_quorum_in_use and previous and candidates:
        names = tuple([name for name, _ in previous.members])
        return _waiting_for(Reason.QUORUM_STANDS, len(names), names)
    if any(m.request.shrink_only for m in incumbents if m.request and not m.suspect):
        live = incumbents  # the quorum is closed to new members, so exclude them from the majority
        candidates = [m for m in candidates if (m.replica_id, m.incarnation) in was_in]

    too_few = _check_quorum_size(live, candidates, conditions.min_replicas)
    if too_few:
        return too_few
    absent = _missing_ids(incumbents, candidates)
    # All survivors of the last quorum are ready, so training does not wait for replicas that are still
    # joining.
    if incumbents and not absent:
        return _formed(candidates, ())
    # The replicas with the training state may not have reconnected yet.
    if not incumbents and conditions.settling:
        return Waiting(Reason.SETTLING, 0, 1)
    are_absent_hung = absent and set(absent) <= {m.replica_id for m in incumbents if m.is_hung}
    if conditions.join_timeout_expired or are_absent_hung:
        return _formed(candidates, absent)
    if absent:
        return _waiting_for(Reason.PREVIOUS_MEMBERS_MISSING, len(incumbents), absent)
    if conditions.is_quorum_restored:  # the members of the restored quorum may still reconnect
        return Waiting(Reason.PREVIOUS_MEMBERS_MISSING, 0, 1)
    missing = _missing_ids(live, candidates)
    if missing:
        return _waiting_for(Reason.MEMBERS_MISSING, len(live), missing)
    return _formed(candidates, ())


def decide_fast_path(requests: Sequence[Participant | None], conditions: Conditions) -> Formed | None:
    """A fast path for ``decide``, for the common case where every live member has requested a quorum.

    Returns None if the caller must fall back to ``decide``.

    Args:
        requests: one entry per live member, sorted by ``replica_id``. None stands for a member that is
            suspect or has sent no request.
    """
    if conditions.settling or conditions.is_quorum_restored or conditions.is_quorum_in_use:
        return None
    requesting = [
        participant for participant in requests if participant is not None and not participant.shrink_only
    ]
    if len(requesting) < max(1, conditions.min_replicas, len(requests)):
        return None
    return Formed(tuple(requesting), ())


def _check_quorum_size(
    live: Sequence[MemberStatus], candidates: Sequence[MemberStatus], min_replicas: int
) -> Waiting | None:
    """Return ``Waiting`` if the candidates are fewer than ``min_replicas`` or are not a majority."""
    have = len(candidates)
    if not have:
        return Waiting(Reason.NOBODY_ASKED, 0, min_replicas)
    if have < min_replicas:
        return Waiting(Reason.TOO_FEW_REPLICAS, have, min_replicas, _missing_ids_truncated(live, candidates))
    counted = sum(m.counts_toward_majority for m in live)
    candidates_counted = sum(m.counts_toward_majority for m in candidates)
    # Only one set of replicas can be a majority, which keeps two halves of a job from training separately.
    if 2 * candidates_counted <= counted:
        missing = _missing_ids_truncated(live, candidates)
        return Waiting(Reason.NO_MAJORITY, candidates_counted, counted // 2 + 1, missing)
    return None


def _waiting_for(reason: Reason, need: int, missing: tuple[str, ...]) -> Waiting:
    return Waiting(reason, need - len(missing), need, missing[:MISSING_NAMED_MAX])


def _missing_ids(members: Sequence[MemberStatus], candidates: Sequence[MemberStatus]) -> tuple[str, ...]:
    requesting = {m.replica_id for m in candidates}
    return tuple([m.replica_id for m in members if m.replica_id not in requesting])


def _missing_ids_truncated(
    members: Sequence[MemberStatus], candidates: Sequence[MemberStatus]
) -> tuple[str, ...]:
    return _missing_ids(members, candidates)[:MISSING_NAMED_MAX]


def _formed(candidates: Sequence[MemberStatus], excluded: tuple[str, ...]) -> Formed:
    return Formed(tuple([m.request for m in candidates if m.request]), excluded)
