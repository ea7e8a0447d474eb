"""Renders a launch's record as an ``Account``. No I/O.

An *account* is the summary of a running job that the dashboard, the metrics and the alerts use. It is small
enough to be sent to the lighthouse in one message.

An incident's ``back_s`` is None until the job has recovered from it. A *superseded* incident is a stall that
ended in a failure, which is listed instead. ``record.pause`` is set from an interruption until the next
commit.
"""

from __future__ import annotations

from collections import Counter

from procguard.lighthouse.health.progress import STALL_FLOOR_S
from procguard.report.accounting import closed
from procguard.report.builder import STALL_STEPS
from procguard.report.console.wording import on_hosts, predicate
from procguard.report.record import Incident, LaunchRecord, goodput
from procguard.system.progress import WARMUP_STEPS
from procguard.system.text import format_duration, printable
from procguard.wire.account_messages import Account, AccountIncident, AccountState
from procguard.wire.messages import clipped

INCIDENTS_MAX = 100
HOSTS_MAX = 1_000
CULPRITS_MAX = 16
WARNINGS_MAX = 20
TEXT_MAX = 1_000
"""These keep an account within one message."""


def account_of(
    record: LaunchRecord,
    job_id: str,
    idle_s: float = 0.0,
    *,
    has_replicas: bool = False,
    expects_steps: bool = True,
) -> Account:
    """Return the account of a launch as of the record's last update.

    ``idle_s`` is how long the workers of a job without replicas have made no progress.
    """
    facts = record.facts
    checkpoint = record.facts.checkpoint
    incidents = [incident for incident in record.all_incidents if _is_listed(incident, record)]
    state, reason = _state(record, idle_s, expects_steps)
    # The goodput includes a pause in progress. ``lost_s`` waits for its end, because a counter must not fall.
    so_far = closed(record, record.outcome, record.updated_at) if record.pause or record.stalled_s else record
    return Account(
        job_id,
        record.updated_at,
        has_replicas,
        state,
        _shown(reason),
        facts.script,
        record.step,
        step_s=record.step_s if record.timed_steps else None,
        committed_at=record.accounted_at,
        failures=record.failures,
        host_failures=tuple(Counter(record.host_failures).most_common(HOSTS_MAX)),
        departures=sum(incident.kind == "departure" for incident in incidents),
        steps_lost=record.steps_lost,
        lost_s=sum(record.lost_s.values(), 0.0),
        observed_s=record.observed_s,
        goodput=goodput(so_far.productive_s, so_far.observed_s),
        nodes=facts.nodes,
        spares=facts.spares,
        snapshot_at=facts.snapshot.at if facts.snapshot else None,
        checkpoint_at=checkpoint.at if checkpoint else None,
        checkpoint_step=checkpoint.step if checkpoint else None,
        is_checkpoint_failing=facts.is_checkpoint_failing,
        steps_at_risk=facts.steps_at_risk(record.step) if facts.snapshot or checkpoint else None,
        incidents=tuple(map(_incident, incidents[-INCIDENTS_MAX:])),
        history=() if has_replicas else tuple(record.history),
        warnings=tuple(map(_shown, record.warnings.values()))[:WARNINGS_MAX],
    )


def _is_listed(incident: Incident, record: LaunchRecord) -> bool:
    """Return whether the account shows this incident.

    As in the console, the job's end stands for the departures that are part of it.
    """
    is_part_of_end = record.outcome in ("finished", "stopped") and incident.back_s is None
    return not (incident.is_superseded or (incident.kind == "departure" and is_part_of_end))


def _state(record: LaunchRecord, idle_s: float, expects_steps: bool) -> tuple[AccountState, str]:
    """Return the job's state, and a text that explains it."""
    unresolved = [
        incident for incident in record.incidents if incident.back_s is None and _is_listed(incident, record)
    ]
    cause = _describe(unresolved[-1]) if unresolved else ""
    if record.outcome is not None:
        cause = cause or record.start_error
        return AccountState[record.outcome.upper()], cause if record.outcome == "failed" else ""
    if record.first_commit_at is None:
        # A script that reports no steps counts as training as soon as its workers run.
        is_running = record.members and not expects_steps
        return (AccountState.TRAINING, "") if is_running else (AccountState.STARTING, cause)
    if record.pause is not None and unresolved:
        return AccountState.STALLED if unresolved[-1].kind == "stall" else AccountState.RESTARTING, cause
    waiting = ""
    if awaited := record.facts.awaited:
        waiting = f"the other ranks wait for {on_hosts(f'rank {awaited.rank}', [awaited.host])}"
    if record.timed_steps >= WARMUP_STEPS and idle_s > max(STALL_FLOOR_S, STALL_STEPS * record.step_s):
        idle = f"no progress for {format_duration(idle_s)}"
        return AccountState.STALLED, f"{idle}; {waiting}" if waiting else idle
    return AccountState.TRAINING, waiting


def _incident(incident: Incident) -> AccountIncident:
    return AccountIncident(
        incident.key,
        incident.kind,
        incident.at,
        incident.step,
        incident.replica,
        incident.hosts[:CULPRITS_MAX],
        _shown(_describe(incident)),
        incident.back_s,
        incident.steps_lost,
        incident.share_s,
    )


def _describe(incident: Incident) -> str:
    cause = incident.root_cause or incident.cause
    if not incident.replica:
        return on_hosts(cause, [host for host in incident.hosts if host not in cause])
    subject = on_hosts(f"replica {incident.replica}", incident.hosts)
    if incident.kind == "stall":
        return f"training is stalled by {subject}: {cause}"
    return f"{subject} {cause if incident.kind == 'divergence' else predicate(cause)}"


def _shown(text: str) -> str:
    return clipped(printable(text), TEXT_MAX)
