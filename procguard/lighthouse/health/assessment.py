"""Derives a job's health state from its committed steps and from what its replicas (*members*) are doing.

A member *heals* by loading the training state from a peer.

``assess`` is the entry point, which ``HealthMonitor`` calls periodically. ``health_view`` and ``cost_view``
build the answers to status requests.

A *slot* here is one rank of a member, and ``member.request`` is set while the member waits for a quorum.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from procguard.lighthouse.health.attribution import format_replicas
from procguard.lighthouse.members import Job, Member, Slot
from procguard.lighthouse.outcome.record import GRACEFUL, GROUPS_KEPT_MAX, JobRecord
from procguard.system.text import format_duration
from procguard.wire.messages import NAMES_SHOWN_MAX, CauseKind, Phase, Reason, clipped
from procguard.wire.outcome_messages import JobOutcome
from procguard.wire.snapshot_messages import CostView, HealthState, HealthView, MemberState

HEAL_ACTIVE_WINDOW_S = 10.0
"""A heal counts as in progress if it has transferred data within this many seconds."""
HEAL_DEBOUNCE_S = 0.3
"""Ignore a heal's progress for this long after a quorum forms, because a new heal may fail immediately."""
FAILURES_TO_SHOW = 3
_ALL_BUSY = "all replicas are computing or hung"
_WAITING_PHASES = frozenset({Phase.QUORUM, Phase.COLLECTIVE, Phase.HEAL})


class Assessment(NamedTuple):
    """A job's health state at one moment, with its explanation."""

    state: HealthState
    reason: str = ""
    waited_for: tuple[str, ...] = ()
    """During a stall, the IDs of the replicas that are blocking the others. The list may be truncated."""
    pauses_stall_detection: bool = False
    culprit: str = ""
    """The replica that caused a stall, if one stands out. It may have left the job since."""


def quorum_members(job: Job) -> list[Member]:
    """Return the live members of the job's last quorum."""
    if not job.last_quorum:
        return []
    found = [(job.members.get(name), incarnation) for name, incarnation in job.last_quorum.members]
    return [
        member
        for member, incarnation in found
        if member and member.live and member.incarnation == incarnation
    ]


def busy_ranks(member: Member) -> list[Slot]:
    """Return the ranks of a member that are not waiting for their peers."""
    if member.request:
        return []
    return [slot for slot in member.slots.values() if slot.phase not in _WAITING_PHASES]


def healing_replicas(
    job: Job, members: Sequence[Member], now: float, within_s: float = HEAL_ACTIVE_WINDOW_S
) -> list[str]:
    """Return the IDs of the members whose heal has made progress in the last ``within_s`` seconds."""
    since = max(now - within_s, job.health.formed_at + HEAL_DEBOUNCE_S)
    return [
        member.replica_id
        for member in members
        if any(slot.phase is Phase.HEAL and slot.heal_progress_at > since for slot in member.slots.values())
    ]


def assess(job: Job, now: float) -> Assessment:
    """Return the job's current health.

    A declared pause or a progressing heal explains why no step commits, so it takes precedence over a stall.
    With ``pauses_stall_detection``, ``HealthMonitor`` also deducts its time from the gap between commits.
    """
    progress = job.health.progress
    if not any(member.live for member in job.members.values()):
        return _assess_without_members(job)
    if not progress.has_started:
        return Assessment(HealthState.STARTING, str(job.waiting.message()) if job.waiting else "")
    members = quorum_members(job)
    paused = [m.replica_id for m in members if any(slot.phase is Phase.PAUSED for slot in busy_ranks(m))]
    if paused:
        return Assessment(
            HealthState.PAUSED, f"pause declared by {format_replicas(paused)}", pauses_stall_detection=True
        )
    if healers := healing_replicas(job, members, now):
        state = HealthState.DEGRADED if progress.has_committed else HealthState.STARTING
        return Assessment(
            state, f"transferring the state to {format_replicas(healers)}", pauses_stall_detection=True
        )
    gap_s = progress.gap_s(now)
    if gap_s > progress.stall_after_s:
        return _assess_stall(job, members, f"no step committed for {format_duration(gap_s)}", now)
    failing = _describe_failures(job)
    if not progress.has_committed:
        return Assessment(HealthState.STARTING, failing or "waiting for the first step to commit")
    if problems := "; ".join(filter(None, [failing, *_degradation_reasons(job, members)])):
        return Assessment(HealthState.DEGRADED, problems)
    return Assessment(HealthState.TRAINING)


def _assess_without_members(job: Job) -> Assessment:
    """Assess a job whose replicas are all gone: finished if they left on purpose, or else stalled."""
    record = job.launch.current_record() if job.launch else JobRecord()
    outcome = record.outcome(is_running=False)
    if outcome is JobOutcome.FINISHED:
        return Assessment(HealthState.FINISHED, f"all replicas have left, at step {record.step}")
    if outcome is JobOutcome.STOPPED:
        return Assessment(
            HealthState.FINISHED, f"all replicas were stopped on request, at step {record.step}"
        )
    ended = sorted(job.members.values(), key=lambda member: member.state_since)
    last = [member for member in ended if member.health.quarantine is None] or ended
    # The lighthouse forgets failed members after a while. That must not turn a failed job into a finished
    # one.
    if not last and job.health.state is HealthState.STALLED:
        return Assessment(HealthState.STALLED, "no replica is running; the last one failed")
    if not last or (last[-1].state is MemberState.LEFT and not record.step):
        return Assessment(HealthState.FINISHED, f"all replicas have left, at step {record.step}")
    verb = "did not finish" if last[-1].state is MemberState.LEFT else "failed"
    reason = f"no replica is running; the last one, {last[-1].replica_id}, {verb}: {last[-1].cause}"
    return Assessment(HealthState.STALLED, reason)


def _describe_failures(job: Job) -> str:
    health = job.health
    if health.current_failed_links:
        links = ", ".join(
            f"{a} cannot reach {b}" for a, b in sorted(health.current_failed_links)[:NAMES_SHOWN_MAX]
        )
        return f"the data path is cut ({links})"
    count = health.progress.failed_in_a_row
    return f"the last {count} steps failed: {health.failure}" if count >= FAILURES_TO_SHOW else ""


def _assess_stall(job: Job, members: Sequence[Member], headline: str, now: float) -> Assessment:
    health = job.health
    why, waited_for = _stall_cause(job, members)
    culprit = waited_for[0] if waited_for and why != _ALL_BUSY else ""
    # A *dropout* is a replica that has failed or was left out of a quorum since the last commit.
    if (dropout := health.dropout) is not None:
        if not waited_for:
            culprit = dropout.replica_id
        # The others are busy repeating the step. They are to blame only once that takes too long as well.
        elif now - max(dropout.at, health.formed_at) <= health.progress.stall_after_s:
            culprit = dropout.replica_id
            waited_for = ()
            why = f"recovering from the loss of {format_replicas([culprit])}: {dropout.cause}"
    return Assessment(HealthState.STALLED, f"{headline}: {why}", waited_for, culprit=culprit)


def _stall_cause(job: Job, members: Sequence[Member]) -> tuple[str, tuple[str, ...]]:
    """Return why the job is stalled, and the IDs of the replicas that it waits for."""
    if job.standing is not None and job.standing.is_unreachable:
        return "no heartbeats from any member of the quorum, which may still be training", ()
    waiting = job.waiting
    if waiting and waiting.reason is Reason.TOO_FEW_REPLICAS and not waiting.missing:
        return str(waiting.message()), ()
    if failing := _describe_failures(job):
        return failing, ()
    # A silent or suspended rank blocks the others, whichever phase it reported last.
    busy = [m.replica_id for m in members if any(s.suspect or s.stopped for s in m.slots.values())]
    busy = busy or [member.replica_id for member in members if busy_ranks(member)]
    # Sources report the heal phase too, so only a member that is behind counts as healing.
    healers = [m for m in members if m.step < job.health.progress.step and not m.request]
    busy = busy or [m.replica_id for m in healers if any(s.phase is Phase.HEAL for s in m.slots.values())]
    if len(busy) == len(members) > 1:
        return _ALL_BUSY, tuple(busy[:NAMES_SHOWN_MAX])
    if busy:
        return f"waiting for {format_replicas(busy)}", tuple(busy[:NAMES_SHOWN_MAX])
    if waiting and waiting.have:
        return str(waiting.message()), waiting.missing[:NAMES_SHOWN_MAX]
    return "all replicas are waiting in a collective" if members else "no replica has requested a quorum", ()


def _degradation_reasons(job: Job, members: Sequence[Member]) -> list[str]:
    problems = []
    live = [member for member in job.members.values() if member.live]
    for member in live:
        health = member.health
        if health.quarantine is not None:
            problems.append(f"replica {member.replica_id} is quarantined: {health.quarantine.blame.reason}")
        elif health.straggler is not None:
            factor, cost = health.straggler
            problems.append(
                f"replica {member.replica_id} is a straggler ({factor:.1f}x the median compute time, "
                f"{cost:.0%} of each step)"
            )
    full_size = job.health.progress.full_size
    if len(members) + sum(member.health.quarantine is not None for member in live) < full_size:
        absent = _never_joined(job)
        which = f" ({format_replicas(absent)} did not join)" if absent else ""
        problems.insert(0, f"{len(members)} of {full_size} replicas are training{which}")
    return problems[:NAMES_SHOWN_MAX]


def configured_size(job: Job) -> int:
    """Return how many replicas were launched and have not left gracefully, or 0 if that is unknown."""
    launch = job.launch
    if launch is None:
        return 0
    declared = (
        member.provenance.replicas for member in job.members.values() if member.live and member.provenance
    )
    size = launch.record.replicas or max(declared, default=0)
    if not size:
        return 0
    # A lighthouse that took over from another learns of earlier departures only from the launchers.
    left = {name for name, departure in launch.record.departures.items() if departure.reason in GRACEFUL}
    left |= {name for name, member in launch.members.items() if left_gracefully(member)}
    return max(0, size - len(left - {name for name, member in launch.members.items() if member.live}))


def _never_joined(job: Job) -> list[str]:
    """Return the replicas that this lighthouse has not seen. Only a launcher's numbering is known."""
    if job.launch is None:
        return []
    seen = job.launch.members.keys() | job.launch.record.departures.keys()
    names = map(str, range(min(job.launch.record.replicas, GROUPS_KEPT_MAX)))
    return [name for name in names if name not in seen]


def left_gracefully(member: Member) -> bool:
    cause = member.cause
    return cause is not None and cause.kind is CauseKind.LEFT and cause.signal is None


def stall_cost_s(job: Job, cost: CostView) -> float:
    """Return the time lost in the current stall, minus any already attributed to a failure or departure."""
    stall = job.health.stall
    if stall is None:
        return 0.0
    return max(0.0, (cost.observed_s - stall.observed_s) - (cost.seconds_lost - stall.prior_loss_s))


def cost_view(job: Job, now: float) -> CostView:
    """Return a summary of the training time lost to failures, departures and stalls."""
    cost = job.incidents.cost(now)
    # A *settled* loss is final. The loss of a stall in progress is provisional.
    settled_s = job.health.stall_cost_s
    stalled_s = settled_s + stall_cost_s(job, cost)
    if not stalled_s or not cost.observed_s:
        return cost
    lost_s = cost.seconds_lost + stalled_s
    return cost._replace(
        seconds_lost=lost_s,
        training_ratio=max(0.0, 1 - lost_s / cost.observed_s),
        seconds_settled=(cost.seconds_settled or 0.0) + settled_s,
    )


def health_view(job: Job, now: float) -> HealthView:
    health = job.health
    progress = job.health.progress
    stall = job.health.stall
    state, reason, waited_for, *_ = assess(job, now)
    since = health.state_since if state is health.state and health.state_since is not None else now
    return HealthView(
        state,
        clipped(reason),
        now - since,
        progress.step,
        None if progress.committed_at is None else now - progress.committed_at,
        progress.step_s,
        progress.stall_after_s,
        progress.failed_steps,
        progress.goodput(now),
        health.stalled_s + (now - stall.incident.began_at if stall else 0.0),
        waited_for,
        stall.stack if stall and waited_for[:1] == (stall.stack_replica_id,) else "",
        health.history.view(now),
        tuple([incident.view(now) for incident in reversed(health.incidents)]),
        health.quarantines,
        progress.full_size or None,
    )
