"""The standing quorum, which its members reuse for every step until it is invalidated. Does no I/O.

A step's collectives need all members of the quorum, so no step can complete once a member requests another
quorum or has definitely exited. Until one of these two events is reported, the lighthouse assumes that all
members are training, even if they send no heartbeats. The assumption also ends when the quorum's lease
expires. While the assumption holds, no other quorum forms.

The *lease* is the time for which the quorum stays valid without contact between its members and the
lighthouse. A member stops using the quorum after one lease period without such contact.

A new replica joins at a step far enough ahead that all members are notified before they reach it.
"""

from __future__ import annotations

from collections import deque

from procguard.wire.messages import CauseKind, Incarnation, QuorumClaim, Regroup, Settings

CHANGES_KEPT = 4
"""The minimum number of observed step changes that are kept to estimate the step time."""
OBSERVED_S_MIN = 0.4
"""The minimum time that the observations must span before the step time is estimated."""
NOTIFY_INTERVALS = 5
"""The number of heartbeat intervals that it takes to notify every member of a ``Regroup``.

A ``Regroup`` tells the members at which step to request a new quorum. The intervals are counted from the
heartbeat that reported the last step.
"""
OBSERVATION_DELAY_S = 0.6
"""The longest time that the lighthouse takes to observe that the members have reached a new step.

The next heartbeat reports the step, and the lighthouse checks the reported steps once per ``Beacon`` (its
periodic broadcast).
"""
LATE_S = 0.3
"""After one member reaches the step that a ``Regroup`` announced, how long the others get to reach it."""
DEFINITE_ENDS = frozenset(
    {
        CauseKind.LEFT,
        CauseKind.PROCESS_EXIT,
        CauseKind.PROCESS_REPLACED,
        CauseKind.CONNECTION_LOST,
        CauseKind.SUPERSEDED,
    }
)
"""The causes that prove that a member has stopped training.

Missing heartbeats prove nothing, because a partitioned member keeps training. If a connection closes and the
member does not reconnect, its process is assumed to have exited, although a firewall reset looks the same. A
new process with the member's replica ID also counts as proof, because it is started only after the old
process has exited.
"""


class StandingQuorum:
    """The state of one standing quorum, from when it forms until the next quorum forms.

    Attributes:
        is_over: no step can complete, because a member requested another quorum or has definitely exited.
        is_end_published: a member's failure or departure was published, so the others request a new quorum.
        is_unreachable: all members went silent together, so none of them is marked as failed yet.
        regroup: the last ``Regroup`` published for this quorum.
    """

    def __init__(self, quorum: QuorumClaim, settings: Settings, now: float) -> None:
        self.quorum_id = quorum.quorum_id
        self.formation = quorum.formation
        self.members = dict(quorum.members)
        self.is_over = False
        self.is_end_published = False
        self.is_unreachable = False
        self.regroup: Regroup | None = None
        self._invalidated_at = self._over_at = now
        self._lease_s = quorum.lease_s
        self._heartbeat_s = settings.heartbeat_interval_s
        self._notify_s = NOTIFY_INTERVALS * self._heartbeat_s
        self._renewed_at = now
        self._steps: deque[tuple[float, int]] = deque()
        """The time at which each recent step was first observed, and that step."""

    def has(self, replica_id: str, incarnation: Incarnation) -> bool:
        """Return whether this incarnation of a replica is a member."""
        return self.members.get(replica_id) == incarnation

    def ended(self, replica_id: str, incarnation: Incarnation, kind: CauseKind) -> None:
        """Record that a member has failed or left.

        This is called twice for a member that first times out and later exits.
        """
        if self.has(replica_id, incarnation):
            self.is_end_published = True
            self.is_over = self.is_over or kind in DEFINITE_ENDS

    def rejoins(self, replica_id: str, incarnation: Incarnation) -> None:
        """Record that a process has abandoned this incarnation to rejoin."""
        self.is_over = self.is_over or self.has(replica_id, incarnation)

    # --- the lease

    def renew(self, now: float) -> None:
        """Renew the lease, because a member has received all notifications published so far.

        The lease is not renewed if those notifications invalidate the quorum.
        """
        if not self.is_end_published and (self.regroup is None or self.regroup.at_step):
            self._renewed_at = now

    def may_be_training(self, now: float) -> bool:
        """Return whether the members may still be training in this quorum, even if they are silent."""
        return not self.is_over and now < self._renewed_at + self._lease_s

    # --- invalidation

    def on_member_request(self, step: int, now: float) -> Regroup | None:
        """Record that a member has requested a new quorum at ``step``. That step can no longer complete.

        Return the ``Regroup`` to publish. Return None if the member has just reached the step that an earlier
        ``Regroup`` announced, since the other members are about to send their requests too.
        """
        if not self.is_over:
            self.is_over, self._over_at = True, now
        known = self.regroup
        if known is not None and step >= known.at_step and (known.is_over or now < self._over_at + LATE_S):
            return None
        return self._invalidate(step, now, is_over=True)

    def schedule_regroup(self, step: int, now: float) -> Regroup | None:
        """Return a ``Regroup`` that announces the step at which all members request a new quorum, or None.

        This is called when a replica wants to join or a member must stop. ``step`` is the most advanced
        member's step. If the members slow down and do not reach the announced step within a lease, they are
        told to regroup at their current step.
        """
        if self.regroup is not None:
            is_late = self.regroup.at_step > 0 and now >= self._invalidated_at + self._lease_s
            return self._invalidate(0, now) if is_late else None
        self.observe_step(step, now)
        if now - self._steps[0][0] < OBSERVED_S_MIN:
            return None
        return self._invalidate(step + 1 + self._steps_until_notified(now), now)

    def _invalidate(self, at_step: int, now: float, *, is_over: bool = False) -> Regroup:
        self.regroup = Regroup(self.quorum_id, self.formation, at_step, is_over)
        self._invalidated_at = now
        return self.regroup

    def observe_step(self, step: int, now: float) -> None:
        """Record the members' step. Call this at least once per beacon."""
        if not self._steps or step > self._steps[-1][1]:
            self._steps.append((now, step))
        while len(self._steps) > CHANGES_KEPT and now - self._steps[1][0] >= OBSERVED_S_MIN:
            self._steps.popleft()

    def _steps_until_notified(self, now: float) -> int:
        """Estimate how many steps complete before all members receive what is published now."""
        (first_at, first), (last_at, last) = self._steps[0], self._steps[-1]
        if last == first:  # the step time is unknown, so assume that the step is about to end
            return int(self._notify_s / (now - first_at)) + 1
        # Two observations can be almost simultaneous, so use at least one heartbeat interval.
        step_s = max(last_at - first_at, self._heartbeat_s) / (last - first)
        since_last_s = now - last_at + OBSERVATION_DELAY_S
        # Cap the estimate, since the members may have paused after their last step, for example to evaluate.
        at_most = int(self._notify_s / step_s) + 1
        return min(int((since_last_s + self._notify_s) / step_s), at_most)
