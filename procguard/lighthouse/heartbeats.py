"""Heartbeat-based failure detection for the lighthouse.

Each rank (a ``Slot``) holds a *lease*, a deadline that its heartbeats extend. A member (a replica group) is
evicted when any of its ranks:

- lets its lease expire;
- loses its connection, which makes it *suspect*, and does not reconnect within ``disconnect_grace``;
- stays *stopped* (as by SIGSTOP) or *stalled* (making no progress) for too long.

A *standing quorum* is reused across steps. Its members can train without the lighthouse for a limited time,
so they are not evicted immediately if they all become unreachable.

These cases have the timers ``LEASE``, ``GRACE``, ``STOPPED`` and ``STALLED``, for which ``Core`` calls
``expire``. A rank's listener sends its heartbeats, so they continue while the trainer is stopped or stalled.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from procguard.lighthouse.events import Outbox
from procguard.lighthouse.member_list import MemberList
from procguard.lighthouse.members import Job, Slot, Trigger
from procguard.lighthouse.timers import Timer, Timers
from procguard.system.progress import Signal
from procguard.system.text import join_names
from procguard.wire.messages import PHASE_SIGNALS, Cause, CauseKind, Heartbeat, Phase, Settings
from procguard.wire.snapshot_messages import MemberState

_SUSPECT = MemberState.SUSPECT
RECONNECT_EXTRA_S_MAX = 12.0
"""The maximum extra time that a rank gets to reconnect after a network outage.

This covers the client's reconnect interval, which is at most 10 s.
"""
SIMULTANEOUS_INTERVALS = 2
"""Ranks count as going silent together if their last heartbeats are at most this many intervals apart."""
LATE_FRACTION = 0.5
"""A heartbeat is late if it follows a silence of this share of the heartbeat timeout."""
EVICTION_RECHECK_S = 1.0
UNSUBSCRIBED_INTERVALS = 3
"""The silence after which an unsubscribed rank is suspect again. Every second heartbeat can still arrive."""


class Leases:
    """Tracks the timeouts of each rank, and evicts its member when one expires."""

    def __init__(self, settings: Settings, members: MemberList, timers: Timers, outbox: Outbox) -> None:
        self._settings = settings
        self._late_s = LATE_FRACTION * settings.heartbeat_timeout_s
        self._members = members
        self._timers = timers
        self._outbox = outbox
        self.should_postpone_eviction: Callable[[Slot, float], bool] = lambda slot, now: False
        """Set by ``Core``. It lets a rendezvous keep a silent node, which may have the only state."""
        self.is_subscribed: Callable[[bytes], bool] = lambda topic: True
        """Set by ``Core``. Returns whether a listener is subscribed to a topic."""

    def grant(self, slot: Slot, now: float) -> None:
        """Start or restart the lease of a rank that has joined or reconnected."""
        self._recover(slot, Trigger.HELLO, now)
        self._start_lease(slot, now)

    def heartbeat(self, peer: bytes, heartbeat: Heartbeat, now: float) -> None:
        """Handle ``Heartbeat``. This is the lighthouse's hot path and must stay cheap."""
        slot = self._members.find(peer, heartbeat.token)
        if slot is None:
            return
        member = slot.member
        # The states after ``SUSPECT`` are ``FAILED`` and ``LEFT``.
        if member.incarnation != heartbeat.incarnation or member.state > _SUSPECT:
            self._members.send_rejoin(peer, slot, heartbeat.incarnation)
            return
        if now - slot.heartbeat_at > self._late_s:
            self._record_late_heartbeat(slot, now)
        slot.heartbeat_at = now
        slot.step = heartbeat.step
        if slot.group_rank == 0 and heartbeat.step != member.step:
            member.step = heartbeat.step
            job = self._members.jobs[member.job_id]
            with self._outbox.observing:
                job.incidents.record_heartbeat(member.replica_id, heartbeat.step, member.answer, now)
            job.record_step(member, heartbeat.step, now)
        if peer:  # empty for a heartbeat on the one-way connection
            slot.listener_peer = peer
        if member.state is _SUSPECT:
            self._recover(slot, Trigger.HEARTBEAT, now)
        # Heartbeats from a thread of the trainer have their own timeout, because the GIL can delay them.
        if heartbeat.threaded is slot.threaded:
            self._timers.leases.renew(slot, now)
        else:
            slot.threaded = heartbeat.threaded
            self._start_lease(slot, now)
        if heartbeat.stopped is not slot.stopped:
            slot.stopped = heartbeat.stopped
            slot.responsive_since = now
            length_s = self._stopped_timeout_s(slot)
            self._timers.run_while(heartbeat.stopped, Timer.STOPPED, slot, now, length_s)
        # ``stops`` requests a graceful stop of the replica or the job. It is unrelated to ``stopped``.
        if heartbeat.stops > member.stop_scope:
            self._members.schedule_stop(member, heartbeat.stops)
        if heartbeat.progress != slot.progress or heartbeat.phase is not slot.phase:
            self._record_progress(slot, heartbeat, now)

    def _record_late_heartbeat(self, slot: Slot, now: float) -> None:
        """Record the end of a rank's silence, and whether its whole standing quorum was silent too."""
        if now - slot.heartbeat_at > self._settings.heartbeat_timeout_s:
            slot.responsive_since = now
        standing = self._members.jobs[slot.member.job_id].standing
        if standing is None or not standing.has_member(slot.member.replica_id, slot.member.incarnation):
            return
        # The check reads every rank, so it runs only once per outage.
        is_first_to_return = standing.late_heartbeat_at <= slot.heartbeat_at
        standing.late_heartbeat_at = now
        if is_first_to_return and self._is_quorum_unreachable(slot, now):
            standing.outage_began_at = slot.heartbeat_at

    def connection_lost(self, topic: bytes, now: float) -> None:
        """Mark a rank as suspect, because its subscription to ``topic`` was disconnected."""
        slot = self._members.by_topic.get(topic)
        if slot is None or not slot.member.live:
            return
        slot.was_disconnected = True
        if not slot.suspect:
            slot.suspect = True
            self._timers.start(
                Timer.GRACE, slot, now, max(self._settings.disconnect_grace_s, slot.min_grace_s)
            )
        slot.member.transition(Trigger.CONNECTION_LOST, now)
        self._members.mark_changed(slot.member.job_id)

    def check_subscription(self, slot: Slot, now: float) -> None:
        """Suspect a rank again if it has gone silent without renewing its subscription.

        A listener has two connections. Its last message on one can arrive after the other has closed, so the
        message that ended the suspicion may have come from a process that has exited.
        """
        slot.was_disconnected = not self.is_subscribed(slot.topic)
        if slot.suspect or not slot.was_disconnected:
            return
        silence_s = UNSUBSCRIBED_INTERVALS * self._settings.heartbeat_interval_s
        if now >= slot.heartbeat_at + silence_s:
            self.connection_lost(slot.topic, now)
        else:
            self._timers.start(Timer.RESUBSCRIBE, slot, now, silence_s)

    def expire(self, timer: Timer, slot: Slot, now: float) -> None:
        """Handle an expired timer. Evict the rank's member, unless the eviction must be postponed."""
        text = ""
        # The stall deadline moves whenever any rank of the member makes progress or pauses stall detection,
        # so the timer may have fired too early. Recompute the deadline. If this rank is suspect, its progress
        # reports may have been lost, so keep waiting.
        if timer is Timer.STALLED:
            due = None if slot.suspect else slot.member.watchdog.deadline(slot.progress_timeout_s)
            if due is None or due > now:
                self._timers.start(timer, slot, now, slot.progress_timeout_s if due is None else due - now)
                return
        if self.should_postpone_eviction(slot, now):
            self._postpone(timer, slot, now)
            return
        if timer in (Timer.LEASE, Timer.GRACE) and self._is_quorum_unreachable(slot, now):
            self._keep_suspect(slot, now)
            return
        # After an outage just short of the timeout, one rank is back in time, while TCP's next retransmission
        # for another comes too late. That rank gets one more lease.
        if timer is Timer.LEASE and not slot.suspect and self._went_silent_in_outage(slot):
            self._grant_suspect_lease(slot, now)
            return
        if timer is Timer.LEASE:
            trigger = Trigger.LEASE_EXPIRED
            kind = CauseKind.HEARTBEAT_TIMEOUT
            text = f"none for {now - slot.heartbeat_at:.3f} s"
        elif timer is Timer.GRACE:
            trigger = Trigger.GRACE_EXPIRED
            kind = CauseKind.CONNECTION_LOST
        # If a stalled process is also stopped, report SIGSTOP as the root cause.
        elif timer is Timer.STOPPED or slot.stopped:
            trigger = Trigger.STOPPED
            kind = CauseKind.STOPPED
        else:
            assert timer is Timer.STALLED
            trigger = Trigger.STALLED
            kind = CauseKind.STALLED
            text = f"none for {slot.progress_timeout_s:g} s in {slot.phase.name.lower()}"
        self._members.end_rank(slot, trigger, Cause(kind, text=text), now)

    def _postpone(self, timer: Timer, slot: Slot, now: float) -> None:
        """Check again shortly. A silent rank becomes suspect, so that a heartbeat cancels the timer."""
        if timer is not Timer.STOPPED:
            slot.suspect = True
            timer = Timer.GRACE
            slot.member.transition(Trigger.EVICTION_POSTPONED, now)
        self._timers.start(timer, slot, now, EVICTION_RECHECK_S)

    def _is_quorum_unreachable(self, slot: Slot, now: float) -> bool:
        """Return whether all members of this rank's standing quorum went silent simultaneously.

        That suggests a network partition, so the members may still be training.
        """
        job = self._members.jobs[slot.member.job_id]
        standing = job.standing
        # A quorum that is known to have lost a member gets no such allowance.
        if standing is None or standing.is_departure_published or not standing.may_be_training(now):
            return False
        if not standing.has_member(slot.member.replica_id, slot.member.incarnation):
            return False
        together_until = slot.heartbeat_at + SIMULTANEOUS_INTERVALS * self._settings.heartbeat_interval_s
        return standing.is_unreachable or (
            now > together_until
            and all(s.heartbeat_at <= together_until for s in self._standing_quorum_ranks(job))
        )

    def _went_silent_in_outage(self, slot: Slot) -> bool:
        """Return whether this rank's silence began together with that of its job's standing quorum."""
        standing = self._members.jobs[slot.member.job_id].standing
        together_s = SIMULTANEOUS_INTERVALS * self._settings.heartbeat_interval_s
        return standing is not None and abs(slot.heartbeat_at - standing.outage_began_at) <= together_s

    def _keep_suspect(self, slot: Slot, now: float) -> None:
        """Postpone the rank's eviction, because its unreachable standing quorum may still be training.

        The postponement lasts until a member of that quorum reconnects, or until the quorum's time limit for
        training without the lighthouse expires.
        """
        job = self._members.jobs[slot.member.job_id]
        assert job.standing is not None
        if not job.standing.is_unreachable:
            job.standing.is_unreachable = True
            names = join_names(job.standing.members)
            text = (
                f"No heartbeats from any member of the standing quorum ({names}); they may still be training"
            )
            self._outbox.log(text, job.job_id, level=logging.WARNING)
        self._grant_suspect_lease(slot, now)

    def _grant_suspect_lease(self, slot: Slot, now: float) -> None:
        slot.suspect = True
        slot.member.transition(Trigger.EVICTION_POSTPONED, now)
        self._start_lease(slot, now)
        self._members.mark_changed(slot.member.job_id)

    def _extend_quorum_leases(self, job: Job, now: float) -> None:
        """Extend the leases of all ranks in a standing quorum when the first rank returns from an outage.

        The other ranks may be slow to reconnect, because their retries have backed off. Each lease is
        extended by the duration of the rank's silence, up to ``RECONNECT_EXTRA_S_MAX``.
        """
        assert job.standing is not None
        job.standing.is_unreachable = False
        for slot in self._standing_quorum_ranks(job):
            self._start_lease(slot, now, min(now - slot.heartbeat_at, RECONNECT_EXTRA_S_MAX))

    def _standing_quorum_ranks(self, job: Job) -> list[Slot]:
        assert job.standing is not None
        members = [job.members[name] for name in job.standing.members if name in job.members]
        return [slot for member in members if member.live for slot in member.slots.values()]

    def set_min_timeouts(self, slot: Slot, timeout_s: float, grace_s: float, now: float) -> None:
        """Set lower bounds on a rank's heartbeat timeout and disconnect grace period."""
        if timeout_s != slot.min_timeout_s:
            slot.min_timeout_s = timeout_s
            self._start_lease(slot, now)
            if slot.stopped:
                self._timers.start(Timer.STOPPED, slot, now, self._stopped_timeout_s(slot))
        if grace_s != slot.min_grace_s:
            slot.min_grace_s = grace_s
            if slot.suspect:
                self._timers.start(Timer.GRACE, slot, now, max(self._settings.disconnect_grace_s, grace_s))

    def _stopped_timeout_s(self, slot: Slot) -> float:
        return max(self._settings.heartbeat_timeout_s, slot.min_timeout_s)

    def _start_lease(self, slot: Slot, now: float, extra_s: float = 0.0) -> None:
        settings = self._settings
        length_s = settings.thread_heartbeat_timeout_s if slot.threaded else settings.heartbeat_timeout_s
        self._timers.leases.start(slot, now, max(length_s, slot.min_timeout_s) + extra_s)

    def _recover(self, slot: Slot, trigger: Trigger, now: float) -> None:
        """Clear the suspicion of a rank that is in contact again, and of its member if all ranks are."""
        member = slot.member
        standing = self._members.jobs[member.job_id].standing
        if (
            standing is not None
            and standing.is_unreachable
            and standing.has_member(member.replica_id, member.incarnation)
        ):
            self._extend_quorum_leases(self._members.jobs[member.job_id], now)
        if slot.suspect:
            slot.suspect = False
            self._timers.stop(Timer.GRACE, slot)
            self._start_lease(slot, now)
            if slot.was_disconnected:
                silence_s = UNSUBSCRIBED_INTERVALS * self._settings.heartbeat_interval_s
                self._timers.start(Timer.RESUBSCRIBE, slot, now, silence_s)
        if any(other.suspect for other in member.slots.values()) or self._timers.is_running(
            Timer.RECONNECT, member
        ):
            return
        if member.state is _SUSPECT:
            self._members.mark_changed(member.job_id)
        member.transition(trigger, now)

    def _record_progress(self, slot: Slot, heartbeat: Heartbeat, now: float) -> None:
        """Restart the stall timeout, because the rank's progress counter or phase has changed.

        The member's ``watchdog`` combines all of its ranks. ``ARM`` records progress and enables its
        deadline.
        """
        if heartbeat.phase is not slot.phase:
            slot.member.watchdog.step(PHASE_SIGNALS[heartbeat.phase], now, slot.group_rank)
        elif heartbeat.phase is Phase.HEAL:
            slot.heal_progress_at = now
        slot.member.watchdog.step(Signal.ARM, now)
        slot.progress = heartbeat.progress
        slot.phase = heartbeat.phase
        # 0 disables the timeout, and ``health.hangs`` enforces the automatic one.
        if not slot.progress_timeout_s or slot.member.has_auto_timeout:
            return
        # Only the script's own code is timed. In other phases, the rank is starting, paused, or depends on
        # its peers.
        if heartbeat.phase is Phase.COMPUTE:
            self._timers.start(Timer.STALLED, slot, now, slot.progress_timeout_s)
        else:
            self._timers.stop(Timer.STALLED, slot)
