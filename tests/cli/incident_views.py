"""Builders of ``JobView`` (a job's status as the lighthouse reports it) for the CLI output tests."""

from __future__ import annotations

from typing import Any

from procguard.wire.messages import Cause, CauseKind, Incarnation, QuorumId
from procguard.wire.snapshot_messages import (
    CostView,
    HealthIncidentKind,
    HealthIncidentView,
    HealthState,
    HealthView,
    IncidentView,
    JobView,
    MemberState,
    MemberView,
    QuarantineView,
    QuorumView,
    StragglerView,
    ThroughputSample,
)

KILLED = Cause(CauseKind.PROCESS_EXIT, signal=9)
LEFT = Cause(CauseKind.LEFT)


def incident(number: int, replica_id: str, **changes: Any) -> IncidentView:
    """Return an incident in which a replica was killed and recovered. Incidents are one minute apart."""
    view = IncidentView(
        number=number,
        replica_id=replica_id,
        incarnation=Incarnation(7, number),
        departure=False,
        cause=KILLED,
        step=61,
        hosts=("node1",),
        age_s=60.0 * (10 - number),
        silent_s=0.04,
        told_count=3,
        next_quorum_s=0.01,
        next_step_s=0.031,
        next_step=62,
        steps_lost=1,
        seconds_lost=0.024,
        healed_s=2.1,
        healed_steps=98,
    )
    return view._replace(**changes)


def job(*incidents: IncidentView, **changes: Any) -> JobView:
    """Return a job view. ``incidents`` are given oldest first and reversed, as a lighthouse lists them."""
    failures = sum(not one.departure for one in incidents)
    view = JobView(
        "train",
        1,
        len(incidents),
        (
            MemberView("a", MemberState.ALIVE, 95.0, 1234, Incarnation(7, 1), 1, (), False, None),
            MemberView("b", MemberState.FAILED, 9.0, 1230, Incarnation(7, 2), 1, (), False, KILLED),
        ),
        QuorumView(QuorumId(7, 3), 60.0, ("a",)),
        None,
        (),
        None,
        tuple(reversed(incidents)),
        CostView(failures, len(incidents) - failures, 2, 1.3, 724.0, 1 - 1.3 / 724.0),
    )
    return view._replace(**changes)


def stalled_job(text="CUDA error"):
    """Return a stalled job in which the other replicas wait for replica d.

    Replica b is quarantined with ``text`` as the reason, and replica c is a straggler.
    """
    alive = job().members[0]._replace(compute_s=0.05)
    members = (
        alive,
        alive._replace(replica_id="b", quarantine=QuarantineView(text, 200.0, 2, 4.0)),
        alive._replace(replica_id="c", compute_s=0.15, straggler=StragglerView(3.0, 0.6)),
        alive._replace(replica_id="d"),
    )
    steps = [190] * 25 + [60] * 23 + [0] * 12
    health = HealthView(
        HealthState.STALLED,
        "the other replicas are waiting for d",
        in_state_s=115.0,
        step=1234,
        commit_age_s=120.0,
        step_s=0.16,
        failed_steps=7,
        goodput=0.625,
        stalled_s=120.0,
        waited_for=("d",),
        stack=f'File "data.py", line 88, in load_batch\n  {text}',
        history=tuple(ThroughputSample(590.0 - 10 * n, 10.0, count, 4) for n, count in enumerate(steps)),
        incidents=(
            HealthIncidentView(2, HealthIncidentKind.STALL, "d", "waiting for d", 1234, 120.0, None),
            HealthIncidentView(1, HealthIncidentKind.QUARANTINE, "b", text, 900, 300.0, 40.0),
        ),
        quarantines=1,
    )
    return job(incident(2, "a"), members=members, health=health)
