"""The text of the lines about a replica's failure and recovery. No I/O.

``replicas`` decides when a line is printed, and collects its content in a ``Draft``.
"""

from __future__ import annotations

from dataclasses import dataclass

from procguard.report.console.events import Interrupted
from procguard.report.console.wording import Errors, Line, counted, event_line, on_hosts, predicate
from procguard.report.record import Incident
from procguard.system.text import format_duration, join_names

RESTARTING = "Restarting it"
NOT_RESTARTED = "It is not restarted"
_DIVERGENCE_HINT = "If part of the state is specific to each replica, list its keys in may_differ"


@dataclass
class Draft:
    """The content of one line, which is due at ``print_at``. It has at least one of the two reports."""

    replica: str
    print_at: float
    incident: Incident | None = None
    """The lighthouse's report."""
    agent_report: Interrupted | None = None
    """The report of the replica's agent, if that is on this node."""
    root_cause: str = ""
    sequel: str = ""
    """``RESTARTING`` or ``NOT_RESTARTED``, once that is known."""
    is_printed: bool = False
    follows_error_line: bool = False
    """Whether the failure is an error that ProcGuard has raised, and that has a line of its own."""


class ReplicaWording:
    """Writes the lines of the node ``host``. They omit the messages that ``errors`` has already printed."""

    def __init__(self, host: str, errors: Errors) -> None:
        self._host = host
        self._errors = errors
        self._divergence_hint = _DIVERGENCE_HINT

    def failure_line(self, draft: Draft, *, is_ending: bool) -> Line:
        """Return the draft's line. If this launcher ``is_ending``, it omits the effect on training."""
        incident = draft.incident
        name = f"replica {draft.replica}"
        if incident is None:
            report = draft.agent_report
            assert report is not None
            cause = self._errors.shorten(draft.root_cause or report.text)
            verb = "failed" if report.is_failure else "was interrupted"
            return event_line(report.step, f"{on_hosts(name, [self._host])} {verb}: {cause}", draft.sequel)
        subject = on_hosts(name, incident.hosts)
        if incident.kind == "stall":
            culprit = f" by {subject}" if incident.replica else ""
            return event_line(incident.step, f"training is stalled{culprit}: {incident.cause}")
        if incident.kind == "divergence":
            subject = subject if incident.replica else "the replicas"
            hint = self._divergence_hint
            self._divergence_hint = ""
            return event_line(incident.step, f"{subject} {incident.cause}", hint)
        what = self._errors.shorten(_what_happened(draft, incident))
        sequel = draft.sequel if draft.sequel != RESTARTING else ""
        return event_line(incident.step, f"{subject} {what}", sequel, "" if is_ending else _effect(incident))

    def root_cause_line(self, draft: Draft) -> Line:
        cause = self._errors.shorten(draft.root_cause)
        return event_line(None, f"Root cause in replica {draft.replica}: {cause}")

    def abandoned_line(self, replica: str, how: str) -> Line:
        subject = on_hosts(f"replica {replica}", [self._host])
        return event_line(None, f"{subject} {how} and is not restarted")


def _what_happened(draft: Draft, incident: Incident) -> str:
    root_cause = draft.root_cause or ("" if draft.agent_report else incident.root_cause)
    # A diagnosis that only restates how the process exited adds nothing to the incident's cause.
    repeats_exit = root_cause.endswith(f" failed: {incident.cause.partition(' (')[0]}")
    if root_cause and not repeats_exit:
        return f"failed: {root_cause}"
    return f"was excluded: {incident.cause}" if incident.kind == "exclusion" else predicate(incident.cause)


def _effect(incident: Incident) -> str:
    if can_train(incident):
        return f"Training continues on {incident.remaining} of {incident.replicas} replicas"
    if incident.remaining:
        return f"Training waits, because it needs {incident.min_replicas} replicas"
    return "Training waits for a replica"


def can_train(incident: Incident) -> bool:
    return incident.remaining >= (incident.min_replicas or 1)


def recovery_line(incident: Incident) -> Line:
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
