"""Summarizes a launch's record for ``procguard status``, as JSON and as text. Does no I/O."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Literal

from msgspec import Struct
from msgspec.structs import replace

from procguard.cli.incidents import pluralize
from procguard.cli.stored_report import format_date
from procguard.report.console.wording import format_goodput
from procguard.report.facts import Awaited, Backoff, Mode, Saved
from procguard.report.record import Incident, LaunchRecord, Outcome
from procguard.report.totals import build_report
from procguard.system.text import format_duration, join_names, printable, table

HOSTS_SHOWN_MAX = 8
State = Outcome | Literal["waiting", "starting", "running", "recovering", "stale", "unknown"]


class LaunchStatus(Struct):
    """The status of a job's newest launch. ``docs/guides/status.md`` describes the fields."""

    state: State
    is_running: bool
    updated_at: float | None = None
    script: str = ""
    mode: Mode = ""
    versions: dict[str, str] = {}
    step: int = 0
    step_at: float | None = None
    step_s: float | None = None
    nodes: tuple[str, ...] = ()
    spares: tuple[str, ...] | None = None
    snapshot: Saved | None = None
    checkpoint: Saved | None = None
    is_checkpoint_failing: bool = False
    steps_at_risk: int = 0
    failures: int = 0
    goodput: float | None = None
    last_incident: Incident | None = None
    awaited: Awaited | None = None
    warnings: list[str] = []
    backoff: Backoff | None = None
    is_disk_full: bool = False


def status_of(
    record: LaunchRecord | None, on_disk: Saved | None, *, is_running: bool, is_stale: bool = False
) -> LaunchStatus:
    """Return the status of a launch, given its record.

    ``on_disk`` is the directory's newest checkpoint, which can be newer than the record.
    """
    if record is None:
        return LaunchStatus("waiting", is_running, step=on_disk.step if on_disk else 0, checkpoint=on_disk)
    recorded = None if record.is_rewound else record.facts.checkpoint  # a rewind has set it aside
    checkpoint = max(filter(None, (recorded, on_disk)), key=lambda entry: entry.at, default=None)
    facts = replace(record.facts, checkpoint=checkpoint)
    report = build_report("", [record])
    step = record.step or (checkpoint.step if checkpoint else 0)
    if record.outcome is None and report.mode == "one_world" and facts.snapshot:
        step = max(step, facts.snapshot.step)  # the launcher polls the two at different moments
    if record.is_rewound and checkpoint:
        step = checkpoint.step
        report.warnings.append(f"The job was rewound to step {step} after this launch.")
    status = LaunchStatus(
        "stale" if is_running and is_stale else _state(record, is_running=is_running),
        is_running,
        record.updated_at,
        facts.script,
        report.mode,
        facts.versions,
        step,
        # The time of the last step. During an interruption, the history also has points that are not steps.
        record.history[-1][0] if record.history and not record.pause else record.accounted_at,
        record.step_s or None,
        checkpoint=checkpoint,
        steps_at_risk=facts.steps_at_risk(step),
        failures=report.failures,
        goodput=report.goodput,
        last_incident=report.incidents[-1] if report.incidents else None,
        warnings=report.warnings,
    )
    if is_running and record.outcome is None and not is_stale:
        hosts = dict.fromkeys(host for member in record.members.values() for host in member.hosts)
        status.nodes = facts.nodes or tuple(hosts)
        status.spares = facts.spares if facts.nodes else None
        status.snapshot = facts.snapshot
        status.awaited = facts.awaited
        status.backoff = facts.backoff
        status.is_checkpoint_failing = facts.is_checkpoint_failing
    return status


def _state(record: LaunchRecord, *, is_running: bool) -> State:
    if not is_running:
        return "stopped" if record.is_rewound else record.training_outcome or "unknown"
    if record.outcome is not None:
        # The record is that of the previous launch, or of one whose launchers are still exiting.
        return "waiting"
    interruptions = {incident.key for incident in record.incidents if incident.kind != "stall"}
    if record.facts.backoff or (record.pause is not None and record.pause.keys & interruptions):
        return "recovering"
    return "starting" if record.first_commit_at is None else "running"


def status_lines(status: LaunchStatus, now: float) -> list[str]:
    # While the job runs, ages count from the record's time, so that they need no common clock.
    as_of = status.updated_at if status.nodes and status.updated_at else now
    return [printable(_headline(status, now)), *table(list(_rows(status, as_of)))]


def _headline(status: LaunchStatus, now: float) -> str:
    name = status.script or "The job"
    if status.is_disk_full:
        return f"{name} is running, but its disk is full, so the following is out of date"
    if status.state == "waiting" or status.updated_at is None:
        return f"{name} is not training: its launchers are waiting for nodes, starting or exiting"
    if status.is_running and status.state != "stale":
        state = "running, and has reported no step yet" if status.state == "starting" else status.state
        return f"{name} is {state} (updated {_ago(status.updated_at, now)})"
    when = f"at step {status.step}, {_ago(status.updated_at, now)} ({format_date(status.updated_at)})"
    if status.state == "stale":
        return f"{name} was last seen {when}. Its record is out of date: it may be waiting for nodes"
    if status.state == "unknown":
        return f"{name} was last seen {when}. It was killed, or cannot write to its directory"
    return f"{name} {status.state} {when}"


def _rows(status: LaunchStatus, now: float) -> Iterator[tuple[str, str]]:
    if status.is_running and status.step_at is not None:
        pace = f", {format_duration(status.step_s)} per step" if status.step_s else ""
        yield "Step", f"{status.step}, {_ago(status.step_at, now)}{pace}"
    if backoff := status.backoff:
        pause = format_duration(max(0.0, backoff.next_attempt_at - now))
        yield "Next attempt", f"in {pause}, retrying until {format_date(backoff.deadline)}"
    if awaited := status.awaited:
        replica = f" of replica {awaited.replica}" if awaited.replica else ""
        text = f"rank {awaited.rank}{replica} on {awaited.host}, since {_ago(awaited.since, now)}"
        yield "Waiting for", f"{text}: {awaited.detail}" if awaited.detail else text
    if status.nodes:
        yield "Nodes", _hosts(status.nodes)
    if status.spares is not None:
        yield "Spares", _hosts(status.spares)
    if status.snapshot:
        yield "Last snapshot", _saved(status.snapshot, now)
    yield "Last checkpoint", _saved(status.checkpoint, now)
    if status.is_checkpoint_failing:
        yield "", "writing is failing; the job's console has the error"
    if status.is_running or (status.steps_at_risk and status.state != "finished"):
        yield "Work at risk" if status.is_running else "Work lost", _unsaved(status)
    ratio = "" if status.goodput is None else f", {format_goodput(status.goodput)} goodput"
    yield (
        "Last launch" if status.state == "waiting" and status.updated_at else "This launch",
        f"{pluralize(status.failures, 'failure')}{ratio}",
    )
    if incident := status.last_incident:
        yield from _incident_rows(incident, now)
    yield from (("Warning", text) for text in status.warnings)


def _incident_rows(incident: Incident, now: float) -> Iterator[tuple[str, str]]:
    replica = f" of replica {incident.replica}" if incident.replica else ""
    hosts = f" on {join_names(incident.hosts, HOSTS_SHOWN_MAX)}" if incident.hosts else ""
    parts = [f"{incident.kind}{replica}{hosts} at step {incident.step}", _ago(incident.at, now)]
    if incident.back_s is not None:
        parts += [
            f"back after {format_duration(incident.back_s)}",
            f"{pluralize(incident.steps_lost, 'step')} lost",
        ]
    yield "Last incident", ", ".join(parts)
    yield "", incident.root_cause or incident.cause


def _unsaved(status: LaunchStatus) -> str:
    if status.is_disk_full:
        return "all steps since the last checkpoint"
    if not (steps := status.steps_at_risk):
        return "none"
    duration = f" ({format_duration(steps * status.step_s)})" if status.step_s else ""
    return f"{pluralize(steps, 'step')}{duration} not in a checkpoint"


def _hosts(hosts: Sequence[str]) -> str:
    return f"{len(hosts)}: {join_names(hosts, HOSTS_SHOWN_MAX)}" if hosts else "none"


def _saved(saved: Saved | None, now: float) -> str:
    return f"step {saved.step}, {_ago(saved.at, now)}" if saved else "none"


def _ago(at: float, now: float) -> str:
    return f"{format_duration(max(0.0, now - at))} ago"
