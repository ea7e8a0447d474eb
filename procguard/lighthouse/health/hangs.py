"""``progress_timeout="auto"``: evicts a replica when its peers have waited for it for too long.

The replica is marked as failed but not killed, so after a false positive it only has to rejoin and heal. The
delay that it caused is excluded from the estimate of the normal step time.

A member's *watchdog* measures how long the member has made no progress, or has waited for its peers.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf

from procguard.lighthouse.health.assessment import busy_ranks, healing
from procguard.lighthouse.member_list import MemberList
from procguard.lighthouse.members import Job, Member, Trigger
from procguard.system.progress import FIRST_STEPS, Signal
from procguard.system.text import span
from procguard.wire.messages import Cause, CauseKind, Phase
from procguard.wire.snapshot_messages import MemberState

FLOOR_S = 15.0
"""The minimum time without progress before a member can be evicted."""


def evict_hung(job: Job, members: Sequence[Member], member_list: MemberList, now: float) -> None:
    """Evict the hung members of the current quorum."""
    progress = job.health.progress
    _update_healing_watchdogs(job, now)
    for member in members:
        if member.state is not MemberState.ALIVE:  # its last heartbeat is outdated
            member.watchdog.skip(inf, now)
    idle_s = [member.watchdog.idle_s(now) for member in members]
    progress.shared_delay_s = max(progress.shared_delay_s, min(idle_s, default=0.0))
    late = [member for member, seconds in zip(members, idle_s, strict=True) if seconds >= FLOOR_S]
    live = [member for member in job.live() if member.health.quarantine is None] if late else []
    for member in late:
        # Consider only up-to-date peers, since the job must continue from their state. A peer in the same
        # quorum may report one step less, because heartbeats lag.
        lowest = max(member.step - 1, min(member.step, 1))
        peers = [
            peer for peer in live if peer.step >= (lowest if peer.answer is member.answer else member.step)
        ]
        waited_s = max((peer.watchdog.waited_s(now) for peer in peers), default=0.0)
        waited_s = min(waited_s, member.watchdog.idle_s(now))
        limit_s = max(progress.pace.limit_s(FLOOR_S), progress.shared_delay_s)
        if is_starting := progress.commits < member.health.first_commit + FIRST_STEPS:
            limit_s = max(limit_s, member.health.first_steps_s)
        # Without this member, the job would have fewer than ``min_replicas`` and could not continue. The only
        # benefit of an eviction is then that the member restarts before its peers time out. So wait for at
        # least half of the member's progress timeout.
        if len(live) - 1 < job.min_replicas:
            limit_s = max(limit_s, member.slots[0].progress_timeout_s / 2)
        first = member.slots[0]
        is_awaited = any(peer.watchdog.is_waiting for peer in live)
        if first.saved and is_awaited and member.watchdog.idle_s(now) >= first.progress_timeout_s:
            # The member can restore its state from a snapshot, so evict it even if no peer is up to date.
            waited_s, limit_s = first.progress_timeout_s, 0.0
        if member.has_auto_timeout and waited_s >= limit_s:
            # Allow more time after each eviction, or slow first steps might never complete.
            member.health.first_steps_s *= 2 if is_starting else 1
            text = f"left behind after its peers had waited for {span(waited_s)}"
            cause = Cause(CauseKind.STALLED, text=f"{text}; wrap long operations in pause_progress()")
            if len(busy := busy_ranks(member)) == 1:
                member_list.end_rank(busy[0], Trigger.STALLED, cause, now)
            else:
                member_list.end(member, Trigger.STALLED, cause, now)


def _update_healing_watchdogs(job: Job, now: float) -> None:
    """Update the watchdogs of the ranks that are in a state transfer.

    Such a rank counts as waiting, not as hung, if it may be sending state to another replica. This is assumed
    if another replica in a transfer is at an earlier step, or if another replica's transfer has recently
    advanced. Otherwise, the rank's time in the transfer counts toward its timeout.
    """
    slots = [s for m in job.members.values() if m.live for s in m.slots.values() if s.phase is Phase.HEAL]
    lowest = min((slot.member.step for slot in slots), default=0)
    moving = set(healing(job, [slot.member for slot in slots], now))
    for slot in (slot for slot in slots if slot.member.has_auto_timeout):
        waits = lowest < slot.member.step or moving - {slot.member.replica_id}
        slot.member.watchdog.step(Signal.WAIT if waits else Signal.RESUME, now, slot.group_rank)
