"""The lighthouse's registry of jobs and members, which also records failures and departures.

A *member* is a replica group that has joined a job. It *ends* when it fails or leaves. If the group joins
again, it becomes a new member with a new ID, called its *incarnation*.

Each rank registers with a ``Hello`` message and is stored as a ``Slot``. A *token* is the unique ID of a
rank's process. A rank's *listener* (its monitor process) subscribes to a unique ZeroMQ *topic*.

This module handles the messages that end a member, such as ``Leave``, ``Obituary`` (a report that a process
has exited) and an operator's ``Kill``. ``heartbeats`` handles timeouts. All paths go through
``MemberList.end``, so each member ends exactly once and its peers get exactly one notification.
"""

from __future__ import annotations

from typing import Any

from procguard.lighthouse.events import Outbox
from procguard.lighthouse.ids import IdSequence
from procguard.lighthouse.incidents.feed_events import add_end
from procguard.lighthouse.members import Job, Member, Slot, Trigger
from procguard.lighthouse.outcome.launches import Launches
from procguard.lighthouse.timers import Timers
from procguard.wire.messages import (
    NAMES_SHOWN_MAX,
    Ack,
    Blocked,
    Cause,
    CauseKind,
    Drain,
    HelloWanted,
    Incarnation,
    Kill,
    Leave,
    LeaveReason,
    Notice,
    NoticeBatch,
    Obituary,
    OperatorAnswer,
    OperatorResult,
    QuorumClaim,
    Rejoin,
    StopScope,
)
from procguard.wire.protocol import KIND_OF

ENDED_KEPT_MAX = 1_000
ENDED_KEPT_S = 3600.0
"""How many failed or departed members are kept per job, and for how long."""
ENDED_JOBS_MAX = 100
"""With more jobs than this, empty jobs are deleted immediately instead of being kept for inspection."""
DEAD_TOKENS_MAX = 1_000
TEXT_MAX = 4096


class MemberList:
    """Indexes members by job and replica ID, and their ranks by token and listener topic.

    Attributes:
        changed_jobs: ordered set of the job IDs passed to ``mark_changed``.
        dead_tokens: the exit cause of each process that was reported dead.
        launches: tracks whether each run of a job has succeeded or failed.
    """

    def __init__(self, ids: IdSequence, timers: Timers, outbox: Outbox, launches: Launches) -> None:
        self.launches = launches
        self.jobs: dict[str, Job] = {}
        self.by_token: dict[bytes, Slot] = {}
        self.by_topic: dict[bytes, Slot] = {}
        self.changed_jobs: dict[str, None] = {}
        self.dead_tokens: dict[bytes, Cause] = {}
        self._ids = ids
        self._timers = timers
        self._outbox = outbox

    def find(self, peer: bytes, token: bytes) -> Slot | None:
        """Return the rank with this token. If the token is unknown, ask ``peer`` to resend its ``Hello``."""
        slot = self.by_token.get(token)
        if slot is None:
            self._outbox.send(peer, HelloWanted(self._ids.epoch))
        return slot

    def add(self, member: Member) -> None:
        """Add a member, replacing any earlier member with the same replica ID."""
        members = self.jobs[member.job_id].members
        earlier = members.get(member.replica_id)
        if earlier is not None:
            self._forget(earlier)
        members[member.replica_id] = member

    def set_topic(self, slot: Slot, topic: bytes) -> None:
        self._remove_topic(slot)
        self.by_topic[topic] = slot

    def mark_changed(self, job_id: str) -> None:
        """Mark a job as dirty, so that its notifications are flushed and its quorum is reevaluated.

        Both happen once per batch of incoming messages.
        """
        self.changed_jobs[job_id] = None

    def send_rejoin(self, peer: bytes, slot: Slot, incarnation: Incarnation) -> None:
        """Notify a process that its incarnation has ended and that it must rejoin."""
        cause = self.jobs[slot.member.job_id].cause_of_end(slot.member.replica_id, incarnation)
        self._outbox.send(peer, Rejoin(slot.token, incarnation, cause))

    def leave(self, peer: bytes, leave: Leave, now: float) -> None:
        slot = self.by_token.get(leave.token)
        if slot is None and leave.incarnation.epoch < self._ids.epoch:
            # The lighthouse has restarted, so the sender must register again before it can leave.
            self._outbox.send(peer, HelloWanted(self._ids.epoch))
            return
        if slot is not None and slot.member.live and slot.member.incarnation == leave.incarnation:
            slot.step = leave.step
            slot.member.step = leave.step
            self.launches.departed(slot.member, leave.reason, leave.is_main)
            text = "after an error" if leave.reason is LeaveReason.FAILED else slot.member.stop_reason
            if leave.reason in (LeaveReason.STOPPED, LeaveReason.JOB_STOPPED):
                # Trainers of earlier releases interpret a departure without a text as the end of training.
                text = text or "before the end of training"
            self.end_rank(
                slot, Trigger.LEAVE, Cause(CauseKind.LEFT, text=text, leave_reason=leave.reason), now
            )
        elif slot is not None and not slot.member.live:  # the member was evicted before its Leave arrived
            slot.member.step = max(slot.member.step, leave.step)
            self.launches.departed(slot.member, leave.reason, leave.is_main)
            self.mark_changed(slot.member.job_id)
        self._outbox.acknowledge(peer, Ack(KIND_OF[Leave], leave.token))

    def evict_blocked(self, peer: bytes, blocked: Blocked, now: float) -> None:
        """Evict a replica whose ranks are stuck in a failed step, unless it is the job's only live member."""
        slot = self.by_token.get(blocked.token)
        if slot is None or not slot.member.live or slot.member.incarnation != blocked.incarnation:
            return
        if len(self.jobs[slot.member.job_id].live()) > 1:
            self.end_rank(slot, Trigger.STALLED, Cause(CauseKind.STALLED, text=blocked.text), now)

    def exit_report(self, peer: bytes, exit_report: Obituary, now: float) -> None:
        """Handle the exit of a process. Its token is remembered, so that a delayed ``Hello`` is rejected."""
        cause = exit_report.cause
        # Any member can send an exit report, but only an authenticated ``Kill`` may name an operator as the
        # cause.
        if cause.kind is CauseKind.OPERATOR:
            self._outbox.counters["obituaries in an operator's name"] += 1
            return
        trigger = Trigger.LEAVE if cause.kind is CauseKind.LEFT else Trigger.EXIT_REPORTED
        for slot in self._matching_ranks(exit_report):
            member = slot.member
            if not member.has_exited:
                member.step = max(member.step, exit_report.step)
            # If the member has sent ``Leave`` before its exit, that message's reason remains.
            self.launches.departed(member, LeaveReason.FAILED)
            if member.live:
                self.end_rank(slot, trigger, cause, now)
            # This member was evicted earlier, but might have kept training in its standing quorum, which
            # delays the next quorum. Now that it has exited, there is no need to wait.
            elif (standing := self.jobs[member.job_id].standing) is not None:
                standing.on_member_departed(member.replica_id, member.incarnation, cause.kind)
        if exit_report.token:
            self.dead_tokens[exit_report.token] = cause
            drop_oldest(self.dead_tokens, DEAD_TOKENS_MAX)
        self._outbox.acknowledge(peer, Ack(KIND_OF[Obituary], exit_report.token))

    def _matching_ranks(self, exit_report: Obituary) -> list[Slot]:
        """Return the ranks that an exit report refers to.

        A report without a token is matched by the process's PID and start time. ``exec`` preserves both, so a
        process that calls ``exec`` and then joins as a new member matches more than one rank.
        """
        if exit_report.token:
            slot = self.by_token.get(exit_report.token)
            return [slot] if slot else []
        job = self.jobs.get(exit_report.job_id)
        dead = exit_report.process
        if job is None or not dead.boot_id or not dead.start_time:
            return []
        slots = [slot for member in job.members.values() for slot in member.slots.values()]
        # The boot ID identifies the machine, so the first field, the host name, is not compared.
        return [slot for slot in slots if slot.process[1:] == dead[1:]]

    def operator_request(self, peer: bytes, command: Kill | Drain, operator: str, now: float) -> None:
        """Evict (``Kill``) or gracefully stop (``Drain``) the incarnation that an operator specifies."""
        if not operator:
            self._outbox.counters[
                f"{type(command).__name__.lower()}s asked for without an operator's key"
            ] += 1
            result = OperatorResult.NOT_ALLOWED
        else:
            result = self._apply_command(command, operator, now)
        self._outbox.acknowledge(peer, OperatorAnswer(command.replica_id, command.incarnation, result))

    def _apply_command(self, command: Kill | Drain, operator: str, now: float) -> OperatorResult:
        job = self.jobs.get(command.job_id)
        member = job.members.get(command.replica_id) if job else None
        if member is None or member.incarnation < command.incarnation:
            return OperatorResult.UNKNOWN
        # That incarnation has already ended. A retried request must not affect its successor.
        if not member.live or member.incarnation != command.incarnation:
            return OperatorResult.DONE
        if isinstance(command, Kill):
            self.end(member, Trigger.OPERATOR, Cause(CauseKind.OPERATOR, text=operator), now)
        elif command.scope > member.stop_scope:
            reason = f"{operator}: {command.reason}" if command.reason else f"requested by {operator}"
            self.schedule_stop(member, command.scope, reason[:TEXT_MAX])
        return OperatorResult.DONE

    def schedule_stop(self, member: Member, scope: StopScope, reason: str = "") -> None:
        """Schedule a graceful stop of a member or its whole job. The next quorum announces the stop."""
        member.stop_scope = scope
        member.stop_reason = reason
        member.stop_sent_step = None
        self.mark_changed(member.job_id)
        who = f"Replica {member.replica_id} is" if scope is StopScope.GROUP else "All replicas are"
        why = f": {reason}" if reason else ""
        self._outbox.log(f"{who} scheduled to stop after a step{why}", member.job_id, member.replica_id)

    def end_rank(self, slot: Slot, trigger: Trigger, cause: Cause, now: float) -> None:
        """End the member that a rank belongs to, and name the rank in the cause."""
        member = slot.member
        if member.group_world_size > 1:
            text = f"rank {slot.group_rank}" + (f": {cause.text}" if cause.text else "")
            cause = cause._replace(text=text[:TEXT_MAX])
        self.end(member, trigger, cause, now, slot)

    def end(
        self, member: Member, trigger: Trigger, cause: Cause, now: float, slot: Slot | None = None
    ) -> None:
        """Mark a member as failed or departed, and queue the notification for its peers.

        ``slot`` is the rank that failed or left, if the cause is a single rank.
        """
        member.transition(trigger, now)
        member.cause = cause
        member.request = None
        self._timers.stop_all_of(member)
        notice = Notice(member.replica_id, member.incarnation, cause, member.step)
        job = self.jobs[member.job_id]
        job.notices.add(notice)
        job.record_end(member, notice, now)
        with self._outbox.observing:
            add_end(job, member, notice, slot, now)
        if job.standing is not None:
            job.standing.on_member_departed(member.replica_id, member.incarnation, cause.kind)
        self.mark_changed(member.job_id)
        self._outbox.counters["members that left" if notice.left else "members that failed"] += 1
        slot = slot or next(iter(member.slots.values()), None)
        self._outbox.defer(self._log_end, member, cause, slot, member.step)

    def _log_end(self, member: Member, cause: Cause, slot: Slot | None, step: int) -> None:
        name = f"Replica {member.replica_id}"
        if cause.kind is CauseKind.LEFT:
            how = str(cause).removeprefix("left")
            text = f"{name} left at step {step}{how}, notifying the other replicas"
            self._outbox.log(text, member.job_id, member.replica_id)
        else:
            verb = "timed out" if cause.kind is CauseKind.HEARTBEAT_TIMEOUT else "failed"
            where = ""
            if slot is not None:
                where = f" (pid {slot.process.pid} on {slot.process.host}, step {step})"
            text = f"{name} {verb}: {cause}{where}, sending failure notification"
            self._outbox.alert("replica_failed", text, member.job_id, member.replica_id, step)

    def record_incidents(self, job: Job, batch: NoticeBatch, last: QuorumClaim | None, now: float) -> None:
        """Add an entry to the job's failure history for each notification in ``batch``.

        ``last`` is the job's quorum at the time the notifications were published.
        """
        live = [member for member in job.members.values() if member.live]
        notified_ranks = sum(bool(slot.topic) and not slot.suspect for m in live for slot in m.slots.values())
        for notice in batch.notices:
            member = job.members.get(notice.replica_id)
            slots = member.slots.values() if member and member.incarnation == notice.incarnation else ()
            with self._outbox.observing:
                job.incidents.record_incident(
                    notice,
                    last,
                    now,
                    silent_s=now - min([slot.heartbeat_at for slot in slots], default=now),
                    notified_ranks=notified_ranks,
                    hosts=tuple(sorted({slot.process.host for slot in slots}))[:NAMES_SHOWN_MAX],
                )
        if batch.notices and not live:
            with self._outbox.observing:
                job.incidents.record_no_members(batch.notices[-1].left, now)

    def forget_ended(self, job: Job, now: float) -> None:
        """Garbage-collect old failed or departed members, and the job itself once it is empty.

        A job that had a failure is kept for a day, so that an operator can still inspect it.
        """
        ended = sorted((m for m in job.members.values() if not m.live), key=lambda m: m.state_since)
        surplus = len(ended) - ENDED_KEPT_MAX
        for index, member in enumerate(ended):
            if index < surplus or now - member.state_since > ENDED_KEPT_S:
                self._forget(member)
                del job.members[member.replica_id]
        if not job.members:
            with self._outbox.observing:
                job.incidents.record_no_members(gracefully=True, now=now)  # close this run's failure history
            if len(self.jobs) > ENDED_JOBS_MAX or not job.incidents.is_worth_keeping(now):
                del self.jobs[job.job_id]

    def _forget(self, member: Member) -> None:
        self._timers.stop_all_of(member)
        for slot in member.slots.values():
            if self.by_token.get(slot.token) is slot:
                del self.by_token[slot.token]
            self._remove_topic(slot)

    def _remove_topic(self, slot: Slot) -> None:
        if self.by_topic.get(slot.topic) is slot:
            del self.by_topic[slot.topic]


def drop_oldest(table: dict[Any, Any], count_max: int) -> None:
    if len(table) > count_max:
        del table[next(iter(table))]
