"""The health checks that the lighthouse (the quorum server) runs periodically and when a quorum forms.

Suppose that replica (*member*) B keeps making steps fail. For each quorum, ``QuorumRequests`` calls:

1. ``on_quorum_request``, which keeps each member's report on its last step. ``member.request`` is set until
   the member is answered, and ``member.answer`` is the last quorum that it has received.
2. ``eligible`` and ``admit``. The latter runs the *review* of those reports, which quarantines B after a few
   failures. B then runs *trial steps* alone, which never commit. If the job cannot spare B, and B's errors or
   NaNs suggest a corrupt state, the review sets ``must_heal`` instead. This *forced heal* makes B load a
   peer's state, although it is not behind.
3. ``directive`` and ``on_quorum_formed``.

Between quorums, ``Core`` calls ``check``, which looks for slow members, broken links, stalls and hangs.

A *slot* is one rank of a member. ``job.health.quorum`` is the last quorum that this lighthouse has formed,
whereas ``job.last_quorum`` may also be one that the members have reported after a lighthouse restart.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from enum import Enum, auto
from itertools import count

from procguard.lighthouse.events import Outbox
from procguard.lighthouse.health.aborts import abort_if_failed
from procguard.lighthouse.health.assessment import (
    Assessment,
    assess,
    busy_ranks,
    configured_size,
    healing_replicas,
    quorum_members,
    stall_cost_s,
)
from procguard.lighthouse.health.data_path import DataPath
from procguard.lighthouse.health.hangs import evict_hung
from procguard.lighthouse.health.outliers import mark_outliers
from procguard.lighthouse.health.probes import Probes
from procguard.lighthouse.health.quarantine import (
    Quarantines,
    in_quarantine,
    sole_state_holder,
)
from procguard.lighthouse.health.records import HealthOptions, Stall
from procguard.lighthouse.health.review import Review
from procguard.lighthouse.incidents.feed_events import add_quorum, add_stall
from procguard.lighthouse.member_list import MemberList
from procguard.lighthouse.members import Job, Member
from procguard.lighthouse.quorum.rules import Waiting
from procguard.lighthouse.timers import Timer, Timers
from procguard.wire.diagnosis_messages import Diagnose, Diagnosis, Vitals
from procguard.wire.messages import (
    Directive,
    Participant,
    Quorum,
    Reason,
    clipped,
)
from procguard.wire.snapshot_messages import HealthIncidentKind, HealthState

TRIAL_PAUSE_S = 0.4
"""How long a quarantined member waits for each trial step."""
STACK_TRACE_REQUEST_ID = 0
"""The reserved request ID that makes a ``Diagnose`` message ask for a stack trace instead of a probe."""
_ALERTING = (HealthState.STALLED, HealthState.DEGRADED)


class Deferral(Enum):
    """Why a quorum does not form although its members are waiting."""

    BACKOFF = auto()
    """Steps have failed repeatedly, so the next quorum is delayed."""
    MEMBERS_CHANGED = auto()
    """A member was quarantined or readmitted, so the participants must be selected again."""


class HealthMonitor:
    """Runs the health checks of all jobs, on behalf of ``Core`` and ``QuorumRequests``."""

    def __init__(
        self,
        options: HealthOptions,
        join_timeout_s: float,
        epoch: int,
        members: MemberList,
        timers: Timers,
        outbox: Outbox,
    ) -> None:
        self._options = options
        self._join_timeout_s = join_timeout_s
        self._members = members
        self._timers = timers
        self._outbox = outbox
        # Ranks cache their probe results by ID. The epoch in the high bits keeps a restarted lighthouse from
        # reusing an ID, and the 1 skips ``STACK_TRACE_REQUEST_ID``.
        self._probes = Probes(outbox, count((epoch << 20) + 1).__next__)
        self._quarantines = Quarantines(options, members, self._probes, outbox)
        self._review = Review(options, self._quarantines, outbox)
        self._data_path = DataPath(options, self._probes, outbox)

    def on_quorum_request(
        self, job: Job, member: Member, participant: Participant, now: float
    ) -> Participant:
        """Record a quorum request. Return it without its step report, which the other members do not need."""
        record = member.health
        report = participant.report
        if report is not None:
            participant = Participant(*participant[:-1])  # ``report`` is the last field
        # ``round`` numbers a member's requests, so a resent request has the same value.
        is_new = record.last_request is None or record.last_request.round != participant.round
        if is_new and record.must_heal and record.last_request is not None:
            # A forced heal stays due until the member reports a heal, or moves to another step.
            record.must_heal = participant.step == record.last_request.step and not (
                report and report.has_healed
            )
        record.last_request = participant
        record.report = report
        if is_new:
            record.asked_at = now
            if record.quarantine is not None and report is not None:
                self._quarantines.record_trial_step(member, report)
        job.record_step(member, participant.step, now)
        return participant

    def eligible(self, job: Job, now: float) -> list[Member]:
        """Return the live members that are not in quarantine, sorted by replica ID."""
        if not job.health.in_quarantine:
            return job.live()
        self._quarantines.release_for_min_replicas(job, now)
        return [member for member in job.live() if member.health.quarantine is None]

    def admit(
        self, job: Job, participants: Sequence[Participant], now: float
    ) -> list[Participant] | Waiting | Deferral:
        """Return the participants of the next quorum, or the reason why that quorum cannot form yet."""
        health = job.health
        members = [job.members[participant.replica_id] for participant in participants]
        # Without this quarantined member, the job would go back to an older state. Readmit it or wait for it.
        holder = sole_state_holder(job, participants)
        if holder is not None and holder.request is not None:
            self._quarantines.release(job, holder, "it holds the only up-to-date state", now)
            members = sorted([*members, holder], key=lambda member: member.replica_id)
        elif holder is not None and not holder.overdue(now, self._join_timeout_s):
            return Waiting(Reason.TOO_FEW_REPLICAS, len(members), len(members) + 1, (holder.replica_id,))
        # ``admit`` can run many times before a quorum forms, but each failed step must be counted only once.
        if not health.is_reviewed:
            health.is_reviewed = True
            quarantined = in_quarantine(job)
            self._review.run(job, members, now)
            if in_quarantine(job) != quarantined:
                return Deferral.MEMBERS_CHANGED
        if now < health.backoff_until:
            self._timers.start(Timer.BACKOFF, job, now, health.backoff_until - now)
            return Deferral.BACKOFF
        if healers := [member for member in members if member.health.must_heal]:
            source_step = max([member.step for member in members if member not in healers], default=-1)
            for member in healers:
                # Cancel the forced heal of a member that is ahead of all others, because it has no source.
                member.health.must_heal = member.step <= source_step
        # ``committed_in`` is the ID of the quorum in which a member last committed a step. Setting it to 0
        # makes the member look outdated, which forces the member to heal.
        return [
            member.request._replace(committed_in=0) if member.health.must_heal else member.request
            for member in members
            if member.request
        ]

    def directive(self, job: Job, participants: Sequence[Participant]) -> Directive | None:
        """Return the ``Directive`` (instructions for the members) to attach to a new quorum.

        Some errors are caused by a bad batch of training data rather than by a replica. A directive lists the
        known bad batches, and tells the members how to swap their batches when they retry a failed step. Its
        presence also tells the members that the lighthouse accepts health metrics.

        Members on older ProcGuard releases do not support directives. If all members are old, return None. If
        old and new members are mixed, return an empty directive, so that the new members still send metrics.
        """
        sends_reports = [
            job.members[participant.replica_id].health.report is not None for participant in participants
        ]
        if not all(sends_reports):
            return Directive() if any(sends_reports) else None
        batches = job.health.batches
        return Directive(batch_shift=batches.shift, bad_batches=tuple(batches.bad.values()))

    def on_quorum_formed(self, job: Job, quorum: Quorum, now: float) -> None:
        """Record a new quorum. Call this before updating ``Member.answer`` and ``Job.last_quorum``."""
        health = job.health
        last = job.health.quorum
        step = max([participant.step for participant in quorum.participants])
        if quorum.directive is not None and quorum.directive.is_late:
            return  # the job has ended, so its members exit without training
        # The last step has failed only if an up-to-date member of that same quorum did not commit it.
        has_failed = last is not None and any(
            participant.gave_up_step
            and participant.step == step
            and job.members[participant.replica_id].answer is last
            for participant in quorum.participants
        )
        health.progress.on_quorum_formed(step, len(quorum.participants), now, after_failure=has_failed)
        with self._outbox.observing:
            add_quorum(job, quorum, has_failed, now)
        incumbents = set(job.last_quorum.members if job.last_quorum else ())
        for member in [job.members[participant.replica_id] for participant in quorum.participants]:
            if (member.replica_id, member.incarnation) not in incumbents:
                # The first steps after a join may be slow, so ``hangs`` and ``progress`` treat them as
                # warm-up.
                member.health.commits_at_join = health.progress.commits
                health.progress.commits_at_last_join = health.progress.commits
            if member.health.must_heal or member.health.readmitted_at >= health.formed_at:
                for slot in member.slots.values():
                    # Healing replaces the state that caused the non-finite gradients, so reset their count.
                    slot.nonfinite_steps = 0
        health.quorum = quorum
        health.formed_at = now
        health.is_reviewed = False
        health.is_aborted = False
        if has_failed:
            self._data_path.on_failed_step(job)

    def trial_directive(self, member: Member) -> Directive:
        """Return the ``Directive`` that tells a quarantined member to run a trial step or to exit."""
        quarantine = member.health.quarantine
        assert quarantine is not None
        return Directive(clipped(quarantine.blame.reason), quarantine.is_final)

    def extends_join_timeout(self, job: Job, now: float) -> bool:
        """Handle an expired join timeout. Return True to keep waiting for the missing members.

        The wait continues as long as a member is healing.

        If a member has reported an error in the current step, the missing members may still be blocked in
        that step's collectives. This method then tells them to abort the step, and grants one extension so
        that they can join.
        """
        members = quorum_members(job)
        if healing_replicas(job, members, now):
            return True
        return not job.health.is_aborted and abort_if_failed(job, members, now, self._outbox)

    def check(self, jobs: Sequence[Job], now: float) -> None:
        """Update the health of these jobs. The lighthouse calls this twice per second."""
        self._probes.retry_pending(now)
        for job in jobs:
            members = quorum_members(job)
            job.health.progress.configured_size = configured_size(job)
            with self._outbox.observing:
                mark_outliers(job, members, self._options, now)
            self._quarantines.check(job, now)
            self._data_path.check(job, members, now)
            with self._outbox.observing:
                self._record_assessment(job, assess(job, now), now)
            evict_hung(job, members, self._members, now)

    def refresh_stragglers(self, job: Job, now: float) -> None:
        mark_outliers(job, quorum_members(job), self._options, now)

    def _record_assessment(self, job: Job, assessment: Assessment, now: float) -> None:
        """Update the job's history and stall record, and post an alert if its health has changed."""
        health = job.health
        progress = job.health.progress
        state = assessment.state
        if assessment.pauses_stall_detection and health.checked_at is not None:
            progress.pause(now - health.checked_at, now)
            if state is HealthState.PAUSED:
                job.feed(now).paused_s += now - health.checked_at
        health.checked_at = now
        is_over = state is HealthState.FINISHED or not job.members
        if is_over:
            progress.end_run()
            health.history.interrupt()
        elif progress.has_started:
            health.history.sample(progress.commits, progress.replicas, progress.step_s or 0.0, now)
        if state is HealthState.STALLED and not is_over:
            self._track_stall(job, assessment, now)
        elif health.stall is not None:
            health.stall.incident.ended_at = now
            health.stalled_s += now - health.stall.incident.began_at
            health.stall_cost_s += stall_cost_s(job, job.incidents.cost(now))
            health.stall = None
        if state is not health.state and (state in _ALERTING or health.state in _ALERTING):
            text = f"Job {job.job_id} is {state.name.lower()}"
            if assessment.reason:
                text += f": {assessment.reason}"
            level = logging.WARNING if state is HealthState.STALLED else logging.INFO
            states = {"state": state.name.lower(), "previous_state": health.state.name.lower()}
            self._outbox.alert("health_changed", text, job.job_id, "", progress.step, level, **states)
        if state is not health.state or health.state_since is None:
            health.state = state
            health.state_since = now

    def _track_stall(self, job: Job, assessment: Assessment, now: float) -> None:
        """Open or update the incident of a stall, and request a stack trace from the awaited replica."""
        health = job.health
        if health.stall is None:
            health.stall = _begin_stall(job, assessment, now)
        health.stall.incident.reason = clipped(assessment.reason)
        health.stall.incident.replica_id = health.stall.incident.replica_id or assessment.culprit
        awaited = assessment.waited_for[0] if assessment.waited_for else ""
        member = job.members.get(awaited)
        # A member without a step report runs an earlier release, which does not know ``Diagnose``.
        if member is not None and member.health.report is not None:
            for slot in busy_ranks(member)[:1]:
                self._outbox.send(slot.listener_peer, Diagnose(STACK_TRACE_REQUEST_ID, ()))

    def on_vitals(self, peer: bytes, vitals: Vitals, now: float) -> None:
        """Record a rank's health metrics, such as its compute time per step."""
        if (slot := self._members.by_token.get(vitals.token)) is not None:
            slot.compute_us = vitals.compute_us
            slot.nonfinite_steps = vitals.nonfinite_steps
            slot.saved = (vitals.saved, now) if vitals.saved else None

    def on_diagnosis(self, peer: bytes, diagnosis: Diagnosis, now: float) -> None:
        """Record a rank's probe result, or the stack trace that was requested during a stall."""
        slot = self._members.by_token.get(diagnosis.token)
        if slot is None or not slot.member.live:
            return
        job = self._members.jobs[slot.member.job_id]
        stall = job.health.stall
        if diagnosis.number != STACK_TRACE_REQUEST_ID:
            self._probes.receive(slot, diagnosis, now)
        elif stall is not None:
            is_first = not stall.stack_replica_id
            stall.stack = diagnosis.stack
            stall.stack_replica_id = slot.member.replica_id
            # Report the stall to the launchers again, now that its stack is known.
            if is_first and assess(job, now).state is HealthState.STALLED:
                add_stall(job, stall.incident.replica_id, stall.incident.reason, now)

    def due_for_trial(self, job: Job, now: float) -> list[Member]:
        """Return the quarantined members that have waited long enough for their next trial step."""
        return [
            m
            for m in in_quarantine(job)
            if m.request is not None and now - m.health.asked_at >= TRIAL_PAUSE_S
        ]


def _begin_stall(job: Job, assessment: Assessment, now: float) -> Stall:
    """Open the incident of a stall. If commits have stopped, it dates from the last one."""
    health = job.health
    gap_s = health.progress.gap_s(now)
    began_at = now - gap_s if gap_s > health.progress.stall_after_s else now
    stalls = [incident for incident in health.incidents if incident.kind is HealthIncidentKind.STALL]
    if stalls:
        # Two stalls without a commit between them must not overlap.
        began_at = max(began_at, stalls[-1].ended_at or now)
    incident = health.add_incident(HealthIncidentKind.STALL, assessment.culprit, assessment.reason, began_at)
    if job.live():
        add_stall(job, assessment.culprit, assessment.reason, now)
    # Record the job's running time and its losses so far. ``stall_cost_s`` takes the differences, so
    # that time that is charged to a failure during the stall is not counted twice.
    cost = job.incidents.cost(now)
    running_s = job.incidents.observed_s(began_at)
    return Stall(incident, running_s, prior_loss_s=cost.seconds_settled or 0.0)
