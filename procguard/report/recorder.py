"""The launcher's entry point to the job's report: collects what happens, and has it stored.

Each launcher has a ``Recorder``, with its own copy of the launch's *record* of incidents and lost time. One
node, the *writer*, stores its copy. ``RecordWriter`` decides which, and does the I/O in a thread.

Suppose that a rank crashes at step 100:

- Without replicas, the launcher sees everything itself. ``LaunchConsole`` has called ``started`` and
  ``stepped``. It now calls ``ended`` for the crash, ``explain`` once it has the root cause, and ``started``
  for the restart. These go straight into the record, in which the job is one replica named "".
- With replicas, the lighthouse sees the steps and the crash, and the thread that ``follow`` has started polls
  it for these events. What only this node knows goes to the lighthouse as a *note*, and comes back to all
  nodes as an event. ``GroupConsole`` sends the root cause (``explain``), why it has terminated healthy ranks
  (``terminated``), and failures outside training (``attempt_failed``).

Neither way reaches the other nodes if this node is leaving, or the lighthouse is down. ``witnessed``
therefore passes a stop signal or a crash through a file in the checkpoint directory.
"""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from copy import deepcopy
from itertools import islice
from typing import Any, Literal, NamedTuple
from uuid import uuid4

from msgspec.structs import replace

from procguard.admin.query import RECONNECT_AFTER_S, Observer
from procguard.containment.boundary import uncontained
from procguard.containment.parts import REPORT
from procguard.report import corrections
from procguard.report.accounting import closed
from procguard.report.builder import RecordBuilder, described
from procguard.report.facts import Facts
from procguard.report.launch_state import LaunchState
from procguard.report.record import Incident, LaunchRecord, NodeEvent, Outcome, goodput
from procguard.report.stored_record import IN_USE_S
from procguard.report.writer import FINISH_TIMEOUT_S, POLL_S, WRITE_S, WRITER_WAIT_S, RecordWriter
from procguard.system.threads import start_thread
from procguard.transport.base import MemberTransport
from procguard.wire.codec import try_decode
from procguard.wire.feed_messages import NOTES_MAX, EventCause, EventKind, FeedAnswer, FeedEvent, FeedRequest
from procguard.wire.messages import clipped

__all__ = [
    "ANSWER_S",
    "FINISH_TIMEOUT_S",
    "IN_USE_S",
    "POLL_S",
    "UNSENT_NOTES_MAX",
    "WRITER_WAIT_S",
    "WRITE_S",
    "Recorder",
    "Summary",
]

ANSWER_S = 1.0
UNSENT_NOTES_MAX = 100


class Summary(NamedTuple):
    """The figures of a launch that has ended, for the console's last line."""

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


@REPORT.methods
class Recorder:
    """Keeps the record of one launch on one node.

    Thread-safe. Only ``finish``, ``close``, ``amend_facts`` and a later ``mark_delivered`` block.

    Args:
        directory: returns the checkpoint directory, or an empty string while it is unknown.
        is_writer: true on the one node that is the writer by default. Another replaces it if it is lost.
    """

    def __init__(self, directory: Callable[[], str], is_writer: Callable[[], bool]) -> None:
        self._directory = directory
        self._is_default_writer = is_writer
        self._token = uuid4().hex
        self._launch = LaunchState(self._token)
        self._notes: dict[str, tuple[float, FeedEvent]] = {}
        """The notes that the lighthouse has yet to acknowledge, with their creation times, by unique ID."""
        self._closed: LaunchRecord | None = None
        self._summary: Summary | None = None
        self._is_external = False
        self._stop_following = threading.Event()
        self._wake = threading.Event()
        self._follower: threading.Thread | None = None
        self._writer = RecordWriter(self._launch, directory, is_writer)

    @REPORT.function(even_if_off=True)
    def follow(
        self, connect: Callable[[], MemberTransport], job_id: str, *, is_external: bool = False
    ) -> None:
        """Take the events from a lighthouse. Unless it is external, the default writer runs it."""
        self._is_external = is_external
        self._writer.has_replicas = True
        self._follower = self._follower or start_thread(
            "procguard-report",
            REPORT.keep_running,
            lambda: self._follow(connect, job_id),
            self._stop_following,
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
        # With replicas, a note comes back in the lighthouse's events, so all nodes apply it in the same
        # order.
        if note.replica:
            self._queue(note)
            return
        with self._launch.lock:
            self._launch.builder.add(note, self._launch.now())

    def _queue(self, note: FeedEvent) -> None:
        with self._launch.lock:
            self._notes = dict([*self._notes.items()][-UNSENT_NOTES_MAX:])
            self._notes[uuid4().hex] = time.monotonic(), note
        self._wake.set()

    def started(
        self,
        attempt: int,
        hosts: Sequence[str],
        *,
        was_spare: bool = False,
        tag: str = "",
        has_former_spare: bool = False,
    ) -> None:
        """Record a start of the workers of a job without replicas.

        Args:
            was_spare: whether this node has missed the previous attempt.
            tag: the same on all nodes. It distinguishes the attempt from those of other launches.
            has_former_spare: whether any node has been a spare, so that even attempt 0 continues a launch.
        """
        with self._launch.lock:
            # A spare's own record has a gap, so it continues the stored one.
            if was_spare and not self._launch.builder.is_inherited:
                self._launch.builder = RecordBuilder(uuid4().hex)
            self._launch.builder.started(
                attempt, hosts, self._launch.now(), tag, has_former_spare=has_former_spare
            )
            self._launch.is_orphaned = False

    def stands_by(self, *, is_job_running: bool) -> None:
        """Call this periodically while this node is a spare of a job without replicas.

        A spare is *orphaned* while no round runs. If no other node then writes the stored record, the spare
        *inherits* it (see ``writer_takeover``).
        """
        with self._launch.lock:
            self._launch.is_orphaned = not is_job_running
            # The nodes of the new round have the record.
            if is_job_running and self._launch.builder.is_inherited:
                self._launch.builder = RecordBuilder(uuid4().hex)

    def stepped(self, step: int | None, idle_s: float = 0.0, first_step: int | None = None) -> None:
        """Record the latest step of a job without replicas, and how long its workers have been idle."""
        # The record's fields hold at most 63 bits.
        if step is not None and 0 < step < 1 << 63:
            with self._launch.lock:
                self._launch.builder.stepped(step, self._launch.now(), idle_s, first_step)

    def ended(self, event: FeedEvent) -> None:
        """Record the failure or departure that has ended an attempt of a job without replicas."""
        with self._launch.lock:
            self._launch.builder.add(event, self._launch.now())

    def left(self) -> None:
        """Record that this node was stopped, so that the next writer does not take it for lost."""
        with self._launch.lock:
            self._launch.builder.left(socket.gethostname(), self._launch.now())

    def witnessed(
        self, kind: Literal["failure", "departure"], hosts: Sequence[str], cause: str, *, has_peers: bool
    ) -> None:
        """Record an event on this node that counts even if no other node or lighthouse sees it."""
        safe = described(EventKind.NOTE, "", hosts, cause)
        with self._launch.lock:
            own = self._launch.builder.record
            event = NodeEvent(
                kind,
                self._launch.now(),
                safe.hosts,
                safe.text,
                own.step,
                own.attempt,
                self._launch.began_at,
                self._token,
            )
            if kind == "failure":
                self._launch.node_events.append(event)
            else:
                # A departure only stops the other nodes from counting this one as lost, so it is not added
                # here. ``left`` or the lighthouse records the incident.
                self._launch.signaled_at = event.at
                # Without ``members``, no workers were running, so the signal ends a wait for them.
                own.waited_until = 0.0 if own.members else event.at
        has_events = bool(own.feeds)
        if has_peers and has_events and self._directory():
            self._writer.share(event)

    @REPORT.function(otherwise=False)
    def has_departed(self, host: str) -> bool:
        """Return whether the launcher on ``host`` has stated that it left the latest attempt on request."""
        with self._launch.lock:
            wanted = "departure", (host,), self._launch.builder.record.attempt
            return any(
                (event.kind, event.hosts, event.attempt) == wanted for event in self._launch.node_events
            )

    def slowed(self, seconds: float) -> None:
        """Add to the time that stragglers have cost."""
        with self._launch.lock:
            corrections.add_straggling(self._launch.builder.record, seconds)

    def set_final_step(self, reached: int, saved: int | None) -> None:
        """Record the last step that training has reached.

        Call before ``finish``. ``saved`` is the step that a stopped job resumes from, if it is known.
        """
        self._launch.reached_step = reached if 0 < reached < 1 << 63 else 0
        self._launch.saved_step = saved

    def storage_failed(self, problem: str, seconds: float) -> None:
        """Tell all nodes why the lighthouse that this node is starting could not start earlier."""
        note = described(EventKind.NOTE, "", (), problem)
        self._queue(note._replace(seconds=seconds, cause=EventCause.STORAGE))

    @REPORT.function(even_if_off=True)
    def set_warning(self, topic: str, text: str) -> None:
        """Replace the warning on ``topic``. An empty text withdraws it."""
        with self._launch.lock:
            self._launch.warnings = self._launch.warnings | {topic: text}

    @REPORT.function(otherwise=False, even_if_off=True)
    def share_error(self, line: str) -> bool:
        """Pass this node's internal error to the writer. Return False if that is not possible yet."""
        with self._launch.lock:
            own = self._launch.builder.record
            event = NodeEvent(
                "error", self._launch.now(), (), clipped(line), own.step, own.attempt, self._launch.began_at
            )
        if not (own.feeds and self._directory()):
            return False
        self._writer.share(event)
        return True

    @REPORT.function(even_if_off=True)
    def set_facts(self, **fields: Any) -> None:
        """Set fields of ``Facts``. After a takeover, the other fields keep their stored values."""
        Facts(**fields)  # an unknown field must raise in the caller's thread
        with self._launch.lock:
            self._launch.own_facts |= fields

    @uncontained
    def amend_facts(self) -> None:
        """Store the facts that were set after ``finish``, such as the launcher's own last checkpoint.

        Blocks, and raises ``OSError``.
        """
        self._writer.amend_facts()

    @property
    @REPORT.function(otherwise="", even_if_off=True)
    def directory(self) -> str:
        """The checkpoint directory, or an empty string while it is unknown."""
        return self._directory()

    @property
    def facts(self) -> Facts:
        return self._launch.facts

    @REPORT.function(even_if_off=True)
    def mark_delivered(self, key: str) -> None:
        """Record that the webhook has received a notification, so that no later writer repeats it."""
        with self._launch.lock:
            self._launch.add_delivered([key])
        if self._summary is not None:
            self._writer.amend_delivered()

    @property
    @REPORT.function(otherwise=False, even_if_off=True)
    def is_writer(self) -> bool:
        """Whether this node now stores the record, and has tried to read what its predecessor stored."""
        return self._writer.is_writing

    @uncontained
    def current(self) -> LaunchRecord:
        """Return a copy of the record. After ``finish``, this is the final one, from which the summary is."""
        with self._launch.lock:
            if self._closed is not None:
                return replace(deepcopy(self._closed), delivered=[*self._launch.delivered])
        return self._launch.current()

    @property
    @REPORT.function()
    def previous_step(self) -> int | None:
        """The step at which the previous launch was interrupted, once that has been read."""
        return self._launch.previous_step

    @property
    @REPORT.function(otherwise=0.0)
    def earlier_launches_s(self) -> float:
        """How long the job's earlier launches have trained, once that has been read."""
        return self._launch.earlier_launches_s

    @REPORT.function(otherwise=())
    def incidents(self) -> Sequence[Incident]:
        """Return this launch's incidents, oldest first."""
        with self._launch.lock:
            return self._launch.builder.record.all_incidents

    @REPORT.function(otherwise=0.0)
    def lost_s(self) -> float:
        """Return the time for which this launch has paused or repeated steps so far."""
        with self._launch.lock:
            return sum(self._launch.builder.record.lost_s.values())

    @REPORT.function(even_if_off=True)
    def finish(self, outcome: Outcome | None, *, awaits_writer: bool = False) -> Summary | None:
        """Fetch the last events and write the page. Later calls return the same result.

        Set ``awaits_writer`` if the whole job ends. This node then waits for the writer's final record.
        """
        if self._summary is None:
            self._stop_following.set()
            self._wake.set()
            if self._follower is not None:
                self._follower.join(FINISH_TIMEOUT_S)
            ended_at = self._launch.now()
            self._launch.outcome = outcome
            self._launch.ended_at = ended_at
            self._writer.finish(awaits_writer=awaits_writer)
            # Prefer the stored record, so that all nodes print the same figures.
            final = self._writer.final
            record = final or self.current()
            record = closed(record, outcome, record.updated_at)
            self._closed = record
            self._summary = self._summarize(record, is_stored=final is not None)
        return self._summary

    def _summarize(self, record: LaunchRecord, *, is_stored: bool) -> Summary:
        previous = record.previous_step
        first = record.first_step
        return Summary(
            step=record.step,
            duration_s=record.updated_at - (record.launched_at or self._launch.began_at),
            failures=record.failures,
            goodput=goodput(record.productive_s, record.observed_s),
            report=self._writer.page,
            repeated_steps=None if previous is None or first is None else max(0, previous - first),
            steps_regained=record.steps_regained,
            is_stored=is_stored,
            steps_unsaved=record.steps_unsaved,
            warnings=tuple(record.warnings.items()),
        )

    def close(self) -> None:
        self.finish(None)
        self._writer.close()

    # --- the thread that polls the lighthouse

    def _follow(self, connect: Callable[[], MemberTransport], job_id: str) -> None:
        with closing(Observer(connect(), RECONNECT_AFTER_S)) as observer:
            while True:
                self._wake.clear()
                is_last = self._stop_following.is_set()
                answer = None
                request = self._request(job_id)
                observer.send(request)
                deadline = time.monotonic() + ANSWER_S
                while answer is None and (left_s := deadline - time.monotonic()) > 0:
                    observer.transport.wait(left_s)
                    for message in observer.receive(try_decode):
                        # The answer echoes the uptime, which matches it to this request.
                        if isinstance(message, FeedAnswer) and message.uptime_s == request.uptime_s:
                            answer = message
                self._receive(answer)
                if answer is None or not answer.has_more:
                    if is_last:
                        return
                    self._wake.wait(POLL_S)

    def _request(self, job_id: str) -> FeedRequest:
        can_write = bool(self._directory())
        is_default_writer = self._is_default_writer()
        with self._launch.lock:
            now = time.monotonic()
            pending = islice(self._notes.items(), NOTES_MAX)
            notes = tuple((key, note._replace(delay_s=now - at)) for key, (at, note) in pending)
            cursor = self._launch.builder.cursor
            request = FeedRequest(
                job_id,
                self._token,
                cursor.feed,
                cursor.position,
                uptime_s=now - self._launch.origin,
                can_write=can_write,
                is_writer=is_default_writer,
                notes=notes,
            )
        runs_lighthouse = is_default_writer and not self._is_external
        if runs_lighthouse:  # the job can finish before this node's new lighthouse has answered
            self._launch.server = self._token, clipped(socket.gethostname())
        return request._replace(lighthouse_host=clipped(socket.gethostname()) if runs_lighthouse else "")

    def _receive(self, answer: FeedAnswer | None) -> None:
        """Apply the lighthouse's answer. A late one is passed as None, because its ages would be wrong."""
        self._writer.is_lighthouse_reachable = answer is not None
        self._writer.is_appointed_by_lighthouse = answer is not None and answer.writer == self._token
        if answer is not None:
            with self._launch.lock:
                # The events carry ages instead of times, so date them from this node's time of the request.
                self._launch.builder.receive(answer, self._launch.began_at + answer.uptime_s)
                if answer.events:  # the console prints each incident once, so it must be correct by then
                    self._launch.add_node_events(self._launch.builder.record, is_final=False)
                self._launch.server = answer.server or self._launch.server
                for key in answer.noted:
                    self._notes.pop(key, None)
