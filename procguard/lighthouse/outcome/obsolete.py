"""Decides which replica groups a launcher can stop, once their job has ended. Does no I/O.

Replica A completes the last step, 100, and leaves the job. ``Launchers`` then calls ``is_obsolete`` for each
group in each launcher's report:

- A is saving the model, so it keeps running.
- B is a *holder*, a member of the last quorum, and is at step 99. It may take its last step.
- C crashed at step 90, and is still restarting. It has nothing left to do, so it is *obsolete*.

If A's save fails, a restarted group must redo it, so for a while none is obsolete.

``view`` is the job's outcome. It ``is_final`` once training has ended, and its ``departures`` describe the
replicas that ended it, here A. The ``deciders`` among them are those with the main process.
"""

from __future__ import annotations

from procguard.exit_codes import DONE
from procguard.lighthouse.members import Member
from procguard.lighthouse.outcome.launch import UNRESPONSIVE_GRACE_S, Launch
from procguard.lighthouse.outcome.record import GRACEFUL, JobRecord, deciders, has_succeeded
from procguard.wire.outcome_messages import GroupReport, JobOutcome, OutcomeView


def is_obsolete(
    launch: Launch[Member], view: OutcomeView, group: GroupReport, join_timeout_s: float, now: float
) -> bool:
    """Return whether a group can be stopped, because the job has ended and needs nothing more from it."""
    # If the main process fails after training, restarted groups get a limited time to save the model.
    is_save_overdue = now - launch.ended_at > UNRESPONSIVE_GRACE_S and launch.record.lacks_only_main
    if not (_needs_no_restart(view) or is_save_overdue):
        return False
    if _has_left(launch.record, group):
        return False  # it is running the rest of its script
    # No replica has joined the lighthouse, so only the launchers' reports are available.
    if not launch.record.has_members:
        return is_idle_restart(view, group)
    member = launch.members.get(group.group)
    # If the group has never joined, it may just be slow to start. Give it time to join and exit on its
    # own, unless it has already been restarted.
    if member is None:
        return group.is_restart or now - launch.ended_at > join_timeout_s
    # A group that joined but missed the last quorum can be stopped. However, if the launch never formed a
    # quorum because no steps were left to train, let the up-to-date groups exit on their own.
    if not launch.is_holder(member):
        return launch.has_trained or not member.live or member.step < view.step
    return _is_holder_obsolete(launch, view, member, join_timeout_s, now)


def _is_holder_obsolete(
    launch: Launch[Member], view: OutcomeView, member: Member, join_timeout_s: float, now: float
) -> bool:
    """Return whether a member of the last quorum should get no more time to finish on its own."""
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
    return member.step < view.step and (not member.live or member.overdue(now, join_timeout_s))


def _needs_no_restart(view: OutcomeView) -> bool:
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
