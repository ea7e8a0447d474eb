"""Decides which launch each replica and quorum belongs to, and detects rollbacks. Does no I/O.

A *launch* is one run of a job, including all replica restarts. A *member* is a replica that has joined the
lighthouse (the quorum server).

The *launcher*, ``procguard-run``, gives each replica a launch ID to send when it joins. If the job has
finished or was stopped, a new ID begins a new launch. If the job is running or has failed, the replica joins
the latest launch, whatever its ID. Nodes therefore need not agree on an ID, and a job that is resubmitted
after a failure continues the same launch, so that any lost steps are detected.

Without a launch ID, a replica that arrives after the job has finished may be late, or the user may be running
the job again. The lighthouse decides by the replica's history:

- If the replica reports that it was restarted after a failure, it is late.
- If the replica finished the last launch or was not part of it, a new launch begins.
- If the replica was part of the last launch but did not finish, the lighthouse waits for more replicas, whose
  arrival would indicate a new launch. If none arrive, it rejects the replica.

A launch's *holders* are the members of its last quorum, which hold the training state. A quorum that starts
at an earlier step than they have reached is a *rollback*. ``admit_quorum`` delays it while a holder may
return.

A member's *provenance* comes from its launcher: the launch ID, a group name that survives restarts, and the
*attempt*, which changes with each restart. A request's ``round`` counts the quorum requests of its process,
so a value above 1 shows that the process has not just started. A record is *final* once the job has ended.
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
    NAMES_SHOWN_MAX,
    CauseKind,
    Hello,
    LeaveReason,
    Participant,
    Provenance,
    Reason,
    StopScope,
    clipped,
)
from procguard.wire.outcome_messages import Departure, JobOutcome

JOBS_KEPT_MAX = 2_000
IDS_KEPT_MAX = 20_000
RECONNECT_S = 12.0
"""How long a disconnected member may take to reconnect. Members retry at least every 10 seconds."""
_NO_PROVENANCE = Provenance()
_DEFAULT_LEAVE_REASONS = (LeaveReason.FINISHED, LeaveReason.STOPPED, LeaveReason.JOB_STOPPED)
"""The reason to assume if a replica leaves without giving one, indexed by ``StopScope``."""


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


class Launches:
    """The launches of all jobs. A launch outlives its members."""

    def __init__(self, join_timeout_s: float, outbox: Outbox) -> None:
        self._join_timeout_s = join_timeout_s
        self._outbox = outbox
        self.latest: dict[str, Launch[Member]] = {}
        """The latest launch by job ID."""
        self._by_id: dict[tuple[str, str], Launch[Member]] = {}

    def find(self, job_id: str, launch_id: str) -> Launch[Member] | None:
        return self._by_id.get((job_id, launch_id))

    def register_id(self, job_id: str, launch_id: str, launch: Launch[Member]) -> None:
        _insert_bounded(self._by_id, (job_id, launch_id), launch, IDS_KEPT_MAX)

    def forget(self, job_id: str, launch_id: str) -> None:
        del self._by_id[job_id, launch_id]

    def get_or_create(self, job_id: str, launch_id: str) -> Launch[Member]:
        """Return the launch with this ID. An unknown ID joins the latest launch, unless that has ended."""
        launch = self.find(job_id, launch_id)
        if launch is None:
            launch = self.latest.get(job_id)
            # With ``is_running=True``, a failed launch counts as running, and so is continued.
            outcome = launch.current_record().outcome(is_running=True) if launch else None
            if launch is None or outcome is not JobOutcome.RUNNING:
                launch = self._begin(job_id, launch)
            self.register_id(job_id, launch_id, launch)
        return launch

    def _begin(self, job_id: str, previous: Launch[Member] | None) -> Launch[Member]:
        launch = Launch(previous)
        _insert_bounded(self.latest, job_id, launch, JOBS_KEPT_MAX)
        return launch

    # --- members

    def joined(self, job: Job, member: Member, hello: Hello, earlier: Member | None) -> None:
        """Assign a member to a launch. If its process is rejoining, ``earlier`` is its old ``Member``."""
        # The process is new if nothing shows earlier contact with this lighthouse or a previous one.
        is_new = earlier is None and hello.claim is None and not (hello.rounds or hello.epoch)
        latest = self.latest.get(job.job_id)
        if is_new and latest is not None and _is_late_rank(latest, member, hello.group_rank):
            self._assign(member, latest)
            job.launch = latest
            return
        launch = (earlier and earlier.launch) or self._launch_of(job.job_id, member, is_new=is_new)
        last = launch.members.get(member.group)
        # The group was evicted, and no exit was reported. A new process implies that exit, whereas the same
        # process returns with its state and so remains a holder.
        if last is not None and not last.live and not last.has_exited:
            if is_new:
                last.has_exited = True
            elif launch.is_holder(last):
                launch.holders[member.replica_id] = member
                member.step = last.step
                member.is_restarting = last.is_restarting
        if is_new:
            origin = member.provenance or _NO_PROVENANCE
            departure = launch.record.departures.get(member.group)
            # The replica's previous process may be on record as having finished training. If it was then
            # killed, for example by a signal, the training still counts as finished. If the script itself
            # returned an error code, it has declared failure. Without a launcher, these cases look the same,
            # so assume a failure.
            # ``exited_attempt`` is the last attempt in which the script exited deliberately.
            has_crashed = origin.launch_id and departure and origin.exited_attempt != departure.attempt
            launch.current_record().restarted(member.group, revoke_finish=not has_crashed)
            # ``departed`` adds this attempt's ranks to the set, which ``_is_late_rank`` reads.
            _insert_bounded(launch.started_ranks, member.group, (origin.attempt, set()), GROUPS_KEPT_MAX)
        self._assign(member, launch)
        job.launch = self.latest.get(job.job_id, launch)

    def _launch_of(self, job_id: str, member: Member, *, is_new: bool) -> Launch[Member]:
        """Return the launch of a joining member, and begin one if the module's rules call for that."""
        origin = member.provenance or _NO_PROVENANCE
        launch = self.latest.get(job_id)
        if origin.launch_id:
            if launch is not None and not is_new and self.find(job_id, origin.launch_id) is None:
                # A restarted lighthouse has forgotten the launch IDs.
                self.register_id(job_id, origin.launch_id, launch)
            launch = self.get_or_create(job_id, origin.launch_id)
        if launch is None:
            return self._begin(job_id, None)
        if not is_new or not _begins_next_launch(launch, member.group, origin):
            return launch
        following = self._begin(job_id, launch)
        if origin.launch_id:
            # The script has begun another training loop. Its launchers keep running, so move them and their
            # IDs along.
            following.previous_phase = launch.record
            following.nodes = launch.nodes
            following.record.replicas = launch.record.replicas
            self._by_id |= {key: following for key, known in self._by_id.items() if known is launch}
        return following

    def _assign(self, member: Member, launch: Launch[Member]) -> None:
        member.launch = launch
        launch.record.has_members = True
        _insert_bounded(launch.members, member.group, member, GROUPS_KEPT_MAX)

    def departed(self, member: Member, reason: LeaveReason, is_main: bool | None = None) -> None:
        """Record that a rank has left or exited. The first rank's ``reason`` applies to the whole replica.

        ``is_main`` is whether the rank is the job's main process, or None if it did not state that.
        """
        launch = member.launch
        attempt = (member.provenance or _NO_PROVENANCE).attempt
        if launch is None:
            return
        if member.has_exited:
            # Another rank has already recorded the departure, but this one may be the main process.
            launch.record.record_role(Departure(member.group, reason, member.step, attempt, is_main=is_main))
            return
        if member.group in launch.started_ranks:
            started_attempt, departed_ranks = launch.started_ranks[member.group]
            if started_attempt == attempt:
                departed_ranks.update(member.slots)
        # A replica that leaves before an operator's stop request has reached it has finished, not stopped.
        missed_drain = bool(member.stop_reason) and member.stop_sent_step is None
        reason = reason or _DEFAULT_LEAVE_REASONS[StopScope.NONE if missed_drain else member.stop_scope]
        was_holder = launch.is_holder(member)
        member.has_exited = True
        record = launch.current_record()
        if was_holder and reason is not LeaveReason.FAILED and member.step == record.step - 1:
            ahead = [holder for holder in launch.holders.values() if holder.step == record.step]
            if not record.is_final and all(holder.has_exited for holder in ahead):
                # This member left one step short of the job's highest step. If all replicas that reached that
                # step are gone, lower the job's step to this member's step. Otherwise, the job could never
                # count as ended.
                launch.holders = {
                    name: holder for name, holder in launch.holders.items() if holder not in ahead
                }
                record.resumed(member.step)
        if was_holder and reason is LeaveReason.FINISHED:
            # The replicas that have kept up with this one may still run their remaining steps. See
            # ``_is_retry``.
            launch.synced_at_finish = launch.synced
        record.depart(Departure(member.group, reason, member.step, attempt, is_main=is_main))

    # --- quorums

    def admit_quorum(
        self, job: Job, participants: Sequence[Participant], now: float
    ) -> QuorumStart | Waiting:
        """Decide whether a quorum may form now. Unless the result is ``Waiting``, the caller must form it."""
        members = [job.members[participant.replica_id] for participant in participants]
        launch = self._launch_for(job, members)
        step = max([participant.step for participant in participants])
        reached = _reached_step(job, launch)
        is_retry = _is_retry(launch, members, step, reached)
        if _are_late(job, launch, participants):
            if _obey_rejection(members):
                return self._reject_late(job, launch, members, now)
            # These replicas arrived after the job ended, but they run an older version of ProcGuard that
            # would ignore a rejection and train anyway. Track their training as a new launch.
            launch = self._begin(job.job_id, launch)
            reached = 0
        lost = 0 if is_retry else max(0, reached - step)
        if lost and (waiting := self._wait_for_newer_state(job, launch, members, step, now)):
            return waiting
        return self._start(job, launch, members, step, lost)

    def reject_too_few(self, job: Job, participants: Sequence[Participant]) -> QuorumStart | None:
        """Reject replicas that are too few for a quorum if their job has ended, because no peer will come.

        Return None if they must keep waiting, as the first replicas of a new run do.
        """
        members = [job.members[participant.replica_id] for participant in participants]
        launch = self._launch_for(job, members)
        if not _are_late(job, launch, participants) or not _obey_rejection(members):
            return None
        return None if all(map(_is_ambiguous_arrival, members)) else self._rejection(job, launch, members)

    def _launch_for(self, job: Job, members: Sequence[Member]) -> Launch[Member]:
        """Return the launch of the most advanced member, preferring launches that have not ended."""
        latest = self.latest.get(job.job_id) or self._begin(job.job_id, None)
        steps: dict[Launch[Member], int] = {}
        for member in members:
            # A new process without a launch ID was assigned only provisionally, and follows the latest
            # launch.
            is_tied = (member.provenance or _NO_PROVENANCE).launch_id or (
                member.request and member.request.round > 1
            )
            launch = member.launch if member.launch and is_tied else latest
            steps[launch] = max(steps.get(launch, 0), member.step)
        if len(steps) == 1:
            return next(iter(steps))

        def rank(launch: Launch[Member]) -> tuple[bool, int, bool]:
            record = launch.current_record()
            return not record.is_final or steps[launch] >= record.step, steps[launch], launch is latest

        return max(steps, key=rank)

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

    def _start(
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
        # The *synced* members were up to date when they entered a quorum, and have missed none since.
        # A replica that returns from a partition can be far ahead of those that have missed no quorum.
        stayed = launch.synced if any(replica.step >= step - 1 for replica in launch.synced) else set()
        launch.synced = {member for member in members if 0 < step <= member.step or member in stayed}
        if not record.is_final:
            launch.synced_at_finish = set()
        launch.has_trained = True
        launch.previous_step = 0
        launch.waiting_since = inf
        for member in members:
            if member.launch is not launch:
                self._assign(member, launch)
        if launch is not job.launch:
            job.launch = launch
            _insert_bounded(self.latest, job.job_id, launch, JOBS_KEPT_MAX)
        return start


def _is_late_rank(launch: Launch[Member], member: Member, rank: int) -> bool:
    """Return whether a rank is only now joining, although others of its attempt have already finished.

    That happens if they resume from the final checkpoint, and so need no quorum.
    """
    origin = member.provenance or _NO_PROVENANCE
    last = launch.record.departures.get(member.group)
    attempt, ranks = launch.started_ranks.get(member.group, ("", set()))
    if not (origin.launch_id and ranks and last and last.reason is LeaveReason.FINISHED):
        return False
    return last.attempt == attempt == origin.attempt and rank not in ranks


def _begins_next_launch(launch: Launch[Member], group: str, origin: Provenance) -> bool:
    """Return whether the arrival of a new process of ``group`` begins another launch."""
    record = launch.current_record()
    outcome = record.outcome(is_running=True)
    if outcome is not JobOutcome.FINISHED:
        # Without a launcher, a start after a stop is deliberate. With one, ``get_or_create`` has decided by
        # ID.
        return outcome is JobOutcome.STOPPED and not origin.launch_id
    last = record.departures.get(group)
    # ``has_returned`` means that the group has already restarted since that departure.
    has_finished = last is not None and last.reason is LeaveReason.FINISHED and not last.has_returned
    if last is not None and has_finished and last.attempt == origin.attempt:
        # The same process is rejoining after it finished, so its script is starting another training phase.
        return not _is_phase_behind(launch, last)
    is_unknown = last is None and group not in launch.members
    return not (origin.launch_id or origin.is_restart) and (has_finished or is_unknown)


def _is_phase_behind(launch: Launch[Member], last: Departure) -> bool:
    """Return whether a restarted script is entering a training phase that the job has already finished.

    A *phase* is one of a script's training loops, such as pretraining or fine-tuning. If a replica crashes in
    phase 2, its script restarts from the top. Its first loop then loads the peers' state and trains with them
    until they finish phase 2. Its second loop must not begin a new launch, because phase 2 is already done.
    """
    attempts = [(finisher.group, finisher.attempt) for finisher in launch.record.finishers]
    attempts += [
        (name, member.provenance.attempt)
        for name, member in launch.members.items()
        if member.live and member.provenance
    ]
    return not launch.has_finished_previous_phase(last.group, last.attempt) and any(
        launch.has_finished_previous_phase(*attempt) for attempt in attempts
    )


def _reached_step(job: Job, launch: Launch[Member]) -> int:
    """Return the highest step that the launch has reached.

    Heartbeats report a lower step once a script reloads a checkpoint, so the recorded progress counts too.
    """
    step = launch.current_record().step
    return max(step, job.health.progress.step) if launch.has_trained and launch is job.launch else step


def _is_retry(launch: Launch[Member], members: Sequence[Member], step: int, reached: int) -> bool:
    """Return whether members at ``step`` are only completing steps that a peer has already committed."""
    # If a connection breaks during a collective, only some replicas commit the step. Repeating it is not a
    # rollback.
    if step == reached - 1 and any(map(launch.is_holder, members)):
        return True
    return (
        launch.record.is_final
        and step < reached
        and any(member in launch.synced_at_finish and launch.is_holder(member) for member in members)
    )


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
    origin = member.provenance or _NO_PROVENANCE
    return (
        not (origin.launch_id or origin.is_restart)
        and member.request is not None
        and member.request.round <= 1
    )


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


def _insert_bounded(table: dict[Any, Any], key: Any, value: Any, count_max: int) -> None:
    table.pop(key, None)
    table[key] = value
    if len(table) > count_max:
        del table[next(iter(table))]
