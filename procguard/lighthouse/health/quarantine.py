"""Keeps replicas that prevent commits out of quorums, and readmits them once they pass a probe.

A quarantine begins only when a quorum forms, by leaving the replica out of that quorum. All other members are
waiting for the same quorum at that moment, so a quarantine cannot split the job into two quorums. The
remaining replicas must number at least ``min_replicas`` and include one with the current state. If that stops
being true, the quarantine ends.

A quarantined replica keeps requesting quorums and is told to run *trial steps*, which it runs alone and does
not commit. A *probe* is the test for readmission. The lighthouse first checks the reports about the trial
steps, and then has the replica and its peers open TCP connections to each other. Each failed probe doubles
the wait for the next one. If the last allowed probe fails, the replica is told to exit.

A training loop may report errors to skip batches. A replica quarantined for errors therefore needs only one
trial step without an error. If that replica fails its last allowed probe, it heals from a peer instead of
exiting. It must exit only if it fails again after healing.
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
from procguard.system.text import span
from procguard.wire.diagnosis_messages import PROBED_MAX
from procguard.wire.messages import Failure, Participant, StepReport
from procguard.wire.snapshot_messages import HealthIncidentKind

CLEAN_STEPS_MIN = 2
"""How many consecutive trial steps must succeed before a probe tests the replica's connections."""
FORGET_STRIKES_S = 600.0
"""How long a replica must train before its strikes are reset. A strike is a quarantine or a failed probe."""
BACKOFF_S_MAX = 600.0
FORCED_HEAL_INTERVAL_S = 60.0


def mark_current(job: Job, members: Sequence[Member]) -> None:
    """Set ``is_current`` on the members whose last quorum request shows the newest state.

    When a connection breaks during a collective, only some members may commit the step. Those that did not
    commit it stay current, because they can repeat that step.
    """
    newest = max([_state(member) for member in members])
    claimed = dict(job.previous.members) if job.claimed and job.previous else {}
    for member in members:
        state = _state(member)
        was_current = member.health.is_current or claimed.get(member.replica_id) == member.incarnation
        member.health.is_current = state == newest or (was_current and state[0] == newest[0] - 1)


def _state(member: Member) -> tuple[int, int]:
    request = member.health.request
    return (request.step, request.committed_in) if request else (0, 0)


def can_continue(job: Job, members: Sequence[Member]) -> bool:
    """Return whether these members can train without any other."""
    return len(members) >= max(1, job.min_replicas) and any(member.health.is_current for member in members)


def can_force_heal(member: Member, blame: Blame, sources: Sequence[Member], now: float) -> bool:
    """Return whether to force ``member`` to heal.

    The member's fault must be one that a corrupt state could cause. ``sources`` must include an up-to-date
    member. Forced heals of one member must be at least ``FORCED_HEAL_INTERVAL_S`` apart.
    """
    is_due = now - member.health.forced_heal_at >= FORCED_HEAL_INTERVAL_S
    is_own = blame.fault in (Fault.ERROR, Fault.NONFINITE)
    return is_due and is_own and any(source.health.is_current for source in sources)


def in_quarantine(job: Job) -> list[Member]:
    """Return the live members that are in quarantine."""
    if not job.health.in_quarantine:
        return []
    members = [m for m in job.members.values() if m.live and m.health.quarantine is not None]
    job.health.in_quarantine = len(members)
    return members


def cleared_by(job: Job, name: str) -> list[Member]:
    """Return the members that are in quarantine only because of a bad link to the replica ``name``.

    A bad link between replicas A and B can be blamed on either of them. If A is quarantined and B then also
    fails to reach C, the fault is B's, and A should not be in quarantine.
    """
    return [
        member
        for member in in_quarantine(job)
        if (quarantine := member.health.quarantine) and quarantine.blame.peers == (name,)
        if not quarantine.is_final
    ]


def explain(job: Job, members: Sequence[Member], reports: Mapping[str, StepReport]) -> dict[str, Blame]:
    """Return which members caused a failed step, given their reports, probes and earlier bad links."""
    cleared = {member.replica_id: cleared_by(job, member.replica_id) for member in members}
    names = sorted(cleared, key=lambda name: len(cleared[name]))  # in a tie, the last name is blamed
    current = [member for member in chain(members, *cleared.values()) if member.health.is_current]
    return attribute(
        reports, names, [link for link in job.health.cut if set(link) <= set(names)], _names(current)
    )


class Quarantines:
    """The quarantines of all jobs."""

    def __init__(self, options: HealthOptions, members: MemberList, probes: Probes, outbox: Outbox) -> None:
        self._options = options
        self._members = members
        self._probes = probes
        self._outbox = outbox

    def impose(
        self, job: Job, members: list[Member], blamed: Mapping[str, Blame], now: float
    ) -> list[Member]:
        """Quarantine as many of the blamed members as is safe. Returns the members that remain."""
        for member in [member for member in members if member.replica_id in blamed]:
            name, blame = member.replica_id, blamed[member.replica_id]
            others = [other for other in members if other is not member]
            cleared = cleared_by(job, name) if blame.fault is Fault.UNREACHABLE else []
            if can_continue(job, [*others, *cleared]):
                self._quarantine(job, member, blame._replace(peers=(*blame.peers, *_names(cleared))), now)
                members = others
                for other in cleared:
                    self.release(job, other, f"its bad link is explained by replica {name}", now)
                    other.health.score = other.health.strikes = 0
            elif can_force_heal(member, blame, [m for m in others if m.replica_id not in blamed], now):
                member.health.must_heal, member.health.forced_heal_at = True, now
                text = f"Replica {name} loads a peer's state, in case its own is corrupt: {blame.reason}"
                self._outbox.log(text, job.job_id, name, logging.WARNING)
        return members

    def _quarantine(self, job: Job, member: Member, blame: Blame, now: float) -> None:
        record, health = member.health, job.health
        if now - record.readmitted_at > FORGET_STRIKES_S:
            record.strikes = 0
        record.has_error_strikes = blame.fault is Fault.ERROR
        incident = health.add_incident(HealthIncidentKind.QUARANTINE, member.replica_id, blame.reason, now)
        trial_s = record.report.compute_s if record.report else 0.0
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
        """Count a strike and schedule the next probe. After too many strikes, the member must exit."""
        record, quarantine = member.health, member.health.quarantine
        assert quarantine is not None
        record.strikes += 1
        quarantine.strikes += 1
        is_first_period = quarantine.blame.fault is Fault.ERROR and not record.has_healed_for_errors
        strikes = quarantine.strikes if is_first_period else record.strikes
        doublings = min(record.strikes, self._options.quarantine_probes) - 1
        quarantine.probe_at = now + min(quarantine.backoff_s * 2**doublings, BACKOFF_S_MAX)
        if strikes > self._options.quarantine_probes and _is_superseded(job, member):
            quarantine.is_final = True
            text = (
                f"Replica {member.replica_id} still fails after {span(now - quarantine.incident.began_at)} "
                f"in quarantine and must exit: {quarantine.blame.reason}"
            )
            self._outbox.log(text, job.job_id, member.replica_id, logging.WARNING)

    def release(self, job: Job, member: Member, why: str, now: float) -> None:
        """Readmit a member.

        The member's blame score, which rises when it makes a step fail, is set just below the threshold for
        quarantine. One or two further faults then quarantine it again. The score is left unchanged if the
        member was quarantined for errors that it reported.
        """
        record, quarantine = member.health, member.health.quarantine
        assert quarantine is not None
        quarantine.incident.ended_at = record.readmitted_at = now
        record.quarantine = None
        record.errors = 0
        if quarantine.blame.fault is not Fault.ERROR:
            record.score = self._options.quarantine_after - 1
        self._members.changed(job.job_id)
        text = f"Replica {member.replica_id} is readmitted: {why}"
        step = job.health.progress.step
        self._outbox.alert("replica_readmitted", text, job.job_id, member.replica_id, step, logging.INFO)

    def release_for_size(self, job: Job, now: float) -> None:
        """Readmit members without which the job would have fewer than ``min_replicas``."""
        members = in_quarantine(job)
        if not members:
            return
        others = [m for m in job.members.values() if m.live and m.health.quarantine is None]
        if others and not any(other.request for other in others):
            # Do not readmit yet: no other member has requested a quorum, so training may be about to finish.
            return
        missing = max(1, job.min_replicas) - len(others)
        candidates = [m for m in members if not _is_final(m) and not _has_finished_without(job, m)]
        if 0 < missing <= len(candidates):
            for member in sorted(candidates, key=lambda member: member.health.strikes)[:missing]:
                self.release(job, member, "the job has too few replicas without it", now)

    def note_trial(self, member: Member, report: StepReport) -> None:
        """Record the report about a trial step."""
        quarantine = member.health.quarantine
        assert quarantine is not None
        limit_s = quarantine.blame.compute_limit_s
        is_slow = limit_s is not None and report.compute_s > limit_s
        quarantine.trial_failed = report.failure is Failure.LOCAL or report.nonfinite_steps > 0 or is_slow
        quarantine.clean_steps = 0 if quarantine.trial_failed else quarantine.clean_steps + 1
        quarantine.has_passed_trial |= not quarantine.trial_failed

    def check(self, job: Job, now: float) -> None:
        """Probe the members whose backoff has elapsed."""
        for member in in_quarantine(job):
            quarantine = member.health.quarantine
            assert quarantine is not None
            if quarantine.is_final or quarantine.is_probing or now < quarantine.probe_at:
                continue
            can_compute = quarantine.blame.fault is Fault.ERROR and quarantine.has_passed_trial
            if quarantine.trial_failed and not can_compute and self._may_be_corrupt(job, member):
                member.health.has_healed_for_errors |= quarantine.blame.fault is Fault.ERROR
                self.release(job, member, "it loads a peer's state, in case its own is corrupt", now)
            elif quarantine.trial_failed and not can_compute:
                self._strike(job, member, now)
            elif can_compute or quarantine.clean_steps >= CLEAN_STEPS_MIN:
                quarantine.is_probing = True
                peers = sorted(quorum_members(job), key=lambda m: m.replica_id not in quarantine.blame.peers)
                peers = [peer for peer in peers if peer is not member][:PROBED_MAX]
                pairs = [pair for peer in peers for pair in ((member, peer), (peer, member))]
                self._probes.start(pairs, partial(self._probed, job, member, quarantine), now)

    def _may_be_corrupt(self, job: Job, member: Member) -> bool:
        """Return whether a member should heal instead of failing its probe, because its state may be corrupt.

        Trial steps use the member's own state, so a corrupt state makes all of them fail. To heal, the member
        must be readmitted to a quorum.

        A member quarantined for non-finite gradients heals at every probe, unless it has too many strikes.
        Readmitting it is harmless, because such gradients are excluded from the average.

        A member quarantined for errors heals only once, because each error makes the whole quorum lose a
        step. It heals at its last probe, or at its first probe if its gradients are also non-finite.
        """
        quarantine = member.health.quarantine
        assert quarantine is not None
        if quarantine.blame.fault is Fault.ERROR:
            is_nonfinite = member.health.report is not None and member.health.report.nonfinite_steps > 0
            is_due = is_nonfinite or quarantine.strikes >= self._options.quarantine_probes
            return is_due and not member.health.has_healed_for_errors and _has_source(job, member)
        is_due = member.health.strikes <= self._options.quarantine_probes
        return quarantine.blame.fault is Fault.NONFINITE and is_due and _has_source(job, member)

    def _probed(
        self, job: Job, member: Member, quarantine: Quarantine, failed: frozenset[Link] | None, now: float
    ) -> None:
        quarantine.is_probing = False
        if failed is None or member.health.quarantine is not quarantine:
            return
        if failed:
            self._strike(job, member, now)
        else:
            self.release(job, member, "it passed a probe", now)

    def release_for_shared_error(self, job: Job, now: float) -> None:
        """Readmit members that were quarantined for an error at the job's current step.

        Call this when the other members all fail with an error too.
        """
        for member in in_quarantine(job):
            quarantine = member.health.quarantine
            assert quarantine is not None
            is_recent = quarantine.incident.step == job.health.progress.step
            if quarantine.blame.fault is Fault.ERROR and is_recent and not quarantine.is_final:
                self.release(job, member, "all replicas fail in the same step", now)
                member.health.score = member.health.strikes = 0


def only_holder(job: Job, participants: Sequence[Participant]) -> Member | None:
    """Return a quarantined member whose state is newer than that of all these participants, if any."""
    members = [job.members[participant.replica_id] for participant in participants]
    quarantined = [member for member in in_quarantine(job) if not _is_final(member)]
    mark_current(job, [*members, *quarantined])
    if any(member.health.is_current for member in members):
        return None
    return max(quarantined, key=_state)


def _names(members: Sequence[Member]) -> list[str]:
    return [member.replica_id for member in members]


def _is_final(member: Member) -> bool:
    """Return whether the member has failed too many probes and must exit."""
    return member.health.quarantine is not None and member.health.quarantine.is_final


def _has_finished_without(job: Job, member: Member) -> bool:
    """Return whether the job has finished without ``member``.

    That is the case if all members outside quarantine have failed or left, and at least one of them left
    gracefully at a later step than ``member``.
    """
    others = [other for other in job.members.values() if other.health.quarantine is None]
    is_over = not any(other.live for other in others)
    return is_over and any(left_gracefully(other) and other.step > member.step for other in others)


def _has_source(job: Job, member: Member) -> bool:
    """Return whether a member outside quarantine is at a later step than ``member``."""
    return any(m.health.quarantine is None and m.step > member.step for m in job.live())


def _is_superseded(job: Job, member: Member) -> bool:
    """Return whether a member outside quarantine is ahead, or the job has finished without ``member``."""
    return _has_source(job, member) or _has_finished_without(job, member)
