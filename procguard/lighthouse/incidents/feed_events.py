"""Describes changes to a job as events of its feed."""

from __future__ import annotations

import re

from procguard.lighthouse.members import Job, Member, Slot
from procguard.wire.divergence import divergence_among, outvoted_among
from procguard.wire.feed_messages import EventKind, FeedEvent
from procguard.wire.messages import CauseKind, Divergence, LeaveReason, Notice, Quorum

HOSTS_MAX = 64
_FRAME = re.compile(r'^  File "(.*)", line (\d+), in (.*)$', re.MULTILINE)


def add_quorum(job: Job, quorum: Quorum, has_failed: bool, now: float) -> None:
    feed = job.feed(now)
    members = {each.replica_id: each.incarnation for each in quorum.participants}
    if members == feed.members and not (has_failed or feed.has_lost_member):
        return
    for name in sorted(feed.members.keys() - members.keys()):
        member = job.members[name]
        quarantine = member.health.quarantine
        why = f"quarantined: {quarantine.blame.reason}" if quarantine else "did not join the quorum in time"
        idle_s = 0.0 if quarantine else member.watchdog.idle_s(now)
        kind = EventKind.FAILURE if quarantine else EventKind.EXCLUSION
        feed.add(_event(kind, job, member, why, idle_s), now)
        job.health.record_dropout(name, why, now)
    if feed.has_lost_member and quorum.directive and quorum.directive.lost_step:
        # An exit report can name a later step than the last heartbeat did.
        feed.commit(quorum.directive.lost_step, job.health.progress.full_size, now)
    sources = _heal_sources(quorum)
    for name, incarnation in members.items():
        if feed.members.get(name) != incarnation:
            feed.diverged.discard(name)
            event = _event(EventKind.JOIN, job, job.members[name], str(incarnation))
            feed.add(event._replace(detail=sources.get(name, "")), now)
    feed.add(_event(EventKind.QUORUM, job, None, ""), now)
    feed.members, feed.has_lost_member = members, False


def add_end(job: Job, member: Member, notice: Notice, slot: Slot | None, now: float) -> None:
    """``slot`` is the rank that failed or left, if the cause is a single rank."""
    feed, cause = job.feed(now), notice.cause
    if notice.has_finished:
        feed.finished_step = notice.step
    if notice.left and feed.finished_step == job.health.progress.step:
        kind = EventKind.FINISH  # a launcher stops the replicas that a finished job no longer needs
    elif not notice.left or cause.leave_reason is LeaveReason.FAILED:
        kind = EventKind.FAILURE
    else:
        is_silent_exit = cause.leave_reason is LeaveReason.UNSTATED and cause.signal is None
        kind = EventKind.FINISH if notice.has_finished or is_silent_exit else EventKind.DEPARTURE
    undetected_s = 0.0
    if cause.kind in (CauseKind.STALLED, CauseKind.STOPPED):
        undetected_s = job.health.progress.gap_s(now)
    elif kind is EventKind.FAILURE:
        undetected_s = now - min([each.heartbeat_at for each in member.slots.values()], default=now)
    event = _event(kind, job, member, str(cause), undetected_s)
    feed.add(event._replace(hosts=(slot.process.host,)) if slot else event, now)
    if feed.members.pop(member.replica_id, None) is not None:
        feed.has_lost_member = True
        if not notice.left_in_good_order:
            job.health.record_dropout(member.replica_id, str(cause), now)


def add_divergence(job: Job, divergence: Divergence, now: float) -> None:
    """Add each replica once, although every later check finds the same difference."""
    feed = job.feed(now)
    for name in divergence.odd if divergence.majority else ("",):
        # Without a majority, a replica that is known to have diverged explains the difference.
        if name in feed.diverged or (not name and feed.diverged.intersection(divergence.odd)):
            continue
        if name in divergence.healing:
            text = "diverged from the majority, and heals from it"
        else:
            feed.diverged.add(name)
            text = "diverged from the majority, and is not healed" if name else "diverged without a majority"
        feed.add(_event(EventKind.DIVERGENCE, job, job.members.get(name), text), now)


def add_stall(job: Job, name: str, reason: str, now: float) -> None:
    event = _event(EventKind.STALL, job, job.members.get(name), reason, job.health.progress.gap_s(now))
    job.feed(now).add(event, now)


def _event(kind: EventKind, job: Job, member: Member | None, text: str, seconds: float = 0.0) -> FeedEvent:
    progress, stall = job.health.progress, job.health.stall
    name = member.replica_id if member else ""
    hosts = sorted({slot.process.host for slot in member.slots.values()})[:HOSTS_MAX] if member else ()
    line = _own_frame(stall.stack) if stall and stall.stack_replica_id == name else ""
    return FeedEvent(kind, progress.step, name, (*hosts,), text, line, max(0.0, seconds), progress.full_size)


def _own_frame(stack: str) -> str:
    """Return the innermost frame of a formatted stack, preferably one outside the libraries."""
    frames = _FRAME.findall(stack)
    own = [frame for frame in frames if "/lib/python" not in frame[0]]
    return "".join(f"{path.rpartition('/')[2]}:{line} in {name}" for path, line, name in (own or frames)[-1:])


def _heal_sources(quorum: Quorum) -> dict[str, str]:
    """Return the source that ``client.step.heal_plan`` first assigns to rank 0 of each outdated replica."""
    newest = max((each.step, each.committed_in) for each in quorum.participants)
    sources = [each.replica_id for each in quorum.participants if (each.step, each.committed_in) == newest]
    outvoted = outvoted_among(quorum.participants, divergence_among(quorum.participants))
    sources = [name for name in sources if name not in outvoted] or sources
    behind = [each for each in quorum.participants if (each.step, each.committed_in) != newest]
    return {
        each.replica_id: sources[(nth + each.commit_failures) % len(sources)]
        for nth, each in enumerate(behind)
    }
