"""Applies each event of a launch to its record once, and closes the record for a report.

A *feed* is a numbered sequence of events, from one lighthouse or, without replicas, from one launcher. A new
feed means that another node has taken over, so later events of earlier feeds are ignored.

A *pause* is a gap between two commits whose time may be lost. To *settle* it is to add it to the totals,
which cover the time up to ``accounted_at`` (see ``pauses``).
"""

from __future__ import annotations

from copy import deepcopy
from typing import NamedTuple

from procguard.report.accounting.causes import (
    apply_failed_start,
    apply_note,
    apply_origin,
)
from procguard.report.accounting.incidents import (
    new_incident,
)
from procguard.report.accounting.interruptions import (
    apply_dropout,
    apply_stall,
    remove_member,
    without_bystanders,
)
from procguard.report.accounting.membership import apply_join, apply_quorum
from procguard.report.accounting.pauses import (
    apply_commit,
    blame_storage,
    end_of_loss,
    open_pause,
    settle,
)
from procguard.report.record import (
    DIVERGENCES_MAX,
    FEEDS_MAX,
    LaunchRecord,
    Outcome,
    Pause,
)
from procguard.wire.feed_messages import ORIGIN_KINDS, EventCause, EventKind, FeedEvent


class Entry(NamedTuple):
    """An event with its Unix time, and its place in the feed that delivered it."""

    feed: str
    number: int | None
    """Counts from 1 in each feed. None for the latest commit, which may be repeated."""
    at: float
    event: FeedEvent
    server: tuple[str, str] | None = None
    """The token and host of the launcher that runs this feed's lighthouse."""


def apply(record: LaunchRecord, entry: Entry) -> None:
    """Add an event to the record, unless the record already includes it."""
    feed, number, at, event, server = entry
    if feed not in record.feeds:
        record.feeds = [*record.feeds, feed][-FEEDS_MAX:]
        # These fields describe one feed. The time until its first commit is a pause: the launch's startup, or
        # else a takeover.
        record.position = 0
        record.declared_s = 0.0
        record.began_at = record.began_at or at
        record.rollback = None
        record.takeover = None
        record.outage = None
        record.previous_server = record.server
        record.server = None
        open_pause(record, at).is_takeover = len(record.feeds) > 1
    if feed != record.feeds[-1] or (number is not None and number <= record.position):
        return
    record.position = number or record.position
    record.updated_at = max(record.updated_at, at)
    record.server = server or record.server
    record.min_replicas = event.min_replicas or record.min_replicas
    _apply_event(record, event, at)
    record.replicas = event.replicas or record.replicas
    # If a storage outage has delayed the new lighthouse, that part of the takeover's pause is a stall.
    if record.outage is not None and record.takeover is not None:  # they arrive in either order
        blame_storage(record, record.takeover, *record.outage)
        record.takeover = None
        record.outage = None


def _apply_event(record: LaunchRecord, event: FeedEvent, at: float) -> None:
    if event.kind is EventKind.COMMIT:
        apply_commit(record, event, at)
    elif event.kind is EventKind.JOIN:
        apply_join(record, event, at)
    elif event.kind is EventKind.QUORUM:
        apply_quorum(record, event, at)
    elif event.kind is EventKind.FINISH:
        remove_member(record, event.replica, at)
        record.early_notes.pop(event.replica, None)
    elif event.kind is EventKind.STALL:
        apply_stall(record, event, at)
    elif event.kind is EventKind.DIVERGENCE:
        record.divergences = [*record.divergences, new_incident(record, event, at)][-DIVERGENCES_MAX:]
    elif event.cause is EventCause.STORAGE:
        record.outage = event.text, event.seconds
    elif event.kind is EventKind.NOTE:
        apply_note(record, event, at)
    elif event.kind is EventKind.FAILED_START:
        apply_failed_start(record, event, max(record.began_at, at - event.delay_s))
    elif event.kind in ORIGIN_KINDS:
        apply_origin(record, event, at - event.delay_s)
    # What remains is a replica that has failed, left or been excluded.
    elif (failure := without_bystanders(record, event)) is not None:
        apply_dropout(record, failure, at)


def closed(record: LaunchRecord, outcome: Outcome | None, at: float) -> LaunchRecord:
    """Return a copy that accounts for everything up to ``at``."""
    record = deepcopy(record)
    record.outcome = outcome
    record.updated_at = at
    # Without replicas, ``builder`` keeps the length of a stall in progress in ``stalled_s``.
    stalled_until = min(at, (record.accounted_at or 0.0) + record.stalled_s)
    record.stalled_s = 0.0
    if (pause := record.pause) is not None:
        settle(record, pause, 0.0, end_of_loss(record, pause, at))
    # A script that has finished was idle after its last step, which is not a stall.
    if record.accounted_at and stalled_until > record.accounted_at and outcome != "finished":
        settle(record, Pause(record.accounted_at, "stalls"), 0.0, stalled_until)
    for name in list(record.members):
        remove_member(record, name, at)
    return record
