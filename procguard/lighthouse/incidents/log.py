"""Tracks a job's *incidents* (replica failures and departures) and how much training they cost.

The lighthouse (the quorum server) cannot observe training directly. From the step counts in its members'
heartbeats and quorum requests, it estimates:

- **Lost steps**: steps that an up-to-date replica discarded, or that must be repeated after a rollback to a
  checkpoint. A step counts once, even if several replicas discarded it.
- **Lost time**: the time spent on lost steps and on waiting for a new quorum. Slower steps while a replica is
  absent or healing (loading a peer's state) do not count.
- **Effective training time ratio**: ``1 - lost time / observed time``.

*Observed time* is the total duration of the job's runs. A *run* starts with a quorum, and ends when the last
replica leaves gracefully. If the last replica fails, the run continues, and the downtime is added to the lost
time when the job resumes.

For example, with replicas A and B:

1. At 100 s, step 50 is committed. At 101 s, B crashes, and ``record_incident`` *opens* an incident.
2. A discards its step, and reports that in its quorum request (``record_request``).
3. At 103 s, A's new quorum forms (``record_quorum``). The incident is charged one step and 3 s. If several
   incidents are open, each is charged the full loss, but the job's total counts it only once.
4. A commits step 51, which closes the incident (``_record_commit``).
5. B rejoins in a quorum at step 70, and commits step 71. It has *healed* after 70 - 50 + 1 = 21 steps.

Times are accurate to one heartbeat interval. The log is not persisted across lighthouse restarts.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass

from procguard.lighthouse.incidents.cost import total_cost
from procguard.lighthouse.incidents.step_times import StepTimes
from procguard.wire.messages import CauseKind, Incarnation, Notice, Participant, Quorum, QuorumClaim, capped
from procguard.wire.snapshot_messages import CostView, IncidentView

INCIDENTS_MAX = 200
"""The number of incidents kept per job. Older incidents still count toward the job's totals."""
RETENTION_S = 86400.0
"""How long the lighthouse remembers a job that has no members, measured from its last failure."""
TEXT_MAX = 500
"""Failure messages are truncated to this length, because every status reply includes all incidents."""


@dataclass(eq=False)
class Incident:
    """One member's failure or departure, updated as recovery proceeds. Times are monotonic seconds."""

    number: int
    notice: Notice
    hosts: tuple[str, ...]
    notified_at: float
    silent_s: float
    """The time from the member's last heartbeat to the notification."""
    notified_ranks: int
    was_in_quorum: bool
    """Whether the member was in the last quorum. If not, no loss is charged to this incident."""
    undetected_s: float = 0.0
    """How long the member had been silent or hung when it was evicted. 0 if its exit was reported."""
    quorum_at: float | None = None
    executed_at_first_quorum: int = 0
    """The job's count of executed steps when the first quorum after this incident formed."""
    step_at: float | None = None
    """When the job first committed a step in a quorum that formed after the incident."""
    next_step: int | None = None
    steps_lost: int = 0
    seconds_lost: float = 0.0
    healed_at: float | None = None
    healed_steps: int | None = None
    """The number of steps that the job ran between the incident and the end of the replica's heal."""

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
            self.notified_ranks,
            self._since_notification(self.quorum_at),
            self._since_notification(self.step_at),
            self.next_step,
            capped(self.steps_lost),
            self.seconds_lost + pending_s,
            self._since_notification(self.healed_at),
            self.healed_steps,
            self.undetected_s,
        )

    def _since_notification(self, at: float | None) -> float | None:
        return None if at is None else at - self.notified_at


class IncidentLog:
    """The incidents of one job since the lighthouse started.

    Call the ``record_*`` methods in the order in which the events occur. ``sender_quorum`` is the last quorum
    that the sender of a heartbeat or request received. If that quorum is stale, the message is ignored.
    """

    def __init__(self) -> None:
        self._incidents: deque[Incident] = deque()
        self._open: list[Incident] = []
        self._unhealed: dict[str, list[Incident]] = {}
        """Maps each replica ID to the incidents from which that replica has not recovered yet."""
        self._failures = 0
        self._departures = 0
        self._steps_lost = 0
        self._seconds_lost = 0.0

        self._quorum: Quorum | None = None
        """The last quorum that this lighthouse formed."""
        self._indexed_quorum: QuorumClaim | None = None
        self._indexed_members: frozenset[tuple[str, Incarnation]] = frozenset()
        self._quorum_start_step = 0
        self._committed_step = 0
        self._executed_at_last_quorum = 0
        self._executed_steps = 0
        """Steps executed so far. Unlike ``_committed_step``, this count does not decrease on a rollback."""
        self._progress_at = 0.0
        """When the last step was reported or the last quorum formed."""
        self._requested_at: float | None = None
        """The time of the latest quorum request that followed a successful step."""
        self._discarded_step: int | None = None
        """The highest step that was discarded in the last quorum, if any."""

        self._run_started_at: float | None = None
        """When the current run started, or None between runs."""
        self._empty_since: float | None = None
        self._earlier_runs_s = 0.0
        self._times = StepTimes()

    # --- events

    def record_incident(
        self,
        notice: Notice,
        last_quorum: QuorumClaim | None,
        now: float,
        *,
        silent_s: float = 0.0,
        notified_ranks: int = 0,
        hosts: tuple[str, ...] = (),
    ) -> None:
        was_in = self._was_in_quorum(notice, last_quorum)
        if notice.left:
            self._departures += 1
            if was_in:
                self._record_commit(notice.replica_id, notice.step, now)
        else:
            self._failures += 1
        notice = notice._replace(cause=notice.cause._replace(text=notice.cause.text[:TEXT_MAX]))
        number = self._failures + self._departures
        incident = Incident(number, notice, hosts, now, silent_s, notified_ranks, was_in)
        if notice.cause.kind in (CauseKind.HEARTBEAT_TIMEOUT, CauseKind.CONNECTION_LOST):
            incident.undetected_s = silent_s
        # A hung or suspended trainer's listener keeps sending heartbeats, so measure from the last progress.
        elif notice.cause.kind in (CauseKind.STALLED, CauseKind.STOPPED) and was_in and self._progress_at:
            incident.undetected_s = now - self._progress_at
        self._incidents.append(incident)
        self._open.append(incident)
        self._unhealed.setdefault(notice.replica_id, []).append(incident)
        if len(self._incidents) > INCIDENTS_MAX:
            self._drop(self._incidents.popleft())

    def record_no_members(self, gracefully: bool, now: float) -> None:
        """Record that the last member is gone. If it left gracefully, this ends the run."""
        if self._empty_since is None:
            self._empty_since = now
        if gracefully and self._run_started_at is not None:
            self._earlier_runs_s = self._observed_so_far_s(now)
            self._run_started_at = None
            self._quorum = None
            self._requested_at = None
            self._committed_step = 0
            self._open.clear()
            self._unhealed.clear()

    def record_heartbeat(self, replica_id: str, step: int, sender_quorum: Quorum | None, now: float) -> None:
        if (step > self._committed_step or self._unhealed) and sender_quorum is self._quorum:
            self._record_commit(replica_id, step, now)

    def record_request(self, participant: Participant, sender_quorum: Quorum | None, now: float) -> None:
        if sender_quorum is not self._quorum:
            return
        if participant.gave_up_step:
            if participant.step >= self._quorum_start_step:  # a member that was still healing loses no step
                self._discarded_step = max(participant.step, self._discarded_step or 0)
        elif participant.step > self._quorum_start_step:
            self._record_commit(participant.replica_id, participant.step, now)
            self._requested_at = now

    def record_quorum(self, quorum: Quorum, now: float) -> None:
        """Record a quorum, whether or not its members have changed."""
        step = max([participant.step for participant in quorum.participants])
        if self._run_started_at is None:
            self._run_started_at = now
            self._times = StepTimes()
        self._empty_since = None
        if self._open:
            self._charge(step, now)
        if step < self._committed_step:
            self._times.roll_back(step)
        self._executed_steps += max(0, step - self._committed_step)
        for incident in self._open:
            if incident.quorum_at is None:
                incident.quorum_at = now
                incident.executed_at_first_quorum = self._executed_steps
        self._quorum = quorum
        self._quorum_start_step = step
        self._committed_step = step
        self._executed_at_last_quorum = self._executed_steps
        self._progress_at = now
        self._requested_at = None
        self._discarded_step = None
        self._times.record(step, self._productive_s(now))

    def _was_in_quorum(self, notice: Notice, last_quorum: QuorumClaim | None) -> bool:
        # Build the set once per quorum, because many members can fail together.
        if last_quorum is not self._indexed_quorum:
            self._indexed_quorum = last_quorum
            self._indexed_members = frozenset(last_quorum.members if last_quorum else ())
        return (notice.replica_id, notice.incarnation) in self._indexed_members

    def _record_commit(self, replica_id: str, step: int, now: float) -> None:
        if step > self._committed_step:
            # A restarted lighthouse may find the job already training in an old quorum. In that case, start
            # the run as soon as the step count advances.
            if self._run_started_at is None and self._committed_step:
                self._run_started_at = now
            self._executed_steps += step - self._committed_step
            self._committed_step = step
            self._progress_at = now
            self._times.record(step, self._productive_s(now))
        # A replica reaches the quorum's first step just by healing. Only a later step proves the recovery.
        if self._quorum is None or step <= self._quorum_start_step:
            return
        for incident in self._unhealed.pop(replica_id, ()):
            incident.healed_at = now
            incident.healed_steps = capped(
                self._executed_at_last_quorum + 1 - incident.executed_at_first_quorum
            )
        for incident in self._open:
            if incident.quorum_at is not None:
                incident.step_at = now
                incident.next_step = self._quorum_start_step + 1
        self._open = [incident for incident in self._open if incident.step_at is None]

    # --- cost accounting

    def _charge(self, step: int, now: float) -> None:
        """Charge recent losses to the open incidents when a new quorum starts at ``step``."""
        charged = [incident for incident in self._open if incident.was_in_quorum]
        if not charged:
            return
        discarded_steps = 0 if self._discarded_step is None else 1
        steps = max(discarded_steps, self._committed_step - step)
        # A rollback loses all training since the job first reached ``step``.
        if step < self._committed_step:
            # Rounding can take this difference below zero, and clients reject a negative time.
            seconds = max(0.0, self._productive_s(now) - self._times.seconds_at(step))
        # The step was discarded, and no member of the new quorum has committed it.
        elif self._discarded_step == step:
            seconds = now - self._progress_at
        # No training is repeated, as when a replica leaves between two steps. Only the wait is lost.
        else:
            seconds = self._idle_s(now)
        for incident in charged:
            incident.steps_lost += steps
            incident.seconds_lost += seconds
        self._steps_lost += steps
        self._seconds_lost += seconds

    def _idle_s(self, now: float) -> float:
        """Return how long the members have been without a usable quorum."""
        # Another replica can report a commit after the request, and the job has trained until then.
        since = max(self._progress_at, self._requested_at or 0.0)
        return max(0.0, self._last_active_at(now) - since)

    def _last_active_at(self, now: float) -> float:
        # A replica that resumes from a checkpoint can report a newer step before it has a quorum.
        return now if self._empty_since is None else max(self._empty_since, self._progress_at)

    def _observed_so_far_s(self, now: float) -> float:
        return self._earlier_runs_s + (
            0.0 if self._run_started_at is None else self._last_active_at(now) - self._run_started_at
        )

    def _productive_s(self, now: float) -> float:
        """Return the observed time minus the time that is known to be lost."""
        return self._observed_so_far_s(now) - self._seconds_lost

    def _drop(self, incident: Incident) -> None:
        if incident in self._open:
            self._open.remove(incident)
        unhealed = self._unhealed.get(incident.notice.replica_id, [])
        if incident in unhealed:
            unhealed.remove(incident)
            if not unhealed:
                del self._unhealed[incident.notice.replica_id]

    # --- queries

    def observed_s(self, at: float) -> float:
        """Return the job's observed time as of an earlier time ``at`` within the current run."""
        return self._earlier_runs_s + (
            0.0 if self._run_started_at is None else min(at, self._last_active_at(at)) - self._run_started_at
        )

    def is_worth_keeping(self, now: float) -> bool:
        """Return whether the job has trained and had a recent failure, so that its log should be kept.

        The caller first ends the current run, even after a failure, so ``_earlier_runs_s`` covers all runs.
        """
        failed_at = [incident.notified_at for incident in self._incidents if not incident.notice.left]
        return self._earlier_runs_s > 0 and bool(failed_at) and now - failed_at[-1] < RETENTION_S

    def views(self, now: float) -> tuple[IncidentView, ...]:
        """Return the incidents, newest first."""
        return tuple(
            [incident.view(now, self._pending_s(incident, now)) for incident in reversed(self._incidents)]
        )

    def _pending_s(self, incident: Incident, now: float) -> float:
        """Return how long the job has waited for a quorum since ``incident``, or 0 once one has formed."""
        waits = incident.was_in_quorum and incident.quorum_at is None and incident in self._open
        return self._idle_s(now) if waits else 0.0

    def cost(self, now: float) -> CostView:
        pending_s = max([self._pending_s(incident, now) for incident in self._open], default=0.0)
        return total_cost(
            failures=self._failures,
            departures=self._departures,
            steps_lost=capped(self._steps_lost),
            settled_s=self._seconds_lost,
            observed_s=self._observed_so_far_s(now),
            pending_s=pending_s,
        )
