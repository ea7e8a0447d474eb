"""Reports a job's progress and outcome to its launchers, and names the replica groups they can stop. No I/O.

A *launcher* starts and restarts the replica groups of one node. A *launch* is one start of the job, including
all replica restarts. The launch's *record* holds the newest committed step and each group's last departure.
A *departure* describes how a group left the job.
"""

from __future__ import annotations

from math import inf

from procguard.exit_codes import DONE
from procguard.lighthouse.events import Outbox
from procguard.lighthouse.ids import IdSequence
from procguard.lighthouse.member_list import MemberList
from procguard.lighthouse.outcome.launch import SUSPICION_S, Launch, Node
from procguard.lighthouse.outcome.record import GRACEFUL, GROUPS_KEPT_MAX, JobRecord
from procguard.wire.outcome_messages import GroupReport, JobOutcome, LaunchReport, LaunchStatus, OutcomeView


class Launchers:
    """Handles the reports that launchers send about their replica groups."""

    def __init__(self, join_timeout_s: float, members: MemberList, ids: IdSequence, outbox: Outbox) -> None:
        self._join_timeout_s = join_timeout_s
        self._members = members
        self._launches = members.launches
        self._ids = ids
        self._outbox = outbox

    def report(self, peer: bytes, report: LaunchReport, now: float) -> None:
        """Update the record with a launcher's report, and answer it."""
        if report.node_rank >= GROUPS_KEPT_MAX:
            return
        launch = self._launch_of(report, now)
        if launch is None:
            self._outbox.send(peer, LaunchStatus(self._ids.epoch, report.serial, None))
            return
        record = launch.current_record()
        record.replicas = report.replicas
        if report.known is not None and report.epoch < self._ids.epoch:
            record.restore(report.known, has_trained=launch.has_trained)
        for group in report.groups:
            # A script may train in phases, and leave the job after each one. Ignore the departure of a group
            # that is still running, because it may date from the previous phase.
            is_outdated = launch.previous_phase and group.exit_code is None
            record.report(group._replace(departure=None) if is_outdated else group)
            if (
                group.exit_code is not None
                and (member := launch.members.get(group.group))
                and not member.live
            ):
                member.has_exited = True
        running = [group.group for group in report.groups if group.exit_code is None]
        launch.nodes[report.node_rank] = Node(now, tuple(running))
        if (job := self._members.jobs.get(report.job_id)) is not None:
            job.launch = self._launches.latest.get(report.job_id, launch)
        view = launch.view(now)
        launch.ended_at = min(launch.ended_at, now) if view.is_final else inf
        obsolete = [group.group for group in report.groups if self._is_obsolete(launch, view, group, now)]
        others_run = launch.is_running(now, report.node_rank) or launch.awaits_finisher(now, report.node_rank)
        if _exits_informed(view, report, others_run) and len(launch.informed) < GROUPS_KEPT_MAX:
            launch.informed.update([(report.node_rank, group.group) for group in report.groups])
        self._outbox.send(
            peer, LaunchStatus(self._ids.epoch, report.serial, view, tuple(obsolete), others_run)
        )

    def _launch_of(self, report: LaunchReport, now: float) -> Launch | None:
        """Return the launch that a launcher belongs to.

        Return None while it is unclear whether the launcher started late and belongs to a launch that has
        ended, or is the first launcher of a new launch.
        """
        launches, latest = self._launches, self._launches.latest.get(report.job_id)
        named = launches.find(report.job_id, report.launch_id)
        if named is not None and report.known is None and _is_requeued(named, now):
            launches.forget(report.job_id, report.launch_id)
        is_unknown = named is None
        is_new = is_unknown and report.known is None
        if is_new and report.may_be_late and latest is not None and _missed_end(latest, report):
            latest.waiting_since = min(latest.waiting_since, now)
            if not latest.is_running(now) and now - latest.waiting_since < self._join_timeout_s:
                return None
            latest.waiting_since = inf
            launches.name(report.job_id, report.launch_id, latest)
        elif report.known is not None and is_unknown and latest is not None:  # the lighthouse has restarted
            launches.name(report.job_id, report.launch_id, latest)
        return launches.open(report.job_id, report.launch_id)

    def _is_obsolete(self, launch: Launch, view: OutcomeView, group: GroupReport, now: float) -> bool:
        """Return whether a group can neither train nor save anything that the job still needs."""
        if not is_concluded(view) or _has_left(launch.record, group):
            return False
        if not launch.record.has_members:
            return is_idle_restart(view, group)
        member = launch.members.get(group.group)
        # A group that has not joined may still be starting. It gets ``JobFinished`` when it joins.
        if member is None:
            return group.is_restart or now - launch.ended_at > self._join_timeout_s
        # A replica outside the last quorum is obsolete. The exception is a live replica that resumed at the
        # job's last step, if this launch has not formed a quorum yet.
        if not launch.is_holder(member):
            return launch.has_trained or not member.live or member.step < view.step
        if not member.live and now - max(member.state_since, launch.ended_at) > SUSPICION_S:
            return True  # the replica was evicted at the last step, and has had time to save its state
        finishers = {each.group for each in view.departures}
        is_far_behind = member.step < view.step - 1 and member not in launch.synced_at_finish
        if is_far_behind and finishers.isdisjoint([each.group for each in launch.holders.values()]):
            # Another replica was evicted, and the last quorum rolled back to an earlier step. The evicted
            # replica then finished training, so the job no longer needs this group.
            return True
        return member.step < view.step and (not member.live or member.overdue(now, self._join_timeout_s))


def is_concluded(view: OutcomeView) -> bool:
    """Return whether the job has ended and no replica needs a restart.

    A restart is needed if every replica that finished training then failed in the code after its training
    loop.
    """
    if view.outcome is not JobOutcome.FINISHED:
        return view.is_final
    return view.is_final and any(each.exit_code in (None, DONE) for each in view.departures)


def is_idle_restart(view: OutcomeView, group: GroupReport) -> bool:
    """Return whether the job has ended successfully, and this group has restarted but reported no step."""
    has_succeeded = any(each.exit_code == DONE for each in view.departures)
    return view.is_final and has_succeeded and group.is_restart and group.step is None


def _has_left(record: JobRecord, group: GroupReport) -> bool:
    departure = record.departures.get(group.group)
    if departure is None or departure.reason not in GRACEFUL or departure.has_returned:
        return False
    is_replacement = departure.exit_code is not None and group.step is None and group.departure is None
    return not is_replacement


def _exits_informed(view: OutcomeView, report: LaunchReport, others_run: bool) -> bool:
    """Return whether a launcher is about to exit and knows that the job has ended.

    If so, the next launcher on its node may start a new launch. If not, the next launcher is assumed to
    have started late and to belong to the old launch.
    """
    is_settled = not others_run or any(each.exit_code == DONE for each in view.departures)
    return view.is_final and is_settled and all(group.exit_code is not None for group in report.groups)


def _is_requeued(launch: Launch, now: float) -> bool:
    """Return whether a new launcher with this launch's ID resumes the job after a stop.

    A scheduler that requeues a job keeps its launch ID.
    """
    is_stopped = launch.current_record().outcome(is_running=True) is JobOutcome.STOPPED
    return is_stopped and not launch.is_running(now)


def _missed_end(launch: Launch, report: LaunchReport) -> bool:
    record = launch.current_record()
    is_informed = any((report.node_rank, group.group) in launch.informed for group in report.groups)
    return record.is_final and bool(record.finishers) and record.replicas > 0 and not is_informed
