"""Builds one launcher's copy of a launch's *record*, its incidents and lost time, from events. Does no I/O.

``Recorder`` calls this class, and ``accounting.apply`` does the arithmetic. A numbered sequence of events is
a *feed*. With replicas, the lighthouse has the feed, and ``receive`` takes it. Without replicas, the builder
makes up the events that a lighthouse would report for a single replica named "":

    started(attempt=0)    JOIN
    stepped(1)            QUORUM at step 0, COMMIT 1
    stepped(100)          COMMIT 100
    add(failure)          FAILURE
    started(attempt=1)    JOIN
    stepped(99)           QUORUM at step 98, which shows that two steps are lost; COMMIT 99

A node that joins at attempt 1 has missed the failure, which is in the record that another node has stored.
The builder therefore keeps its events, and ``merge`` replays them on top of that record.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from itertools import dropwhile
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
        """Whether former spares count from attempt 0 again, because all nodes that trained were lost."""
        self._entries: deque[Entry] = deque(maxlen=ENTRIES_MAX)
        self._commit: Entry | None = None
        """The latest commit, unless a numbered event has followed it."""
        self._first_attempt = 0
        self._latest_attempt = 0
        self._starts = 0
        """How often this node has started workers. It stays 0 in a job with replicas."""
        self._step: int | None = None
        self._idle_s = 0.0
        """The longest idle time in the current step."""
        self._has_left = False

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
        """Record a start of the workers of a job without replicas.

        ``tag`` is the same on all nodes, and distinguishes the attempt from those of other launches.
        """
        self._is_renumbered |= has_former_spare and not attempt
        self.is_inherited = False
        self._has_left = False
        self.record.stalled_s = 0.0
        if self.record.members:  # no failure or departure has ended the previous attempt
            self.add(FeedEvent(EventKind.DEPARTURE, text="restarted because the job's nodes changed"), at)
        if not self._starts:
            self._first_attempt = attempt
        self._latest_attempt = attempt
        self._starts += 1
        self._step = None
        incarnation = f"{tag}{attempt}"
        self.add(described(EventKind.JOIN, "", hosts, incarnation), at)

    def stepped(self, step: int, at: float, idle_s: float = 0.0, first_step: int | None = None) -> None:
        """Record the latest step of a job without replicas, and any stall that has preceded it.

        The launcher polls, and so can miss steps. ``first_step`` is this attempt's first completed step.
        """
        if self._has_left:  # the step that completes a handover must not count as the job's recovery
            return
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

    def _has_stalled(self) -> bool:
        limit_s = max(STALL_FLOOR_S, STALL_STEPS * self.record.step_s)
        return self.record.timed_steps >= WARMUP_STEPS and self._idle_s > limit_s

    def _add_stall(self, step: int, at: float) -> None:
        """Record a stall that has just ended with the commit of ``step``."""
        last_commit_at = self.record.accounted_at or at
        gap_s = at - last_commit_at
        text = f"no progress for {format_duration(self._idle_s)}"
        self.add(FeedEvent(EventKind.STALL, text=text, seconds=self._idle_s), at)
        # The rest of the gap was neither idle nor steps. It is not lost, so add it to ``declared_s``, the
        # running total of the time in ``pause_progress()``.
        busy_s = max(0.0, gap_s - self._idle_s - (step - self.record.step) * self.record.step_s)
        self.add(FeedEvent(EventKind.COMMIT, step, seconds=self.record.declared_s + busy_s), at)

    def left(self, host: str, at: float) -> None:
        """Record the departure of this node, which was stopped on request."""
        if "" in self.record.members:  # with replicas, the lighthouse records the departure
            # Date it at the last commit, so that the shutdown counts as lost time only if the job continues.
            last_commit_at = self.record.accounted_at or at
            began_at = at if self.record.pause else last_commit_at
            self.add(described(EventKind.DEPARTURE, "", [host], "stopped on request"), began_at)
            self._has_left = True

    def add(self, event: FeedEvent, at: float) -> None:
        """Add an event to this launcher's own feed."""
        self._add(Entry(self._token, self.cursor.position + 1, at, event))

    def _add(self, entry: Entry) -> None:
        apply(self.record, entry)
        # Ordinary commits have no number. Each replaces the last, so that they do not fill the buffer.
        if entry.number is None:
            self._commit = entry
            return
        # A replay needs the last commit before each event. Only a lighthouse's feed lists that itself.
        if self._commit is not None and self._has_own_feed:
            self._entries.append(self._commit)
        self._entries.append(entry)
        self.cursor = Cursor(entry.feed, entry.number)
        self._commit = None

    # --- continuing a record that another node has stored

    def merge(self, stored: LaunchRecord) -> bool:
        """Add the history in ``stored`` that this node has missed.

        Return False, and change nothing, if it is the record of an earlier launch in the same directory.
        """
        if self._token in stored.feeds:  # it already has this launcher's events
            return True
        if not self._is_same_launch(stored):
            return False
        if self._has_missed_beginning(stored):
            entries = self._entries_to_replay(stored)
            self.record = stored
            stored.outcome = None
            for entry in filter(None, [*entries, self._commit]):
                apply(stored, entry)
        return True

    def _is_same_launch(self, stored: LaunchRecord) -> bool:
        if self._has_own_feed:
            return self._is_restart_of(stored)
        # Either both nodes have followed the same lighthouse, or a replica has outlived the earlier one.
        joined = {entry.event.text for entry in self._entries if entry.event.kind is EventKind.JOIN}
        stored_incarnations = {member.incarnation for member in stored.members.values()}
        return bool({*self.record.feeds} & {*stored.feeds} or joined & stored_incarnations)

    def _is_restart_of(self, stored: LaunchRecord) -> bool:
        """Return whether this node's latest attempt continues ``stored``, in a job without replicas."""
        is_restart = self._latest_attempt > 0 or self._is_renumbered
        if stored.outcome == "finished" or stored.start_error or not is_restart:
            return False
        # A node that has seen the launch begin can rule out a record that was last written before that.
        return self._has_missed_beginning(stored) or stored.updated_at >= self.record.began_at

    @property
    def _has_own_feed(self) -> bool:
        """Whether the job has no replicas."""
        return self._starts > 0

    def _has_missed_beginning(self, stored: LaunchRecord) -> bool:
        if self._has_own_feed:
            return self._first_attempt > 0 or self._is_renumbered
        has_missed_first_lighthouse = stored.feeds[0] not in self.record.feeds
        return has_missed_first_lighthouse or (self._entries[0].number or 0) > 1

    def _entries_to_replay(self, stored: LaunchRecord) -> list[Entry]:
        if not self._has_own_feed:
            return list(self._entries)  # ``apply`` recognizes a repeated event by its number
        # Each node numbers its own feed, so only the time shows which events are new. The exception is the
        # first attempt of former spares: a spare that still waits may have written since, unaware of it.
        is_first_of_spares = self._starts == 1 and self._first_attempt == 0
        if is_first_of_spares and stored.attempt != self.record.attempt:
            return list(self._entries)
        return list(dropwhile(lambda entry: not _is_new(entry, stored), self._entries))

    def inherit(self, stored: LaunchRecord, at: float) -> str:
        """On a spare, continue a record whose nodes are all gone, and add their loss as a failure.

        Return the text of that failure, or "" if the record already accounts for every node.
        """
        self.record = stored
        self.is_inherited = True
        self.cursor = Cursor(self._token, 0)
        stored.facts = replace(stored.facts, nodes=(), snapshot=None, awaited=None)
        if not (hosts := _remaining_hosts(stored)):
            return ""
        text = f"lost all nodes that were training: {join_names(hosts)}"
        self.add(described(EventKind.FAILURE, "", hosts, text)._replace(cause=EventCause.UNSEEN), at)
        return text


def _is_new(entry: Entry, stored: LaunchRecord) -> bool:
    """Return whether another node's record of a job without replicas ends before ``entry``."""
    if entry.at > stored.updated_at:
        return True
    # A node that has left may make its last write after the next attempt has begun without it.
    is_other_attempt = entry.event.kind is EventKind.JOIN and entry.event.text != stored.attempt
    has_attempt_ended = bool(stored.spans) and not stored.members
    return is_other_attempt and has_attempt_ended and entry.at > stored.spans[-1].began_at


def _remaining_hosts(record: LaunchRecord) -> list[str]:
    """Return the hosts of the latest attempt that are not known to be lost or to have left."""
    if member := record.members.get(""):  # the attempt was still running
        return [*member.hosts]
    # An attempt that has ended has left one span per host, all with the same start.
    hosts = [span.host for span in record.spans if span.began_at == record.spans[-1].began_at]
    endings = [incident for incident in record.incidents if incident.ends(record.attempt)]
    # A node outlives the failure of its workers. ``UNSEEN`` marks the loss of the node itself.
    absences = [
        ending for ending in endings if ending.kind != "failure" or ending.cause_kind is EventCause.UNSEEN
    ]
    return [host for host in hosts if not any(host in absence.hosts for absence in absences)]
