"""The lines of a job in which all workers restart after a failure, as with torchrun. No I/O.

A failure, its diagnosis and the restart are separate events. The failure is held back for up to 2 s, so that
one line can state all three:

    Interrupted     A rank has exited at step 257.
    Diagnosed       The root cause replaces that text.
    Started         "step 257: rank 1 raised KeyError. Starting restart 1 of 3."
    Stepped(258)    "step 258: training has caught up after 4.0 s."

A diagnosis that comes after the line gets its own: "Cause of the restart: rank 1 raised KeyError."

``Lost`` follows ``Interrupted`` if a node turns out to be gone. ``Raised`` is an error that ProcGuard has
raised on purpose, which is printed immediately.
"""

from __future__ import annotations

from collections.abc import Iterator
from math import inf
from typing import NamedTuple

from procguard.report.console.events import Diagnosed, GroupEvent, Interrupted, Lost, Raised, Started, Stepped
from procguard.report.console.wording import Errors, Line, event_line
from procguard.system.text import format_duration, join_names

DIAGNOSIS_WAIT_S = 2.0
"""How long a failure's line waits for the root cause and the restart, in order to state all three."""


class _Setback(NamedTuple):
    step: int
    earlier_lost_s: float


class WorkerLines:
    """Turns the events of this node's workers into lines for ``LaunchConsole``."""

    def __init__(self, errors: Errors) -> None:
        self._errors = errors
        self._restarts: int | None = None
        """The last attempt's restart count, or None if this node did not run that attempt."""
        self._pending: Interrupted | None = None
        self._print_at = inf
        self._restart_text = ""
        self._unreported_hosts: set[str] = set()
        """The attempt's hosts that no line has named as failed or lost."""
        self._owes_cause = False
        """Whether a failure's line lacks its diagnosis, which then gets a line of its own."""
        self._setback: _Setback | None = None
        """The earliest interrupted step that training has not passed again, and the time lost before it."""
        self._is_running = False

    def step(self, event: GroupEvent | None, now: float, lost_s: float = 0.0) -> list[Line]:
        """Handle an event, or periodically None, and return the due lines. ``lost_s`` is the job's total."""
        lines = list(self._apply(event, now, lost_s))
        is_complete = self._restart_text and not (self._pending and self._pending.awaits_diagnosis)
        return lines + self.flush() if is_complete or now >= self._print_at else lines

    def flush(self) -> list[Line]:
        """Return the line that is being held back, if any."""
        failure = self._pending
        action = self._restart_text
        self._pending = None
        self._restart_text = ""
        self._print_at = inf
        if failure is None:
            return [event_line(None, action)] if action else []
        self._owes_cause |= failure.awaits_diagnosis
        return [event_line(failure.step, self._errors.shorten(failure.text), action, details=failure.details)]

    def discard_last_failure(self) -> None:
        """Drop a held failure that no restart follows, because the final error report describes it."""
        if not self._restart_text:
            self._pending = None

    def discard_termination(self) -> None:
        """Drop a worker's exit by SIGTERM, because the launcher has received a stop signal too."""
        if self._pending and self._pending.was_terminated:
            self._pending = None
            self._restart_text = ""

    def _apply(self, event: GroupEvent | None, now: float, lost_s: float) -> Iterator[Line]:
        match event:
            case Raised():
                yield from self._errors.add(event)
            case Interrupted():
                yield from self.flush()
                self._pending = event
                self._is_running = False
                self._owes_cause = False
                self._unreported_hosts -= {*event.hosts}
                # A hang arrives with its diagnosis.
                self._print_at = now if event.is_hang else now + DIAGNOSIS_WAIT_S
                if event.step is not None:
                    self._setback = self._setback or _Setback(event.step, lost_s)
            case Lost():
                if event.is_cause:
                    # The workers failed only because they had lost that node, so its line replaces theirs.
                    self._pending = None
                    self._owes_cause = True  # a diagnosis that names a culprit is still worth a line
                yield from self.flush()
                self._pending = Interrupted(event.text, event.step, [event.host])
                self._unreported_hosts.discard(event.host)
                self._print_at = now + DIAGNOSIS_WAIT_S
            case Started():
                self._start(event)
            case Diagnosed() if self._pending and self._pending.awaits_diagnosis:
                text = event.text or self._pending.text
                self._pending = self._pending._replace(text=text, awaits_diagnosis=False)
            case Diagnosed() if event.text and self._owes_cause and self._is_running:
                self._owes_cause = False
                yield event_line(None, f"Cause of the restart: {self._errors.shorten(event.text)}")
            case Stepped() if self._is_running and self._setback and event.step > self._setback.step:
                yield from self.flush()
                cost_s = max(0.0, lost_s - self._setback.earlier_lost_s)
                self._setback = None
                self._errors.forget()
                yield event_line(event.step, f"training has caught up after {format_duration(cost_s)}")

    def _start(self, event: Started) -> None:
        if event.was_spare:
            self._restarts = None
            self._setback = None
            self._unreported_hosts = set()
        if self._restarts is not None and event.restarts > self._restarts:
            self._restart_text = f"Starting restart {event.restarts}"
            if event.max_restarts is not None:
                self._restart_text += f" of {event.max_restarts}"
        elif self._restarts is not None:
            self._restart_text = "Restarting all workers (not counted toward --max-restarts)"
        # Several nodes can leave together, and only the first one interrupts the attempt.
        if gone := sorted(self._unreported_hosts - {*event.hosts}):
            self._restart_text += f" without {join_names(gone)}"
        self._restarts = event.restarts
        self._is_running = True
        self._unreported_hosts = {*event.hosts}
