"""Implements ``progress_timeout="auto"``: evicts a replica (*member*) that keeps its peers waiting too long.

The member is marked as failed but not killed. After a false positive, it only has to rejoin and *heal* (load
the training state from a peer). Each member has a watchdog, which tracks how long it has been idle and how
long it has been waiting for its peers.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf

from procguard.lighthouse.health.assessment import busy_ranks, healing_replicas
from procguard.lighthouse.member_list import MemberList
from procguard.lighthouse.members import Job, Member, Trigger
from procguard.system.progress import WARMUP_STEPS, Signal
from procguard.system.text import format_duration
from procguard.wire.messages import Cause, CauseKind, Phase
from procguard.wire.snapshot_messages import MemberState

HANG_TIMEOUT_S_MIN = 15.0
"""A member is never evicted before it has been idle for this long."""


def evict_hung(job: Job, members: Sequence[Member], member_list: MemberList, now: float) -> None:
    """Evict the hung replicas among ``members``, the job's last quorum. ``HealthMonitor`` calls this."""
    progress = job.health.progress
    _update_healing_watchdogs(job, now)
    for member in members:
        if member.state is not MemberState.ALIVE:  # without recent heartbeats, its progress is unknown
            member.watchdog.skip(inf, now)
    idle_s = [member.watchdog.idle_s(now) for member in members]
    # A period in which all members were idle, such as an evaluation, raises the limit below until the next
    # commit.
    progress.longest_job_idle_s = max(progress.longest_job_idle_s, min(idle_s, default=0.0))
    late = [member for member, seconds in zip(members, idle_s, strict=True) if seconds >= HANG_TIMEOUT_S_MIN]
    live = [member for member in job.live() if member.health.quarantine is None] if late else []
    for member in late:
        # Normally, a member is evicted only if an up-to-date peer is waiting, because the job must continue
        # from that peer's state. To allow for heartbeat lag, a peer in the same quorum counts as up to date
        # even if it appears one step behind.
        lowest_step = max(member.step - 1, min(member.step, 1))
        peers = [
            peer
            for peer in live
            # ``answer`` is a member's last quorum.
            if peer.step >= (lowest_step if peer.answer is member.answer else member.step)
        ]
        waited_s = max((peer.watchdog.waited_s(now) for peer in peers), default=0.0)
        waited_s = min(waited_s, member.watchdog.idle_s(now))
        limit_s = max(progress.pace.timeout_s(HANG_TIMEOUT_S_MIN), progress.longest_job_idle_s)
        is_starting = progress.commits < member.health.commits_at_join + WARMUP_STEPS
        if is_starting:
            limit_s = max(limit_s, member.health.warmup_timeout_s)
        # If fewer than ``min_replicas`` would remain, an eviction cannot unblock the peers. The only benefit
        # is then that the member can restart before its peers time out. So wait for at least half of the
        # member's progress timeout.
        if len(live) - 1 < job.min_replicas:
            limit_s = max(limit_s, member.slots[0].progress_timeout_s / 2)
        rank_0 = member.slots[0]
        is_awaited = any(peer.watchdog.is_waiting for peer in live)
        if rank_0.saved and is_awaited and member.watchdog.idle_s(now) >= rank_0.progress_timeout_s:
            # This member's state can be restored from its snapshots or checkpoints, so it is safe to evict
            # the member even if all waiting peers are out of date.
            waited_s = rank_0.progress_timeout_s
            limit_s = 0.0
        if member.has_auto_timeout and waited_s >= limit_s:
            # A member that warms up slowly could be evicted every time it rejoins. After an eviction during
            # warmup, double the timeout for the member's next warmup.
            if is_starting:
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
