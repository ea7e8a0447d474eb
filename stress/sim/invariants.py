"""Invariants that must hold in every schedule, checked after every step.

Each invariant is a class whose docstring states when it applies. The checks see the ground truth (which
processes are alive, what the network did), unlike the lighthouse and the trainers. Violations are recorded
instead of raised, because the code under test catches ``Exception``.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence
from math import inf
from typing import NamedTuple

from procguard.client.step import abort as abort_rules
from procguard.client.step import fence as fence_rules
from procguard.errors import ProcGuardError, UsageError
from procguard.lighthouse import admission, join_requests, member_list, notices, timers
from procguard.lighthouse.core import BEACON_INTERVAL_S, Core
from procguard.lighthouse.events import BatchEnded, Effect, Event, Publish, SendMessage, TurnEnded
from procguard.lighthouse.members import Job, Member
from procguard.lighthouse.timers import Timer
from procguard.system.deadlines import STALE_MAX
from procguard.wire.messages import (
    CauseKind,
    Divergence,
    Excluded,
    Incarnation,
    Notice,
    NoticeBatch,
    Quorum,
    QuorumFormed,
    QuorumId,
    QuorumWaiting,
    Reason,
    Regroup,
    Settings,
    StopScope,
)
from procguard.wire.snapshot_messages import MemberState
from stress.sim.clock import VirtualClock
from stress.sim.gray import GrayState
from stress.sim.lighthouse import WatchedCore
from stress.sim.member import TrainerProcess

RECOVERY_S = 1.5
"""The time that a member needs to be heard again after a fault: retransmission backoff, reconnecting, and
repeating its Hello.
"""
ANSWER_SLACK_S = 0.15
DEPARTURE_S = 0.35
ADMISSION_S = 3.0
"""Extra time for a replica's first steps, during which the lighthouse may be unreachable for 2 s."""
STOP_S = 5.0
"""A replica that is asked to stop must do so within this time, which covers two steps."""
EXPIRES_S = 45.0
"""A request is dropped without a reply after ``quorum_timeout`` (60 s here). Part of that time may have
passed on another connection.
"""
OWN_ERRORS = "errors of the lighthouse itself"

MemberId = tuple[str, Incarnation]


class Violation(NamedTuple):
    at: float
    invariant: str
    text: str

    def __str__(self) -> str:
        return f"{self.at:.4f} s: {self.invariant}: {self.text}"


class Findings:
    """The violations of a run, and a digest of its trace that is equal for identical runs."""

    def __init__(self, clock: VirtualClock, trace: Callable[[str], None] | None = None) -> None:
        self.violations: list[Violation] = []
        self.lines = 0
        self._clock = clock
        self._trace = trace
        self._digest = hashlib.blake2b(digest_size=8)

    def report(self, invariant: str, text: str) -> None:
        violation = Violation(self._clock.now, invariant, text)
        self.violations.append(violation)
        self.line(f"VIOLATION {violation}")

    def line(self, text: str) -> None:
        """Add a line to the trace and the digest."""
        self.lines += 1
        line = f"{self._clock.now:9.4f}  {text}"
        self._digest.update(line.encode())
        if self._trace is not None:
            self._trace(line)

    def mute(self) -> None:
        """Stop tracing."""
        self._trace = None

    def digest(self) -> str:
        return self._digest.hexdigest()


class OneMembership:
    """One ``(epoch, quorum_id)`` never names two memberships, and IDs strictly increase across restarts.

    This applies if the lighthouse has its state *or* a wall clock that was not set back. With neither, it
    cannot know earlier IDs until a member connects.
    """

    def __init__(self, findings: Findings) -> None:
        self._findings = findings
        self.members: dict[QuorumId, tuple[MemberId, ...]] = {}
        self.newest = QuorumId(0, 0)
        self.formed_at: dict[QuorumId, float] = {}

    def formed(self, quorum_id: QuorumId, members: tuple[MemberId, ...], now: float) -> bool:
        """Record a quorum, and return whether it is new."""
        known = self.members.get(quorum_id)
        if known is not None:
            if known != members:
                self._findings.report("one-membership", f"{quorum_id} names {known} and {members}")
            return False
        if quorum_id <= self.newest:
            self._findings.report("one-membership", f"{quorum_id} was formed after {self.newest}")
        self.members[quorum_id] = members
        self.newest = quorum_id
        self.formed_at[quorum_id] = now
        return True


class RightMembers:
    """A quorum has the right members.

    It has at least ``min_replicas`` members, more than half of the live members that requested one recently,
    and no ended incarnation. A live member of the previous quorum is either included or notified of its
    exclusion. Members that are leaving or quarantined do not count. A reply that only rejects replicas
    because their job has ended needs no minimum size, since it starts no step.

    This applies to new decisions (at the end of a batch or turn), not to repeated replies.
    """

    def __init__(self, findings: Findings, settings: Settings) -> None:
        self._findings = findings
        self._settings = settings

    def formed(
        self,
        job: Job,
        members: tuple[MemberId, ...],
        before: tuple[MemberId, ...],
        effects: tuple[Effect, ...],
        over: dict[str, Incarnation],
        now: float,
    ) -> None:
        report = self._findings.report
        if len(members) < job.min_replicas and not self._is_rejection(job, members):
            report("right-members", f"{len(members)} replicas, though min_replicas is {job.min_replicas}")
        for replica_id, incarnation in members:
            member = job.members.get(replica_id)
            if member is None or member.incarnation != incarnation or member.state is not MemberState.ALIVE:
                report("right-members", f"{replica_id} {incarnation} is in a quorum, but is not alive")
            if replica_id in over and incarnation <= over[replica_id]:
                report("right-members", f"{replica_id} {incarnation} is in a quorum, but has ended")
        chosen = dict(members)
        others = [
            m for m in job.members.values() if m.live and m.has_requested and m.replica_id not in chosen
        ]
        others = [m for m in others if not m.is_leaving and m.health.quarantine is None]
        counted = sum(not m.overdue(now, self._settings.join_timeout_s) for m in others)
        if len(members) <= counted and not self._shrinks(job, members):
            report("right-members", f"{len(members)} replicas of {len(members) + counted} are not a majority")
        notified = {
            e.message.token for e in effects if isinstance(e, SendMessage) and isinstance(e.message, Excluded)
        }
        for replica_id, incarnation in before:
            member = job.members.get(replica_id)
            if member is None or not member.live or member.incarnation != incarnation or replica_id in chosen:
                continue
            if member.is_leaving or member.health.quarantine is not None:
                continue
            reached = [slot for slot in member.slots.values() if slot.listener_peer]
            if not all(slot.token in notified for slot in reached):
                report("right-members", f"{replica_id} {incarnation} was excluded, but not notified")

    def _is_rejection(self, job: Job, members: tuple[MemberId, ...]) -> bool:
        answers = [job.members[name].answer for name, _ in members if name in job.members]
        return any(answer.directive.is_late for answer in answers if answer and answer.directive)

    def _shrinks(self, job: Job, members: tuple[MemberId, ...]) -> bool:
        """Return whether the quorum is shrink-only, in which case only previous members count."""
        answers = [job.members[name].answer for name, _ in members if name in job.members]
        return any(p.shrink_only for answer in answers if answer for p in answer.participants)


class FairQuarantine:
    """A replica is quarantined only if it or one of its links is faulty.

    A replica that is more than one step ahead of the remaining quorum is never quarantined.
    """

    def __init__(self, findings: Findings, gray_state: GrayState) -> None:
        self._findings = findings
        self._gray_state = gray_state
        self.has_own_fault: set[str] = set()
        self._seen: set[object] = set()

    def formed(self, job: Job, quorum: Quorum, size_before: int) -> None:
        step = max(participant.step for participant in quorum.participants)
        for member in job.members.values():
            name, quarantine = member.replica_id, member.health.quarantine
            if quarantine is None or quarantine in self._seen:
                continue
            self._seen.add(quarantine)
            self._findings.line(f"lighthouse: {name} is quarantined: {quarantine.blame.reason}")
            if name not in self.has_own_fault and not self._gray_state.may_quarantine(name, size_before):
                self._findings.report("fair-quarantine", f"{name} is healthy, but {quarantine.blame.reason}")
            if member.health.last_request is not None and member.health.last_request.step > step + 1:
                self._findings.report("fair-quarantine", f"{name} holds the only up-to-date state")


class OneQuorum:
    """No two quorums of a job train concurrently.

    A quorum ends when a later one forms. A member that is mid-step cannot know that immediately, so it may
    commit at most one more step in the old quorum.

    This does not apply while a member cannot reach a lighthouse that started after its quorum formed, because
    such a lighthouse learns of standing quorums only from their members. Only ``min_replicas`` protects that
    case. A lighthouse that lost its state cannot know that there are members to wait for, so it is exempt
    until they have had time to reconnect.
    """

    def __init__(self, findings: Findings) -> None:
        self._findings = findings
        self.stateless_start_at = -inf
        self._late: set[tuple[str, QuorumId]] = set()

    def committed(self, process: TrainerProcess, quorum_id: QuorumId, newest: QuorumId, now: float) -> None:
        if quorum_id >= newest:
            return
        reachable_since = max(process.machine.healthy_since, self.stateless_start_at)
        if quorum_id.epoch < newest.epoch and reachable_since > now - RECOVERY_S:
            return
        key = process.label, quorum_id
        if key in self._late:
            text = f"{process.label} keeps committing in {quorum_id} after {newest} has formed"
            self._findings.report("one-quorum", text)
        self._late.add(key)


class Standing:
    """No step reuses a quorum that was invalidated over a lease ago, or one in which a replica heals.

    A quorum is invalidated when a later one forms or the lighthouse announces its end.
    """

    def __init__(self, findings: Findings, lease_s: float) -> None:
        self._findings = findings
        self._lease_s = lease_s
        self._over: list[tuple[tuple[int, int], float]] = []
        """Invalidated formations and their times. Each entry also invalidates all earlier formations."""

    def formed(self, quorum: Quorum, formations: int, now: float) -> None:
        before = formations - bool(quorum.formation)
        self._over.append(((quorum.quorum_id.epoch, before), now))

    def invalidated(self, regroup: Regroup, now: float) -> None:
        if regroup.is_over or not regroup.at_step:
            self._over.append((regroup.order, now))

    def begins(self, process: TrainerProcess, quorum: Quorum, now: float) -> None:
        order = quorum.quorum_id.epoch, quorum.formation
        over_at = min([when for named, when in self._over if named >= order], default=now)
        if now > over_at + self._lease_s:
            text = f"{process.label} begins a step in {quorum.quorum_id}, formation {quorum.formation}"
            self._findings.report("standing", f"{text}, which was invalidated at {over_at:.3f} s")
        if len({(p.step, p.committed_in) for p in quorum.participants}) > 1:
            text = f"{process.label} reuses {quorum.quorum_id}, in which a replica healed"
            self._findings.report("standing", text)


class NothingLost:
    """A gentle schedule (see ``stress.sim.schedule``) loses no step.

    Once a replica has trained, none of its steps fails or waits for the lighthouse. A joining replica is
    admitted promptly, whatever its peers are doing.
    """

    def __init__(self, findings: Findings, limit_s: float) -> None:
        self._findings = findings
        self._limit_s = limit_s

    def took(self, process: TrainerProcess, seconds: float, committed: bool) -> None:
        if self._limit_s == inf:
            return
        if process.commits > 1 and not (committed and seconds < self._limit_s):
            how = "committed" if committed else "lost"
            self._findings.report("nothing-lost", f"{process.label} {how} a step after {seconds:.3f} s")
        elif seconds > self._limit_s + ADMISSION_S:
            self._findings.report("nothing-lost", f"{process.label} took {seconds:.3f} s to be admitted")

    def gave_up(self, process: TrainerProcess, error: ProcGuardError) -> None:
        if self._limit_s < inf:
            self._findings.report("nothing-lost", f"{process.label} raised: {error}")


class OneTimeout:
    """A hung replica keeps its peers from committing for one timeout at most.

    This applies if the hang is the only fault, and the job can spare the replica. ``limit_s`` is then set.
    """

    def __init__(self, findings: Findings) -> None:
        self._findings = findings
        self.limit_s = inf
        self._committed_at: float | None = None

    def committed(self, now: float) -> None:
        if self._committed_at is not None and now - self._committed_at > self.limit_s:
            self._findings.report(
                "one-timeout", f"no step was committed for {now - self._committed_at:.1f} s"
            )
        self._committed_at = now


class HarmlessJoin:
    """A replica that trains the job's script never gets the error that is meant for an edited one."""

    def __init__(self, findings: Findings) -> None:
        self._findings = findings

    def raised(self, process: TrainerProcess, error: ProcGuardError) -> None:
        if isinstance(error, UsageError) and process.commits and not process.is_edited:
            self._findings.report("harmless-join", f"{process.label} is healthy, but raised: {error}")


class FencedAborts:
    """Aborts hit only the quorum that they name, always have a reason, and are never missed.

    Valid reasons are a member's exit, this replica's eviction or exclusion, a failed step, an unfinished
    state comparison, or a request to regroup.

    An abort is required if a notification names a member of the current or upcoming quorum and comes from a
    lighthouse that is not older than the quorum, whichever of the two arrives first. A member that left
    gracefully requires an abort only after a grace period, and only if its last step is not ahead of this
    replica's.
    """

    def __init__(self, findings: Findings, clock: VirtualClock) -> None:
        self._findings = findings
        self._clock = clock
        self._heard: dict[TrainerProcess, dict[str, tuple[int, Incarnation]]] = {}
        self._failed: dict[TrainerProcess, dict[str, tuple[int, Incarnation]]] = {}
        """Like ``_heard``, but without graceful departures."""

    def aborts(self, process: TrainerProcess, quorum_id: int, over: dict[str, Incarnation]) -> None:
        current = process.fence_current
        named = QuorumId.of_packed(quorum_id)
        if current is None or current.quorum_id.packed != quorum_id:
            text = f"{process.label} aborts {named}, but is using {current and current.quorum_id}"
            self._findings.report("abort-inside", text)
            return
        replica = process.replica
        failed = replica is not None and replica._round is not None and replica._round.error is not None
        failed = failed or process.pg.unfinished_comparison == quorum_id
        is_over = any(p.incarnation <= over.get(p.replica_id, p.incarnation._replace(epoch=-1))
                      for p in current.participants)  # fmt: skip
        regrouped = current.formation and (named.epoch, current.formation) <= process.regrouped
        if not (is_over or process.is_evicted_or_aborted or failed or regrouped):
            self._findings.report("abort-inside", f"{process.label} aborts {named} for no reason")

    def received(self, process: TrainerProcess, epoch: int, received: tuple[Notice, ...]) -> None:
        current = process.fence_current
        for notice in received:
            end = epoch, notice.incarnation
            for table in (self._heard,) if notice.left_in_good_order else (self._heard, self._failed):
                ends = table.setdefault(process, {})
                ends[notice.replica_id] = max(end, ends.get(notice.replica_id, end))
            if current is None or epoch < current.quorum_id.epoch:
                continue
            incarnations = {p.replica_id: p.incarnation for p in current.participants}
            if (
                incarnations.get(notice.replica_id, notice.incarnation._replace(epoch=1 << 62))
                > notice.incarnation
            ):
                continue
            assert process.replica is not None
            if not notice.left_in_good_order:
                self._must_be_aborted(process, current.quorum_id, notice)
            elif notice.step <= process.replica.current_step():
                self._clock.after(DEPARTURE_S, self._must_be_aborted, process, current.quorum_id, notice)

    def _must_be_aborted(self, process: TrainerProcess, quorum_id: QuorumId, notice: Notice) -> None:
        current = process.fence_current
        in_use = current is not None and current.quorum_id == quorum_id
        scheduled = process.os_process.running and process.machine.healthy_since < self._clock.now
        if in_use and process.pg.present == quorum_id.packed and quorum_id.packed not in process.pg.aborted:
            if notice.left_in_good_order and not scheduled:
                return
            text = f"{process.label} stays in {quorum_id} despite a notification about {notice.replica_id}"
            self._findings.report("abort-missed", text)

    def configures(self, process: TrainerProcess, quorum_id: int) -> None:
        current = process.fence_current
        named = QuorumId.of_packed(quorum_id)
        if current is None or current.quorum_id != named:
            self._findings.report("abort-missed", f"{process.label} configures {named} without the fence")
            return
        self._must_be_whole(process, current, self._heard.get(process, {}))

    def contributes(self, process: TrainerProcess) -> None:
        """Check the quorum when a collective starts with no error reported.

        The quorum may be reused without ``configure``. Graceful departures are ignored, because the replica
        may not have been notified of them.
        """
        if process.fence_current is not None:
            self._must_be_whole(process, process.fence_current, self._failed.get(process, {}))

    def _must_be_whole(
        self, process: TrainerProcess, quorum: Quorum, ends: dict[str, tuple[int, Incarnation]]
    ) -> None:
        for member in quorum.participants:
            epoch, incarnation = ends.get(member.replica_id, (0, Incarnation(0, 0)))
            if incarnation >= member.incarnation and epoch >= quorum.quorum_id.epoch:
                named = quorum.quorum_id
                text = f"{process.label} uses {named} despite a notification about {member.replica_id}"
                self._findings.report("abort-missed", text)


class SameState:
    """Replicas that commit the same ``(step, committed_in)`` hold the same state.

    Replicas that contribute to the same step of a quorum also start it with the same state. In groups, each
    rank is compared with the same rank of the other replicas.
    """

    def __init__(self, findings: Findings) -> None:
        self._findings = findings
        self._committed: dict[tuple[int, int, int], tuple[int, str]] = {}
        self._begun: dict[tuple[int, int, int], tuple[int, str]] = {}

    def committed(self, process: TrainerProcess, step: int, quorum_id: int) -> None:
        self._compare(self._committed, process, (step, quorum_id, process.group_rank), "commits")

    def contributes(self, process: TrainerProcess, step: int, quorum_id: int) -> None:
        self._compare(self._begun, process, (step, quorum_id, process.group_rank), "contributes to")

    def _compare(
        self,
        table: dict[tuple[int, int, int], tuple[int, str]],
        process: TrainerProcess,
        key: tuple[int, int, int],
        verb: str,
    ) -> None:
        weights, first = table.setdefault(key, (process.weights, process.label))
        if weights != process.weights:
            where = QuorumId.of_packed(key[1])
            text = f"{process.label} {verb} step {key[0]} in {where} with a different state than {first}"
            self._findings.report("same-state", text)


class OneCommitDecision:
    """The ranks of a group commit the same rounds. Single-rank replicas, which reuse rounds, are exempt."""

    def __init__(self, findings: Findings) -> None:
        self._findings = findings
        self._decisions: dict[tuple[MemberId, int], tuple[bool, str]] = {}

    def took(self, process: TrainerProcess, round_: int, committed: bool) -> None:
        if process.plan.ranks == 1:
            return
        key = (process.name, process.incarnations[-1]), round_
        decision, first = self._decisions.setdefault(key, (committed, process.label))
        if decision is not committed:
            text = f"{process.label} {_verb(committed)} round {round_}, and {first} {_verb(decision)} it"
            self._findings.report("one-verdict", text)


class StopsTogether:
    """The ranks of a stopping group stop after the same step.

    In a gentle schedule, so do all replicas of a stopping job, and every stop request takes effect promptly.
    """

    def __init__(self, findings: Findings, *, is_gentle: bool) -> None:
        self._findings = findings
        self._is_gentle = is_gentle
        self._last_steps: dict[tuple[object, ...], tuple[int, str]] = {}

    def stops(self, process: TrainerProcess, quorum: Quorum, step: int) -> None:
        """Record that a process has taken its last step, in ``quorum``."""
        reached = max(p.step for p in quorum.participants)
        was_behind = any(p.replica_id == process.name and p.step < reached for p in quorum.participants)
        if was_behind and step <= reached:
            return  # the step failed, so some ranks may not have loaded the healed state
        keys: list[tuple[object, ...]] = [(process.name, process.hello.group_run)]
        if self._is_gentle and any(p.stops is StopScope.JOB for p in quorum.participants):
            keys.append((quorum.quorum_id, reached))
        for key in keys:
            last, first = self._last_steps.setdefault(key, (step, process.label))
            if last != step:
                text = f"{process.label} stops after step {step}, and {first} after {last}"
                self._findings.report("stops-together", text)

    def check_trainer(self, process: TrainerProcess, now: float) -> None:
        replica = process.replica
        is_late = self._is_gentle and now > process.asked_to_stop_at + STOP_S
        if is_late and replica is not None and not replica.should_stop():
            self._findings.report("stops-together", f"{process.label} keeps training after a stop request")


def _verb(committed: bool) -> str:
    return "commits" if committed else "loses"


class NotifiedOnce:
    """Each survivor applies each ``(replica_id, incarnation)`` failure exactly once, despite PUB losses.

    At most once always applies. At least once applies to everything that the last lighthouse published, for
    processes that were members before that and are alive at the end. A lighthouse that dies loses its
    undelivered notifications. The last invalidation of a standing quorum must also reach all of them.
    """

    def __init__(self, findings: Findings) -> None:
        self._findings = findings
        self._told: dict[TrainerProcess, set[MemberId]] = {}
        self._published: list[tuple[float, Notice]] = []
        self._regroup: tuple[float, Regroup] | None = None

    def started(self) -> None:
        """Reset for a new lighthouse."""
        self._published.clear()
        self._regroup = None

    def invalidated(self, regroup: Regroup, now: float) -> None:
        self._regroup = now, regroup

    def published(self, notice: Notice, now: float) -> None:
        self._published.append((now, notice))

    def notified(self, process: TrainerProcess, notice: Notice) -> None:
        notified = self._told.setdefault(process, set())
        member_id = notice.replica_id, notice.incarnation
        if member_id in notified:
            self._findings.report(
                "told-once", f"{process.label} was notified twice of {member_id[0]} {member_id[1]}"
            )
        notified.add(member_id)

    def at_end(self, processes: list[TrainerProcess], until: float) -> None:
        """Check that the published notifications were delivered, and the last regroup if before ``until``."""
        for process in processes:
            if self._regroup is not None and process.first_joined_at < self._regroup[0] < until:
                when, regroup = self._regroup
                if process.regrouped < regroup.order:
                    text = f"{process.label} was not notified of {regroup}, published at {when:.3f} s"
                    self._findings.report("told-once", text)
            notified = self._told.get(process, set())
            for when, notice in self._published:
                member_id = notice.replica_id, notice.incarnation
                member_then = process.first_joined_at < when
                if member_then and notice.replica_id != process.name and member_id not in notified:
                    text = f"{process.label} missed {member_id[0]} {member_id[1]}, published at {when:.3f} s"
                    self._findings.report("told-once", text)


class NeverFailed:
    """A member that is alive, scheduled and connected within the delay bound is never marked as failed.

    Scheduled means that neither the trainer nor its listener was suspended or paused for more than 300 ms.
    Connected means that no frame of its machine took longer than ``network.DELAY_BOUND_S``, and that there
    was no disconnect or partition. Both must hold for the window of the failure decision plus ``RECOVERY_S``.
    A lighthouse crash, restart or stall does not justify a failure. Neither does a listener crash, unless the
    trainer, which must then send the heartbeats, is paused at the same time. It is not a new failure when a
    lighthouse learns of an incarnation that an earlier one ended.

    A lost connection must be replaced within ``disconnect_grace``. That is shorter than a handshake plus a
    retransmission on a slow network, so a packet loss in that window justifies a failure. A listener drops
    its connections after 2 s of silence. It needs both to return to a restarted lighthouse, so one blocked
    connection justifies a failure there.
    """

    def __init__(self, findings: Findings, settings: Settings) -> None:
        self._findings = findings
        self._window_s = {
            CauseKind.HEARTBEAT_TIMEOUT: settings.heartbeat_timeout_s,
            CauseKind.STOPPED: settings.heartbeat_timeout_s,
            CauseKind.CONNECTION_LOST: settings.disconnect_grace_s,
            CauseKind.SUPERSEDED: settings.disconnect_grace_s,
            CauseKind.LOST_IN_RESTART: timers.reconnect_timeout_s(settings),
        }
        self.false = 0

    def published(self, notice: Notice, ranks: Sequence[TrainerProcess], now: float) -> None:
        """Report a false failure if all ``ranks`` (the member's processes) have joined and are healthy."""
        is_whole = bool(ranks) and len(ranks) == ranks[0].plan.ranks
        if is_whole and all(self._is_false(notice, process, now) for process in ranks):
            self.false += 1
            text = f"{ranks[0].label} {notice.incarnation} is healthy, but failed ({notice.cause})"
            self._findings.report("never-failed", text)

    def _is_false(self, notice: Notice, process: TrainerProcess, now: float) -> bool:
        if not process.is_alive or process.incarnations[-1] != notice.incarnation:
            return False
        kind = notice.cause.kind
        if notice.left:
            replica = process.replica
            healthy = replica is None or not (replica.should_stop() or process.loop_is_over)
        elif kind is CauseKind.STALLED:
            healthy = process.hangs_until < now - process.plan.progress_timeout_s and self._is_healthy(
                process, 1.0, now
            )
        else:
            healthy = kind not in self._window_s or self._is_healthy(process, self._window_s[kind], now)
            if kind is CauseKind.CONNECTION_LOST:
                healthy = healthy and process.machine.lossless_since < now - self._window_s[kind] - RECOVERY_S
            elif kind is CauseKind.LOST_IN_RESTART:
                healthy = healthy and process.machine.free_since < now - self._window_s[kind] - RECOVERY_S
        return healthy

    def _is_healthy(self, process: TrainerProcess, window_s: float, now: float) -> bool:
        return process.machine.healthy_since <= now - window_s - RECOVERY_S


class Answered:
    """Every quorum request gets a quorum or a reason for waiting within one beacon interval.

    Each waiting connection must have received a message in the last interval. A quorum must form by the next
    beacon if enough members wait, none is suspect, and either all live members wait or all live members of
    the previous quorum do and the waiting members are a majority of those that ever asked. An accepted
    request stays until it is answered or expires, or its member ends or is stopping.

    This does not apply while a restarted lighthouse waits for the members of an earlier quorum, while a
    lighthouse waits for an unreachable standing quorum, or while it is not scheduled.
    """

    def __init__(self, findings: Findings) -> None:
        self._findings = findings
        self._sent_at: dict[bytes, float] = {}
        self._since: dict[tuple[str, bytes], float] = {}
        """When each wait began, by member and connection. A request on a new connection starts a new wait."""
        self._held_since: float | None = None
        self._asking: dict[str, tuple[Member, int]] = {}
        self.excused_until = 0.0

    def started(self) -> None:
        self._sent_at.clear()
        self._since.clear()
        self._asking.clear()
        self._held_since = None

    def sent(self, peers: tuple[bytes, ...], now: float) -> None:
        for peer in peers:
            self._sent_at[peer] = now

    def check(self, core: WatchedCore, job: Job, now: float) -> None:
        live = [member for member in job.members.values() if member.live]
        waiting = {member.replica_id: member for member in live if member.request is not None}
        asks = [(name, member.request_peer) for name, member in waiting.items()]
        before, self._since = self._since, {each: self._since.get(each, now) for each in asks}
        for name, (member, round_) in self._asking.items():
            waited_s = now - before.get((name, member.request_peer), now)
            is_answered = member.answered_round >= round_ or waited_s > EXPIRES_S
            may_withdraw = member.stop_scope is not StopScope.NONE
            if member.live and member.request is None and not (is_answered or may_withdraw):
                self._findings.report("answered", f"the request of {name} vanished without an answer")
        self._asking = {
            name: (member, member.request.round) for name, member in waiting.items() if member.request
        }
        limit_s = BEACON_INTERVAL_S + ANSWER_SLACK_S
        for name, member in waiting.items():
            heard_at = self._sent_at.get(member.request_peer, 0.0)
            since = self._since[name, member.request_peer]
            held_s = BEACON_INTERVAL_S if member.health.quarantine else 0.0  # until its next trial step
            if now - max(heard_at, since, self.excused_until, job.health.backoff_until) > limit_s + held_s:
                self._findings.report("answered", f"{name} waits without receiving a reason")
        live = [member for member in live if member.health.quarantine is None]
        asking = sum(member.request is not None for member in live)
        if now < job.health.backoff_until or not self._should_form(core, job, live, asking):
            self._held_since = None
        elif self._held_since is None:
            self._held_since = now
        elif now - max(self._held_since, self.excused_until) > limit_s:
            names = ", ".join(sorted(waiting))
            self._findings.report("answered", f"{names} wait though nothing is missing for a quorum")
            self._held_since = now

    def _should_form(self, core: WatchedCore, job: Job, live: list[Member], asking: int) -> bool:
        if asking < max(job.min_replicas, 1) or any(m.state is not MemberState.ALIVE for m in live):
            return False
        was_in = set(job.last_quorum.members) if job.last_quorum else set()
        incumbents = [m for m in live if (m.replica_id, m.incarnation) in was_in]
        if not incumbents and (job.is_quorum_restored or core.timers.is_running(Timer.SETTLE)):
            return False
        if any(m.request.shrink_only for m in incumbents if m.request):  # then no new member can join
            live, asking = incumbents, sum(m.request is not None for m in incumbents)
            if asking < job.min_replicas:
                return False
        if job.waiting is not None and job.waiting.reason is Reason.QUORUM_STANDS:
            return False
        missing = job.waiting.missing if job.waiting else ()
        if any(job.members[name].health.quarantine for name in missing if name in job.members):
            return False  # a quarantined member holds the newest state
        newest = max(m.request.step for m in live if m.request)
        suspected = [m for m in job.members.values() if m.is_rejoining or (m.cause and m.cause.is_suspicion)]
        if any(m.replica_id in missing and m.step > newest for m in suspected):
            return False  # an evicted or rejoining member holds a newer state; "stuck" bounds the wait
        if asking == len(live):
            return True
        back = bool(incumbents) and all(m.request for m in incumbents)
        return back and 2 * asking > sum(m.has_requested for m in live)


class Bounded:
    """No queue, table or heap exceeds its limit, and failed members are eventually forgotten."""

    def __init__(self, findings: Findings) -> None:
        self._findings = findings

    def check(self, core: Core) -> None:
        members, joins = core.members, core._joins
        self._limit("jobs", len(members.jobs), admission.JOBS_MAX)
        self._limit("subscribed topics", len(joins._subscribed_topics), join_requests.TOPICS_MAX)
        self._limit("awaited topics", len(joins._deferred_welcomes), join_requests.TOPICS_MAX)
        self._limit("dead tokens", len(members.dead_tokens), member_list.DEAD_TOKENS_MAX)
        known = 0
        for job in members.jobs.values():
            known += sum(len(member.slots) for member in job.members.values())
            dead = sum(not member.live for member in job.members.values())
            self._limit("members", len(job.members), admission.MEMBERS_MAX)
            self._limit("dead members", dead, member_list.ENDED_KEPT_MAX + notices.BATCHES_MAX)
            self._limit("notices kept", len(job.notices._recent), notices.BATCHES_MAX)
            self._limit("last notices kept", len(job.notices._last), notices.REPLICAS_MAX)
        self._limit("tokens", len(members.by_token), known)
        self._limit("topics", len(members.by_topic), known)
        for name, deadlines in (("leases", core.timers.leases), ("timers", core.timers.others)):
            self._limit(f"heap of {name}", len(deadlines._heap), 2 * len(deadlines._deadlines) + STALE_MAX)
        self._limit("leases", len(core.timers.leases._deadlines), known)

    def check_trainer(self, process: TrainerProcess) -> None:
        replica = process.replica
        if replica is None:
            return
        fence = replica._abort._fence
        self._limit("notified incarnations", len(fence._seen_notices), fence_rules.ENDED_INCARNATIONS_MAX)
        self._limit("ended incarnations", len(fence._last_ended), fence_rules.ENDED_INCARNATIONS_MAX)
        self._limit("failures kept", len(replica.failures()), abort_rules.FAILURES_KEPT_MAX)

    def _limit(self, what: str, count: int, limit: int) -> None:
        if count > limit:
            self._findings.report("bounded", f"{count} {what}, more than {limit}")


class JobChecker:
    """Passes every event of one job to all invariants."""

    def __init__(
        self,
        job_id: str,
        clock: VirtualClock,
        settings: Settings,
        findings: Findings,
        step_limit_s: float = inf,
        gray_state: GrayState | None = None,
    ) -> None:
        self.fair_quarantine = FairQuarantine(findings, gray_state or GrayState())
        self.findings = findings
        self._job_id = job_id
        self.standing = Standing(findings, settings.standing_lease_s)
        self.nothing_lost = NothingLost(findings, step_limit_s)
        self._clock = clock
        self.one_timeout = OneTimeout(findings)
        self.harmless_join = HarmlessJoin(findings)
        self.one_membership = OneMembership(findings)
        self.right_members = RightMembers(findings, settings)
        self.one_quorum = OneQuorum(findings)
        self.aborts_fenced = FencedAborts(findings, clock)
        self.same_state = SameState(findings)
        self.notified_once = NotifiedOnce(findings)
        self.never_failed = NeverFailed(findings, settings)
        self.answered = Answered(findings)
        self.bounded = Bounded(findings)
        self.one_commit_decision = OneCommitDecision(findings)
        self.stops_together = StopsTogether(findings, is_gentle=step_limit_s < inf)
        self.processes: dict[MemberId, list[TrainerProcess]] = {}
        """The rank processes of each incarnation."""
        self._over: dict[str, Incarnation] = {}
        """By replica ID, the latest incarnation that any lighthouse has reported as ended."""
        self._over_here: dict[str, Incarnation] = {}
        """Like ``_over``, but for the current lighthouse only."""
        self._before: tuple[MemberId, ...] = ()
        self._core: WatchedCore | None = None
        self._checked_at = 0.0
        self._check_now = False

    # --- Lighthouse events ---

    def stepped(self, core: WatchedCore, event: Event, effects: tuple[Effect, ...], now: float) -> None:
        """Check a step of the core before its effects are performed."""
        if core is not self._core:
            self._core = core
            self._over_here, self._before = {}, ()
            self.notified_once.started()
            self.answered.started()
            if not core.timers.is_running(Timer.SETTLE):
                self.one_quorum.stateless_start_at = now
        for effect in effects:
            if isinstance(effect, Publish):
                if effect.job_id != self._job_id or not isinstance(effect.message, NoticeBatch):
                    continue
                for notice in effect.message.notices:
                    self._published(notice, now)
                if effect.message.regroup is not None:
                    self.standing.invalidated(effect.message.regroup, now)
                    self.notified_once.invalidated(effect.message.regroup, now)
            elif isinstance(effect, SendMessage):
                message = effect.message
                if isinstance(message, QuorumFormed) and message.quorum.job_id == self._job_id:
                    if not message.quorum.is_trial:
                        self._formed(core, event, message, effects, now)
                    self.answered.sent(effect.peers, now)
                elif isinstance(message, QuorumWaiting):
                    self.answered.sent(effect.peers, now)

    def turned(self, core: WatchedCore) -> None:
        """Run the periodic checks after an iteration of the lighthouse's loop."""
        now = self._clock.now
        if now - self._checked_at < BEACON_INTERVAL_S / 5 and not self._check_now:
            return
        self._checked_at, self._check_now = now, False
        if job := core.members.jobs.get(self._job_id):
            self.answered.check(core, job, now)
            for member in job.members.values():
                is_over = member.incarnation <= self._over_here.get(member.replica_id, Incarnation(0, 0))
                if member.live and is_over:
                    text = f"{member.replica_id} {member.incarnation} has ended, but is alive again"
                    self.findings.report("right-members", text)
                elif not member.live and not is_over and job.job_id not in core.members.changed_jobs:
                    text = f"{member.replica_id} {member.incarnation} has ended without a notification"
                    self.findings.report("told-once", text)
        self.bounded.check(core)
        bugs = core.counters[OWN_ERRORS] + core.counters["invalid frames"]
        if bugs:
            self.findings.report("no-bug", f"{bugs} steps of the lighthouse failed")

    def _published(self, notice: Notice, now: float) -> None:
        member_id = notice.replica_id, notice.incarnation
        self._check_now = True
        self.findings.line(f"lighthouse: {member_id[0]} {member_id[1]} has ended: {notice.cause}")
        if notice.incarnation <= self._over_here.get(notice.replica_id, Incarnation(0, 0)):
            known = self._over_here[notice.replica_id]
            if notice.incarnation == known:
                self.findings.report("told-once", f"{member_id[0]} {member_id[1]} was published twice")
        was_over = member_id[1] <= self._over.get(member_id[0], Incarnation(0, 0))
        for table in (self._over, self._over_here):
            table[member_id[0]] = max(member_id[1], table.get(member_id[0], member_id[1]))
        self.notified_once.published(notice, now)
        if not was_over:
            self.never_failed.published(notice, self.processes.get(member_id, ()), now)

    def _formed(
        self,
        core: WatchedCore,
        event: Event,
        formed: QuorumFormed,
        effects: tuple[Effect, ...],
        now: float,
    ) -> None:
        quorum = formed.quorum
        members = tuple([(p.replica_id, p.incarnation) for p in quorum.participants])
        if self.one_membership.formed(quorum.quorum_id, members, now):
            names = ", ".join(f"{p.replica_id}@{p.step}" for p in quorum.participants)
            self.findings.line(f"lighthouse: quorum {quorum.quorum_id} of {names}")
        if isinstance(event, (TurnEnded, BatchEnded)):
            job = core.members.jobs[quorum.job_id]
            self.standing.formed(quorum, job.standing_quorum_count, now)
            self.right_members.formed(job, members, self._before, effects, self._over_here, now)
            self.fair_quarantine.formed(job, quorum, len(self._before))
            self._before = members

    # --- Trainer events ---

    def joined(self, process: TrainerProcess, incarnation: Incarnation) -> None:
        self.findings.line(f"{process.label}: joined as {incarnation}")
        member_id = process.name, incarnation
        ranks = self.processes.setdefault(member_id, [])
        for known in ranks:
            of_one_run = known.hello.group_run == process.hello.group_run
            if known is not process and (known.group_rank == process.group_rank or not of_one_run):
                text = f"{member_id[0]} {incarnation} was given to {known.label} and to {process.label}"
                self.findings.report("one-membership", text)
        if process not in ranks:
            ranks.append(process)

    def check_trainer(self, process: TrainerProcess) -> None:
        """Run the periodic checks of a trainer."""
        self.bounded.check_trainer(process)
        self.stops_together.check_trainer(process, self._clock.now)

    def begins(self, process: TrainerProcess, quorum: Quorum) -> None:
        self.standing.begins(process, quorum, self._clock.now)

    def took(self, process: TrainerProcess, seconds: float, committed: bool) -> None:
        self.nothing_lost.took(process, seconds, committed)
        assert process.replica is not None and process.replica._round is not None
        self.one_commit_decision.took(process, process.replica._round.number, committed)

    def stops(self, process: TrainerProcess) -> None:
        replica = process.replica
        assert replica is not None and replica._round is not None and replica._round.quorum is not None
        self.findings.line(f"{process.label}: stops after step {replica.current_step()}")
        self.stops_together.stops(process, replica._round.quorum, replica.current_step())

    def notified(self, process: TrainerProcess, notice: Notice) -> None:
        self.notified_once.notified(process, notice)

    def received(self, process: TrainerProcess, epoch: int, received: tuple[Notice, ...]) -> None:
        self.aborts_fenced.received(process, epoch, received)

    def configures(self, process: TrainerProcess, quorum_id: int) -> None:
        self.findings.line(f"{process.label}: uses {QuorumId.of_packed(quorum_id)}")
        self.aborts_fenced.configures(process, quorum_id)

    def aborts(self, process: TrainerProcess, quorum_id: int) -> None:
        self.findings.line(f"{process.label}: aborts {QuorumId.of_packed(quorum_id)}")
        self.aborts_fenced.aborts(process, quorum_id, self._over)

    def contributes(self, process: TrainerProcess, quorum_id: int) -> None:
        assert process.replica is not None
        self.same_state.contributes(process, process.replica.current_step(), quorum_id)
        self.aborts_fenced.contributes(process)

    def applies(self, process: TrainerProcess, steps: set[int]) -> None:
        """A committed step contains only gradients that were computed in that step."""
        assert process.replica is not None
        step = process.replica.current_step() - 1
        if steps != {step}:
            text = f"{process.label} commits step {step} with gradients of steps {sorted(steps)}"
            self.findings.report("same-step", text)

    def commits(self, process: TrainerProcess, quorum_id: int) -> None:
        assert process.replica is not None
        step = process.replica.current_step()
        named = QuorumId.of_packed(quorum_id)
        self.findings.line(f"{process.label}: commits step {step} in {named}")
        self.same_state.committed(process, step, quorum_id)
        self.one_timeout.committed(self._clock.now)
        self.one_quorum.committed(process, named, self.one_membership.newest, self._clock.now)

    def diverged(self, process: TrainerProcess, divergence: Divergence) -> None:
        self.findings.report("same-state", f"{process.label} was notified that {divergence}")

    def raised(self, process: TrainerProcess, error: Exception) -> None:
        if isinstance(error, ProcGuardError):  # an expected error, meant for the user
            self.nothing_lost.gave_up(process, error)
            self.harmless_join.raised(process, error)
        else:
            self.findings.report("no-bug", f"{process.label} raised {error!r}")

    def line(self, text: str) -> None:
        self.findings.line(text)
