"""``LighthouseRendezvous``: the blocking calls of an agent.

They change what the node's session says, and wait for news of it from the ``Conversation``. That this node
lives, and how it died, the lighthouse hears from its ``Membership``.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Mapping
from typing import NamedTuple

from procguard.client.membership.lighthouse_client import explain_unreachable
from procguard.client.membership.listener_supervisor import FailureObserver
from procguard.client.membership.membership import Membership
from procguard.client.rendezvous.conversation import Conversation, OwnEnd
from procguard.client.rendezvous.rounds import Node, Round, unreachable_master
from procguard.client.rendezvous.session import SILENCE_FIRST_S, NodeSession, describe_wait
from procguard.errors import (
    LighthouseRejected,
    LighthouseUnreachable,
    RendezvousClosed,
    RendezvousTimeout,
)
from procguard.system.servers import HeldPort
from procguard.transport.base import MemberTransport
from procguard.wire import rendezvous_messages
from procguard.wire.messages import Cause, Incarnation
from procguard.wire.rendezvous_messages import (
    NOTES_PREFIX,
    Finish,
    HostedReplica,
    NodeOffer,
    RunEnd,
    RunLimits,
    StoreOperation,
)

_log = logging.getLogger(__name__)

LISTENER_PATIENCE_S = 5.0
REFUSAL_PATIENCE_S = 5.0
"""The one whose node rank we ask for may be dead, and not yet known to be."""
LOOK_INTERVAL_S = 0.5
"""Whoever waits looks so often whether that has become vain."""
CLOSE_TIMEOUT_S = 3.0
"""For the lighthouse to hear that a run is over."""
NOTES_TIMEOUT_S = 3.0


class RoundOver(Exception):
    """The round was called off while a node waited for something in its store."""


class NodeOptions(NamedTuple):
    """One node of a run."""

    run_id: str
    name: str
    address: str
    local_world_size: int
    limits: RunLimits
    node_rank: int | None = None
    master_port: int = 0
    """Where the workers meet, should this node be the first; 0: any port that is free."""
    join_timeout_s: float = 600.0
    connect_timeout_s: float = 60.0
    """So long the lighthouse may be silent while a round is waited for."""
    needs_node_0: bool = False
    """Workers meet on the node that asks for rank 0, whoever else there is: a round without it is none."""
    keep_alive_s: float = 0.0
    """See ``NodeOffer``."""
    replica: HostedReplica | None = None


class LighthouseRendezvous:
    """A node's rendezvous with the others of its run. See ``rounds.Rendezvous``.

    Args:
        where: the lighthouse's address as errors name it.
        become_member: joins the run's job; called again should the lighthouse give this node up.
        connect: opens a connection to the lighthouse.
        worker_environment: variables for workers.

    Raises:
        LighthouseUnreachable, LighthouseRejected: this node could not become a member.
    """

    def __init__(
        self,
        options: NodeOptions,
        where: str,
        become_member: Callable[[FailureObserver], Membership],
        connect: Callable[[], MemberTransport],
        worker_environment: Mapping[str, str],
    ) -> None:
        self.run_id = options.run_id
        self.name = options.name
        self.worker_environment = worker_environment
        self._options = options
        self._where = where
        self._become_member = become_member
        self._port: HeldPort | None = None
        self._has_left = False
        self._is_ready = False
        self._keeps_notes: bool | None = None
        """Whether the lighthouse supports notes. None until it has answered."""
        self._notes_lock = threading.Lock()
        self._observer = OwnEnd(self._is_over)
        self._membership = become_member(self._observer)
        membership = self._membership
        self._session = NodeSession(options.name, membership.token, membership.incarnation, time.monotonic())
        self._talk = Conversation(self._session, connect())
        self._news = self._talk.news
        self._is_ready = True

    # --- rounds

    def join(self) -> Round:
        """Wait for the next round."""
        began_at = time.monotonic()
        offer = self._offer()
        while True:
            self._renew_membership()
            self._membership.await_listener(LISTENER_PATIENCE_S)
            with self._news:
                self._session.ask_place(offer, time.monotonic())
                self._session.heard_at = time.monotonic()
                self._talk.wake()
                while self._session.place is None and self._session.gone is None:
                    self._check_waiting(began_at)
                    self._news.wait(LOOK_INTERVAL_S)
                if self._session.place is not None:
                    joined = _as_seen_by(self._options.name, self._session.place)
                    if not (self._options.needs_node_0 and joined.nodes[0].node_rank):
                        break
                while not self._session.called_off:
                    self._check_waiting(began_at)
                    self._news.wait(LOOK_INTERVAL_S)
        if problem := unreachable_master(joined.nodes):
            _log.warning("The workers will be unable to connect: %s", problem)
        return joined

    def waits_for(self) -> str:
        """Why there is no next round yet, as last heard."""
        silent_s = time.monotonic() - self._session.heard_at
        if silent_s > SILENCE_FIRST_S:
            return f"the lighthouse at {self._where} has not answered for {silent_s:.0f} s"
        if self._session.place is not None:
            return "node 0 is missing"
        return describe_wait(self._session.waiting)

    def called_off(self) -> str:
        """Why the present round is over; empty while it goes on."""
        return self._talk.called_off

    def on_called_off(self, callback: Callable[[], None]) -> None:
        """Have this called, on a thread of ours, when a round is called off. It must return soon."""
        self._talk.callbacks.append(callback)

    def workers_failed(self, text: str) -> bool:
        """Count a failure of our workers; False: the restarts are used up, or the run is over."""
        with self._news:
            self._session.workers_failed(text, time.monotonic())
            self._await_answer(self._options.connect_timeout_s)
            return self._session.end is RunEnd.OPEN

    def finished(self, *, for_good: bool = False) -> None:
        """Our workers have ended well. ``for_good``: they run no more, whatever becomes of the others."""
        with self._news:
            self._session.finished(Finish.FOR_GOOD if for_good else Finish.FOR_NOW, time.monotonic())
            self._session.heard_at = time.monotonic()
            self._talk.wake()

    def all_finished(self, timeout_s: float) -> bool:
        """Wait until every node's workers have succeeded. See ``Rendezvous.all_finished``."""
        give_up_at = time.monotonic() + timeout_s
        with self._news:
            while not self._session.has_succeeded:
                now = time.monotonic()
                silent_s = now - self._session.heard_at
                is_over = self._has_left or self._session.waits_in_vain
                if is_over or now >= give_up_at:
                    return False
                if silent_s > self._options.connect_timeout_s:
                    raise LighthouseUnreachable(
                        "the workers on this node succeeded, but the result of the other nodes is unknown: "
                        + explain_unreachable(self._where, silent_s)
                    )
                self._news.wait(min(give_up_at - now, LOOK_INTERVAL_S))
            return True

    # --- the store of the present round

    def ask_store(
        self,
        operation: StoreOperation,
        keys: tuple[str, ...],
        values: tuple[bytes, ...] = (),
        amount: int = 0,
        *,
        timeout_s: float,
    ) -> tuple[tuple[bytes, ...], int]:
        """Do something in the store that all nodes of the round share.

        Returns the values of a GET, and the sum of an ADD.

        Raises:
            RoundOver: the round has been called off, so nobody may be there to answer.
            TimeoutError: a key has got no value in time.
        """
        give_up_at = time.monotonic() + timeout_s
        with self._news:
            self._session.ask_store(operation, keys, values, amount, time.monotonic())
            self._talk.wake()
            while (answer := self._session.store_answer) is None:
                wait_s = give_up_at - time.monotonic()
                if self._has_left or self._session.gone:
                    raise RoundOver("this node is no longer part of the job")
                if wait_s <= 0:
                    raise TimeoutError(f"no value for {', '.join(keys)} within {timeout_s:g} s")
                self._news.wait(wait_s)
        if answer.round_over:
            raise RoundOver(self._talk.called_off or answer.problem)
        if answer.problem:
            raise LighthouseRejected(f"the rendezvous store rejected the request: {answer.problem}")
        return answer.values, answer.amount

    def share(self, topic: str, note: bytes) -> tuple[bytes, ...] | None:
        """Replace this node's note on a topic, and return the nonempty notes of all nodes.

        Works during and after a round. Returns None if the lighthouse does not answer or is too old.
        """
        session = self._session
        with self._notes_lock, self._news:
            has_restarted = session.round and session.status and session.status.epoch > session.round.id.epoch
            # After its restart, an older lighthouse cancels the round when it receives any store request.
            if self._has_left or self._keeps_notes is False or (has_restarted and not self._keeps_notes):
                return None
            session.ask_store(StoreOperation.SET, (NOTES_PREFIX + topic,), (note,), 0, time.monotonic())
            self._talk.wake()
            self._news.wait_for(
                lambda: session.store_answer or self._has_left or session.gone, NOTES_TIMEOUT_S
            )
            if (answer := session.store_answer) is None:
                return None
            self._keeps_notes = bool(answer.amount)
            return answer.values if self._keeps_notes else None

    def attend(self) -> None:
        """Become known to the run without asking for a place in a round, in order to ``share``."""
        with self._news:
            self._session.ask_place(None, time.monotonic())
            self._await_answer(self._options.connect_timeout_s)

    # --- the end

    @property
    def is_over(self) -> bool:
        """The run is over for all nodes, as far as this one has heard."""
        return self._session.end is not RunEnd.OPEN

    def close(self, reason: str) -> None:
        """The run is over for all nodes; a node that is done then leaves, too."""
        with self._news:
            if not self._has_left:
                end = RunEnd.SUCCEEDED if self._session.has_succeeded else RunEnd.FAILED
                self._session.end_run(end, reason, time.monotonic())
                self._await_answer(CLOSE_TIMEOUT_S)
        self.leave()

    def leave(self) -> None:
        """This node goes, and the run goes on."""
        with self._news:
            if self._has_left:
                return
            self._has_left = True
            self._news.notify_all()
        self._membership.leave(step=0)
        self._talk.close()
        if self._port is not None:
            self._port.close()

    # --- inside

    def _is_over(self, incarnation: Incarnation, cause: Cause) -> None:
        """Our listener has heard that the lighthouse counts this node as gone."""
        if self._is_ready:  # else the answer to our first report will say it
            with self._news:
                self._session.is_over(incarnation, cause)
            self._talk.wake()

    def _offer(self) -> NodeOffer:
        """What this node brings into the next round."""
        options = self._options
        if self._port is not None:
            self._port.close()
        self._port = None if options.master_port else HeldPort()
        port = self._port.port if self._port else options.master_port
        return NodeOffer(
            options.address,
            port,
            options.local_world_size,
            options.node_rank,
            options.limits,
            options.keep_alive_s,
            options.replica,
        )

    def _renew_membership(self) -> None:
        """Join the run's job anew, if the lighthouse has given this node up."""
        if self._session.gone is None or self._has_left:
            return
        _log.warning("Rejoining the job: %s", self._session.called_off)
        self._membership.leave(step=0)
        self._membership = self._become_member(self._observer)
        with self._news:
            self._session.is_member_again(self._membership.token, self._membership.incarnation)
        if self._has_left:  # meanwhile
            self._membership.leave(step=0)

    def _check_waiting(self, began_at: float) -> None:
        """Raise what makes it vain to wait for a round."""
        session, options, now = self._session, self._options, time.monotonic()
        if self._has_left:
            raise RendezvousClosed(f"this node has left run {self.run_id!r}")
        if session.is_answered and session.end is not RunEnd.OPEN:
            text = f"run {self.run_id!r} has {session.end.name.lower()}: {session.end_reason}"
            raise RendezvousClosed(text, succeeded=session.end is RunEnd.SUCCEEDED)
        if (
            session.refusal is not None
            and now - session.refused_at > REFUSAL_PATIENCE_S + options.keep_alive_s
        ):
            raise LighthouseRejected(
                f"the lighthouse at {self._where} rejected this node: {session.refusal.text}"
            )
        silent_s = now - session.heard_at
        if silent_s > options.connect_timeout_s:
            raise LighthouseUnreachable(explain_unreachable(self._where, silent_s))
        if now - began_at > options.join_timeout_s and session.is_answered:
            why = self.waits_for()
            session.ask_place(None, now)
            raise RendezvousTimeout(
                f"rendezvous {self.run_id!r} timed out after {now - began_at:.0f} s: {why}"
            )

    def _await_answer(self, timeout_s: float) -> None:
        """Wait until the lighthouse has taken in what was said last, or is silent for too long."""
        self._talk.wake()
        give_up_at = time.monotonic() + timeout_s
        while not (self._session.is_answered or self._session.gone or self._has_left):
            wait_s = give_up_at - time.monotonic()
            if wait_s <= 0:
                return
            self._news.wait(wait_s)


def _as_seen_by(name: str, formed: rendezvous_messages.Round) -> Round:
    nodes = tuple(
        [Node(n.name, n.offer.address, n.offer.local_world_size, n.offer.node_rank) for n in formed.nodes]
    )
    rank = next(index for index, node in enumerate(nodes) if node.name == name)
    master = formed.nodes[0].offer
    return Round(formed.id.number, formed.restart_count, rank, nodes, master.address, master.port)
