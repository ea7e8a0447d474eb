"""Tells launchers whether their job has ended, and which replica groups they can stop. Does no I/O.

A *launch* is one start of a job by the user, with all its restarts, and an *epoch* is one start of the
lighthouse. In a job with replicas, each launcher periodically sends the status of its node's groups, and
``Core`` calls ``report``. With replica A on node 0 and B on node 1:

1. Both launchers report a running group. The answer has a *view*, a summary of the launch's ``JobRecord``.
2. The lighthouse restarts. Each report carries the last view that its launcher has received, from which
   ``_restore`` recovers the record.
3. A completes training, and its *departure* records why and at which step it left. The view is now *final*:
   no replica may train again. If B is only just restarting, the answer lists it as *obsolete*, to be stopped.
4. A saves the model. Until it exits, the answer tells node 1 that other groups are still running.
5. Node 0 reports exit code 0 for A. The job has *succeeded*, and the launchers exit.
"""

from __future__ import annotations

from math import inf

from procguard.lighthouse.events import Outbox
from procguard.lighthouse.ids import IdSequence
from procguard.lighthouse.member_list import MemberList
from procguard.lighthouse.members import Member
from procguard.lighthouse.outcome.launch import Launch, Node
from procguard.lighthouse.outcome.obsolete import is_idle_restart, is_obsolete
from procguard.lighthouse.outcome.record import GROUPS_KEPT_MAX, has_succeeded
from procguard.lighthouse.outcome.remarks import remarks
from procguard.wire.outcome_messages import JobOutcome, LaunchReport, LaunchStatus, OutcomeView

__all__ = ["Launchers", "is_idle_restart"]


class Launchers:
    def __init__(self, join_timeout_s: float, members: MemberList, ids: IdSequence, outbox: Outbox) -> None:
        self._join_timeout_s = join_timeout_s
        self._members = members
        self._launches = members.launches
        self._ids = ids
        self._first_epoch = ids.epoch
        """The epoch at startup. ``ids.epoch`` rises later if a client has seen a higher one."""
        self._outbox = outbox

    def report(self, peer: bytes, report: LaunchReport, now: float) -> None:
        """Apply a launcher's report, and send a reply over the connection ``peer``."""
        # A launch keeps an entry per node rank, so this bounds its memory.
        if report.node_rank >= GROUPS_KEPT_MAX:
            return
        launch = self._launch_of(report, now)
        if launch is None:
            # Without a view, the launcher keeps reporting until its launch can be decided.
            self._outbox.send(peer, LaunchStatus(self._ids.epoch, report.serial, None))
            return
        if launch.early_feed and not launch.is_running(now):
            # These events were sent before any replica joined, and none of their groups is still running. So
            # they are from an earlier command that has failed, and must stay out of this job's report.
            launch.early_feed = None
        launch.current_record().replicas = report.replicas
        if report.last_outcome_view is not None and report.epoch < self._ids.epoch:
            self._restore(launch, report, report.last_outcome_view, now)
        _record_groups(launch, report, now)
        if (job := self._members.jobs.get(report.job_id)) is not None:
            # A late report from an older launch must not move the job back to that launch.
            job.launch = self._launches.latest.get(report.job_id, launch)
        self._answer(peer, launch, report, now)

    def _launch_of(self, report: LaunchReport, now: float) -> Launch[Member] | None:
        """Return the launch that a launcher belongs to, or None if that cannot be decided yet.

        Normally, a known launch ID keeps its launch, and an unknown one begins a new launch if the job has
        ended. The branches are the three exceptions.
        """
        launches = self._launches
        latest = launches.latest.get(report.job_id)
        with_same_id = launches.find(report.job_id, report.launch_id)
        is_new_launcher = report.last_outcome_view is None
        if with_same_id is not None:
            if is_new_launcher and _is_requeued(with_same_id, now):
                launches.forget(report.job_id, report.launch_id)
        elif latest is not None and not is_new_launcher:
            # The ID is unknown only because the lighthouse has restarted.
            launches.register_id(report.job_id, report.launch_id, latest)
        elif latest is not None and report.has_per_node_launch_id and _node_missed_job_end(latest, report):
            # Each node has made up its own ID, so this may be a slow node of the finished launch. If the job
            # is being run again instead, one of the other nodes will begin a new launch during this wait.
            latest.waiting_since = min(latest.waiting_since, now)
            if not latest.is_running(now) and now - latest.waiting_since < self._join_timeout_s:
                return None
            latest.waiting_since = inf
            launches.register_id(report.job_id, report.launch_id, latest)
        return launches.get_or_create(report.job_id, report.launch_id)

    def _restore(self, launch: Launch[Member], report: LaunchReport, known: OutcomeView, now: float) -> None:
        """Merge ``known``, a launcher's copy of an earlier lighthouse's record, and count any lost steps.

        For example, node 0 is cut off with the old lighthouse, and trains up to step 80. This lighthouse
        forms its first quorum at step 60, its ``inherited_step``. Only when node 0 returns does it learn that
        20 steps were lost.
        """
        record = launch.record
        record.restore(known, has_trained=launch.has_trained)
        if launch.restored_at is None:
            launch.restored_at = now
        step = known.step
        if known.is_final and step <= launch.inherited_step + 1:
            return  # a replica had finished, and this lighthouse's quorum only took the same last step
        # If this lighthouse has only raised its own epoch, a node that it knows has missed nothing.
        was_cut_off = report.epoch < self._first_epoch or report.node_rank not in launch.nodes
        if launch.has_trained and was_cut_off and step > launch.inherited_step:
            record.lost_steps += step - launch.inherited_step
            record.last_rollback = (
                f"went back from step {step} to step {launch.inherited_step}: node {report.node_rank} "
                "was cut off when the lighthouse moved or restarted"
            )
            launch.inherited_step = step

    def _answer(self, peer: bytes, launch: Launch[Member], report: LaunchReport, now: float) -> None:
        """Send the job's outcome, and remember what this node has been told."""
        view = launch.view(now)
        launch.ended_at = min(launch.ended_at, now) if view.is_final else inf
        obsolete = [
            group.group
            for group in report.groups
            if is_obsolete(launch, view, group, self._join_timeout_s, now)
        ]
        launch.nodes[report.node_rank] = launch.nodes[report.node_rank]._replace(obsolete=tuple(obsolete))
        is_running_elsewhere = launch.is_running(now, exclude_node=report.node_rank)
        other_groups_running = is_running_elsewhere or launch.awaits_exit_code(now, report.node_rank)
        if (
            _is_exiting_after_job_end(view, report, other_groups_running)
            and len(launch.notified_groups) < GROUPS_KEPT_MAX
        ):
            launch.notified_groups.update([(report.node_rank, group.group) for group in report.groups])
        status = LaunchStatus(self._ids.epoch, report.serial, view, tuple(obsolete), other_groups_running)
        console_lines = remarks(launch, report.replicas)
        self._outbox.send(peer, status._replace(remarks=console_lines))


def _record_groups(launch: Launch[Member], report: LaunchReport, now: float) -> None:
    """Record which of a node's groups are running, and how the others have ended."""
    for group in report.groups:
        # A script with several training loops (phases) leaves the job after each, so a reported departure
        # may date from an earlier phase. Ignore the departure until the group's process has exited.
        is_outdated = launch.previous_phase and group.exit_code is None
        launch.record.report(group._replace(departure=None) if is_outdated else group, report.node_rank)
        member = launch.members.get(group.group)
        if group.exit_code is not None and member and not member.live:
            member.has_exited = True
    running = [group.group for group in report.groups if group.exit_code is None]
    launch.nodes[report.node_rank] = Node(now, tuple(running))


def _is_exiting_after_job_end(view: OutcomeView, report: LaunchReport, other_groups_running: bool) -> bool:
    """Return whether a launcher is about to exit because the job has ended.

    If so, the next launcher on the same node may begin a new launch.
    """
    need_not_wait = not other_groups_running or has_succeeded(view.departures)
    return view.is_final and need_not_wait and all(group.exit_code is not None for group in report.groups)


def _is_requeued(launch: Launch[Member], now: float) -> bool:
    """Return whether a new launcher that reuses the ID of ``launch`` is resuming a stopped job.

    The launch ID stays the same when a scheduler requeues a job.
    """
    is_stopped = launch.current_record().outcome(is_running=True) is JobOutcome.STOPPED
    return is_stopped and not launch.is_running(now)


def _node_missed_job_end(launch: Launch[Member], report: LaunchReport) -> bool:
    """Return whether the job has finished, and no launcher of this node has exited with that news."""
    record = launch.current_record()
    is_informed = any((report.node_rank, group.group) in launch.notified_groups for group in report.groups)
    return record.is_final and bool(record.finishers) and record.replicas > 0 and not is_informed
