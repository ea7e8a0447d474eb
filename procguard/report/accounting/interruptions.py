"""Records the events that interrupt training: a replica drops out, or the job stalls.

Such an event becomes an incident, and begins a *pause* that lasts until the next commit. A *member* is a
replica that is training. A job without replicas has one member, whose name is empty. A failure is *unseen* if
it has to be inferred, because the node that would have reported it was lost.

Each lighthouse has its own *feed* of events, so a member of an older feed has not been seen since a takeover.
``record.accounted_at`` is normally the time of the last commit. A pause's ``keys`` are the incidents that pay
for it. A *note* and an *origin* are a launcher's explanations of an incident (see ``causes``).
"""

from __future__ import annotations

from msgspec.structs import replace

from procguard.report.accounting.causes import (
    attribute_to_origin,
    explain,
)
from procguard.report.accounting.incidents import (
    add_incident,
    is_down,
    update_incidents,
)
from procguard.report.accounting.pauses import (
    assign_time,
    open_pause,
)
from procguard.report.record import (
    SPANS_MAX,
    LaunchRecord,
    Member,
    Span,
)
from procguard.wire.feed_messages import EventCause, EventKind, FeedEvent

LOST_UNSEEN = "lost together with the lighthouse"
NODE_LOST = "node lost"


def apply_dropout(record: LaunchRecord, event: FeedEvent, at: float) -> None:
    """Add the incident of a replica that has failed, left or been excluded, and begin its pause.

    The event arrives at ``at``, but the incident began earlier: with the replica's stall, at the time in a
    launcher's note, or when the replica was last known to be alive.
    """
    name = event.replica
    member = record.members.get(event.replica)
    note = None if event.kind is EventKind.EXCLUSION else record.early_notes.pop(name, None)
    began_at = min(at - event.seconds, note.began_at if note else at)
    stall = next(
        (incident for incident in record.incidents if incident.kind == "stall" and incident.back_s is None),
        None,
    )
    if member is not None and stall is not None and stall.replica == name:
        began_at = stall.at
        if note or event.kind is not EventKind.DEPARTURE:
            update_incidents(
                record,
                lambda incident: incident is stall,
                lambda incident: replace(incident, is_superseded=True),
            )
    elif member is not None and member.feed != record.feeds[-1] and record.pause is not None:
        began_at = record.pause.marked_at  # no lighthouse was there to notice
    elif member is None and not name and event.cause is EventCause.UNSEEN and record.pause is not None:
        # Only the next round reveals this loss. The node was last known to be alive when the attempt ended.
        began_at = next(
            (incident.at for incident in record.incidents if incident.ends(record.attempt)), began_at
        )
    began_at = min(at, max(began_at, record.accounted_at or record.began_at))
    # Once the next commit was overdue, the job was no longer computing but waiting for the detection.
    due_at = record.accounted_at + record.step_s if record.accounted_at and record.timed_steps else at
    if not name and event.kind is EventKind.FAILURE and record.pause is None:
        began_at = min(began_at, due_at)
    was_training = remove_member(record, name, began_at)
    key = add_incident(record, event, began_at)
    if was_training:
        pause = open_pause(record, at)
        # A failure during normal training discards the step in progress, so that step's time is repeated.
        if event.kind is EventKind.DEPARTURE or pause.seconds or stall:
            assign_time(pause, pause.category, began_at)
        else:
            assign_time(pause, "repeated", min(began_at, due_at))
        assign_time(pause, "detection", at)
        pause.category = "restart"
        pause.needs_quorum = True
        # If the replica fails while it rejoins, this pause belongs to the new failure alone.
        since = record.accounted_at or 0.0
        pause.keys &= {
            incident.key for incident in record.incidents if incident.replica != name or incident.at >= since
        }
        pause.keys.add(key)
    if member is not None and member.origin is not None:
        attribute_to_origin(record, record.incidents[-1], member.origin)
    if note is not None:
        explain(record, record.incidents[-1], note)


def apply_stall(record: LaunchRecord, event: FeedEvent, at: float) -> None:
    """Add a stall as an incident, unless another incident explains the pause."""
    pause = open_pause(record, at)
    if pause.keys:  # an incident already explains this pause
        update_incidents(
            record,
            lambda incident: (
                incident.key in pause.keys and incident.kind == "stall" and incident.replica == event.replica
            ),
            lambda incident: replace(incident, line=event.detail),
        )
    else:
        pause.category = "stalls"
        pause.keys.add(
            add_incident(record, event, max(at - event.seconds, record.accounted_at or record.began_at))
        )


def add_unseen_failure(record: LaunchRecord, name: str, hosts: tuple[str, ...], at: float) -> None:
    """Record a failure that no lighthouse has reported."""
    undetected_s = max(0.0, at - (record.accounted_at or at))
    event = FeedEvent(EventKind.FAILURE, record.step, name, hosts, LOST_UNSEEN if name else NODE_LOST)
    apply_dropout(record, event._replace(seconds=undetected_s, cause=EventCause.UNSEEN), at)


def without_bystanders(record: LaunchRecord, event: FeedEvent) -> FeedEvent | None:
    """Return the event with the hosts at fault, or None if the record already includes its cause.

    A *bystander* is a host or rank that dropped out only because another node of its replica was lost.
    ``NOT_BACK`` means that some of a replica's ranks did not reconnect to a new lighthouse.
    """
    name = event.replica
    member = record.members.get(event.replica)
    if name and not event.hosts:  # a new lighthouse knows the replica only from its peers' last quorum
        if member is not None:
            return event._replace(
                hosts=lost_hosts(record, name, member), text=LOST_UNSEEN, cause=EventCause.UNSEEN
            )
        if len(record.feeds) > 1:
            return None
    elif member is not None and event.cause is EventCause.NOT_BACK:  # its hosts did come back
        if gone := tuple(host for host in member.hosts if host not in event.hosts):
            return event._replace(hosts=gone, text=LOST_UNSEEN, cause=EventCause.UNSEEN)
    elif member is None and event.cause is EventCause.RANK_TERMINATED:  # it was waiting for a lost node
        down = [incident for incident in record.incidents if is_down(incident, name)]
        if down and {*down[-1].hosts}.isdisjoint(event.hosts):
            return None
    return event


def lost_hosts(record: LaunchRecord, name: str, member: Member) -> tuple[str, ...]:
    """Return the hosts to blame for a failure of ``member`` that no lighthouse has seen.

    A failure goes unrecorded because the node that would have recorded it is the one that was lost.
    """
    if not name:  # only if no other node has seen steps, in which case the first one was the writer
        return member.hosts[:1]
    # A server is the token and the host of the launcher that runs a lighthouse.
    previous = record.previous_server
    if previous is not None and previous != record.server and previous[1] in member.hosts:
        return (previous[1],)
    return member.hosts


def remove_member(record: LaunchRecord, name: str, at: float) -> bool:
    """Remove a member and record how long it trained on its hosts. Return whether it was a member."""
    if (member := record.members.pop(name, None)) is not None:
        record.spans += [Span(host, member.since, max(at, member.since)) for host in member.hosts]
        del record.spans[:-SPANS_MAX]
    return member is not None
