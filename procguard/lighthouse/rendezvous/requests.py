"""The message handlers of the lighthouse's rendezvous backend for elastic agents, such as torchrun's.

A ``Run`` consists of the agents, one per node, that share a run ID. To reuse the failure detection of
replicas, they join a ``Job`` named ``rdzv/RUN_ID``, so a ``replica_id`` here is a node's name. With two
nodes:

1. Each agent repeats a report of its whole state, whose ``serial`` changes with that state. An ``offer`` in
   it requests a place in the next round. ``report`` records it, and marks the job as changed.
2. ``Core`` then calls ``decide``. With both offers in, that forms a round and sends it to the nodes.
3. The agents exchange addresses through ``store``, and start their workers.
4. A worker fails, or a node is evicted (see ``silent_nodes``). ``decide`` broadcasts that the round is
   canceled. The agents stop their workers, and send new offers.

After a lighthouse restart, reports include a ``claim``, the node's copy of its round. The run is *settling*
while other nodes may still reconnect: they do not count as lost, and no round forms.
"""

from __future__ import annotations

from collections.abc import Iterable

from procguard.lighthouse.events import Outbox, SendMessage
from procguard.lighthouse.heartbeats import Leases
from procguard.lighthouse.ids import IdSequence
from procguard.lighthouse.member_list import MemberList
from procguard.lighthouse.members import Job
from procguard.lighthouse.rendezvous.formation import wait_timeout_s
from procguard.lighthouse.rendezvous.node_state import LiveNode
from procguard.lighthouse.rendezvous.replacement import mirrored_step
from procguard.lighthouse.rendezvous.run import Run
from procguard.lighthouse.rendezvous.silent_nodes import SilentNodes
from procguard.lighthouse.timers import Timer, Timers
from procguard.system.text import join_names
from procguard.wire.messages import Cause, Settings, StopScope
from procguard.wire.rendezvous_messages import (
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
        self.silent_nodes = SilentNodes(settings, self.runs, members, timers)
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
            self.silent_nodes.await_reconnects(run, report.claim, now)
        is_new = run.serial_of(name, report.incarnation) != report.serial or report.claim is not None
        if name in run.nodes and run.nodes[name].has_handed_over != report.has_handed_over:
            # An excluded node has saved its snapshot for its replacement, which does not change ``serial``.
            is_new = True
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
            self._outbox.send(peer, self._status_for_repeat(run, name, report.serial))

    def _status_for_repeat(self, run: Run, name: str, serial: int) -> RunStatus:
        """Return the answer to a report that has already been applied.

        Each replica that spans several nodes has its own run. If it lacks a node while another replica
        trains, its survivors are told that the job ``GOES_ON``. Like spares, they then need not time out,
        because they can complete another replica after the next loss.
        """
        status = run.status(self._ids.epoch, serial)
        offer = run.nodes[name].offer
        if status.waiting.reason is RoundReason.TOO_FEW_NODES and self._has_running_peer(offer):
            return status._replace(waiting=status.waiting._replace(reason=RoundReason.GOES_ON))
        return status

    def _has_running_peer(self, offer: NodeOffer | None) -> bool:
        """Return whether another replica of the same training job has a round that continues."""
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

    def decide(self, job: Job, now: float) -> None:
        """Update a run after a change in its job, and notify its nodes."""
        run = self.runs.get(job.job_id)
        if run is None:
            return
        live = {m.replica_id: LiveNode(m.incarnation, m.state is MemberState.SUSPECT) for m in job.live()}
        ended = _departed_nodes(job, run.round)
        settling = self.silent_nodes.update_reconnect_wait(job, run, live, ended, now)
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
        self._update_join_timer(run, now)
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

    def _update_join_timer(self, run: Run, now: float) -> None:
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
