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
    """Undo ``count_failure``, because the failure was a departure after all, or other hosts are to blame."""
    record.failures -= 1
    record.host_failures = dict(Counter(record.host_failures) - Counter(hosts))


def awaits_origin(incident: Incident) -> bool:
    """Return whether the incident blames a terminated rank, and no launcher has yet reported the reason.

    Suppose that rank 1 crashes, so that a launcher terminates rank 0. The lighthouse may see rank 0 exit
    first. The launcher then reports the crash as the *origin*, which replaces the incident's hosts and cause.
    """
    return incident.cause_kind is EventCause.RANK_TERMINATED and not incident.has_origin


def is_down(incident: Incident, replica: str) -> bool:
    """Return whether this incident has taken ``replica`` out of the job, and the replica is not back."""
    return incident.replica == replica and not incident.has_recovered and incident.kind != "stall"


def _key(record: LaunchRecord, event: FeedEvent) -> str:
    """Return the key of a new incident. All nodes must derive the same, so that only one posts its alert."""
    if not record.attempt:
        # With replicas, all nodes read the lighthouse's feed of events. "<feed>/17/b" is its 17th event.
        return f"{record.feeds[-1]}/{record.position}/{event.replica}"
    # Without replicas, each node has its own events, but all agree on the attempt and the step.
    if event.kind is EventKind.STALL:
        return f"{record.attempt}/stall-{record.step}"
    # Whichever symptom a node sees first is "<attempt>/0". A node that is lost in addition is "<attempt>/1".
    earlier_interruptions = sum(incident.ends(record.attempt) for incident in record.incidents)
    return f"{record.attempt}/{earlier_interruptions}"
