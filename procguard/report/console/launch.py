"""Logs a launch from its first line to its last, and passes its events to the job's record.

The launcher calls ``open`` for the first line, ``add`` for each event of its workers, ``finish_report``, and
``close`` for the last line. Meanwhile, it sets the public attributes, from which that line is composed:

    Finished at step 500 in 50.0 s. 1 failure, 91.0 % goodput. Report: run/report.html
    Stopped at step 300 after 30.0 s. No failures, 99.0 % goodput. Received SIGTERM on node-0. Report: ...
    This node left the job at step 300 after 30.0 s. Received SIGTERM on node-1.

Only one node, the *writer*, stores the record. When the whole job ends, the others read it, so that all print
the same figures. Their summary then ``is_stored``. Otherwise, it has only what this node has seen.
"""

from __future__ import annotations

import logging
import socket
import time
from collections.abc import Callable, Iterable
from typing import Literal

from procguard.containment import error_log
from procguard.containment.parts import CONSOLE, REPORT
from procguard.exit_codes import DONE
from procguard.process.stop_signals import signal_as_sent
from procguard.report.builder import described
from procguard.report.console.events import Diagnosed, GroupEvent, Interrupted, Lost, Raised, Started, Stepped
from procguard.report.console.wording import (
    LEFT,
    Errors,
    Line,
    counted,
    event_line,
    last_line,
    leaving_line,
    sentences,
)
from procguard.report.console.workers import WorkerLines
from procguard.report.corrections import INTERNAL_ERROR_TOPIC
from procguard.report.live.alerts import SLOW_RESTART_TOPIC
from procguard.report.live.settings import Contact
from procguard.report.record import Outcome
from procguard.report.recorder import Recorder, Summary
from procguard.system.signals import signal_name
from procguard.wire.feed_messages import EventCause, EventKind

_log = logging.getLogger(__name__)

ERRORS_SHOWN_MAX = 3


@CONSOLE.function(even_if_off=True)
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

        # The launcher sets these as it joins its job.
        self.recorder: Recorder | None = None
        self.lighthouse: Contact | None = None
        """Set before ``recorder``, if the job has one."""
        self.has_peers = False
        """Whether the job can have other nodes."""
        self.is_late = False
        """Whether the same job had finished before this node started."""

        # These are for ``Publisher``, which runs the dashboard and the webhook.
        self.on_report_finished: Callable[[Recorder | None, Outcome], None] = lambda recorder, outcome: None
        """Posts the job's end. It may be called twice, and only the first call counts."""
        self.idle_s = 0.0
        """How long the workers have made no progress."""
        self.is_pausing = False
        """Whether the job has its nodes, and waits before it restarts the workers."""
        self.start_error = ""
        """Why the rendezvous has failed."""

        # The launcher sets these as it exits.
        self.is_stopped = False
        """Whether the job or this node was stopped on request."""
        self.has_left = False
        """Whether this node is exiting on its own, so that the job may continue."""
        self.has_handed_over = False
        """Whether it knows that other nodes remain."""
        self.step = 0
        self.failures = 0
        self.relaunch_step: int | None = None
        """The step that a relaunch resumes from, if this node's newest snapshot was not saved."""
        self.saved_step: int | None = None
        """The step of the newest snapshot, if that was saved. Killed workers may have trained beyond it."""
        self.closing_remarks: list[str] = []

        self._warnings: dict[str, str] = {}
        self._has_shared_error = False
        self._is_command = is_command
        self._relay = relay
        self._opening_remarks: list[str] = []
        self._opened_at: float | None = None
        self._summary: Summary | None = None

    @property
    def is_open(self) -> bool:
        """Whether the first line has been logged."""
        return self._opened_at is not None

    @CONSOLE.function(even_if_off=True)
    def remark(self, text: str) -> None:
        """Add a sentence to the first line, or log it if no first line will follow."""
        if self._is_command and self._opened_at is None:
            self._opening_remarks.append(text)
        else:
            _log.warning("%s", text)

    @REPORT.function(even_if_off=True)
    def set_warning(self, topic: str, text: str) -> None:
        """Keep ``text`` for the last line and the report. An empty text withdraws that of ``topic``."""
        if text != self._warnings.get(topic, ""):
            self._warnings[topic] = text
            if self.recorder is not None:
                self.recorder.set_warning(topic, text)

    @CONSOLE.function(even_if_off=True)
    def explain_slow_restart(self, text: str) -> None:
        """Print ``text``, and keep it for the report. The last line does not repeat it."""
        log_lines([event_line(None, text)])
        self.set_warning(SLOW_RESTART_TOPIC, text)

    @REPORT.function(even_if_off=True)
    def collect_internal_errors(self) -> None:
        """Add the errors of this launcher and its workers to the last line, the report and the alerts."""
        if self._relay or not (text := error_log.newest_lines(ERRORS_SHOWN_MAX)):
            return
        self._warnings[INTERNAL_ERROR_TOPIC] = text
        if self.recorder is not None:
            self.recorder.set_warning(INTERNAL_ERROR_TOPIC, text)
            if self.has_peers and not self._has_shared_error:
                self._has_shared_error = self.recorder.share_error(text)

    @CONSOLE.function(even_if_off=True)
    def open(self, text: str, command: str = "") -> None:
        """Log the first line, once. It ends with ``command``, so that the user can copy it."""
        if self._is_command and self._opened_at is None:
            self._opened_at = time.monotonic()
            hint = f" Inspect the job with: {command}" if command else ""
            _log.warning("%s%s", sentences(text, *self._opening_remarks), hint)

    @REPORT.function(even_if_off=True)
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
        self._log_event(event)

    @CONSOLE.function()
    def _log_event(self, event: GroupEvent | None) -> None:
        log_lines(self._lines.step(event, time.monotonic(), self.recorder.lost_s() if self.recorder else 0.0))

    @CONSOLE.function()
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

    @CONSOLE.function(even_if_off=True)
    def excuse_termination(self) -> None:
        """Call this on a stop signal, which a scheduler may have sent to the workers a moment earlier."""
        self._lines.discard_termination()
        if self.recorder is not None:
            self.recorder.terminated("", [socket.gethostname()], "stopped on request", is_failure=False)

    @REPORT.function(even_if_off=True)
    def finish_report(self, exit_code: int) -> None:
        """Write the report. Call this while the lighthouse is still running."""
        self.collect_internal_errors()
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

    @CONSOLE.function(even_if_off=True)
    def close(self, exit_code: int) -> None:
        """Log the last line, if there was a first one."""
        with CONSOLE:
            self.collect_internal_errors()
            self.on_report_finished(self.recorder, self._outcome(exit_code))
            if self._opened_at is not None:
                self._log_last_line(exit_code, time.monotonic() - self._opened_at)
            return
        _log.warning("Exiting with code %d. %s", exit_code, " ".join(error_log.lines_by_part().values()))

    def _log_last_line(self, exit_code: int, duration_s: float) -> None:
        summary = self._summary
        outcome = self._outcome(exit_code)
        step = summary.step if summary else self.step
        remarks = self._general_remarks(exit_code)
        has_left = self.has_left and outcome != "finished"
        # A node that leaves does not know how the job ends, and prints no figures. A stopped writer prints
        # them, because the scheduler may be stopping all other nodes as well.
        is_stopped_writer = outcome == "stopped" and summary is not None and summary.is_stored
        if has_left and not is_stopped_writer:
            log_lines([leaving_line(step, duration_s, *remarks, is_error=outcome == "failed")])
            return
        failures = summary.failures if summary else 0
        goodput = summary.goodput if summary else None
        report = summary.report if summary else ""
        if summary and summary.is_stored:  # the same on all nodes
            duration_s = summary.duration_s
        else:
            failures = max(failures, self.failures)
        remarks = [self._unsaved_remark(outcome, has_left=has_left), self._relaunch_remark(), *remarks]
        if summary and summary.steps_regained:
            remarks.append(f"Returning replicas restored {counted(summary.steps_regained, 'lost step')}")
        verb = LEFT if has_left else outcome.capitalize()
        if REPORT.has_ever_failed or not REPORT.is_on:  # the record may lack failures and steps
            line = last_line(verb, max(step, self.step), duration_s, None, None, report, *remarks)
        else:
            line = last_line(verb, step, duration_s, failures, goodput, report, *remarks)
        _log.log(logging.ERROR if line.is_error else logging.WARNING, "%s", line.text)

    def _general_remarks(self, exit_code: int) -> list[str]:
        exit_remark = f"Exit code {exit_code}" if self._outcome(exit_code) == "failed" else ""
        # The record's warnings take precedence. This node's own are incomplete if it began as a spare, and
        # outdated if it was excluded from training.
        warnings = self._warnings | dict(self._summary.warnings if self._summary else ())
        if own_errors := self._warnings.get(INTERNAL_ERROR_TOPIC):  # some may have followed the last write
            warnings[INTERNAL_ERROR_TOPIC] = own_errors
        warnings.pop(SLOW_RESTART_TOPIC, None)
        return [*self.closing_remarks, exit_remark, *(warnings[topic] for topic in sorted(warnings))]

    def _unsaved_remark(self, outcome: Outcome, *, has_left: bool) -> str:
        summary = self._summary
        if summary and summary.steps_unsaved:
            return f"Training had reached step {summary.step + summary.steps_unsaved}, which was not saved"
        if outcome != "failed" and self.relaunch_step is not None and not has_left:
            return f"The last step was not saved: a relaunch resumes from step {self.relaunch_step}"
        return ""

    def _relaunch_remark(self) -> str:
        steps = self._summary.repeated_steps if self._summary else None
        if steps is None:  # no earlier launch is known, so the figures cover the whole job
            return ""
        repeats = f", which went back by at least {counted(steps, 'step')}" if steps else ""
        return f"These figures cover only this launch{repeats}"

    def _outcome(self, exit_code: int) -> Literal["finished", "stopped", "failed"]:
        if exit_code == DONE:
            return "finished"
        return "stopped" if self.is_stopped else "failed"


@REPORT.function()
def _record(recorder: Recorder, event: GroupEvent | None) -> None:
    """Pass an event of a job without replicas to the record, in which that job is the replica "".

    ``recorder.ended`` takes the incident that has ended an attempt. ``UNSEEN`` marks a lost node, and
    ``RANK_TERMINATED`` allows ``excuse_termination`` to turn the failure into a departure.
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
        # A worker has failed, a host has left, or a warm restart is repeated with new processes. Any other
        # interruption, such as for a joining node, is recorded with the next start.
        case Interrupted() if event.is_failure or event.hosts or event.is_cold_retry:
            kind = EventKind.FAILURE if event.is_failure else EventKind.DEPARTURE
            cause = EventCause.RANK_TERMINATED if event.was_terminated else EventCause.OTHER
            cause = EventCause.UNSEEN if event.is_node_lost else cause
            ending = described(kind, "", event.hosts, event.text)
            recorder.ended(ending._replace(seconds=event.undetected_s, cause=cause))
        case Lost() if event.is_cause:  # a lost node explains the last incident, and replaces its cause
            origin = described(EventKind.FAILURE_ORIGIN, "", event.hosts, event.text)
            recorder.ended(origin._replace(cause=EventCause.UNSEEN))
        case Lost():  # a node was lost in addition
            loss = described(EventKind.FAILURE, "", event.hosts, event.text)
            recorder.ended(loss._replace(cause=EventCause.UNSEEN))
        case Diagnosed() if event.text:
            recorder.explain("", event.text, culprits=event.hosts)
