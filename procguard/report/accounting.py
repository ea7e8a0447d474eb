"""Folds a launch's events into its record. Does no I/O.

A *pause* runs from the last commit before an incident to the first commit after it, so it includes the time
to detect the incident. Its events divide it into categories. All of it is lost, except for declared pauses
and the usual time of the steps that it committed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from copy import deepcopy
from typing import Any, NamedTuple

from msgspec import UNSET
from msgspec.structs import replace

from procguard.report.history import add_point
from procguard.report.record import (
    DIVERGENCES_MAX,
    FEEDS_MAX,
    HOSTS_MAX,
    INCIDENTS_MAX,
    SPANS_MAX,
    Incident,
    Kind,
    LaunchRecord,
    Member,
    Note,
    Origin,
    Outcome,
    Pause,
    Rollback,
    Span,
)
from procguard.wire.feed_messages import ORIGIN_KINDS, EventCause, EventKind, FeedEvent

TIMED_STEPS_MAX = 20
"""The usual step time is a moving average over about this many steps."""
NOTE_ERROR_S = 0.5
"""How inexact the time of a launcher's note can be."""
OUTAGE_S_MIN = 5.0
"""A new lighthouse can pause training for a few seconds even if the storage works."""
STOP_SPREAD_S = 5.0
"""Nodes that leave within this time were stopped together."""
LOST_UNSEEN = "lost together with the lighthouse"
NODE_LOST = "node lost"
_KINDS: dict[EventKind, Kind] = {
    EventKind.FAILURE: "failure",
    EventKind.DEPARTURE: "departure",
    EventKind.EXCLUSION: "exclusion",
    EventKind.STALL: "stall",
    EventKind.DIVERGENCE: "divergence",
}


class Entry(NamedTuple):
    feed: str
    number: int | None
    """Counts from 1 in each feed. None for the latest commit, which may be repeated."""
    at: float
    event: FeedEvent
    server: tuple[str, str] | None = None
    """See ``LaunchRecord.server``."""


def apply(record: LaunchRecord, entry: Entry) -> None:
    """Add an event to the record, unless the record already includes it."""
    feed, number, at, event, server = entry
    if feed not in record.feeds:
        record.feeds = [*record.feeds, feed][-FEEDS_MAX:]
        record.position = 0
        record.declared_s = 0.0
        record.began_at = record.began_at or at
        record.rollback = None
        record.takeover = record.outage = None
        record.previous_server, record.server = record.server, None
        _pause(record, at).is_takeover = len(record.feeds) > 1
    if feed != record.feeds[-1] or (number is not None and number <= record.position):
        return
    record.position, record.updated_at = number or record.position, max(record.updated_at, at)
    record.server, record.min_replicas = server or record.server, event.min_replicas or record.min_replicas
    _apply_event(record, event, at)
    record.replicas = event.replicas or record.replicas
    if record.outage is not None and record.takeover is not None:  # they arrive in either order
        _blame_storage(record, record.takeover, *record.outage)
        record.takeover = record.outage = None


def _apply_event(record: LaunchRecord, event: FeedEvent, at: float) -> None:
    if event.kind is EventKind.COMMIT:
        _commit(record, event, at)
    elif event.kind is EventKind.JOIN:
        _join(record, event, at)
    elif event.kind is EventKind.QUORUM:
        _quorum(record, event, at)
    elif event.kind is EventKind.FINISH:
        _remove(record, event.replica, at)
        record.early_notes.pop(event.replica, None)
    elif event.kind is EventKind.STALL:
        _stall(record, event, at)
    elif event.kind is EventKind.DIVERGENCE:
        record.divergences = [*record.divergences, _incident(record, event, at)][-DIVERGENCES_MAX:]
    elif event.cause is EventCause.STORAGE:
        record.outage = event.text, event.seconds
    elif event.kind is EventKind.NOTE:
        _note(record, event, at)
    elif event.kind is EventKind.FAILED_START:
        _failed_start(record, event, max(record.began_at, at - event.delay_s))
    elif event.kind in ORIGIN_KINDS:
        _origin(record, event, at - event.delay_s)
    elif (failure := _without_bystanders(record, event)) is not None:
        _end(record, failure, at)


def closed(record: LaunchRecord, outcome: Outcome | None, at: float) -> LaunchRecord:
    """Return a copy that accounts for everything up to ``at``."""
    record = deepcopy(record)
    record.outcome = outcome
    record.updated_at = at
    stalled_until = min(at, (record.accounted_at or 0.0) + record.stalled_s)
    record.stalled_s = 0.0
    if (pause := record.pause) is not None:
        _settle(record, pause, 0.0, _end_of_loss(record, pause, at))
    # A script that has finished was idle after its last step, which is not a stall.
    if record.accounted_at and stalled_until > record.accounted_at and outcome != "finished":
        _settle(record, Pause(record.accounted_at, "stalls"), 0.0, stalled_until)
    for name in list(record.members):
        _remove(record, name, at)
    return record


def _end_of_loss(record: LaunchRecord, pause: Pause, at: float) -> float:
    """Return until when a pause that no commit has ended counts as lost."""
    if any(incident.key in pause.keys and incident.kind != "departure" for incident in record.incidents):
        # Replicas finish without the one that has failed, whereas one world has to restart first.
        return at if record.outcome != "finished" or record.attempt else pause.marked_at
    # After a departure, waiting for a node is lost, but shutting down is not.
    until = record.waited_until if record.outcome in ("stopped", "finished") else at
    return until if pause.keys and until - pause.marked_at > STOP_SPREAD_S else pause.marked_at


def awaits_origin(incident: Incident) -> bool:
    """Return whether the incident names a rank that its launcher may have terminated for another's sake."""
    return incident.cause_kind is EventCause.RANK_TERMINATED and not incident.has_origin


# --- time


def _pause(record: LaunchRecord, at: float) -> Pause:
    record.pause = record.pause or Pause(record.accounted_at or at)
    return record.pause


def _mark(pause: Pause, category: str, until: float) -> None:
    if until > pause.marked_at:
        _add(pause.seconds, category, until - pause.marked_at)
        pause.marked_at = until


def _add(totals: dict[str, Any], key: str, amount: float) -> None:
    totals[key] = totals.get(key, 0) + amount


def _commit(record: LaunchRecord, event: FeedEvent, at: float) -> None:
    steps = event.step - record.step
    pause = record.pause
    if steps <= 0:
        return
    record.step = event.step
    add_point(record.history, at, event.step)
    if pause is not None and pause.needs_quorum:  # the step preceded the failure, and its heartbeat was late
        pause.steps += steps
        return
    declared_s = max(0.0, event.seconds - record.declared_s)
    record.declared_s = event.seconds
    if pause is not None:
        _settle(record, pause, steps * record.step_s + declared_s, at)
        _update(
            record,
            lambda incident: (
                incident.back_s is None and (incident.kind == "stall" or incident.replica in record.members)
            ),
            lambda incident: replace(incident, back_s=max(0.0, at - incident.at), back_step=event.step),
        )
    elif record.accounted_at is not None:
        gap_s = max(0.0, at - record.accounted_at)
        record.timed_steps = min(record.timed_steps, TIMED_STEPS_MAX) + steps
        weight = steps / record.timed_steps
        record.step_s = (1 - weight) * record.step_s + weight * max(0.0, gap_s - declared_s) / steps
        _advance(record, gap_s, at)
    if record.first_commit_at is None:
        record.first_commit_at = record.accounted_at = at


def _advance(record: LaunchRecord, useful_s: float, at: float) -> None:
    share = len(record.members) / max(record.replicas, len(record.members)) if record.members else 1.0
    record.productive_s += useful_s * share
    record.accounted_at = max(at, record.accounted_at or at)


def _settle(record: LaunchRecord, pause: Pause, last_steps_s: float, at: float) -> None:
    """End a pause, which began with ``pause.steps`` and ended with ``last_steps_s`` of useful time."""
    record.pause = None
    if record.first_commit_at is None:  # starting up is not a loss
        return
    _mark(pause, pause.category, at)
    parts = pause.seconds
    total_s = sum(pause.seconds.values())
    _deduct(parts, [*parts], pause.steps * record.step_s)
    _deduct(parts, [pause.category, *reversed(parts)], last_steps_s)
    for category, seconds in parts.items():
        _charge(record, pause.keys, category, seconds)
    if pause.keys:
        began_at = pause.marked_at - max(0.0, total_s - pause.steps * record.step_s)
        record.pauses = [*record.pauses, (began_at, began_at + sum(parts.values()))][-SPANS_MAX:]
    _advance(record, total_s - sum(parts.values()), pause.marked_at)
    if pause.is_takeover:
        record.takeover = pause


def _blame_storage(record: LaunchRecord, pause: Pause, problem: str, outage_s: float) -> None:
    """Turn the part of a finished pause that the storage caused into a stall."""
    parts = dict(pause.seconds)
    total_s = sum(pause.seconds.values())
    if (stalled_s := min(outage_s, total_s)) < OUTAGE_S_MIN:  # training continued without a lighthouse
        return
    _deduct(parts, sorted(parts, key=parts.__getitem__, reverse=True), stalled_s)
    for category, seconds in parts.items():
        _charge(record, pause.keys, category, seconds - pause.seconds[category])
    began_at = pause.marked_at - total_s
    key = _add_incident(record, FeedEvent(EventKind.STALL, text=problem), began_at)
    record.incidents[-1] = replace(record.incidents[-1], back_s=total_s, back_step=record.step)
    _charge(record, {key}, "stalls", stalled_s)
    if not pause.keys:
        record.pauses = [*record.pauses, (began_at, pause.marked_at)][-SPANS_MAX:]


def _deduct(parts: dict[str, float], order: list[str], seconds: float) -> None:
    for category in order:
        taken_s = min(seconds, parts.get(category, 0.0))
        _add(parts, category, -taken_s)
        seconds -= taken_s


def _charge(record: LaunchRecord, keys: set[str], category: str, seconds: float, steps: int = 0) -> None:
    """Add a loss to the totals and to the incidents in ``keys``. Negative amounts are refunds."""
    record.lost_s[category] = max(0.0, record.lost_s.get(category, 0.0) + seconds)
    record.steps_lost += steps
    # A stall that ended in a failure was the time to detect that failure.
    kinds = {incident.key: incident.kind for incident in record.incidents if incident.key in keys}
    sharing = {key for key, kind in kinds.items() if kind in ("failure", "exclusion")}
    sharing = sharing or {key for key, kind in kinds.items() if kind == "stall"}
    shares = {key: seconds / len(sharing or keys) for key in sharing or keys}
    _update(
        record,
        lambda incident: incident.key in keys,
        lambda incident: replace(
            incident,
            lost_s=max(0.0, incident.lost_s + seconds),
            share_s=max(0.0, incident.share_s + shares.get(incident.key, 0.0)),
            steps_lost=incident.steps_lost + steps,
        ),
    )


# --- membership


def _join(record: LaunchRecord, event: FeedEvent, at: float) -> None:
    name = event.replica
    known = record.members.get(event.replica)
    if known is not None and known.incarnation == event.text:
        known.feed, known.hosts = record.feeds[-1], known.hosts or event.hosts
        return
    if known is not None:
        gone = tuple(host for host in known.hosts if host not in event.hosts)
        if name or not {*known.hosts} < {*event.hosts}:  # a job without replicas restarts to admit a node
            _lose(record, name, gone or _lost_hosts(record, name, known), at)
        _remove(record, name, at)
    record.attempt = "" if name else event.text
    record.members[name] = Member(event.text, event.hosts, at, record.feeds[-1])
    pause = _pause(record, at)
    pause.has_joins = True
    keys = {incident.key for incident in record.incidents if _is_down(incident, name)}
    pause.keys |= keys
    _update(
        record,
        lambda incident: incident.key in keys,
        lambda incident: replace(
            incident,
            healed_from=event.detail,
            moved_to=event.hosts if {*incident.hosts} - {*event.hosts} else (),
        ),
    )


def _quorum(record: LaunchRecord, event: FeedEvent, at: float) -> None:
    pause = _pause(record, at)
    before = record.step
    if record.first_step is None:
        record.first_step = event.step
    record.step = max(before, event.step)
    for name, member in list(record.members.items()):
        if name and member.feed != record.feeds[-1]:
            _lose(record, name, _lost_hosts(record, name, member), at)
    if not pause.needs_quorum:
        before += _regain(record, before, event.step)
    if pause.needs_quorum or pause.is_takeover or pause.category == "stalls":
        _mark(pause, pause.category, at)
    else:
        _mark(pause, "healing" if pause.has_joins else "repeated", at)
    pause.category = "healing" if pause.has_joins else "restart"
    pause.needs_quorum = False
    pause.steps += max(0, event.step - before)
    if event.step > before:
        _redate_lost_nodes(record, pause, event.step, at)
    elif event.step < before:
        roll_back(record, pause, before, before - event.step)
        add_point(record.history, at, before)
    record.step = event.step
    add_point(record.history, at, event.step)


def roll_back(record: LaunchRecord, pause: Pause, reached: int, steps: int) -> None:
    # Steps from before this launch are not part of its observed time.
    useful_s = max(0.0, record.observed_s - sum(record.lost_s.values()))
    seconds = min(steps * record.step_s, useful_s)
    productive_s = record.productive_s * (seconds / useful_s) if useful_s else 0.0
    _charge(record, pause.keys, "repeated", seconds, steps)
    record.productive_s -= productive_s
    record.rollback = Rollback(reached, seconds / steps, productive_s / steps, {*pause.keys})


def _regain(record: LaunchRecord, before: int, step: int) -> int:
    """Refund and count the rolled-back steps that the job skips, because a joining replica has them."""
    if (rollback := record.rollback) is None or (steps := min(step, rollback.step) - before) <= 0:
        return 0
    _charge(record, rollback.keys, "repeated", -steps * rollback.lost_s, -steps)
    record.productive_s += steps * rollback.productive_s
    record.steps_regained += steps
    return steps


def _redate_lost_nodes(record: LaunchRecord, pause: Pause, step: int, at: float) -> None:
    """The job resumes at ``step``, so the lost writer had trained beyond its last record."""
    for nth, known in enumerate(record.incidents):
        if known.key in pause.keys and known.cause_kind is EventCause.UNSEEN and not known.replica:
            lost_at = min(at, known.at + max(0, step - known.step) * record.step_s)
            record.incidents[nth] = replace(known, step=step, at=lost_at)


def _lost_hosts(record: LaunchRecord, name: str, member: Member) -> tuple[str, ...]:
    """A failure goes unrecorded because the node that would have recorded it is the one that was lost."""
    if not name:  # only if no other node has seen steps, in which case the first one was the writer
        return member.hosts[:1]
    previous = record.previous_server
    if previous is not None and previous != record.server and previous[1] in member.hosts:
        return (previous[1],)
    return member.hosts


def _lose(record: LaunchRecord, name: str, hosts: tuple[str, ...], at: float) -> None:
    """Record a failure that no lighthouse has reported."""
    undetected_s = max(0.0, at - (record.accounted_at or at))
    event = FeedEvent(EventKind.FAILURE, record.step, name, hosts, LOST_UNSEEN if name else NODE_LOST)
    _end(record, event._replace(seconds=undetected_s, cause=EventCause.UNSEEN), at)


def _remove(record: LaunchRecord, name: str, at: float) -> bool:
    if (member := record.members.pop(name, None)) is not None:
        record.spans += [Span(host, member.since, max(at, member.since)) for host in member.hosts]
        del record.spans[:-SPANS_MAX]
    return member is not None


# --- incidents


def _without_bystanders(record: LaunchRecord, event: FeedEvent) -> FeedEvent | None:
    """Return the event with the hosts at fault, or None if the record already includes its cause."""
    name = event.replica
    member = record.members.get(event.replica)
    if name and not event.hosts:  # a new lighthouse knows the replica only from its peers' last quorum
        if member is not None:
            return event._replace(
                hosts=_lost_hosts(record, name, member), text=LOST_UNSEEN, cause=EventCause.UNSEEN
            )
        if len(record.feeds) > 1:
            return None
    elif member is not None and event.cause is EventCause.NOT_BACK:  # its hosts did come back
        if gone := tuple(host for host in member.hosts if host not in event.hosts):
            return event._replace(hosts=gone, text=LOST_UNSEEN, cause=EventCause.UNSEEN)
    elif member is None and event.cause is EventCause.RANK_TERMINATED:  # it was waiting for a lost node
        down = [incident for incident in record.incidents if _is_down(incident, name)]
        if down and {*down[-1].hosts}.isdisjoint(event.hosts):
            return None
    return event


def _end(record: LaunchRecord, event: FeedEvent, at: float) -> None:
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
            _update(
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
    was_training = _remove(record, name, began_at)
    key = _add_incident(record, event, began_at)
    if was_training:
        pause = _pause(record, at)
        if event.kind is EventKind.DEPARTURE or pause.seconds or stall:
            _mark(pause, pause.category, began_at)
        else:
            _mark(pause, "repeated", min(began_at, due_at))
        _mark(pause, "detection", at)
        pause.category = "restart"
        pause.needs_quorum = True
        # If the replica fails while it rejoins, this pause belongs to the new failure alone.
        since = record.accounted_at or 0.0
        pause.keys &= {
            incident.key for incident in record.incidents if incident.replica != name or incident.at >= since
        }
        pause.keys.add(key)
    if member is not None and member.origin is not None:
        _attribute(record, record.incidents[-1], member.origin)
    if note is not None:
        _explain(record, record.incidents[-1], note)


def _stall(record: LaunchRecord, event: FeedEvent, at: float) -> None:
    pause = _pause(record, at)
    if pause.keys:  # an incident already explains this pause
        _update(
            record,
            lambda incident: (
                incident.key in pause.keys and incident.kind == "stall" and incident.replica == event.replica
            ),
            lambda incident: replace(incident, line=event.detail),
        )
    else:
        pause.category = "stalls"
        pause.keys.add(
            _add_incident(record, event, max(at - event.seconds, record.accounted_at or record.began_at))
        )


def _note(record: LaunchRecord, event: FeedEvent, at: float) -> None:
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
        _explain(record, incident, note)
    elif name in record.members:
        record.early_notes[name] = note
    else:
        _add_incident(record, event._replace(kind=EventKind.FAILURE, text="failed outside training"), at)
        _explain(record, record.incidents[-1], note)


def _incident_at(record: LaunchRecord, name: str, noted_at: float) -> Incident | None:
    own = [incident for incident in record.incidents if incident.replica == name and incident.kind != "stall"]
    # After a warm restart, the replica may be back before the note arrives.
    if own and (own[-1].back_s is None or own[-1].at + own[-1].back_s >= noted_at):
        return own[-1]
    return None


def _origin(record: LaunchRecord, event: FeedEvent, noted_at: float) -> None:
    if event.kind is EventKind.FAILURE_ORIGIN:
        origin = Origin("failure", event.hosts, event.text)
    else:
        origin = Origin("departure", event.hosts, f"left ({event.text})")
    incident = _incident_at(record, event.replica, noted_at)
    if incident is not None and event.cause is EventCause.UNSEEN:
        _blame_lost_node(record, incident, origin)
    elif incident is not None:
        _attribute(record, incident, origin)
    elif (member := record.members.get(event.replica)) is not None:
        member.origin = member.origin or origin


def _blame_lost_node(record: LaunchRecord, incident: Incident, origin: Origin) -> None:
    """Replace a failure of workers that had only lost their peer."""
    retract_failure(record, incident.hosts)
    count_failure(record, origin.hosts)
    blamed = replace(
        incident, hosts=origin.hosts, cause=origin.cause, root_cause="", cause_kind=EventCause.UNSEEN
    )
    _update(record, lambda known: known is incident, lambda _: blamed)


def _attribute(record: LaunchRecord, incident: Incident, origin: Origin) -> None:
    if not awaits_origin(incident):
        return
    retract_failure(record, incident.hosts)
    attributed = replace(incident, kind=origin.kind, hosts=origin.hosts, cause=origin.cause, has_origin=True)
    if origin.kind == "failure":
        attributed = replace(attributed, hosts=incident.hosts) if incident.has_culprits else attributed
        count_failure(record, attributed.hosts)
    else:
        attributed = replace(attributed, root_cause="", line="")
    _update(record, lambda known: known is incident, lambda _: attributed)


def _failed_start(record: LaunchRecord, event: FeedEvent, at: float) -> None:
    """Count the failure, unless the lighthouse or another node of the replica reports it."""
    since = at - event.seconds + min(NOTE_ERROR_S, event.seconds / 2)
    own = (
        incident
        for incident in record.incidents
        if incident.replica == event.replica and incident.kind != "stall"
    )
    if event.replica not in record.members and not any(known.at > since for known in own):
        _add_incident(record, event._replace(kind=EventKind.FAILURE), at)


def _explain(record: LaunchRecord, incident: Incident, note: Note) -> None:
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
        if record.pause is not None and incident.key in record.pause.keys:
            parts = record.pause.seconds
        else:
            parts = record.lost_s
            earlier_s = min(earlier_s, incident.lost_s)
        _add(parts, "detection", min(earlier_s, parts.get("restart", 0.0)))
        _deduct(parts, ["restart"], earlier_s)
    if note.culprits and explained.kind == "failure":  # the first rank to exit may only have lost its peer
        retract_failure(record, incident.hosts)
        count_failure(record, note.culprits)
        explained = replace(explained, hosts=note.culprits, has_culprits=True)
    _update(record, lambda known: known is incident, lambda _: explained)


def _key(record: LaunchRecord, event: FeedEvent) -> str:
    if not record.attempt:
        return f"{record.feeds[-1]}/{record.position}/{event.replica}"
    # Without replicas, each node has a feed of its own.
    if event.kind is EventKind.STALL:
        return f"{record.attempt}/stall-{record.step}"
    return f"{record.attempt}/{sum(incident.ends(record.attempt) for incident in record.incidents)}"


def _incident(record: LaunchRecord, event: FeedEvent, at: float) -> Incident:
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


def _add_incident(record: LaunchRecord, event: FeedEvent, at: float) -> str:
    incident = _incident(record, event, at)
    record.incidents = [*record.incidents, incident][-INCIDENTS_MAX:]
    if incident.kind == "failure":
        count_failure(record, event.hosts)
    return incident.key


def count_failure(record: LaunchRecord, hosts: tuple[str, ...]) -> None:
    record.failures += 1
    for host in hosts:
        _add(record.host_failures, host, 1)
    if len(record.host_failures) > HOSTS_MAX:
        record.host_failures = dict(Counter(record.host_failures).most_common(HOSTS_MAX // 2))


def retract_failure(record: LaunchRecord, hosts: tuple[str, ...]) -> None:
    record.failures -= 1
    record.host_failures = dict(Counter(record.host_failures) - Counter(hosts))


def _is_down(incident: Incident, replica: str) -> bool:
    return incident.replica == replica and incident.back_s is None and incident.kind != "stall"


def _update(
    record: LaunchRecord, applies: Callable[[Incident], bool], change: Callable[[Incident], Incident]
) -> None:
    record.incidents = [change(incident) if applies(incident) else incident for incident in record.incidents]
