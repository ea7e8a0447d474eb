"""Builds a ``Snapshot`` of the lighthouse's state for status commands, dashboards and scripts.

A snapshot must not leak secrets. It omits process tokens, which would let a reader impersonate a process, and
checkpoint addresses, which contain a password.

It is unrelated to the snapshots of the training state, whose ages ``_saved_state`` reports.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from procguard.lighthouse.health.assessment import cost_view, health_view
from procguard.lighthouse.members import Job, Member, Slot
from procguard.wire.account_messages import Account
from procguard.wire.diagnosis_messages import SavedState
from procguard.wire.messages import Reason, Settings, clipped
from procguard.wire.snapshot_messages import (
    Counter,
    DivergenceView,
    JobView,
    MemberView,
    NoticeView,
    QuarantineView,
    QuorumView,
    RankView,
    RunView,
    Snapshot,
)

NOTICES_SHOWN_MAX = 20


def snapshot(
    epoch: int,
    uptime_s: float,
    settings: Settings,
    *,
    jobs: Iterable[Job],
    runs: Mapping[str, RunView],
    counters: Mapping[str, int],
    now: float,
    accounts: Mapping[str, Account | None] | None = None,
) -> Snapshot:
    """Return the state at ``now`` (monotonic seconds), with ages instead of timestamps."""
    accounts = accounts or {}
    jobs = sorted(jobs, key=lambda job: job.job_id)
    return Snapshot(
        epoch,
        uptime_s,
        settings,
        tuple([_job_view(job, runs.get(job.job_id), accounts.get(job.job_id), now) for job in jobs]),
        tuple([Counter(name, value) for name, value in sorted(counters.items())]),
    )


def _job_view(job: Job, run: RunView | None, account: Account | None, now: float) -> JobView:
    members = sorted(job.members.values(), key=lambda member: member.replica_id)
    quorum = None
    waiting = job.waiting.message() if job.waiting else None
    # The members of a standing quorum train without requests, so the job is not waiting.
    if job.has_standing_quorum and waiting and waiting.reason is Reason.NOBODY_ASKED:
        waiting = None
    if job.last_quorum:
        names = tuple([replica_id for replica_id, _ in job.last_quorum.members])
        quorum = QuorumView(job.last_quorum.quorum_id, now - job.formed_at, names, job.has_standing_quorum)
    return JobView(
        job.job_id,
        job.min_replicas,
        job.notices.seq,
        tuple([_member_view(member, now) for member in members]),
        quorum,
        waiting,
        tuple([NoticeView(now - when, notice) for when, notice in job.notices.newest(NOTICES_SHOWN_MAX)]),
        DivergenceView(now - job.diverged_at, job.divergence) if job.divergence else None,
        job.incidents.views(now),
        cost_view(job, now),
        run,
        # A job with a ``run`` is a rendezvous of nodes, which has neither quorums nor launches.
        None if run else health_view(job, now),
        job.launch.view(now) if job.launch and not run else None,
        _saved_state(job, now),
        account,
    )


def _saved_state(job: Job, now: float) -> SavedState | None:
    """Combine the ranks' reports into the ages of the job's newest snapshot, checkpoint and mirror."""
    slots = [slot for member in job.members.values() for slot in member.slots.values()]
    # Each entry holds a rank's report, the time of its arrival, and whether the rank's replica is live.
    reports = [(*slot.saved, slot.member.live) for slot in slots if slot.saved]
    if not reports:
        return None
    snapshots = [
        report.snapshot_age_s + now - at for report, at, _ in reports if report.snapshot_age_s is not None
    ]
    checkpoints = [
        (report.checkpoint_age_s + now - at, report.checkpoint_step)
        for report, at, _ in reports
        if report.checkpoint_age_s is not None
    ]
    age_s, step = min(checkpoints, key=lambda pair: pair[0], default=(None, None))
    is_failing = any(report.is_failing and is_live for report, _, is_live in reports)
    mirrors = [
        report.mirror_age_s + now - at
        for report, at, is_live in reports
        if is_live and report.mirror_age_s is not None
    ]
    return SavedState(min(snapshots, default=None), age_s, step, is_failing, min(mirrors, default=None))


def _member_view(member: Member, now: float) -> MemberView:
    return MemberView(
        member.replica_id,
        member.state,
        now - member.state_since,
        member.step,
        member.incarnation,
        member.group_world_size,
        tuple([_rank_view(slot, now) for _, slot in sorted(member.slots.items())]),
        member.request is not None,
        member.cause,
        member.stop_reason if member.live else "",
        (member.compute_s or None) if member.live else None,
        member.health.straggler if member.live else None,
        _quarantine_view(member, now),
    )


def _quarantine_view(member: Member, now: float) -> QuarantineView | None:
    quarantine = member.health.quarantine
    if quarantine is None or not member.live:
        return None
    retry_in_s = None if quarantine.is_final else max(0.0, quarantine.probe_at - now)
    age_s = now - quarantine.incident.began_at
    return QuarantineView(clipped(quarantine.blame.reason), age_s, member.health.strikes, retry_in_s)


def _rank_view(slot: Slot, now: float) -> RankView:
    age_s = now - slot.heartbeat_at
    return RankView(slot.group_rank, slot.suspect, age_s, slot.step, slot.phase, slot.process)
