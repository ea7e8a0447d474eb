"""Decides which launch each replica belongs to, and records its departure there. Does no I/O.

A lighthouse can outlive a job, so it must tell a restarted replica from a new run under the same job name.
``joined`` and ``departed`` are called as ranks come and go. A replica's launcher gives it a *provenance*: a
launch ID, a group name that survives restarts, and an *attempt*, which changes with each restart.

1. Replica A joins with launch ID "x", which begins a launch.
2. B joins with ID "y". While the job is running or has failed, any ID joins the latest launch. So nodes need
   not agree on an ID, and steps that a resubmitted job has lost are detected.
3. B crashes, and joins again with a new attempt. It stays in the launch.
4. A finishes its training loop, and joins again with the *same* attempt. Its script has begun another
   *phase*, such as fine-tuning, which is a new launch.
5. After the job has finished or was stopped, a replica joins with ID "z". That is a new launch too.

Without a launch ID, a replica that arrives after the finish begins a new launch if it is no restart, and has
finished the last launch or was not part of it. Otherwise, ``quorum_gate`` treats it as late.

``job.launch`` follows the job's latest launch. ``member.launch`` can be older, like B's in step 4. A launch's
*holders* are the members of its last quorum, which hold the training state. Its ``record`` has the
outcome, and ``current_record()`` first updates the step in it from their heartbeats.
"""

from __future__ import annotations

from typing import Any

from procguard.lighthouse.members import Job, Member
from procguard.lighthouse.outcome.launch import Launch
from procguard.lighthouse.outcome.record import GROUPS_KEPT_MAX
from procguard.wire.messages import Hello, LeaveReason, Provenance, StopScope
from procguard.wire.outcome_messages import Departure, JobOutcome

JOBS_KEPT_MAX = 2_000
IDS_KEPT_MAX = 20_000
NO_PROVENANCE = Provenance()
_DEFAULT_LEAVE_REASONS = (LeaveReason.FINISHED, LeaveReason.STOPPED, LeaveReason.JOB_STOPPED)
"""The reason to assume if a replica leaves without giving one, indexed by ``StopScope``."""


class Launches:
    """The launches of all jobs. A launch outlives its members."""

    def __init__(self) -> None:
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
                launch = self.begin(job_id, launch)
            self.register_id(job_id, launch_id, launch)
        return launch

    def begin(self, job_id: str, previous: Launch[Member] | None) -> Launch[Member]:
        launch = Launch(previous)
        self.set_latest(job_id, launch)
        return launch

    def set_latest(self, job_id: str, launch: Launch[Member]) -> None:
        _insert_bounded(self.latest, job_id, launch, JOBS_KEPT_MAX)

    # --- members

    def joined(self, job: Job, member: Member, hello: Hello, earlier: Member | None) -> None:
        """Assign a member to a launch. If its process is rejoining, ``earlier`` is its old ``Member``."""
        # A script's next phase joins from scratch, so it counts as a new process too.
        has_met_a_lighthouse = hello.claim is not None or hello.rounds or hello.epoch
        is_new_process = earlier is None and not has_met_a_lighthouse
        latest = self.latest.get(job.job_id)
        if is_new_process and latest is not None and _is_late_rank(latest, member, hello.group_rank):
            self.assign(member, latest)
            job.launch = latest
            return
        launch = (earlier and earlier.launch) or self._choose_launch(
            job.job_id, member, is_new_process=is_new_process
        )
        _replace_evicted(launch, member, is_new_process=is_new_process)
        if is_new_process:
            _record_new_process(launch, member)
        member.joined_during_training = launch.has_trained and not launch.record.is_final
        self.assign(member, launch)
        job.launch = self.latest.get(job.job_id, launch)

    def _choose_launch(self, job_id: str, member: Member, *, is_new_process: bool) -> Launch[Member]:
        """Return the launch of a joining member, and begin one if the module's rules call for that."""
        origin = member.provenance or NO_PROVENANCE
        launch = self.latest.get(job_id)
        if origin.launch_id:
            if launch is not None and not is_new_process and self.find(job_id, origin.launch_id) is None:
                # A restarted lighthouse has forgotten the launch IDs.
                self.register_id(job_id, origin.launch_id, launch)
            launch = self.get_or_create(job_id, origin.launch_id)
        if launch is None:
            return self.begin(job_id, None)
        if not is_new_process or not _begins_next_launch(launch, member.group, origin):
            return launch
        following = self.begin(job_id, launch)
        if origin.launch_id:
            # The script has begun another training loop. Its launchers keep running, so move them and their
            # IDs along.
            following.previous_phase = launch.record
            following.nodes = launch.nodes
            following.record.replicas = launch.record.replicas
            self._by_id |= {key: following for key, known in self._by_id.items() if known is launch}
        return following

    def assign(self, member: Member, launch: Launch[Member]) -> None:
        member.launch = launch
        launch.record.has_members = True
        _insert_bounded(launch.members, member.group, member, GROUPS_KEPT_MAX)

    def departed(self, member: Member, reason: LeaveReason, is_main: bool | None = None) -> None:
        """Record that a rank has left or exited. The first rank's ``reason`` applies to the whole replica.

        ``is_main`` is whether the rank is the job's main process, or None if it did not state that.
        """
        launch = member.launch
        attempt = (member.provenance or NO_PROVENANCE).attempt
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
            _drop_orphaned_step(launch, member)
        if was_holder and reason is LeaveReason.FINISHED:
            # The replicas that have kept up with this one may still run their remaining steps.
            launch.synced_at_finish = launch.synced
        record.depart(Departure(member.group, reason, member.step, attempt, is_main=is_main))


def _replace_evicted(launch: Launch[Member], member: Member, *, is_new_process: bool) -> None:
    """If ``member``'s group was evicted without an exit report, settle whether its state has survived."""
    evicted = launch.members.get(member.group)
    if evicted is None or evicted.live or evicted.has_exited:
        return
    if is_new_process:
        evicted.has_exited = True
    elif launch.is_holder(evicted):  # it was only cut off or paused, and returns with its state
        launch.holders[member.replica_id] = member
        member.step = evicted.step
        member.is_restarting = evicted.is_restarting


def _record_new_process(launch: Launch[Member], member: Member) -> None:
    """Record that a group has started, and decide whether its previous process still counts as finished.

    A script that is killed after its training loop has still finished training. One that calls
    ``sys.exit(1)`` has declared failure. Without a launcher, these look the same, so assume the failure.
    """
    origin = member.provenance or NO_PROVENANCE
    departure = launch.record.departures.get(member.group)
    # ``exited_attempt`` is the last attempt in which the script exited deliberately.
    may_have_declared_failure = (
        not origin.launch_id or departure is None or origin.exited_attempt == departure.attempt
    )
    launch.current_record().restarted(member.group, revoke_finish=may_have_declared_failure)
    # ``departed`` adds this attempt's ranks to the set, which ``_is_late_rank`` reads.
    _insert_bounded(launch.started_ranks, member.group, (origin.attempt, set()), GROUPS_KEPT_MAX)


def _drop_orphaned_step(launch: Launch[Member], leaving: Member) -> None:
    """Lower the job's step to that of ``leaving``, if all replicas that were one step ahead have exited.

    For example, A commits step 101 and crashes, and B finishes at step 100. Only a departure at the job's
    step ends the job, so it could otherwise never end.
    """
    record = launch.record
    ahead = [holder for holder in launch.holders.values() if holder.step == record.step]
    if not record.is_final and all(holder.has_exited for holder in ahead):
        launch.holders = {name: holder for name, holder in launch.holders.items() if holder not in ahead}
        record.resumed(leaving.step)


def _is_late_rank(launch: Launch[Member], member: Member, rank: int) -> bool:
    """Return whether a rank is only now joining, although others of its attempt have already finished.

    That happens if they resume from the final checkpoint, and so need no quorum.
    """
    origin = member.provenance or NO_PROVENANCE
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


def _insert_bounded(table: dict[Any, Any], key: Any, value: Any, count_max: int) -> None:
    table.pop(key, None)
    table[key] = value
    if len(table) > count_max:
        del table[next(iter(table))]
