"""A job's incidents: the effect of each failure and departure on the other replicas, and the total cost.

The lighthouse cannot observe training directly. It sees quorums, and the number of committed steps in each
heartbeat and quorum request. A request also reports whether the sender discarded its last step. From these
and its own clock, the lighthouse derives:

- **Lost steps.** A step is lost when an up-to-date replica requests another quorum without having committed
  it. It counts once, regardless of how many replicas discarded it. When the job resumes from an earlier step,
  such as a checkpoint, all steps in between are lost.
- **Seconds lost.** This is the time spent on lost steps plus the time until the next quorum. If no step was
  lost, it is the time that the other replicas' quorum requests waited for the member that failed or left.
- The **effective training time ratio**, which is the fraction of time since the first quorum that was not
  lost.

An incident is *open* until the job commits a step without the member that failed or left. Lost steps and
seconds are charged to every open incident, but count only once in the job's total. No loss is charged for a
member that was not in the last quorum. Steps that are slower because a replica is healing or missing do not
count as a loss.

The *observed time* is the denominator of that ratio. It does not advance while the job has no members. When
the next quorum forms, the time without members is added as lost time. If the last member left gracefully,
however, the job had ended, so nothing is added and a new run begins.

While a quorum is reused across steps, only heartbeats report steps, so times are accurate to one heartbeat
interval. Nothing is persisted, so the counts start over when the lighthouse restarts.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass

from procguard.lighthouse.incidents.step_times import StepTimes
from procguard.wire.messages import Incarnation, Notice, Participant, Quorum, QuorumClaim
from procguard.wire.snapshot_messages import CostView, IncidentView

INCIDENTS_MAX = 200
"""The number of incidents kept per job. The total cost also includes dropped incidents."""
KEPT_S = 86400.0
"""How long a job without members is kept after its last failure."""
TEXT_MAX = 500
"""The maximum length of a cause's text, because the lighthouse's status snapshot contains all incidents."""


@dataclass(eq=False)
class Incident:
    """One member's failure or departure, updated as recovery proceeds. Times are monotonic seconds."""

    number: int
    notice: Notice
    hosts: tuple[str, ...]
    notified_at: float
    silent_s: float
    """The time from the member's last heartbeat to the notification."""
    told_count: int
    """The number of ranks that were notified."""
    costs: bool
    """Whether losses are charged to this incident, which requires that the member was in the last quorum."""
    quorum_at: float | None = None
    done_before: int = 0
    """The number of steps that the job had executed when the next quorum formed."""
    step_at: float | None = None
    """When the job first committed a step in a quorum that formed after the incident."""
    next_step: int | None = None
    steps_lost: int = 0
    seconds_lost: float = 0.0
    healed_at: float | None = None
    healed_steps: int | None = None
    """The number of steps that the job executed after the incident until the replica committed one again."""

    def view(self, now: float, pending_s: float) -> IncidentView:
        """Return the incident's status. ``pending_s`` is the time lost so far waiting for a new quorum."""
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


class IncidentLog:
    """The incidents of one job since the lighthouse started.

    It must receive failures, departures, steps, requests and quorums in order. The ``answer`` argument of
    ``stepped`` and ``requested`` is the last quorum that the reporting member received. Both methods ignore
    the report unless that quorum is the job's last one.
    """

    def __init__(self) -> None:
        self._incidents: deque[Incident] = deque()
        self._open: list[Incident] = []
        """Incidents after which no step has been committed yet."""
        self._unhealed: dict[str, list[Incident]] = {}
        """Incidents whose replica has not healed yet, by replica ID."""
        self._failures = self._departures = self._steps_lost = 0
        self._seconds_lost = 0.0

        self._quorum: Quorum | None = None
        """The last quorum that this lighthouse formed."""
        self._claim: QuorumClaim | None = None
        """The quorum whose members are cached in ``_members``."""
        self._members: frozenset[tuple[str, Incarnation]] = frozenset()
        self._first_step = 0
        """Steps that had been committed when the last quorum formed."""
        self._steps = 0
        """Steps that have been committed by now."""
        self._done = self._first_done = 0
        """``_done`` is the number of steps executed so far, including steps repeated after a rollback.

        ``_first_done`` is what that number was when the last quorum formed.
        """
        self._progress_at = 0.0
        """When the last step was reported or the last quorum formed."""
        self._asked_at: float | None = None
        """When a member last requested the next quorum after committing a step in the current one."""
        self._discarded_step: int | None = None
        """The highest step that a member of the last quorum discarded before requesting a new quorum."""

        self._since: float | None = None
        """When the run's first quorum formed, or None if the job has not started or has ended."""
        self._empty_since: float | None = None
        """When the job lost its last member."""
        self._observed_s = 0.0
        """The observed time of earlier runs."""
        self._times = StepTimes()

    # --- events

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
        """Open an incident for a just published failure or departure. ``last`` is the job's last quorum."""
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
        self._unhealed.setdefault(notice.replica_id, []).append(incident)
        if len(self._incidents) > INCIDENTS_MAX:
            self._drop(self._incidents.popleft())

    def all_ended(self, gracefully: bool, now: float) -> None:
        """Record that no member is left. If the last one left gracefully, the job has ended."""
        if self._empty_since is None:
            self._empty_since = now
        if gracefully and self._since is not None:
            self._observed_s = self._observed(now)
            self._since = self._quorum = self._asked_at = None
            self._steps = 0
            self._open.clear()
            self._unhealed.clear()

    def stepped(self, replica_id: str, step: int, answer: Quorum | None, now: float) -> None:
        """Record the number of committed steps in a member's heartbeat."""
        if (step > self._steps or self._unhealed) and answer is self._quorum:
            self._stepped(replica_id, step, now)

    def requested(self, participant: Participant, answer: Quorum | None, now: float) -> None:
        """Record a member's quorum request."""
        if answer is not self._quorum:
            return
        if participant.gave_up_step:
            if participant.step >= self._first_step:  # otherwise it was healing and had no step to lose
                self._discarded_step = max(participant.step, self._discarded_step or 0)
        elif participant.step > self._first_step:
            self._stepped(participant.replica_id, participant.step, now)
            self._asked_at = now

    def formed(self, quorum: Quorum, now: float) -> None:
        """Record a quorum, whether or not its members have changed."""
        step = max([participant.step for participant in quorum.participants])
        if self._since is None:
            self._since, self._times = now, StepTimes()
        self._empty_since = None
        if self._open:
            self._charge(step, now)
        if step < self._steps:
            self._times.roll_back(step)
        self._done += max(0, step - self._steps)
        for incident in self._open:
            if incident.quorum_at is None:
                incident.quorum_at, incident.done_before = now, self._done
        self._quorum, self._first_step, self._steps, self._first_done = quorum, step, step, self._done
        self._progress_at, self._asked_at, self._discarded_step = now, None, None
        self._times.note(step, self._productive_s(now))

    def _was_in(self, notice: Notice, last: QuorumClaim | None) -> bool:
        if last is not self._claim:
            self._claim, self._members = last, frozenset(last.members if last else ())
        return (notice.replica_id, notice.incarnation) in self._members

    def _stepped(self, replica_id: str, step: int, now: float) -> None:
        """Record the number of steps that a member of the last quorum has committed."""
        if step > self._steps:
            # The first steps after a lighthouse restart come from a quorum that formed before it.
            if self._since is None and self._steps:
                self._since = now
            self._done += step - self._steps
            self._steps, self._progress_at = step, now
            self._times.note(step, self._productive_s(now))
        if self._quorum is None or step <= self._first_step:
            return
        for incident in self._unhealed.pop(replica_id, ()):
            incident.healed_at = now
            incident.healed_steps = self._first_done + 1 - incident.done_before
        for incident in self._open:
            if incident.quorum_at is not None:
                incident.step_at, incident.next_step = now, self._first_step + 1
        self._open = [incident for incident in self._open if incident.step_at is None]

    # --- cost accounting

    def _charge(self, step: int, now: float) -> None:
        """Charge the losses since the last quorum to the open incidents.

        The new quorum starts at ``step``.
        """
        charged = [incident for incident in self._open if incident.costs]
        if not charged:
            return
        steps = max(int(self._discarded_step is not None), self._steps - step)
        if step < self._steps:
            seconds = self._productive_s(now) - self._times.seconds_at(step)
        # The step was discarded, and no other replica has committed it.
        elif self._discarded_step == step:
            seconds = now - self._progress_at
        else:
            seconds = self._idle_s(now)
        for incident in charged:
            incident.steps_lost += steps
            incident.seconds_lost += seconds
        self._steps_lost += steps
        self._seconds_lost += seconds

    def _idle_s(self, now: float) -> float:
        """Return how long the members have been without a usable quorum."""
        return self._clock(now) - (self._progress_at if self._asked_at is None else self._asked_at)

    def _clock(self, now: float) -> float:
        return now if self._empty_since is None else self._empty_since

    def _observed(self, now: float) -> float:
        return self._observed_s + (0.0 if self._since is None else self._clock(now) - self._since)

    def _productive_s(self, now: float) -> float:
        """Return the observed time minus the time that is known to be lost."""
        return self._observed(now) - self._seconds_lost

    def _drop(self, incident: Incident) -> None:
        """Remove an incident from ``_open`` and ``_unhealed``, because the log exceeds ``INCIDENTS_MAX``."""
        if incident in self._open:
            self._open.remove(incident)
        unhealed = self._unhealed.get(incident.notice.replica_id, [])
        if incident in unhealed:
            unhealed.remove(incident)
            if not unhealed:
                del self._unhealed[incident.notice.replica_id]

    # --- queries

    def observed_s(self, at: float) -> float:
        """Return the job's total observed time up to ``at``, which is a moment in the current run."""
        return self._observed_s + (0.0 if self._since is None else min(at, self._clock(at)) - self._since)

    def is_worth_keeping(self, now: float) -> bool:
        """Return whether the job is worth keeping, because it has trained and had a recent failure."""
        failed_at = [incident.notified_at for incident in self._incidents if not incident.notice.left]
        return self._observed_s > 0 and bool(failed_at) and now - failed_at[-1] < KEPT_S

    def views(self, now: float) -> tuple[IncidentView, ...]:
        """Return the incidents, newest first."""
        return tuple(
            [incident.view(now, self._pending_s(incident, now)) for incident in reversed(self._incidents)]
        )

    def _pending_s(self, incident: Incident, now: float) -> float:
        """Return the time that an incident has cost so far, or 0 once the next quorum has formed."""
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
