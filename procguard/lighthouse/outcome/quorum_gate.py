"""Delays or rejects a quorum that would lose steps, or train after the job has ended. Does no I/O.

``QuorumRequests`` calls ``admit_quorum`` just before it forms a quorum. Suppose that replicas A and B train
for 100 steps. As the members of the last quorum, they are the launch's *holders* of the training state.

- **Retry.** A commits step 70 and crashes, while the same step fails on B. B continues from step 69, which
  does not count as a loss.
- **Rollback.** At step 70, A is cut off, and B restarts from the checkpoint of step 60. B's quorum waits for
  a limited time in case A returns. It then forms, and 10 steps are reported as lost.
- **Late replica.** B crashes at step 98, and A finishes, so the launch's record is *final*. When B has
  restarted, it is told not to train. If no launcher has started B, the user may instead be running the job
  again, so B first waits for A to arrive and begin a new launch (see ``launches``).
- **Left behind.** As before, but B requests a quorum for step 98 only after A has begun a new launch at
  step 0. B alone is told not to train, because A would otherwise heal from it. A holder that is only
  repeating the last step is exempt, because A may have left and returned to continue the same training.

A request's ``round`` counts the requests of its process, so a value above 1 shows that the process has not
just started. A member's ``provenance`` is what its launcher has told it, such as the launch ID.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from math import inf
from typing import NamedTuple

from procguard.lighthouse.events import Outbox
from procguard.lighthouse.members import Job, Member
from procguard.lighthouse.outcome.launch import Launch
from procguard.lighthouse.outcome.launches import NO_PROVENANCE, Launches
from procguard.lighthouse.quorum.rules import MISSING_NAMED_MAX, Waiting
from procguard.wire.messages import (
    NAMES_SHOWN_MAX,
    CauseKind,
    Directive,
    Participant,
    Reason,
    clipped,
)

RECONNECT_S = 12.0
"""How long a disconnected member may take to reconnect. Members retry at least every 10 seconds."""


class QuorumStart(NamedTuple):
    """Tells a new quorum's members whether the job has rolled back or has already ended.

    The default values mean that training continues normally.

    Attributes:
        reached_step: the step that the job had reached before it rolled back or ended.
        is_late: whether the job has already ended, so that the members must not train.
        description: what happened, for logs and error messages.
    """

    reached_step: int = 0
    is_late: bool = False
    description: str = ""

    def directive(self) -> Directive:
        return Directive(lost_step=self.reached_step, is_late=self.is_late, loss=self.description)


class QuorumGate:
    def __init__(self, launches: Launches, join_timeout_s: float, outbox: Outbox) -> None:
        self._launches = launches
        self._join_timeout_s = join_timeout_s
        self._outbox = outbox

    def admit_quorum(
        self, job: Job, participants: Sequence[Participant], now: float
    ) -> QuorumStart | Waiting:
        """Decide whether a quorum may form now. Unless the result is ``Waiting``, the caller must form it."""
        members = [job.members[participant.replica_id] for participant in participants]
        launch = self._launch_of_quorum(job, members)
        step = max([participant.step for participant in participants])
        reached = _reached_step(job, launch)
        is_retry = _is_retry(launch, members, step, reached)
        if _are_late(job, launch, participants):
            if _obey_rejection(members):
                return self._reject_late(job, launch, members, now)
            # These replicas arrived after the job ended, but they run an older version of ProcGuard that
            # would ignore a rejection and train anyway. Track their training as a new launch.
            launch = self._launches.begin(job.job_id, launch)
            reached = 0
        lost = 0 if is_retry else max(0, reached - step)
        if lost and (waiting := self._wait_for_newer_state(job, launch, members, step, now)):
            return waiting
        return self._record_start(job, launch, members, step, lost)

    def reject_too_few(
        self, job: Job, participants: Sequence[Participant], now: float
    ) -> QuorumStart | Waiting | None:
        """Reject replicas that are too few for a quorum if their job has ended, because no peer will come.

        Return None if they must wait until their requests expire, as the first replicas of a new run do.
        """
        members = [job.members[participant.replica_id] for participant in participants]
        launch = self._launch_of_quorum(job, members)
        if not _are_late(job, launch, participants) or not _obey_rejection(members):
            return None
        if all(map(_is_ambiguous_arrival, members)) and not all(map(_has_taken_part, members)):
            return None
        return self._reject_late(job, launch, members, now)

    def reject_left_behind(
        self, job: Job, participants: Sequence[Participant]
    ) -> list[tuple[Participant, QuorumStart]]:
        """Reject the replicas of a finished launch from which the members of another launch would heal."""
        members = [job.members[participant.replica_id] for participant in participants]
        launches = [self._launch_of_member(job, member) for member in members]
        if len(set(launches)) == 1:
            return []
        launch = self._launch_of_quorum(job, members)
        step = max(
            participant.step
            for participant, member, own in zip(participants, members, launches, strict=True)
            if own is launch or _may_be_source(member, own, launch)
        )
        return [
            (participant, self._rejection(job, own, [member]))
            for participant, member, own in zip(participants, members, launches, strict=True)
            if participant.step > step and own.record.finishers and _obey_rejection([member])
        ]

    def _launch_of_member(self, job: Job, member: Member) -> Launch[Member]:
        # A new process without a launch ID was assigned only provisionally, and follows the latest launch.
        is_tied = (member.provenance or NO_PROVENANCE).launch_id or _has_taken_part(member)
        return member.launch if member.launch and is_tied else self._latest_launch(job)

    def _latest_launch(self, job: Job) -> Launch[Member]:
        return self._launches.latest.get(job.job_id) or self._launches.begin(job.job_id, None)

    def _launch_of_quorum(self, job: Job, members: Sequence[Member]) -> Launch[Member]:
        """Return the launch of the most advanced member, preferring launches that have not ended."""
        latest = self._latest_launch(job)
        members_of: dict[Launch[Member], list[Member]] = {}
        for member in members:
            members_of.setdefault(self._launch_of_member(job, member), []).append(member)
        if len(members_of) == 1:
            return next(iter(members_of))

        def priority(launch: Launch[Member]) -> tuple[bool, int, bool]:
            record = launch.current_record()
            own = members_of[launch]
            # A replica that has only loaded the final state does not continue the launch.
            continues = any(_has_requested_before(member) and member.step >= record.step for member in own)
            return not record.is_final or continues, max([member.step for member in own]), launch is latest

        return max(members_of, key=priority)

    def _reject_late(
        self, job: Job, launch: Launch[Member], members: Sequence[Member], now: float
    ) -> QuorumStart | Waiting:
        if all(map(_is_ambiguous_arrival, members)) and _may_wait(launch, members, self._join_timeout_s, now):
            missing = tuple([finisher.group for finisher in launch.record.finishers][:MISSING_NAMED_MAX])
            return Waiting(Reason.MEMBERS_MISSING, len(members), len(members) + 1, missing)
        return self._rejection(job, launch, members)

    def _rejection(self, job: Job, launch: Launch[Member], members: Sequence[Member]) -> QuorumStart:
        record = launch.record
        launch.waiting_since = inf
        text = f"{'finished' if record.finishers else 'was stopped'} at step {record.step}"
        names = ", ".join([member.replica_id for member in members[:NAMES_SHOWN_MAX]])
        message = f"Job {job.job_id} {text}, so it rejects replicas that came back afterward: {names}"
        self._outbox.log(message, job.job_id, level=logging.WARNING)
        return QuorumStart(record.step, is_late=True, description=text)

    def _wait_for_newer_state(
        self, job: Job, launch: Launch[Member], members: Sequence[Member], step: int, now: float
    ) -> Waiting | None:
        """Delay the quorum if an absent replica may return with a newer state. Return None to form it now.

        The maximum delay is the larger of ``join_timeout`` and the estimated time to redo the missing steps.
        """
        absent = [
            holder for holder in launch.holders.values() if holder.step > step and _may_return(holder, now)
        ]
        repeat_s = (launch.record.step - step) * (job.health.progress.step_s or 0.0)
        if not absent or not _may_wait(launch, members, max(self._join_timeout_s, repeat_s), now):
            return None
        missing = tuple([replica.replica_id for replica in absent[:MISSING_NAMED_MAX]])
        return Waiting(Reason.PREVIOUS_MEMBERS_MISSING, len(members), len(members) + 1, missing)

    def _record_start(
        self, job: Job, launch: Launch[Member], members: Sequence[Member], step: int, lost: int
    ) -> QuorumStart:
        """Record that ``members`` form a quorum at ``step``, and must repeat ``lost`` committed steps."""
        record = launch.record
        start = QuorumStart()
        record.resumed(step, lost, _why_lost(launch, members, step) if lost else "")
        if lost:
            start = QuorumStart(
                step + lost, description=clipped(f"lost {lost} steps: it {record.last_rollback}")
            )
            self._outbox.alert("steps_lost", f"Job {job.job_id} {start.description}", job.job_id, "", step)
        elif launch.previous_step and not step:
            text = f"finished at step {launch.previous_step} before, and now starts a new run from step 0"
            start = QuorumStart(launch.previous_step, description=text)
            self._outbox.log(f"Job {job.job_id} {text}", job.job_id, level=logging.WARNING)
        if not launch.has_trained:
            # This is the launch's first quorum here, so all of its steps so far were trained elsewhere.
            launch.inherited_step = step + lost
        launch.holders = {member.replica_id: member for member in members}
        launch.synced = _synced_members(launch, members, step)
        if not record.is_final:
            launch.synced_at_finish = set()
        launch.has_trained = True
        launch.previous_step = 0
        launch.waiting_since = inf
        for member in members:
            if member.launch is not launch:
                self._launches.assign(member, launch)
        if launch is not job.launch:
            job.launch = launch
            self._launches.set_latest(job.job_id, launch)
        return start


def _reached_step(job: Job, launch: Launch[Member]) -> int:
    """Return the highest step that the launch has reached.

    Heartbeats report a lower step once a script reloads a checkpoint, so the recorded progress counts too.
    """
    step = launch.current_record().step
    return max(step, job.health.progress.step) if launch.has_trained and launch is job.launch else step


def _synced_members(launch: Launch[Member], members: Sequence[Member], step: int) -> set[Member]:
    """Return the members that are up to date at ``step``, or once were and have missed no quorum since."""
    # A replica that returns from a partition can be far ahead of all that have missed no quorum.
    has_any_kept_up = any(replica.step >= step - 1 for replica in launch.synced)
    still_synced = launch.synced if has_any_kept_up else set()
    return {member for member in members if 0 < step <= member.step or member in still_synced}


def _is_retry(launch: Launch[Member], members: Sequence[Member], step: int, reached: int) -> bool:
    """Return whether members at ``step`` are only completing steps that a peer has already committed."""
    # If a connection breaks during a collective, only some replicas commit the step. Repeating it is not a
    # rollback.
    if step == reached - 1 and any(map(launch.is_holder, members)):
        return True
    # A has finished at step 100, while B, which was in all of its quorums, has only counted 97. B may run its
    # remaining steps. A replica that has restarted and never caught up may not.
    return (
        launch.record.is_final
        and step < reached
        and any(member in launch.synced_at_finish and launch.is_holder(member) for member in members)
    )


def _may_be_source(member: Member, own: Launch[Member], following: Launch[Member]) -> bool:
    """Return whether the members of ``following`` may heal from a member that is still completing ``own``.

    A replica that calls ``shutdown()`` and joins again begins a launch, even if it only means to return to
    its peers. That is ruled out once the launch has trained, or if it has another launch ID.
    """
    origin = member.provenance or NO_PROVENANCE
    is_relaunch = bool(origin.launch_id) and following.previous_phase is not own.record
    if following.has_trained or is_relaunch:
        return False
    return _is_retry(own, [member], member.step, own.current_record().step)


def _are_late(job: Job, launch: Launch[Member], participants: Sequence[Participant]) -> bool:
    """Return whether the launch has ended, and none of the participants is still training in it."""
    if not launch.current_record().is_final:
        return False
    members = [job.members[participant.replica_id] for participant in participants]
    step = max([participant.step for participant in participants])
    reached = _reached_step(job, launch)
    continues = any(participant.round > 1 and participant.step >= reached for participant in participants)
    return not (continues or _is_retry(launch, members, step, reached))


def _obey_rejection(members: Sequence[Member]) -> bool:
    """Return whether any member's release is recent enough to understand that it must not train."""
    return any(member.provenance or member.health.report for member in members)


def _is_ambiguous_arrival(member: Member) -> bool:
    """Return whether a member of a finished job could be either a late starter or part of a new run."""
    origin = member.provenance or NO_PROVENANCE
    return not (origin.launch_id or origin.is_restart or _has_requested_before(member))


def _has_taken_part(member: Member) -> bool:
    """Return whether a member may have its launch's state, and so cannot begin another launch."""
    return _has_requested_before(member) or (member.joined_during_training and member.step > 0)


def _has_requested_before(member: Member) -> bool:
    return member.request is not None and member.request.round > 1


def _may_return(member: Member, now: float) -> bool:
    """Return whether a member may still rejoin with its training state.

    If its connection closed and it did not reconnect soon, its processes have almost certainly exited.
    """
    is_closed = member.cause is not None and member.cause.kind is CauseKind.CONNECTION_LOST
    is_gone = is_closed and now - member.state_since > RECONNECT_S
    return not (member.has_exited or is_gone or member.health.quarantine)


def _may_wait(launch: Launch[Member], members: Sequence[Member], limit_s: float, now: float) -> bool:
    """Return whether to keep delaying a quorum for absent replicas.

    The delay is limited to ``limit_s``, and to about half the timeout of the members' quorum requests.
    """
    asked_at = min([member.health.asked_at for member in members])
    # ``waiting_since`` is ``inf`` before a wait. The wait starts over once all members have sent new
    # requests.
    launch.waiting_since = max(asked_at, min(launch.waiting_since, now))
    left_s = min([member.request_expires_at for member in members]) - now
    return now - launch.waiting_since < min(limit_s, left_s)


def _why_lost(launch: Launch[Member], members: Sequence[Member], step: int) -> str:
    ahead = [holder for holder in launch.holders.values() if holder.step > step]
    if not ahead and any(map(launch.is_holder, members)):
        return "its replicas loaded an earlier state"
    causes = [
        f"replica {holder.replica_id}: {holder.cause or 'no quorum request'}"
        for holder in ahead[:NAMES_SHOWN_MAX]
    ]
    return "no running replica has the newer state" + (f" ({'; '.join(causes)})" if causes else "")
