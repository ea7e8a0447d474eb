"""Follows a launch's events in a launcher, and stores its report.

Every launcher keeps the whole record, so any of them can take over as the *writer*. The lighthouse and the
storage each have a thread here, so that neither can block the launcher.
"""

from __future__ import annotations

import logging
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from copy import deepcopy
from itertools import islice
from pathlib import Path
from typing import Any, Literal, NamedTuple
from uuid import uuid4

from msgspec.structs import replace

from procguard.admin.query import RECONNECT_AFTER_S, Observer
from procguard.errors import UsageError
from procguard.report import corrections, store
from procguard.report.accounting import closed
from procguard.report.facts import Facts
from procguard.report.journal import Journal, described
from procguard.report.node_events import EventReader, write_event
from procguard.report.page import render_page
from procguard.report.record import DELIVERED_MAX, Incident, LaunchRecord, NodeEvent, Outcome, goodput
from procguard.report.stand_in import StandIn, is_interrupted, is_same_attempt
from procguard.report.totals import build_report
from procguard.snapshots.storage.interface import Storage
from procguard.snapshots.storage.locations import locate, storage_at
from procguard.system.text import printable
from procguard.system.threads import start_thread
from procguard.transport.base import MemberTransport
from procguard.wire.codec import try_decode
from procguard.wire.feed_messages import NOTES_MAX, EventCause, EventKind, FeedAnswer, FeedEvent, FeedRequest
from procguard.wire.messages import clipped

_log = logging.getLogger(__name__)

POLL_S, ANSWER_S = 0.4, 1.0
IN_USE_S = 30.0
"""An unfinished record that is more recent than this may be that of a running job."""
WRITE_S = 3.0
"""The interval between writes while nothing but commits happens."""
FINISH_TIMEOUT_S = 5.0
WRITER_WAIT_S = 3.0
"""How long an exiting node waits for the writer's final record, in order to print the same summary."""
UNSENT_NOTES_MAX = NODE_EVENTS_MAX = 100


class Summary(NamedTuple):
    step: int
    duration_s: float
    failures: int
    goodput: float | None
    report: str
    """The page's path or URL, or empty if there is none."""
    repeated_steps: int | None = None
    """The recorded steps of the previous launch that this one had to repeat. None in a first launch."""
    steps_regained: int = 0
    is_stored: bool = False
    """Whether the figures are those of the stored record."""
    steps_unsaved: int = 0
    warnings: tuple[tuple[str, str], ...] = ()


class Recorder:
    """Thread-safe. Only ``finish``, ``close`` and a later ``mark_delivered`` block.

    Args:
        directory: returns the checkpoint directory, or an empty string while it is unknown.
        is_writer: true on one node. If that node is lost, the lighthouse appoints another.
    """

    def __init__(self, directory: Callable[[], str], is_writer: Callable[[], bool]) -> None:
        self._directory, self._is_writer = directory, is_writer
        self._token = uuid4().hex
        self._began_at, self._origin = time.time(), time.monotonic()
        self._journal, self._lock = Journal(self._token), threading.Lock()
        self._notes: dict[str, tuple[float, FeedEvent]] = {}
        self._warnings: dict[str, str] = {}
        self._facts: dict[str, Any] = {}
        self._delivered: list[str] = []
        self._closed: LaunchRecord | None = None
        self._is_writing = self._is_leaving = False
        self._stand_in = StandIn(2 * WRITE_S)
        self._node_events: deque[NodeEvent] = deque(maxlen=NODE_EVENTS_MAX)
        self._event_reader = EventReader()
        self._sharing: threading.Thread | None = None
        self._reached_step = 0
        self._saved_step: int | None = None
        self._is_external = False
        self._server: tuple[str, str] | None = None
        self._is_appointed = self._is_answered = self._has_warned = False
        self._outcome: Outcome | None = None
        self._summary: Summary | None = None
        self._final: LaunchRecord | None = None
        self._awaits_writer = False
        self._page = self._name = ""
        self._serial, self._written_at = 0, self._origin
        self._previous_step: int | None = None
        self._earlier: dict[str, LaunchRecord | None] = {}
        self._stop_following, self._stop_writing = threading.Event(), threading.Event()
        self._wake = threading.Event()
        self._follower: threading.Thread | None = None
        self._writer = start_thread("procguard-report", self._keep_writing)

    def follow(
        self, connect: Callable[[], MemberTransport], job_id: str, *, is_external: bool = False
    ) -> None:
        """Take the events from a lighthouse. Unless it is external, the writer's launcher runs it."""
        self._is_external = is_external
        self._follower = self._follower or start_thread(
            "procguard-report", lambda: self._follow(connect, job_id)
        )

    def explain(
        self,
        replica: str,
        root_cause: str,
        line: str = "",
        undetected_s: float = 0.0,
        culprits: Sequence[str] = (),
    ) -> None:
        """Tell all nodes why one of this node's replicas has just failed. Without replicas, pass ``""``."""
        note = described(EventKind.NOTE, replica, [socket.gethostname()], root_cause, line)
        self._send(note._replace(seconds=max(0.0, undetected_s), culprits=tuple(map(clipped, culprits))))

    def attempt_failed(self, replica: str, cause: str, attempt_s: float) -> None:
        """Report a failed attempt. It counts only if the lighthouse has not seen the failure."""
        note = described(EventKind.FAILED_START, replica, [socket.gethostname()], cause)
        self._send(note._replace(seconds=attempt_s))

    def terminated(self, replica: str, hosts: Sequence[str], cause: str, *, is_failure: bool) -> None:
        """Tell all nodes which event on ``hosts`` made this node terminate a replica's ranks."""
        kind = EventKind.FAILURE_ORIGIN if is_failure else EventKind.DEPARTURE_ORIGIN
        self._send(described(kind, replica, hosts, cause))

    def _send(self, note: FeedEvent) -> None:
        if note.replica:
            self._queue(note)
            return
        with self._lock:
            self._journal.add(note, self._now())

    def _queue(self, note: FeedEvent) -> None:
        with self._lock:
            self._notes = dict([*self._notes.items()][-UNSENT_NOTES_MAX:])
            self._notes[uuid4().hex] = time.monotonic(), note
        self._wake.set()

    def started(self, attempt: int, hosts: Sequence[str], *, was_spare: bool = False, tag: str = "") -> None:
        """Record a start of the workers of a job without replicas."""
        with self._lock:
            if was_spare:  # this node's own record has a gap, so continue the stored one
                self._journal = Journal(uuid4().hex)
            self._journal.started(attempt, hosts, self._now(), tag)

    def stepped(self, step: int | None, idle_s: float = 0.0, first_step: int | None = None) -> None:
        """Record the latest step of a job without replicas, and how long its workers have been idle."""
        if step is not None and 0 < step < 1 << 63:
            with self._lock:
                self._journal.stepped(step, self._now(), idle_s, first_step)

    def ended(self, event: FeedEvent) -> None:
        """Record the failure or departure that has ended an attempt of a job without replicas."""
        with self._lock:
            self._journal.add(event, self._now())

    def left(self) -> None:
        """Record that this node was stopped, so that the next writer does not take it for lost."""
        with self._lock:
            self._journal.left(socket.gethostname(), self._now())

    def witnessed(
        self, kind: Literal["failure", "departure"], hosts: Sequence[str], cause: str, *, has_peers: bool
    ) -> None:
        """Record an event on this node that counts even if no other node or lighthouse sees it."""
        safe = described(EventKind.NOTE, "", hosts, cause)
        with self._lock:
            own = self._journal.record
            event = NodeEvent(kind, self._now(), safe.hosts, safe.text, own.step, own.attempt, self._began_at)
            if kind == "failure":
                self._node_events.append(event)
            else:
                self._is_leaving = True
        if has_peers and own.feeds and self._directory():
            self._sharing = start_thread("procguard-report", self._share, event)

    def has_departed(self, host: str) -> bool:
        """Return whether the launcher on ``host`` has stated that it left the latest attempt on request."""
        with self._lock:
            wanted = "departure", (host,), self._journal.record.attempt
            return any((each.kind, each.hosts, each.attempt) == wanted for each in self._node_events)

    def slowed(self, seconds: float) -> None:
        """Add to the time that stragglers have cost."""
        with self._lock:
            corrections.add_straggling(self._journal.record, seconds)

    def set_final_step(self, reached: int, saved: int | None) -> None:
        """Call before ``finish``. ``saved`` is the step that a stopped job resumes from, if it is known."""
        self._reached_step, self._saved_step = reached if 0 < reached < 1 << 63 else 0, saved

    def storage_failed(self, problem: str, seconds: float) -> None:
        """Tell all nodes why the lighthouse that this node is starting could not start earlier."""
        note = described(EventKind.NOTE, "", (), problem)
        self._queue(note._replace(seconds=seconds, cause=EventCause.STORAGE))

    def set_warning(self, topic: str, text: str) -> None:
        """Replace the warning on ``topic``. An empty text withdraws it."""
        with self._lock:
            self._warnings = self._warnings | {topic: text}

    def set_facts(self, **fields: Any) -> None:
        """Set fields of ``Facts``. After a takeover, the other fields keep their stored values."""
        Facts(**fields)  # an unknown field must raise in the caller's thread
        with self._lock:
            self._facts |= fields

    def amend_facts(self) -> None:
        """Store the facts that were set after ``finish``, such as the launcher's own last checkpoint.

        Blocks, and raises ``OSError``.
        """
        if not self._is_writing or self._final is None or self._final.facts == self.facts:
            return
        storage = storage_at(locate(self._directory()), store.RETRY_S)
        stored = store.read_launch(storage, self._name)
        if stored is not None and stored.updated_at == self._final.updated_at:  # no node has continued it
            self._final = replace(self._final, facts=self.facts)
            names = [name for name in store.launch_names(storage) if name != self._name]
            report = build_report(self._directory(), [*map(self._earlier.get, names), self._final])
            storage.put(store.page_name(storage), render_page(report).encode())
            self._amend_final()

    @property
    def directory(self) -> str:
        """The checkpoint directory, or an empty string while it is unknown."""
        return self._directory()

    @property
    def facts(self) -> Facts:
        with self._lock:
            return replace(self._journal.record.facts, **self._facts)

    def mark_delivered(self, key: str) -> None:
        """Record that the webhook has received a notification, so that no later writer repeats it."""
        with self._lock:
            self._add_delivered([key])
        if self._summary is not None and self._is_writing and self._final is not None:
            start_thread("procguard-report", self._amend_final).join(FINISH_TIMEOUT_S)

    def _add_delivered(self, keys: Sequence[str]) -> None:
        self._delivered = [*dict.fromkeys([*self._delivered, *keys])][-DELIVERED_MAX:]

    @property
    def is_writer(self) -> bool:
        """Whether this node is the writer, and has tried to read what its predecessor stored."""
        return self._is_writing

    def current(self) -> LaunchRecord:
        """Return a copy of the record. After ``finish``, this is the final one, from which the summary is."""
        with self._lock:
            if self._closed is not None:
                return replace(deepcopy(self._closed), delivered=[*self._delivered])
            self._add_node_events(self._journal.record, is_final=False)
            record = deepcopy(self._journal.record)
            if self._stop_writing.is_set():
                if self._outcome == "finished":
                    corrections.add_lost_server(record, self._server, self._reached_step)
                self._add_node_events(record, is_final=True)
                corrections.set_final_step(record, self._reached_step, self._saved_step, self._now())
            record.previous_step = self._previous_step
            record.launched_at = record.launched_at or min(self._began_at, record.began_at or self._began_at)
            warnings = record.warnings | self._warnings
            record.warnings = {topic: text for topic, text in warnings.items() if text}
            record.facts, record.delivered = replace(record.facts, **self._facts), [*self._delivered]
        record.updated_at = self._now()
        return record

    def _add_node_events(self, record: LaunchRecord, *, is_final: bool) -> None:
        for event in self._node_events:
            corrections.add_node_event(record, event, is_final=is_final)

    @property
    def previous_step(self) -> int | None:
        """The step at which the previous launch was interrupted, once that has been read."""
        return self._previous_step

    def incidents(self) -> list[Incident]:
        """Return this launch's incidents, oldest first."""
        with self._lock:
            return self._journal.record.all_incidents

    def lost_s(self) -> float:
        """Return the time for which this launch has paused or repeated steps so far."""
        with self._lock:
            return sum(self._journal.record.lost_s.values())

    def finish(self, outcome: Outcome | None, *, awaits_writer: bool = False) -> Summary:
        """Fetch the last events and write the page. Later calls return the same result."""
        if self._summary is None:
            self._outcome, self._awaits_writer = outcome, awaits_writer
            for stop, thread in (self._stop_following, self._follower), (self._stop_writing, self._writer):
                stop.set()
                self._wake.set()
                if thread is not None:
                    thread.join(FINISH_TIMEOUT_S)
            if self._sharing is not None and not self._writer.is_alive():
                self._sharing.join(FINISH_TIMEOUT_S)
            if self._writer.is_alive():
                self._warn(f"no response within {FINISH_TIMEOUT_S:g} s")
            final = self._final
            record = final or self.current()
            self._closed = record = closed(record, outcome, record.updated_at)
            duration_s = record.updated_at - (record.launched_at or self._began_at)
            ratio = goodput(record.productive_s, record.observed_s)
            previous, first = record.previous_step, record.first_step
            repeated = None if previous is None or first is None else max(0, previous - first)
            self._summary = Summary(
                record.step,
                duration_s,
                record.failures,
                ratio,
                self._page,
                repeated,
                record.steps_regained,
                final is not None,
                record.steps_unsaved,
                tuple(record.warnings.items()),
            )
        return self._summary

    def close(self) -> None:
        self.finish(None)

    def _now(self) -> float:
        """Return the Unix time, without the jumps of the system clock."""
        return self._began_at + time.monotonic() - self._origin

    # --- the lighthouse's thread

    def _follow(self, connect: Callable[[], MemberTransport], job_id: str) -> None:
        with closing(Observer(connect(), RECONNECT_AFTER_S)) as observer:
            while True:
                self._wake.clear()
                is_last, answer = self._stop_following.is_set(), None
                observer.send(request := self._request(job_id))
                deadline = time.monotonic() + ANSWER_S
                while answer is None and (left_s := deadline - time.monotonic()) > 0:
                    observer.transport.wait(left_s)
                    for message in observer.receive(try_decode):
                        if isinstance(message, FeedAnswer) and message.uptime_s == request.uptime_s:
                            answer = message
                self._receive(answer)
                if answer is None or not answer.has_more:
                    if is_last:
                        return
                    self._wake.wait(POLL_S)

    def _request(self, job_id: str) -> FeedRequest:
        roles = bool(self._directory()), self._is_writer()
        with self._lock:
            now, pending = time.monotonic(), islice(self._notes.items(), NOTES_MAX)
            notes = tuple((key, note._replace(delay_s=now - at)) for key, (at, note) in pending)
            request = FeedRequest(
                job_id, self._token, *self._journal.cursor, now - self._origin, *roles, notes
            )
        is_serving = request.is_writer and not self._is_external
        return request._replace(lighthouse_host=clipped(socket.gethostname()) if is_serving else "")

    def _receive(self, answer: FeedAnswer | None) -> None:
        """An answer that came late is dropped, because its ages would be wrong."""
        self._is_answered = answer is not None
        self._is_appointed = answer is not None and answer.writer == self._token
        if answer is not None:
            with self._lock:
                self._journal.receive(answer, self._began_at + answer.uptime_s)
                self._server = answer.server or self._server
                for key in answer.noted:
                    self._notes.pop(key, None)

    # --- the storage's thread

    def _keep_writing(self) -> None:
        written, due_at, is_last = None, 0.0, False
        while not is_last:
            is_last = self._stop_writing.wait(POLL_S)
            directory, journal = self._directory(), self._journal
            cursor = journal.cursor
            writes = self._is_appointed or self._is_writer()
            # A successor needs the step time to account for the steps after the last write.
            state = (directory, writes, journal), cursor, journal.record.timed_steps > 0, self._delivered
            if directory and cursor[0] and (is_last or state != written or time.monotonic() >= due_at):
                if written is None or written[0] != state[0]:
                    self._name = ""
                written, due_at = state, time.monotonic() + WRITE_S
                try:
                    writes = self._store(directory, writes, is_last)
                except (OSError, ValueError, UsageError) as error:
                    self._warn(getattr(error, "strerror", "") or str(error))
                self._is_writing = writes
            elif not (directory and cursor[0]):
                self._is_writing = writes

    def _share(self, event: NodeEvent) -> None:
        with suppress(OSError, ValueError, UsageError):  # the writer warns of a failing directory
            write_event(storage_at(locate(self._directory()), store.RETRY_S), event)

    def _read_node_events(self, storage: Storage, *, prunes: bool) -> None:
        # A preempted job has no time to read the departures of all its nodes.
        events = self._event_reader.read(
            storage, self._journal.record.began_at, only_failures=self._outcome == "stopped", prunes=prunes
        )
        # Nodes that share this host cannot be told apart, so one's departure must not excuse another's loss.
        own = "departure", (socket.gethostname(),)
        with self._lock:
            self._node_events.extend(each for each in events if (each.kind, each.hosts) != own)
            self._add_node_events(self._journal.record, is_final=False)

    def _amend_final(self) -> None:
        assert self._final is not None
        self._serial += 1
        record = replace(self._final, serial=self._serial, delivered=self._delivered)
        try:
            store.write_launch(storage_at(locate(self._directory()), store.RETRY_S), self._name, record)
        except (OSError, ValueError, UsageError) as error:
            self._warn(getattr(error, "strerror", "") or str(error))

    def _store(self, directory: str, writes: bool, is_last: bool) -> bool:
        """Return whether this node is the writer, which the stored record can overrule."""
        location = locate(directory)
        if is_last and self._serial and isinstance(location, Path) and not location.is_dir():
            return writes  # the script has removed its checkpoints
        storage = storage_at(location, store.RETRY_S)
        if is_last and self._follower and not (writes or self._is_answered) and self._outcome == "finished":
            # The lighthouse is gone, and its host may have been lost too late for a takeover.
            writes = self._find_launch(storage) != "finished"
        elif not self._name:
            self._find_launch(storage)
        is_standing_in = not writes
        if not self._follower:
            writes = self._is_still_writer(storage) if writes else self._stands_in(storage)
        if not self._name:
            return writes
        if writes or self._journal.record.pause is not None:
            self._read_node_events(storage, prunes=writes)
        page = store.page_name(storage) if is_last else ""
        if writes:
            record = self.current()
            record.serial, record.outcome = self._serial + 1, self._outcome
            store.write_launch(storage, self._name, record)
            self._stand_in.wrote(record if is_standing_in else None)
            self._serial, self._written_at = self._serial + 1, time.monotonic()
            if self._serial == 1:
                store.prune(storage)
            # Earlier launches are read in advance, because a preempted job has little time to exit.
            names = [name for name in store.launch_names(storage) if name != self._name]
            for name in {*names} - self._earlier.keys():
                self._earlier[name] = store.read_launch(storage, name)
            if is_last:
                self._final = record
                report = build_report(directory, [*map(self._earlier.get, names), record])
                storage.put(page, render_page(report).encode())
        if is_last:
            self._page = str(location / page)
        if is_last and not writes and self._awaits_writer:
            self._final = self._await_final_record(storage)
        return writes

    def _is_still_writer(self, storage: Storage) -> bool:
        """While this node was frozen, another one may have continued the record, or recorded its end."""
        was_frozen = self._name and time.monotonic() - self._written_at > 2 * WRITE_S
        stored = store.read_launch(storage, self._name) if was_frozen else None
        if stored is None or stored.serial <= self._serial:
            return True
        if stored.outcome is None:
            self._serial = stored.serial  # otherwise that copy would hide the next one
        return stored.outcome is None

    def _stands_in(self, storage: Storage) -> bool:
        """Follow the stored record during an interruption, and return whether to continue it."""
        if not (self._is_writing or is_interrupted(self._journal.record, self._now())):
            return False
        names = store.launch_names(storage)
        stored = store.read_launch(storage, names[-1]) if names else None
        if stored is None or not is_same_attempt(self._journal.record, stored):
            return False
        awaits_round = not (self._journal.record.members or self._is_leaving or self._stop_writing.is_set())
        writes = self._stand_in.should_write(stored, time.monotonic(), awaits_round=awaits_round)
        with self._lock:
            if writes and not self._is_writing:
                self._journal.merge(stored)
            if writes:
                self._name, self._serial = names[-1], stored.serial
                self._adopt(stored)
            else:
                self._journal.record.facts = stored.facts
                self._add_delivered(stored.delivered)
        return writes

    def _adopt(self, stored: LaunchRecord) -> None:
        """Take what only the previous writer knew. Call this with the lock held."""
        own = self._journal.record
        own.facts, own.warnings, own.launched_at = stored.facts, stored.warnings, stored.launched_at
        self._add_delivered(stored.delivered)

    def _await_final_record(self, storage: Storage) -> LaunchRecord | None:
        deadline = time.monotonic() + WRITER_WAIT_S
        while time.monotonic() < deadline:
            for name in store.launch_names(storage)[-1:]:
                stored = store.read_launch(storage, name)
                if stored and stored.outcome == self._outcome and stored.updated_at >= self._began_at:
                    return stored
            time.sleep(POLL_S / 4)
        return None

    def _find_launch(self, storage: Storage) -> Outcome | None:
        """Choose the name under which to store this launch, if any, and return its stored outcome."""
        names = store.launch_names(storage)
        stored = store.read_launch(storage, names[-1]) if names else None
        self._name, self._serial = store.next_name(names), 0
        if stored is None:
            return None
        outcome = stored.outcome
        with self._lock:
            is_own = self._journal.merge(stored)
            if is_own:
                self._adopt(stored)
            has_trained = self._journal.record.first_commit_at is not None
        previous: LaunchRecord | None = stored
        if is_own or stored.updated_at >= self._began_at:  # the writer's node may have started sooner
            previous = store.read_launch(storage, names[-2]) if len(names) > 1 else None
        if is_own:
            self._name, self._serial = names[-1], stored.serial
        elif outcome is None and self._now() - stored.updated_at < IN_USE_S and not has_trained:
            self._name = ""  # a launch that is rejected, because the directory is in use, must not change it
        if previous is not None:
            self._previous_step = 0 if previous.outcome == "finished" else previous.step
        return outcome if is_own else None

    def _warn(self, problem: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            _log.warning("%s", printable(f"Cannot write the job's report to {self._directory()}: {problem}"))
