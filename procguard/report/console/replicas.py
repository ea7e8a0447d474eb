"""Decides when the console of a job with ``--replicas`` prints a failure or a recovery. No I/O.

A failure has up to two sources. The lighthouse records an ``Incident``, which shows the effect on the job.
The replica's agent, if it is on this node, knows the root cause. Whichever reports first opens a ``Draft``,
which is *held* for up to 2 s, so that both become one line. ``GroupConsole`` calls:

    on_event(Interrupted)     Opens a draft for replica 1.
    on_event(Diagnosed)       Adds the root cause.
    step([incident])          Completes it: "step 257: replica 1 (node-3) failed: rank 0 raised KeyError.
                              Training continues on 3 of 4 replicas."
    step([incident])          Later, once it has recovered: "step 300: replica 1 is back after 9.0 s. ..."

A replica can fail again before both sources have reported, so reports pair up in order. A report that comes
too late joins the printed draft, and so gets no second line.

A *deliberate error*, such as a usage error, is one that ProcGuard raises. It arrives as ``Raised`` before
``Interrupted``, and is printed immediately. If it stops the job, the failures that it causes get no lines.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterator
from math import inf

from msgspec.structs import replace

from procguard.report.console.events import Diagnosed, GroupEvent, Interrupted, Raised, Started
from procguard.report.console.replica_wording import (
    NOT_RESTARTED,
    RESTARTING,
    Draft,
    ReplicaWording,
    can_train,
    recovery_line,
)
from procguard.report.console.wording import Errors, Line
from procguard.report.record import INCIDENTS_MAX, Incident
from procguard.wire.feed_messages import EventCause

SECOND_SOURCE_WAIT_S = 2.0


class ReplicaLines:
    """Turns the job's incidents and this node's events into one line per failure and per recovery.

    ``own`` holds the replicas on this node, whose name is ``host``.
    """

    def __init__(self, own: Collection[str], host: str, errors: Errors) -> None:
        self.failures = 0
        """The failures on this node, including those that the lighthouse has not seen."""
        self._own = own
        self._errors = errors
        self._wording = ReplicaWording(host, errors)
        self._held: list[Draft] = []
        """The drafts that are not printed yet, oldest first."""
        self._latest: dict[str, Draft] = {}
        """Each replica's last draft, printed or not, until the replica is back."""
        self._printed_starts: deque[tuple[str, str]] = deque(maxlen=INCIDENTS_MAX)
        """The replica and text of each printed failed start that the lighthouse has yet to echo."""
        self._seen_keys: set[str] = set()
        self._recovered_keys: set[str] = set()
        self._raising_replicas: set[str] = set()
        """This node's replicas whose current attempt has raised a deliberate error."""
        self._may_error_stop_job = False
        """Set by a deliberate error, until a line states that training continues."""

    # --- the agents' reports

    def on_event(self, replica: str, event: GroupEvent, now: float) -> list[Line]:
        """Add an agent's event to the replica's draft, and return the lines that need not wait."""
        match event:
            case Raised():
                self._raising_replicas.add(replica)
                self._may_error_stop_job = True
                return self._errors.add(event)
            case Interrupted():
                draft = self._draft_for_agent_report(replica, now)
                draft.agent_report = event
                draft.follows_error_line = replica in self._raising_replicas
                return self._set_root_cause(draft, event.text if event.is_hang else "")
            case Diagnosed():
                return self._add_diagnosis(replica, event.text)
            case Started():
                self._raising_replicas.discard(replica)
                if (latest := self._latest.get(replica)) and latest.agent_report:
                    latest.sequel = RESTARTING
        return []

    def _draft_for_agent_report(self, replica: str, now: float) -> Draft:
        """Return the oldest draft that lacks the agent's report, or else a new one."""
        for draft in [*self._held_failures(replica), self._latest.get(replica)]:
            if draft is not None and draft.agent_report is None:
                return draft
        return self._open(replica, print_at=now + SECOND_SOURCE_WAIT_S)

    def _add_diagnosis(self, replica: str, root_cause: str) -> list[Line]:
        """Add the root cause to the failure that the agent has reported last."""
        reported = [held for held in self._held_failures(replica) if held.agent_report]
        draft = reported[-1] if reported else self._latest.get(replica)
        if not (draft and draft.agent_report and draft.agent_report.awaits_diagnosis):
            return []
        draft.agent_report = draft.agent_report._replace(awaits_diagnosis=False)
        return self._set_root_cause(draft, root_cause)

    def _set_root_cause(self, draft: Draft, root_cause: str) -> list[Line]:
        """Record the root cause. It needs its own line only if the failure's line is already printed."""
        draft.root_cause = root_cause
        if root_cause and draft.is_printed and not draft.follows_error_line:
            return [self._wording.root_cause_line(draft)]
        return []

    def on_abandoned(self, replica: str, how: str) -> list[Line]:
        """Record that a replica is not restarted. ``how`` is, for example, "was stopped on request"."""
        draft = self._latest.get(replica)
        if draft and not draft.is_printed:
            draft.sequel = NOT_RESTARTED
        elif replica not in self._raising_replicas:
            return [self._wording.abandoned_line(replica, how)]
        return []

    # --- the lighthouse's incidents

    def step(self, incidents: Collection[Incident], now: float, *, is_ending: bool = False) -> list[Line]:
        """Advance to ``now``, and return the lines that are due, given all incidents so far, oldest first.

        Call this periodically, and with ``is_ending`` before the launcher's last line.
        """
        for incident in incidents:
            if incident.key not in self._seen_keys:
                self._seen_keys.add(incident.key)
                self._add_incident(incident, now)
            self._refresh_held(incident)
        recovered = self._take_recoveries(incidents)
        # A failure's line must precede that of its recovery, so stop waiting.
        lines = list(self._release(inf if is_ending or recovered else now, is_ending=is_ending))
        for incident in recovered:
            lines.append(recovery_line(incident))
            self._forget_failure(incident)
        if len(self._seen_keys) > 2 * INCIDENTS_MAX:  # forget the incidents that the record has dropped
            keys = {incident.key for incident in incidents}
            self._seen_keys &= keys
            self._recovered_keys &= keys
        return lines

    def _add_incident(self, incident: Incident, now: float) -> None:
        if incident.kind in ("stall", "divergence"):  # no agent reports these
            self._held.append(Draft(incident.replica, print_at=now, incident=incident))
        elif (echo := (incident.replica, incident.cause)) in self._printed_starts:
            # A launcher reports a failed start to the lighthouse, from which it comes back as an incident.
            self._printed_starts.remove(echo)
        else:
            self._draft_for_incident(incident, now).incident = incident

    def _draft_for_incident(self, incident: Incident, now: float) -> Draft:
        """Return the oldest draft that lacks an incident, or else a new one."""
        replica = incident.replica
        for draft in self._held_failures(replica):
            if draft.incident is None:
                return draft
        latest = self._latest.get(replica)
        # The incident of a printed failed start would be its echo, so this one is about a later failure.
        if latest and latest.incident is None and not (latest.is_printed and _is_failed_start(latest)):
            return latest
        # Another node's exception is followed by its diagnosis, and often by the same exception here.
        has_exited = incident.cause_kind is EventCause.EXIT_CODE
        expects_more = replica in self._own or has_exited or self._quotes_error(incident)
        return self._open(replica, print_at=now + SECOND_SOURCE_WAIT_S if expects_more else now)

    def _refresh_held(self, incident: Incident) -> None:
        for draft in self._held:
            if draft.incident is None:
                continue
            if draft.incident.key == incident.key:  # it may have gained a root cause
                draft.incident = incident
            elif draft.incident.step == incident.step and not incident.has_recovered:
                # "Training continues on 3 of 4 replicas" must not count one that has failed since.
                remaining = min(draft.incident.remaining, incident.remaining)
                draft.incident = replace(draft.incident, remaining=remaining)

    def _take_recoveries(self, incidents: Collection[Incident]) -> list[Incident]:
        """Return the incidents that have recovered since the last call, and that need a line for it."""
        recoveries: dict[tuple[bool, str, int | None], Incident] = {}
        for incident in incidents:
            if incident.has_recovered and incident.key not in self._recovered_keys:
                self._recovered_keys.add(incident.key)
                # A stall is *superseded* if its replica then dropped out, which has its own recovery line.
                if not incident.is_superseded:
                    # A replica that failed again while it was recovering comes back only once.
                    recovery = incident.kind == "stall", incident.replica, incident.back_step
                    recoveries.setdefault(recovery, incident)
        return list(recoveries.values())

    def _forget_failure(self, recovered: Incident) -> None:
        """Treat the next error or report as a new failure, unless the replica has already failed again."""
        self._errors.forget()
        self._may_error_stop_job = False
        latest = self._latest.get(recovered.replica)
        if latest is None or recovered.kind == "stall":
            return
        if latest.incident is None or latest.incident.key in self._recovered_keys:
            del self._latest[recovered.replica]

    # --- holding and printing drafts

    def _open(self, replica: str, print_at: float) -> Draft:
        draft = Draft(replica, print_at)
        self._latest[replica] = draft
        self._held.append(draft)
        return draft

    def _held_failures(self, replica: str) -> list[Draft]:
        own = (held for held in self._held if held.replica == replica)
        return [held for held in own if not held.incident or held.incident.kind == "failure"]

    def _release(self, now: float, *, is_ending: bool) -> Iterator[Line]:
        """Yield the lines of the held drafts that are complete or due, in order."""
        while self._held and (_is_complete(self._held[0]) or now >= self._held[0].print_at):
            draft = self._held.pop(0)
            draft.is_printed = True
            if draft.agent_report and _is_failed_start(draft) and not draft.incident:
                self._printed_starts.append((draft.replica, draft.agent_report.text))
            if _counts_as_failure(draft):
                self.failures += 1
            if is_ending and _is_departure(draft) and not _has_agent_seen_failure(draft):
                continue  # the last line states the stop
            if draft.incident and can_train(draft.incident) and not is_ending:
                self._may_error_stop_job = False
            elif self._is_explained_by_error(draft):
                continue
            yield self._wording.failure_line(draft, is_ending=is_ending)

    def _is_explained_by_error(self, draft: Draft) -> bool:
        return (
            draft.follows_error_line  # the agent has reported the error, and then the failure
            or draft.replica in self._raising_replicas  # so far, it has reported only the error
            or self._quotes_error(draft.incident)  # another node's replica has raised the same error
        )

    def _quotes_error(self, incident: Incident | None) -> bool:
        if incident is None or not self._may_error_stop_job:
            return False
        return self._errors.is_quoted_in(incident.cause) or self._errors.is_quoted_in(incident.root_cause)


def _is_complete(draft: Draft) -> bool:
    if draft.follows_error_line:  # wait, because the other replicas may be about to raise the same error
        return False
    return bool(draft.incident and draft.agent_report and not draft.agent_report.awaits_diagnosis)


def _is_failed_start(draft: Draft) -> bool:
    return draft.agent_report is not None and draft.agent_report.step is None


def _is_departure(draft: Draft) -> bool:
    """Return whether the lighthouse saw a graceful exit, as it also does if hung workers are terminated."""
    return draft.incident is not None and draft.incident.kind == "departure"


def _has_agent_seen_failure(draft: Draft) -> bool:
    return draft.agent_report is not None and draft.agent_report.is_failure


def _counts_as_failure(draft: Draft) -> bool:
    died_of_sigterm = draft.agent_report is not None and draft.agent_report.was_terminated
    return _has_agent_seen_failure(draft) and not (died_of_sigterm and _is_departure(draft))
