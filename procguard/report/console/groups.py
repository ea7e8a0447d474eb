"""The console of one node in a job with replicas. A *group* is one replica's workers on this node.

When a worker fails, its group's thread calls ``post``. The node's loop then calls ``poll``, which passes the
event in two directions: to the ``Recorder``, through which the other nodes learn the cause, and to
``ReplicaLines``, which merges it with the lighthouse's incident for the same failure into one line.
"""

from __future__ import annotations

import logging
import socket
import time
from collections import deque
from collections.abc import Collection

from procguard.containment.parts import CONSOLE
from procguard.report.accounting import awaits_origin
from procguard.report.console.events import Diagnosed, GroupEvent, Interrupted, Log, Started, Topic
from procguard.report.console.launch import LaunchConsole, log_lines
from procguard.report.console.replicas import SECOND_SOURCE_WAIT_S, ReplicaLines
from procguard.report.console.wording import predicate
from procguard.report.record import Incident
from procguard.report.recorder import Recorder
from procguard.system.text import printable

_log = logging.getLogger(__name__)

DIVERGED = "Replicas diverged during training"


@CONSOLE.methods
class GroupConsole:
    """Logs what happens to a job's replicas. ``replicas`` names those on this node."""

    def __init__(self, console: LaunchConsole, recorder: Recorder, replicas: Collection[str]) -> None:
        self._console = console
        self._recorder = recorder
        self._events: deque[tuple[str, GroupEvent]] = deque()
        self._lines = ReplicaLines(replicas, socket.gethostname(), console.errors)
        self._began_at = time.time()
        self._started_at: dict[str, float] = {}
        self._failures: dict[str, Interrupted] = {}
        """The failure of each replica's current attempt, if that attempt had trained."""
        self._is_stopping = False

    def post(self, replica: str, event: GroupEvent) -> None:
        """Queue an event of a replica's group. This is the only thread-safe method."""
        self._events.append((replica, event))

    def poll(self, *, is_stopping: bool, is_ending: bool = False) -> None:
        """Handle the queued events, and log the lines that are due.

        Args:
            is_stopping: whether the job or this node is stopping on request.
            is_ending: whether this is the last call, so that no line can wait any longer.
        """
        now = time.monotonic()
        self._is_stopping = is_stopping
        self._read_events(now)
        recorded = self._recorder.incidents()
        incidents = [incident for incident in recorded if self._should_show(incident, is_ending=is_ending)]
        remarks = self._console.closing_remarks
        if DIVERGED not in remarks and any(incident.kind == "divergence" for incident in recorded):
            remarks.append(DIVERGED)
        log_lines(self._lines.step(incidents, now, is_ending=is_ending))
        self._console.failures = self._lines.failures

    def _should_show(self, incident: Incident, *, is_ending: bool) -> bool:
        if incident.back_s is not None and incident.at + incident.back_s <= self._began_at:
            return False  # the job had recovered before this node joined
        if incident.kind == "divergence" and incident.at <= self._began_at:
            return False  # likewise in the past, but a divergence has no recovery
        if incident.kind == "departure" and self._is_stopping:
            return False  # the last line states the stop
        if awaits_origin(incident) and not is_ending:
            # It blames a rank that was only terminated, so wait for its launcher to report the real cause.
            return time.time() > incident.at + SECOND_SOURCE_WAIT_S
        return True

    def add(self, log: Log) -> None:
        """Log a decision of the node's state machine."""
        now = time.monotonic()
        self._read_events(now)
        _log.log(logging.WARNING if log.topic is Topic.EVENT else logging.INFO, "%s", printable(log.text))
        if log.topic is Topic.RESULT:
            self._console.closing_remarks.append(log.text)
        elif log.topic is Topic.ABANDONED:
            log_lines(self._lines.on_abandoned(log.group, log.exit_text))
        elif log.topic is Topic.AGENT_RESTART:
            event = Interrupted(f"its agent {predicate(log.exit_text)}", log.step, [])
            log_lines(self._lines.on_event(log.group, event, now))

    def _read_events(self, now: float) -> None:
        while self._events:
            replica, event = self._events.popleft()
            log_lines(self._lines.on_event(replica, event, now))
            if isinstance(event, Interrupted):
                self._report_interruption(replica, event, now)
            elif isinstance(event, Diagnosed) and event.text:
                self._recorder.explain(replica, event.text, culprits=event.hosts)
            elif isinstance(event, Started):
                # The lighthouse does not see a failure after the last step. Only a restart shows that it
                # was not a consequence of the job's end.
                if failure := self._failures.pop(replica, None):
                    self._report_attempt(replica, failure, now)
                self._started_at[replica] = now

    def _report_interruption(self, replica: str, event: Interrupted, now: float) -> None:
        """Report what the lighthouse, which sees only that ranks exit, cannot know about an attempt's end."""
        has_trained = event.step is not None
        if event.is_failure and has_trained:
            self._failures[replica] = event
        # The ranks of a node that is leaving can fail because their peers were terminated.
        is_effect_of_stop = self._is_stopping and event.is_failure
        if event.is_hang:
            self._recorder.explain(replica, event.text, undetected_s=event.undetected_s)
        elif event.is_failure and not has_trained:  # the replica may not even have joined the lighthouse
            self._report_attempt(replica, event, now)
        elif event.hosts and not is_effect_of_stop:
            # Any interruption makes the agent terminate the remaining ranks. Name the hosts at fault, so that
            # those ranks are not blamed.
            self._recorder.terminated(replica, event.hosts, event.text, is_failure=event.is_failure)

    def _report_attempt(self, replica: str, failure: Interrupted, now: float) -> None:
        self._recorder.attempt_failed(replica, failure.text, now - self._started_at.get(replica, now))
