"""Builds one launcher's copy of a launch's record from events. Does no I/O.

``Recorder`` supplies the events, and ``accounting`` applies them. With replicas, they come from the
lighthouse's *feed*. Without replicas, the launcher makes a feed of its own from its workers' starts and
steps, in which the job is one member with an empty name. An *attempt* is one start of those workers.

The builder also keeps the recent events. A launcher that has joined late can therefore load the stored
record, and replay on it what it has seen since.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from procguard.lighthouse.health.progress import STALL_FLOOR_S
from procguard.report.accounting import Entry, apply
from procguard.report.record import LaunchRecord
from procguard.system.progress import WARMUP_STEPS
from procguard.system.text import abridge, format_duration, join_names
from procguard.wire.feed_messages import CAUSE_MAX, EventCause, EventKind, FeedAnswer, FeedEvent
from procguard.wire.legacy import with_cause
from procguard.wire.messages import clipped

ENTRIES_MAX = 10_000
STALL_STEPS = 10
"""A job without replicas stalls if it is idle for the usual time of this many steps."""


def described(kind: EventKind, replica: str, hosts: Sequence[str], text: str, line: str = "") -> FeedEvent:
    """Return an event whose texts can be encoded, whatever a script has put into them."""
    names = tuple(dict.fromkeys(map(clipped, hosts)))
    cause = clipped(abridge(text, CAUSE_MAX))
    return FeedEvent(kind, 0, clipped(replica), names, cause, clipped(line, CAUSE_MAX))


def _remaining_hosts(record: LaunchRecord) -> list[str]:
    """Return the hosts of the latest attempt that are not known to be lost or to have left."""
    if member := record.members.get(""):
        return [*member.hosts]
    endings = [incident for incident in record.incidents if incident.ends(record.attempt)]
    absences = [
        ending for ending in endings if ending.kind != "failure" or ending.cause_kind is EventCause.UNSEEN
    ]
    hosts = [span.host for span in record.spans if span.began_at == record.spans[-1].began_at]
    return [host for host in hosts if not any(host in absence.hosts for absence in absences)]


class Cursor(NamedTuple):
    feed: str
    position: int


class RecordBuilder:
    """Takes events from the lighthouse's feed or, in a job without replicas, from the agent.

    Attributes:
        cursor: the feed, and how many of its events have arrived.
        is_inherited: whether a spare has taken over the stored record, and still waits for a round.
    """

    def __init__(self, token: str) -> None:
        self.record = LaunchRecord()
        self.cursor = Cursor("", 0)
        self.is_inherited = False
        self._token = token
        """The name of this launcher's own feed."""
        self._is_renumbered = False
        """Whether attempt 0 continues a launch, because all nodes that knew the count were lost."""
        self._entries: deque[Entry] = deque(maxlen=ENTRIES_MAX)
        self._commit: Entry | None = None
        """The latest commit, unless a numbered event has followed it."""
        self._attempts: list[int] = []
        """The first and the latest attempt that this node has started. Empty in a job with replicas."""
        self._step: int | None = None
        self._idle_s = 0.0
        """The longest idle time in the current step."""

    def receive(self, answer: FeedAnswer, at: float) -> None:
        """Apply the new events in a page of the lighthouse's feed.

        ``at`` is the time from which the answer's ages count.
        """
        known = self.cursor.position if answer.feed == self.cursor.feed else 0
        for number, (age_s, event) in enumerate(answer.events, answer.position + 1):
            if number > known:
                self._add(Entry(answer.feed, number, at - age_s, with_cause(event), answer.server))
        if answer.commit and self.cursor == (answer.feed, answer.position + len(answer.events)):
            age_s, commit = answer.commit
            self._add(Entry(answer.feed, None, at - age_s, commit, answer.server))

    def started(
        self, attempt: int, hosts: Sequence[str], at: float, tag: str = "", *, has_former_spare: bool = False
    ) -> None:
        """Record a start of the workers of a job without replicas."""
        self._is_renumbered |= has_former_spare and not attempt
        self.is_inherited = False
        self.record.stalled_s = 0.0
        if self.record.members:
            self.add(FeedEvent(EventKind.DEPARTURE, text="restarted because the job's nodes changed"), at)
        self._attempts = [*self._attempts[:1], attempt]
        self._step = None
        self.add(described(EventKind.JOIN, "", hosts, f"{tag}{attempt}"), at)

    def stepped(self, step: int, at: float, idle_s: float = 0.0, first_step: int | None = None) -> None:
        """Record the latest step of a job without replicas, and any stall that has preceded it."""
        if self._step is None:  # only now is it known where the workers have resumed
            resumed = (step if first_step is None else max(1, min(first_step, step))) - 1
            self.add(FeedEvent(EventKind.QUORUM, resumed, replicas=1), at)
            self.add(FeedEvent(EventKind.COMMIT, step), at)
        elif step > self._step and self._has_stalled():
            self._add_stall(step, at)
        elif step > self._step:
            self._add(Entry(self._token, None, at, FeedEvent(EventKind.COMMIT, step)))
        self._idle_s = max(self._idle_s, idle_s) if step == self._step else 0.0
        self._step = step
        self.record.stalled_s = self._idle_s if self._has_stalled() else 0.0

    def inherit(self, stored: LaunchRecord, at: float) -> str:
        """Continue a record whose nodes are all gone. Return their loss, unless it was already recorded."""
        self.record = stored
        self.is_inherited = True
        self.cursor = Cursor(self._token, 0)
        stored.facts = replace(stored.facts, nodes=(), snapshot=None, awaited=None)
        if not (hosts := _remaining_hosts(stored)):
            return ""
        text = f"lost all nodes that were training: {join_names(hosts)}"
        self.add(described(EventKind.FAILURE, "", hosts, text)._replace(cause=EventCause.UNSEEN), at)
        return text

    def left(self, host: str, at: float) -> None:
        """Date the departure at the last commit, so that shutting down is lost only if the job continues."""
        if "" in self.record.members:  # with replicas, the lighthouse records the departure
            began_at = at if self.record.pause else self.record.accounted_at or at
            self.add(described(EventKind.DEPARTURE, "", [host], "stopped on request"), began_at)

    def _has_stalled(self) -> bool:
        limit_s = max(STALL_FLOOR_S, STALL_STEPS * self.record.step_s)
        return self.record.timed_steps >= WARMUP_STEPS and self._idle_s > limit_s

    def _add_stall(self, step: int, at: float) -> None:
        gap_s = at - (self.record.accounted_at or at)
        text = f"no progress for {format_duration(self._idle_s)}"
        self.add(FeedEvent(EventKind.STALL, text=text, seconds=self._idle_s), at)
        # The rest of the gap was neither idle nor steps. Report it as a declared pause, which is not lost.
        busy_s = max(0.0, gap_s - self._idle_s - (step - self.record.step) * self.record.step_s)
        self.add(FeedEvent(EventKind.COMMIT, step, seconds=self.record.declared_s + busy_s), at)

    def add(self, event: FeedEvent, at: float) -> None:
        """Add an event of this launcher's own."""
        self._add(Entry(self._token, self.cursor.position + 1, at, event))

    def merge(self, stored: LaunchRecord) -> bool:
        """Return whether ``stored`` describes this launch. If it knows more of the past, continue it.

        Without replicas, only a restart can continue a stored record, which knows more if this node has
        missed the first attempt. With replicas, two records are of one launch if they share a feed or an
        incarnation. The stored one then knows more if this node has missed the first feed or its first
        events.
        """
        own = self.record
        if self._token in stored.feeds:
            return True
        if self._attempts:
            is_restart = self._attempts[-1] > 0 or self._is_renumbered
            if stored.outcome == "finished" or stored.start_error or not is_restart:
                return False
            knows_more = self._attempts[0] > 0 or self._is_renumbered
            entries = [entry for entry in self._entries if entry.at > stored.updated_at]
            if self._attempts == [0] and stored.attempt != own.attempt:  # a spare may have written it since
                entries = list(self._entries)
            if not knows_more:
                return stored.updated_at >= own.began_at
        else:
            entries = list(self._entries)
            joined = {entry.event.text for entry in entries if entry.event.kind is EventKind.JOIN}
            if not (
                {*own.feeds} & {*stored.feeds}
                or joined & {member.incarnation for member in stored.members.values()}
            ):
                return False
            knows_more = stored.feeds[0] not in own.feeds or (entries[0].number or 0) > 1
        if knows_more:
            self.record = stored
            stored.outcome = None
            for entry in filter(None, [*entries, self._commit]):
                apply(stored, entry)
        return True

    def _add(self, entry: Entry) -> None:
        apply(self.record, entry)
        # Ordinary commits have no number. Each replaces the last, so that they do not fill the buffer.
        if entry.number is None:
            self._commit = entry
            return
        if self._commit is not None and self._attempts:  # the lighthouse's feed includes this commit itself
            self._entries.append(self._commit)
        self._entries.append(entry)
        self.cursor = Cursor(entry.feed, entry.number)
        self._commit = None
