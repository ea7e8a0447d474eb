"""``python -m stress.sim.mutants``: inject known bugs, and check that the simulator catches each.

A mutant is a ProcGuard function with one piece of its source replaced. It is applied in a fresh process and
run through schedules until an invariant fails. The unmodified code must pass. A surviving mutant shows a gap
in the simulator's checks. If the text to replace no longer exists, update the mutant to match the code.

Four mutations are omitted because another mechanism masks them: reading the inbox after the clock, dropping
beacons, not repeating a request, and ignoring ``Rejoin``.
"""

from __future__ import annotations

import importlib
import inspect
import json
import multiprocessing
import os
import sys
import textwrap
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from random import Random
from typing import Any, NamedTuple

import click

from stress.sim.crowd import check_failed_members_expire
from stress.sim.fleet import run
from stress.sim.gray import GrayKind
from stress.sim.invariants import Violation
from stress.sim.jobs import plan
from stress.sim.jobs.run import run_job
from stress.sim.rounds import violations as violations_of_rounds
from stress.sim.schedule import (
    EVALUATE_EVERY,
    OLDEST,
    UNANNOUNCED,
    Fault,
    Kind,
    Schedule,
    edited_restart,
    long_hang,
    mass_crash,
    one_hangs,
    partitioned,
    schedule_of,
    undisturbed,
    with_gray,
)

SCHEDULES_MAX = 200
UNBROKEN_SCHEDULES = 50
SEEDS = 6
"""Seeds to try for rare timings, such as a partly completed collective or replicas joining one by one."""
ROUND_SCHEDULES = 60
GROUP_SCHEDULES = 100
MEMBERS = (2, 8)
UNBROKEN = "unbroken"
PACKAGE = "procguard"


class Mutant(NamedTuple):
    """Replaces ``text`` with ``instead`` in ``where``, a ``module:function`` under ``procguard``."""

    name: str
    where: str
    text: str
    instead: str
    scenario: Callable[[], list[Violation]] | None = None
    """A scenario that exposes the mutant and returns the violations, if random schedules rarely do."""


def _mass_crash() -> list[Violation]:
    return run(mass_crash(40, 30)).violations


def _only_replica_is_cut_off() -> list[Violation]:
    """Cut one of the only replica's two nodes off from the lighthouse for longer than the keep-alive."""
    partition = plan.Fault(plan.Kind.PARTITION, step=2, length_s=30.0)
    job = plan.JobPlan(1, replicas=1, nodes=2, script=plan.Script(steps=60), faults=(partition,))
    return run_job(job).violations


def _job_is_drained() -> list[Violation]:
    drain = plan.Fault(plan.Kind.STOP_JOB, step=2)
    return run_job(plan.JobPlan(1, script=plan.Script(steps=60), faults=(drain,))).violations


def _outlasts_takeover(kind: plan.HostKind, standing_lease_s: float) -> list[Violation]:
    """Disturb the node that hosts the lighthouse for longer than a takeover takes."""
    job = plan.JobPlan(
        1,
        nodes=2,
        is_embedded=True,
        script=plan.Script(steps=60),
        faults=(plan.Fault(kind, step=4, length_s=30.0),),
        settings=plan.JobPlan.settings._replace(standing_lease_s=standing_lease_s),
        start=plan.Start.ADDRESS,
    )
    return run_job(job).violations


_holder_is_cut_off = partial(_outlasts_takeover, plan.HostKind.CUT_WITH_STORAGE)
_storage_hangs = partial(_outlasts_takeover, plan.HostKind.HUNG_STORAGE, 5.0)


def _directory_is_copied() -> list[Violation]:
    faults = (plan.Fault(plan.HostKind.COPY, step=2),)
    return run_job(
        plan.JobPlan(1, nodes=2, is_embedded=True, start=plan.Start.DIRECTORY, faults=faults)
    ).violations


def _one_hangs() -> list[Violation]:
    return run(one_hangs()).violations


def _long_hang() -> list[Violation]:
    """The join timeout outlasts the collective's, so a request of the hung replica would be in time."""
    base = long_hang(2)
    settings = base.settings._replace(join_timeout_s=1.25 * base.timeout_s)
    return run(replace(base, settings=settings, check_state_every=0)).violations


def _edited_restart() -> list[Violation]:
    return run(edited_restart(3)).violations


def _gray(gray_kind: GrayKind) -> list[Violation]:
    """Inject a gray failure. The join timeout is long, so that a late replica is not simply excluded."""
    base = undisturbed(4)
    patient = replace(base, settings=base.settings._replace(join_timeout_s=15.0))
    return run(with_gray(patient, gray_kind, Random(1))).violations


def _extra_collective() -> list[Violation]:
    base = undisturbed(2)
    fault = Fault(6.0, Kind.EXTRA_COLLECTIVE, base.names[:1], 0.0, 0.0, "")
    return run(replace(base, faults=(fault,), check_state_every=0)).violations


def _split_commit() -> list[Violation]:
    """Make one replica commit a step that another fails and retries, so their states differ at one step.

    A third replica crashes as the collective completes, and the one that commits is immediately cut off from
    the lighthouse.
    """
    for seed in range(1, SEEDS + 1):
        base = replace(undisturbed(3, seed), step_s=1.5)
        for when, first in _first_commits(base)[:-4:2]:
            victim = next(name for name in base.names if name != first)
            faults = (
                Fault(when + 0.0001, Kind.CRASH, (victim,), 5.0, 0.0, ""),
                Fault(when + 0.0002, Kind.PARTITION, (first,), 0.5, 0.0, "both"),
                Fault(when + 0.0003, Kind.CUT, (first,), 0.5, 1.0, "heard"),
            )
            violations = run(replace(base, faults=faults)).violations
            if violations:
                return violations
    return []


def _late_answer() -> list[Violation]:
    """Delay a quorum reply, and crash a member of that quorum meanwhile."""
    base = undisturbed(3)
    for when, first in _first_commits(base)[4:-8:2]:
        victim = next(name for name in base.names if name != first)
        faults = (
            Fault(when + 0.0004, Kind.HOLD, (first,), 0.5, 0.0, OLDEST),
            Fault(when + 0.05, Kind.CRASH, (victim,), 5.0, 0.0, ""),
        )
        violations = run(replace(base, faults=faults)).violations
        if violations:
            return violations
    return []


def _leaves_between_steps() -> list[Violation]:
    """Make a replica leave unannounced while its peers evaluate or are in their next step."""
    base = replace(undisturbed(3), evaluate_every=EVALUATE_EVERY)
    for nth in range(EVALUATE_EVERY):
        leaves = Fault(4.0 + nth * base.step_s, Kind.LEAVE, base.names[:1], 2.0, 0.0, UNANNOUNCED)
        violations = run(replace(base, faults=(leaves,))).violations
        if violations:
            return violations
    return []


def _partitioned() -> list[Violation]:
    """Let unreachable members keep training, with a lease that expires and one that does not.

    The long partition outlasts the lighthouse's wait for their newer state, so that another quorum forms.
    """
    schedules = partitioned(2.0), partitioned(20.0), partitioned(2.0, partition_s=25.0)
    return [violation for schedule in schedules for violation in run(schedule).violations]


def _state_lost_in_partition() -> list[Violation]:
    """Restart the lighthouse without its state during a partition, so that it forms a second quorum."""
    apart = partitioned(20.0)
    restart = Fault(9.0, Kind.LIGHTHOUSE_KILL, (), 0.1, 0.0, "at once, none state")
    return run(replace(apart, faults=(*apart.faults, restart))).violations


def _gentle() -> list[Violation]:
    """Inject only faults that must cost no step: departures, lighthouse restarts and a full partition."""
    kinds = Kind.LEAVE, Kind.LIGHTHOUSE_KILL, Kind.LEAVE, Kind.PARTITION, Kind.LEAVE
    base = replace(undisturbed(4), is_gentle=True, check_state_every=0)
    faults = []
    for nth, kind in enumerate(kinds):
        who = base.names if kind is Kind.PARTITION else base.names[nth % 4 : nth % 4 + 1]
        mode = {Kind.LIGHTHOUSE_KILL: "at once, own state", Kind.PARTITION: "both"}.get(kind, "")
        faults.append(Fault(4.0 + 8 * nth, kind, who, 2.5, 0.0, mode))
    return run(replace(base, faults=tuple(faults), length_s=45.0)).violations


def _groups_stop() -> list[Violation]:
    """Stop two-rank groups in turn, by signal or drain. No peer may lose a step or wait."""
    base = replace(undisturbed(3), is_gentle=True, check_state_every=0, ranks=2)
    base = replace(base, settings=base.settings._replace(join_timeout_s=60.0))
    modes = "", "drain", ""
    faults = [
        Fault(6.0 + 8 * n, Kind.LEAVE, base.names[n : n + 1], 1.0, 0.0, mode) for n, mode in enumerate(modes)
    ]
    return run(replace(base, faults=tuple(faults), length_s=32.0)).violations


def _groups() -> list[Violation]:
    """Run random schedules with two ranks per replica."""
    for seed in range(1, GROUP_SCHEDULES + 1):
        violations = run(replace(schedule_of(seed, *MEMBERS), ranks=2, is_gentle=False)).violations
        if violations:
            return violations
    return []


def _frequent_joins() -> list[Violation]:
    """Let many replicas join a job with short steps, so that a new request arrives in every step."""
    for seed in range(1, SEEDS + 1):
        quick = replace(undisturbed(12, seed), step_s=0.05, length_s=5.0, check_state_every=0, is_gentle=True)
        violations = run(quick).violations
        if violations:
            return violations
    return []


def _first_commits(schedule: Schedule) -> list[tuple[float, str]]:
    """Return the time and the replica of each step's first commit."""
    trace: list[str] = []
    run(schedule, trace.append)
    commits = [line.split() for line in trace if "commits step" in line]
    firsts = {int(words[4]): (float(words[0]), words[1].partition("#")[0]) for words in reversed(commits)}
    return [firsts[step] for step in sorted(firsts)]


def _blocked_connections() -> list[Violation]:
    """Block one connection after another for longer than a lease."""
    base = undisturbed(3)
    whom = [(name,) for name in base.names] * 4
    faults = tuple([Fault(4.0 + 3 * n, Kind.HOLD, who, 1.8, 0.0, "") for n, who in enumerate(whom)])
    return run(replace(base, faults=faults, length_s=40.0)).violations


def _rounds() -> list[Violation]:
    """Run the rendezvous simulation with random faults."""
    return violations_of_rounds(range(1, ROUND_SCHEDULES + 1))


def _rounds_of_cut_off() -> list[Violation]:
    """Form rounds repeatedly while connections are cut."""
    return violations_of_rounds(range(1, ROUND_SCHEDULES + 1), "cut", "cut", "fail")


MUTANTS = (
    Mutant(
        "a mismatch counts against every member",
        "client.step.machine:StepMachine.finish",
        "self.first_commit = current.quorum.quorum_id.packed",
        "pass",
        _edited_restart,
    ),
    Mutant(
        "a hung trainer requests a quorum",
        "client.step.driver:StepDriver._replace_standing_quorum",
        "postpone=is_stalled",
        "postpone=False",
        _long_hang,
    ),
    Mutant(
        "the join timeout follows the collective timeout",
        "lighthouse.quorum.requests:QuorumRequests._statuses",
        "is_hung=m.is_hung",
        "is_hung=False",
        _long_hang,
    ),
    Mutant(
        "a round exceeds max_nodes",
        "lighthouse.recovery.nodes:place",
        "wanted[: cluster.max_nodes]",
        "wanted",
        _rounds,
    ),
    Mutant(
        "a round forms below min_nodes",
        "lighthouse.rendezvous.formation:reason_to_wait",
        "if have < limits.min_nodes:",
        "if have < 1:",
        _rounds,
    ),
    Mutant(
        "a node whose connection is lost gets a rank",
        "lighthouse.rendezvous.run:Run._choose_nodes",
        "Candidate(name, live[name].suspect,",
        "Candidate(name, False,",
        _rounds_of_cut_off,
    ),
    Mutant(
        "a run succeeds when the surviving nodes have finished",
        "lighthouse.rendezvous.run:Run.update",
        "all(node.name in self.finished for node in self.round.nodes)",
        "survivors and all(name in self.finished for name in survivors)",
        _rounds,
    ),
    Mutant(
        "a short stall evicts a node",
        "lighthouse.rendezvous.requests:RendezvousRequests.decide",
        "self._tolerate_stalls(job, run, now)",
        "pass",
        _rounds,
    ),
    Mutant(
        "losing a node does not cancel the round",
        "lighthouse.rendezvous.run:Run.update",
        "if node.name not in survivors and node.name not in self.finished:",
        "if False:",
        _rounds,
    ),
    Mutant(
        "a joining node does not restart a round that is not full",
        "lighthouse.rendezvous.formation:should_grow",
        "joining > 0 and nodes < limits.max_nodes",
        "False",
        _rounds,
    ),
    Mutant(
        "the wait for missing nodes never times out",
        "lighthouse.rendezvous.requests:RendezvousRequests.wait_expired",
        "run.wait_expired = True",
        "pass",
        _rounds,
    ),
    Mutant(
        "nodes do not report their round to a restarted lighthouse",
        "client.rendezvous.session:NodeSession._on_run_status",
        "claim = self.round if is_forgotten else None",
        "claim = None",
        _rounds,
    ),
    Mutant(
        "a restarted lighthouse does not wait for its nodes",
        "lighthouse.rendezvous.requests:RendezvousRequests.decide",
        "settling = self.silent_nodes.update_reconnect_wait(job, run, live, ended, now)",
        "settling = False",
        _rounds,
    ),
    Mutant(
        "a run does not end when all have finished",
        "lighthouse.rendezvous.run:Run.report",
        "self.finished[name] = report.finish",
        "pass",
        _rounds,
    ),
    Mutant(
        "min_replicas is not checked",
        "lighthouse.quorum.rules:_check_quorum_size",
        "if have < min_replicas:",
        "if False:",
    ),
    Mutant(
        "a minority may form a quorum",
        "lighthouse.quorum.rules:_check_quorum_size",
        "if 2 * candidates_counted <= counted:",
        "if False:",
    ),
    Mutant(
        "a suspect member can enter a quorum",
        "lighthouse.quorum.rules:decide",
        "if m.request and not m.suspect]",
        "if m.request]",
    ),
    Mutant(
        "a restarted lighthouse reuses its epoch",
        "lighthouse.epoch_file:first_epoch",
        "return max((stored or 0) + 1, clock)",
        "return stored or clock",
    ),
    Mutant(
        "a new membership keeps the quorum id",
        "lighthouse.quorum.requests:QuorumRequests._form",
        " or last.members != members",
        "",
    ),
    Mutant(
        "commit failures give no new quorum id",
        "lighthouse.quorum.requests:QuorumRequests._form",
        "if last is None or is_new or max([p.commit_failures for p in participants]):",
        "if last is None or is_new:",
        _one_hangs,
    ),
    Mutant(
        "an excluded member is not notified",
        "lighthouse.quorum.requests:QuorumRequests._exclude",
        "for slot in member.slots.values():",
        "for slot in ():",
    ),
    Mutant(
        "a failure drops all pending quorum requests",
        "lighthouse.member_list:MemberList.end",
        "    member.request = None\n",
        "    for each in self.jobs[member.job_id].members.values():\n        each.request = None\n",
    ),
    Mutant(
        "a late heartbeat revives a failed member",
        "lighthouse.heartbeats:Leases.heartbeat",
        "    if member.incarnation != heartbeat.incarnation or member.state > _SUSPECT:\n",
        "    if member.state > _SUSPECT:\n"
        "        member.state = MemberState.ALIVE\n"
        "        self._start_lease(slot, now)\n"
        "    if member.incarnation != heartbeat.incarnation:\n",
    ),
    Mutant(
        "a batch keeps only its last 16 notifications",
        "lighthouse.notices:NoticeLog.flush",
        "tuple(self._pending)",
        "tuple(self._pending[-16:])",
        _mass_crash,
    ),
    Mutant(
        "a disconnect fails a member without a grace period",
        "lighthouse.heartbeats:Leases.connection_lost",
        "self._settings.disconnect_grace_s",
        "0.0",
    ),
    Mutant(
        "a stall of the lighthouse does not extend leases",
        "lighthouse.timers:Timers.prolong_all",
        "self.leases.prolong_all(now, stalled_s)",
        "pass",
    ),
    Mutant(
        "a listener's Hello ends its own member",
        "lighthouse.admission:admit",
        "return Admission.RESUME if claimed == live.incarnation else Admission.REJOIN",
        "return Admission.SUPERSEDE_AND_JOIN",
    ),
    Mutant(
        "a repeated Hello gets a fresh incarnation",
        "lighthouse.admission:_admit_without_incarnation",
        "return Admission.RESUME",
        "return Admission.SUPERSEDE_AND_JOIN",
    ),
    Mutant(
        "a lost quorum answer is not resent",
        "lighthouse.quorum.requests:QuorumRequests._answer_retry",
        "    self._outbox.send(peer, QuorumFormed(self._ids.epoch, answer))\n",
        "    pass\n",
    ),
    Mutant(
        "an old answer is given to a new round",
        "lighthouse.quorum.requests:QuorumRequests.request",
        "if participant.round == member.answered_round and member.answer is not None:",
        "if member.answer is not None:",
    ),
    Mutant(
        "waiting members are not sent the reason",
        "lighthouse.quorum.requests:QuorumRequests.notify_waiting",
        "if job.waiting:",
        "if False:",
    ),
    Mutant(
        "leases never expire",
        "lighthouse.timers:Timers.expired",
        "for slot in self.leases.due(now):",
        "for slot in ():",
    ),
    Mutant(
        "a member that reconnects in time is still marked as failed",
        "lighthouse.member_list:MemberList._forget",
        "    self._timers.stop_all_of(member)\n",
        "    pass\n",
    ),
    Mutant(
        "members get no time to reconnect after a lighthouse restart",
        "lighthouse.timers:reconnect_timeout_s",
        "RECONNECT_TIMEOUT_FACTOR * settings.heartbeat_timeout_s",
        "0.0",
    ),
    Mutant(
        "failed members are never removed",
        "lighthouse.member_list:MemberList.forget_ended",
        "if index < surplus or now - member.state_since > ENDED_KEPT_S:",
        "if False:",
        check_failed_members_expire,
    ),
    Mutant(
        "the number of failed members kept is unbounded",
        "lighthouse.member_list:MemberList.forget_ended",
        "surplus = len(ended) - ENDED_KEPT_MAX",
        "surplus = 0",
        check_failed_members_expire,
    ),
    Mutant(
        "any notification aborts the quorum",
        "client.step.fence:_affects_quorum",
        "return epoch >= quorum.quorum_id.epoch and any(",
        "return bool(quorum) or any(",
    ),
    Mutant(
        "a notification that arrives before its quorum is ignored",
        "client.step.fence:Fence.install",
        "if end and end.incarnation >= member.incarnation and end.epoch >= quorum.quorum_id.epoch:",
        "if False:",
        _late_answer,
    ),
    Mutant(
        "a notification that arrives after its quorum is ignored",
        "client.step.fence:Fence.receive",
        "if self.current is None or not _affects_quorum(notice, epoch, self.current):",
        "if True:",
    ),
    Mutant(
        "a duplicate notification is delivered twice",
        "client.step.fence:Fence.receive",
        "is_new = (notice.replica_id, notice.incarnation) not in self._seen_notices",
        "is_new = True",
    ),
    Mutant(
        "a late abort hits the next quorum",
        "client.step.abort:FencedAbort.abort_quorum",
        "if current is None or current.quorum_id != quorum_id:",
        "if False:",
        _leaves_between_steps,
    ),
    Mutant(
        "missed notifications are not requested again",
        "client.membership.session:NoticeTracker.check_for_gap",
        "if epoch == self.epoch and seq > self.seq and hello is not None:",
        "if False:",
    ),
    Mutant(
        "a listener sends heartbeats for the previous incarnation",
        "client.membership.session:Session._start_incarnation",
        "    self._claim = joined.hello.claim\n",
        "    if self.state is SessionState.NEW:\n        self._claim = joined.hello.claim\n",
    ),
    Mutant(
        "a listener that exited is not replaced",
        "client.membership.listener_supervisor:ListenerSupervisor._fill_slots",
        "elif slot.listener is None and not slot.is_starting and slot.restart_at <= now:",
        "elif False:",
    ),
    Mutant(
        "heartbeats use only one connection",
        "client.membership.session:HeartbeatSender.send",
        "self._one_way = not self._one_way",
        "pass",
        _blocked_connections,
    ),
    Mutant(
        "heartbeats on the notification connection are ignored",
        "lighthouse.service:Service._receive",
        "if type(message) is Heartbeat:",
        "if False:",
        _blocked_connections,
    ),
    Mutant(
        "the listener is not informed of a new incarnation",
        "client.membership.listener_supervisor:ListenerSupervisor.joined",
        "    self.send(joined)\n",
        "    pass\n",
    ),
    Mutant(
        "replicas at the same step count as having the same state",
        "client.step.heal_plan:_state_version",
        "return participant.step, participant.committed_in",
        "return participant.step, 0",
        _split_commit,
    ),
    Mutant(
        "collectives do not identify their step",
        "client.step.replica:Replica.allreduce",
        "if self._formation.checks_steps:",
        "if False:",
        _extra_collective,
    ),
    Mutant(
        "a healing replica's gradient counts",
        "client.step.replica:Replica.allreduce",
        "if not self.is_participating():",
        "if False:",
    ),
    Mutant(
        "a step commits though its collective failed",
        "client.step.machine:StepMachine.vote",
        "return error is None and not",
        "return not",
    ),
    Mutant(
        "a quorum is reused after its lease or its invalidation",
        "client.step.machine:StepMachine.next_round",
        " and is_valid",
        "",
        _partitioned,
    ),
    Mutant(
        "a member's standing lease never expires",
        "client.membership.listener_supervisor:ListenerSupervisor.is_lease_valid",
        "self._clock() < self._synced_at + last.quorum.lease_s",
        "True",
        _partitioned,
    ),
    Mutant(
        "the lighthouse does not wait for the end of a standing lease",
        "lighthouse.quorum.standing:StandingQuorum.may_be_training",
        "now < self._renewed_at + self._lease_s",
        "False",
        _partitioned,
    ),
    Mutant(
        "all members of an unreachable standing quorum are marked as failed",
        "lighthouse.heartbeats:Leases._is_quorum_unreachable",
        "if standing is None or standing.is_departure_published",
        "if True or standing.is_departure_published",
        _gentle,
    ),
    Mutant(
        "a rank stops without the rest of its group",
        "client.step.stop:StopAgreement.on_step_end",
        "and can_stop_alone",
        "",
        _groups_stop,
    ),
    Mutant(
        "a quorum with a stopping member is reused",
        "lighthouse.quorum.requests:_is_reusable",
        " or participant.stops",
        "",
        _groups_stop,
    ),
    Mutant(
        "peers wait while a stopping member writes its last checkpoint",
        "lighthouse.quorum.requests:QuorumRequests._statuses",
        "if not member.is_leaving",
        "",
        _groups_stop,
    ),
    Mutant(
        "a scheduled stop does not end a standing quorum",
        "lighthouse.quorum.requests:QuorumRequests.invalidate_standing",
        "or _has_departing_member(job, standing)",
        "",
        _groups_stop,
    ),
    Mutant(
        "a joining replica does not end a standing quorum",
        "lighthouse.quorum.requests:QuorumRequests.invalidate_standing",
        "standing.schedule_regroup(_max_reported_step(job, standing), now)",
        "None",
        _gentle,
    ),
    Mutant(
        "the announced regroup step is ignored",
        "client.step.fence:_invalidates",
        "step >= regroup.at_step",
        "False",
        _gentle,
    ),
    Mutant(
        "frequent join requests prevent estimating the step time",
        "lighthouse.quorum.standing:StandingQuorum.observe_step",
        " and now - self._steps[1].first_seen_at >= OBSERVATION_WINDOW_S",
        "",
        _frequent_joins,
    ),
    Mutant(
        "a listener that exited still represents its rank",
        "lighthouse.join_requests:JoinRequests.unsubscribed",
        "self._restore_listener(slot)",
        "pass",
        _groups,
    ),
    Mutant(
        "a resync omits the end of a standing quorum",
        "lighthouse.notices:NoticeLog.since",
        "self._regroup if is_new else None",
        "None",
    ),
    Mutant(
        "a quorum with a healing member is reused",
        "lighthouse.quorum.requests:_is_reusable",
        " or participant.step != step\n            or participant.committed_in != committed_in",
        "",
    ),
    Mutant(
        "a restarted lighthouse does not restore the standing quorum",
        "lighthouse.join_requests:JoinRequests._set_last_quorum",
        "if quorum.formation:",
        "if False:",
        _gentle,
    ),
    Mutant(
        "an outdated standing quorum is not invalidated",
        "lighthouse.join_requests:JoinRequests._invalidate_if_standing",
        "if quorum.formation:",
        "if False:",
        _state_lost_in_partition,
    ),
    Mutant(
        "a step is not restarted after a peer has left",
        "client.step.abort:FencedAbort.on_peers_failed",
        "outcome.abort is not None and self._try_replace_quorum(outcome.abort)",
        "False",
        _gentle,
    ),
    Mutant(
        "a replica that fails every step is never quarantined",
        "lighthouse.health.review:Review._score_failed_step",
        "record.errors += 1",
        "pass",
        partial(_gray, GrayKind.ERROR),
    ),
    Mutant(
        "a late replica is not recognized",
        "lighthouse.health.attribution:attribute",
        "or blame_late(reports)",
        "",
        partial(_gray, GrayKind.LATE),
    ),
    Mutant(
        "failed probes are ignored",
        "lighthouse.health.attribution:attribute",
        "_blame_unreachable(failed_probes,",
        "_blame_unreachable((),",
        partial(_gray, GrayKind.CUT),
    ),
    Mutant(
        "a replica is blamed for a collective that its peer broke",
        "client.step.recorder:classify_error",
        "from_training_loop and not isinstance(error, CollectiveError)",
        "not from_training_loop",
        partial(_gray, GrayKind.ERROR),
    ),
    Mutant(
        "a bad batch is blamed on its replica",
        "lighthouse.health.batches:Batches.review",
        "elif batch is None or not can_rotate:",
        "elif True:",
        partial(_gray, GrayKind.BAD_BATCH),
    ),
    Mutant(
        "a silent node is evicted with the only state",
        "lighthouse.rendezvous.silent_nodes:SilentNodes._wait_or_mark_restarting",
        "holder.launch.may_lose_state_without(holder)",
        "False",
        _only_replica_is_cut_off,
    ),
    Mutant(
        "a stopped replica that exits with 0 finishes the job",
        "lighthouse.outcome.record:JobRecord._record_exit",
        " and last.reason not in STOPS",
        "",
        _job_is_drained,
    ),
    Mutant(
        "a lighthouse has no fence against its successor",
        "lighthouse.node_list:NodeList.retire_if_replaceable",
        "self.is_retired = True",
        "return False",
        partial(_holder_is_cut_off, 0.0),
    ),
    Mutant(
        "the fence does not revoke the standing quorum",
        "lighthouse.core:Core._is_fenced",
        "if job.standing is not None:",
        "if False:",
        partial(_holder_is_cut_off, 45.0),
    ),
    Mutant(
        "the fence retires a lighthouse because of storage alone",
        "lighthouse.node_list:NodeList.retire_if_replaceable",
        "now - launcher.heard_at >= SILENT_S and ",
        "",
        _storage_hangs,
    ),
    Mutant(
        "a launcher joins the job that a copy of the directory names",
        "agent.discovery.hosting:Hosting.stored",
        "has_advanced or was_empty",
        "True",
        _directory_is_copied,
    ),
)


class Caught(NamedTuple):
    name: str
    invariant: str
    """The invariant that caught the mutant, or an empty string."""
    text: str
    schedules: int
    seconds: float


def apply_mutant(mutant: Mutant) -> None:
    """Replace the original function with the mutant, including in modules that imported it by name."""
    module_name, _, qualified = mutant.where.partition(":")
    module = importlib.import_module(f"{PACKAGE}.{module_name}")
    *owners, name = qualified.split(".")
    owner: Any = module
    for each in owners:
        owner = getattr(owner, each)
    original = getattr(owner, name)
    source = textwrap.dedent(inspect.getsource(original))
    assert source.count(mutant.text) == 1, (
        f"{mutant.where} contains {mutant.text!r} {source.count(mutant.text)} times"
    )
    indented = source.replace(mutant.text, mutant.instead)
    made: dict[str, Any] = {}
    exec(compile(indented, f"<mutant of {mutant.where}>", "exec"), vars(module), made)
    setattr(owner, name, made[name])
    for other in [each for key, each in sys.modules.items() if key.startswith((PACKAGE, "stress.sim"))]:
        if getattr(other, name, None) is original:
            setattr(other, name, made[name])


def run_mutant(name: str) -> Caught:
    """Apply the mutant and run schedules until an invariant fails. Call this in a fresh process."""
    began_at = time.monotonic()
    mutant = next((each for each in MUTANTS if each.name == name), None)
    if mutant is not None:
        apply_mutant(mutant)
    scenarios: list[Callable[[], list[Violation]]] = []
    if mutant is None:
        scenarios = [
            _mass_crash,
            _one_hangs,
            _long_hang,
            _edited_restart,
            _partitioned,
            _extra_collective,
            _split_commit,
            _late_answer,
            _leaves_between_steps,
            _blocked_connections,
            _frequent_joins,
            _groups,
            _groups_stop,
            *[partial(_gray, gray_kind) for gray_kind in GrayKind],
            check_failed_members_expire,
            _rounds,
            _only_replica_is_cut_off,
            _job_is_drained,
            partial(_holder_is_cut_off, 0.0),
            partial(_holder_is_cut_off, 45.0),
            _storage_hangs,
            _directory_is_copied,
        ]
    elif mutant.scenario is not None:
        scenarios = [mutant.scenario]
    seeds = range(1, (SCHEDULES_MAX if mutant is not None else UNBROKEN_SCHEDULES) + 1)
    done = 0
    for scenario in scenarios + [partial(_violations, seed) for seed in seeds]:
        done += 1
        violations = scenario()
        if violations:
            first = violations[0]
            return Caught(name, first.invariant, first.text, done, time.monotonic() - began_at)
    return Caught(name, "", "", done, time.monotonic() - began_at)


def _violations(seed: int) -> list[Violation]:
    return run(schedule_of(seed, *MEMBERS)).violations


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--only", default="", help="Run only the mutants whose name contains this text.")
@click.option(
    "--jobs",
    type=click.IntRange(1),
    default=os.cpu_count() or 1,
    help="Number of processes.  [default: one per core]",
)
@click.option("--json", "as_json", is_flag=True, help="Print JSON instead of text.")
def main(only: str, jobs: int, as_json: bool) -> None:
    """Inject known bugs and print which invariant catches each. Exits with 1 if one is missed."""
    began_at = time.monotonic()
    names = [UNBROKEN, *[mutant.name for mutant in MUTANTS if only in mutant.name]]
    spawn = multiprocessing.get_context("spawn")
    with spawn.Pool(jobs, maxtasksperchild=1) as pool:
        results = []
        for row in pool.imap(_run_in_worker, names):
            caught = Caught(*row)
            results.append(caught)
            if not as_json:
                click.echo(_line(caught))
    missed = [each.name for each in results if (each.invariant == "") is not (each.name == UNBROKEN)]
    seconds = round(time.monotonic() - began_at, 1)
    if as_json:
        rows = [each._asdict() for each in results]
        click.echo(json.dumps({"seconds": seconds, "missed": missed, "mutants": rows}, indent=2))
    else:
        click.echo(f"{len(results) - 1} mutants in {seconds} s; missed: {missed or 'none'}")
    sys.exit(bool(missed))


def _run_in_worker(name: str) -> tuple[Any, ...]:
    """``run_mutant`` in a worker process, which knows this module by its name and not as ``__main__``."""
    return tuple(importlib.import_module("stress.sim.mutants").run_mutant(name))


def _line(caught: Caught) -> str:
    noticed = f"{caught.invariant:15}" if caught.invariant else "-" * 15
    return f"{noticed} {caught.name} ({caught.schedules} schedules, {caught.seconds:.1f} s)"


if __name__ == "__main__":
    main()
