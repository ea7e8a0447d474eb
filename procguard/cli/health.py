"""Formats a job's health, as seen by the lighthouse (the quorum server), for the CLI.

``procguard status``, ``failures`` and ``report`` use this module. The returned strings contain untrusted text
from trainers, so callers must escape them.
"""

from __future__ import annotations

from collections.abc import Iterator

from procguard.cli.incidents import format_local_time, pluralize
from procguard.report.console.wording import format_goodput
from procguard.system.text import format_duration
from procguard.wire.diagnosis_messages import SavedState
from procguard.wire.outcome_messages import JobOutcome, OutcomeView
from procguard.wire.snapshot_messages import HealthState, HealthView, JobView, MemberState, MemberView

HEADINGS = ("When", "Event", "Replica", "Step", "Duration", "Reason")


def headline(health: HealthView, outcome: OutcomeView | None = None) -> str:
    """Summarize the job's health in one line, such as ``stalled for 12.0 s: waiting for replica b``."""
    reason = f": {health.reason}" if health.reason else ""
    is_stopped = health.state is HealthState.FINISHED and outcome and outcome.outcome is JobOutcome.STOPPED
    state = "stopped" if is_stopped else health.state.name.lower()
    return f"{state} for {format_duration(health.in_state_s)}{reason}"


def outcome_lines(view: OutcomeView | None) -> Iterator[str]:
    """Yield lines that report how the job ended and how many committed steps it lost, where applicable."""
    if view is not None and view.outcome is not JobOutcome.RUNNING:
        yield f"Outcome: {view.outcome.name.lower()} at step {view.step}"
    if view is not None and view.lost_steps:
        yield f"Lost: {pluralize(view.lost_steps, 'committed step')}; the last time, the job {view.last_loss}"


def format_save_status(state: SavedState) -> str:
    snapshot = (
        "no snapshot"
        if state.snapshot_age_s is None
        else f"snapshot {format_duration(state.snapshot_age_s)} ago"
    )
    if state.mirror_age_s is not None:
        snapshot += f", mirror {format_duration(state.mirror_age_s)} ago"
    checkpoint = "no checkpoint"
    if state.checkpoint_age_s is not None:
        checkpoint = (
            f"checkpoint of step {state.checkpoint_step} {format_duration(state.checkpoint_age_s)} ago"
        )
    warning = "; writing is failing, see the trainers' logs" if state.is_failing else ""
    return f"{snapshot}, {checkpoint}{warning}"


def progress(health: HealthView) -> str:
    """Format the latest committed step, the step time and the goodput, omitting unknown values."""
    if health.commit_age_s is None:
        parts = ["no commit yet"]
    else:
        parts = [f"step {health.step} committed {format_duration(health.commit_age_s)} ago"]
    if health.step_s is not None:
        parts.append(f"{format_duration(health.step_s)} per step")
    if health.failed_steps:
        parts.append(pluralize(health.failed_steps, "failed step"))
    if health.goodput is not None:
        parts.append(f"goodput {format_goodput(health.goodput)}")
    return ", ".join(parts)


def member_state(member: MemberView) -> str:
    """Return a replica's state for display, with ``quarantined`` or ``straggler`` in place of ``alive``."""
    if member.state is MemberState.ALIVE and (member.quarantine or member.straggler):
        return "quarantined" if member.quarantine else "straggler"
    return member.state.name.lower()


def member_problems(job: JobView) -> Iterator[str]:
    """Yield a warning for each replica that is a straggler or is quarantined (excluded from quorums)."""
    for member in job.members:
        if member.state > MemberState.SUSPECT:
            continue
        if quarantine := member.quarantine:
            retry_in_s = quarantine.retry_in_s
            outlook = f"next probe in {format_duration(retry_in_s)}" if retry_in_s else "being probed"
            if retry_in_s is None:
                outlook = "it will exit"
            yield f"{member.replica_id} is quarantined ({outlook}): {quarantine.reason}"
        elif straggler := member.straggler:
            yield (
                f"{member.replica_id} is a straggler: {straggler.factor:.1f}x the median compute time; the "
                f"other replicas wait for {straggler.cost * 100:.0f} % of each step"
            )


def incident_rows(health: HealthView, now: float) -> list[tuple[str, ...]]:
    """Return a table row per health incident, such as a stall, oldest first. ``now`` is in Unix seconds."""
    return [
        (
            format_local_time(now - incident.age_s),
            incident.kind.name.lower().replace("_", " "),
            incident.replica_id or "-",
            str(incident.step),
            "ongoing" if incident.duration_s is None else format_duration(incident.duration_s),
            incident.reason,
        )
        for incident in reversed(health.incidents)
    ]
