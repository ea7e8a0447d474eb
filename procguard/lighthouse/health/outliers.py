"""Finds replicas (*members*) that are slow or compute non-finite gradients. Does no I/O.

Neither fault makes a step fail, so a *standing quorum* (one that the replicas reuse in every step) would keep
such a member indefinitely. ``HealthMonitor`` therefore calls ``mark_outliers`` twice per second. If B's
gradients were NaN for three steps in a row, that sets B's ``pending_blame``, which ends the standing quorum.
Before the next one forms, ``review`` quarantines B, or makes it heal if the job cannot spare it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import median_low

from procguard.lighthouse.health.attribution import Blame, Fault
from procguard.lighthouse.health.quarantine import (
    can_continue,
    can_force_heal,
)
from procguard.lighthouse.health.records import HealthOptions
from procguard.lighthouse.health.review import nonfinite_blames
from procguard.lighthouse.health.stragglers import SLOWDOWN_TO_RECOVER, find_stragglers, worth_evicting
from procguard.lighthouse.members import Job, Member
from procguard.wire.snapshot_messages import StragglerView

STRAGGLING_S = 5.0
STRAGGLING_STEPS = 30
"""A member must be a straggler for at least this many seconds and this many steps before it is evicted."""


def mark_outliers(job: Job, members: Sequence[Member], options: HealthOptions, now: float) -> None:
    """Update which of a quorum's members are stragglers, and which the next review must act on."""
    times = {member.replica_id: seconds for member in members if (seconds := member.compute_s)}
    stragglers = _update_stragglers(job, members, times, now)
    limit = options.quarantine_after  # 0 disables quarantines
    blamed = nonfinite_blames({m.replica_id: m.nonfinite_steps for m in members}, limit)
    if options.evict_stragglers and stragglers and len(times) == len(members):
        blamed |= _straggler_blames(job, times, stragglers, now)
    for member in members:
        blame = blamed.get(member.replica_id) if limit else None
        others = [m for m in members if m is not member] if blame else []
        is_safe = blame and (can_continue(job, others) or can_force_heal(member, blame, others, now))
        # This ends a standing quorum, so set it only if the next review can quarantine or heal the
        # member.
        member.health.pending_blame = blame if is_safe else None


def _update_stragglers(
    job: Job, members: Sequence[Member], times: Mapping[str, float], now: float
) -> Mapping[str, StragglerView]:
    """Record and return the stragglers, given each member's compute time per step."""
    progress = job.health.progress
    known = {member.replica_id for member in members if member.health.straggler}
    found = find_stragglers(times, progress.step_s or 0.0, known)
    for member in members:
        member.health.straggler = found.get(member.replica_id)
        if member.replica_id not in known:  # so the value stops advancing once the member is a straggler
            member.health.straggler_since = now, progress.commits
    return found


def _straggler_blames(
    job: Job, times: Mapping[str, float], stragglers: Mapping[str, StragglerView], now: float
) -> dict[str, Blame]:
    """Blame the lasting stragglers without which the job would be faster. ``times`` has all members."""
    progress = job.health.progress
    # To be readmitted, a straggler must compute its trial steps within this limit.
    limit_s = SLOWDOWN_TO_RECOVER * median_low(times.values())
    blamed = {}
    for name in worth_evicting(times, stragglers, progress.step_s or 0.0, len(times) - job.min_replicas):
        since, commits = job.members[name].health.straggler_since
        has_lasted = now - since >= STRAGGLING_S and progress.commits - commits >= STRAGGLING_STEPS
        if name in stragglers and has_lasted:
            reason = f"it is a straggler ({stragglers[name].factor:.1f}x the median compute time)"
            blamed[name] = Blame(Fault.STRAGGLER, reason, compute_limit_s=limit_s)
    return blamed
