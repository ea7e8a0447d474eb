"""The lines of a job with ``--replicas``. No I/O.

A failure can have two sources. The lighthouse records an ``Incident`` for any replica that had joined the
job. The agent of a replica on this node knows the root cause, and also sees failures before the replica
joins. The first report waits briefly for the second, so that they become one line.

``GroupConsole`` passes the agents' events to ``on_event``, and the incidents to ``step``. An incident's
``back_s`` is None until the job has recovered. A *deliberate error* is one that ProcGuard has raised.
``Errors`` prints it once, and ``shorten`` removes its message from later lines.

An agent's events for one failure arrive in this order: ``Raised`` if the error is deliberate,
``Interrupted``, possibly ``Diagnosed`` with the root cause, and ``Started`` if the replica restarts.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from math import inf

from msgspec.structs import replace

from procguard.report.console.events import Diagnosed, GroupEvent, Interrupted, Raised, Started
from procguard.report.console.wording import Errors, Line, counted, event_line, on_hosts, predicate
from procguard.report.record import INCIDENTS_MAX, Incident
from procguard.system.text import format_duration, join_names
from procguard.wire.feed_messages import EventCause

SECOND_SOURCE_WAIT_S = 2.0
_RESTARTING = "Restarting it"
_DIVERGENCE_HINT = "If part of the state is specific to each replica, list its keys in may_differ"


@dataclass
class _Entry:
    """One line that is due at ``print_at``, or earlier once both sources have reported.

    ``incident`` is the lighthouse's report, and ``local`` is the agent's. ``sequel`` states whether the
    replica restarts. ``has_error_line`` means that an error that ProcGuard raised has been printed for it.
    """

    replica: str
    print_at: float
    incident: Incident | None = None
    local: Interrupted | None = None
    root_cause: str = ""
    sequel: str = ""
    is_printed: bool = False
    has_error_line: bool = False

    @property
    def was_before_joining(self) -> bool:
        """Whether this is a printed failure without a step, which no later incident may be paired with."""
        return self.is_printed and self.local is not None and self.local.step is None

    @property
    def is_complete(self) -> bool:
        if self.has_error_line:  # the other replicas may be about to fail with the same error
            return False
        return bool(self.incident and self.local and not self.local.awaits_diagnosis)


class ReplicaLines:
    """Turns the job's incidents and this node's events into one line per failure and per recovery.

    ``own`` holds the replicas on this node, whose name is ``host``.
    """

    def __init__(self, own: Collection[str], host: str, errors: Errors) -> None:
        self._own = own
        self._host = host
        self._errors = errors
        self.failures = 0
        """The failures on this node, including those that the lighthouse has not seen."""
        self._latest: dict[str, _Entry] = {}
        """Each replica's last entry, until the replica is back."""
        self._held: list[_Entry] = []
        """The entries that are not printed yet, oldest first."""
        self._printed_starts: deque[tuple[str, str]] = deque(maxlen=INCIDENTS_MAX)
        """The replica and text of each printed failed start that the lighthouse has yet to echo."""
        self._divergence_hint = _DIVERGENCE_HINT
        self._seen: set[str] = set()
        """The keys of all known incidents. ``_ended`` has those from which the job has recovered."""
        self._ended: set[str] = set()
        self._raised: set[str] = set()
        """The replicas whose current attempt has raised a deliberate error."""
        self._is_error_current = False
        """Whether no line since the last deliberate error has stated that training continues."""

    def on_event(self, replica: str, event: GroupEvent, now: float) -> list[Line]:
        """Add an agent's event to the replica's entry, and return the lines that need not wait."""
        entry = self._latest.get(replica)
        if isinstance(event, Diagnosed):
            entry = next((held for held in reversed(self._held_failures(replica)) if held.local), entry)
        match event:
            case Raised():
                self._raised.add(replica)
                self._is_error_current = True
                return self._errors.add(event)
            case Started():
                self._raised.discard(replica)
                if entry and entry.local:
                    entry.sequel = _RESTARTING
            case Interrupted():
                entry = next((held for held in self._held_failures(replica) if not held.local), entry)
                if entry is None or entry.local is not None:
                    entry = self._open(replica, now + SECOND_SOURCE_WAIT_S)
                entry.local = event
                entry.has_error_line = replica in self._raised
                return self._explain(entry, event.text if event.is_hang else "")
            case Diagnosed() if entry and entry.local and entry.local.awaits_diagnosis:
                entry.local = entry.local._replace(awaits_diagnosis=False)
                return self._explain(entry, event.text)
        return []

    def on_abandoned(self, replica: str, how: str) -> list[Line]:
        """Record that a replica is not restarted. ``how`` is, for example, "was stopped on request"."""
        entry = self._latest.get(replica)
        if entry and not entry.is_printed:
            entry.sequel = "It is not restarted"
        elif replica not in self._raised:
            subject = on_hosts(f"replica {replica}", [self._host])
            return [event_line(None, f"{subject} {how} and is not restarted")]
        return []

    def step(self, incidents: Collection[Incident], now: float, *, is_ending: bool = False) -> list[Line]:
        """Return the lines that are due, given all incidents so far, oldest first."""
        lines: list[Line] = []
        recovered: dict[tuple[bool, str, int | None], Incident] = {}
        for incident in incidents:
            if incident.key not in self._seen:
                self._seen.add(incident.key)
                self._add(incident, now)
            for entry in self._held:
                if entry.incident and entry.incident.key == incident.key:
                    entry.incident = incident
                elif entry.incident and incident.step == entry.incident.step and incident.back_s is None:
                    # Lines can be late, and must not count a replica that has failed since.
                    remaining = min(entry.incident.remaining, incident.remaining)
                    entry.incident = replace(entry.incident, remaining=remaining)
            if incident.back_s is not None and incident.key not in self._ended:
                self._ended.add(incident.key)
                # A replica that failed again while it was recovering comes back only once.
                key = incident.kind == "stall", incident.replica, incident.back_step
                # A stall is *superseded* if its replica then dropped out, which has its own recovery line.
                if not incident.is_superseded:
                    recovered.setdefault(key, incident)
        # A failure's line must precede that of its recovery, so stop waiting.
        lines += self._release(inf if is_ending or recovered else now, is_ending)
        for incident in recovered.values():
            lines.append(_recovery_line(incident))
            self._errors.forget()
            self._is_error_current = False
            last = self._latest.get(incident.replica)
            if last and incident.kind != "stall" and (not last.incident or last.incident.key in self._ended):
                del self._latest[incident.replica]
        keys = {incident.key for incident in incidents}
        if len(self._seen) > 2 * INCIDENTS_MAX:  # the record has dropped the others
            self._seen &= keys
            self._ended &= keys
        return lines

    def _held_failures(self, replica: str) -> list[_Entry]:
        """Return the replica's failures whose lines are not printed yet, oldest first.

        A replica can fail again before both sources have reported, so reports pair up in order.
        """
        own = (held for held in self._held if held.replica == replica)
        return [held for held in own if not held.incident or held.incident.kind == "failure"]

    def _open(self, replica: str, print_at: float) -> _Entry:
        entry = _Entry(replica, print_at)
        self._latest[replica] = entry
        self._held.append(entry)
        return entry

    def _add(self, incident: Incident, now: float) -> None:
        """Pair a new incident with the agent's report of the same failure, or open an entry for it."""
        if incident.kind in ("stall", "divergence"):
            self._held.append(_Entry(incident.replica, now, incident))
            return
        # A launcher reports a failed start to the lighthouse, from which it comes back as an incident.
        if (echo := (incident.replica, incident.cause)) in self._printed_starts:
            self._printed_starts.remove(echo)
            return
        unmatched = (held for held in self._held_failures(incident.replica) if not held.incident)
        entry = next(unmatched, self._latest.get(incident.replica))
        if entry is None or entry.incident is not None or entry.was_before_joining:
            # Another node's exception is followed by its diagnosis, and often by the same exception here.
            has_exited = incident.cause_kind is EventCause.EXIT_CODE
            waits = incident.replica in self._own or has_exited or self._repeats_error(incident)
            entry = self._open(incident.replica, now + SECOND_SOURCE_WAIT_S if waits else now)
        entry.incident = incident

    def _repeats_error(self, incident: Incident | None) -> bool:
        """Return whether the incident only quotes the deliberate error that has just been printed."""
        texts = (incident.cause, incident.root_cause) if incident and self._is_error_current else ()
        return any(self._errors.shorten(text) != text for text in texts)

    def _explain(self, entry: _Entry, root_cause: str) -> list[Line]:
        """Record the root cause. It needs its own line only if the failure's line is already printed."""
        entry.root_cause = root_cause
        if entry.has_error_line or not (root_cause and entry.is_printed):
            return []
        return [
            event_line(None, f"Root cause in replica {entry.replica}: {self._errors.shorten(root_cause)}")
        ]

    def _release(self, now: float, is_ending: bool) -> Iterator[Line]:
        """Yield the lines of the held entries that are complete or due, in order."""
        while self._held and (self._held[0].is_complete or now >= self._held[0].print_at):
            entry = self._held.pop(0)
            entry.is_printed = True
            if entry.local and entry.was_before_joining and not entry.incident:
                self._printed_starts.append((entry.replica, entry.local.text))
            is_departure = entry.incident is not None and entry.incident.kind == "departure"
            # The lighthouse sees a departure when an agent terminates its hung workers.
            has_failed = entry.local is not None and entry.local.is_failure
            if is_ending and is_departure and not has_failed:
                continue  # the last line states the stop
            # A worker that died of SIGTERM as part of a departure does not count as a failure.
            was_terminated = entry.local is not None and entry.local.was_terminated
            if has_failed and not (is_departure and was_terminated):
                self.failures += 1
            continues = bool(entry.incident and _can_train(entry.incident) and not is_ending)
            # The line of an error that ends the job needs no second line per replica.
            has_raised = entry.has_error_line or entry.replica in self._raised
            if continues or not (has_raised or self._repeats_error(entry.incident)):
                if continues:
                    self._is_error_current = False
                yield self._failure_line(entry, is_ending)

    def _failure_line(self, entry: _Entry, is_ending: bool) -> Line:
        incident = entry.incident
        name = f"replica {entry.replica}"
        if incident is None:
            assert entry.local is not None
            cause = self._errors.shorten(entry.root_cause or entry.local.text)
            verb = "failed" if entry.local.is_failure else "was interrupted"
            return event_line(
                entry.local.step, f"{on_hosts(name, [self._host])} {verb}: {cause}", entry.sequel
            )
        subject = on_hosts(name, incident.hosts)
        if incident.kind == "stall":
            culprit = f" by {subject}" if incident.replica else ""
            return event_line(incident.step, f"training is stalled{culprit}: {incident.cause}")
        if incident.kind == "divergence":
            subject = subject if incident.replica else "the replicas"
            hint, self._divergence_hint = self._divergence_hint, ""
            return event_line(incident.step, f"{subject} {incident.cause}", hint)
        root_cause = entry.root_cause or ("" if entry.local else incident.root_cause)
        # A diagnosis that only restates how the process exited adds nothing to the incident's cause.
        repeats_exit = root_cause.endswith(f" failed: {incident.cause.partition(' (')[0]}")
        if root_cause and not repeats_exit:
            what = f"failed: {root_cause}"
        else:
            what = (
                f"was excluded: {incident.cause}"
                if incident.kind == "exclusion"
                else predicate(incident.cause)
            )
        effect = "" if is_ending else "Training waits for a replica"
        if _can_train(incident) and not is_ending:
            effect = f"Training continues on {incident.remaining} of {incident.replicas} replicas"
        elif incident.remaining and not is_ending:
            effect = f"Training waits, because it needs {incident.min_replicas} replicas"
        sequel = entry.sequel if entry.sequel != _RESTARTING else ""
        return event_line(incident.step, f"{subject} {self._errors.shorten(what)}", sequel, effect)


def _can_train(incident: Incident) -> bool:
    return incident.remaining >= (incident.min_replicas or 1)


def _recovery_line(incident: Incident) -> Line:
    after = format_duration(incident.back_s or 0.0)
    if incident.kind == "stall":
        return event_line(incident.back_step, f"training continues after a stall of {after}")
    source = f", healed from replica {incident.healed_from}" if incident.healed_from else ""
    where = f" on {join_names(incident.moved_to)}" if incident.moved_to else ""
    lost = incident.steps_lost
    cost = f"{counted(lost, 'step') if lost else 'No steps'} {'was' if lost == 1 else 'were'} lost"
    return event_line(
        incident.back_step, f"replica {incident.replica} is back{where} after {after}{source}", cost
    )
