"""Logs a launch from its first line to its last, and passes its events to the job's record.

The launcher calls ``open`` for the first line, ``add`` for each event of its workers, ``finish_report``, and
``close`` for the last line. Meanwhile, it sets the public attributes, from which that line is composed.
"""

from __future__ import annotations

import logging
import socket
import time
from collections.abc import Callable, Iterable
from typing import Literal

from procguard.exit_codes import DONE
from procguard.process.stop_signals import signal_as_sent
from procguard.report.builder import described
from procguard.report.console.events import Diagnosed, GroupEvent, Interrupted, Lost, Raised, Started, Stepped
from procguard.report.console.wording import LEFT, Errors, Line, counted, last_line, leaving_line, sentences
from procguard.report.console.workers import WorkerLines
from procguard.report.live.settings import Contact
from procguard.report.record import Outcome
from procguard.report.recorder import Recorder, Summary
from procguard.system.signals import signal_name
from procguard.wire.feed_messages import EventCause, EventKind

_log = logging.getLogger(__name__)


def log_lines(lines: Iterable[Line]) -> None:
    for line in lines:
        _log.log(logging.ERROR if line.is_error else logging.WARNING, "%s", line.text)


class LaunchConsole:
    """The console of one launch on one node, or of one of its groups. Use it from one thread.

    Args:
        is_command: False for a launch from Python, which has no first and last line.
        relay: Sends each event of a replica's group to the node's ``GroupConsole`` instead of logging it.
    """

    def __init__(
        self, *, is_command: bool = False, relay: Callable[[GroupEvent], None] | None = None
    ) -> None:
        self.errors = Errors()
        self._lines = WorkerLines(self.errors)
        self.recorder: Recorder | None = None
        self.lighthouse: Contact | None = None
        """Set before ``recorder``, if the job has one."""
        # ``Publisher`` sets this, to post the job's end. It may be called twice, and only the first call
        # counts.
        self.on_report_finished: Callable[[Recorder | None, Outcome], None] = lambda recorder, outcome: None
        self.idle_s = 0.0
        """How long the workers have made no progress, which ``Publisher`` reads."""
        self.is_pausing = False
        """Whether the job has its nodes, and waits before it restarts the workers."""
        self.is_stopped = False
        """Whether the job or this node was stopped on request."""
        self.has_left = False
        """Whether this node is exiting on its own, so that the job may continue."""
        self.has_peers = False
        """Whether the job can have other nodes."""
        self.start_error = ""
        """Why the rendezvous has failed."""
        self.step = 0
        self.failures = 0
        self.relaunch_step: int | None = None
        """The step that a relaunch resumes from, if this node's newest snapshot was not saved."""
        self.saved_step: int | None = None
        """That step if the snapshot was saved. Workers that were killed may have trained beyond it."""
        self.closing_remarks: list[str] = []
        self._warnings: dict[str, str] = {}
        self._is_command = is_command
        self._relay = relay
        self._opening_remarks: list[str] = []
        self._opened_at: float | None = None
        self._summary: Summary | None = None

    @property
    def is_open(self) -> bool:
        """Whether the first line has been logged."""
        return self._opened_at is not None

    def remark(self, text: str) -> None:
        """Add a sentence to the first line, or log it if no first line will follow."""
        if self._is_command and self._opened_at is None:
            self._opening_remarks.append(text)
        else:
            _log.warning("%s", text)

    def set_warning(self, topic: str, text: str) -> None:
        """Keep ``text`` for the last line and the report. An empty text withdraws that of ``topic``."""
        if text != self._warnings.get(topic, ""):
            self._warnings[topic] = text
            if self.recorder is not None:
                self.recorder.set_warning(topic, text)

    def open(self, text: str, command: str = "") -> None:
        """Log the first line, once. It ends with ``command``, so that the user can copy it."""
        if self._is_command and self._opened_at is None:
            self._opened_at = time.monotonic()
            hint = f" Inspect the job with: {command}" if command else ""
            _log.warning("%s%s", sentences(text, *self._opening_remarks), hint)

    def add(self, event: GroupEvent | None) -> None:
        """Record and log a group's event. Pass None periodically."""
        if self._relay:
            if isinstance(event, Raised):
                self.errors.add(event)
            # With replicas, the lighthouse reports the steps and the lost nodes.
            if event is not None and not isinstance(event, (Stepped, Lost)):
                self._relay(event)
            return
        if isinstance(event, (Started, Stepped)):
            self.idle_s = event.idle_s if isinstance(event, Stepped) else 0.0
        if self.recorder is not None:
            _record(self.recorder, event)
        log_lines(self._lines.step(event, time.monotonic(), self.recorder.lost_s() if self.recorder else 0.0))

    def flush(self, *, has_error_report: bool) -> None:
        """Log the line that waits for a diagnosis, unless the final error report describes that failure."""
        if has_error_report:
            self._lines.discard_last_failure()
        log_lines(self._lines.flush())

    def stop(self, signal_number: int) -> None:
        """Record that this node has received a stop signal."""
        if not self.is_stopped:
            self.is_stopped = True
            name = signal_name(signal_as_sent(signal_number))
            self.closing_remarks.append(f"Received {name} on {socket.gethostname()}")
            if self.recorder is not None:
                cause = f"left after receiving {name}"
                self.recorder.witnessed("departure", [socket.gethostname()], cause, has_peers=self.has_peers)

    def excuse_termination(self) -> None:
        """Call this on a stop signal, which a scheduler may have sent to the workers a moment earlier."""
        self._lines.discard_termination()
        if self.recorder is not None:
            self.recorder.terminated("", [socket.gethostname()], "stopped on request", is_failure=False)

    def finish_report(self, exit_code: int) -> None:
        """Write the report. Call this while the lighthouse is still running."""
        recorder, self.recorder = self.recorder, None
        if recorder is not None:
            if self.has_left and self.is_stopped:
                recorder.left()
            # Unsaved steps are lost only if the whole job stops. If just this node leaves, the others have
            # them.
            has_job_stopped = self._outcome(exit_code) == "stopped" and not self.has_left
            saved = self.saved_step if self.relaunch_step is None else self.relaunch_step
            recorder.set_final_step(self.step, saved if has_job_stopped else None)
            self._summary = recorder.finish(self._outcome(exit_code), awaits_writer=not self.has_left)
        self.on_report_finished(recorder, self._outcome(exit_code))

    def close(self, exit_code: int) -> None:
        """Log the last line, if there was a first one.

        The *writer* is the node that stores the job's record. If the summary ``is_stored``, it has the
        figures of that record, and otherwise only those that this node has seen.
        """
        self.on_report_finished(self.recorder, self._outcome(exit_code))
        if self._opened_at is None:
            return
        summary = self._summary
        outcome = self._outcome(exit_code)
        step = summary.step if summary else self.step
        duration_s = time.monotonic() - self._opened_at
        remarks = [*self.closing_remarks, f"Exit code {exit_code}" if outcome == "failed" else ""]
        # The record has what a former spare has missed, and what is newer than an excluded node's warnings.
        warnings = self._warnings | dict(summary.warnings if summary else ())
        remarks += [warnings[topic] for topic in sorted(warnings)]
        has_left = self.has_left and outcome != "finished"
        # The writer adds the figures so far, because all other nodes may be leaving as well.
        if has_left and not (outcome == "stopped" and summary and summary.is_stored):
            log_lines([leaving_line(step, duration_s, *remarks, is_error=outcome == "failed")])
            return
        failures = summary.failures if summary else 0
        goodput = summary.goodput if summary else None
        report = summary.report if summary else ""
        if summary and summary.is_stored:  # the same on all nodes
            duration_s = summary.duration_s
        else:
            failures = max(failures, self.failures)
        if summary and (steps := summary.repeated_steps) is not None:
            repeats = f", which went back by at least {counted(steps, 'step')}" if steps else ""
            remarks.insert(0, f"These figures cover only this launch{repeats}")
        if summary and summary.steps_regained:
            remarks.append(f"Returning replicas restored {counted(summary.steps_regained, 'lost step')}")
        if summary and summary.steps_unsaved:
            remarks.insert(
                0, f"Training had reached step {step + summary.steps_unsaved}, which was not saved"
            )
        elif outcome != "failed" and self.relaunch_step is not None and not has_left:
            remarks.insert(
                0, f"The last step was not saved: a relaunch resumes from step {self.relaunch_step}"
            )
        verb = LEFT if has_left else outcome.capitalize()
        log_lines([last_line(verb, step, duration_s, failures, goodput, report, *remarks)])

    def _outcome(self, exit_code: int) -> Literal["finished", "stopped", "failed"]:
        if exit_code == DONE:
            return "finished"
        return "stopped" if self.is_stopped else "failed"


def _record(recorder: Recorder, event: GroupEvent | None) -> None:
    """Pass an event of a job without replicas to the record, in which that job is the replica "".

    ``UNSEEN`` marks a lost node. A ``FAILURE_ORIGIN`` replaces the cause of the last incident instead of
    adding one. ``RANK_TERMINATED`` allows ``excuse_termination`` to turn the failure into a departure.
    """
    match event:
        case Started():
            recorder.started(
                event.attempt,
                event.hosts,
                was_spare=event.was_spare,
                tag=event.tag,
                has_former_spare=event.has_former_spare,
            )
        case Stepped():
            recorder.stepped(event.step, event.idle_s, event.first_step)
        case Interrupted() if event.is_failure or event.hosts or event.is_cold_retry:
            kind = EventKind.FAILURE if event.is_failure else EventKind.DEPARTURE
            cause = EventCause.RANK_TERMINATED if event.was_terminated else EventCause.OTHER
            cause = EventCause.UNSEEN if event.is_node_lost else cause
            ending = described(kind, "", event.hosts, event.text)
            recorder.ended(ending._replace(seconds=event.undetected_s, cause=cause))
        case Lost() if event.is_cause:
            origin = described(EventKind.FAILURE_ORIGIN, "", event.hosts, event.text)
            recorder.ended(origin._replace(cause=EventCause.UNSEEN))
        case Lost():
            loss = described(EventKind.FAILURE, "", event.hosts, event.text)
            recorder.ended(loss._replace(cause=EventCause.UNSEEN))
        case Diagnosed() if event.text:
            recorder.explain("", event.text, culprits=event.hosts)
