"""Decides how long a rendezvous waits for a silent node. Does no I/O.

Nodes A and B are running a round, and B's heartbeats stop. Evicting B restarts all workers, and normally
happens after the run's keep-alive timeout. There are three exceptions:

- Sooner: a spare is waiting, and A has a mirror of B's state. ``Core`` polls ``evict_replaceable_nodes``.
- Later: the eviction would do more harm than the wait. The timeout calls ``should_postpone_eviction``.
- The lighthouse has restarted, and knows of B only from A's copy of the round. B has no heartbeat timeout
  here, so ``await_reconnects`` starts timers in its place.

``job`` is always the lighthouse's list of the run's nodes, with one ``Slot`` of heartbeat data per node. If
the nodes together run one replica of a training job, ``offer.replica`` names that replica and that job.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from procguard.lighthouse.heartbeats import EVICTION_RECHECK_S
from procguard.lighthouse.member_list import MemberList
from procguard.lighthouse.members import Job, Slot, Trigger
from procguard.lighthouse.rendezvous.node_state import LiveNode
from procguard.lighthouse.rendezvous.replacement import is_predecessor_lost, replaceable_node
from procguard.lighthouse.rendezvous.run import Run
from procguard.lighthouse.timers import Timer, Timers, reconnect_timeout_s
from procguard.wire.messages import Cause, CauseKind, Settings
from procguard.wire.node_list_messages import LeaseUpdate
from procguard.wire.rendezvous_messages import (
    HostedReplica,
    RoundAssignment,
    RunEnd,
)

EVICTION_DELAY_S_MAX = 600.0
"""A silent node's eviction may be postponed for this long or for the quorum timeout, if that is longer."""


class SilentNodes:
    def __init__(
        self, settings: Settings, runs: Mapping[str, Run], members: MemberList, timers: Timers
    ) -> None:
        self._settings = settings
        self._runs = runs
        self._members = members
        self._timers = timers

    def evict_replaceable_nodes(self, hosting: LeaseUpdate | None, now: float) -> None:
        """Stop waiting for silent nodes before their timeout, where ``replacement`` allows it."""
        for job_id in sorted(self._runs.keys() & self._members.jobs.keys()):
            run = self._runs[job_id]
            job = self._members.jobs[job_id]
            if self._timers.is_running(Timer.MISSING_NODES, job):
                # After a takeover, the hosting lease shows how long the previous host has been silent.
                if hosting is not None and is_predecessor_lost(run, hosting):
                    self._timers.stop(Timer.MISSING_NODES, job)
                    self._members.mark_changed(job_id)
            # A node is replaceable if a spare is waiting, and a mirror or a checkpoint has its state.
            elif slot := replaceable_node(run, _slots(job), self._settings.heartbeat_timeout_s, now):
                cause = Cause(CauseKind.HEARTBEAT_TIMEOUT, text=f"none for {now - slot.heartbeat_at:.3f} s")
                self._members.end_rank(slot, Trigger.LEASE_EXPIRED, cause, now)

    def should_postpone_eviction(self, slot: Slot, now: float) -> bool:
        """Return whether to postpone the eviction of a silent node.

        Eviction is postponed, within the limit of ``EVICTION_DELAY_S_MAX``, in any of these cases:

        - No other node has stayed reachable either, which suggests that the lighthouse itself was cut off.
        - The run's workers hold the only up-to-date copy of the training state.
        - The run's workers have finished training but have not exited yet.
        """
        member = slot.member
        run = self._runs.get(member.job_id)
        if run is None or run.round is None or run.cancel_reason or run.end is not RunEnd.OPEN:
            return False
        offers = [node.offer for node in run.round.nodes if node.incarnation == member.incarnation]
        if not offers:
            return False
        replica = offers[0].replica
        is_any_reachable = any(
            self._stayed_reachable(slot, run, now) for slot in _slots(self._members.jobs[run.job_id])
        )
        return self._wait_or_mark_restarting(replica, now - slot.heartbeat_at, is_outage=not is_any_reachable)

    def _wait_or_mark_restarting(
        self, replica: HostedReplica | None, silent_s: float, *, is_outage: bool = False
    ) -> bool:
        """Return whether to keep waiting for a silent node. If not, mark ``replica`` as restarting.

        ``replica`` is the data-parallel replica that the node's workers belong to, if any.
        """
        launch = self._members.launches.latest.get(replica.job_id) if replica else None
        holder = launch.members.get(replica.group) if launch and replica else None
        if silent_s < max(EVICTION_DELAY_S_MAX, replica.quorum_timeout_s if replica else 0.0):
            # ``holder.launch`` is the launch in which the replica trains, which need not be the latest.
            if is_outage or (holder and holder.launch and holder.launch.may_lose_state_without(holder)):
                return True
            if launch and replica and launch.current_record().awaits_exit_of(replica.group):
                return True
        if holder is not None:
            # Its state is about to be lost, so it must no longer count as a copy when another replica goes
            # silent.
            holder.is_restarting = True
        return False

    def _stayed_reachable(self, slot: Slot, run: Run, now: float) -> bool:
        """Return whether this node has been continuously reachable for the run's keep-alive timeout.

        If so, another node's silence cannot be blamed on a lighthouse outage.
        """
        has_heartbeat = now - slot.heartbeat_at <= self._settings.heartbeat_timeout_s
        return (
            has_heartbeat
            and not (slot.suspect or slot.stopped)
            and now - slot.responsive_since >= run.keep_alive_s
        )

    # --- after a lighthouse restart

    def await_reconnects(self, run: Run, restored: RoundAssignment, now: float) -> None:
        """Start waiting for the other nodes of a round that one of them has reported."""
        run.round_reported_at = now
        self._timers.start(Timer.NODES_RECONNECT, run, now, reconnect_timeout_s(self._settings))
        # Unlike the first timer, this one stops as soon as no node of the round is missing.
        keep_alive_s = max((node.offer.keep_alive_s for node in restored.nodes), default=0.0)
        self._timers.start(Timer.MISSING_NODES, self._members.jobs[run.job_id], now, keep_alive_s)

    def update_reconnect_wait(
        self, job: Job, run: Run, live: Mapping[str, LiveNode], ended: Collection[str], now: float
    ) -> bool:
        """End or extend the wait for missing nodes, and return whether nodes may still reconnect."""
        has_just_restarted = self._timers.is_running(Timer.SETTLE)
        is_early = has_just_restarted or self._timers.is_running(Timer.NODES_RECONNECT, run)
        if run.cancel_reason or not run.has_missing_nodes(live, ended):
            self._timers.stop(Timer.MISSING_NODES, job)
        elif run.round and not is_early and not self._timers.is_running(Timer.MISSING_NODES, job):
            # All timers have expired, and a node is still missing.
            replica = run.round.nodes[0].offer.replica
            if self._wait_or_mark_restarting(replica, now - run.round_reported_at):
                self._timers.start(Timer.MISSING_NODES, job, now, EVICTION_RECHECK_S)
        return is_early or self._timers.is_running(Timer.MISSING_NODES, job)


def _slots(job: Job) -> Iterable[Slot]:
    return (slot for member in job.members.values() if member.live for slot in member.slots.values())
