"""The state machine that the lighthouse (the rendezvous server) keeps for each elastic run.

A *run* consists of the nodes that share a run ID. A *round* is one attempt to run their workers on a fixed
set of nodes. A round is canceled when a node is lost, when a worker fails, or in order to admit a new node.
The nodes then stop their workers. To join the next round, each node sends an *offer*.

The run succeeds when all workers of one round succeed. It also ends if a node aborts it or the restart limit
is reached.

``RendezvousRequests`` drives a run in three steps:

1. ``report`` records what a node has sent.
2. ``update`` cancels the round or ends the run, given which nodes are alive.
3. ``form`` begins the next round. ``formation`` decides when, and ``recovery.policy`` with which nodes.

The policy may *exclude* a faulty node, or one that an operator has *drained*. A *spare* is any other node
that has sent an offer and is not in the round.

A node repeats its report until it is answered, and raises the ``serial`` when its state changes. After a
lighthouse restart, the report includes a ``claim``, the node's copy of its round. An excluded node *hands
over* its ranks by writing their snapshot to disk for its replacement.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from math import inf

from procguard.lighthouse.recovery import policy
from procguard.lighthouse.recovery.nodes import Cluster
from procguard.lighthouse.rendezvous.formation import (
    Candidate,
    assign_ranks,
    by_precedence,
    reason_to_wait,
    should_grow,
)
from procguard.lighthouse.rendezvous.node_state import LiveNode, Node, is_alive
from procguard.lighthouse.rendezvous.notes import Notes
from procguard.lighthouse.rendezvous.offers import check_offer
from procguard.lighthouse.rendezvous.store import Store
from procguard.wire.messages import Cause, CauseKind, Incarnation, LeaveReason, Rejected, clipped
from procguard.wire.recovery_messages import Decision
from procguard.wire.rendezvous_messages import (
    COLD_RETRY,
    DRAIN,
    Absence,
    CancelCause,
    CancelKind,
    Exclusion,
    FailureOrigin,
    Finish,
    NodeHistory,
    NodeOffer,
    NodeReport,
    RoundAssignment,
    RoundId,
    RoundNode,
    RoundReason,
    RoundWaiting,
    RunEnd,
    RunLimits,
    RunStatus,
)

STATUS_ABSENCES_MAX = 8
"""The most absent nodes that a status lists. Each one causes a broadcast, and all nodes may be leaving."""
NO_ROUND = RoundId(0, 0)
NOT_WAITING = RoundWaiting(RoundReason.GOES_ON, 0, 0, ())
"""The status when no node is waiting. Its reason, ``GOES_ON``, means that the current round continues."""


class Run:
    """The nodes of one run, its current round, and whether it has ended."""

    def __init__(self, job_id: str) -> None:
        self.job_id = job_id
        self.nodes: dict[str, Node] = {}
        """Live nodes by name. Nodes that are waiting to join are ordered by arrival."""
        self.limits: RunLimits | None = None
        self.keep_alive_s = 0.0
        """The longest keep-alive timeout that any node has requested."""
        self.round: RoundAssignment | None = None
        self.restart_count = 0
        self.end = RunEnd.OPEN
        self.end_reason = ""
        self.waiting = NOT_WAITING
        self.store = Store(0)
        self.notes = Notes()
        """Values that nodes share, such as worker states. Unlike ``store``, they outlive a canceled round."""
        self._history = NodeHistory()
        """The recovery policy's evidence against nodes."""
        self._excluded: tuple[Exclusion, ...] = ()
        """The nodes that this round has left out, or that the next one is about to."""
        self._ran_s = 0.0
        self._running_since: float | None = None
        self._highest_round_number = 0
        """Keeps round numbers increasing, even if all nodes are evicted and then rejoin."""
        self._ranks: dict[tuple[str, Incarnation], int] = {}
        """The group rank of each node in the current round, by name and incarnation."""

        # How the current round has ended. The first reason to cancel it stays. However, workers also fail
        # when a peer stops, so a ``failure`` is withdrawn if a deliberate restart (``_restart_for``) or a
        # lost node (``update``) turns out to explain it.
        self.cancel_reason = ""
        """Why the current round was canceled, or empty if it is still running."""
        self._cancel_cause = CancelCause()
        """The kind and node of ``cancel_reason``, which is only text."""
        self._purpose = ""
        """Why the round was ended deliberately, such as ``DRAIN``, or empty."""
        self._absences: dict[str, Absence] = {}
        """The nodes that dropped out after something else had canceled the round."""
        self.finished: dict[str, Finish] = {}
        """The nodes whose workers succeeded in the current round, including nodes that have since left."""
        self.failure = ""
        """The worker failure that canceled the round, or empty. It counts toward the restart limit."""
        self._origin: FailureOrigin | None = None
        """Where this round's failure began, if a node has reported that."""

        # Set from outside, by the owners of the timers and connections (``requests``, ``silent_nodes``).
        self.round_reported_at = -inf
        """After a lighthouse restart, the last time that a node reported which round it is in."""
        self.is_failure_confirmed = False
        """Whether enough time has passed since ``failure`` to rule out a lost node as its cause."""
        self.wait_expired = False
        """Whether the wait for more nodes has timed out. Cleared by the next attempt to form a round."""
        self.unanswered: dict[str, int] = {}
        """For each node, the sequence number of its report that still needs an answer."""
        self.last_status: RunStatus | None = None

    # --- node reports

    def report(self, peer: bytes, name: str, report: NodeReport) -> Rejected | None:
        """Apply a node's report, unless it is stale. Return a rejection if its join request is invalid."""
        node = self.nodes.get(name)
        if node is None or node.incarnation != report.incarnation:
            node = Node(report.incarnation)
        elif report.serial < node.serial:
            return None
        is_new = report.serial > node.serial
        if is_new and report.offer is not None:
            rejection = check_offer(report.offer, self._other_offers(name))
            if rejection is not None:
                return rejection
        node.peer = peer
        node.serial = report.serial
        node.step = report.step
        node.mirrored_step = report.mirrored_step
        node.is_mirror_saved = report.is_mirror_saved
        node.has_handed_over = report.has_handed_over
        if report.claim is not None:
            self._restore_round(report.claim)
        self.nodes[name] = node
        if is_new:
            self._apply_new_report(name, node, report)
        # Process ``report.finish`` even if the report is a duplicate. The first copy may have arrived just
        # after a lighthouse restart, before the current round was restored.
        if report.finish and self._is_about_round(name, node, report):
            self.finished[name] = report.finish
        return None

    def _other_offers(self, name: str) -> dict[str, NodeOffer]:
        nodes = self.round.nodes if self.round else ()
        offers = {node.name: node.offer for node in nodes if node.name in self.nodes}
        offers.update({n: node.offer for n, node in self.nodes.items() if node.offer is not None})
        offers.pop(name, None)
        return offers

    def _apply_new_report(self, name: str, node: Node, report: NodeReport) -> None:
        self._highest_round_number = max(self._highest_round_number, report.round)
        is_in_round = self._rank_of(name, node) is not None
        if report.origin and self._is_about_round(name, node, report):
            self._record_origin(report.origin)
        if report.purpose and self._is_about_round(name, node, report):
            if report.purpose == DRAIN:  # the node is preempted
                self._restart_for(DRAIN, f"{name} is leaving", name, CancelKind.NODE_LEFT)
            else:
                self._restart_for(report.purpose, f"{name} requested a {report.purpose}", name)
        if report.failure and self._is_about_round(name, node, report) and not self.cancel_reason:
            self.failure = f"workers failed on {name}: {report.failure}"
            self.cancel_round(self.failure, report.failure_kind, name)
            if report.origin:
                self._cancel_cause = self._cancel_cause._replace(shared_cause=report.origin.shared_cause)
        if report.end is not RunEnd.OPEN:
            self._end_run(report.end, report.end_reason)
        node.offer = report.offer
        # ``FINAL`` means that the workers have succeeded, and that their torchrun agent cannot restart them.
        node.can_restart = report.finish is not Finish.FINAL
        if report.offer is not None:
            if is_in_round:
                self.finished.pop(name, None)
            self.keep_alive_s = max(self.keep_alive_s, report.offer.keep_alive_s)
            self.limits = report.offer.limits
            node.host = report.offer.host
            node.attempt = report.attempt
            self.nodes[name] = self.nodes.pop(name)  # move the node to the end of the arrival order

    def _record_origin(self, origin: FailureOrigin) -> None:
        """Merge a node's report of where the failure began.

        Keep the first node that is named, and all broken links. Links replace the node, because they come
        from a network probe, which is better evidence than a diagnosis.
        """
        members = {name for name, _ in self._ranks}
        known = self._origin.links if self._origin else ()
        links = [link for link in origin.links if len(members.intersection(link)) == len(link)]
        if links:
            self._origin = FailureOrigin(links=tuple(dict.fromkeys((*known, *links))))
        elif self._origin is None and origin.node in members:
            self._origin = origin._replace(links=())

    def _is_about_round(self, name: str, node: Node, report: NodeReport) -> bool:
        """Return whether the node is in the current round, and its report refers to that round."""
        is_in_round = self._rank_of(name, node) is not None
        return is_in_round and self.round is not None and report.round == self.round.id.number

    def _restore_round(self, claim: RoundAssignment) -> None:
        """After a lighthouse restart, restore the current round from the copy that a node has sent."""
        if self.round is None or claim.id > self.round.id:
            self._begin_round(claim)
            self.store.is_over = True  # the store's contents were lost in the restart
            self.restart_count = max(self.restart_count, claim.restart_count)
            self.limits = claim.nodes[0].offer.limits if claim.nodes else None

    def _begin_round(self, round: RoundAssignment) -> None:
        self.round = round
        self.cancel_reason = ""
        self.failure = ""
        self.is_failure_confirmed = False
        self._cancel_cause = CancelCause()
        self._purpose = ""
        self._history = round.history or NodeHistory()
        self._excluded = self._history.excluded
        self._origin = None
        self._running_since = None
        self._ran_s = 0.0
        self.finished.clear()
        self._absences.clear()
        self.keep_alive_s = max([self.keep_alive_s, *(node.offer.keep_alive_s for node in round.nodes)])
        self.store = Store(round.id.number)
        self._highest_round_number = max(self._highest_round_number, round.id.number)
        self._ranks = {(node.name, node.incarnation): rank for rank, node in enumerate(round.nodes)}

    # --- decisions

    @property
    def exceeds_restart_limit(self) -> bool:
        """Whether restarting after the last worker failure would exceed the restart limit.

        This becomes False if a lost node turns out to have caused the failure.
        """
        allowed = self.limits.max_restarts if self.limits else None
        is_last = allowed is not None and self.restart_count >= allowed
        return bool(self.failure) and is_last and self.end is RunEnd.OPEN

    def cancel_round(self, reason: str, kind: CancelKind = CancelKind.OTHER, node: str = "") -> None:
        """Cancel the current round. If it is already canceled, keep the original reason."""
        if not self.cancel_reason:
            self.cancel_reason = reason
            self._cancel_cause = CancelCause(kind, node)

    def _restart_for(self, purpose: str, reason: str, node: str, kind: CancelKind = CancelKind.OTHER) -> None:
        """Cancel the round deliberately.

        A failure that a peer has already reported was only a consequence, and does not count.
        """
        if self.failure:
            self.failure = ""
            self.cancel_reason = ""
        self._purpose = self._purpose or purpose
        self.cancel_round(reason, kind, node)

    @property
    def _can_exclude(self) -> bool:
        """Whether all nodes of the round can hand over their ranks."""
        # Only launchers that support a handover send their host name.
        return self.round is None or all(node.offer.host for node in self.round.nodes)

    @property
    def drain_obstacle(self) -> str:
        """Why no node of the current round can be drained, or an empty string."""
        if self.limits is None or self.cancel_reason or self.finished or self.end is not RunEnd.OPEN:
            return "the workers are restarting or finishing"
        if not self._can_exclude:
            return "not all nodes run a procguard-run that supports it; send SIGTERM to its launcher instead"
        if len(self._ranks) + len(self._spares()) <= self.limits.min_nodes:
            return (
                "the job has no spare, and --nnodes allows no fewer nodes; start the command on another node"
            )
        return ""

    def drain(self, name: str, reason: str) -> None:
        """Restart the workers without this node after their current step, unless there is an obstacle."""
        node = self.nodes.get(name)
        if node and self._rank_of(name, node) is not None and not self.drain_obstacle:
            drained = Exclusion(name, clipped(f"it was drained ({reason})"))
            self._history = self._history._replace(drained=(*self._history.drained, drained))
            self._restart_for(DRAIN, f"{name} is being drained", name)

    def record_time(self, now: float) -> None:
        """Measure how long the round runs, for the recovery policy. Call this after each change."""
        if not self.cancel_reason and self._running_since is None:
            self._running_since = now
        elif self.cancel_reason and self._running_since is not None:
            self._ran_s = now - self._running_since
            self._running_since = None

    def _end_run(self, end: RunEnd, reason: str) -> None:
        """End the run for all nodes. Does nothing if it has already ended."""
        if self.end is RunEnd.OPEN:
            self.end = end
            self.end_reason = reason

    def update(self, live: Mapping[str, LiveNode], ended: Mapping[str, Cause], *, settling: bool) -> None:
        """Cancel the round or end the run, as needed, given which nodes are alive.

        Args:
            ended: the nodes of the current round that are known to have failed or left, with the causes.
            settling: whether the lighthouse has just restarted, so that missing nodes may still reconnect.
        """
        for name in [n for n, node in self.nodes.items() if not is_alive(node, live.get(n))]:
            del self.nodes[name]
        if self.round is None:
            return
        # Forming a round clears its nodes' offers, so a new offer shows that the node has stopped its
        # workers.
        for name, known in self.nodes.items():
            if known.offer is not None and self._rank_of(name, known) is not None:
                self.cancel_round(f"{name} is restarting its workers", node=name)
        survivors = {node.name for node in self.round.nodes if is_alive(node, live.get(node.name))}
        if settling and self.has_missing_nodes(live, ended):
            return
        if all(node.name in self.finished for node in self.round.nodes):
            self._end_run(RunEnd.SUCCEEDED, "the workers of all nodes have finished")
        for node in self.round.nodes:
            if node.name not in survivors and node.name not in self.finished:
                # A lost node explains the workers' failure, which then does not count toward the restart
                # limit.
                self._cancel_without(node.name, ended.get(node.name))
                self.failure = ""
        if (
            self.exceeds_restart_limit
            and self.is_failure_confirmed
            # A disconnected node may still turn out to be lost, and so to have caused the failure.
            and not any(live[name].suspect for name in survivors)
        ):
            assert self.limits is not None
            self._end_run(
                RunEnd.FAILED, f"restart limit ({self.limits.max_restarts}) reached: {self.failure}"
            )
        if self.cancel_reason and not settling:
            self._check_restart_is_possible(len(live))
        joining = [name for name in self._spares() if not live[name].suspect]
        if self.limits and not self.finished and should_grow(len(joining), len(survivors), self.limits):
            self.cancel_round(f"{joining[0]} is waiting to join")

    def _spares(self) -> list[str]:
        excluded = {exclusion.node for exclusion in self._excluded}
        return [
            name
            for name, node in self.nodes.items()
            if node.offer and self._rank_of(name, node) is None and name not in excluded
        ]

    def _cancel_without(self, name: str, cause: Cause | None) -> None:
        """Cancel the round because the node ``name`` has failed or left."""
        why = cause or "it did not reconnect after the lighthouse restarted"
        has_left = cause and cause.kind is CauseKind.LEFT and cause.leave_reason is not LeaveReason.FAILED
        kind = CancelKind.NODE_LEFT if has_left else CancelKind.NODE_LOST
        self.cancel_round(f"{name} was lost: {why}", kind, name)
        # Record the absence separately, unless the cancellation's cause already states it.
        if (
            name != self._cancel_cause.node
            or self._cancel_cause.kind.is_worker_failure
            or self._purpose == DRAIN
        ):
            self._absences.setdefault(name, Absence(name, bool(has_left)))

    def _check_restart_is_possible(self, live_count: int) -> None:
        """Fail the run if too few nodes remain that can restart their workers."""
        finished = sum(not node.can_restart for node in self.nodes.values())
        if finished and self.limits and live_count - finished < self.limits.min_nodes:
            self._end_run(
                RunEnd.FAILED, f"{self.cancel_reason}; torchrun cannot restart nodes that have finished"
            )

    def has_missing_nodes(self, live: Mapping[str, LiveNode], ended: Collection[str]) -> bool:
        """Whether a node of the current round has not reconnected since the lighthouse restarted."""
        nodes = self.round.nodes if self.round else ()
        return any(not is_alive(node, live.get(node.name)) and node.name not in ended for node in nodes)

    def form(
        self, live: Mapping[str, LiveNode], epoch: int, *, settling: bool
    ) -> RoundAssignment | RoundWaiting:
        """Form the next round if possible. Otherwise return the reason why it has to wait."""
        self.waiting = NOT_WAITING
        wait_expired, self.wait_expired = self.wait_expired, False
        requesting = {name: node.offer for name, node in self.nodes.items() if node.offer is not None}
        if not requesting or self.limits is None or self.end is not RunEnd.OPEN:
            return self.waiting
        # At the restart limit, wait until ``update`` either fails the run or finds a lost node to blame.
        if settling or self.exceeds_restart_limit:
            self.waiting = RoundWaiting(RoundReason.SETTLING, len(requesting), self.limits.min_nodes, ())
            return self.waiting
        if self.round is not None and not self.cancel_reason:
            self.waiting = RoundWaiting(RoundReason.GOES_ON, len(requesting), 0, ())
            return self.waiting
        chosen = self._choose_nodes(live, requesting, self.limits, wait_expired=wait_expired)
        if isinstance(chosen, RoundWaiting):
            self.waiting = chosen
            return chosen
        return self._begin_next_round(chosen, requesting, epoch)

    def _begin_next_round(
        self, chosen: policy.NextAttempt, requesting: Mapping[str, NodeOffer], epoch: int
    ) -> RoundAssignment:
        names, history = chosen.placement
        # Only launchers that report their attempts act on a decision. torchrun's agents do not.
        follows_policy = any(self.nodes[name].attempt for name in names)
        nodes = tuple(
            RoundNode(name, self.nodes[name].incarnation, self.nodes[name].serial, requesting[name])
            for name in names
        )
        if self.failure:
            self.restart_count += 1
        round_id = RoundId(epoch, self._highest_round_number + 1)
        absences = tuple(self._absences.values())
        formed = RoundAssignment(
            round_id,
            self.restart_count,
            nodes,
            self._purpose,
            None if history == NodeHistory() else history,
            absences,
            chosen.decision if follows_policy else None,
        )
        self._begin_round(formed)
        for name in names:
            self.nodes[name].offer = None
        # A node that still waits, and sees ``GOES_ON`` with ``have`` above 0, knows that it is a spare. It
        # then stops writing the job's report.
        spare_count = len(requesting) - len(names)
        self.waiting = RoundWaiting(RoundReason.GOES_ON, have=spare_count, need=0, missing=())
        return formed

    def _choose_nodes(
        self,
        live: Mapping[str, LiveNode],
        requesting: Mapping[str, NodeOffer],
        limits: RunLimits,
        *,
        wait_expired: bool,
    ) -> policy.NextAttempt | RoundWaiting:
        """Return the next attempt with its nodes in rank order, or why it has to wait.

        There are two waits. The first is for the last round's survivors to send their offers. The policy may
        then exclude a node, which sees itself in the status's ``excluded`` and hands over its ranks. The
        second wait is for that handover.
        """
        candidates = [
            Candidate(name, live[name].suspect, offer.node_rank, self._rank_of(name, self.nodes[name]))
            for name, offer in requesting.items()
        ]
        absent = self._absent(live, requesting)
        if waiting := reason_to_wait(candidates, absent, limits, wait_expired=wait_expired):
            return waiting
        ready = [candidate for candidate in by_precedence(candidates) if not candidate.suspect]
        chosen = self._apply_policy([candidate.name for candidate in ready], requesting, limits)
        self._excluded = chosen.placement.history.excluded
        # A node that leaves may hold the only copy of its ranks' newest snapshot.
        leaving = [name for name, _ in self._excluded if self._rank_of(name, self.nodes[name]) is not None]
        handing_over = [name for name in leaving if not self.nodes[name].has_handed_over]
        names = set(chosen.placement.nodes)
        wanted = [candidate for candidate in ready if candidate.name in names]
        # The *last call* is the wait for additional nodes, which is pointless once the nodes are chosen.
        without_last_call = limits._replace(last_call_s=0.0)
        if waiting := reason_to_wait(wanted, handing_over, without_last_call, wait_expired=wait_expired):
            return waiting
        return chosen._replace(placement=chosen.placement._replace(nodes=assign_ranks(wanted)))

    def _apply_policy(
        self, ready: list[str], offers: Mapping[str, NodeOffer], limits: RunLimits
    ) -> policy.NextAttempt:
        """Let the recovery policy choose among the ``ready`` nodes.

        Nodes with the same version of ProcGuard as a survivor of the last round are offered first.
        """
        present = {(name, self.nodes[name].incarnation) for name in ready}
        members = [name for name, incarnation in self._ranks if (name, incarnation) in present]
        releases = {offers[name].release for name in members}
        cluster = Cluster(
            hosts={name: node.host or name for name, node in self.nodes.items()},
            ready=sorted(ready, key=lambda name: offers[name].release not in releases),
            members=members,
            min_nodes=limits.min_nodes,
            max_nodes=limits.max_nodes,
            can_exclude=self._can_exclude,
        )
        attempt = policy.Attempt(
            decision=(self.round.decision if self.round else None) or Decision(),
            reports={name: report for name in members if (report := self.nodes[name].attempt)},
            restart_count=self.restart_count,
            has_failed=bool(self.failure),
            # A launcher requests a cold retry if workers forked from its standby fail before their first
            # step.
            has_failed_warm=self._purpose == COLD_RETRY,
            origin=self._origin,
            node_history=self._history,
            ran_s=self._ran_s,
            is_decision_shared=all(self.nodes[name].attempt for name in ready),
        )
        return policy.decide(attempt, cluster)

    def is_abandoned(self, live: Mapping[str, LiveNode]) -> bool:
        """Return whether all nodes are gone, so that another run can reuse the ID."""
        nodes = self.round.nodes if self.round else ()
        return not self.nodes and not any(is_alive(node, live.get(node.name)) for node in nodes)

    def serial_of(self, name: str, incarnation: Incarnation) -> int:
        """Return the sequence number of a node's last report, or 0 if there was none."""
        node = self.nodes.get(name)
        return node.serial if node is not None and node.incarnation == incarnation else 0

    def status(self, epoch: int, in_reply_to: int = 0) -> RunStatus:
        """Return the run's status. ``in_reply_to`` is a report's sequence number, or 0 if unsolicited."""
        return RunStatus(
            epoch,
            in_reply_to,
            self.round.id if self.round else NO_ROUND,
            self.cancel_reason,
            self.restart_count,
            self.end,
            self.end_reason,
            self.waiting,
            self._cancel_cause,
            self._purpose,
            self._excluded,
            tuple(self._absences.values())[:STATUS_ABSENCES_MAX],
        )

    def round_for_report(self, name: str, serial: int) -> RoundAssignment | None:
        """Return the current round if the node joined it with the report numbered ``serial``."""
        nodes = self.round.nodes if self.round else ()
        return self.round if any((node.name, node.serial) == (name, serial) for node in nodes) else None

    def _absent(self, live: Mapping[str, LiveNode], requesting: Collection[str]) -> list[str]:
        """Return the surviving nodes of the previous round that are expected to rejoin but have not yet."""
        nodes = self.round.nodes if self.round else ()
        names = [node.name for node in nodes if is_alive(node, live.get(node.name))]
        return [
            name for name in names if name not in requesting and self.finished.get(name) is not Finish.FINAL
        ]

    def _rank_of(self, name: str, node: Node) -> int | None:
        return self._ranks.get((name, node.incarnation))
