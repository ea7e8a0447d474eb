"""Keeps the *feed*: the recent events of one launch of a job, such as joins, quorums and failures.

Each node's launcher polls the lighthouse for the feed, page by page, and builds the job's report from it. One
launcher, the *writer*, stores that report. Launchers also contribute events, called *notes*, such as the
diagnosis of a failure.

Of the committed steps, only those just before and after another event are kept, so a healthy job adds
nothing.
"""

from __future__ import annotations

from collections import deque
from itertools import islice

from procguard.system.text import abridge
from procguard.wire.feed_messages import CAUSE_MAX, NOTE_KINDS, EventKind, FeedAnswer, FeedEvent, FeedRequest
from procguard.wire.messages import Incarnation

EVENTS_MAX = 10_000
PAGE_MAX = 250
WRITER_SILENT_S = 5.0
"""Another launcher stores the report once its writer has been silent for this long."""


class Feed:
    """The events of one launch at one lighthouse.

    ``feed_events`` uses most of these attributes to remember what it has reported. ``HealthMonitor`` adds to
    ``paused_s``.

    Attributes:
        members: the replicas that have joined a quorum, and have not ended or been left out since.
        has_lost_member: whether ``members`` has shrunk since the last quorum.
        has_quorum: whether any event has described a quorum.
        diverged: the replicas that were reported as diverged and have not healed since.
        stopping: the replicas whose departure is recorded, although their processes have yet to leave.
        paused_s: the total duration of declared pauses.
    """

    def __init__(self, now: float) -> None:
        self.members: dict[str, Incarnation] = {}
        self.has_lost_member = False
        self.has_quorum = False
        self.diverged: set[str] = set()
        self.has_divergence_without_majority = False
        """Whether a divergence that names no replica was reported. That happens once per feed."""
        self.stopping: set[tuple[str, Incarnation]] = set()
        self.finished_step: int | None = None
        """The step at which a replica last completed training."""
        self.paused_s = 0.0
        self._events: deque[tuple[float, FeedEvent]] = deque(maxlen=EVENTS_MAX)
        self._count = 0
        """The number of events ever added, including those that ``_events`` has dropped."""
        self._latest_commit: tuple[float, FeedEvent] | None = None
        """The time and event of a commit that enters ``_events`` only if another kind of event follows."""
        self._keeps_next_commit = True
        self._began_at = now
        self._active_at = now
        self._writer_at = now
        self._writer = ""
        self._server: tuple[str, str] | None = None
        """The ID and host of the launcher that runs this lighthouse."""
        self._note_keys: deque[str] = deque(maxlen=PAGE_MAX)

    def add(self, event: FeedEvent, now: float) -> None:
        """Append an event, preceded by the latest commit."""
        event = event._replace(text=abridge(event.text, CAUSE_MAX), detail=event.detail[:CAUSE_MAX])
        self.has_quorum |= event.kind is EventKind.QUORUM
        for entry in filter(None, [self._latest_commit, (now, event)]):
            self._events.append(entry)
            self._count += 1
        self._latest_commit = None
        self._keeps_next_commit = event.kind is not EventKind.COMMIT
        self._active_at = now

    def commit(self, step: int, replicas: int, now: float) -> None:
        event = FeedEvent(EventKind.COMMIT, step, seconds=self.paused_s, replicas=replicas)
        if self._keeps_next_commit:
            self.add(event, now)
        else:
            self._latest_commit = (now, event)
            self._active_at = now

    def add_notes(self, request: FeedRequest, now: float) -> None:
        """Add the request's new notes. A launcher repeats each note until it is acknowledged."""
        for key, note in request.notes:
            if key not in self._note_keys and note.kind in NOTE_KINDS:
                self._note_keys.append(key)
                self.add(note._replace(hosts=note.hosts[:1]), now)

    def answer(self, request: FeedRequest, epoch: int, now: float) -> FeedAnswer:
        """Apply a launcher's request, and return the next page of events with their ages."""
        # The name changes with the lighthouse and the launch, which makes launchers read from the start.
        name = f"{epoch}-{self._began_at:.3f}"
        # A feed that has been idle since before the launcher started belongs to an earlier launch.
        if request.feed != name and now - self._active_at > request.uptime_s:
            return FeedAnswer(uptime_s=request.uptime_s)
        self.add_notes(request, now)
        if request.lighthouse_host:
            self._server = request.token, request.lighthouse_host
        # The one launcher that sends ``is_writer`` always gets the role. Otherwise, the first one that
        # has a directory for the report keeps the role until it goes silent.
        is_free = request.token == self._writer or now - self._writer_at > WRITER_SILENT_S
        if request.can_write and (request.is_writer or is_free):
            self._writer = request.token
            self._writer_at = now
        dropped = self._count - len(self._events)
        position = request.position if request.feed == name else 0
        first = min(max(dropped, position), self._count)
        unread = list(islice(reversed(self._events), self._count - first))
        unread.reverse()
        page = unread[:PAGE_MAX]
        has_more = first + len(page) < self._count
        latest_commit = None
        if self._latest_commit and not has_more:
            committed_at, commit = self._latest_commit
            latest_commit = (now - committed_at, commit)
        return FeedAnswer(
            name,
            first,
            tuple([(now - at, event) for at, event in page]),
            has_more,
            latest_commit,
            self._writer,
            tuple([key for key, _ in request.notes]),
            request.uptime_s,
            server=self._server,
        )
