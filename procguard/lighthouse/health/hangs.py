"""Finds a replica (*member*) that keeps its peers waiting too long.

``mark_hung`` only lets a quorum form without it. ``evict_hung`` implements ``progress_timeout="auto"``:

Replica A hangs in its data loader, and B waits for it in the all-reduce. Each has a watchdog, which shows
that A is *idle* and B is *waiting*. Once B has waited for a limit that follows the job's pace, at least 15 s,
A is marked as failed. It is not killed, so after a false positive, it only has to rejoin and heal.

``member.slots`` are a member's ranks. With "auto", their ``progress_timeout_s`` is the ``timeout`` argument,
after which the peers' collectives fail anyway.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf

from procguard.lighthouse.health.assessment import busy_ranks, healing_replicas
from procguard.lighthouse.member_list import MemberList
from procguard.lighthouse.members import Job, Member, Trigger
from procguard.lighthouse.outcome.launch import oldest_up_to_date_step
from procguard.system.progress import WARMUP_STEPS, Signal
from procguard.system.text import format_duration
from procguard.wire.messages import Cause, CauseKind, Failure, Phase
from procguard.wire.snapshot_messages import MemberState

HANG_TIMEOUT_S_MIN = 15.0
"""This module evicts no member before it has been idle for this long."""


def mark_hung(live: Sequence[Member], join_timeout_s: float, now: float) -> None:
    """Update ``is_hung``, so that a peer's wait in a collective counts toward the join timeout.

    A member that reports progress, has declared a pause, or is ahead of the waiting peers is not marked.
    """
    step_of_waiters = -1
    for peer in live:
        report = peer.health.report
        if peer.request and report and report.failure is Failure.TIMEOUT:
            waited_s = report.waited_s + now - peer.health.asked_at
            if waited_s >= join_timeout_s:
                step_of_waiters = max(step_of_waiters, peer.step)
    for member in live:
        is_absent = member.request is None and member.state is MemberState.ALIVE
        if not is_absent or member.watchdog.idle_s(now) < join_timeout_s:
            member.is_hung = False
        elif member.newest_step <= step_of_waiters:
            member.is_hung = True


def evict_hung(job: Job, members: Sequence[Member], member_list: MemberList, now: float) -> None:
    """Evict the hung replicas among ``members``, the job's last quorum. ``HealthMonitor`` calls this."""
    progress = job.health.progress
    _update_healing_watchdogs(job, now)
    for member in members:
        if member.state is not MemberState.ALIVE:  # without recent heartbeats, its progress is unknown
            member.watchdog.skip(inf, now)  # restarts its idle time from 0
    idle_s = [member.watchdog.idle_s(now) for member in members]
    # A period in which all members were idle, such as an evaluation, raises the limit until the next commit.
    progress.longest_job_idle_s = max(progress.longest_job_idle_s, min(idle_s, default=0.0))
    late = [member for member, seconds in zip(members, idle_s, strict=True) if seconds >= HANG_TIMEOUT_S_MIN]
    live = [member for member in job.live() if member.health.quarantine is None] if late else []
    for member in late:
        waited_s = _excessive_wait_s(job, member, live, now)
        if member.has_auto_timeout and waited_s is not None:
            _evict(job, member, member_list, waited_s, now)


def _excessive_wait_s(job: Job, member: Member, live: Sequence[Member], now: float) -> float | None:
    """Return how long ``member`` has kept its peers waiting, or None if that justifies no eviction yet."""
    idle_s = member.watchdog.idle_s(now)
    rank_0 = member.slots[0]
    is_awaited = any(peer.watchdog.is_waiting for peer in live)
    if rank_0.saved and is_awaited and idle_s >= rank_0.progress_timeout_s:
        # Its state can be restored from its snapshots or checkpoints, so even an outdated peer's wait counts.
        return rank_0.progress_timeout_s
    # Otherwise, the job must be able to continue from the state of a peer that is waiting.
    waits_s = [peer.watchdog.waited_s(now) for peer in live if _has_state_of(peer, member)]
    waited_s = min(max(waits_s, default=0.0), idle_s)
    return waited_s if waited_s >= _limit_s(job, member, remaining=len(live) - 1) else None


def _has_state_of(peer: Member, member: Member) -> bool:
    """Return whether no step is lost with ``member``. In one quorum, a peer may report a commit late."""
    is_in_same_quorum = peer.answer is member.answer
    return peer.step >= (oldest_up_to_date_step(member.step) if is_in_same_quorum else member.step)


def _limit_s(job: Job, member: Member, *, remaining: int) -> float:
    """Return how long ``member`` may keep its peers waiting. Evicting it leaves ``remaining`` replicas."""
    progress = job.health.progress
    limits_s = [progress.pace.timeout_s(HANG_TIMEOUT_S_MIN), progress.longest_job_idle_s]
    if _is_warming_up(job, member):
        limits_s.append(member.health.warmup_timeout_s)
    if remaining < job.min_replicas:
        # An eviction cannot unblock the peers. It only lets the member restart before they time out.
        limits_s.append(member.slots[0].progress_timeout_s / 2)
    return max(limits_s)


def _is_warming_up(job: Job, member: Member) -> bool:
    return job.health.progress.commits < member.health.commits_at_join + WARMUP_STEPS


def _evict(job: Job, member: Member, member_list: MemberList, waited_s: float, now: float) -> None:
    # A member that warms up slowly could be evicted every time it rejoins. After an eviction during
    # warmup, double the timeout for the member's next warmup.
    if _is_warming_up(job, member):
        member.health.warmup_timeout_s *= 2
    text = f"left behind after its peers had waited for {format_duration(waited_s)}"
    cause = Cause(CauseKind.STALLED, text=f"{text}; wrap long operations in pause_progress()")
    busy = busy_ranks(member)
    # Both calls evict the whole member. ``end_rank`` also names the only rank that is not waiting.
    if len(busy) == 1:
        member_list.end_rank(busy[0], Trigger.STALLED, cause, now)
    else:
        member_list.end(member, Trigger.STALLED, cause, now)


def _update_healing_watchdogs(job: Job, now: float) -> None:
    """Keep ranks that are sending state to a healing peer from being treated as hung.

    Senders and receivers both report ``Phase.HEAL``, so the lighthouse must guess the roles. It assumes that
    a replica in this phase is sending if another replica in this phase is at an earlier step or has recently
    made progress in its heal. Otherwise, the replica's time in this phase counts toward its timeout.
    """
    slots = [s for m in job.members.values() if m.live for s in m.slots.values() if s.phase is Phase.HEAL]
    lowest = min((slot.member.step for slot in slots), default=0)
    moving = set(healing_replicas(job, [slot.member for slot in slots], now))
    for slot in (slot for slot in slots if slot.member.has_auto_timeout):
        is_sending = lowest < slot.member.step or moving - {slot.member.replica_id}
        slot.member.watchdog.step(Signal.WAIT if is_sending else Signal.RESUME, now, slot.group_rank)
