"""Handles ``Hello``, the message with which each rank joins a job or reconnects to the lighthouse.

``admission`` decides whether to accept a Hello, and this module applies the decision. For a replica A with
two ranks:

1. Rank 0 sends a Hello, whose ``token`` identifies its process. A becomes a ``Member`` with a new
   incarnation, and a ``Slot`` for that rank. Rank 1's Hello adds the second slot.
2. Each rank's *listener*, the helper that sends its heartbeats, sends a Hello too, with the same token and a
   unique pub/sub ``topic``. It is welcomed once it has subscribed to failure notifications under that topic.
3. The lighthouse restarts, with a higher epoch and no state. A's next Hello has a ``claim``: the incarnation
   that it wants to keep, and its last quorum, which included B.
4. ``_restore_quorum`` adds B as *suspect* (possibly failed). Unless B reconnects in time, ``expire`` marks it
   as failed.
"""

from __future__ import annotations

from procguard.lighthouse import admission
from procguard.lighthouse.admission import Admission
from procguard.lighthouse.events import LighthouseOptions, Outbox
from procguard.lighthouse.heartbeats import Leases
from procguard.lighthouse.ids import IdSequence
from procguard.lighthouse.member_list import MemberList, drop_oldest
from procguard.lighthouse.members import Job, Member, Slot, Trigger
from procguard.lighthouse.quorum.standing import StandingQuorum
from procguard.lighthouse.rendezvous.requests import JOB_PREFIX
from procguard.lighthouse.timers import Timer, Timers, reconnect_timeout_s
from procguard.wire.messages import (
    Cause,
    CauseKind,
    Hello,
    Incarnation,
    Notice,
    QuorumClaim,
    QuorumId,
    Regroup,
    Rejected,
    Rejoin,
    Welcome,
)
from procguard.wire.snapshot_messages import MemberState

TOPICS_MAX = 20_000


class JoinRequests:
    """Admits or rejects each ``Hello``, and replies with ``Welcome`` if it is admitted."""

    def __init__(
        self,
        options: LighthouseOptions,
        members: MemberList,
        leases: Leases,
        ids: IdSequence,
        timers: Timers,
        outbox: Outbox,
    ) -> None:
        self._options = options
        self._members = members
        self._leases = leases
        self._ids = ids
        self._timers = timers
        self._outbox = outbox
        self._subscribed_topics: dict[bytes, None] = {}
        self._deferred_welcomes: dict[bytes, tuple[bytes, Hello]] = {}
        """The connection and ``Hello`` message of each listener that has yet to subscribe, by topic."""

    def hello(self, peer: bytes, hello: Hello, now: float) -> None:
        # The sender may have known a lighthouse with a higher epoch, which new IDs must exceed.
        self._ids.observe(hello.epoch, hello.replica_id)
        known = self._members.by_token.get(hello.token)
        if known is not None and _rank_key(known) != (hello.job_id, hello.replica_id, hello.group_rank):
            self._outbox.counters["hellos of a token under a second name"] += 1
            return
        rejected = self._precheck(hello)
        if rejected:
            self._outbox.send(peer, rejected)
            return
        job = self._members.jobs.get(hello.job_id)
        if job is None:
            job = Job(hello.job_id, self._min_replicas(hello), self._options.health.stall_timeout_s)
            job.observing = self._outbox.observing
            self._members.jobs[hello.job_id] = job
        self._admit(peer, hello, job, now)

    def _precheck(self, hello: Hello) -> Rejected | None:
        if hello.token in self._members.dead_tokens:
            return admission.reported_dead(self._members.dead_tokens[hello.token])
        unsupported = admission.validate_hello(hello)
        if unsupported:
            return unsupported
        job = self._members.jobs.get(hello.job_id)
        if job is None:
            full = len(self._members.jobs) >= admission.JOBS_MAX
            return admission.limit_reached("jobs", admission.JOBS_MAX) if full else None
        requested = self._min_replicas(hello)
        others = any(m.live and m.replica_id != hello.replica_id for m in job.members.values())
        if others and hello.min_replicas and requested != job.min_replicas:
            return admission.min_replicas_conflict(job.job_id, requested, job.min_replicas)
        if hello.replica_id not in job.members and len(job.members) >= admission.MEMBERS_MAX:
            return admission.limit_reached("members of this job", admission.MEMBERS_MAX)
        return None

    def _min_replicas(self, hello: Hello) -> int:
        return max(hello.min_replicas, self._options.min_replicas)

    def _admit(self, peer: bytes, hello: Hello, job: Job, now: float) -> None:
        """Apply the decision of ``admission``. ``existing`` is the member that has the sender's replica ID.

        ``REJOIN`` tells the sender that its claim has ended. ``RESUME`` (the same process) and ``JOIN_GROUP``
        (another rank) keep ``existing``. The other admissions create a member, with a new incarnation
        (``JOIN``) or the claimed one (``ADOPT``). Those with ``SUPERSEDE`` first mark ``existing`` as failed.
        """
        existing = job.members.get(hello.replica_id)
        admitted = admission.admit(hello, existing, job.notices.latest_for(hello.replica_id), self._ids.epoch)
        rejected = admission.rejection(admitted, hello, existing)
        if rejected:
            self._outbox.send(peer, rejected)
            return
        if admitted is Admission.REJOIN:
            assert hello.claim is not None
            claimed = hello.claim.incarnation
            self._outbox.send(peer, Rejoin(hello.token, claimed, job.cause_of_end(hello.replica_id, claimed)))
            return
        if admitted in (Admission.SUPERSEDE_AND_JOIN, Admission.SUPERSEDE_AND_ADOPT):
            assert existing is not None
            self._members.end(existing, Trigger.SUPERSEDED, Cause(CauseKind.SUPERSEDED), now)
        if admitted in (Admission.RESUME, Admission.JOIN_GROUP):
            assert existing is not None
            member = existing
            self._attach(member, peer, hello, now)
        else:
            member = self._join_and_attach(job, peer, hello, now)
        # If the job has no other members, its ``min_replicas`` may be left over from an earlier run. In that
        # case, reset the value even if the Hello does not specify one.
        if hello.min_replicas or len(job.members) == 1:
            job.min_replicas = self._min_replicas(hello)
        if hello.claim and hello.claim.quorum:
            self._restore_quorum(job, hello.claim.quorum, member, now)
        self._members.mark_changed(job.job_id)
        self._welcome(peer, hello, member)

    def _attach(self, member: Member, peer: bytes, hello: Hello, now: float) -> None:
        """Give the sender its slot in ``member``, and start its heartbeat timeout."""
        slot = member.slots.get(hello.group_rank) or self._new_slot(member, hello, now)
        self._update_slot(slot, hello, peer)
        self._leases.grant(slot, now)

    def _join_and_attach(self, job: Job, peer: bytes, hello: Hello, now: float) -> Member:
        try:
            member = self._join(job, hello, now)
            self._attach(member, peer, hello, now)
        except Exception:
            # A member without a heartbeat timeout would keep its ID, and its launchers waiting, forever.
            if (incomplete := job.members.get(hello.replica_id)) and incomplete.live:
                cause = Cause(CauseKind.CONNECTION_LOST, text="the lighthouse had an internal error")
                self._members.end(incomplete, Trigger.LEASE_EXPIRED, cause, now)
            raise
        return member

    def _join(self, job: Job, hello: Hello, now: float) -> Member:
        """Create a member, carry over what is known of its process, and assign it to a launch."""
        # A known token means that the same process rejoins after an eviction.
        earlier = self._members.by_token.get(hello.token)
        if job.standing is not None and earlier is not None:
            job.standing.on_member_rejoin(earlier.member.replica_id, earlier.member.incarnation)
        member = self._new_member(hello, now)
        if earlier is not None:
            # This timeout doubles with each eviction for slow first steps, which a rejoin must not undo.
            member.health.warmup_timeout_s = earlier.member.health.warmup_timeout_s
        # Jobs with this prefix are rendezvous of nodes, which track their outcome themselves.
        if not job.job_id.startswith(JOB_PREFIX):
            self._members.launches.joined(job, member, hello, earlier.member if earlier else None)
        return member

    def _new_member(self, hello: Hello, now: float) -> Member:
        """Add a member. A reconnecting member keeps its incarnation."""
        incarnation = hello.claim.incarnation if hello.claim else Incarnation(*self._ids.next())
        # A reconnecting replica group stays suspect until all of its ranks are back.
        awaits_ranks = hello.claim is not None and hello.group_world_size > 1
        state = MemberState.SUSPECT if awaits_ranks else MemberState.ALIVE
        member = Member(hello.job_id, hello.replica_id, incarnation, state, now)
        member.group_run = hello.group_run
        member.group_world_size = hello.group_world_size
        member.provenance = hello.provenance
        member.prior_requests = hello.rounds
        member.has_auto_timeout = hello.has_auto_timeout
        self._members.add(member)
        return member

    def _new_slot(self, member: Member, hello: Hello, now: float) -> Slot:
        slot = Slot(member, hello, now)
        member.slots[hello.group_rank] = slot
        self._members.by_token[hello.token] = slot
        reconnected = hello.claim is not None
        if reconnected:
            # Extend the reconnect timeouts while ranks keep arriving, which takes long in a large job.
            self._timers.reconnected(now, reconnect_timeout_s(self._options.settings))
        if member.complete:
            self._timers.stop(Timer.RECONNECT, member)
            verb = "reconnected as" if reconnected else "joined as"
            size = f", {member.group_world_size} ranks" if member.group_world_size > 1 else ""
            text = f"Replica {member.replica_id} {verb} incarnation {member.incarnation}{size}"
            self._outbox.log(text, member.job_id, member.replica_id)
        elif reconnected and not self._timers.is_running(Timer.RECONNECT, member):
            self._start_reconnect_timer(member, now)
        return slot

    def _restore_listener(self, slot: Slot) -> None:
        """Fall back to a previous listener of this rank, if one is still subscribed.

        When a listener dies, the trainer starts a temporary listener thread and then a new listener process.
        If their Hellos arrive out of order, the lighthouse wrongly records the thread as the current
        listener. It must then switch back to the process when the thread exits.
        """
        while slot.previous_listeners:
            listener = slot.previous_listeners.pop()
            if listener.topic in self._subscribed_topics:
                self._members.set_topic(slot, listener.topic)
                slot.topic = listener.topic
                slot.listener_peer = listener.peer
                slot.member.group_address = listener.group_address or slot.member.group_address
                return

    def _update_slot(self, slot: Slot, hello: Hello, peer: bytes) -> None:
        """Update a rank from a Hello, unless the Hello comes from a stale listener.

        Each listener has its own connection, so a Hello can arrive after its sender has exited and been
        replaced. A Hello carries the address to which the group's other ranks connect, and a stale address
        must not overwrite the current one.
        """
        # Only a listener's Hello has a topic, and only a live listener is subscribed to it.
        if hello.topic:
            is_subscribed = hello.topic in self._subscribed_topics
            current_is_subscribed = slot.topic in self._subscribed_topics
            was_replaced = any(listener.topic == hello.topic for listener in slot.previous_listeners)
            if was_replaced:
                if is_subscribed and not current_is_subscribed:
                    self._restore_listener(slot)
                return
            if current_is_subscribed and not is_subscribed:
                return  # the sender has exited, or else ``subscribed`` applies its Hello later
            self._members.set_topic(slot, hello.topic)
        slot.update(hello, peer)
        if hello.group_address:
            slot.member.group_address = hello.group_address

    def _welcome(self, peer: bytes, hello: Hello, member: Member) -> None:
        """Send ``Welcome``. If the recipient is a listener, first wait for its subscription.

        A listener that started work before subscribing could miss a failure notification.
        """
        topic = hello.topic
        if topic and topic not in self._subscribed_topics:
            self._deferred_welcomes[topic] = peer, hello
            drop_oldest(self._deferred_welcomes, TOPICS_MAX)
        else:
            self._send_welcome(peer, member)

    def _send_welcome(self, peer: bytes, member: Member) -> None:
        seq = self._members.jobs[member.job_id].notices.seq
        options = self._options
        welcome = Welcome(self._ids.epoch, member.incarnation, options.notice_port, seq, options.settings)
        self._outbox.send(peer, welcome)

    def is_subscribed(self, topic: bytes) -> bool:
        return topic in self._subscribed_topics

    def subscribed(self, topic: bytes) -> None:
        self._subscribed_topics[topic] = None
        drop_oldest(self._subscribed_topics, TOPICS_MAX)
        if topic not in self._deferred_welcomes:
            return
        peer, hello = self._deferred_welcomes.pop(topic)
        slot = self._members.by_token.get(hello.token)
        if slot is not None and slot.member.live:
            self._update_slot(slot, hello, peer)
            self._send_welcome(peer, slot.member)

    def unsubscribed(self, topic: bytes) -> None:
        """Handle the end of a subscription, which means that the listener has exited or disconnected."""
        self._subscribed_topics.pop(topic, None)
        slot = self._members.by_topic.get(topic)
        if slot is not None:
            self._restore_listener(slot)

    # --- recovery after a lighthouse restart

    def _restore_quorum(self, job: Job, quorum: QuorumClaim, reporter: Member, now: float) -> None:
        """Restore the quorum that ``reporter`` was in before the restart.

        Members may report different quorums. Compared with the one that is known, this one is:

        - older: its members must stop using it.
        - of the same ID: it has the same members, so only keep the later ``formation``. That field numbers
          the standing quorums, and is 0 for a single-step quorum.
        - newer: it replaces the known one, and its other members are awaited.
        """
        is_first_report = not reporter.has_requested
        if is_first_report and reporter.launch is not None and not reporter.launch.has_trained:
            # The reporter was in a quorum, so the job should wait for its state before using an older one.
            reporter.launch.holders[reporter.replica_id] = reporter
        reporter.has_requested = True
        known = job.last_quorum or QuorumClaim(QuorumId(0, 0), ())
        # This lighthouse has formed that quorum itself, so there is nothing to restore.
        if quorum.quorum_id.epoch >= self._ids.epoch:
            return
        if quorum.quorum_id < known.quorum_id:
            self._invalidate_if_standing(job, quorum)
            return
        if quorum.quorum_id == known.quorum_id:
            if quorum.formation > known.formation:
                self._set_last_quorum(job, quorum, now)
            return
        self._invalidate_if_standing(job, known)
        job.is_quorum_restored = True
        job.is_restored_quorum_invalid = False
        job.formed_at = now
        self._set_last_quorum(job, quorum, now)
        for replica_id, incarnation in quorum.members:
            is_from_this_epoch = incarnation.epoch >= self._ids.epoch
            if not is_from_this_epoch and not job.has_ended(replica_id, incarnation):
                self._restore_member(job, replica_id, incarnation, reporter, now)

    def _set_last_quorum(self, job: Job, quorum: QuorumClaim, now: float) -> None:
        job.last_quorum = quorum
        job.standing = None
        if quorum.formation:
            job.standing = StandingQuorum(quorum, self._options.settings, now)
            # If a member has already ended, its failure notification has told the others to leave this
            # quorum.
            job.standing.is_departure_published = any(job.has_ended(*member) for member in quorum.members)

    def _invalidate_if_standing(self, job: Job, quorum: QuorumClaim) -> None:
        """Make the members of an outdated standing quorum stop using it immediately."""
        if quorum.formation:
            job.notices.regroup(Regroup(quorum.quorum_id, quorum.formation, at_step=0, is_over=True))

    def _restore_member(
        self, job: Job, replica_id: str, incarnation: Incarnation, reporter: Member, now: float
    ) -> None:
        """Add a member of a restored quorum as suspect, unless it has already reconnected.

        If the group has since restarted, only publish a failure notification for ``incarnation``.
        """
        existing = job.members.get(replica_id)
        superseded = Cause(CauseKind.SUPERSEDED)
        if existing is not None and existing.live:
            if existing.incarnation > incarnation:
                job.notices.add(Notice(replica_id, incarnation, superseded, 0))
                return
            if existing.incarnation == incarnation or existing is reporter:
                return
            self._members.end(existing, Trigger.SUPERSEDED, superseded, now)
        if existing is None and len(job.members) >= admission.MEMBERS_MAX:
            return
        absent = Member(job.job_id, replica_id, incarnation, MemberState.SUSPECT, now)
        absent.has_requested = True
        self._members.add(absent)
        self._start_reconnect_timer(absent, now)

    def _start_reconnect_timer(self, member: Member, now: float) -> None:
        self._timers.start(Timer.RECONNECT, member, now, reconnect_timeout_s(self._options.settings))

    def expire(self, member: Member, now: float) -> None:
        """Mark a member as failed because some of its ranks did not reconnect in time."""
        self._members.end(member, Trigger.RECONNECT_EXPIRED, Cause(CauseKind.LOST_IN_RESTART), now)


def _rank_key(slot: Slot) -> tuple[str, str, int]:
    return slot.member.job_id, slot.member.replica_id, slot.group_rank
