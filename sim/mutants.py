"""``python -m sim.mutants``: inject known bugs one at a time, and check that the simulator catches each.

A mutant is a ProcGuard function with one piece of its source replaced. It is applied in a fresh process and
run through schedules until an invariant fails. The unmodified code must pass. A surviving mutant shows a gap
in the simulator's checks. If the text to replace no longer exists, update the mutant to match the code.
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

from sim.crowd import graveyard
from sim.fleet import run
from sim.gray import Ailment
from sim.invariants import Violation
from sim.jobs import cluster, plan
from sim.rounds import violations as violations_of_rounds
from sim.schedule import (
    EVALUATE_EVERY,
    OLDEST,
    UNANNOUNCED,
    Fault,
    Kind,
    Schedule,
    mass_death,
    one_hangs,
    out_of_reach,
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


def _mass_death() -> list[Violation]:
    return run(mass_death(40, 30)).violations


def _only_replica_is_cut_off() -> list[Violation]:
    """Cut one of the only replica's two nodes off from the lighthouse for longer than the keep-alive."""
    partition = plan.Fault(plan.Kind.PARTITION, step=2, length_s=30.0)
    job = plan.JobPlan(1, replicas=1, nodes=2, script=plan.Script(steps=60), faults=(partition,))
    return cluster.run(job).violations


def _job_is_drained() -> list[Violation]:
    drain = plan.Fault(plan.Kind.STOP_JOB, step=2)
    return cluster.run(plan.JobPlan(1, script=plan.Script(steps=60), faults=(drain,))).violations


def _one_hangs() -> list[Violation]:
    return run(one_hangs()).violations


def _gray(ailment: Ailment) -> list[Violation]:
    """Inject a gray failure. The join timeout is long, so that a late replica is not simply excluded."""
    calm = undisturbed(4)
    patient = replace(calm, settings=calm.settings._replace(join_timeout_s=15.0))
    return run(with_gray(patient, ailment, Random(1))).violations


def _extra_collective() -> list[Violation]:
    calm = undisturbed(2)
    fault = Fault(6.0, Kind.EXTRA_COLLECTIVE, calm.names[:1], 0.0, 0.0, "")
    return run(replace(calm, faults=(fault,), check_state_every=0)).violations


def _split_commit() -> list[Violation]:
    """Make one replica commit a step that another fails and retries, so their states differ at one step.

    A third replica crashes as the collective completes, and the one that commits is immediately cut off from
    the lighthouse.
    """
    for seed in range(1, SEEDS + 1):
        calm = replace(undisturbed(3, seed), step_s=1.5)
        for when, first in _first_commits(calm)[:-4:2]:
            victim = next(name for name in calm.names if name != first)
            faults = (
                Fault(when + 0.0001, Kind.CRASH, (victim,), 5.0, 0.0, ""),
                Fault(when + 0.0002, Kind.PARTITION, (first,), 0.5, 0.0, "both"),
                Fault(when + 0.0003, Kind.CUT, (first,), 0.5, 1.0, "heard"),
            )
            violations = run(replace(calm, faults=faults)).violations
            if violations:
                return violations
    return []


def _late_answer() -> list[Violation]:
    """Delay a quorum reply, and crash a member of that quorum meanwhile."""
    calm = undisturbed(3)
    for when, first in _first_commits(calm)[4:-8:2]:
        victim = next(name for name in calm.names if name != first)
        faults = (
            Fault(when + 0.0004, Kind.HOLD, (first,), 0.5, 0.0, OLDEST),
            Fault(when + 0.05, Kind.CRASH, (victim,), 5.0, 0.0, ""),
        )
        violations = run(replace(calm, faults=faults)).violations
        if violations:
            return violations
    return []


def _leaves_between_steps() -> list[Violation]:
    """Make a replica leave unannounced while its peers evaluate or are in their next step."""
    calm = replace(undisturbed(3), evaluate_every=EVALUATE_EVERY)
    for nth in range(EVALUATE_EVERY):
        leaves = Fault(4.0 + nth * calm.step_s, Kind.LEAVE, calm.names[:1], 2.0, 0.0, UNANNOUNCED)
        violations = run(replace(calm, faults=(leaves,))).violations
        if violations:
            return violations
    return []


def _out_of_reach() -> list[Violation]:
    """Let unreachable members keep training, with a lease that expires and one that does not."""
    return run(out_of_reach(2.0)).violations + run(out_of_reach(20.0)).violations


def _forgotten() -> list[Violation]:
    """Restart the lighthouse without its state during a partition, so that it forms a second quorum."""
    apart = out_of_reach(20.0)
    amnesia = Fault(9.0, Kind.LIGHTHOUSE_KILL, (), 0.1, 0.0, "at once, none state")
    return run(replace(apart, faults=(*apart.faults, amnesia))).violations


def _gentle() -> list[Violation]:
    """Inject only faults that must cost no step: departures, lighthouse restarts and a full partition."""
    kinds = Kind.LEAVE, Kind.LIGHTHOUSE_KILL, Kind.LEAVE, Kind.PARTITION, Kind.LEAVE
    calm = replace(undisturbed(4), is_gentle=True, check_state_every=0)
    faults = []
    for nth, kind in enumerate(kinds):
        who = calm.names if kind is Kind.PARTITION else calm.names[nth % 4 : nth % 4 + 1]
        mode = {Kind.LIGHTHOUSE_KILL: "at once, own state", Kind.PARTITION: "both"}.get(kind, "")
        faults.append(Fault(4.0 + 8 * nth, kind, who, 2.5, 0.0, mode))
    return run(replace(calm, faults=tuple(faults), length_s=45.0)).violations


def _groups_stop() -> list[Violation]:
    """Stop two-rank groups in turn, by signal or drain. No peer may lose a step or wait."""
    calm = replace(undisturbed(3), is_gentle=True, check_state_every=0, ranks=2)
    calm = replace(calm, settings=calm.settings._replace(join_timeout_s=60.0))
    modes = "", "drain", ""
    faults = [
        Fault(6.0 + 8 * n, Kind.LEAVE, calm.names[n : n + 1], 1.0, 0.0, mode) for n, mode in enumerate(modes)
    ]
    return run(replace(calm, faults=tuple(faults), length_s=32.0)).violations


def _groups() -> list[Violation]:
    """Run random schedules with two ranks per replica."""
    for seed in range(1, GROUP_SCHEDULES + 1):
        violations = run(replace(schedule_of(seed, *MEMBERS), ranks=2, is_gentle=False)).violations
        if violations:
            return violations
    return []


def _newcomers() -> list[Violation]:
    """Let many replicas join a job with short steps, so that a new request arrives in every step."""
    for seed in range(1, SEEDS + 1):
        quick = replace(undisturbed(12, seed), step_s=0.05, length_s=5.0, check_state_every=0, is_gentle=True)
        violations = run(quick).violations
        if violations:
            return violations
    return []


def _first_commits(schedule: Schedule) -> list[tuple[float, str]]:
    """Return the time and the replica of each step's first commit."""
    told: list[str] = []
    run(schedule, told.append)
    commits = [line.split() for line in told if "commits step" in line]
    firsts = {int(words[4]): (float(words[0]), words[1].partition("#")[0]) for words in reversed(commits)}
    return [firsts[step] for step in sorted(firsts)]


def _held_up() -> list[Violation]:
    """Block one connection after another for longer than a lease."""
    calm = undisturbed(3)
    whom = [(name,) for name in calm.names] * 4
    faults = tuple([Fault(4.0 + 3 * n, Kind.HOLD, who, 1.8, 0.0, "") for n, who in enumerate(whom)])
    return run(replace(calm, faults=faults, length_s=40.0)).violations


def _rounds() -> list[Violation]:
    """Run the rendezvous simulation with random faults."""
    return violations_of_rounds(range(1, ROUND_SCHEDULES + 1))


def _rounds_of_cut_off() -> list[Violation]:
    """Form rounds repeatedly while connections are cut."""
    return violations_of_rounds(range(1, ROUND_SCHEDULES + 1), "cut", "cut", "fail")


MUTANTS = (
    Mutant(
        "a round has more nodes than it may",
        "lighthouse.rendezvous.formation:decide",
        "incumbents_first[: limits.max_nodes]",
        "incumbents_first",
        _rounds,
    ),
    Mutant(
        "fewer nodes than the least form a round",
        "lighthouse.rendezvous.formation:decide",
        "if have < limits.min_nodes:",
        "if have < 1:",
        _rounds,
    ),
    Mutant(
        "a node whose connection is lost gets a rank",
        "lighthouse.rendezvous.run:Run.form",
        "Candidate(name, live[name].suspect,",
        "Candidate(name, False,",
        _rounds_of_cut_off,
    ),
    Mutant(
        "a run succeeds when the surviving nodes have finished",
        "lighthouse.rendezvous.run:Run.look",
        "all(node.name in self.finished for node in self.round.nodes)",
        "left and all(name in self.finished for name in left)",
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
        "a round outlives its nodes",
        "lighthouse.rendezvous.run:Run.look",
        "if node.name not in left and node.name not in self.finished:",
        "if False:",
        _rounds,
    ),
    Mutant(
        "no newcomer ends a round that has room",
        "lighthouse.rendezvous.formation:is_wanted",
        "newcomers > 0 and nodes < limits.max_nodes",
        "False",
        _rounds,
    ),
    Mutant(
        "nodes that do not come are waited for for ever",
        "lighthouse.rendezvous.requests:RendezvousRequests.has_waited",
        "run.has_waited = True",
        "pass",
        _rounds,
    ),
    Mutant(
        "a restarted lighthouse is not told of the round",
        "client.rendezvous.session:NodeSession._status",
        "claim = self.round if is_forgotten else None",
        "claim = None",
        _rounds,
    ),
    Mutant(
        "a restarted lighthouse does not wait for its nodes",
        "lighthouse.rendezvous.requests:RendezvousRequests.decide",
        "settling |= self._timers.runs(Timer.NODES_RETURN, job)",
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
        "lighthouse.quorum.rules:_too_few",
        "if have < min_replicas:",
        "if False:",
    ),
    Mutant(
        "a minority may form a quorum",
        "lighthouse.quorum.rules:_too_few",
        "if 2 * candidates_counted <= counted:",
        "if False:",
    ),
    Mutant(
        "a suspect is a candidate",
        "lighthouse.quorum.rules:decide",
        "if m.request and not m.suspect]",
        "if m.request]",
    ),
    Mutant(
        "a restarted lighthouse counts from the same epoch",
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
        "who is left out is not told",
        "lighthouse.quorum.requests:QuorumRequests._exclude",
        "for slot in member.slots.values():",
        "for slot in ():",
    ),
    Mutant(
        "a failure clears all waiters",
        "lighthouse.member_list:MemberList.end",
        "    member.request = None\n",
        "    for each in self.jobs[member.job_id].members.values():\n        each.request = None\n",
    ),
    Mutant(
        "a late heartbeat resurrects",
        "lighthouse.leases:Leases.heartbeat",
        "    if member.incarnation != beat.incarnation or member.state > _SUSPECT:\n",
        "    if member.state > _SUSPECT:\n"
        "        member.state = MemberState.ALIVE\n"
        "        self._start(slot, now)\n"
        "    if member.incarnation != beat.incarnation:\n",
    ),
    Mutant(
        "of 17 notices the oldest is dropped",
        "lighthouse.notices:NoticeLog.flush",
        "tuple(self._pending)",
        "tuple(self._pending[-16:])",
        _mass_death,
    ),
    Mutant(
        "a disconnect is a verdict",
        "lighthouse.leases:Leases.connection_lost",
        "self._settings.disconnect_grace_s",
        "0.0",
    ),
    Mutant(
        "the loop forgets its own stall",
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
        "lighthouse.admission:_admit_newcomer",
        "return Admission.RESUME",
        "return Admission.SUPERSEDE_AND_JOIN",
    ),
    Mutant(
        "a quorum is said once, and not given again",
        "lighthouse.quorum.requests:QuorumRequests.request",
        "    self._outbox.send(peer, QuorumFormed(self._ids.epoch, member.answer))\n",
        "    pass\n",
    ),
    Mutant(
        "an old answer is given to a new round",
        "lighthouse.quorum.requests:QuorumRequests.request",
        "if asks.round == member.answered_round and member.answer is not None:",
        "if member.answer is not None:",
    ),
    Mutant(
        "waiters are not told why",
        "lighthouse.quorum.requests:QuorumRequests.tell_waiting",
        "if job.waiting:",
        "if False:",
    ),
    Mutant(
        "leases are never over",
        "lighthouse.timers:Timers.expired",
        "for slot in self.leases.due(now):",
        "for slot in ():",
    ),
    Mutant(
        "who came back in time is lost all the same",
        "lighthouse.member_list:MemberList._forget",
        "    self._timers.stop_all_of(member)\n",
        "    pass\n",
    ),
    Mutant(
        "members of a forgotten quorum are lost at once",
        "lighthouse.timers:return_timeout_s",
        "RETURN_TIMEOUTS * settings.heartbeat_timeout_s",
        "0.0",
    ),
    Mutant(
        "the dead are never forgotten",
        "lighthouse.member_list:MemberList.forget_ended",
        "if index < surplus or now - member.state_since > ENDED_KEPT_S:",
        "if False:",
        graveyard,
    ),
    Mutant(
        "of the dead only those of an hour ago are forgotten",
        "lighthouse.member_list:MemberList.forget_ended",
        "surplus = len(ended) - ENDED_KEPT_MAX",
        "surplus = 0",
        graveyard,
    ),
    Mutant(
        "any notice aborts",
        "client.step.fence:_ends_quorum",
        "return epoch >= quorum.quorum_id.epoch and any(",
        "return bool(quorum) or any(",
    ),
    Mutant(
        "a notice that precedes its quorum is ignored",
        "client.step.fence:Fence.install",
        "if end and end.incarnation >= member.incarnation and end.epoch >= quorum.quorum_id.epoch:",
        "if False:",
        _late_answer,
    ),
    Mutant(
        "a notice after its quorum is ignored",
        "client.step.fence:Fence.receive",
        "if self.current is None or not _ends_quorum(notice, epoch, self.current):",
        "if True:",
    ),
    Mutant(
        "a notice heard twice is told twice",
        "client.step.fence:Fence.receive",
        "news = (notice.replica_id, notice.incarnation) not in self._told",
        "news = True",
    ),
    Mutant(
        "a late abort hits the quorum that came after",
        "client.step.abort:FencedAbort.end",
        "if current is None or current.quorum_id != quorum_id:",
        "if False:",
        _leaves_between_steps,
    ),
    Mutant(
        "a gap in the notices is not closed",
        "client.membership.session:Session._check_for_gap",
        "if epoch == self._epoch and seq > self._seq and self._hello is not None:",
        "if False:",
    ),
    Mutant(
        "a listener beats on for the life before",
        "client.membership.session:Session._joined",
        "    self._incarnation, self._quorum = joined.hello.claim\n",
        "    if self.state is SessionState.NEW:\n"
        "        self._incarnation, self._quorum = joined.hello.claim\n",
    ),
    Mutant(
        "a listener that ended is not replaced",
        "client.membership.listener_supervisor:ListenerKeeper._fill_slots",
        "elif slot.listener is None and not slot.is_starting and slot.due_at <= now:",
        "elif False:",
    ),
    Mutant(
        "heartbeats go one way only",
        "client.membership.session:Session._beat",
        "self._beats_one_way = not self._beats_one_way",
        "pass",
        _held_up,
    ),
    Mutant(
        "heartbeats on the notice connection are not taken",
        "lighthouse.service:Service._receive",
        "if type(message) is Heartbeat:",
        "if False:",
        _held_up,
    ),
    Mutant(
        "the listener is not told of a new life",
        "client.membership.listener_supervisor:ListenerKeeper.joined",
        "    self.send(joined)\n",
        "    pass\n",
    ),
    Mutant(
        "who is up to date is told by the step alone",
        "client.step.heal_plan:_state_of",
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
        _out_of_reach,
    ),
    Mutant(
        "a member's standing lease never ends",
        "client.membership.listener_supervisor:ListenerKeeper.may_go_on",
        "self._clock() < self._heard_at + last.quorum.lease_s",
        "True",
        _out_of_reach,
    ),
    Mutant(
        "the lighthouse does not wait for the end of a standing lease",
        "lighthouse.quorum.standing:StandingQuorum.may_go_on",
        "now < self._renewed_at + self._lease_s",
        "False",
        _out_of_reach,
    ),
    Mutant(
        "all members of a standing quorum are failed when they are out of reach",
        "lighthouse.leases:Leases._is_out_of_reach",
        "if standing is None or standing.is_told",
        "if True or standing.is_told",
        _gentle,
    ),
    Mutant(
        "a rank that is to stop does so by itself",
        "client.step.stop:StopAgreement.step_over",
        "and is_alone",
        "",
        _groups_stop,
    ),
    Mutant(
        "all go on in a quorum in which one stops",
        "lighthouse.quorum.requests:_can_stand",
        " or each.stops",
        "",
        _groups_stop,
    ),
    Mutant(
        "all wait while one that stops writes its last checkpoint",
        "lighthouse.quorum.requests:QuorumRequests._statuses",
        "if not member.is_leaving",
        "",
        _groups_stop,
    ),
    Mutant(
        "nobody in a standing quorum is asked when one is to stop",
        "lighthouse.quorum.requests:QuorumRequests.call_off_standing",
        "or _one_is_to_end(job, standing)",
        "",
        _groups_stop,
    ),
    Mutant(
        "nobody in a standing quorum is told of a newcomer",
        "lighthouse.quorum.requests:QuorumRequests.call_off_standing",
        "standing.change_wanted(_step_of(job, standing), now)",
        "None",
        _gentle,
    ),
    Mutant(
        "the step at which members take in a newcomer is ignored",
        "client.step.fence:_ends",
        "step >= regroup.at_step",
        "False",
        _gentle,
    ),
    Mutant(
        "newcomers that ask all the time keep the length of a step unknown",
        "lighthouse.quorum.standing:StandingQuorum.see",
        " and now - self._steps[1][0] >= WATCHED_S_MIN",
        "",
        _newcomers,
    ),
    Mutant(
        "a listener that has ended still speaks for its rank",
        "lighthouse.join_requests:JoinRequests.unsubscribed",
        "self._take_back(slot)",
        "pass",
        _groups,
    ),
    Mutant(
        "the end of a standing quorum is told once, and not again",
        "lighthouse.notices:NoticeLog.since",
        "self._regroup if is_new else None",
        "None",
    ),
    Mutant(
        "a quorum stands in which somebody heals",
        "lighthouse.quorum.requests:_can_stand",
        " or each.step != step or each.committed_in != committed_in",
        "",
    ),
    Mutant(
        "a restarted lighthouse does not know that a quorum stands",
        "lighthouse.join_requests:JoinRequests._learn_standing",
        "if quorum.formation:",
        "if False:",
        _gentle,
    ),
    Mutant(
        "who is still in an earlier quorum is not told of the later one",
        "lighthouse.join_requests:JoinRequests._call_off",
        "if quorum.formation:",
        "if False:",
        _forgotten,
    ),
    Mutant(
        "a step whose peer has left is not begun anew",
        "client.step.abort:FencedAbort.peers_over",
        "outcome.abort is not None and self._asks_instead_of(outcome.abort)",
        "False",
        _gentle,
    ),
    Mutant(
        "a replica that fails every step is never quarantined",
        "lighthouse.health.review:Review._failed_step",
        "record.errors += 1",
        "pass",
        partial(_gray, Ailment.ERROR),
    ),
    Mutant(
        "a late replica is not recognized",
        "lighthouse.health.attribution:attribute",
        "or late(reports)",
        "",
        partial(_gray, Ailment.LATE),
    ),
    Mutant(
        "failed probes are ignored",
        "lighthouse.health.attribution:attribute",
        "_unreachable(failed_probes,",
        "_unreachable((),",
        partial(_gray, Ailment.CUT),
    ),
    Mutant(
        "a replica is blamed for a collective that its peer broke",
        "client.step.recorder:failure_of",
        "is_reported and not isinstance(error, CollectiveError)",
        "not is_reported",
        partial(_gray, Ailment.ERROR),
    ),
    Mutant(
        "a bad batch is blamed on its replica",
        "lighthouse.health.batches:Batches.review",
        "elif batch is None or not can_rotate:",
        "elif True:",
        partial(_gray, Ailment.BAD_BATCH),
    ),
    Mutant(
        "a silent node is evicted with the only state",
        "lighthouse.rendezvous.requests:RendezvousRequests._spares",
        "holder.launch.depends_on(holder)",
        "False",
        _only_replica_is_cut_off,
    ),
    Mutant(
        "a stopped replica that exits with 0 finishes the job",
        "lighthouse.outcome.record:JobRecord.report",
        " and last.reason not in STOPS",
        "",
        _job_is_drained,
    ),
)


class Caught(NamedTuple):
    name: str
    invariant: str
    """The invariant that caught the mutant, or an empty string."""
    text: str
    schedules: int
    seconds: float


def make(mutant: Mutant) -> None:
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
        f"{mutant.where} holds {mutant.text!r} {source.count(mutant.text)} times"
    )
    indented = source.replace(mutant.text, mutant.instead)
    made: dict[str, Any] = {}
    exec(compile(indented, f"<mutant of {mutant.where}>", "exec"), vars(module), made)
    setattr(owner, name, made[name])
    for other in [each for key, each in sys.modules.items() if key.startswith((PACKAGE, "sim"))]:
        if getattr(other, name, None) is original:
            setattr(other, name, made[name])


def hunt(name: str) -> Caught:
    """Apply the mutant and run schedules until an invariant fails. Call this in a fresh process."""
    began_at = time.monotonic()
    mutant = next((each for each in MUTANTS if each.name == name), None)
    if mutant is not None:
        make(mutant)
    scenarios: list[Callable[[], list[Violation]]] = []
    if mutant is None:
        scenarios = [
            _mass_death,
            _one_hangs,
            _extra_collective,
            _split_commit,
            _late_answer,
            _leaves_between_steps,
            _held_up,
            _newcomers,
            _groups,
            _groups_stop,
            *[partial(_gray, ailment) for ailment in Ailment],
            graveyard,
            _rounds,
            _only_replica_is_cut_off,
            _job_is_drained,
        ]
    elif mutant.scenario is not None:
        scenarios = [mutant.scenario]
    seeds = range(1, (SCHEDULES_MAX if mutant is not None else UNBROKEN_SCHEDULES) + 1)
    done = 0
    for look in scenarios + [partial(_violations, seed) for seed in seeds]:
        done += 1
        violations = look()
        if violations:
            first = violations[0]
            return Caught(name, first.invariant, first.text, done, time.monotonic() - began_at)
    return Caught(name, "", "", done, time.monotonic() - began_at)


def _violations(seed: int) -> list[Violation]:
    return run(schedule_of(seed, *MEMBERS)).violations


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--only", default="", help="Only those whose name contains this.")
@click.option(
    "--jobs", type=click.IntRange(1), default=os.cpu_count() or 1, help="Processes.  [default: one a core]"
)
@click.option("--json", "as_json", is_flag=True, help="One JSON object instead of text.")
def main(only: str, jobs: int, as_json: bool) -> None:
    """Inject known bugs and print which invariant catches each. Exits with 1 if one is missed."""
    began_at = time.monotonic()
    names = [UNBROKEN, *[mutant.name for mutant in MUTANTS if only in mutant.name]]
    spawn = multiprocessing.get_context("spawn")
    with spawn.Pool(jobs, maxtasksperchild=1) as pool:
        results = []
        for row in pool.imap(_hunt_elsewhere, names):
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
        click.echo(f"{len(results) - 1} mutants in {seconds} s; not as they should be: {missed or 'none'}")
    sys.exit(bool(missed))


def _hunt_elsewhere(name: str) -> tuple[Any, ...]:
    """``hunt`` in a worker process, which knows this module by its name and not as ``__main__``."""
    return tuple(importlib.import_module("sim.mutants").hunt(name))


def _line(caught: Caught) -> str:
    noticed = f"{caught.invariant:15}" if caught.invariant else "-" * 15
    return f"{noticed} {caught.name} ({caught.schedules} schedules, {caught.seconds:.1f} s)"


if __name__ == "__main__":
    main()
