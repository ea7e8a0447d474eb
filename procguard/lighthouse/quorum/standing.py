"""Tracks a *standing quorum*: a quorum that its members reuse at every step instead of requesting a new one.

Members stop using the quorum if they lose contact with the lighthouse (the quorum server) for longer than a
timeout, the *lease*. Until the lease expires, even silent members may still be training, so normally no other
quorum may form.

However, every step needs all members. Once any member has exited or requested a new quorum, the standing
quorum cannot complete another step, so the next quorum may form without waiting for the lease.

To change the membership, the lighthouse broadcasts a ``Regroup`` message, which tells the members at which
step to request a new quorum. That step is far enough ahead for every member to be notified in time.

An ``at_step`` of 0 means immediately. A ``Regroup`` with ``is_over`` also makes the members abandon a step
that they have begun. ``QuorumRequests.invalidate_standing`` drives this class, and ``client.step.fence`` is
the members' side.
"""

from __future__ import annotations

from collections import deque
from math import inf
from typing import NamedTuple

from procguard.wire.messages import CauseKind, Incarnation, QuorumClaim, Regroup, Settings, capped

STEP_SAMPLES_MIN = 4
"""The minimum number of samples to keep for estimating the step time."""
OBSERVATION_WINDOW_S = 0.4
"""How long to observe the members' progress before estimating the step time."""
NOTIFY_INTERVALS = 5
"""How many heartbeat intervals to allow for a ``Regroup`` to reach every member.

The intervals are counted from the heartbeat that reported the last step.
"""
OBSERVATION_DELAY_S = 0.6
"""The maximum delay between the members reaching a step and the lighthouse noticing it.

The step is reported in the next heartbeat, and then sampled at the lighthouse's next periodic broadcast.
"""
REGROUP_GRACE_S = 0.3
"""Once one member reaches the step given in a ``Regroup``, how long the others have to catch up."""
CONFIRMED_EXIT_CAUSES = frozenset(
    {
        CauseKind.LEFT,
        CauseKind.PROCESS_EXIT,
        CauseKind.PROCESS_REPLACED,
        CauseKind.CONNECTION_LOST,
        CauseKind.SUPERSEDED,
    }
)
"""The departure causes after which a member is assumed to have stopped training.

A heartbeat timeout is not included, because a partitioned member can keep training. ``CONNECTION_LOST`` is
included, because a connection that stays closed almost always means that the process has exited. (A firewall
that resets connections can break this assumption.) ``SUPERSEDED`` is included, because a replica's
replacement starts only after the old process has exited.
"""


class _StepSample(NamedTuple):
    first_seen_at: float
    step: int


class StandingQuorum:
    """The state of one standing quorum, from when it forms until the next quorum forms.

    Attributes:
        is_over: no further step can complete, because a member has exited or requested a new quorum.
        is_departure_published: the members have been notified that one of them failed or left.
        is_unreachable: all members went silent at the same time. The lighthouse itself may be cut off, so no
            member is marked as failed yet. ``lighthouse.heartbeats`` sets and clears this.
        late_heartbeat_at: when a member's heartbeat last arrived after a long silence.
        outage_began_at: the start of the last silence of all members that such a heartbeat has ended.
        regroup: the last ``Regroup`` broadcast for this quorum.
    """

    def __init__(self, quorum: QuorumClaim, settings: Settings, now: float) -> None:
        self.quorum_id = quorum.quorum_id
        self.formation = quorum.formation
        self.members = dict(quorum.members)
        self.is_over = False
        self.is_departure_published = False
        self.is_unreachable = False
        self.late_heartbeat_at = -inf
        self.outage_began_at = -inf
        self.regroup: Regroup | None = None
        self._invalidated_at = now
        self._over_at = now
        self._lease_s = quorum.lease_s
        self._heartbeat_s = settings.heartbeat_interval_s
        self._notify_s = NOTIFY_INTERVALS * self._heartbeat_s
        self._renewed_at = now
        self._steps: deque[_StepSample] = deque()

    def has_member(self, replica_id: str, incarnation: Incarnation) -> bool:
        return self.members.get(replica_id) == incarnation

    def on_member_departed(self, replica_id: str, incarnation: Incarnation, kind: CauseKind) -> None:
        """Record that a member has failed or left. Called twice if a member times out and later exits."""
        if self.has_member(replica_id, incarnation):
            self.is_departure_published = True
            self.is_over = self.is_over or kind in CONFIRMED_EXIT_CAUSES

    def on_member_rejoin(self, replica_id: str, incarnation: Incarnation) -> None:
        """Record that a running member has abandoned ``incarnation`` to rejoin, which ends this quorum."""
        self.is_over = self.is_over or self.has_member(replica_id, incarnation)

    # --- the lease

    def renew(self, now: float) -> None:
        """Renew the lease, unless the members have been told to abandon this quorum immediately.

        Call this when the lighthouse confirms that a member has missed no notifications. The confirmation
        allows the member to keep using the quorum.
        """
        if not self.is_departure_published and (self.regroup is None or self.regroup.at_step):
            self._renewed_at = now

    def may_be_training(self, now: float) -> bool:
        return not self.is_over and now < self._renewed_at + self._lease_s

    # --- invalidation

    def on_member_request(self, step: int, now: float) -> Regroup | None:
        """Record that a member has stopped using this quorum and has requested a new one for ``step``.

        Returns the ``Regroup`` message to broadcast, or None if an earlier message is sufficient.
        """
        if not self.is_over:
            self.is_over = True
            self._over_at = now
        # A request at the announced step is expected. The other members get ``REGROUP_GRACE_S`` to follow,
        # before a second message releases any that have begun the next step.
        known = self.regroup
        if (
            known is not None
            and step >= known.at_step
            and (known.is_over or now < self._over_at + REGROUP_GRACE_S)
        ):
            return None
        return self._invalidate(step, now, is_over=True)

    def schedule_regroup(self, step: int, now: float) -> Regroup | None:
        """Plan a membership change, and return the ``Regroup`` to broadcast now, if any.

        Call this while a replica is waiting to join or a member has to stop. If the members do not reach the
        planned step within one lease period, a second ``Regroup`` tells them to regroup immediately.

        Args:
            step: the highest step that any member has reported.
        """
        if self.regroup is not None:
            is_late = self.regroup.at_step > 0 and now >= self._invalidated_at + self._lease_s
            return self._invalidate(0, now) if is_late else None
        self.observe_step(step, now)
        if now - self._steps[0].first_seen_at < OBSERVATION_WINDOW_S:
            return None
        return self._invalidate(capped(step + 1 + self._steps_until_notified(now)), now)

    def _invalidate(self, at_step: int, now: float, *, is_over: bool = False) -> Regroup:
        self.regroup = Regroup(self.quorum_id, self.formation, at_step, is_over)
        self._invalidated_at = now
        return self.regroup

    def observe_step(self, step: int, now: float) -> None:
        """Sample the members' current step. Call this at every periodic broadcast of the lighthouse."""
        if not self._steps or step > self._steps[-1].step:
            self._steps.append(_StepSample(now, step))
        while (
            len(self._steps) > STEP_SAMPLES_MIN and now - self._steps[1].first_seen_at >= OBSERVATION_WINDOW_S
        ):
            self._steps.popleft()

    def _steps_until_notified(self, now: float) -> int:
        """Estimate how many steps will complete before a message sent now has reached every member."""
        first_at, first = self._steps[0]
        last_at, last = self._steps[-1]
        if last == first:  # the step time is unknown, so assume that this step is almost done
            return int(self._notify_s / (now - first_at)) + 1
        # Measure over at least one heartbeat interval, because two samples can be almost simultaneous.
        step_s = max(last_at - first_at, self._heartbeat_s) / (last - first)
        since_last_s = now - last_at + OBSERVATION_DELAY_S
        # Cap the estimate, because the members may have paused training since the last sample.
        at_most = int(self._notify_s / step_s) + 1
        return min(int((since_last_s + self._notify_s) / step_s), at_most)
