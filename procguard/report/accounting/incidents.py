"""Creates and changes the incidents of a launch's record, and keeps its failure counts in step.

An *incident* is a failure, departure, exclusion, stall or divergence. Incidents are immutable, so a change
replaces one. The record lists only the newest ones, but counts all failures.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

from msgspec import UNSET

from procguard.report.record import (
    HOSTS_MAX,
    INCIDENTS_MAX,
    Incident,
    Kind,
    LaunchRecord,
)
from procguard.wire.feed_messages import EventCause, EventKind, FeedEvent

_KINDS: dict[EventKind, Kind] = {
    EventKind.FAILURE: "failure",
    EventKind.DEPARTURE: "departure",
    EventKind.EXCLUSION: "exclusion",
    EventKind.STALL: "stall",
    EventKind.DIVERGENCE: "divergence",
}


def new_incident(record: LaunchRecord, event: FeedEvent, at: float) -> Incident:
    return Incident(
        _key(record, event),
        _KINDS[event.kind],
        at,
        max(event.step, record.step),
        event.replica,
        event.hosts,
        event.text,
        line=event.detail,
        remaining=len(record.members),
        replicas=max(record.replicas, event.replicas),
        cause_kind=event.cause or UNSET,
        min_replicas=record.min_replicas or UNSET,
    )


def add_incident(record: LaunchRecord, event: FeedEvent, at: float) -> str:
    """Append the incident that ``event`` describes, count it if it is a failure, and return its key."""
    incident = new_incident(record, event, at)
    record.incidents = [*record.incidents, incident][-INCIDENTS_MAX:]
    if incident.kind == "failure":
        count_failure(record, event.hosts)
    return incident.key


def update_incidents(
    record: LaunchRecord, applies: Callable[[Incident], bool], change: Callable[[Incident], Incident]
) -> None:
    """Replace each incident for which ``applies`` is true with the result of ``change``."""
    record.incidents = [change(incident) if applies(incident) else incident for incident in record.incidents]


def count_failure(record: LaunchRecord, hosts: tuple[str, ...]) -> None:
    record.failures += 1
    for host in hosts:
        record.host_failures[host] = record.host_failures.get(host, 0) + 1
    if len(record.host_failures) > HOSTS_MAX:
        record.host_failures = dict(Counter(record.host_failures).most_common(HOSTS_MAX // 2))


def retract_failure(record: LaunchRecord, hosts: tuple[str, ...]) -> None:
    record.failures -= 1
    record.host_failures = dict(Counter(record.host_failures) - Counter(hosts))


def awaits_origin(incident: Incident) -> bool:
    """Return whether the incident names a rank that its launcher may have terminated for another's sake.

    The *origin* is the launcher's report of that other event, which ``causes`` then puts in its place.
    """
    return incident.cause_kind is EventCause.RANK_TERMINATED and not incident.has_origin


def is_down(incident: Incident, replica: str) -> bool:
    """Return whether this incident has taken ``replica`` out of the job, and the replica is not back."""
    return incident.replica == replica and incident.back_s is None and incident.kind != "stall"


def _key(record: LaunchRecord, event: FeedEvent) -> str:
    """Return the key of a new incident, which every node derives identically.

    With replicas, all nodes read the lighthouse's *feed* of events, so the position in it is the key. Only a
    job without replicas has an ``attempt``, within which its incidents are numbered.
    """
    if not record.attempt:
        return f"{record.feeds[-1]}/{record.position}/{event.replica}"
    # Without replicas, each node has a feed of its own.
    if event.kind is EventKind.STALL:
        return f"{record.attempt}/stall-{record.step}"
    return f"{record.attempt}/{sum(incident.ends(record.attempt) for incident in record.incidents)}"
