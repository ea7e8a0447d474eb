"""Keeps faulty replicas (*members*) out of a job's quorums, and readmits them once they have recovered.

1. ``review`` blames replica B, and calls ``impose`` while all members wait for the next quorum, so the job
   cannot split. B is quarantined if the others satisfy ``min_replicas`` and have the latest state. That is
   B's first *strike*.
2. B runs *trial steps* alone, which never commit.
3. After 2 s, ``check`` looks at them. If they succeed, and a network *probe* connects B to its peers, B is
   readmitted. If either fails, B gets another strike, and the delay doubles.
4. At the sixth strike, the quarantine becomes *final*: B is told to exit, unless the job needs its state.

``Fault.ERROR`` is treated leniently, because a training loop may report an error just to skip a batch::

    Fault       Trials to pass   If trials fail, B heals   Strikes that count toward the exit
    ERROR       any one          once                      this quarantine's, until B has healed
    NONFINITE   two in a row     at each check             those of all recent quarantines
    others      two in a row     never                     those of all recent quarantines

``Quarantine.strikes`` counts the strikes of one quarantine, and ``member.health.strikes`` those of all.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from functools import partial
from itertools import chain

from procguard.lighthouse.events import Outbox
from procguard.lighthouse.health.assessment import left_gracefully, quorum_members
from procguard.lighthouse.health.attribution import Blame, Fault, Link, attribute
from procguard.lighthouse.health.probes import Probes
from procguard.lighthouse.health.records import HealthOptions, Quarantine
from procguard.lighthouse.member_list import MemberList
from procguard.lighthouse.members import Job, Member
from procguard.system.text import format_duration
from procguard.wire.diagnosis_messages import PROBE_TARGETS_MAX
from procguard.wire.messages import Failure, Participant, StepReport
from procguard.wire.snapshot_messages import HealthIncidentKind

CLEAN_STEPS_MIN = 2
"""The number of consecutive trial steps that must succeed before the network probe."""
FORGET_STRIKES_S = 600.0
"""A member's strikes are reset after it has been out of quarantine for this long."""
BACKOFF_S_MAX = 600.0
FORCED_HEAL_INTERVAL_S = 60.0


def mark_current(job: Job, members: Sequence[Member]) -> None:
    """Set ``is_current`` on the members that have the latest training state.

    If a connection breaks mid-collective, some members may commit the step while others do not. The job can
    continue from either state, so a member keeps ``is_current`` while it trails its peers by only one step.
    """
    newest = max([_state_version(member) for member in members])
    newest_step, _ = newest
    # A restarted lighthouse has no earlier flags, so it takes the members of the restored quorum as current.
    claimed = dict(job.last_quorum.members) if job.is_quorum_restored and job.last_quorum else {}
    for member in members:
        state = _state_version(member)
        step, _ = state
        was_current = member.health.is_current or claimed.get(member.replica_id) == member.incarnation
        member.health.is_current = state == newest or (was_current and step == newest_step - 1)


def _state_version(member: Member) -> tuple[int, int]:
    """Return the member's step and the ID of the quorum that committed it. A newer state sorts higher."""
    request = member.health.last_request
    return (request.step, request.committed_in) if request else (0, 0)


def can_continue(job: Job, members: Sequence[Member]) -> bool:
    """Return whether the job can continue training with only these members."""
    return len(members) >= max(1, job.min_replicas) and any(member.health.is_current for member in members)


def can_force_heal(member: Member, blame: Blame, sources: Sequence[Member], now: float) -> bool:
    """Return whether ``member`` may be forced to heal from one of ``sources``.

    A heal helps only if the training state is corrupt. The signs of corruption are non-finite gradients and
    errors reported by the training loop. Forced heals are rate-limited.
    """
    is_due = now - member.health.forced_heal_at >= FORCED_HEAL_INTERVAL_S
    is_own = blame.fault in (Fault.ERROR, Fault.NONFINITE)
    return is_due and is_own and any(source.health.is_current for source in sources)


def in_quarantine(job: Job) -> list[Member]:
    if not job.health.in_quarantine:
        return []
    members = [m for m in job.members.values() if m.live and m.health.quarantine is not None]
    job.health.in_quarantine = len(members)
    return members


def quarantined_because_of(job: Job, name: str) -> list[Member]:
    """Return the members that were quarantined only because they could not reach the given replica.

    If A and B cannot exchange data (a *bad link*), either one may be at fault. If A is quarantined and B then
    fails to reach C too, B was the faulty one, and A should be readmitted.
    """
    return [
        member
        for member in in_quarantine(job)
        if (quarantine := member.health.quarantine) and quarantine.blame.peers == (name,)
        if not quarantine.is_final
    ]


def assign_blame(job: Job, members: Sequence[Member], reports: Mapping[str, StepReport]) -> dict[str, Blame]:
    """Return the members to blame for a failed step, based on their reports and on known bad links."""
    accusers = {member.replica_id: quarantined_because_of(job, member.replica_id) for member in members}
    # Either end of a bad link could be at fault. To break such ties, sort the members by how many quarantined
    # replicas have failed to reach them. A higher count makes a member more suspect.
    names = sorted(accusers, key=lambda name: len(accusers[name]))
    # Blaming a member readmits its accusers, so the job could also continue from their state.
    current = [member for member in chain(members, *accusers.values()) if member.health.is_current]
    return attribute(
        reports,
        names,
        [link for link in job.health.current_failed_links if set(link) <= set(names)],
        _names(current),
    )


class Quarantines:
    """Imposes, checks and lifts the quarantines of all jobs, on behalf of ``HealthMonitor``."""

    def __init__(self, options: HealthOptions, members: MemberList, probes: Probes, outbox: Outbox) -> None:
        self._options = options
        self._strikes_max = options.quarantine_probes
        self._members = members
        self._probes = probes
        self._outbox = outbox

    def impose(
        self, job: Job, members: list[Member], blamed: Mapping[str, Blame], now: float
    ) -> list[Member]:
        """Quarantine as many of the blamed members as is safe. Returns the members that remain."""
        for member in [member for member in members if member.replica_id in blamed]:
            name = member.replica_id
            blame = blamed[member.replica_id]
            others = [other for other in members if other is not member]
            # Blaming this member clears those that were quarantined only for failing to reach it.
            cleared = quarantined_because_of(job, name) if blame.fault is Fault.UNREACHABLE else []
            if can_continue(job, [*others, *cleared]):
                self._quarantine(job, member, blame._replace(peers=(*blame.peers, *_names(cleared))), now)
                members = others
                for other in cleared:
                    self.release(job, other, f"its bad link is explained by replica {name}", now)
                    other.health.score = 0
                    other.health.strikes = 0
            # The job cannot spare this member. ``HealthMonitor`` makes it load a peer's state instead.
            elif can_force_heal(member, blame, [m for m in others if m.replica_id not in blamed], now):
                member.health.must_heal = True
                member.health.forced_heal_at = now
                text = f"Replica {name} loads a peer's state, in case its own is corrupt: {blame.reason}"
                self._outbox.log(text, job.job_id, name, logging.WARNING)
        return members

    def _quarantine(self, job: Job, member: Member, blame: Blame, now: float) -> None:
        record = member.health
        health = job.health
        if now - record.readmitted_at > FORGET_STRIKES_S:
            record.strikes = 0
        record.was_quarantined_for_errors = blame.fault is Fault.ERROR
        incident = health.add_incident(HealthIncidentKind.QUARANTINE, member.replica_id, blame.reason, now)
        trial_s = record.report.compute_s if record.report else 0.0
        # A check needs the result of a trial step, so wait at least as long as a step takes.
        backoff_s = max(self._options.quarantine_backoff_s, min(trial_s, BACKOFF_S_MAX))
        record.quarantine = Quarantine(blame, incident, backoff_s, now)
        record.straggler = None
        health.in_quarantine += 1
        health.quarantines += 1
        self._outbox.counters["quarantines"] += 1
        text = f"Replica {member.replica_id} is quarantined: {blame.reason}"
        self._outbox.alert("replica_quarantined", text, job.job_id, member.replica_id, health.progress.step)
        self._strike(job, member, now)

    def _strike(self, job: Job, member: Member, now: float) -> None:
        """Count a strike and schedule the next check. After too many strikes, make the quarantine final."""
        record = member.health
        quarantine = member.health.quarantine
        assert quarantine is not None
        record.strikes += 1
        quarantine.strikes += 1
        # Until a member with errors has had its chance to heal, earlier quarantines must not make it exit.
        has_heal_left = quarantine.blame.fault is Fault.ERROR and not record.has_tried_healing
        strikes = quarantine.strikes if has_heal_left else record.strikes
        doublings = min(record.strikes, self._strikes_max) - 1
        quarantine.probe_at = now + min(quarantine.backoff_s * 2**doublings, BACKOFF_S_MAX)
        if strikes > self._strikes_max and _is_expendable(job, member):
            quarantine.is_final = True
            text = (
                f"Replica {member.replica_id} still fails after "
                f"{format_duration(now - quarantine.incident.began_at)} in quarantine and must exit: "
                f"{quarantine.blame.reason}"
            )
            self._outbox.log(text, job.job_id, member.replica_id, logging.WARNING)

    def release(self, job: Job, member: Member, why: str, now: float) -> None:
        """Readmit a quarantined member, and put it on probation.

        Probation means that fewer failed steps than usual are enough for another quarantine. A member that
        was quarantined for reporting errors is exempt from probation.
        """
        record = member.health
        quarantine = member.health.quarantine
        assert quarantine is not None
        quarantine.incident.ended_at = now
        record.readmitted_at = now
        record.quarantine = None
        record.errors = 0
        if quarantine.blame.fault is not Fault.ERROR:
            # ``review`` adds 1 to the score per failed step, and quarantines at ``quarantine_after``.
            record.score = self._options.quarantine_after - 1
        self._members.mark_changed(job.job_id)
        text = f"Replica {member.replica_id} is readmitted: {why}"
        step = job.health.progress.step
        self._outbox.alert("replica_readmitted", text, job.job_id, member.replica_id, step, logging.INFO)

    def release_for_min_replicas(self, job: Job, now: float) -> None:
        """Readmit members if the job would otherwise have fewer than ``min_replicas``."""
        members = in_quarantine(job)
        if not members:
            return
        others = [m for m in job.members.values() if m.live and m.health.quarantine is None]
        if others and not any(other.request for other in others):
            # Wait until a healthy member requests a quorum. The healthy members may be about to finish, in
            # which case the job does not need a faulty member back.
            return
        missing = max(1, job.min_replicas) - len(others)
        candidates = [m for m in members if not _must_exit(m) and not _has_finished_without(job, m)]
        if 0 < missing <= len(candidates):
            for member in sorted(candidates, key=lambda member: member.health.strikes)[:missing]:
                self.release(job, member, "the job has too few replicas without it", now)

    def record_trial_step(self, member: Member, report: StepReport) -> None:
        quarantine = member.health.quarantine
        assert quarantine is not None
        limit_s = quarantine.blame.compute_limit_s
        is_slow = limit_s is not None and report.compute_s > limit_s
        quarantine.trial_failed = report.failure is Failure.LOCAL or report.nonfinite_steps > 0 or is_slow
        quarantine.clean_steps = 0 if quarantine.trial_failed else quarantine.clean_steps + 1
        quarantine.has_passed_trial |= not quarantine.trial_failed

    def check(self, job: Job, now: float) -> None:
        """Run the readmission check for the members whose backoff has elapsed."""
        for member in in_quarantine(job):
            quarantine = member.health.quarantine
            assert quarantine is not None
            if quarantine.is_final or quarantine.is_probing or now < quarantine.probe_at:
                continue
            # This is the leniency for reported errors: any one successful trial step is enough.
            is_error_transient = quarantine.blame.fault is Fault.ERROR and quarantine.has_passed_trial
            if quarantine.trial_failed and not is_error_transient and self._should_try_healing(job, member):
                member.health.has_tried_healing |= quarantine.blame.fault is Fault.ERROR
                self.release(job, member, "it loads a peer's state, in case its own is corrupt", now)
            elif quarantine.trial_failed and not is_error_transient:
                self._strike(job, member, now)
            elif is_error_transient or quarantine.clean_steps >= CLEAN_STEPS_MIN:
                self._start_probe(job, member, quarantine, now)

    def _should_try_healing(self, job: Job, member: Member) -> bool:
        """Return whether a member whose trial steps fail should be readmitted so that it can heal.

        Trial steps use the member's own state, so they can never succeed if that state is corrupt. Once it
        is readmitted, it is behind its peers, and so loads their state.

        - A member that was quarantined for non-finite gradients may heal at every check until it has too many
          strikes. Readmitting it is harmless, because such gradients are excluded from the average.
        - A member that was quarantined for reporting errors may heal only once, because each error costs the
          whole quorum a step. The member heals just before it would be told to exit, or sooner if its
          gradients contain a NaN or infinity, which suggests corrupt state.
        """
        quarantine = member.health.quarantine
        assert quarantine is not None
        if quarantine.blame.fault is Fault.ERROR:
            is_nonfinite = member.health.report is not None and member.health.report.nonfinite_steps > 0
            is_due = is_nonfinite or quarantine.strikes >= self._strikes_max
            return is_due and not member.health.has_tried_healing and _has_peer_ahead(job, member)
        is_due = member.health.strikes <= self._strikes_max
        return quarantine.blame.fault is Fault.NONFINITE and is_due and _has_peer_ahead(job, member)

    def _start_probe(self, job: Job, member: Member, quarantine: Quarantine, now: float) -> None:
        quarantine.is_probing = True
        # The number of targets is limited, so begin with the peers that the member could not reach.
        peers = sorted(quorum_members(job), key=lambda m: m.replica_id not in quarantine.blame.peers)
        peers = [peer for peer in peers if peer is not member][:PROBE_TARGETS_MAX]
        pairs = [pair for peer in peers for pair in ((member, peer), (peer, member))]
        self._probes.start(pairs, partial(self._on_probe_result, job, member, quarantine), now)

    def _on_probe_result(
        self, job: Job, member: Member, quarantine: Quarantine, failed: frozenset[Link] | None, now: float
    ) -> None:
        quarantine.is_probing = False
        # Ignore an inconclusive probe (None), and one whose quarantine has ended in the meantime.
        if failed is None or member.health.quarantine is not quarantine:
            return
        if failed:
            self._strike(job, member, now)
        else:
            self.release(job, member, "it passed a probe", now)

    def release_for_shared_error(self, job: Job, now: float) -> None:
        """Readmit the members that were quarantined for an error in the job's current step.

        Call this when all other members report errors too, which shows that no single member is at fault.
        """
        for member in in_quarantine(job):
            quarantine = member.health.quarantine
            assert quarantine is not None
            is_recent = quarantine.incident.step == job.health.progress.step
            if quarantine.blame.fault is Fault.ERROR and is_recent and not quarantine.is_final:
                self.release(job, member, "all replicas fail in the same step", now)
                member.health.score = 0
                member.health.strikes = 0


def sole_state_holder(job: Job, participants: Sequence[Participant]) -> Member | None:
    """Return a quarantined member whose state is newer than that of all these participants, if any."""
    members = [job.members[participant.replica_id] for participant in participants]
    quarantined = [member for member in in_quarantine(job) if not _must_exit(member)]
    mark_current(job, [*members, *quarantined])
    if any(member.health.is_current for member in members):
        return None
    return max(quarantined, key=_state_version)


def _names(members: Sequence[Member]) -> list[str]:
    return [member.replica_id for member in members]


def _must_exit(member: Member) -> bool:
    return member.health.quarantine is not None and member.health.quarantine.is_final


def _has_finished_without(job: Job, member: Member) -> bool:
    """Return whether all healthy members are gone, and one of them finished more steps than ``member``.

    Only members that left gracefully count as having finished.
    """
    others = [other for other in job.members.values() if other.health.quarantine is None]
    is_over = not any(other.live for other in others)
    return is_over and any(left_gracefully(other) and other.step > member.step for other in others)


def _has_peer_ahead(job: Job, member: Member) -> bool:
    return any(m.health.quarantine is None and m.step > member.step for m in job.live())


def _is_expendable(job: Job, member: Member) -> bool:
    """Return whether the job no longer needs the state of ``member``."""
    return _has_peer_ahead(job, member) or _has_finished_without(job, member)
