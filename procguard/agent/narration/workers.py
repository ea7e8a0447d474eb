"""Narrates a job in which all workers restart after a failure, as with torchrun. No I/O."""

from __future__ import annotations

from collections.abc import Iterator
from math import inf

from procguard.agent.narration.facts import Diagnosed, Fact, Interrupted, Raised, Started, Stepped
from procguard.agent.narration.wording import Errors, Line, event_line
from procguard.agent.replicas.budget import UNLIMITED_RESTARTS
from procguard.system.text import format_duration, join_names

DIAGNOSIS_WAIT_S = 2.0
"""How long a failure's line waits for the root cause and the restart, in order to state all three."""


class WorkerNarrator:
    def __init__(self, errors: Errors) -> None:
        self._errors = errors
        self._restarts: int | None = None
        self._pending: Interrupted | None = None
        self._print_at = inf
        self._action = ""
        self._unreported_hosts: set[str] = set()
        self._owes_cause = False
        self._setback: tuple[int, float] | None = None
        """The step and time of the earliest interruption that training has not passed again."""
        self._is_running = False
        self._last_step: tuple[int, float] | None = None
        self._due_at = inf
        """When the next step was due. The time from then until an interruption is that of its detection."""

    def step(self, fact: Fact | None, now: float) -> list[Line]:
        """Return the lines to print. Pass None periodically."""
        if isinstance(fact, Stepped):
            self._time_step(fact.step, now)
        lines = list(self._apply(fact, now))
        is_complete = self._action and not (self._pending and self._pending.awaits_diagnosis)
        return lines + self.flush() if is_complete or now >= self._print_at else lines

    def flush(self) -> list[Line]:
        """Return the line that is being held back, if any."""
        event, action = self._pending, self._action
        self._pending, self._action, self._print_at = None, "", inf
        if event is None:
            return [event_line(None, action)] if action else []
        self._owes_cause = event.awaits_diagnosis
        return [event_line(event.step, self._errors.shorten(event.text), action, details=event.details)]

    def discard_last_failure(self) -> None:
        """Call this if the final error report describes the failure instead."""
        if not self._action:
            self._pending = None

    def _time_step(self, step: int, now: float) -> None:
        previous, at = self._last_step = self._last_step or (step, now)
        if step > previous:
            self._last_step, self._due_at = (step, now), now + (now - at) / (step - previous)

    def _apply(self, fact: Fact | None, now: float) -> Iterator[Line]:
        match fact:
            case Raised():
                yield from self._errors.add(fact)
            case Interrupted():
                yield from self.flush()
                self._pending, self._is_running = fact, False
                self._unreported_hosts -= {*fact.hosts}
                self._print_at = now if fact.is_hang else now + DIAGNOSIS_WAIT_S
                if fact.step is not None:
                    self._setback = self._setback or (fact.step, min(self._due_at, now - fact.undetected_s))
                self._last_step, self._due_at = None, inf
            case Started():
                if self._restarts is not None and fact.restarts > self._restarts:
                    self._action = f"Starting restart {fact.restarts}"
                    if fact.max_restarts != UNLIMITED_RESTARTS:
                        self._action += f" of {fact.max_restarts}"
                elif self._restarts is not None:
                    self._action = "Restarting all workers (not counted toward --max-restarts)"
                # The workers can fail on a lost node before the agent learns of the loss.
                if gone := sorted(self._unreported_hosts - {*fact.hosts}):
                    self._action += f" without {join_names(gone)}"
                self._restarts, self._is_running, self._unreported_hosts = fact.restarts, True, {*fact.hosts}
            case Diagnosed() if self._pending and self._pending.awaits_diagnosis:
                text = fact.text or self._pending.text
                self._pending = self._pending._replace(text=text, awaits_diagnosis=False)
            case Diagnosed() if fact.text and self._owes_cause and self._is_running:
                self._owes_cause = False
                yield event_line(None, f"Cause of the restart: {self._errors.shorten(fact.text)}")
            case Stepped() if self._is_running and self._setback and fact.step > self._setback[0]:
                yield from self.flush()
                lost_s, self._setback = now - self._setback[1], None
                self._errors.forget()
                yield event_line(fact.step, f"training has caught up after {format_duration(lost_s)}")
