"""The state machine of the lighthouse (the quorum server): ``step(event, now) -> effects``.

It is deterministic and performs no I/O. An *effect* describes I/O for the caller to perform, such as sending
a message.

The event loop reads messages in batches. Handling a message updates the state and may answer the sender, but
forms no quorum. On the ``BatchEnded`` event, the core publishes each job's failures in a single notification
and tries once to form a quorum. In one *turn*, the loop reads batches until its inbox is empty or a time
limit expires. The core checks timeouts only on the ``TurnEnded`` event, so that a replica does not time out
while its heartbeat is still queued.

A lighthouse that runs inside a job can be replaced by one on another node. From the moment that this may have
happened, the core is *fenced*: it forms no more quorums, and only informs launchers that it has retired.

The *beacon* is a periodic broadcast, whose timer also drives all other periodic checks. A ``peer`` is the ID
of a connection, and a ``slot`` is one rank of a member. ``timers.Timer`` explains each timer.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import AbstractContextManager
from math import inf
from typing import Any

from procguard.lighthouse import snapshot
from procguard.lighthouse.events import (
    BatchEnded,
    Effect,
    Event,
    LighthouseOptions,
    LoopStalled,
    MessageReceived,
    Outbox,
    Publish,
    TopicSubscribed,
    TopicUnsubscribed,
    TurnEnded,
)
from procguard.lighthouse.health.monitor import HealthMonitor
from procguard.lighthouse.heartbeats import Leases
from procguard.lighthouse.ids import IdSequence
from procguard.lighthouse.incidents.accounts import Accounts
from procguard.lighthouse.join_requests import JoinRequests
from procguard.lighthouse.member_list import MemberList
from procguard.lighthouse.node_checks import NodeCheckResults
from procguard.lighthouse.node_list import NodeList
from procguard.lighthouse.outcome.launchers import Launchers
from procguard.lighthouse.outcome.launches import Launches
from procguard.lighthouse.quorum.requests import QuorumRequests
from procguard.lighthouse.rendezvous.requests import RendezvousRequests
from procguard.lighthouse.timers import Timer, Timers, reconnect_timeout_s
from procguard.wire.check_messages import CheckReport
from procguard.wire.diagnosis_messages import Diagnosis, Vitals
from procguard.wire.feed_messages import FeedAnswer, FeedRequest
from procguard.wire.messages import (
    AnswerWanted,
    Beacon,
    Blocked,
    Drain,
    Heartbeat,
    Hello,
    Kill,
    Leave,
    LookedUp,
    Lookup,
    Obituary,
    QuorumRequest,
    Regroup,
    Resync,
)
from procguard.wire.node_list_messages import ALL_LAUNCHERS, LeaseUpdate, NodeListRequest
from procguard.wire.outcome_messages import LaunchReport
from procguard.wire.rendezvous_messages import NodeReport, StoreRequest
from procguard.wire.snapshot_messages import Snapshot, SnapshotRequest

BEACON_INTERVAL_S = 0.5


class Core:
    """The state of all jobs on one lighthouse.

    Args:
        epoch: the lighthouse's generation number, which increases each time the lighthouse starts.
        now: monotonic time in seconds. Every later ``now`` must come from the same clock.

    Attributes:
        members: exposed for the simulator and tests.
        timers: exposed for the simulator and tests.
        counters: event counts since the start, by name. The event loop also updates them.
    """

    def __init__(self, options: LighthouseOptions, epoch: int, now: float) -> None:
        self.settings = options.settings
        self.timers = Timers()
        self._outbox = Outbox()
        self.counters = self._outbox.counters
        self._ids = IdSequence(epoch, self._outbox)
        launches = Launches()
        self.members = MemberList(self._ids, self.timers, self._outbox, launches)
        self._leases = Leases(options.settings, self.members, self.timers, self._outbox)
        self._joins = JoinRequests(options, self.members, self._leases, self._ids, self.timers, self._outbox)
        self._health = HealthMonitor(
            options.health, options.settings.join_timeout_s, epoch, self.members, self.timers, self._outbox
        )
        self._quorums = QuorumRequests(
            options.settings, self.members, self._ids, self.timers, self._outbox, self._health
        )
        self.rendezvous = RendezvousRequests(
            options.settings, self.members, self._leases, self._ids, self.timers, self._outbox
        )
        self._leases.should_postpone_eviction = self.rendezvous.silent_nodes.should_postpone_eviction
        self._leases.is_subscribed = self._joins.is_subscribed
        launchers = Launchers(options.settings.join_timeout_s, self.members, self._ids, self._outbox)
        self.node_list = NodeList(options, launches, self.rendezvous.runs, self._ids, self._outbox, now)
        self._accounts = Accounts(options, self.members.jobs, self.rendezvous.runs, self._outbox)
        # The lighthouse holds back its own alert for a failure while a launcher can post one with the cause.
        self._outbox.withhold = self._accounts.withhold
        self._started_at = now
        self._handlers: dict[type, Callable[[bytes, Any, float], None]] = {
            Hello: self._joins.hello,
            QuorumRequest: self._quorums.request,
            AnswerWanted: self._quorums.repeat_answer,
            Leave: self.members.leave,
            Obituary: self.members.exit_report,
            Blocked: self.members.evict_blocked,
            LaunchReport: launchers.report,
            Resync: self._resync,
            Diagnosis: self._health.on_diagnosis,
            Vitals: self._health.on_vitals,
            Lookup: self._lookup,
            NodeReport: self.rendezvous.report,
            StoreRequest: self.rendezvous.store,
            SnapshotRequest: self._snapshot_request,
            FeedRequest: self._feed_request,
            NodeListRequest: self.node_list.request,
            LeaseUpdate: self.node_list.update_lease,
            CheckReport: NodeCheckResults(self._outbox).report,
        }
        self.timers.start(Timer.BEACON, None, now, BEACON_INTERVAL_S)
        if options.restarted:
            self.timers.start(Timer.SETTLE, None, now, reconnect_timeout_s(options.settings))

    @property
    def epoch(self) -> int:
        return self._ids.epoch

    def contain_errors(self, boundary: AbstractContextManager[None]) -> None:
        """Run the bookkeeping inside ``boundary``, so that its errors do not keep quorums from forming."""
        self._outbox.observing = boundary

    def step(self, event: Event, now: float) -> tuple[Effect, ...]:
        """Process one event and return its effects. ``now`` is in monotonic seconds and must not decrease."""
        if now >= self.node_list.lease_until and self._is_fenced(now):
            if type(event) is MessageReceived and type(event.message) is NodeListRequest:
                self.node_list.request(event.peer, event.message, now)
            return self._outbox.take()
        # Deferred bookkeeping runs before the next event, unless that would delay a notification or a quorum.
        if self._outbox.deferred and not (type(event) is BatchEnded and self.members.changed_jobs):
            self._outbox.run_deferred()
        if type(event) is MessageReceived:
            if type(event.message) is Heartbeat:
                self._leases.heartbeat(event.peer, event.message, now)
            else:
                self._dispatch_message(event, now)
        elif type(event) is TurnEnded:
            self._end_turn(now)
        elif type(event) is BatchEnded:
            self._end_batch(now)
        elif type(event) is TopicSubscribed:
            self._joins.subscribed(event.topic)
        elif type(event) is TopicUnsubscribed:
            self._joins.unsubscribed(event.topic)
            # Each listener subscribes to a private topic, so the end of that subscription is a disconnect.
            self._leases.connection_lost(event.topic, now)
        elif type(event) is LoopStalled:
            self._loop_stalled(event.gap_s, now)
        return self._outbox.take() if self._outbox.effects else ()

    @property
    def has_pending_work(self) -> bool:
        """Whether there is queued work to flush with ``BatchEnded`` or ``TurnEnded``."""
        return bool(self.members.changed_jobs) or self._outbox.has_pending

    def next_deadline(self) -> float:
        """Return the earliest time at which a timer may expire.

        The caller must send ``TurnEnded`` by then.
        """
        return inf if self.node_list.is_retired else self.timers.next()

    def snapshot(self, job_id: str, now: float) -> Snapshot:
        """Return the state of one job, or of all jobs if ``job_id`` is empty."""
        self._outbox.run_deferred()
        jobs = [job for job in self.members.jobs.values() if job_id in ("", job.job_id)]
        for job in jobs:
            self._health.refresh_stragglers(job, now)
        uptime_s = now - self._started_at
        return snapshot.snapshot(
            self.epoch,
            uptime_s,
            self.settings,
            jobs=jobs,
            runs=self.rendezvous.views(),
            counters=self.counters,
            now=now,
            accounts={job.job_id: self._accounts.view(job, now) for job in jobs},
        )

    def _is_fenced(self, now: float) -> bool:
        """Return whether another lighthouse may have replaced this one. If so, stop its quorums.

        The launcher that hosts this lighthouse renews a lease in shared storage. No other node takes over
        before ``node_list.lease_until``, so ``step`` calls this only from then on.
        """
        if not self.node_list.is_retired and self.node_list.retire_if_replaceable(now):
            for job in self.members.jobs.values():
                if job.standing is not None:
                    # Members use a standing quorum without asking, so tell them that it is over immediately.
                    job.notices.regroup(
                        Regroup(job.standing.quorum_id, job.standing.formation, at_step=0, is_over=True)
                    )
                if batch := job.notices.flush(self._ids.epoch, now):
                    self._outbox.effects.append(Publish(job.job_id, batch))
        return self.node_list.is_retired

    # --- messages

    def _dispatch_message(self, event: MessageReceived, now: float) -> None:
        message = event.message
        handle = self._handlers.get(type(message))
        if handle is not None:
            handle(event.peer, message, now)
        elif isinstance(message, Drain) and message.job_id == ALL_LAUNCHERS and event.operator:
            self.node_list.stop_all(event.peer, message, event.operator)
        elif isinstance(message, (Kill, Drain)):
            self.members.operator_request(event.peer, message, event.operator, now)
        else:
            self.counters["messages that only a lighthouse sends"] += 1

    def _resync(self, peer: bytes, resync: Resync, now: float) -> None:
        """Send a rank the failure notifications that it has missed."""
        slot = self.members.find(peer, resync.token)
        if slot is None:
            return
        member = slot.member
        job = self.members.jobs[member.job_id]
        # A reply that echoes the request's timestamp tells the replica that it has received every failure
        # notification. Echo the timestamp only if all failures have been published.
        is_complete = job.job_id not in self.members.changed_jobs
        asked_at = resync.asked_at if is_complete else 0.0
        self._outbox.send(
            peer, job.notices.since(resync.seq, self.epoch, resync.epoch == self.epoch, asked_at)
        )
        if (
            asked_at
            and job.standing is not None
            and job.standing.has_member(member.replica_id, member.incarnation)
        ):
            # The echo renews the replica's lease on its standing quorum, so record that it may keep training.
            job.standing.renew(now)

    def _lookup(self, peer: bytes, lookup: Lookup, now: float) -> None:
        """Send a rank the address at which its replica's ranks coordinate."""
        slot = self.members.find(peer, lookup.token)
        if slot is None:
            return
        member = slot.member
        if member.live:
            # If the replica's step is below ``peer_step``, a peer has its state, so restarting it is safe.
            peer_step = member.launch.recovery_threshold(member) if member.launch else 0
            self._outbox.send(peer, LookedUp(member.incarnation, member.group_address, peer_step))
        else:
            self.members.send_rejoin(peer, slot, member.incarnation)

    def _snapshot_request(self, peer: bytes, request: SnapshotRequest, now: float) -> None:
        self._outbox.send(peer, self.snapshot(request.job_id, now))

    def _feed_request(self, peer: bytes, request: FeedRequest, now: float) -> None:
        """Answer a launcher that reports the job's summary (*account*), or polls for its events (*feed*)."""
        if request.account is not None:
            receipt = self._accounts.report(request.job_id, request.token, request.account, now)
            self._outbox.send(peer, FeedAnswer(receipt=receipt))
            return
        job = self.members.jobs.get(request.job_id)
        empty = FeedAnswer(uptime_s=request.uptime_s)
        # Workers can fail before any replica has joined. Keep the launcher's events until the job exists.
        if job is None and request.notes and (launch := self.members.launches.latest.get(request.job_id)):
            launch.early_feed = launch.take_feed(now)
            launch.early_feed.add_notes(request, now)
        self._outbox.send(peer, job.feed(now).answer(request, self.epoch, now) if job else empty)

    # --- time

    def _loop_stalled(self, gap_s: float, now: float) -> None:
        """Extend all timeouts by ``gap_s``, during which the lighthouse could not read any heartbeats."""
        self.timers.prolong_all(now, gap_s)
        self.node_list.stalled(gap_s, now)
        for job in self.members.jobs.values():
            for member in job.members.values():
                member.watchdog.skip(gap_s, now)
        self.counters["stalls of the lighthouse's own loop"] += 1
        text = f"The lighthouse stalled for {gap_s:.3f} s; this time does not count toward heartbeat timeouts"
        self._outbox.log(text, level=logging.WARNING)

    def _end_turn(self, now: float) -> None:
        beacon_due = False
        for timer, subject in self.timers.expired(now):
            if timer is Timer.BEACON:
                beacon_due = True
                self.timers.start(Timer.BEACON, None, now, BEACON_INTERVAL_S)
            else:
                self._expire(timer, subject, now)
        if beacon_due:
            # The members of a rendezvous are nodes, which form no quorums and so have no health to check.
            jobs = [job for job in self.members.jobs.values() if job.job_id not in self.rendezvous.runs]
            self._health.check(jobs, now)
            with self._outbox.observing:
                self._accounts.expire(now)
            self.rendezvous.silent_nodes.evict_replaceable_nodes(self.node_list.lease, now)
            for job in self.members.jobs.values():
                self._quorums.poll_standing_quorum(job, now)
                self._quorums.answer_quarantined(job, now)
        self._end_batch(now)
        if beacon_due:
            self._publish_beacons(now)

    def _expire(self, timer: Timer, subject: Any, now: float) -> None:
        """Handle an expired timer. ``subject`` is the rank, member, job or rendezvous that it was for.

        Some timers only hold back a decision, so it is enough to mark their jobs for ``_end_batch``.
        """
        if timer is Timer.REQUEST:
            self._quorums.expire(subject, now)
        elif timer is Timer.JOIN:
            subject.join_timeout_expired = not self._health.extends_join_timeout(subject, now)
            self.members.mark_changed(subject.job_id)
        elif timer is Timer.RESTORED_QUORUM:
            self._quorums.invalidate_restored_quorum(subject)
        elif timer is Timer.NODES_AWAITED:
            self.rendezvous.wait_expired(subject)
        elif timer is Timer.RESTART_LIMIT:
            self.rendezvous.confirm_failure(subject)
        elif timer in (Timer.NODES_RECONNECT, Timer.MISSING_NODES, Timer.BACKOFF):
            self.members.mark_changed(subject.job_id)
        elif timer is Timer.RECONNECT:
            self._joins.expire(subject, now)
        elif timer is Timer.RESUBSCRIBE:
            self._leases.check_subscription(subject, now)
        elif timer is Timer.SETTLE:
            self.members.changed_jobs.update(dict.fromkeys(self.members.jobs))
        else:
            self._leases.expire(timer, subject, now)

    def _end_batch(self, now: float) -> None:
        """For each changed job, publish its notifications, and then try to form a quorum or a round.

        ``invalidate_standing`` comes first, because it may add a notification. Acknowledgments come last,
        because they are the least urgent.
        """
        for job_id in tuple(self.members.changed_jobs):
            del self.members.changed_jobs[job_id]
            job = self.members.jobs[job_id]
            if job.standing is not None:
                self._quorums.invalidate_standing(job, job.standing, now)
            batch = job.notices.flush(self._ids.epoch, now)
            if batch:
                self._outbox.effects.append(Publish(job_id, batch))
                self._outbox.defer(self.members.record_incidents, job, batch, job.last_quorum, now)
            self._quorums.decide(job, now)
            if self.rendezvous.runs:
                self.rendezvous.decide(job, now)
        self._outbox.release_acks()

    def _publish_beacons(self, now: float) -> None:
        """Broadcast each job's latest sequence number, so that subscribers can detect lost notifications.

        Also tell replicas that are waiting for a quorum why it has not formed.
        """
        for job in list(self.members.jobs.values()):
            self.members.forget_ended(job, now)
            if job.members:
                self._outbox.effects.append(Publish(job.job_id, Beacon(self.epoch, job.notices.seq)))
                self._quorums.notify_waiting(job, now)
