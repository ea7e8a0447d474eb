"""The standing quorum: its members take step after step in it without asking, until it is called off. Pure.

A step's collectives need all members of its quorum. So a quorum goes on with all of them or not at all, and
no further step can be completed in it once one of them asks for another quorum, or has certainly ended. As
long as neither is known here, all of them may be training, even if nothing is heard of them. No other quorum
is formed then, until the lease is over within which each member must hear the lighthouse.

A newcomer is let in at a step that lies so far ahead that all members hear of it before they are there.
"""

from __future__ import annotations

from collections import deque

from procguard.wire.messages import CauseKind, Incarnation, QuorumClaim, Regroup, Settings

CHANGES_KEPT = 4
"""Of the step that the members are at, at least: from these the length of a step is known."""
WATCHED_S_MIN = 0.4
"""And they reach back so far, however often somebody looks: before, the length is not taken for known."""
INTERVALS_TO_HEAR = 5
"""Heartbeat intervals within which each member hears of a step at which all ask, counted from the heartbeat
that told the last step."""
SEEN_LATE_S = 0.6
"""A new step may be seen so late here: with the next heartbeat, at the beacon after it."""
LATE_S = 0.3
"""After the first member has asked at the step that was named, the others are waited for so long."""
ENDED_FOR_CERTAIN = frozenset(
    {
        CauseKind.LEFT,
        CauseKind.PROCESS_EXIT,
        CauseKind.PROCESS_REPLACED,
        CauseKind.CONNECTION_LOST,
        CauseKind.SUPERSEDED,
    }
)
"""Silence is none of them: a member that is cut off trains on. A connection that was closed and not replaced
takes a network that works and a process that has ended, though a firewall that resets it looks the same. Who
starts another process under a member's name knows that the first one is gone."""


class StandingQuorum:
    """One formation of a quorum that stands.

    Attributes:
        is_over: a member has asked for another quorum, or has ended for certain: no step can be completed.
        is_told: a notice names a member of it: whoever hears that asks by itself.
        is_held: all its members fell silent together, and none is blamed for that.
        regroup: the last one that was published of it.
    """

    def __init__(self, quorum: QuorumClaim, settings: Settings, now: float) -> None:
        self.quorum_id = quorum.quorum_id
        self.formation = quorum.formation
        self.members = dict(quorum.members)
        self.is_over = False
        self.is_told = False
        self.is_held = False
        self.regroup: Regroup | None = None
        self._called_off_at = self._over_at = now
        self._lease_s = quorum.lease_s
        self._heartbeat_s = settings.heartbeat_interval_s
        self._to_hear_s = INTERVALS_TO_HEAR * self._heartbeat_s
        self._renewed_at = now
        self._steps: deque[tuple[float, int]] = deque()
        """When its members were seen at a new step first."""

    def has(self, replica_id: str, incarnation: Incarnation) -> bool:
        """Whether this very life of a replica is a member."""
        return self.members.get(replica_id) == incarnation

    def ended(self, replica_id: str, incarnation: Incarnation, kind: CauseKind) -> None:
        """Note the end of a member, if it is one; the process of one that had failed may end later."""
        if self.has(replica_id, incarnation):
            self.is_told = True
            self.is_over = self.is_over or kind in ENDED_FOR_CERTAIN

    def rejoins(self, replica_id: str, incarnation: Incarnation) -> None:
        """Note that a process gives up that life by itself, and joins anew."""
        self.is_over = self.is_over or self.has(replica_id, incarnation)

    # --- the lease

    def renew(self, now: float) -> None:
        """A member is told all that was published until now. Unless that calls the quorum off, it may begin
        steps in it for another lease."""
        if not self.is_told and (self.regroup is None or self.regroup.at_step):
            self._renewed_at = now

    def may_go_on(self, now: float) -> bool:
        """Whether its members may be training in it, though none of them says so."""
        return not self.is_over and now < self._renewed_at + self._lease_s

    # --- its end

    def member_asks(self, step: int, now: float) -> Regroup | None:
        """A member asks at that step, so nobody can complete it. Returns what to publish.

        Nothing where they come to the step that was named: the others are about to ask, too.
        """
        if not self.is_over:
            self.is_over, self._over_at = True, now
        known = self.regroup
        if known is not None and step >= known.at_step and (known.is_over or now < self._over_at + LATE_S):
            return None
        return self._call_off(step, now, is_over=True)

    def change_wanted(self, step: int, now: float) -> Regroup | None:
        """Somebody wants to join them, or one of them is to end; the first of them is at ``step``. Returns
        what to publish: the step at which all ask.

        Members that do not come there within a lease, because they have slowed down, ask at whatever step
        they are.
        """
        if self.regroup is not None:
            is_late = self.regroup.at_step > 0 and now >= self._called_off_at + self._lease_s
            return self._call_off(0, now) if is_late else None
        self.see(step, now)
        if now - self._steps[0][0] < WATCHED_S_MIN:
            return None
        return self._call_off(step + 1 + self._steps_until_heard(now), now)

    def _call_off(self, at_step: int, now: float, *, is_over: bool = False) -> Regroup:
        self.regroup = Regroup(self.quorum_id, self.formation, at_step, is_over)
        self._called_off_at = now
        return self.regroup

    def see(self, step: int, now: float) -> None:
        """Note how far its members are. To be called with each beacon at least."""
        if not self._steps or step > self._steps[-1][1]:
            self._steps.append((now, step))
        while len(self._steps) > CHANGES_KEPT and now - self._steps[1][0] >= WATCHED_S_MIN:
            self._steps.popleft()

    def _steps_until_heard(self, now: float) -> int:
        """How many steps the members complete before all have heard what is published now."""
        (first_at, first), (last_at, last) = self._steps[0], self._steps[-1]
        if last == first:  # the length of a step is unknown, so this one may end at any moment
            return int(self._to_hear_s / (now - first_at)) + 1
        # One heartbeat may tell of many steps a moment after the one before was looked at.
        step_s = max(last_at - first_at, self._heartbeat_s) / (last - first)
        since_last_s = now - last_at + SEEN_LATE_S
        at_most = int(self._to_hear_s / step_s) + 1  # they may have paused, for an evaluation say
        return min(int((since_last_s + self._to_hear_s) / step_s), at_most)
