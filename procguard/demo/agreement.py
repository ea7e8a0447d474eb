"""Checks that the failures recorded by the lighthouse match the surviving replicas' event logs (journals).

The lighthouse and the replicas use the same clock, but the lighthouse learns of each step slightly later. The
checks therefore compare only the order of events and the number of lost steps, so they also pass on a slow
machine. This module does no I/O.
"""

from __future__ import annotations

from typing import NamedTuple

from procguard.demo.timeline import Incident, RunHistory
from procguard.wire.snapshot_messages import IncidentView, JobView

SLACK_S = 0.1
"""The tolerance for the times that the lighthouse reports.

The lighthouse reads its clock once per batch of messages, so a timestamp can be slightly early.
"""


class FinalSnapshot(NamedTuple):
    """The lighthouse's final view of the job, and the monotonic times of the request and the response."""

    job: JobView
    requested_at: float
    answered_at: float
    since: float
    """When the lighthouse started. It has no record of earlier incidents."""


def disagreements(history: RunHistory, final_snapshot: FinalSnapshot) -> list[str]:
    """Return one sentence for each claim of the lighthouse that the journals contradict."""
    failures = [incident for incident in reversed(final_snapshot.job.incidents) if not incident.departure]
    expected = [incident for incident in history.incidents if incident.at > final_snapshot.since]
    targets = [incident.fault.replica_id for incident in expected]
    if [failure.replica_id for failure in failures] != targets:
        notified = ", ".join(failure.replica_id for failure in failures) or "none"
        return [
            (
                f"the lighthouse recorded incidents for replicas {notified}, but faults were injected into "
                f"{', '.join(targets)}"
            )
        ]
    found = []
    for own, reported in zip(expected, failures, strict=True):
        about = f"for replica {reported.replica_id} the lighthouse reports"
        found += [
            f"{about} {what}"
            for what in (*_steps(own, reported), *_times(own, reported, final_snapshot, history.proactive))
        ]
    return found


def _steps(expected: Incident, reported: IncidentView) -> list[str]:
    """Check the number of lost steps that the lighthouse reports.

    A range of values is accepted, because different survivors may have discarded different steps.
    """
    least, most = expected.steps_lost, expected.lost.total()
    if least <= reported.steps_lost <= most:
        return []
    return [f"that {reported.steps_lost} steps were lost, but the survivors lost {least}"]


def _times(
    expected: Incident, reported: IncidentView, final_snapshot: FinalSnapshot, proactive: bool
) -> list[str]:
    """Check that the times that the lighthouse reports are in a possible order.

    The lighthouse must send its notification after the fault and before a survivor receives it. It also must
    not report the next step or the heal earlier than the journals do.

    ``proactive`` is whether the replicas subscribed to failure notifications.
    """
    earliest, latest = (
        final_snapshot.requested_at - reported.age_s - SLACK_S,
        final_snapshot.answered_at - reported.age_s + SLACK_S,
    )
    found = []
    if latest < expected.at:
        found.append("a notification time before the fault")
    if proactive and expected.notified and earliest > min(expected.notified.values()):
        found.append("a notification time after the survivors received it")
    for what, after_s, done_at in (
        ("the next step", reported.next_step_s, min(expected.resumed.values(), default=None)),
        ("healing", reported.healed_s, expected.healed_at),
    ):
        if (after_s is None) != (done_at is None):
            found.append(
                f"{what} as {'incomplete' if after_s is None else 'complete'}, but the survivors disagree"
            )
        elif after_s is not None and done_at is not None and latest + after_s < done_at:
            found.append(f"{what} earlier than it occurred")
    return found
