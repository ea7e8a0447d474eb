"""Corrects a record's incidents with what the launchers know about their causes.

Suppose that a replica spans nodes A and B. A rank on A raises, so B's launcher terminates its healthy ranks.
The lighthouse sees only exits. If it sees B's first, the incident has ``hosts`` B and the ``cause`` "exit
code 143". Two reports correct that, and each can arrive before or after the incident:

- B's launcher sends the *origin*, which is why it terminated its ranks. That replaces the hosts and cause.
- A's launcher sends a *note* with its diagnosis. That adds the ``root_cause``, such as the exception, and its
  source ``line``. A note's ``hosts`` is its sender, and its ``culprits`` are the hosts that it blames.

A *departure* is a graceful exit, which does not count as a failure. An ``UNSEEN`` failure is the inferred
loss of a node. A job without replicas is one replica, whose name is empty. An event's ``delay_s`` is how long
the launcher held it before sending it, and an incident's ``back_s`` is the time until its recovery.

``accounting.events`` calls the ``apply_`` functions. ``record.members`` holds the replicas that are training.
Failures are also counted per host, so a change of hosts retracts one count and adds another.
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
    INTERNAL_ERROR,
    Incident,
    LaunchRecord,
    Note,
    Origin,
)
from procguard.wire.feed_messages import EventCause, EventKind, FeedEvent

NOTE_ERROR_S = 0.5
"""How inexact the time of a launcher's note can be."""


def apply_note(record: LaunchRecord, event: FeedEvent, at: float) -> None:
    """Attach a launcher's diagnosis to its incident, or keep it until that incident arrives."""
    name = event.replica
    noted_at = at - event.delay_s
    undetected_s = event.seconds
    began_at = max(record.began_at, noted_at - undetected_s)
    note = Note(
        root_cause=event.text,
        line=event.detail,
        began_at=began_at,
        hosts=event.hosts,
        culprits=event.culprits,
    )
    latest = _incident_at(record, name, noted_at)
    if latest is not None and name:
        explain(record, latest, note)
    elif latest is not None:
        # Without replicas, an attempt can have two incidents: a worker fails, and a node is lost during the
        # restart. The diagnosis is about the first. If that is a lost node, the workers saw only its effects.
        attempt, _, _ = latest.key.partition("/")
        first = next(incident for incident in record.incidents if incident.ends(attempt))
        if first.cause_kind is not EventCause.UNSEEN:
            explain(record, first, note)
    elif name in record.members:  # the lighthouse has yet to report the failure
        record.early_notes[name] = note
    else:  # it was not training, so the lighthouse never will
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
    # An incident since the attempt's start is the same failure. The margin excludes the previous attempt's.
    attempt_s = event.seconds
    since = at - attempt_s + min(NOTE_ERROR_S, attempt_s / 2)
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
    if incident.kind == "departure":
        explained = _reclassify_as_hang(record, explained, note.began_at)
    # The first rank to exit may only have lost its peer, and a bug in ProcGuard is no host's fault.
    if (note.culprits or note.root_cause.startswith(INTERNAL_ERROR)) and explained.kind == "failure":
        retract_failure(record, incident.hosts)
        count_failure(record, note.culprits)
        explained = replace(explained, hosts=note.culprits, has_culprits=True)
    update_incidents(record, lambda known: known is incident, lambda _: explained)


def _reclassify_as_hang(record: LaunchRecord, departure: Incident, hung_at: float) -> Incident:
    """Return the departure as a failure that began at ``hung_at``, and correct the record's totals.

    To the lighthouse, a hung replica that its launcher terminates looks like a preempted one.
    """
    count_failure(record, departure.hosts)
    hung_s = max(0.0, departure.at - hung_at)
    # That time was booked as restart, but was spent detecting the hang. Until the next commit, it is in
    # ``record.pause``, and afterward in the totals.
    if record.pause is not None and departure.key in record.pause.keys:
        by_category = record.pause.seconds
        moved_s = hung_s
    else:
        by_category = record.lost_s
        moved_s = min(hung_s, departure.lost_s)
    add_seconds(by_category, "detection", min(moved_s, by_category.get("restart", 0.0)))
    deduct(by_category, ["restart"], moved_s)
    back_s = None if departure.back_s is None else departure.back_s + hung_s
    return replace(departure, kind="failure", at=departure.at - hung_s, back_s=back_s)


def attribute_to_origin(record: LaunchRecord, incident: Incident, origin: Origin) -> None:
    """Replace the exit of a terminated rank with the event that made its launcher terminate it."""
    # If the lighthouse saw the real failure first, or an origin has been applied, the incident is correct.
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
