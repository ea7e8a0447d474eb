"""``Incident``: the failure or departure of one member, and its effect on the others."""

from __future__ import annotations

from dataclasses import dataclass

from procguard.wire.messages import Notice
from procguard.wire.snapshot_messages import IncidentView


@dataclass(eq=False)
class Incident:
    """Filled in by ``IncidentLog`` as recovery proceeds. Times are monotonic seconds."""

    number: int
    notice: Notice
    hosts: tuple[str, ...]
    notified_at: float
    silent_s: float
    told_count: int
    costs: bool
    """The member was in the last quorum."""
    quorum_at: float | None = None
    done_before: int = 0
    """The number of steps that the job had executed when the next quorum formed."""
    step_at: float | None = None
    next_step: int | None = None
    steps_lost: int = 0
    seconds_lost: float = 0.0
    healed_at: float | None = None
    healed_steps: int | None = None

    def view(self, now: float, pending_s: float) -> IncidentView:
        """Return the view for a snapshot. ``pending_s`` is the time lost so far without a new quorum."""
        return IncidentView(
            self.number,
            self.notice.replica_id,
            self.notice.incarnation,
            self.notice.left,
            self.notice.cause,
            self.notice.step,
            self.hosts,
            now - self.notified_at,
            self.silent_s,
            self.told_count,
            self._after(self.quorum_at),
            self._after(self.step_at),
            self.next_step,
            self.steps_lost,
            self.seconds_lost + pending_s,
            self._after(self.healed_at),
            self.healed_steps,
        )

    def _after(self, at: float | None) -> float | None:
        return None if at is None else at - self.notified_at
