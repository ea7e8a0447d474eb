"""One run's rendezvous: its nodes, the present round, and why that is over. Pure.

A round goes on until a node of it is gone, its workers have failed somewhere, or a newcomer has a place in
the next one. It is then called off, and all its nodes are told why. They stop their workers and ask for a
place in the next round; ``formation`` says when that forms.

The run succeeds only when the workers of every node of one round have succeeded.
It may also be ended by a node that gives up, or because workers have failed too often.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from math import inf
from typing import NamedTuple

from procguard.lighthouse.rendezvous.formation import Candidate, decide, is_wanted
from procguard.lighthouse.rendezvous.notes import Notes
from procguard.lighthouse.rendezvous.offers import refuse
from procguard.lighthouse.rendezvous.store import Store
from procguard.wire.messages import Cause, Incarnation, Rejected
from procguard.wire.rendezvous_messages import (
    Finish,
    NodeOffer,
    NodeReport,
    Round,
    RoundId,
    RoundNode,
    RoundReason,
    RoundWaiting,
    RunEnd,
    RunLimits,
    RunStatus,
)

NO_ROUND = RoundId(0, 0)
NOBODY_WAITS = RoundWaiting(RoundReason.GOES_ON, 0, 0, ())


class LiveNode(NamedTuple):
    """A member of the run's job that has neither failed nor left."""

    incarnation: Incarnation
    suspect: bool


class Node:
    """What a node has reported."""

    __slots__ = ("can_restart", "incarnation", "offer", "peer", "serial")

    def __init__(self, incarnation: Incarnation) -> None:
        self.incarnation = incarnation
        self.peer = b""
        self.serial = 0
        self.can_restart = True
        """False once torchrun's agent has entered its exit barrier."""
        self.offer: NodeOffer | None = None
        """Its request for a place in the next round."""


class Run:
    """The nodes of one run, and the round that they are in."""

    def __init__(self, job_id: str) -> None:
        self.job_id = job_id
        self.nodes: dict[str, Node] = {}
        """Living nodes that have reported, by name; those that ask for a place in the order of coming."""
        self.limits: RunLimits | None = None
        self.keep_alive_s = 0.0
        """The longest that any node has requested."""
        self.round: Round | None = None
        self.claimed_at = -inf
        """When a node last claimed a round from before the lighthouse restarted."""
        self.called_off = ""
        """Why ``round`` is over; empty: it goes on."""
        self.finished: dict[str, Finish] = {}
        """Nodes of ``round`` whose workers have ended well, also those that have left since."""
        self.failure = ""
        """How workers have failed in ``round``. It counts when the next one forms: until then it may turn out
        that they only felt the loss of a node, which is noticed a moment later."""
        self.is_judged = False
        """Whoever is gone is known to be by now."""
        self.restart_count = 0
        self.end = RunEnd.OPEN
        self.end_reason = ""
        self.waiting = NOBODY_WAITS
        self.has_waited = False
        """Those that are there have waited long enough for others; for the next decision only."""
        self.unanswered: dict[str, int] = {}
        """Serials of reports whose consequences have yet to be drawn, by node."""
        self.told: RunStatus | None = None
        """What all nodes were last told."""
        self.store = Store(0)
        self.notes = Notes()
        self._last_number = 0
        """Of the rounds that its nodes know of: it grows also when all were given up, and come again."""
        self._ranks: dict[tuple[str, Incarnation], int] = {}
        """Of the nodes of ``round``."""

    # --- what nodes say

    def report(self, peer: bytes, name: str, report: NodeReport) -> Rejected | None:
        """Take in a node's report; one that was delayed changes nothing. Returns the refusal of its offer."""
        node = self.nodes.get(name)
        if node is None or node.incarnation != report.incarnation:
            node = Node(report.incarnation)
        elif report.serial < node.serial:
            return None
        is_new = report.serial > node.serial
        if is_new and report.offer is not None:
            refusal = refuse(report.offer, self._offers_beside(name))
            if refusal is not None:
                return refusal
        node.peer, node.serial = peer, report.serial
        if report.claim is not None:
            self._learn(report.claim)
        self.nodes[name] = node
        if is_new:
            self._change(name, node, report)
        # After a lighthouse restart, the claim arrives in a repetition of the report.
        if report.finish and self._is_about_round(name, node, report):
            self.finished[name] = report.finish
        return None

    def _offers_beside(self, name: str) -> dict[str, NodeOffer]:
        """The last offers of all other living nodes."""
        nodes = self.round.nodes if self.round else ()
        offers = {node.name: node.offer for node in nodes if node.name in self.nodes}
        offers.update({n: node.offer for n, node in self.nodes.items() if node.offer is not None})
        offers.pop(name, None)
        return offers

    def _change(self, name: str, node: Node, report: NodeReport) -> None:
        """Note what is new in a report."""
        self._last_number = max(self._last_number, report.round)
        is_in_it = self._rank_of(name, node) is not None
        if report.failure and self._is_about_round(name, node, report) and not self.called_off:
            self.failure = f"workers failed on {name}: {report.failure}"
            self.call_off(self.failure)
        if report.end is not RunEnd.OPEN:
            self.finish(report.end, report.end_reason)
        node.offer, node.can_restart = report.offer, report.finish is not Finish.FOR_GOOD
        if report.offer is not None:
            if is_in_it:
                self.finished.pop(name, None)
            self.keep_alive_s = max(self.keep_alive_s, report.offer.keep_alive_s)
            self.limits = report.offer.limits
            self.nodes[name] = self.nodes.pop(name)  # the last one that came

    def _is_about_round(self, name: str, node: Node, report: NodeReport) -> bool:
        is_in_it = self._rank_of(name, node) is not None
        return is_in_it and self.round is not None and report.round == self.round.id.number

    def _learn(self, claim: Round) -> None:
        """Learn the present round from a node that was in it: the lighthouse has restarted."""
        if self.round is None or claim.id > self.round.id:
            self._begin(claim)
            self.store.is_over = True  # what was in it is lost
            self.restart_count = max(self.restart_count, claim.restart_count)
            self.limits = claim.nodes[0].offer.limits if claim.nodes else None

    def _begin(self, round: Round) -> None:
        self.round, self.called_off, self.failure, self.is_judged = round, "", "", False
        self.finished.clear()
        self.keep_alive_s = max([self.keep_alive_s, *(node.offer.keep_alive_s for node in round.nodes)])
        self.store = Store(round.id.number)
        self._last_number = max(self._last_number, round.id.number)
        self._ranks = {(node.name, node.incarnation): rank for rank, node in enumerate(round.nodes)}

    # --- what follows

    @property
    def is_on_trial(self) -> bool:
        """There is no restart left for the last failure, if it counts."""
        allowed = self.limits.max_restarts if self.limits else None
        is_last = allowed is not None and self.restart_count >= allowed
        return bool(self.failure) and is_last and self.end is RunEnd.OPEN

    def call_off(self, reason: str) -> None:
        """The present round is over; the first reason stands."""
        self.called_off = self.called_off or reason

    def finish(self, end: RunEnd, reason: str) -> None:
        """The run is over for all its nodes; the first word stands."""
        if self.end is RunEnd.OPEN:
            self.end, self.end_reason = end, reason

    def look(self, live: Mapping[str, LiveNode], ended: Mapping[str, Cause], *, settling: bool) -> None:
        """Draw conclusions from who is left.

        Args:
            ended: why nodes of the present round that are gone have ended, where that is known.
            settling: the lighthouse has restarted, and nodes that it does not know may still come back.
        """
        for name in [n for n, node in self.nodes.items() if not _is(node, live.get(n))]:
            del self.nodes[name]
        if self.round is None:
            return
        for name, known in self.nodes.items():
            if known.offer is not None and self._rank_of(name, known) is not None:
                self.call_off(f"{name} is restarting its workers")
        left = {node.name for node in self.round.nodes if _is(node, live.get(node.name))}
        if settling and self.unaccounted(live, ended):
            return
        if all(node.name in self.finished for node in self.round.nodes):
            self.finish(RunEnd.SUCCEEDED, "the workers of all nodes have finished")
        for node in self.round.nodes:
            if node.name not in left and node.name not in self.finished:
                cause = ended.get(node.name, "it did not reconnect after the lighthouse restarted")
                self.call_off(f"{node.name} was lost: {cause}")
                self.failure = ""
        if self.is_on_trial and self.is_judged and not any(live[name].suspect for name in left):
            assert self.limits is not None
            self.finish(RunEnd.FAILED, f"restart limit ({self.limits.max_restarts}) reached: {self.failure}")
        if self.called_off and not settling:
            self._check_restart_is_possible(len(live))
        newcomers = [
            name
            for name, node in self.nodes.items()
            if node.offer and self._rank_of(name, node) is None and not live[name].suspect
        ]
        if self.limits and not self.finished and is_wanted(len(newcomers), len(left), self.limits):
            self.call_off(f"{newcomers[0]} is waiting to join")

    def _check_restart_is_possible(self, live_count: int) -> None:
        finished = sum(not node.can_restart for node in self.nodes.values())
        if finished and self.limits and live_count - finished < self.limits.min_nodes:
            self.finish(RunEnd.FAILED, f"{self.called_off}; torchrun cannot restart nodes that have finished")

    def unaccounted(self, live: Mapping[str, LiveNode], ended: Collection[str]) -> bool:
        """Whether a node of the current round has not reconnected since the lighthouse restarted."""
        nodes = self.round.nodes if self.round else ()
        return any(not _is(node, live.get(node.name)) and node.name not in ended for node in nodes)

    def form(self, live: Mapping[str, LiveNode], epoch: int, *, settling: bool) -> Round | RoundWaiting:
        """Form the next round if it can be formed, or say what it waits for."""
        self.waiting = NOBODY_WAITS
        has_waited, self.has_waited = self.has_waited, False
        asking = {name: node.offer for name, node in self.nodes.items() if node.offer is not None}
        if not asking or self.limits is None or self.end is not RunEnd.OPEN:
            return self.waiting
        if settling or self.is_on_trial:
            self.waiting = RoundWaiting(RoundReason.SETTLING, len(asking), self.limits.min_nodes, ())
            return self.waiting
        if self.round is not None and not self.called_off:
            self.waiting = RoundWaiting(RoundReason.GOES_ON, len(asking), 0, ())
            return self.waiting
        candidates = [
            Candidate(name, live[name].suspect, offer.node_rank, self._rank_of(name, self.nodes[name]))
            for name, offer in asking.items()
        ]
        outcome = decide(candidates, self._absent(live, asking), self.limits, has_waited=has_waited)
        if isinstance(outcome, RoundWaiting):
            self.waiting = outcome
            return outcome
        nodes = tuple(
            [RoundNode(n, self.nodes[n].incarnation, self.nodes[n].serial, asking[n]) for n in outcome]
        )
        self.restart_count += bool(self.failure)
        formed = Round(RoundId(epoch, self._last_number + 1), self.restart_count, nodes)
        self._begin(formed)
        for name in outcome:
            self.nodes[name].offer = None
        return formed

    def is_deserted(self, live: Mapping[str, LiveNode]) -> bool:
        """Nobody is left who was in it: its id can be used for another run."""
        nodes = self.round.nodes if self.round else ()
        return not self.nodes and not any(_is(node, live.get(node.name)) for node in nodes)

    def serial_of(self, name: str, incarnation: Incarnation) -> int:
        """That of a node's last report; 0 if there was none."""
        node = self.nodes.get(name)
        return node.serial if node is not None and node.incarnation == incarnation else 0

    def status(self, epoch: int, answers: int = 0) -> RunStatus:
        """How the run stands."""
        return RunStatus(
            epoch,
            answers,
            self.round.id if self.round else NO_ROUND,
            self.called_off,
            self.restart_count,
            self.end,
            self.end_reason,
            self.waiting,
        )

    def place_of(self, name: str, serial: int) -> Round | None:
        """The present round, if it gave that node the place for which it asked in this report."""
        nodes = self.round.nodes if self.round else ()
        return self.round if any((node.name, node.serial) == (name, serial) for node in nodes) else None

    def _absent(self, live: Mapping[str, LiveNode], asking: Collection[str]) -> list[str]:
        """Living nodes of the last round that will ask for a place in the next, and do not yet."""
        nodes = self.round.nodes if self.round else ()
        names = [node.name for node in nodes if _is(node, live.get(node.name))]
        return [n for n in names if n not in asking and self.finished.get(n) is not Finish.FOR_GOOD]

    def _rank_of(self, name: str, node: Node) -> int | None:
        """Its group rank in the present or last round."""
        return self._ranks.get((name, node.incarnation))


def _is(node: Node | RoundNode, live: LiveNode | None) -> bool:
    """Whether this very incarnation lives."""
    return live is not None and live.incarnation == node.incarnation
