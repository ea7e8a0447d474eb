"""Checks the lighthouse's incidents against the survivors' journals, without I/O.

Both use the same clock, but the lighthouse learns of a step slightly later. Times are therefore compared by
order, which also holds on a slow machine, and lost steps by count.
"""

from __future__ import annotations

from typing import NamedTuple

from procguard.demo.timeline import Chronicle, Incident
from procguard.wire.snapshot_messages import IncidentView, JobView

SLACK_S = 0.1
"""The lighthouse reads its clock once per batch of messages, possibly just before some of them arrive."""


class LastLook(NamedTuple):
    """The lighthouse's final view of the job, and the monotonic times of the request and the response."""

    job: JobView
    asked_at: float
    answered_at: float
    since: float
    """When the lighthouse started. It has no record of earlier incidents."""


def disagreements(chronicle: Chronicle, look: LastLook) -> list[str]:
    """Return one sentence for each claim of the lighthouse that the journals contradict."""
    failures = [incident for incident in reversed(look.job.incidents) if not incident.departure]
    noted = [incident for incident in chronicle.incidents if incident.at > look.since]
    struck = [incident.fault.replica_id for incident in noted]
    if [failure.replica_id for failure in failures] != struck:
        told = ", ".join(failure.replica_id for failure in failures) or "none"
        return [
            (
                f"the lighthouse recorded incidents for replicas {told}, but faults were injected into "
                f"{', '.join(struck)}"
            )
        ]
    found = []
    for own, seen in zip(noted, failures, strict=True):
        about = f"for replica {seen.replica_id} the lighthouse reports"
        found += [
            f"{about} {what}" for what in (*_steps(own, seen), *_times(own, seen, look, chronicle.proactive))
        ]
    return found


def _steps(noted: Incident, seen: IncidentView) -> list[str]:
    """Check the lost steps against a range, because survivors may have discarded different steps."""
    least, most = noted.steps_lost, noted.lost.total()
    if least <= seen.steps_lost <= most:
        return []
    return [f"that {seen.steps_lost} steps were lost, but the survivors lost {least}"]


def _times(noted: Incident, seen: IncidentView, look: LastLook, proactive: bool) -> list[str]:
    """Check the order: fault, notification, receipt. The lighthouse also cannot see a step early."""
    earliest, latest = look.asked_at - seen.age_s - SLACK_S, look.answered_at - seen.age_s + SLACK_S
    found = []
    if latest < noted.at:
        found.append("a notification time before the fault")
    if proactive and noted.told and earliest > min(noted.told.values()):
        found.append("a notification time after the survivors received it")
    for what, after_s, done_at in (
        ("the next step", seen.next_step_s, min(noted.resumed.values(), default=None)),
        ("healing", seen.healed_s, noted.healed_at),
    ):
        if (after_s is None) != (done_at is None):
            found.append(
                f"{what} as {'incomplete' if after_s is None else 'complete'}, but the survivors disagree"
            )
        elif after_s is not None and done_at is not None and latest + after_s < done_at:
            found.append(f"{what} earlier than it occurred")
    return found
