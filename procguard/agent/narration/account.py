"""Logs the narrators' lines, from a command's first line to its last, and feeds the job's report."""

from __future__ import annotations

import logging
import socket
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Literal

from procguard.agent.narration.facts import Diagnosed, Fact, Interrupted, Raised, Started, Stepped
from procguard.agent.narration.wording import Errors, Line, counted, last_line, sentences
from procguard.agent.narration.workers import WorkerNarrator
from procguard.exit_codes import DONE
from procguard.report.recorder import Recorder, Summary
from procguard.system.signals import signal_name

_log = logging.getLogger(__name__)

_current: ContextVar[Account] = ContextVar("account")


def log_lines(lines: Iterable[Line]) -> None:
    for line in lines:
        _log.log(logging.ERROR if line.is_error else logging.WARNING, "%s", line.text)


class Account:
    """The account of one launch on one node. Use it only from the launcher's main thread.

    Args:
        is_command: False for a launch from Python, which has no first and last line.
        relay: Sends each fact to the supervisor, which then prints it instead.
    """

    def __init__(self, *, is_command: bool = False, relay: Callable[[Fact], None] | None = None) -> None:
        self.errors = Errors()
        self.narrator = WorkerNarrator(self.errors)
        self.recorder: Recorder | None = None
        self.is_stopped = False
        """Whether the job or this node was stopped on request."""
        self.step = self.failures = 0
        self.closing_remarks: list[str] = []
        self._is_framed, self._relay = is_command, relay
        self._opening_remarks: list[str] = []
        self._opened_at: float | None = None
        self._summary: Summary | None = None

    @staticmethod
    def current() -> Account:
        """Return the command's account, or a new one for a launch from Python."""
        return _current.get(None) or Account()

    @contextmanager
    def activate(self) -> Iterator[None]:
        token = _current.set(self)
        try:
            yield
        finally:
            _current.reset(token)

    def remark(self, text: str) -> None:
        """Add a sentence to the first line, or log it if no first line will follow."""
        if self._is_framed and self._opened_at is None:
            self._opening_remarks.append(text)
        else:
            _log.warning("%s", text)

    def open(self, text: str, command: str = "") -> None:
        """Log the first line, once. It ends with ``command``, so that the user can copy it."""
        if self._is_framed and self._opened_at is None:
            self._opened_at = time.monotonic()
            hint = f" Inspect the job with: {command}" if command else ""
            _log.warning("%s%s", sentences(text, *self._opening_remarks), hint)

    def add(self, fact: Fact | None) -> None:
        """Narrate and record an agent's fact. Pass None periodically."""
        if self._relay:
            if isinstance(fact, Raised):
                self.errors.add(fact)
            if fact is not None and not isinstance(fact, Stepped):
                self._relay(fact)
            return
        log_lines(self.narrator.step(fact, time.monotonic()))
        if self.recorder is not None:
            _record(self.recorder, fact)

    def stop(self, signal_number: int) -> None:
        """Record that this node has received a stop signal."""
        if not self.is_stopped:
            self.is_stopped = True
            self.closing_remarks.append(f"Received {signal_name(signal_number)} on {socket.gethostname()}")

    def finish_report(self, exit_code: int) -> None:
        """Write the report. Call this while the lighthouse is still running."""
        recorder, self.recorder = self.recorder, None
        if recorder is not None:
            self._summary = recorder.finish(self._outcome(exit_code))

    def close(self, exit_code: int) -> None:
        """Log the last line, if there was a first one."""
        if self._opened_at is None:
            return
        summary, outcome = self._summary, self._outcome(exit_code)
        figures = (
            (max(summary.failures, self.failures), summary.goodput, summary.report)
            if summary
            else (0, None, "")
        )
        step, duration_s = self.step or (summary.step if summary else 0), time.monotonic() - self._opened_at
        remarks = [*self.closing_remarks, f"Exit code {exit_code}" if outcome == "failed" else ""]
        if summary and (steps := summary.repeated_steps) is not None:
            repeats = f", which went back by at least {counted(steps, 'step')}" if steps else ""
            remarks.insert(0, f"These figures cover only this launch{repeats}")
        if summary and summary.steps_regained:
            remarks.append(f"Returning replicas restored {counted(summary.steps_regained, 'lost step')}")
        log_lines([last_line(outcome.capitalize(), step, duration_s, *figures, *remarks)])

    def _outcome(self, exit_code: int) -> Literal["finished", "stopped", "failed"]:
        return "finished" if exit_code == DONE else "stopped" if self.is_stopped else "failed"


def _record(recorder: Recorder, fact: Fact | None) -> None:
    match fact:
        case Started():
            recorder.started(fact.attempt, fact.hosts)
        case Stepped():
            recorder.stepped(fact.step, fact.idle_s)
        case Interrupted() if fact.is_failure:
            recorder.failed(fact.hosts, fact.text, undetected_s=fact.undetected_s)
        case Diagnosed() if fact.text:
            recorder.explain("", fact.text, culprits=fact.hosts)
