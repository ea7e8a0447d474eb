"""Cross-checks the lighthouse's account of the demo's failures against the surviving replicas' event logs.

The lighthouse is the server that tracks the replicas and notifies them of failures. Only the order of events
and the number of lost steps are compared, not durations, so that the checks also pass on a slow machine.
"""

from __future__ import annotations

from typing import NamedTuple

from procguard.demo.timeline import Incident, RunHistory
from procguard.wire.snapshot_messages import IncidentView, JobView

TIMESTAMP_TOLERANCE_S = 0.1
"""The lighthouse's timestamps can be slightly early, because it reads its clock once for many messages."""


class FinalSnapshot(NamedTuple):
    """The job's status, as fetched from the lighthouse at the end of the demo. Times are monotonic."""

    job: JobView
    requested_at: float
    answered_at: float
    lighthouse_started_at: float
    """The lighthouse has no record of failures before this time."""


def disagreements(history: RunHistory, final_snapshot: FinalSnapshot) -> list[str]:
    """Return a message for each mismatch between the lighthouse's status and the replicas' logs."""
    failures = [incident for incident in reversed(final_snapshot.job.incidents) if not incident.departure]
    expected = [
        incident for incident in history.incidents if incident.at > final_snapshot.lighthouse_started_at
    ]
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
            for what in (
                *_check_lost_steps(own, reported),
                *_check_timestamps(own, reported, final_snapshot, history.proactive),
            )
        ]
    return found


def _check_lost_steps(expected: Incident, reported: IncidentView) -> list[str]:
    """Compare the lost step counts. A range is accepted, because survivors may discard different steps."""
    least = expected.steps_lost
    most = expected.lost.total()
    if least <= reported.steps_lost <= most:
        return []
    return [f"that {reported.steps_lost} steps were lost, but the survivors lost {least}"]


def _check_timestamps(
    expected: Incident, reported: IncidentView, final_snapshot: FinalSnapshot, notifications_enabled: bool
) -> list[str]:
    """Check that the lighthouse's timestamps are consistent with the replicas' logs.

    A failure notification must be timestamped after the fault was injected, and before any survivor received
    the notification. The lighthouse also records when training resumed and when the failed replica healed.
    Neither time may be earlier than the corresponding time in the replicas' logs.
    """
    # The lighthouse measured the age between request and response, so the time is only known as a range.
    earliest = final_snapshot.requested_at - reported.age_s - TIMESTAMP_TOLERANCE_S
    latest = final_snapshot.answered_at - reported.age_s + TIMESTAMP_TOLERANCE_S
    found = []
    if latest < expected.at:
        found.append("a notification time before the fault")
    if notifications_enabled and expected.notified_at and earliest > min(expected.notified_at.values()):
        found.append("a notification time after the survivors received it")
    for what, after_s, done_at in (
        ("the next step", reported.next_step_s, min(expected.resumed_at.values(), default=None)),
        ("healing", reported.healed_s, expected.healed_at),
    ):
        if (after_s is None) != (done_at is None):
            found.append(
                f"{what} as {'incomplete' if after_s is None else 'complete'}, but the survivors disagree"
            )
        elif after_s is not None and done_at is not None and latest + after_s < done_at:
            found.append(f"{what} earlier than it occurred")
    return found
