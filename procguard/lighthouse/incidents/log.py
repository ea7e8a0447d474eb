"""A job's incidents: what each failure and departure did to the others, and what all of them cost.

The lighthouse sees no training. It sees quorums, and its members say how many steps they have committed, with
each heartbeat and each quorum request; a request says, too, whether the sender's last step came to nothing.
From these, and from its own clock:

- A step is **lost** when one that was up to date asks for a quorum again without having committed it. It
  counts once, however many replicas gave it up. When the job goes on from an earlier step, from a checkpoint
  perhaps, all steps in between are lost.
- **Seconds lost** are the time in which nothing came about that was kept: what went into the lost steps, and
  the time until the next quorum. Where no step was lost, it is the time for which the others, having asked
  for a quorum, waited for the member that ended.
- The **effective training time ratio** is the share of time that was not lost, from the first quorum on.

Steps and time are lost to an incident while it is open: until the first step without its member is committed.
Those that overlap share both, and the job counts them once. A member outside the last quorum costs nothing.
Steps that take longer because a replica heals or is missing are no loss here.

Once a job has no member, its clock stands still until its next quorum. Then that time was lost, too; unless
all had left in good order: then the job had ended, and another run begins.

Members that take several steps in one quorum are heard of with their heartbeats: then each time is known to
one heartbeat interval. Nothing outlasts the lighthouse: after a restart the count begins anew.
"""

from __future__ import annotations

from collections import deque

from procguard.lighthouse.incidents.incident import Incident
from procguard.lighthouse.incidents.step_times import StepTimes
from procguard.wire.messages import Incarnation, Notice, Participant, Quorum, QuorumClaim
from procguard.wire.snapshot_messages import CostView, IncidentView

INCIDENTS_MAX = 200
"""So many of a job are remembered; its cost is of all."""
KEPT_S = 86400.0
"""After its last failure a job is remembered for so long, though nobody is left of it."""
TEXT_MAX = 500
"""Of a cause's text: a snapshot has all incidents."""


class IncidentLog:
    """The incidents of one job since the lighthouse started.

    It is told of ends, steps, requests and quorums, in the order in which they happen. ``answer`` is the last
    quorum that a member was given: only what members of the job's last one say of their steps counts.
    """

    def __init__(self) -> None:
        self._incidents: deque[Incident] = deque()
        self._open: list[Incident] = []
        """Without the first step that was committed without them."""
        self._away: dict[str, list[Incident]] = {}
        """By replica id, those that have not healed."""
        self._failures = self._departures = self._steps_lost = 0
        self._seconds_lost = 0.0

        self._quorum: Quorum | None = None
        """The last one that was formed here."""
        self._claim: QuorumClaim | None = None
        self._members: frozenset[tuple[str, Incarnation]] = frozenset()
        """Of ``_claim``."""
        self._first_step = 0
        """Steps that had been committed when the last quorum formed."""
        self._steps = 0
        """Steps that have been committed by now."""
        self._done = self._first_done = 0
        """As ``_steps`` and ``_first_step``, but steps that are done again count again."""
        self._progress_at = 0.0
        """When the last of these was heard of, or a quorum formed."""
        self._asked_at: float | None = None
        """When the last member asked for the next quorum, having committed a step in this one."""
        self._gave_up_at: int | None = None
        """The greatest step at which a member of the last quorum asks again without having committed one."""

        self._since: float | None = None
        """When the first quorum of a run formed; None: the job has not begun, or has ended."""
        self._still_since: float | None = None
        """Since when the job has had no member."""
        self._observed_s = 0.0
        """Of earlier runs."""
        self._times = StepTimes()

    # --- what happens

    def ended(
        self,
        notice: Notice,
        last: QuorumClaim | None,
        now: float,
        *,
        silent_s: float = 0.0,
        told_count: int = 0,
        hosts: tuple[str, ...] = (),
    ) -> None:
        """The others have just been told that a member failed or left. ``last``: the job's last quorum."""
        was_in = self._was_in(notice, last)
        if notice.left:
            self._departures += 1
            if was_in:
                self._stepped(notice.replica_id, notice.step, now)
        else:
            self._failures += 1
        notice = notice._replace(cause=notice.cause._replace(text=notice.cause.text[:TEXT_MAX]))
        number = self._failures + self._departures
        incident = Incident(number, notice, hosts, now, silent_s, told_count, was_in)
        self._incidents.append(incident)
        self._open.append(incident)
        self._away.setdefault(notice.replica_id, []).append(incident)
        if len(self._incidents) > INCIDENTS_MAX:
            self._drop(self._incidents.popleft())

    def all_ended(self, in_good_order: bool, now: float) -> None:
        """The last member has failed or left. Once it has left, the job has ended."""
        if self._still_since is None:
            self._still_since = now
        if in_good_order and self._since is not None:
            self._observed_s = self._observed(now)
            self._since = self._quorum = self._asked_at = None
            self._steps = 0
            self._open.clear()
            self._away.clear()

    def stepped(self, replica_id: str, step: int, answer: Quorum | None, now: float) -> None:
        """A member's heartbeat says that it has committed so many steps."""
        if (step > self._steps or self._away) and answer is self._quorum:
            self._stepped(replica_id, step, now)

    def asked(self, asks: Participant, answer: Quorum | None, now: float) -> None:
        """A member asks for the next quorum."""
        if answer is not self._quorum:
            return
        if asks.gave_up_step:
            if asks.step >= self._first_step:  # else it heals, and had nothing to give up
                self._gave_up_at = max(asks.step, self._gave_up_at or 0)
        elif asks.step > self._first_step:
            self._stepped(asks.replica_id, asks.step, now)
            self._asked_at = now

    def formed(self, quorum: Quorum, now: float) -> None:
        """A quorum has formed, with or without a change of members."""
        step = max([participant.step for participant in quorum.participants])
        if self._since is None:
            self._since, self._times = now, StepTimes()
        self._still_since = None
        if self._open:
            self._charge(step, now)
        if step < self._steps:
            self._times.go_back(step)
        self._done += max(0, step - self._steps)
        for incident in self._open:
            if incident.quorum_at is None:
                incident.quorum_at, incident.done_before = now, self._done
        self._quorum, self._first_step, self._steps, self._first_done = quorum, step, step, self._done
        self._progress_at, self._asked_at, self._gave_up_at = now, None, None
        self._times.note(step, self._kept(now))

    def _was_in(self, notice: Notice, last: QuorumClaim | None) -> bool:
        if last is not self._claim:
            self._claim, self._members = last, frozenset(last.members if last else ())
        return (notice.replica_id, notice.incarnation) in self._members

    def _stepped(self, replica_id: str, step: int, now: float) -> None:
        """A member of the last quorum has committed so many steps."""
        if step > self._steps:
            if self._since is None and self._steps:  # in a quorum from before this start of the lighthouse
                self._since = now
            self._done += step - self._steps
            self._steps, self._progress_at = step, now
            self._times.note(step, self._kept(now))
        if self._quorum is None or step <= self._first_step:
            return
        for incident in self._away.pop(replica_id, ()):
            incident.healed_at = now
            incident.healed_steps = self._first_done + 1 - incident.done_before
        for incident in self._open:
            if incident.quorum_at is not None:
                incident.step_at, incident.next_step = now, self._first_step + 1
        self._open = [incident for incident in self._open if incident.step_at is None]

    # --- what it costs

    def _charge(self, step: int, now: float) -> None:
        """A quorum forms, from this step on: charge what was lost since the last one to all that are open."""
        charged = [incident for incident in self._open if incident.costs]
        if not charged:
            return
        steps = max(int(self._gave_up_at is not None), self._steps - step)
        if step < self._steps:
            seconds = self._kept(now) - self._times.seconds_at(step)
        elif self._gave_up_at == step:  # nobody else has committed it
            seconds = now - self._progress_at
        else:
            seconds = self._idle_s(now)
        for incident in charged:
            incident.steps_lost += steps
            incident.seconds_lost += seconds
        self._steps_lost += steps
        self._seconds_lost += seconds

    def _idle_s(self, now: float) -> float:
        """For how long the members have been without a quorum of use."""
        return self._clock(now) - (self._progress_at if self._asked_at is None else self._asked_at)

    def _clock(self, now: float) -> float:
        return now if self._still_since is None else self._still_since

    def _observed(self, now: float) -> float:
        return self._observed_s + (0.0 if self._since is None else self._clock(now) - self._since)

    def _kept(self, now: float) -> float:
        """Time that was not lost, as far as that is known by now."""
        return self._observed(now) - self._seconds_lost

    def _drop(self, incident: Incident) -> None:
        """Forget the oldest of too many."""
        if incident in self._open:
            self._open.remove(incident)
        away = self._away.get(incident.notice.replica_id, [])
        if incident in away:
            away.remove(incident)
            if not away:
                del self._away[incident.notice.replica_id]

    # --- what can be seen

    def observed_s(self, at: float) -> float:
        """``CostView.observed_s`` as it was at an earlier time of the current run."""
        return self._observed_s + (0.0 if self._since is None else min(at, self._clock(at)) - self._since)

    def may_be_asked_for(self, now: float) -> bool:
        """Whether the job has trained, and a member failed not long ago."""
        failed_at = [incident.told_at for incident in self._incidents if not incident.notice.left]
        return self._observed_s > 0 and bool(failed_at) and now - failed_at[-1] < KEPT_S

    def views(self, now: float) -> tuple[IncidentView, ...]:
        """Newest first."""
        return tuple(
            [incident.view(now, self._pending_s(incident, now)) for incident in reversed(self._incidents)]
        )

    def _pending_s(self, incident: Incident, now: float) -> float:
        """What an incident costs already, though no quorum has formed since."""
        waits = incident.costs and incident.quorum_at is None and incident in self._open
        return self._idle_s(now) if waits else 0.0

    def cost(self, now: float) -> CostView:
        pending_s = max([self._pending_s(incident, now) for incident in self._open], default=0.0)
        seconds_lost = self._seconds_lost + pending_s
        observed_s = self._observed(now)
        ratio = min(1.0, max(0.0, 1 - seconds_lost / observed_s)) if observed_s > 0 else None
        return CostView(
            self._failures,
            self._departures,
            self._steps_lost,
            seconds_lost,
            observed_s,
            ratio,
            self._seconds_lost,
        )
