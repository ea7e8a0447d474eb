"""Aborts a training step on replicas (*members*) that would otherwise block until a collective times out.

``data_path`` calls these functions periodically, with the members of the job's last quorum. ``HealthMonitor``
also calls ``abort_if_failed`` when the join timeout expires. A member that has a pending quorum ``request``
has already left the step.
"""

from __future__ import annotations

from collections.abc import Sequence

from procguard.lighthouse.events import Outbox
from procguard.lighthouse.health.assessment import busy_ranks
from procguard.lighthouse.health.quarantine import assign_blame, can_continue, quarantined_because_of
from procguard.lighthouse.members import Job, Member
from procguard.wire.diagnosis_messages import Abort
from procguard.wire.messages import STOP_DEADLINE_S, Excluded, Failure, QuorumId, clipped


def abort_if_link_broken(job: Job, members: Sequence[Member], outbox: Outbox) -> None:
    """Abort a step that is stuck on a broken link, if the job can continue without the faulty members."""
    blamed = assign_blame(job, members, {}) if job.health.current_failed_links else {}
    # Members that were quarantined only for failing to reach a blamed member return when it is quarantined.
    readmissible = [member for name in blamed for member in quarantined_because_of(job, name)]
    if not blamed:
        return
    unblamed = [member for member in members if member.replica_id not in blamed]
    if can_continue(job, [*unblamed, *readmissible]):
        culprit = min(blamed)
        _abort(job, members, f"replica {culprit} failed a probe: {blamed[culprit].reason}", outbox)


def abort_if_failed(job: Job, members: Sequence[Member], cutoff_time: float, outbox: Outbox) -> bool:
    """Abort the step if a member reported a local error at or before ``cutoff_time``.

    The failed member has aborted its own process group, but not every backend propagates an abort to the
    peers. The cutoff gives them time to notice by themselves. Returns whether the step was aborted.
    """
    quorum = job.health.quorum
    if quorum is None or all(member.request for member in members):
        return False
    for member in members:
        report = member.health.report if member.request and member.health.asked_at <= cutoff_time else None
        if report and report.failure is Failure.LOCAL and report.quorum == quorum.quorum_id.packed:
            _abort(job, members, f"replica {member.replica_id} failed with {report.error}", outbox)
            job.health.is_aborted = True
            return True
    return False


def abort_if_drained(job: Job, members: Sequence[Member], now: float, outbox: Outbox) -> None:
    """Abort the step on members that are being drained and have waited too long for a busy peer.

    To *drain* a member, an operator asks it to stop gracefully. A member that requested its own stop does not
    need this abort, because that member already limits how long it waits for its peers.
    """
    limit_s = STOP_DEADLINE_S + (job.health.progress.step_s or 0.0)
    drained = [m for m in members if m.stop_scope and m.watchdog.waited_s(now) >= limit_s]
    # A rank is *busy* if it is not waiting for its peers. Without such a rank, no peer is late.
    if drained and any(map(busy_ranks, members)):
        _abort(job, drained, "this replica is drained, and a peer has not reached the step", outbox)


def _abort(job: Job, members: Sequence[Member], reason: str, outbox: Outbox) -> None:
    assert job.health.quorum is not None
    abort = Abort(job.health.quorum.quorum_id, clipped(reason))
    # ``Excluded`` makes a replica abort its quorum only if the message names a newer one.
    later = QuorumId(abort.quorum_id.epoch, abort.quorum_id.number + 1)
    for member in members:
        if member.request:
            continue
        # Replicas on older ProcGuard releases do not understand ``Abort``, so send them ``Excluded``.
        for slot in member.slots.values():
            outbox.send(slot.listener_peer, abort if member.health.report else Excluded(slot.token, later))
