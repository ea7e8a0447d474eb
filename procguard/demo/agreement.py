"""Compares the incidents of the lighthouse with what the survivors themselves wrote down. Pure.

The two have seen the same from different sides, by one clock; but the lighthouse hears of a step a moment
after it was taken. So times are compared by their order, which holds on a slow machine, too, and the steps
that were lost by their number.
"""

from __future__ import annotations

from typing import NamedTuple

from procguard.demo.timeline import Chronicle, Incident
from procguard.wire.snapshot_messages import IncidentView, JobView

SLACK_S = 0.1
"""The lighthouse reads its clock once for all messages that wait, which may be a moment before they came."""


class LastLook(NamedTuple):
    """The job as the lighthouse saw it at the end, between these two times (monotonic seconds)."""

    job: JobView
    asked_at: float
    answered_at: float
    since: float
    """When the lighthouse was started: it knows of nothing before."""


def disagreements(chronicle: Chronicle, look: LastLook) -> list[str]:
    """A sentence for each thing that the lighthouse says and the survivors do not."""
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
    """A step that several gave up counts once; they may have given up different ones."""
    least, most = noted.steps_lost, noted.lost.total()
    if least <= seen.steps_lost <= most:
        return []
    return [f"that {seen.steps_lost} steps were lost, but the survivors lost {least}"]


def _times(noted: Incident, seen: IncidentView, look: LastLook, proactive: bool) -> list[str]:
    """The fault, then the notice, then the survivors who hear it; their step, then the lighthouse."""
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
