"""Assigns members and quorums to launches, and detects when a job rolls back. Does no I/O.

A *launch* is one run of a job, including its restarts. Its *record* holds the step reached and the outcome.

A member with an unknown launch ID is assigned to the job's latest launch, unless that launch has ended. The
nodes of one launch therefore need not agree on an ID. A job that is started again after a failure also keeps
its record, so that lost steps are detected.

Without launch IDs, there is one ambiguous case. Suppose that a job has finished, and trainers that did not
take part in its last steps request a quorum. They could be late trainers of the finished run, or the first
trainers of a second run. The lighthouse waits for the remaining replicas of a second run. If none arrive, it
rejects the trainers as late.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from math import inf
from typing import Any, NamedTuple

from procguard.lighthouse.events import Outbox
from procguard.lighthouse.members import Job, Member
from procguard.lighthouse.outcome.launch import Launch
from procguard.lighthouse.outcome.record import GROUPS_KEPT_MAX
from procguard.lighthouse.quorum.rules import MISSING_NAMED_MAX, Waiting
from procguard.wire.messages import (
    NAMED_MAX,
    CauseKind,
    Hello,
    LeaveReason,
    Participant,
    Provenance,
    Reason,
    clipped,
)
from procguard.wire.outcome_messages import Departure, JobOutcome

JOBS_KEPT_MAX = 2_000
IDS_KEPT_MAX = 20_000
RECONNECT_S = 12.0
"""How long a disconnected member may take to return. Its monitor process retries at least every 10 s."""
_UNKNOWN = Provenance()
_UNSTATED = (LeaveReason.FINISHED, LeaveReason.STOPPED, LeaveReason.JOB_STOPPED)
"""The default ``LeaveReason`` for each ``StopScope``, used if a replica leaves without giving a reason."""


class Start(NamedTuple):
    """How a quorum relates to the job's earlier progress.

    Attributes:
        lost_step: the step that the job had reached, if ``is_late`` or if the quorum starts at an earlier
            step. Otherwise 0.
        is_late: whether the replicas are rejected because the job has already ended.
        loss: a description of what happened, for messages.
    """

    lost_step: int = 0
    is_late: bool = False
    loss: str = ""


class Launches:
    """The launches of all jobs. They are kept after the lighthouse has forgotten a job's members."""

    def __init__(self, join_timeout_s: float, outbox: Outbox) -> None:
        self._join_timeout_s = join_timeout_s
        self._outbox = outbox
        self.latest: dict[str, Launch] = {}
        """The latest launch by job ID."""
        self._by_id: dict[tuple[str, str], Launch] = {}

    def find(self, job_id: str, launch_id: str) -> Launch | None:
        return self._by_id.get((job_id, launch_id))

    def name(self, job_id: str, launch_id: str, launch: Launch) -> None:
        """Let ``launch_id`` refer to a launch."""
        _keep(self._by_id, (job_id, launch_id), launch, IDS_KEPT_MAX)

    def forget(self, job_id: str, launch_id: str) -> None:
        """Make ``launch_id`` unknown again."""
        del self._by_id[job_id, launch_id]

    def open(self, job_id: str, launch_id: str) -> Launch:
        """Return the launch with this ID.

        An unknown ID is assigned to the latest launch if that launch is running, and otherwise to a new one.
        """
        launch = self.find(job_id, launch_id)
        if launch is None:
            launch = self.latest.get(job_id)
            outcome = launch.current_record().outcome(is_running=True) if launch else None
            if launch is None or outcome is not JobOutcome.RUNNING:
                launch = self._begin(job_id, launch)
            self.name(job_id, launch_id, launch)
        return launch

    def _begin(self, job_id: str, previous: Launch | None) -> Launch:
        launch = Launch(previous)
        _keep(self.latest, job_id, launch, JOBS_KEPT_MAX)
        return launch

    # --- members

    def joined(self, job: Job, member: Member, hello: Hello, earlier: Member | None) -> None:
        """Assign a new member to a launch. If its process is rejoining, ``earlier`` is its old entry."""
        is_new = earlier is None and hello.claim is None and not hello.rounds
        launch = (earlier and earlier.launch) or self._launch_of(job.job_id, member, is_new=is_new)
        last = launch.members.get(member.group)
        if last is not None and not last.live and not last.has_exited:
            if is_new:
                last.has_exited = True
            elif launch.is_holder(last):
                launch.holders[member.replica_id] = member
                member.step, member.is_restarting = last.step, last.is_restarting
        if is_new:
            origin, departure = member.provenance or _UNKNOWN, launch.record.departures.get(member.group)
            # Only a trainer started by a launcher knows whether its previous attempt crashed or exited
            # deliberately.
            has_crashed = origin.launch_id and departure and origin.exited_attempt != departure.attempt
            launch.current_record().returned(member.group, retracts=not has_crashed)
        self._assign(member, launch)
        job.launch = self.latest.get(job.job_id, launch)

    def _launch_of(self, job_id: str, member: Member, *, is_new: bool) -> Launch:
        origin = member.provenance or _UNKNOWN
        launch = self.latest.get(job_id)
        if origin.launch_id:
            if launch is not None and not is_new and self.find(job_id, origin.launch_id) is None:
                self.name(job_id, origin.launch_id, launch)  # the lighthouse has restarted
            launch = self.open(job_id, origin.launch_id)
        if launch is None:
            return self._begin(job_id, None)
        if not is_new or not _begins_next_launch(launch, member.group, origin):
            return launch
        following = self._begin(job_id, launch)
        if origin.launch_id:
            following.previous_phase, following.nodes = launch.record, launch.nodes
            following.record.replicas = launch.record.replicas
            self._by_id |= {key: following for key, each in self._by_id.items() if each is launch}
        return following

    def _assign(self, member: Member, launch: Launch) -> None:
        member.launch, launch.record.has_members = launch, True
        _keep(launch.members, member.group, member, GROUPS_KEPT_MAX)

    def departed(self, member: Member, reason: LeaveReason) -> None:
        """Record that a rank has left or exited. The first rank to do so determines the replica's reason."""
        launch = member.launch
        if launch is None or member.has_exited:
            return
        missed_drain = bool(member.stop_reason) and member.stop_sent_step is None
        reason = reason or _UNSTATED[0 if missed_drain else member.stops]
        was_holder, member.has_exited = launch.is_holder(member), True
        record = launch.current_record()
        if was_holder and reason is not LeaveReason.FAILED and member.step == record.step - 1:
            ahead = [each for each in launch.holders.values() if each.step == record.step]
            if not record.is_final and all(each.has_exited for each in ahead):
                # A peer committed one more step and then exited. No other replica has that step, so the
                # job's recorded step is lowered to this member's step.
                launch.holders = {name: each for name, each in launch.holders.items() if each not in ahead}
                record.resumed(member.step)
        if was_holder and reason is LeaveReason.FINISHED:
            launch.synced_at_finish = launch.synced
        attempt = (member.provenance or _UNKNOWN).attempt
        record.depart(Departure(member.group, reason, member.step, attempt))

    # --- quorums

    def review(self, job: Job, participants: Sequence[Participant], now: float) -> Start | Waiting:
        """Decide whether a quorum may form now. If the result is a ``Start``, it is recorded as formed."""
        members = [job.members[each.replica_id] for each in participants]
        launch = self._launch_for(job, members)
        step, reached = max([each.step for each in participants]), launch.current_record().step
        if launch.has_trained and launch is job.launch:
            # If the script loaded an earlier state, heartbeats no longer show the highest step that the job
            # reached.
            reached = max(reached, job.health.progress.step)
        is_retry = step == reached - 1 and any(map(launch.is_holder, members))
        if launch.record.is_final and step < reached:
            is_retry |= any(each in launch.synced_at_finish and launch.is_holder(each) for each in members)
        continues = is_retry or any(each.round > 1 and each.step >= reached for each in participants)
        if not continues and launch.record.is_final:
            if any(member.provenance or member.health.report for member in members):
                return self._reject_late(job, launch, members, now)
            # Replicas of earlier releases would ignore a rejection and train, so begin a new launch.
            launch, reached = self._begin(job.job_id, launch), 0
        lost = 0 if is_retry else max(0, reached - step)
        if lost and (waiting := self._await_holders(job, launch, members, step, now)):
            return waiting
        return self._start(job, launch, members, step, lost)

    def _launch_for(self, job: Job, members: Sequence[Member]) -> Launch:
        """Return the launch of the most advanced member, preferring launches that have not ended."""
        latest = self.latest.get(job.job_id) or self._begin(job.job_id, None)
        steps: dict[Launch, int] = {}
        for member in members:
            is_tied = (member.provenance or _UNKNOWN).launch_id or (
                member.request and member.request.round > 1
            )
            launch = member.launch if member.launch and is_tied else latest
            steps[launch] = max(steps.get(launch, 0), member.step)
        if len(steps) == 1:
            return next(iter(steps))

        def rank(launch: Launch) -> tuple[bool, int, bool]:
            record = launch.current_record()
            return not record.is_final or steps[launch] >= record.step, steps[launch], launch is latest

        return max(steps, key=rank)

    def _reject_late(
        self, job: Job, launch: Launch, members: Sequence[Member], now: float
    ) -> Start | Waiting:
        record = launch.record
        if all(map(_may_begin_a_run, members)) and _may_wait(launch, members, self._join_timeout_s, now):
            missing = tuple([each.group for each in record.finishers][:MISSING_NAMED_MAX])
            return Waiting(Reason.MEMBERS_MISSING, len(members), len(members) + 1, missing)
        launch.waiting_since = inf
        text = f"{'finished' if record.finishers else 'was stopped'} at step {record.step}"
        names = ", ".join([member.replica_id for member in members[:NAMED_MAX]])
        message = f"Job {job.job_id} {text}, so it rejects replicas that came back afterward: {names}"
        self._outbox.log(message, job.job_id, level=logging.WARNING)
        return Start(record.step, is_late=True, loss=text)

    def _await_holders(
        self, job: Job, launch: Launch, members: Sequence[Member], step: int, now: float
    ) -> Waiting | None:
        """Return what to wait for if absent replicas may hold a newer state, or None to form the quorum now.

        The wait lasts about as long as repeating the missing steps would, or ``join_timeout`` if that is
        longer.
        """
        absent = [each for each in launch.holders.values() if each.step > step and _may_return(each, now)]
        repeat_s = (launch.record.step - step) * (job.health.progress.step_s or 0.0)
        if not absent or not _may_wait(launch, members, max(self._join_timeout_s, repeat_s), now):
            return None
        missing = tuple([each.replica_id for each in absent[:MISSING_NAMED_MAX]])
        return Waiting(Reason.PREVIOUS_MEMBERS_MISSING, len(members), len(members) + 1, missing)

    def _start(self, job: Job, launch: Launch, members: Sequence[Member], step: int, lost: int) -> Start:
        record, start = launch.record, Start()
        record.resumed(step, lost, _why_lost(launch, members, step) if lost else "")
        if lost:
            start = Start(step + lost, loss=clipped(f"lost {lost} steps: it {record.last_loss}"))
            self._outbox.alert("steps_lost", f"Job {job.job_id} {start.loss}", job.job_id, "", step)
        elif launch.previous_step and not step:
            text = f"finished at step {launch.previous_step} before, and now starts a new run from step 0"
            start = Start(launch.previous_step, loss=text)
            self._outbox.log(f"Job {job.job_id} {text}", job.job_id, level=logging.WARNING)
        launch.holders = {member.replica_id: member for member in members}
        launch.synced = {each for each in members if 0 < step <= each.step or each in launch.synced}
        if not record.is_final:
            launch.synced_at_finish = set()
        launch.has_trained, launch.previous_step, launch.waiting_since = True, 0, inf
        for member in members:
            if member.launch is not launch:
                self._assign(member, launch)
        if launch is not job.launch:
            job.launch = launch
            _keep(self.latest, job.job_id, launch, JOBS_KEPT_MAX)
        return start


def _begins_next_launch(launch: Launch, group: str, origin: Provenance) -> bool:
    """Return whether a new trainer was started deliberately after this launch had ended."""
    record = launch.current_record()
    outcome = record.outcome(is_running=True)
    if outcome is not JobOutcome.FINISHED:
        return outcome is JobOutcome.STOPPED and not origin.launch_id
    last = record.departures.get(group)
    has_finished = last is not None and last.reason is LeaveReason.FINISHED and not last.has_returned
    if last is not None and has_finished and last.attempt == origin.attempt:
        # The same processes join again, so their script starts another training phase.
        return not _is_phase_behind(launch, last)
    is_unknown = last is None and group not in launch.members
    return not (origin.launch_id or origin.is_restart) and (has_finished or is_unknown)


def _is_phase_behind(launch: Launch, last: Departure) -> bool:
    """Return whether a restarted script is behind its peers by a training phase.

    A script with several training phases restarts in its first phase, but may heal from peers that are in a
    later phase. When the restarted script enters its own next phase, the job has already finished that phase,
    so a new launch would be wrong. Only a replica that also finished the previous phase may begin a launch.
    """
    attempts = [(each.group, each.attempt) for each in launch.record.finishers]
    attempts += [
        (name, each.provenance.attempt)
        for name, each in launch.members.items()
        if each.live and each.provenance
    ]
    return not launch.has_finished_previous_phase(last.group, last.attempt) and any(
        launch.has_finished_previous_phase(*each) for each in attempts
    )


def _may_begin_a_run(member: Member) -> bool:
    origin = member.provenance or _UNKNOWN
    return (
        not (origin.launch_id or origin.is_restart)
        and member.request is not None
        and member.request.round <= 1
    )


def _may_return(member: Member, now: float) -> bool:
    """Return whether a member may rejoin with its state.

    A connection that is closed and not replaced soon almost always means that the processes are gone.
    """
    is_closed = member.cause is not None and member.cause.kind is CauseKind.CONNECTION_LOST
    is_gone = is_closed and now - member.state_since > RECONNECT_S
    return not (member.has_exited or is_gone or member.health.quarantine)


def _may_wait(launch: Launch, members: Sequence[Member], limit_s: float, now: float) -> bool:
    """Return whether these members may keep waiting for other replicas.

    The wait ends after ``limit_s``, or halfway to the earliest timeout of their quorum requests if sooner.
    """
    asked_at = min([member.health.asked_at for member in members])
    launch.waiting_since = max(asked_at, min(launch.waiting_since, now))
    left_s = min([member.request_expires_at for member in members]) - now
    return now - launch.waiting_since < min(limit_s, left_s)


def _why_lost(launch: Launch, members: Sequence[Member], step: int) -> str:
    ahead = [each for each in launch.holders.values() if each.step > step]
    if not ahead and any(map(launch.is_holder, members)):
        return "its replicas loaded an earlier state"
    causes = [f"replica {each.replica_id}: {each.cause or 'no quorum request'}" for each in ahead[:NAMED_MAX]]
    return "no running replica has the newer state" + (f" ({'; '.join(causes)})" if causes else "")


def _keep(table: dict[Any, Any], key: Any, value: Any, count_max: int) -> None:
    """Set the newest entry of a bounded table."""
    table.pop(key, None)
    table[key] = value
    if len(table) > count_max:
        del table[next(iter(table))]
