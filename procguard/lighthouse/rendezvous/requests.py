"""The message handlers of the lighthouse's rendezvous backend for elastic agents, such as torchrun's.

A *run* consists of the agents, one per node, that share a run ID. The lighthouse (the coordination server)
tracks them as the members of one job, with a ``Slot`` for each agent process. A *round* is one attempt to run
the workers on a fixed set of nodes.

The handlers record incoming messages. The lighthouse then calls ``decide`` once for each run that has
changed.

Each agent repeats its whole state in a report (see ``client.rendezvous.session``), whose ``serial`` changes
with that state. An ``offer`` in it requests a place in the next round. A ``claim`` is the node's copy of its
round, which it sends only to a lighthouse that has restarted. A run is *settling* while nodes may still
reconnect after such a restart.

With replicas, each replica that spans several nodes has its own run, and ``offer.replica`` names it in the
training job. That job's ``launch`` knows whether another replica has the same state.
"""

from __future__ import annotations

from collections.abc import Iterable

from procguard.lighthouse.events import Outbox, SendMessage
from procguard.lighthouse.ids import IdSequence
from procguard.lighthouse.leases import EVICTION_RECHECK_S, Leases
from procguard.lighthouse.member_list import MemberList
from procguard.lighthouse.members import Job, Slot, Trigger
from procguard.lighthouse.rendezvous.formation import wait_timeout_s
from procguard.lighthouse.rendezvous.node_state import LiveNode
from procguard.lighthouse.rendezvous.replacement import is_predecessor_lost, mirrored_step, replaceable_node
from procguard.lighthouse.rendezvous.run import Run
from procguard.lighthouse.timers import Timer, Timers, reconnect_timeout_s
from procguard.system.text import join_names
from procguard.wire.messages import Cause, CauseKind, Settings, StopScope
from procguard.wire.node_list_messages import LeaseUpdate
from procguard.wire.rendezvous_messages import (
    HostedReplica,
    NodeOffer,
    NodeReport,
    RoundAssignment,
    RoundFormed,
    RoundReason,
    RunEnd,
    RunStatus,
    StoreAnswer,
    StoreRequest,
)
from procguard.wire.snapshot_messages import MemberState, RunView

JOB_PREFIX = "rdzv/"
EVICTION_DELAY_S_MAX = 600.0
"""A silent node's eviction may be postponed for this long or for the quorum timeout, if that is longer."""

INITIAL_STATUS = Run("").status(0)


class RendezvousRequests:
    """Connects each ``Run`` to the lighthouse's messages, timers and failure detection."""

    def __init__(
        self,
        settings: Settings,
        members: MemberList,
        leases: Leases,
        ids: IdSequence,
        timers: Timers,
        outbox: Outbox,
    ) -> None:
        self.runs: dict[str, Run] = {}
        self._settings = settings
        self._members = members
        self._leases = leases
        self._ids = ids
        self._timers = timers
        self._outbox = outbox

    # --- messages

    def report(self, peer: bytes, report: NodeReport, now: float) -> None:
        """Handle an agent's report of its node's full state."""
        slot = self._members.find(peer, report.token)
        if slot is None:
            return
        job_id = slot.member.job_id
        name = slot.member.replica_id
        if not slot.member.live or slot.member.incarnation != report.incarnation:
            self._members.send_rejoin(peer, slot, report.incarnation)
            return
        if not job_id.startswith(JOB_PREFIX):
            self._outbox.counters["reports of nodes outside a run"] += 1
            return
        run = self.runs.setdefault(job_id, Run(job_id))
        if run.end is RunEnd.SUCCEEDED and name not in run.nodes and not report.round:
            # This run has finished, so an unknown node may be starting a new run with the same ID. The node
            # will keep retrying until the finished run is deleted.
            self._outbox.send(peer, INITIAL_STATUS._replace(epoch=self._ids.epoch))
            return
        if report.claim is not None:
            # There are two timers. The run's is the general time to reconnect. The job's gives the round's
            # missing nodes their keep-alive timeout, and stops early if none is missing.
            run.round_reported_at = now
            self._timers.start(Timer.NODES_RECONNECT, run, now, reconnect_timeout_s(self._settings))
            keep_alive_s = max((node.offer.keep_alive_s for node in report.claim.nodes), default=0.0)
            self._timers.start(Timer.NODES_RECONNECT, self._members.jobs[job_id], now, keep_alive_s)
        is_new = run.serial_of(name, report.incarnation) != report.serial or report.claim is not None
        if name in run.nodes and run.nodes[name].has_handed_over != report.has_handed_over:
            is_new = True  # a handover does not change the report's serial number
        rejection = run.report(peer, name, report)
        if rejection is not None:
            self._outbox.send(peer, rejection)
            return
        assigned = run.round_for_report(name, report.serial)
        if assigned is not None and report.offer is not None:  # resend a lost RoundFormed
            self._outbox.send(peer, RoundFormed(self._ids.epoch, assigned))
        # ``decide`` answers a new report, so that the answer includes its consequences.
        if is_new:
            run.unanswered[name] = max(report.serial, run.unanswered.get(name, 0))
            self._members.mark_changed(job_id)
        elif name not in run.unanswered:
            status = run.status(self._ids.epoch, report.serial)
            offer = run.nodes[name].offer
            if status.waiting.reason is RoundReason.TOO_FEW_NODES and self._has_running_peer(offer):
                # Like a spare, the node need not time out: ``node_list`` may regroup it after the next loss.
                status = status._replace(waiting=status.waiting._replace(reason=RoundReason.GOES_ON))
            self._outbox.send(peer, status)

    def _has_running_peer(self, offer: NodeOffer | None) -> bool:
        """Return whether another replica of the offer's job has a round that continues."""
        if offer is None or offer.replica is None:
            return False
        rounds = (run.round for run in self.runs.values() if not run.cancel_reason and run.end is RunEnd.OPEN)
        replicas = (node.offer.replica for latest in rounds if latest for node in latest.nodes[:1])
        return any(replica and replica.job_id == offer.replica.job_id for replica in replicas)

    def store(self, peer: bytes, request: StoreRequest, now: float) -> None:
        """Handle an operation on a round's key-value store.

        After a lighthouse restart, a node's requests are ignored until it has sent a ``NodeReport``.
        """
        slot = self._members.find(peer, request.token)
        run = self.runs.get(slot.member.job_id) if slot else None
        if slot is not None and run is not None and slot.member.replica_id in run.nodes:
            # *Notes* are values that the nodes share. Unlike the store's keys, they outlive a canceled round.
            if run.notes.is_note_request(request):
                self._outbox.send(peer, run.notes.exchange(slot.member.replica_id, request))
                return
            # The store of a running round is closed only if a restart has lost its contents, which this node
            # needs.
            if run.store.is_over and not run.cancel_reason and run.end is RunEnd.OPEN:
                run.cancel_round("the lighthouse restarted during the rendezvous")
                self._members.mark_changed(run.job_id)
            self._answer(run, run.store.request(slot.member.replica_id, request))

    def views(self) -> dict[str, RunView]:
        """Return the status of each run by job ID."""
        views = {}
        for job_id, run in self.runs.items():
            nodes = run.round.nodes if run.round else ()
            names = tuple([node.name for node in nodes])
            step = max([0, *(node.step for node in run.nodes.values())])
            views[job_id] = RunView(
                run.status(self._ids.epoch), names, step, mirrored_step(run), run.round, run.drain_obstacle
            )
        return views

    # --- decisions

    def wait_expired(self, run: Run) -> None:
        """Timer callback: stop waiting for more nodes to join the round."""
        run.wait_expired = True
        self._members.mark_changed(run.job_id)

    def confirm_failure(self, run: Run) -> None:
        """Timer callback: treat a worker failure as genuine, since no lost node was found to explain it."""
        run.is_failure_confirmed = True
        self._members.mark_changed(run.job_id)

    def evict_replaceable_nodes(self, lease: LeaseUpdate | None, now: float) -> None:
        """Stop waiting for silent nodes before their timeout, where ``replacement`` allows it."""
        for job_id in sorted(self.runs.keys() & self._members.jobs.keys()):
            run = self.runs[job_id]
            job = self._members.jobs[job_id]
            if self._timers.is_running(Timer.NODES_RECONNECT, job):
                # After a takeover, the lease shows how long the previous lighthouse's node has been silent.
                if lease is not None and is_predecessor_lost(run, lease):
                    self._timers.stop(Timer.NODES_RECONNECT, job)
                    self._members.mark_changed(job_id)
            # A node is replaceable if a spare is waiting, and a mirror or a checkpoint has its state.
            elif slot := replaceable_node(run, _slots(job), self._settings.heartbeat_timeout_s, now):
                cause = Cause(CauseKind.HEARTBEAT_TIMEOUT, text=f"none for {now - slot.heartbeat_at:.3f} s")
                self._members.end_rank(slot, Trigger.LEASE_EXPIRED, cause, now)

    def should_postpone_eviction(self, slot: Slot, now: float) -> bool:
        """Return whether to postpone the eviction of a silent node.

        Eviction is postponed in any of these cases:

        - All other nodes are silent too, which suggests that the lighthouse itself is cut off.
        - The run's workers hold the only up-to-date copy of the training state.
        - The run's workers have finished training but have not exited yet.
        """
        member = slot.member
        run = self.runs.get(member.job_id)
        if run is None or run.round is None or run.cancel_reason or run.end is not RunEnd.OPEN:
            return False
        offers = [node.offer for node in run.round.nodes if node.incarnation == member.incarnation]
        if not offers:
            return False
        replica = offers[0].replica
        is_any_reachable = any(
            self._stayed_reachable(slot, run, now) for slot in _slots(self._members.jobs[run.job_id])
        )
        return self._should_keep_waiting(replica, now - slot.heartbeat_at, is_outage=not is_any_reachable)

    def _should_keep_waiting(
        self, replica: HostedReplica | None, silent_s: float, *, is_outage: bool = False
    ) -> bool:
        """Return whether to keep waiting for a silent node. If not, mark ``replica`` as restarting.

        ``replica`` is the data-parallel replica that the node's workers belong to, if any.
        """
        launch = self._members.launches.latest.get(replica.job_id) if replica else None
        holder = launch.members.get(replica.group) if launch and replica else None
        if silent_s < max(EVICTION_DELAY_S_MAX, replica.quorum_timeout_s if replica else 0.0):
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

    def decide(self, job: Job, now: float) -> None:
        """Update a run after a change in its job, and notify its nodes."""
        run = self.runs.get(job.job_id)
        if run is None:
            return
        live = {m.replica_id: LiveNode(m.incarnation, m.state is MemberState.SUSPECT) for m in job.live()}
        settling = self._timers.is_running(Timer.SETTLE) or self._timers.is_running(
            Timer.NODES_RECONNECT, run
        )
        ended = _departed_nodes(job, run.round)
        if run.cancel_reason or not run.has_missing_nodes(live, ended):
            self._timers.stop(Timer.NODES_RECONNECT, job)
        elif run.round and not (settling or self._timers.is_running(Timer.NODES_RECONNECT, job)):
            # A node of this round has not reconnected after the lighthouse restarted.
            replica = run.round.nodes[0].offer.replica
            if self._should_keep_waiting(replica, now - run.round_reported_at):
                self._timers.start(Timer.NODES_RECONNECT, job, now, EVICTION_RECHECK_S)
        settling |= self._timers.is_running(Timer.NODES_RECONNECT, job)
        run.update(live, ended, settling=settling)
        _apply_drains(job, run)
        if run.is_abandoned(live) and not settling:
            self._timers.stop(Timer.NODES_AWAITED, run)
            self._timers.stop(Timer.RESTART_LIMIT, run)
            del self.runs[job.job_id]
            return
        if run.cancel_reason or run.end is not RunEnd.OPEN:
            # Release the nodes that are still waiting for a key of this round.
            self._answer(run, run.store.end())
        outcome = run.form(live, self._ids.epoch, settling=settling)
        run.record_time(now)
        self._set_timer(run, now)
        self._tolerate_stalls(job, run, now)
        awaits_confirmation = run.exceeds_restart_limit and not run.is_failure_confirmed
        self._timers.run_while(
            awaits_confirmation, Timer.RESTART_LIMIT, run, now, self._settings.disconnect_grace_s
        )
        if isinstance(outcome, RoundAssignment):
            peers = [run.nodes[node.name].peer for node in outcome.nodes]
            self._outbox.effects.append(SendMessage(tuple(peers), RoundFormed(self._ids.epoch, outcome)))
        self._broadcast_status(run)
        self._answer_reports(run)

    def _tolerate_stalls(self, job: Job, run: Run, now: float) -> None:
        """Extend the nodes' heartbeat and reconnection timeouts to the run's keep-alive timeout.

        Evicting a node restarts every worker, so a brief stall must not cause an eviction. Between rounds,
        the workers are restarting anyway, so the reconnection timeout keeps its normal value.
        """
        is_running = run.round is not None and not run.cancel_reason and run.end is RunEnd.OPEN
        grace_s = run.keep_alive_s if is_running else 0.0
        for member in job.live():
            for slot in member.slots.values():
                self._leases.set_min_timeouts(slot, run.keep_alive_s, grace_s, now)

    def _set_timer(self, run: Run, now: float) -> None:
        """Start or stop the timeout for nodes to join. Restart it if ``run.waiting.reason`` has changed."""
        length_s = wait_timeout_s(run.waiting, run.limits) if run.limits else None
        if run.last_status is None or run.waiting.reason is not run.last_status.waiting.reason:
            self._timers.stop(Timer.NODES_AWAITED, run)
        self._timers.run_while(length_s is not None, Timer.NODES_AWAITED, run, now, length_s or 0.0)

    def _broadcast_status(self, run: Run) -> None:
        """Broadcast the run's status if it has changed.

        Changes to ``RunStatus.waiting`` alone are not broadcast, because every arriving node would cause one.
        Nodes receive that field in the answers to their own reports.
        """
        before = run.last_status
        status = run.status(self._ids.epoch)
        run.last_status = status
        if before is not None and status._replace(waiting=before.waiting) == before:
            return
        peers = tuple([node.peer for node in run.nodes.values()])
        if peers:
            self._outbox.effects.append(SendMessage(peers, status))
        for text in _change_messages(run, before or INITIAL_STATUS):
            self._outbox.log(text, run.job_id)

    def _answer_reports(self, run: Run) -> None:
        """Answer pending node reports, unless it is still unclear whether the run will end.

        A worker failure ends a run that has no restarts left. However, the failure does not count if a lost
        node caused it, and detecting a lost node takes time. The answers wait until the cause is known.
        """
        if run.exceeds_restart_limit:
            return
        for name, serial in run.unanswered.items():
            if name in run.nodes:
                self._outbox.send(run.nodes[name].peer, run.status(self._ids.epoch, serial))
        run.unanswered.clear()

    def _answer(self, run: Run, answers: Iterable[tuple[str, StoreAnswer]]) -> None:
        for name, answer in answers:
            if name in run.nodes:
                self._outbox.send(run.nodes[name].peer, answer)


def _slots(job: Job) -> Iterable[Slot]:
    return (slot for member in job.members.values() if member.live for slot in member.slots.values())


def _apply_drains(job: Job, run: Run) -> None:
    """Pass operators' requests to drain a node on to the run."""
    for member in job.live():
        if member.stop_scope is StopScope.GROUP:
            run.drain(member.replica_id, member.stop_reason)
            member.stop_scope = StopScope.NONE
            member.stop_reason = ""


def _change_messages(run: Run, before: RunStatus) -> list[str]:
    texts = []
    if run.cancel_reason and run.cancel_reason != before.called_off:
        texts.append(f"Round {before.round.number} of {run.job_id} was canceled: {run.cancel_reason}")
    if run.round and run.round.id != before.round:
        names = join_names([node.name for node in run.round.nodes])
        texts.append(f"Round {run.round.id.number} of {run.job_id}: {len(run.round.nodes)} nodes ({names})")
    if run.end is not before.end:
        texts.append(f"Run {run.job_id} has {run.end.name.lower()}: {run.end_reason}")
    return texts


def _departed_nodes(job: Job, assignment: RoundAssignment | None) -> dict[str, Cause]:
    return {
        node.name: job.cause_of_end(node.name, node.incarnation)
        for node in (assignment.nodes if assignment else ())
        if job.has_ended(node.name, node.incarnation)
    }
