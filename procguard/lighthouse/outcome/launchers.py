"""Tells launchers whether their job has ended, and which replica groups they can stop. Does no I/O.

A *launcher* is the process that starts and restarts the replica groups of one node. It reports their status
periodically to the lighthouse (the quorum server), which replies using this module. A *launch* is one run of
the job, including all replica restarts.

A *view* is a summary of the launch's ``JobRecord``. Each launcher sends back the last view that it has
received, from which a new lighthouse recovers the record. A view is *final* once the job has ended. A
*holder* is a member of the last quorum, and so has the training state.
"""

from __future__ import annotations

from math import inf

from procguard.exit_codes import DONE
from procguard.lighthouse.events import Outbox
from procguard.lighthouse.ids import IdSequence
from procguard.lighthouse.member_list import MemberList
from procguard.lighthouse.members import Member
from procguard.lighthouse.outcome.launch import UNRESPONSIVE_GRACE_S, Launch, Node
from procguard.lighthouse.outcome.record import GRACEFUL, GROUPS_KEPT_MAX, JobRecord, deciders, has_succeeded
from procguard.lighthouse.outcome.remarks import remarks
from procguard.wire.outcome_messages import GroupReport, JobOutcome, LaunchReport, LaunchStatus, OutcomeView


class Launchers:
    def __init__(self, join_timeout_s: float, members: MemberList, ids: IdSequence, outbox: Outbox) -> None:
        self._join_timeout_s = join_timeout_s
        self._members = members
        self._launches = members.launches
        self._ids = ids
        self._first_epoch = ids.epoch
        self._outbox = outbox

    def report(self, peer: bytes, report: LaunchReport, now: float) -> None:
        """Apply a launcher's report, and send a reply over the connection ``peer``."""
        if report.node_rank >= GROUPS_KEPT_MAX:
            return
        launch = self._launch_of(report, now)
        if launch is None:
            # Without a view, the launcher keeps reporting until its launch can be decided.
            self._outbox.send(peer, LaunchStatus(self._ids.epoch, report.serial, None))
            return
        if launch.early_feed and not launch.is_running(now):  # the notes are from an earlier command
            launch.early_feed = None
        record = launch.current_record()
        record.replicas = report.replicas
        if report.last_outcome_view is not None and report.epoch < self._ids.epoch:
            self._restore(launch, report, report.last_outcome_view, now)
        for group in report.groups:
            # A script with several training phases leaves the job after each phase, so a reported departure
            # may date from an earlier phase. Ignore the departure until the group's process has exited.
            is_outdated = launch.previous_phase and group.exit_code is None
            record.report(group._replace(departure=None) if is_outdated else group, report.node_rank)
            member = launch.members.get(group.group)
            if group.exit_code is not None and member and not member.live:
                member.has_exited = True
        running = [group.group for group in report.groups if group.exit_code is None]
        launch.nodes[report.node_rank] = Node(now, tuple(running))
        if (job := self._members.jobs.get(report.job_id)) is not None:
            job.launch = self._launches.latest.get(report.job_id, launch)
        view = launch.view(now)
        launch.ended_at = min(launch.ended_at, now) if view.is_final else inf
        obsolete = [group.group for group in report.groups if self._is_obsolete(launch, view, group, now)]
        launch.nodes[report.node_rank] = Node(now, tuple(running), tuple(obsolete))
        other_groups_running = launch.is_running(now, report.node_rank) or launch.awaits_exit_code(
            now, report.node_rank
        )
        if (
            _is_exiting_after_job_end(view, report, other_groups_running)
            and len(launch.notified_groups) < GROUPS_KEPT_MAX
        ):
            launch.notified_groups.update([(report.node_rank, group.group) for group in report.groups])
        status = LaunchStatus(self._ids.epoch, report.serial, view, tuple(obsolete), other_groups_running)
        self._outbox.send(peer, status._replace(remarks=remarks(launch, report.replicas)))

    def _restore(self, launch: Launch[Member], report: LaunchReport, known: OutcomeView, now: float) -> None:
        """Merge ``known``, a launcher's copy of an earlier lighthouse's record, and count any lost steps."""
        record = launch.record
        record.restore(known, has_trained=launch.has_trained)
        if launch.restored_at is None:
            launch.restored_at = now
        step = known.step
        if known.is_final and step <= launch.inherited_step + 1:
            step = 0  # the others only had their last step left
        # ``inherited_step`` is the furthest that this lighthouse knows its predecessors to have got. If a
        # node that was cut off knows of a later step, the job has gone back without noticing it.
        is_returning = report.epoch < self._first_epoch or report.node_rank not in launch.nodes
        if launch.has_trained and is_returning and step > launch.inherited_step:
            record.lost_steps += step - launch.inherited_step
            record.last_rollback = (
                f"went back from step {step} to step {launch.inherited_step}: node {report.node_rank} "
                "was cut off when the lighthouse moved or restarted"
            )
            launch.inherited_step = step

    def _launch_of(self, report: LaunchReport, now: float) -> Launch[Member] | None:
        """Return the launch that a launcher belongs to, or None if that cannot be decided yet.

        A launcher that first reports after the job has finished is ambiguous. Its node may have started late,
        or the user may be running the job again.
        """
        launches = self._launches
        latest = self._launches.latest.get(report.job_id)
        named = launches.find(report.job_id, report.launch_id)
        if named is not None and report.last_outcome_view is None and _is_requeued(named, now):
            launches.forget(report.job_id, report.launch_id)
        is_unknown = named is None
        is_new = is_unknown and report.last_outcome_view is None
        if (
            is_new
            and report.has_per_node_launch_id
            and latest is not None
            and _node_missed_job_end(latest, report)
        ):
            # This node has not seen the job end, so it may be late. If the job is being run again instead,
            # one of the other nodes will begin a new launch during this wait.
            latest.waiting_since = min(latest.waiting_since, now)
            if not latest.is_running(now) and now - latest.waiting_since < self._join_timeout_s:
                return None
            latest.waiting_since = inf
            launches.register_id(report.job_id, report.launch_id, latest)
        # A restarted lighthouse has forgotten the launch IDs.
        elif report.last_outcome_view is not None and is_unknown and latest is not None:
            launches.register_id(report.job_id, report.launch_id, latest)
        return launches.get_or_create(report.job_id, report.launch_id)

    def _is_obsolete(self, launch: Launch[Member], view: OutcomeView, group: GroupReport, now: float) -> bool:
        """Return whether a group can be stopped, because the job has ended and needs nothing more from it."""
        # If the main process fails after training, restarted groups get a limited time to save the model.
        is_redo_overdue = now - launch.ended_at > UNRESPONSIVE_GRACE_S and launch.record.lacks_only_main
        if not (is_concluded(view) or is_redo_overdue) or _has_left(launch.record, group):
            return False
        # No replica has joined the lighthouse, so only the launchers' reports are available.
        if not launch.record.has_members:
            return is_idle_restart(view, group)
        member = launch.members.get(group.group)
        # If the group has never joined, it may just be slow to start. Give it time to join and exit on its
        # own, unless it has already been restarted.
        if member is None:
            return group.is_restart or now - launch.ended_at > self._join_timeout_s
        # A group that joined but missed the last quorum can be stopped. However, if the launch never formed a
        # quorum because no steps were left to train, let the up-to-date groups exit on their own.
        if not launch.is_holder(member):
            return launch.has_trained or not member.live or member.step < view.step
        if not member.live and now - max(member.state_since, launch.ended_at) > UNRESPONSIVE_GRACE_S:
            return True  # an evicted replica has had enough time to save its state
        finishers = {departure.group for departure in view.departures}
        # The members in ``synced_at_finish`` had kept up with the finisher, and may run their remaining
        # steps.
        is_far_behind = member.step < view.step - 1 and member not in launch.synced_at_finish
        if is_far_behind and finishers.isdisjoint([holder.group for holder in launch.holders.values()]):
            # A replica that was wrongly presumed dead has finished the job. Meanwhile, the other replicas
            # rolled back to an older state. Stop them, because they are only repeating finished work.
            return True
        return member.step < view.step and (not member.live or member.overdue(now, self._join_timeout_s))


def is_concluded(view: OutcomeView) -> bool:
    """Return whether the job has ended and no replica needs a restart.

    A script may do more work after its last training step, such as saving the model. If that work fails in
    the main process, a replica must be restarted to redo the work.
    """
    if view.outcome is not JobOutcome.FINISHED:
        return view.is_final
    return view.is_final and any(
        departure.exit_code in (None, DONE) for departure in deciders(view.departures)
    )


def is_idle_restart(view: OutcomeView, group: GroupReport) -> bool:
    """Return whether the job has succeeded, and ``group`` was restarted but has not trained since."""
    return view.is_final and has_succeeded(view.departures) and group.is_restart and group.step is None


def _has_left(record: JobRecord, group: GroupReport) -> bool:
    """Return whether the group's current processes have left the job gracefully."""
    departure = record.departures.get(group.group)
    if departure is None or departure.reason not in GRACEFUL or departure.has_returned:
        return False
    # The departed processes have exited, and the report describes new ones that have not trained yet.
    is_replacement = departure.exit_code is not None and group.step is None and group.departure is None
    return not is_replacement


def _is_exiting_after_job_end(view: OutcomeView, report: LaunchReport, other_groups_running: bool) -> bool:
    """Return whether a launcher is about to exit because the job has ended.

    If so, the next launcher on the same node may begin a new launch.
    """
    is_settled = not other_groups_running or has_succeeded(view.departures)
    return view.is_final and is_settled and all(group.exit_code is not None for group in report.groups)


def _is_requeued(launch: Launch[Member], now: float) -> bool:
    """Return whether a new launcher that reuses the ID of ``launch`` is resuming a stopped job.

    The launch ID stays the same when a scheduler requeues a job.
    """
    is_stopped = launch.current_record().outcome(is_running=True) is JobOutcome.STOPPED
    return is_stopped and not launch.is_running(now)


def _node_missed_job_end(launch: Launch[Member], report: LaunchReport) -> bool:
    record = launch.current_record()
    is_informed = any((report.node_rank, group.group) in launch.notified_groups for group in report.groups)
    return record.is_final and bool(record.finishers) and record.replicas > 0 and not is_informed
