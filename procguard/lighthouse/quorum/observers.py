"""Lets a starting replica fetch the job's training state without joining a quorum. Does no I/O.

A replica's first step can be slow, for example because it compiles the model. To keep its peers from waiting
for that, a restarted replica B begins as an *observer*, for which no quorum waits:

1. B sends a quorum request with ``observes``, which ``QuorumRequests`` passes to ``handle_request``.
2. ``are_waiting`` ends the standing quorum, so A requests a new one. A pending ``member.request`` thus shows
   that a replica is at a step boundary, where it can send its state.
3. ``start_transfers`` answers both with a *transfer quorum*, which runs no step. A, the *source*, sends its
   state to B, and then requests a regular quorum to continue training.
4. B runs an uncommitted step on its own. It then joins with a regular request, and heals.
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

EXTRA_WAIT_STEPS = 3.0


class _Request(NamedTuple):
    participant: Participant
    asked_at: float
    expires_at: float


class _Answer(NamedTuple):
    request_number: int
    quorum: Quorum


@dataclass
class _Record:
    """The observers of one job."""

    waiting: dict[Member, _Request] = field(default_factory=dict)
    answers: dict[Member, _Answer] = field(default_factory=dict)
    """Each member's last request number and the reply to it, in case the reply must be resent."""


class Observers:
    """The observers of all jobs.

    Args:
        wait_s: an observer stops waiting for a source if the job commits no step for ``wait_s`` seconds plus
            the duration of ``EXTRA_WAIT_STEPS`` steps. Deliberate pauses in training do not count.
    """

    def __init__(self, wait_s: float, members: MemberList, ids: IdSequence, outbox: Outbox) -> None:
        self._wait_s = wait_s
        self._members = members
        self._ids = ids
        self._outbox = outbox
        self._records: WeakKeyDictionary[Job, _Record] = WeakKeyDictionary()

    def handle_request(
        self, job: Job, member: Member, peer: bytes, request: QuorumRequest, now: float
    ) -> bool:
        """Handle a quorum request if it is part of a state transfer to an observer.

        Return False for a regular request, which the caller must handle. ``peer`` is the connection to reply
        on.
        """
        participant = request.participant
        observes = participant.report is not None and participant.report.observes
        record = self._records.setdefault(job, _Record()) if observes else self._records.get(job)
        if record is None:
            return False
        # ``round`` numbers a member's requests, so this one has already been answered.
        if member in record.answers and participant.round <= record.answers[member].request_number:
            self.resend_reply(member, peer, participant.round)
            return True
        record.answers.pop(member, None)
        earlier = record.waiting.pop(member, None)
        # A time to live of 0 withdraws the request.
        if observes and not request.ttl_s:
            self._outbox.acknowledge(peer, Ack(KIND_OF[QuorumRequest], request.token))
        # A member that has made a regular request already counts toward quorums, and cannot observe.
        elif observes and not member.has_requested:
            member.request_peer = peer
            record.waiting[member] = _Request(
                participant, earlier.asked_at if earlier else now, now + request.ttl_s
            )
            self._members.mark_changed(job.job_id)  # schedule a check of the observer's timeout
            # Answer a retry, because a client reconnects if it receives nothing.
            if earlier is not None:
                self._outbox.send(peer, QuorumWaiting(Reason.QUORUM_STANDS, have=0, need=1, missing=()))
        return observes

    def resend_reply(self, member: Member, peer: bytes, round: int) -> None:
        """Resend the reply to the member's request number ``round``, if that reply was a transfer quorum."""
        record = self._records.get(self._members.jobs[member.job_id])
        if record is not None and member in record.answers and record.answers[member].request_number == round:
            self._outbox.send(peer, QuorumFormed(self._ids.epoch, record.answers[member].quorum))

    def are_waiting(self, job: Job) -> bool:
        """Return whether an observer is waiting for the job to reach a step boundary."""
        record = self._records.get(job)
        return record is not None and any(_sources_for(job, *waiting) for waiting in record.waiting.items())

    def start_transfers(self, job: Job, now: float, *, can_form_quorum: bool) -> list[Member]:
        """Send a transfer quorum to the observers whose sources are ready, and return those sources.

        Args:
            can_form_quorum: whether a regular quorum could form now. If so, use only the sources that are
                ready, because waiting for the others would delay training.
        """
        record = self._records.get(job)
        if record is None or not record.waiting:
            return []
        record.answers = {member: answer for member, answer in record.answers.items() if member.live}
        served: list[Member] = []
        sources: dict[Member, Participant] = {}
        for member, request in list(record.waiting.items()):
            ahead = _sources_for(job, member, request)
            ready = {
                source: source.request for source in ahead if source.request and not source.request.stops
            }
            if not member.live or now >= request.expires_at:
                del record.waiting[member]
            elif ready and (can_form_quorum or len(ready) == len(ahead)):
                served.append(member)
                sources |= ready
            elif not ahead or job.shrink_only or self._has_timed_out(job, request, now):
                # No source is available, or the job admits no new replicas. List the sources' last known
                # requests without their addresses, so that the observer learns the job's step but does not
                # try to fetch their state.
                unavailable_sources = [
                    source.health.last_request._replace(ranks=())
                    for source in ahead
                    if source.health.last_request
                ]
                self._send(job, record, [member], sources={}, unavailable_sources=unavailable_sources)
        # At the same step, the state that a later quorum has committed is the newer one.
        newest = max([(source.step, source.committed_in) for source in sources.values()], default=None)
        sources = {m: source for m, source in sources.items() if (source.step, source.committed_in) == newest}
        if served:
            self._send(job, record, served, sources, unavailable_sources=[])
        return list(sources)

    def _has_timed_out(self, job: Job, request: _Request, now: float) -> bool:
        progress = job.health.progress
        limit_s = self._wait_s + EXTRA_WAIT_STEPS * (progress.step_s or 0.0)
        return min(now - request.asked_at, progress.gap_s(now)) > limit_s

    def _send(
        self,
        job: Job,
        record: _Record,
        observers: list[Member],
        sources: dict[Member, Participant],
        unavailable_sources: list[Participant],
    ) -> None:
        requesting = sources | {member: record.waiting.pop(member).participant for member in observers}
        # Checksums and stop requests are left to the regular quorum, because this one runs no step.
        participants = [
            participant._replace(
                data=split_checksum(participant.data)[0], stops=StopScope.NONE, stop_reason="", report=None
            )
            for participant in sorted(
                [*requesting.values(), *unavailable_sources], key=lambda participant: participant.replica_id
            )
        ]
        directive = Directive(observers=tuple([member.replica_id for member in observers]))
        # A transfer quorum runs no collectives, so it needs no ID.
        quorum = Quorum(QuorumId(0, 0), job.job_id, tuple(participants), directive=directive)
        record.answers |= {member: _Answer(request.round, quorum) for member, request in requesting.items()}
        peers = tuple([member.request_peer for member in requesting])
        self._outbox.effects.append(SendMessage(peers, QuorumFormed(self._ids.epoch, quorum)))


def _sources_for(job: Job, observer: Member, request: _Request) -> list[Member]:
    """Return the healthy replicas that are ahead of ``observer`` and can send it their state."""
    if job.last_quorum is None:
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
