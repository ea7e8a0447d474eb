"""Corrects a record's incidents with what the launchers know about their causes.

The lighthouse sees only that a rank has exited. A *note* is a launcher's diagnosis of that failure. An
*origin* is the event for which a launcher has terminated healthy ranks. Both can arrive before or after the
incident. A job without replicas has one member, whose name is empty.

A *departure* is a graceful exit, which does not count as a failure. An ``UNSEEN`` failure is the inferred
loss of a node. An incident's ``back_s`` is the time until its recovery, or None while it lasts. An event's
``delay_s`` is how long the launcher held it before sending it.
"""

from __future__ import annotations

from msgspec.structs import replace

from procguard.report.accounting.incidents import (
    add_incident,
    awaits_origin,
    count_failure,
    retract_failure,
    update_incidents,
)
from procguard.report.accounting.pauses import (
    add_seconds,
    deduct,
)
from procguard.report.record import (
    Incident,
    LaunchRecord,
    Note,
    Origin,
)
from procguard.wire.feed_messages import EventCause, EventKind, FeedEvent

NOTE_ERROR_S = 0.5
"""How inexact the time of a launcher's note can be."""


def apply_note(record: LaunchRecord, event: FeedEvent, at: float) -> None:
    """Attach a launcher's diagnosis to its incident, or keep it until that incident arrives.

    ``event.seconds`` is how long the failure went undetected. A replica that is not a member has failed
    outside training, which the lighthouse does not report.
    """
    name = event.replica
    noted_at = at - event.delay_s
    began_at = max(record.began_at, noted_at - event.seconds)
    note = Note(event.text, event.detail, began_at, event.hosts, event.culprits)
    if (incident := _incident_at(record, name, noted_at)) is not None:
        if not name:  # the diagnosis is about the workers, and not about a node that dropped out later
            attempt = incident.key.partition("/")[0]
            incident = next(incident for incident in record.incidents if incident.ends(attempt))
            if incident.cause_kind is EventCause.UNSEEN:
                return
        explain(record, incident, note)
    elif name in record.members:
        record.early_notes[name] = note
    else:
        add_incident(record, event._replace(kind=EventKind.FAILURE, text="failed outside training"), at)
        explain(record, record.incidents[-1], note)


def apply_origin(record: LaunchRecord, event: FeedEvent, noted_at: float) -> None:
    """Attach the reason for a termination to its incident, or keep it until that incident arrives."""
    if event.kind is EventKind.FAILURE_ORIGIN:
        origin = Origin("failure", event.hosts, event.text)
    else:
        origin = Origin("departure", event.hosts, f"left ({event.text})")
    incident = _incident_at(record, event.replica, noted_at)
    if incident is not None and event.cause is EventCause.UNSEEN:
        _blame_lost_node(record, incident, origin)
    elif incident is not None:
        attribute_to_origin(record, incident, origin)
    elif (member := record.members.get(event.replica)) is not None:
        member.origin = member.origin or origin


def apply_failed_start(record: LaunchRecord, event: FeedEvent, at: float) -> None:
    """Count the failure, unless the lighthouse or another node of the replica reports it."""
    # The attempt ran for ``event.seconds``. An incident since its start is the same failure, and the margin
    # keeps the previous attempt's incident out.
    since = at - event.seconds + min(NOTE_ERROR_S, event.seconds / 2)
    own = (
        incident
        for incident in record.incidents
        if incident.replica == event.replica and incident.kind != "stall"
    )
    if event.replica not in record.members and not any(known.at > since for known in own):
        add_incident(record, event._replace(kind=EventKind.FAILURE), at)


def explain(record: LaunchRecord, incident: Incident, note: Note) -> None:
    """Give an incident the root cause in ``note``, which can also change its kind and its hosts."""
    # Once a node has left, its ranks' errors only show that their peers were terminated.
    if incident.root_cause or (incident.has_origin and incident.kind == "departure"):
        return
    is_unseen = incident.cause_kind is EventCause.UNSEEN and incident.replica
    if is_unseen and {*note.hosts} - {*incident.hosts}:  # a survivor saw only the effects
        return
    explained = replace(incident, root_cause=note.root_cause, line=note.line or incident.line)
    # To the lighthouse, a hung replica that its launcher terminates looks like a preempted one.
    if incident.kind == "departure":
        count_failure(record, incident.hosts)
        earlier_s = max(0.0, incident.at - note.began_at)
        back_s = None if incident.back_s is None else incident.back_s + earlier_s
        explained = replace(explained, kind="failure", at=incident.at - earlier_s, back_s=back_s)
        # The time before the termination was counted as restart, but was spent detecting the hang. It is
        # still in the open pause, or else already in the totals.
        if record.pause is not None and incident.key in record.pause.keys:
            parts = record.pause.seconds
        else:
            parts = record.lost_s
            earlier_s = min(earlier_s, incident.lost_s)
        add_seconds(parts, "detection", min(earlier_s, parts.get("restart", 0.0)))
        deduct(parts, ["restart"], earlier_s)
    if note.culprits and explained.kind == "failure":  # the first rank to exit may only have lost its peer
        retract_failure(record, incident.hosts)
        count_failure(record, note.culprits)
        explained = replace(explained, hosts=note.culprits, has_culprits=True)
    update_incidents(record, lambda known: known is incident, lambda _: explained)


def attribute_to_origin(record: LaunchRecord, incident: Incident, origin: Origin) -> None:
    """Replace the exit of a terminated rank with the event that made its launcher terminate it."""
    if not awaits_origin(incident):
        return
    retract_failure(record, incident.hosts)
    attributed = replace(incident, kind=origin.kind, hosts=origin.hosts, cause=origin.cause, has_origin=True)
    if origin.kind == "failure":
        attributed = replace(attributed, hosts=incident.hosts) if incident.has_culprits else attributed
        count_failure(record, attributed.hosts)
    else:
        attributed = replace(attributed, root_cause="", line="")
    update_incidents(record, lambda known: known is incident, lambda _: attributed)


def _blame_lost_node(record: LaunchRecord, incident: Incident, origin: Origin) -> None:
    """Replace a failure of workers that had only lost their peer."""
    retract_failure(record, incident.hosts)
    count_failure(record, origin.hosts)
    blamed = replace(
        incident, hosts=origin.hosts, cause=origin.cause, root_cause="", cause_kind=EventCause.UNSEEN
    )
    update_incidents(record, lambda known: known is incident, lambda _: blamed)


def _incident_at(record: LaunchRecord, name: str, noted_at: float) -> Incident | None:
    """Return the replica's last incident other than a stall, unless it had ended by ``noted_at``."""
    own = [incident for incident in record.incidents if incident.replica == name and incident.kind != "stall"]
    # After a warm restart, the replica may be back before the note arrives.
    if own and (own[-1].back_s is None or own[-1].at + own[-1].back_s >= noted_at):
        return own[-1]
    return None
