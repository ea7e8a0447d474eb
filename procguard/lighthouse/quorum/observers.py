"""Lets a starting replica fetch the job's state without becoming a member of a quorum.

Such a replica is an *observer*. The quorum rules never see its request, so no quorum waits for an observer or
counts it. When the replicas that are ahead reach a step boundary, they and the observers get a *transfer
quorum*, which only transfers state and runs no step. The replicas that served their state then request their
regular quorum again. This module does no I/O.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple
from weakref import WeakKeyDictionary

from procguard.lighthouse.events import Outbox, SendMessage
from procguard.lighthouse.ids import IdSequence
from procguard.lighthouse.member_list import MemberList
from procguard.lighthouse.members import Job, Member
from procguard.wire.divergence import split_checksum
from procguard.wire.messages import (
    Ack,
    Directive,
    Participant,
    Quorum,
    QuorumFormed,
    QuorumId,
    QuorumRequest,
    QuorumWaiting,
    Reason,
    StopScope,
)
from procguard.wire.protocol import KIND_OF

WAIT_STEP_TIMES = 3.0


class _Request(NamedTuple):
    participant: Participant
    asked_at: float
    expires_at: float


@dataclass
class _Record:
    waiting: dict[Member, _Request] = field(default_factory=dict)
    answers: dict[Member, tuple[int, Quorum]] = field(default_factory=dict)
    """Each member's last (request number, transfer quorum), kept to resend the quorum if it gets lost."""


class Observers:
    """The observers of all jobs.

    Args:
        wait_s: how long an observer waits for a step boundary. The wait is extended by ``WAIT_STEP_TIMES``
            times the usual step time, and by any pauses in training that the replicas have announced.
    """

    def __init__(self, wait_s: float, members: MemberList, ids: IdSequence, outbox: Outbox) -> None:
        self._wait_s, self._members, self._ids, self._outbox = wait_s, members, ids, outbox
        self._records: WeakKeyDictionary[Job, _Record] = WeakKeyDictionary()

    def take(self, job: Job, member: Member, peer: bytes, request: QuorumRequest, now: float) -> bool:
        """Handle an observer's request, or a repeat of a request that a transfer quorum has answered.

        Return False for any other request, which the caller must handle. ``peer`` identifies the connection
        that receives the reply.
        """
        participant = request.participant
        observes = participant.report is not None and participant.report.observes
        record = self._records.setdefault(job, _Record()) if observes else self._records.get(job)
        if record is None:
            return False
        if member in record.answers and participant.round <= record.answers[member][0]:
            self.repeat(member, peer, participant.round)
            return True
        record.answers.pop(member, None)
        earlier = record.waiting.pop(member, None)
        if observes and not request.ttl_s:
            self._outbox.acknowledge(peer, Ack(KIND_OF[QuorumRequest], request.token))
        elif observes and not member.has_requested:
            member.request_peer = peer
            record.waiting[member] = _Request(
                participant, earlier.asked_at if earlier else now, now + request.ttl_s
            )
            self._members.changed(job.job_id)  # repeated requests also trigger the timeout check
            if earlier is not None:
                self._outbox.send(peer, QuorumWaiting(Reason.QUORUM_STANDS, 0, 1, ()))
        return observes

    def repeat(self, member: Member, peer: bytes, round: int) -> None:
        """Resend the transfer quorum that answered the member's request number ``round``, if any."""
        record = self._records.get(self._members.jobs[member.job_id])
        if record is not None and member in record.answers and record.answers[member][0] == round:
            self._outbox.send(peer, QuorumFormed(self._ids.epoch, record.answers[member][1]))

    def are_waiting(self, job: Job) -> bool:
        """Return whether an observer needs the job to stop at a step boundary."""
        record = self._records.get(job)
        return record is not None and any(_ahead_of(job, *each) for each in record.waiting.items())

    def answer(self, job: Job, now: float, *, could_form: bool) -> list[Member]:
        """Send a transfer quorum to the observers that can be served, and return the members that serve them.

        Args:
            could_form: a regular quorum could form now, so do not wait for the members that have not
                requested one.
        """
        record = self._records.get(job)
        if record is None or not record.waiting:
            return []
        record.answers = {member: each for member, each in record.answers.items() if member.live}
        served: list[Member] = []
        sources: dict[Member, Participant] = {}
        for member, request in list(record.waiting.items()):
            ahead = _ahead_of(job, member, request)
            ready = {each: each.request for each in ahead if each.request and not each.request.stops}
            if not member.live or now >= request.expires_at:
                del record.waiting[member]
            elif ready and (could_form or len(ready) == len(ahead)):
                served.append(member)
                sources |= ready
            elif not ahead or job.shrink_only or self._has_waited(job, request, now):
                # The observer gets no state. Its quorum lists the replicas that are ahead, but omits their
                # ranks' addresses, so the observer only learns their step.
                busy = [each.health.request._replace(ranks=()) for each in ahead if each.health.request]
                self._send(job, record, [member], {}, busy)
        newest = max([(each.step, each.committed_in) for each in sources.values()], default=None)
        sources = {m: each for m, each in sources.items() if (each.step, each.committed_in) == newest}
        if served:
            self._send(job, record, served, sources, [])
        return list(sources)

    def _has_waited(self, job: Job, request: _Request, now: float) -> bool:
        progress = job.health.progress
        limit_s = self._wait_s + WAIT_STEP_TIMES * (progress.step_s or 0.0)
        return min(now - request.asked_at, progress.gap_s(now)) > limit_s

    def _send(
        self,
        job: Job,
        record: _Record,
        observers: list[Member],
        sources: dict[Member, Participant],
        busy: list[Participant],
    ) -> None:
        """Send a transfer quorum to ``observers`` and to the ``sources`` that serve their state.

        The replicas in ``busy`` are listed in the quorum, but do not receive it.
        """
        requesting = sources | {member: record.waiting.pop(member).participant for member in observers}
        participants = [
            each._replace(
                data=split_checksum(each.data)[0], stops=StopScope.NONE, stop_reason="", report=None
            )
            for each in sorted([*requesting.values(), *busy], key=lambda each: each.replica_id)
        ]
        directive = Directive(observers=tuple([member.replica_id for member in observers]))
        quorum = Quorum(QuorumId(0, 0), job.job_id, tuple(participants), directive=directive)
        record.answers |= {member: (each.round, quorum) for member, each in requesting.items()}
        peers = tuple([member.request_peer for member in requesting])
        self._outbox.effects.append(SendMessage(peers, QuorumFormed(self._ids.epoch, quorum)))


def _ahead_of(job: Job, observer: Member, request: _Request) -> list[Member]:
    """Return the members that train at a later step, and can serve their state."""
    if job.previous is None:
        return []
    return [
        member
        for member in job.members.values()
        if member.live
        and member.step > request.participant.step
        and member.launch is observer.launch
        and member.health.report is not None
        and member.health.report.serves_observers
        and not (member.is_leaving or member.health.quarantine or member.health.must_heal)
    ]
