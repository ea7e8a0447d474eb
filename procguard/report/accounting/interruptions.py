"""Records the events that interrupt training: a replica drops out, or the job stalls.

Such an event becomes an *incident* in the launch's record, and opens a *pause*, which lasts from the last
commit to the next one. ``assign_time(pause, category, t)`` books the pause's time up to ``t``. With steps of
1 s, ``apply_dropout`` does this:

    10.0    The last commit, which is ``record.accounted_at``.
    10.4    Replica b dies, so the incident begins. 10.0 to 10.4 is "repeated", as that step is discarded.
    15.4    The event arrives, with ``seconds=5`` for the time undetected. 10.4 to 15.4 is "detection".
            From here on, time counts as "restart", until ``membership`` records the next quorum.

A *member* is a replica that is training. A job without replicas has one member, whose name is empty. A
failure is ``UNSEEN`` if it has to be inferred, because the node that would have reported it was lost. Each
lighthouse has its own *feed* of events, so ``record.feeds`` grows when a lost lighthouse is replaced.

``events`` passes each dropout through ``without_bystanders``, and then to ``apply_dropout``.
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
    Incident,
    LaunchRecord,
    Member,
    Note,
    Span,
)
from procguard.wire.feed_messages import EventCause, EventKind, FeedEvent

LOST_UNSEEN = "lost together with the lighthouse"
NODE_LOST = "node lost"


def apply_dropout(record: LaunchRecord, event: FeedEvent, at: float) -> None:
    """Add the incident of a replica that has failed, left or been excluded, as reported at ``at``."""
    name = event.replica
    member = record.members.get(name)
    # A note is a launcher's diagnosis, which can arrive before the lighthouse's event.
    note = None if event.kind is EventKind.EXCLUSION else record.early_notes.pop(name, None)
    stall = _ongoing_stall(record)
    own_stall = stall if member is not None and stall is not None and stall.replica == name else None
    # A stall that ends in the replica's failure was part of that failure, and is not listed. A departure
    # is such a failure only with a note, which shows that the launcher has terminated hung workers.
    if own_stall is not None and (note or event.kind is not EventKind.DEPARTURE):
        update_incidents(
            record,
            lambda incident: incident is own_stall,
            lambda incident: replace(incident, is_superseded=True),
        )
    estimate = _last_known_alive(record, event, note, at) if own_stall is None else own_stall.at
    began_at = _clamp_start(record, event, estimate, at)
    was_training = remove_member(record, name, began_at)
    key = add_incident(record, event, began_at)
    if was_training:
        _pause_training(record, event, key, began_at, detected_at=at, was_stalled=stall is not None)
    # Apply what the launchers have already reported about the cause (see ``causes``).
    if member is not None and member.origin is not None:
        attribute_to_origin(record, record.incidents[-1], member.origin)
    if note is not None:
        explain(record, record.incidents[-1], note)


def _ongoing_stall(record: LaunchRecord) -> Incident | None:
    stalls = (incident for incident in record.incidents if incident.kind == "stall")
    return next((stall for stall in stalls if not stall.has_recovered), None)


def _last_known_alive(record: LaunchRecord, event: FeedEvent, note: Note | None, at: float) -> float:
    """Estimate when the replica dropped out."""
    member = record.members.get(event.replica)
    is_one_world = not event.replica
    if record.pause is not None:
        if member is not None and member.feed != record.feeds[-1]:
            # It vanished while no lighthouse was running, so take the end of the time that is booked.
            return record.pause.marked_at
        if member is None and is_one_world and event.cause is EventCause.UNSEEN:
            # A node is missing from the restart. It was last seen when its attempt was interrupted.
            for incident in record.incidents:
                if incident.ends(record.attempt):
                    return incident.at
    return min(at - event.seconds, note.began_at if note else at)


def _clamp_start(record: LaunchRecord, event: FeedEvent, estimate: float, at: float) -> float:
    """Return the incident's start, which must lie between the last commit and the event."""
    began_at = min(at, max(estimate, record.accounted_at or record.began_at))
    is_one_world = not event.replica
    if is_one_world and event.kind is EventKind.FAILURE and record.pause is None:
        # A step needs all ranks, so the failure had happened by the time that the step was overdue.
        return min(began_at, _next_commit_due(record, default=at))
    return began_at


def _next_commit_due(record: LaunchRecord, default: float) -> float:
    return record.accounted_at + record.step_s if record.accounted_at and record.timed_steps else default


def _pause_training(
    record: LaunchRecord,
    event: FeedEvent,
    key: str,
    began_at: float,
    detected_at: float,
    *,
    was_stalled: bool,
) -> None:
    """Book the time up to the detection of incident ``key``, and make that incident pay for the pause."""
    pause = open_pause(record, detected_at)
    was_paused = bool(pause.seconds) or was_stalled
    if event.kind is EventKind.DEPARTURE or was_paused:
        assign_time(pause, pause.category, until=began_at)
    else:
        # The step in progress is discarded. Once it was overdue, the job was no longer computing but waiting.
        assign_time(pause, "repeated", until=min(began_at, _next_commit_due(record, default=detected_at)))
    assign_time(pause, "detection", until=detected_at)
    pause.category = "restart"
    pause.needs_quorum = True
    # ``pause.keys`` are the incidents that pay. If the replica was rejoining after an older failure, its join
    # has added that one, which the new failure now replaces.
    last_commit_at = record.accounted_at or 0.0
    pause.keys &= {
        incident.key
        for incident in record.incidents
        if incident.replica != event.replica or incident.at >= last_commit_at
    }
    pause.keys.add(key)


def apply_stall(record: LaunchRecord, event: FeedEvent, at: float) -> None:
    """Add a stall as an incident, unless another incident explains the pause."""
    pause = open_pause(record, at)
    if pause.keys:  # only update the source line at which this replica is stuck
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
    """
    name = event.replica
    member = record.members.get(name)
    if name and not event.hosts:
        # A new lighthouse misses a replica that it knows only by name, from its peers' last quorum.
        if member is not None:
            return event._replace(
                hosts=lost_hosts(record, name, member), text=LOST_UNSEEN, cause=EventCause.UNSEEN
            )
        if len(record.feeds) > 1:  # it is not a member, so the previous lighthouse has reported its end
            return None
    elif member is not None and event.cause is EventCause.NOT_BACK:
        # Only some of its ranks have reconnected to a new lighthouse. ``event.hosts`` has those that did.
        if gone := tuple(host for host in member.hosts if host not in event.hosts):
            return event._replace(hosts=gone, text=LOST_UNSEEN, cause=EventCause.UNSEEN)
    elif member is None and event.cause in (EventCause.RANK_TERMINATED, EventCause.NOT_BACK):
        # If the replica is already down because of another host, this rank was only waiting for that host.
        down = [incident for incident in record.incidents if is_down(incident, name)]
        if down and {*down[-1].hosts}.isdisjoint(event.hosts):
            return None
    return event


def lost_hosts(record: LaunchRecord, name: str, member: Member) -> tuple[str, ...]:
    """Return the hosts to blame for a failure of ``member`` that no lighthouse has seen.

    A failure goes unrecorded because the node that would have recorded it is the one that was lost.
    """
    if not name:
        # Without replicas, this happens only if no other node has seen steps. The first node kept the record.
        return member.hosts[:1]
    # If another launcher runs the lighthouse now, blame the host that ran the previous one.
    if record.previous_server is not None and record.previous_server != record.server:
        _, lighthouse_host = record.previous_server
        if lighthouse_host in member.hosts:
            return (lighthouse_host,)
    return member.hosts


def remove_member(record: LaunchRecord, name: str, at: float) -> bool:
    """Remove a member and record how long it trained on its hosts. Return whether it was a member."""
    if (member := record.members.pop(name, None)) is not None:
        record.spans += [Span(host, member.since, max(at, member.since)) for host in member.hosts]
        del record.spans[:-SPANS_MAX]
    return member is not None
