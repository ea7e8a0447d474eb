"""Describes changes to a job as events of its feed.

The *feed* is the list of events from which the job's launchers build its report. The lighthouse calls an
``add_*`` function when a quorum forms, a replica (*member*) fails or leaves, states diverge, or the job
stalls.

A replica has *diverged* if its state checksum differs from its peers', and is *outvoted* if it differs from a
strict majority. It *heals* by loading the state of a peer, its *source*.

So that each change is reported once, ``feed.Feed`` remembers the last quorum's remaining ``members``, whether
it ``has_lost_member`` since, and which replicas are known to be ``diverged`` or ``stopping``.
``record_dropout`` lets ``health.assessment`` blame a missing replica if the job then stalls.
"""

from __future__ import annotations

import re

from procguard.exit_codes import STOPPED
from procguard.lighthouse.members import Job, Member, Slot
from procguard.wire.divergence import divergence_among, is_verification, outvoted_among
from procguard.wire.feed_messages import EventCause, EventKind, FeedEvent
from procguard.wire.messages import Cause, CauseKind, Divergence, LeaveReason, Notice, Quorum

HOSTS_MAX = 64
_FRAME = re.compile(r'^  File "(.*)", line (\d+), in (.*)$', re.MULTILINE)


def add_quorum(job: Job, quorum: Quorum, has_failed: bool, now: float) -> None:
    """Add a new quorum, preceded by the replicas that it leaves out and those that join it.

    Nothing is added if the members are unchanged, unless the last step ``has_failed`` or lost a member.
    """
    feed = job.feed(now)
    members = {participant.replica_id: participant.incarnation for participant in quorum.participants}
    if members == feed.members and not (has_failed or feed.has_lost_member):
        return
    for name in sorted(feed.members.keys() - members.keys()):
        _add_left_out(job, name, now)
    # ``lost_step`` is the step that the job had reached, if this quorum starts from an earlier one.
    if feed.has_lost_member and quorum.directive and quorum.directive.lost_step:
        # An exit report can name a later step than the last heartbeat did. Add that commit, so that the
        # job's report counts all steps that are now lost.
        feed.commit(quorum.directive.lost_step, job.health.progress.full_size, now)
    sources = _heal_sources(quorum)
    outvoted = outvoted_among(quorum.participants, divergence=None)
    for name, incarnation in members.items():
        if feed.members.get(name) != incarnation:
            feed.stopping.discard((name, incarnation))
            # A replica states itself that it is still outvoted, because that may have been found by an
            # earlier lighthouse, or before the replica was left out of a quorum.
            if name in outvoted:
                feed.diverged.add(name)
            else:
                feed.diverged.discard(name)
            event = _event(EventKind.JOIN, job, job.members[name], str(incarnation))
            feed.add(event._replace(detail=sources.get(name, "")), now)
    feed.add(_event(EventKind.QUORUM, job, None, ""), now)
    _add_diverged_survivors(job, quorum, now)
    feed.members = members
    feed.has_lost_member = False


def _add_left_out(job: Job, name: str, now: float) -> None:
    """Add why a live replica is missing from a new quorum: it is stopping, quarantined or late."""
    feed = job.feed(now)
    member = job.members[name]
    quarantine = member.health.quarantine
    if quarantine:
        why = f"quarantined: {quarantine.blame.reason}"
        feed.add(_event(EventKind.FAILURE, job, member, why), now)
        job.health.record_dropout(name, why, now)
    elif member.stop_sent_step is not None:  # it saves its state before it leaves
        feed.stopping.add((name, member.incarnation))
        cause = Cause(CauseKind.LEFT, text=member.stop_reason)
        feed.add(_event(EventKind.DEPARTURE, job, member, str(cause)), now)
    else:
        why = "did not join the quorum in time"
        feed.add(_event(EventKind.EXCLUSION, job, member, why, member.watchdog.idle_s(now)), now)
        job.health.record_dropout(name, why, now)


def add_end(job: Job, member: Member, notice: Notice, slot: Slot | None, now: float) -> None:
    """Add that a member has failed, departed early or finished.

    ``slot`` is the rank that failed or left, if the cause is a single rank.
    """
    feed = job.feed(now)
    cause = notice.cause
    if notice.has_finished:
        feed.finished_step = notice.step
    kind = _kind_of_end(job, member, notice, now)
    membership = (member.replica_id, member.incarnation)
    # ``_add_left_out`` has already added this replica's departure.
    if membership in feed.stopping:
        feed.stopping.remove(membership)
        if kind is EventKind.DEPARTURE:
            return
    undetected_s = 0.0
    # A hung or suspended trainer's listener keeps sending heartbeats, so measure from the last commit.
    if cause.kind in (CauseKind.STALLED, CauseKind.STOPPED):
        undetected_s = job.health.progress.gap_s(now)
    elif kind is EventKind.FAILURE:
        undetected_s = now - min([slot.heartbeat_at for slot in member.slots.values()], default=now)
    event = _event(kind, job, member, str(cause), undetected_s)._replace(
        cause=_event_cause(cause, member, slot)
    )
    feed.add(event._replace(hosts=(slot.process.host,)) if slot else event, now)
    if feed.members.pop(member.replica_id, None) is not None:
        feed.has_lost_member = True
        if not notice.left_in_good_order:  # it may have broken off a step
            job.health.record_dropout(member.replica_id, str(cause), now)


def _kind_of_end(job: Job, member: Member, notice: Notice, now: float) -> EventKind:
    """Classify a member's end. It has ``left`` if it announced its exit, and otherwise was found dead."""
    feed = job.feed(now)
    cause = notice.cause
    # Launchers stop the replicas that a finished job no longer needs (the *obsolete* ones). One that is still
    # starting up cannot announce its exit, but has not failed.
    is_training = member.replica_id in feed.members
    if not is_training and member.launch and member.launch.is_obsolete(member.group):
        return EventKind.FINISH
    has_job_finished = feed.finished_step == job.health.progress.step
    if notice.left and has_job_finished:
        return EventKind.FINISH
    if not notice.left or cause.leave_reason is LeaveReason.FAILED:
        return EventKind.FAILURE
    # The script has exited with code 0 without calling ``shutdown``, or runs an earlier release.
    is_silent_exit = cause.leave_reason is LeaveReason.UNSTATED and cause.signal is None
    if notice.has_finished or is_silent_exit:
        return EventKind.FINISH
    return EventKind.DEPARTURE  # it was stopped before the end of training, as by a drain


def _event_cause(cause: Cause, member: Member, slot: Slot | None) -> EventCause:
    if cause.kind is CauseKind.LOST_IN_RESTART:
        return EventCause.NOT_BACK
    if cause.exit_code is None or cause.signal is not None:
        return EventCause.OTHER
    # ``STOPPED`` is the exit code for SIGTERM, which the launcher may have sent because another rank failed.
    is_terminated = cause.exit_code == STOPPED and slot is not None and member.group_world_size > 1
    return EventCause.RANK_TERMINATED if is_terminated else EventCause.EXIT_CODE


def add_divergence(job: Job, quorum: Quorum, divergence: Divergence, now: float) -> None:
    """Add each diverged replica once, although every later check finds the same difference.

    A *verification*, which is the comparison that follows a heal, adds no event.
    """
    feed = job.feed(now)
    feed.diverged.difference_update(divergence.healing)
    if is_verification(quorum.participants):  # only the trainer knows whether that is harmless
        return
    differing = divergence.odd
    if not divergence.majority:
        # No replica can be named. If one of them is known to have diverged, the difference is not news.
        is_explained = not feed.diverged.isdisjoint(differing)
        if not is_explained and not feed.has_divergence_without_majority:
            feed.has_divergence_without_majority = True
            feed.add(_event(EventKind.DIVERGENCE, job, None, "diverged without a majority"), now)
        return
    for name in differing:
        if name in feed.diverged:
            continue
        if name in divergence.healing:
            text = "diverged from the majority, and heals from it"
        else:
            feed.diverged.add(name)
            text = "diverged from the majority"
        feed.add(_event(EventKind.DIVERGENCE, job, job.members.get(name), text), now)


def _add_diverged_survivors(job: Job, quorum: Quorum, now: float) -> None:
    """Report if only diverged replicas have the newest state, which thereby becomes the job's."""
    feed = job.feed(now)
    holders = _up_to_date(quorum)
    if {*holders} <= feed.diverged.intersection(outvoted_among(quorum.participants, divergence=None)):
        for name in holders:
            feed.diverged.remove(name)
            text = "had diverged, but no other replica is up to date, so the job continues with its state"
            feed.add(_event(EventKind.DIVERGENCE, job, job.members[name], text), now)


def add_stall(job: Job, name: str, reason: str, now: float) -> None:
    event = _event(EventKind.STALL, job, job.members.get(name), reason, job.health.progress.gap_s(now))
    job.feed(now).add(event, now)


def _event(kind: EventKind, job: Job, member: Member | None, text: str, seconds: float = 0.0) -> FeedEvent:
    progress = job.health.progress
    stall = job.health.stall
    name = member.replica_id if member else ""
    hosts = sorted({slot.process.host for slot in member.slots.values()})[:HOSTS_MAX] if member else ()
    line = _own_frame(stall.stack) if stall and stall.stack_replica_id == name else ""
    event = FeedEvent(kind, progress.step, name, (*hosts,), text, line, max(0.0, seconds), progress.full_size)
    return event._replace(min_replicas=job.min_replicas)


def _own_frame(stack: str) -> str:
    """Return the innermost frame of a formatted stack, preferably one outside the libraries."""
    frames = _FRAME.findall(stack)
    if not frames:
        return ""
    own = [(path, line, name) for path, line, name in frames if "/lib/python" not in path]
    path, line, name = (own or frames)[-1]
    _, _, file_name = path.rpartition("/")
    return f"{file_name}:{line} in {name}"


def _up_to_date(quorum: Quorum) -> list[str]:
    newest = max((participant.step, participant.committed_in) for participant in quorum.participants)
    return [
        participant.replica_id
        for participant in quorum.participants
        if (participant.step, participant.committed_in) == newest
    ]


def _heal_sources(quorum: Quorum) -> dict[str, str]:
    """Return the source that ``client.step.heal_plan`` first assigns to rank 0 of each outdated replica."""
    holders = dict.fromkeys(_up_to_date(quorum))
    outvoted = outvoted_among(quorum.participants, divergence_among(quorum.participants))
    sources = [name for name in holders if name not in outvoted] or [*holders]
    behind = [participant for participant in quorum.participants if participant.replica_id not in holders]
    return {
        healer.replica_id: sources[(index + healer.commit_failures) % len(sources)]
        for index, healer in enumerate(behind)
    }
