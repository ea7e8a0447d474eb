"""How the lighthouse (the quorum server) handles quorum requests.

``Core`` calls ``request`` for each message, and then ``invalidate_standing`` and ``decide`` for each job that
is marked as changed. With replicas (*members*) A and B:

1. Both request a quorum before step 10. A request's ``round`` is its sequence number, which a retry repeats.
2. In ``decide``, three parties must agree: ``rules`` counts the members, ``HealthMonitor.admit`` may
   quarantine some, and ``QuorumGate`` may wait for a newer state or find that the job has ended.
3. ``_form`` answers both. They have the same state and allow reuse (``can_stand``), so this is a standing
   quorum: they train without further requests.
4. An operator drains B, which sets its ``stop_scope``. B has not been told, so that is an ``unsent_stop``.
   ``invalidate_standing`` announces a step at which both must request a quorum again.
5. That quorum tells B in its ``stops`` field, and sets ``stop_sent_step``. B now ``is_leaving``, so A's next
   quorum does not wait for it.

A *restored* quorum was formed by an earlier lighthouse and reported by its members. An *observer* is a
starting replica that only fetches the state. A request with ``shrink_only`` keeps new replicas out. A
quorum's ``directive`` has additional instructions for its members.

``Core`` also calls the other public methods, mostly from its timers. When the *join timeout* ends the wait
for slow members, it sets ``job.join_timeout_expired`` for the next ``decide``.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence

from procguard.lighthouse.events import Outbox, SendMessage
from procguard.lighthouse.health.hangs import mark_hung
from procguard.lighthouse.health.monitor import Deferral, HealthMonitor
from procguard.lighthouse.ids import IdSequence
from procguard.lighthouse.incidents.feed_events import add_divergence
from procguard.lighthouse.member_list import MemberList
from procguard.lighthouse.members import Job, Member
from procguard.lighthouse.outcome.quorum_gate import QuorumGate, QuorumStart
from procguard.lighthouse.quorum import rules
from procguard.lighthouse.quorum.observers import Observers
from procguard.lighthouse.quorum.rules import Conditions, Formed, MemberStatus, Waiting
from procguard.lighthouse.quorum.standing import CONFIRMED_EXIT_CAUSES, StandingQuorum
from procguard.lighthouse.timers import Timer, Timers, reconnect_timeout_s
from procguard.system.text import join_names
from procguard.wire.divergence import divergence_among
from procguard.wire.messages import (
    Ack,
    AnswerWanted,
    Divergence,
    Drain,
    Excluded,
    Participant,
    Quorum,
    QuorumClaim,
    QuorumFormed,
    QuorumId,
    QuorumRequest,
    Reason,
    Settings,
    StopScope,
)
from procguard.wire.protocol import KIND_OF
from procguard.wire.snapshot_messages import MemberState

RANK_ENTRIES_PER_S = 4_000_000
"""A conservative estimate of how many rank entries per second the lighthouse can send.

A quorum message contains one entry of about 100 bytes per rank, so this rate uses under half of a 10 Gbit/s
link.
"""


class QuorumRequests:
    def __init__(
        self,
        settings: Settings,
        members: MemberList,
        ids: IdSequence,
        timers: Timers,
        outbox: Outbox,
        health: HealthMonitor,
    ) -> None:
        self._health = health
        self._settings = settings
        self._members = members
        self._ids = ids
        self._timers = timers
        self._outbox = outbox
        self._gate = QuorumGate(members.launches, settings.join_timeout_s, outbox)
        self._observers = Observers(settings.observer_wait_s, members, ids, outbox)

    # --- requests

    def request(self, peer: bytes, request: QuorumRequest, now: float) -> None:
        """Handle a ``QuorumRequest``."""
        slot = self._members.find(peer, request.token)
        if slot is None:
            return
        member = slot.member
        participant = request.participant
        if (
            not member.live
            or participant.incarnation != member.incarnation
            or participant.replica_id != member.replica_id
        ):
            self._members.send_rejoin(peer, slot, participant.incarnation)
            return
        if not member.complete or len(participant.ranks) != member.group_world_size:
            self._outbox.counters["quorum requests that do not speak for every rank"] += 1
            return
        job = self._members.jobs[member.job_id]
        if self._observers.handle_request(job, member, peer, request, now):
            return
        is_outdated = participant.round < (member.request.round if member.request else member.answered_round)
        if not is_outdated:  # do not reply on a stale request's connection, which may have closed
            member.request_peer = peer
        if participant.round == member.answered_round and member.answer is not None:
            self._answer_retry(peer, member, member.answer, now)
            return
        if is_outdated:
            self._outbox.counters["quorum requests of an older round"] += 1
            return
        # A time to live of 0 withdraws the request.
        if not request.ttl_s:
            self._withdraw(peer, member, request, now)
            return
        participant = self._health.on_quorum_request(job, member, participant, now)
        is_new = member.request is None
        if is_new:
            member.begin_request(participant, now)
            job.requests_missing -= 1
        self._outbox.defer(self._record_request, job, member, request, member.answer, is_new, now)
        member.has_requested = True
        member.request = participant
        member.request_expires_at = now + request.ttl_s
        member.step = participant.step
        # Evaluating the rules for every request would be slow in a large job, so wait until one can matter.
        if job.requests_missing <= 0 or participant.shrink_only or job.has_standing_quorum:
            self._members.mark_changed(job.job_id)

    def _answer_retry(self, peer: bytes, member: Member, answer: Quorum, now: float) -> None:
        """Resend a quorum, unless the original may still be in transit on the same connection.

        Each participant receives a list of all ranks, so answering a thousand replicas of eight ranks each
        means sending nearly a gigabyte. Duplicate answers would only add to that backlog.
        """
        destination = peer, self._ids.epoch
        if destination != member.answered_to or now >= member.answered_at + _estimate_send_time_s(answer):
            member.answered_to = destination
            member.answered_at = now
            self._outbox.send(peer, QuorumFormed(self._ids.epoch, answer))

    def _record_request(
        self,
        job: Job,
        member: Member,
        request: QuorumRequest,
        last_answer: Quorum | None,
        is_new: bool,
        now: float,
    ) -> None:
        self._timers.start(Timer.REQUEST, member, now, request.ttl_s)
        if is_new:
            with self._outbox.observing:
                job.incidents.record_request(request.participant, last_answer, now)

    def _withdraw(self, peer: bytes, member: Member, request: QuorumRequest, now: float) -> None:
        """Cancel a member's quorum request, and acknowledge it so that the member can leave the job."""
        participant = request.participant
        if participant.stops:
            self._record_own_stop(member, participant)
        self._outbox.defer(self._timers.stop, Timer.REQUEST, member)
        self._outbox.acknowledge(peer, Ack(KIND_OF[QuorumRequest], request.token))
        if member.request is not None:
            self.expire(member, now)

    def _record_own_stop(self, member: Member, participant: Participant) -> None:
        """Record that a member stops without a last quorum, and pass on a stop of the whole job."""
        # A request to stop the whole job overrides a request to stop one replica.
        stops, reason = max(
            (member.stop_scope, member.stop_reason), (participant.stops, participant.stop_reason)
        )
        member.stop_scope = stops
        member.stop_reason = reason
        member.stop_sent_step = participant.step
        self._members.mark_changed(member.job_id)
        if stops is StopScope.JOB:  # peers receive the stop request with their next quorum
            for other in self._members.jobs[member.job_id].live():
                if other.stop_scope is not StopScope.JOB and not other.is_leaving:
                    other.stop_scope = stops
                    other.stop_reason = reason
                    other.stop_sent_step = None

    def repeat_answer(self, peer: bytes, wanted: AnswerWanted, now: float) -> None:
        """Resend a cached quorum to a member that reports not having received it."""
        slot = self._members.by_token.get(wanted.token)
        if slot is None or slot.member.incarnation != wanted.incarnation:
            return
        self._observers.resend_reply(slot.member, peer, wanted.round)
        if slot.member.answer is not None and slot.member.answered_round == wanted.round:
            self._outbox.send(peer, QuorumFormed(self._ids.epoch, slot.member.answer))

    def expire(self, member: Member, now: float) -> None:
        """Drop a member's quorum request after it has timed out or been withdrawn."""
        member.end_request(now)
        self._members.mark_changed(member.job_id)

    # --- the standing quorum

    def poll_standing_quorum(self, job: Job, now: float) -> None:
        """Track the standing quorum's step, and schedule ``decide`` if a new quorum may be needed."""
        standing = job.standing
        if standing is None:
            return
        standing.observe_step(_max_reported_step(job, standing), now)
        if _pending_requests(job) or _has_departing_member(job, standing):
            self._members.mark_changed(job.job_id)

    def invalidate_standing(self, job: Job, standing: StandingQuorum, now: float) -> None:
        """Invalidate the standing quorum if there is a new quorum request or a member has to stop.

        The message that informs the members is queued in ``job.notices``. The caller must flush that queue.
        """
        requesting = _pending_requests(job)
        steps = [
            participant.step
            for participant in requesting
            if standing.has_member(participant.replica_id, participant.incarnation)
        ]
        has_joiner = bool(requesting) or self._observers.are_waiting(job)
        regroup = None
        # A member's request ends the quorum now, because every step needs all members. Other changes are
        # scheduled for a later step, so that no step is lost.
        if steps:
            regroup = standing.on_member_request(min(steps), now)
        elif (has_joiner and not job.shrink_only) or _has_departing_member(job, standing):
            regroup = standing.schedule_regroup(_max_reported_step(job, standing), now)
        # No message is needed if a failure notification has ended the quorum, or all members have sent
        # requests.
        if regroup is not None and not standing.is_departure_published and len(steps) < len(standing.members):
            job.notices.regroup(regroup)

    # --- decisions

    def decide(self, job: Job, now: float) -> None:
        """Form the job's next quorum if possible. Otherwise record why it has to wait."""
        standing = job.standing
        conditions = Conditions(
            min_replicas=job.min_replicas,
            settling=self._timers.is_running(Timer.SETTLE),  # members are still reconnecting after a restart
            # The rules wait for the members of a restored quorum to reconnect, unless none of them can.
            is_quorum_restored=job.is_quorum_restored and not _previous_quorum_is_gone(job),
            join_timeout_expired=job.join_timeout_expired,
            is_quorum_in_use=standing is not None and standing.may_be_training(now),
        )
        # A rejoining replica cannot request a quorum until all of its ranks are back, so it is not counted.
        live = [member for member in self._health.eligible(job, now) if not member.is_rejoining]
        requests = [member.request if member.state is MemberState.ALIVE else None for member in live]
        outcome: Formed | Waiting | None = rules.decide_fast_path(requests, conditions)
        if outcome is None:
            outcome = rules.decide(self._statuses(job, live, now), job.last_quorum, conditions)
        job.join_timeout_expired = False
        # A *source* is a member that sends its state to an observer.
        # The sources' requests were answered with the transfer. They send new ones when it is done.
        if sources := self._observers.start_transfers(job, now, can_form_quorum=isinstance(outcome, Formed)):
            for member in sources:
                member.end_request(now)
                self._timers.stop(Timer.REQUEST, member)
            self._set_waiting(job, None, now)
        elif not isinstance(outcome, Formed):
            self._wait_or_reject(job, outcome, live, now)
        else:
            self._form_if_admitted(job, outcome, conditions, now)

    def _form_if_admitted(self, job: Job, outcome: Formed, conditions: Conditions, now: float) -> None:
        """Form the quorum that the rules allow, unless the health checks or the job's launch delay it."""
        if rejections := self._gate.reject_left_behind(job, outcome.participants):
            for participant, rejection in rejections:
                self._reject_alone(job, participant, rejection, now)
            job.join_timeout_expired = conditions.join_timeout_expired
            self.decide(job, now)
            return
        admitted = self._health.admit(job, outcome.participants, now)
        if isinstance(admitted, list):
            start = self._gate.admit_quorum(job, admitted, now)
            if isinstance(start, Waiting):
                self._set_waiting(job, start, now)
            else:
                self._form(job, Formed(tuple(admitted), outcome.excluded), start, now)
        elif admitted is Deferral.MEMBERS_CHANGED:
            # Decide again with the new set of members, without waiting for the join timeout a second time.
            job.join_timeout_expired = conditions.join_timeout_expired
            self.decide(job, now)
        elif isinstance(admitted, Waiting):
            self._set_waiting(job, admitted, now)
        else:  # a backoff after failed steps: no member is missing, and a timer leads to the next decision
            self._set_waiting(job, None, now)

    def _wait_or_reject(self, job: Job, waiting: Waiting, live: Sequence[Member], now: float) -> None:
        """Let the members wait for a quorum, unless the peers that they lack have finished the job."""
        if waiting.reason is Reason.TOO_FEW_REPLICAS and not waiting.missing:
            participants = tuple([member.request for member in live if member.request])
            decision = self._gate.reject_too_few(job, participants, now)
            if isinstance(decision, QuorumStart):
                # The rejection is delivered as a quorum whose directive forbids training.
                self._form(job, Formed(participants, ()), decision, now)
                return
            waiting = decision or waiting
        self._set_waiting(job, waiting, now)

    def _reject_alone(self, job: Job, participant: Participant, rejection: QuorumStart, now: float) -> None:
        """Forbid one member to train, in a quorum of its own that does not become the job's last quorum."""
        quorum_id = QuorumId(*self._ids.next())
        self._answer(job, Quorum(quorum_id, job.job_id, (participant,), directive=rejection.directive()), now)
        self._timers.stop(Timer.REQUEST, job.members[participant.replica_id])

    def answer_quarantined(self, job: Job, now: float) -> None:
        """Tell each quarantined (unhealthy) replica either to run a test step on its own or to exit."""
        for member in self._health.due_for_trial(job, now):
            assert member.request is not None
            directive = self._health.trial_directive(member)
            # A quorum of this member alone. It has no real ID, and does not become the job's last quorum.
            trial = Quorum(
                QuorumId(0, 0), job.job_id, _with_stop_requests(job, [member.request]), directive=directive
            )
            self._answer(job, trial, now)
            self._timers.stop(Timer.REQUEST, member)

    def _set_waiting(self, job: Job, waiting: Waiting | None, now: float) -> None:
        """Record why no quorum can form yet, and update the timers. Pass None when the wait is over."""
        # The join timeout runs only while a quorum could form, and is waiting for slower members.
        stragglers = waiting is not None and waiting.only_for_stragglers
        # Members that wait after a lighthouse restart may be deadlocked. See ``invalidate_restored_quorum``.
        unanswered = (
            waiting is not None
            and waiting.have > 0
            and job.is_quorum_restored
            and not job.is_restored_quorum_invalid
        )
        self._timers.run_while(stragglers, Timer.JOIN, job, now, self._settings.join_timeout_s)
        self._timers.run_while(
            unanswered, Timer.RESTORED_QUORUM, job, now, reconnect_timeout_s(self._settings)
        )
        job.waiting = waiting
        job.requests_missing = waiting.need - waiting.have if waiting else 0

    def notify_waiting(self, job: Job, now: float) -> None:
        """Tell waiting members why no quorum has formed yet, and deliver any pending stop requests."""
        requesting = [member for member in job.live() if member.request]
        if not requesting:
            return
        self.decide(job, now)
        if job.waiting:
            peers = tuple([member.request_peer for member in requesting])
            self._outbox.effects.append(SendMessage(peers, job.waiting.message()))
        for member in requesting:
            if member.request and member.unsent_stop:
                drain = Drain(
                    job.job_id, member.replica_id, member.incarnation, member.unsent_stop, member.stop_reason
                )
                self._outbox.send(member.request_peer, drain)

    def invalidate_restored_quorum(self, job: Job) -> None:
        """Break a possible deadlock by invalidating the quorum that predates a lighthouse restart.

        The lighthouse may have restarted partway through sending that quorum. The members that received the
        quorum are then blocked in a collective, while the others are still waiting for the quorum. After the
        invalidation, all members request a new quorum, which is harmless even if none was blocked.
        """
        assert job.last_quorum is not None
        members = [m for m in job.live() if (m.replica_id, m.incarnation) in job.last_quorum.members]
        if not job.is_quorum_restored or not any(m.request for m in members):
            return
        job.is_restored_quorum_invalid = True
        absent = [m for m in members if not m.request]
        for member in absent:
            # This ID is newer than that of any quorum from before the restart.
            self._exclude(member, QuorumId(self._ids.epoch, 0))
        names = join_names([m.replica_id for m in absent])
        text = (
            f"Quorum {job.last_quorum.quorum_id} from before the restart was invalidated: no quorum request "
            f"from {names}"
        )
        self._outbox.log(text, job.job_id)

    def _statuses(self, job: Job, live: Sequence[Member], now: float) -> list[MemberStatus]:
        join_timeout_s = self._settings.join_timeout_s
        was_in = frozenset(job.last_quorum.members) if job.last_quorum else frozenset()
        if any(m.request and (m.replica_id, m.incarnation) in was_in for m in live):
            # A member of the previous quorum has requested a new one, so the previous step has ended. Members
            # that were told to stop after that step will send no more requests, so do not wait for them.
            live = [member for member in live if not member.is_leaving]
        for member in live:
            member.update_idle_time(now)
        mark_hung(live, join_timeout_s, now)
        return [
            MemberStatus(
                m.replica_id,
                m.incarnation,
                suspect=m.state is MemberState.SUSPECT,
                request=m.request,
                counts_toward_majority=m.has_requested and not m.overdue(now, join_timeout_s),
                is_hung=m.is_hung,
            )
            for m in live
        ]

    # --- answers

    def _form(self, job: Job, formed: Formed, start: QuorumStart, now: float) -> None:
        """Create the quorum and send it. Bookkeeping is deferred so that it does not delay the answer."""
        participants = _with_stop_requests(job, formed.participants)
        members = tuple([(p.replica_id, p.incarnation) for p in participants])
        last = job.last_quorum
        is_new = last is None or last.quorum_id.epoch != self._ids.epoch or last.members != members
        # A failed step has aborted the process groups, which reconnect only under a new quorum ID.
        if last is None or is_new or max([p.commit_failures for p in participants]):
            quorum_id = QuorumId(*self._ids.next())
            job.is_quorum_restored = False
            job.formed_at = now
        else:
            quorum_id = last.quorum_id
        lease_s = self._settings.standing_lease_s if _is_reusable(participants) and not start.is_late else 0.0
        # ``formation`` numbers the standing quorums, which can share an ID. 0 marks a single-step quorum.
        formation = 0
        if lease_s > 0:
            job.standing_quorum_count += 1
            formation = job.standing_quorum_count
        directive = self._health.directive(job, participants)
        # Tell the members that the job had already reached a later step, or has ended (``is_late``).
        if start.reached_step or start.is_late:
            directive = start.directive()
        quorum = Quorum(quorum_id, job.job_id, participants, formation, lease_s, directive)
        self._health.on_quorum_formed(job, quorum, now)
        self._answer(job, quorum, now)

        job.last_quorum = QuorumClaim(quorum_id, members, formation, lease_s)
        job.standing = None
        if lease_s > 0:
            job.standing = StandingQuorum(job.last_quorum, self._settings, now)
            # Record the quorum's first step now, because heartbeats may still report an earlier step.
            job.standing.observe_step(participants[0].step, now)
        for replica_id in formed.excluded:
            self._exclude(job.members[replica_id], quorum_id)
        self._outbox.defer(self._record_quorum, job, quorum, is_new, now)

    def _answer(self, job: Job, quorum: Quorum, now: float) -> None:
        peers = []
        for participant in quorum.participants:
            member = job.members[participant.replica_id]
            peers.append(member.request_peer)
            member.answered_round = participant.round
            member.answer = quorum
            member.answered_to = (member.request_peer, self._ids.epoch)
            member.answered_at = now
            member.end_request(now)
        self._outbox.effects.append(SendMessage(tuple(peers), QuorumFormed(self._ids.epoch, quorum)))

    def _record_quorum(self, job: Job, quorum: Quorum, is_new: bool, now: float) -> None:
        self._set_waiting(job, None, now)
        names = [participant.replica_id for participant in quorum.participants]
        for name in names:
            self._timers.stop(Timer.REQUEST, job.members[name])
        job.shrink_only = any(participant.shrink_only for participant in quorum.participants)
        with self._outbox.observing:
            job.incidents.record_quorum(quorum, now)
        if is_new:
            size = "1 replica" if len(names) == 1 else f"{len(names)} replicas"
            text = f"Quorum {quorum.quorum_id} of job {job.job_id}: {size} ({join_names(names)})"
            self._outbox.log(text, job.job_id)
        divergence = divergence_among(quorum.participants)
        if divergence is not None and divergence != job.divergence:
            self._report_divergence(job, divergence, now)
            with self._outbox.observing:
                add_divergence(job, quorum, divergence, now)

    def _report_divergence(self, job: Job, divergence: Divergence, now: float) -> None:
        job.divergence = divergence
        job.diverged_at = now
        self._outbox.counters["times that replicas had diverged"] += 1
        self._outbox.log(
            f"Replicas of job {job.job_id} have diverged: {divergence}", job.job_id, level=logging.WARNING
        )

    def _exclude(self, member: Member, quorum_id: QuorumId) -> None:
        """Tell a member's listeners that the job continues without it, so that it abandons its old quorum."""
        for slot in member.slots.values():
            self._outbox.send(slot.listener_peer, Excluded(slot.token, quorum_id))


def _estimate_send_time_s(quorum: Quorum) -> float:
    ranks = sum([len(participant.ranks) for participant in quorum.participants])
    return len(quorum.participants) * ranks / RANK_ENTRIES_PER_S


def _is_reusable(participants: Sequence[Participant]) -> bool:
    """Return whether a quorum can be a standing one, in which no member heals or stops."""
    step = participants[0].step
    # Two members have the same state only if the same quorum has committed their step.
    committed_in = participants[0].committed_in
    for participant in participants:
        if (
            not participant.can_stand
            or participant.stops
            or participant.step != step
            or participant.committed_in != committed_in
        ):
            return False
    # At step 0, members may still load one replica's initial state, and a diverged member may have to heal.
    return step > 0 and divergence_among(participants) is None


def _previous_quorum_is_gone(job: Job) -> bool:
    """Return whether all members of the last quorum have exited or been replaced, so that none can return."""
    members = job.last_quorum.members if job.last_quorum else ()
    # A *dissolved* replica has given one of its nodes to another replica.
    replaced = {member.replica_id for member in job.live()}.union(job.launch.dissolved if job.launch else ())
    return all(
        job.has_ended(name, incarnation)
        and (name in replaced or job.cause_of_end(name, incarnation).kind in CONFIRMED_EXIT_CAUSES)
        for name, incarnation in members
    )


def _pending_requests(job: Job) -> list[Participant]:
    return [m.request for m in job.members.values() if m.request and m.health.quarantine is None]


def _has_departing_member(job: Job, standing: StandingQuorum) -> bool:
    return any(
        member.unsent_stop is not StopScope.NONE or member.health.pending_blame is not None
        for member in job.members.values()
        if standing.has_member(member.replica_id, member.incarnation)
    )


def _with_stop_requests(job: Job, requests: Sequence[Participant]) -> tuple[Participant, ...]:
    """Return the quorum's participants, marking each one whose member has been asked to stop gracefully.

    Some trainers do not support graceful stops. A member that kept training after it was told to stop is not
    told again.
    """
    participants = []
    for request in requests:
        participant = request
        member = job.members[participant.replica_id]
        keeps_training = member.stop_sent_step is not None and participant.step > member.stop_sent_step
        if member.stop_scope > participant.stops and not keeps_training:
            participant = participant._replace(stops=member.stop_scope, stop_reason=member.stop_reason)
        member.stop_scope = participant.stops
        member.stop_reason = participant.stop_reason
        member.stop_sent_step = participant.step if participant.stops else None
        participants.append(participant)
    return tuple(participants)


def _max_reported_step(job: Job, standing: StandingQuorum) -> int:
    members = [job.members[name] for name in standing.members if name in job.members]
    return max([m.step for m in members if standing.has_member(m.replica_id, m.incarnation)], default=0)
