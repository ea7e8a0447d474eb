"""Implements ``rounds.Rendezvous`` on top of the lighthouse, the server that coordinates the nodes.

A *run* is the whole job, or one replica of it. A *round* is one completed rendezvous, and each restart of the
workers begins a new one. ``SessionThread`` sends this node's state to the lighthouse, and ``Membership``
sends its heartbeats.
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
from procguard.client.rendezvous.rounds import Node, Round, check_master_reachable, describe_releases
from procguard.client.rendezvous.session import SILENCE_TIMEOUT_S, NodeSession, describe_wait
from procguard.client.rendezvous.session_thread import EvictionObserver, SessionThread
from procguard.env import Address
from procguard.errors import (
    LighthouseRejected,
    LighthouseUnreachable,
    RendezvousClosed,
    RendezvousTimeout,
)
from procguard.system.network.servers import ReservedPort
from procguard.transport.address_file import current_address
from procguard.transport.base import MemberTransport
from procguard.wire import rendezvous_messages
from procguard.wire.messages import Cause, CauseKind, Incarnation, LeaveReason, clipped
from procguard.wire.recovery_messages import AttemptReport
from procguard.wire.rendezvous_messages import (
    NOTES_PREFIX,
    CancelCause,
    CancelKind,
    FailureOrigin,
    Finish,
    HostedReplica,
    NodeHistory,
    NodeOffer,
    RoundReason,
    RunEnd,
    RunLimits,
    StoreOperation,
)

_log = logging.getLogger(__name__)

LISTENER_TIMEOUT_S = 5.0
REJECTION_RETRY_S = 5.0
"""How long to keep retrying after the lighthouse has rejected this node, in addition to ``keep_alive_s``.

The requested node rank may belong to a crashed node that the lighthouse has not evicted yet.
"""
POLL_INTERVAL_S = 0.5
CLOSE_TIMEOUT_S = 3.0
"""How long to wait for the lighthouse to acknowledge the end of a run."""
EXCHANGE_TIMEOUT_S = 3.0


class RoundCanceledError(Exception):
    """The round was canceled during an operation on its key-value store."""


class NodeOptions(NamedTuple):
    run_id: str
    name: str
    address: str
    local_world_size: int
    limits: RunLimits
    node_rank: int | None = None
    master_port: int = 0
    """The workers' ``MASTER_PORT`` if this node gets group rank 0. Port 0 selects a free port."""
    join_timeout_s: float = 600.0
    connect_timeout_s: float = 60.0
    """How long the lighthouse may be unresponsive before it is considered unreachable."""
    needs_node_0: bool = False
    """Whether every round must include node 0, wherever the lighthouse is."""
    fixed_address: Address | None = None
    """Where node 0 starts the lighthouse. Until it has moved from there, every round must include node 0."""
    keep_alive_s: float = 0.0
    """A lower bound on the heartbeat timeout of every node in the run. 0 sets no bound."""
    replica: HostedReplica | None = None
    """Set if this run's workers form one replica group of a fault-tolerant training job."""
    waits_as_spare: bool = False
    """Whether the time as a spare of a full run is exempt from ``join_timeout_s``."""
    has_default_keep_alive: bool = False
    launcher: str = ""
    host: str = ""
    release: str = ""


class LighthouseRendezvous:
    """One node's handle on the rendezvous. ``rounds.Rendezvous`` documents the common methods.

    Args:
        lighthouse_label: describes the lighthouse in error messages.
        become_member: registers this node with the lighthouse. Called again after an eviction.
        connect: opens a connection to the lighthouse.

    Raises:
        LighthouseUnreachable, LighthouseRejected: this node could not join.
    """

    def __init__(
        self,
        options: NodeOptions,
        lighthouse_label: str,
        become_member: Callable[[FailureObserver], Membership],
        connect: Callable[[], MemberTransport],
        worker_environment: Mapping[str, str],
    ) -> None:
        self.run_id = options.run_id
        self.name = options.name
        self.address = options.address
        self.limits = options.limits
        self.connect = connect
        self.worker_environment = worker_environment
        self.on_run_ended: Callable[[RunEnd], None] = lambda end: None
        """Called when this node leaves a run that has ended for all nodes."""
        self.hand_over: Callable[[], None] = lambda: None
        """Called by ``join`` if this node is excluded. The next round forms once it has returned."""
        self._options = options
        self._lighthouse_label = lighthouse_label
        self._become_member = become_member
        self._port: ReservedPort | None = None
        self._has_left = False
        self._spare_at = 0.0
        self._last_round = self._trained_rounds = 0
        self._error: Exception | None = None
        self._is_ready = False
        self._supports_exchange: bool | None = None
        """Whether the lighthouse supports ``exchange_values``. None until it first replies."""
        self._exchange_lock = threading.Lock()
        self._observer = EvictionObserver(self._on_evicted)
        self._membership = become_member(self._observer)
        membership = self._membership
        self._session = NodeSession(options.name, membership.token, membership.incarnation, time.monotonic())
        self._session_thread = SessionThread(self._session, connect())
        self._changed = self._session_thread.changed
        self._is_ready = True

    # --- rounds

    def join(self) -> Round:
        began_at = time.monotonic()
        offer = self._make_join_request()
        while True:
            if self._error is not None:
                raise self._error
            self._rejoin_if_evicted()
            self._membership.await_listener(LISTENER_TIMEOUT_S)
            with self._changed:
                if self._has_left:  # leaving is also an eviction, which would skip both waits below
                    self._raise_if_join_failed(began_at)
                offer = offer._replace(last_round=self._last_round, trained_rounds=self._trained_rounds)
                self._session.request_round(offer, time.monotonic())
                self._session.last_received_at = time.monotonic()
                self._session_thread.wake()
                while self._session.assignment is None and self._session.eviction_cause is None:
                    self._raise_if_join_failed(began_at)
                    if self._session.exclusion_reason and not self._session.has_handed_over:
                        self._hand_over()
                    else:
                        self._changed.wait(POLL_INTERVAL_S)
                if self._session.assignment is not None:
                    joined = _round_for_node(self._options.name, self._session.assignment)
                    joined = joined._replace(
                        absences=tuple(self._session.absences.items()),
                        release_mismatch=self._release_mismatch(self._session.assignment),
                    )
                    self._count_round(joined.number)
                    fixed_host = self._fixed_host()
                    has_node_0 = not joined.nodes[0].node_rank
                    if fixed_host and has_node_0:
                        joined = joined._replace(master_addr=fixed_host)
                    # Node 0 may be among the excluded nodes, and then still hosts the lighthouse.
                    if has_node_0 or joined.excluded or not (fixed_host or self._options.needs_node_0):
                        break
                while not self._session.cancel_reason:
                    self._raise_if_join_failed(began_at)
                    self._changed.wait(POLL_INTERVAL_S)
        if problem := check_master_reachable(joined.nodes):
            _log.warning("The workers will be unable to connect: %s", problem)
        return joined

    def wait_reason(self) -> str:
        silent_s = time.monotonic() - self._session.last_received_at
        if silent_s > SILENCE_TIMEOUT_S:
            return f"the lighthouse at {self._lighthouse_label} has not answered for {silent_s:.0f} s"
        if self._session.assignment is not None:
            return "node 0 is missing"
        if reason := self._session.exclusion_reason:
            return f"this node is excluded, because {reason}"
        return describe_wait(self._session.waiting)

    def cancel_reason(self) -> str:
        return self._session_thread.cancel_reason

    def cancel_cause(self) -> CancelCause:
        with self._changed:
            return self._session.cancel_cause

    def on_canceled(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` on a background thread when a round is canceled. It must return quickly."""
        self._session_thread.callbacks.append(callback)

    def workers_failed(self, text: str, kind: CancelKind = CancelKind.WORKER_FAILED) -> bool:
        """Report a worker failure. Return False if the run has ended or reached its restart limit."""
        with self._changed:
            self._session.workers_failed(text, time.monotonic(), kind)
            self._await_answer(self._options.connect_timeout_s)
            return self._session.end is RunEnd.OPEN

    def restart_for(self, purpose: str) -> None:
        with self._changed:
            self._session.restart_for(purpose, time.monotonic())
            self._await_answer(self._options.connect_timeout_s)

    def cancel_purpose(self) -> str:
        with self._changed:
            return self._session.cancel_purpose

    def refresh(self) -> None:
        """Wait briefly for the run's current status. Call it only while this node is in a round."""
        with self._changed:
            self._session.request_status(time.monotonic())
            self._await_answer(EXCHANGE_TIMEOUT_S)

    def record_origin(self, origin: FailureOrigin) -> None:
        """Name where this round's failure began. Call it before ``workers_failed`` or ``join``."""
        with self._changed:
            self._session.record_origin(origin)

    def record_attempt(self, report: AttemptReport) -> None:
        with self._changed:
            self._session.record_attempt(report)

    def record_steps(self, step: int, mirrored_step: int | None, *, is_saved: bool) -> None:
        with self._changed:
            self._trained_rounds = self._trained_rounds or int(step > 0)
            self._session.record_steps(step, mirrored_step, is_saved=is_saved)

    @property
    def is_spare(self) -> bool:
        with self._changed:
            return self._session.is_spare

    def finished(self, *, is_final: bool = False) -> None:
        """Report that this node's workers succeeded.

        By default, the workers are still restarted if another node cancels the round. ``is_final`` prevents
        such a restart.
        """
        with self._changed:
            self._session.finished(Finish.FINAL if is_final else Finish.PROVISIONAL, time.monotonic())
            self._session.last_received_at = time.monotonic()
            self._session_thread.wake()

    def all_finished(self, timeout_s: float) -> bool:
        deadline = time.monotonic() + timeout_s
        with self._changed:
            while not self._session.has_succeeded:
                now = time.monotonic()
                silent_s = now - self._session.last_received_at
                is_over = self._has_left or self._session.should_stop_waiting
                if is_over or now >= deadline:
                    return False
                if silent_s > self._options.connect_timeout_s:
                    raise LighthouseUnreachable(
                        "the workers on this node succeeded, but the result of the other nodes is unknown: "
                        + explain_unreachable(self._lighthouse_label, silent_s)
                    )
                self._changed.wait(min(deadline - now, POLL_INTERVAL_S))
            return True

    # --- key-value store

    def request_store(
        self,
        operation: StoreOperation,
        keys: tuple[str, ...],
        values: tuple[bytes, ...] = (),
        amount: int = 0,
        *,
        timeout_s: float,
    ) -> tuple[tuple[bytes, ...], int]:
        """Run an operation on the current round's key-value store, which all nodes share.

        Returns ``(values, counter)``: the values that a GET read, and the counter after an ADD.

        Raises:
            RoundCanceledError: the round was canceled, so the awaited keys may never be set.
            TimeoutError: a key was not set in time.
        """
        deadline = time.monotonic() + timeout_s
        with self._changed:
            self._session.request_store(operation, keys, values, amount, time.monotonic())
            self._session_thread.wake()
            while (answer := self._session.store_answer) is None:
                wait_s = deadline - time.monotonic()
                if self._has_left or self._session.eviction_cause:
                    raise RoundCanceledError("this node is no longer part of the job")
                if wait_s <= 0:
                    raise TimeoutError(f"no value for {', '.join(keys)} within {timeout_s:g} s")
                self._changed.wait(wait_s)
        if answer.round_over:
            raise RoundCanceledError(self._session_thread.cancel_reason or answer.problem)
        if answer.problem:
            raise LighthouseRejected(f"the rendezvous store rejected the request: {answer.problem}")
        return answer.values, answer.amount

    def exchange_values(self, topic: str, value: bytes) -> tuple[bytes, ...] | None:
        """Publish this node's ``value`` under ``topic``, and return the nonempty values of all nodes.

        This also works after a round has ended. Returns None if the lighthouse is unreachable or does not
        support this operation.
        """
        session = self._session
        with self._exchange_lock, self._changed:
            has_restarted = session.round and session.status and session.status.epoch > session.round.id.epoch
            # After a lighthouse restart, send this request only if the lighthouse is known to support it. A
            # lighthouse without support for it might cancel the round.
            if (
                self._has_left
                or self._supports_exchange is False
                or (has_restarted and not self._supports_exchange)
            ):
                return None
            session.request_store(StoreOperation.SET, (NOTES_PREFIX + topic,), (value,), 0, time.monotonic())
            self._session_thread.wake()
            self._changed.wait_for(
                lambda: session.store_answer or self._has_left or session.eviction_cause, EXCHANGE_TIMEOUT_S
            )
            if (answer := session.store_answer) is None:
                return None
            self._supports_exchange = bool(answer.amount)
            return answer.values if self._supports_exchange else None

    # --- shutdown

    @property
    def has_run_ended(self) -> bool:
        return self._session.end is not RunEnd.OPEN

    def close(self, reason: str) -> None:
        with self._changed:
            if not self._has_left:
                end = RunEnd.SUCCEEDED if self._session.has_succeeded else RunEnd.FAILED
                self._session.end_run(end, reason, time.monotonic())
                self._await_answer(CLOSE_TIMEOUT_S)
        self.leave()

    def leave(self, *, has_failed: bool = False) -> None:
        with self._changed:
            if self._has_left:
                return
            self._has_left = True
            self._changed.notify_all()
        if self.has_run_ended:
            self.on_run_ended(self._session.end)
        self._membership.leave(0, LeaveReason.FAILED if has_failed else LeaveReason.UNSTATED)
        self._session_thread.close()
        if self._port is not None:
            self._port.close()

    def expel(self, error: Exception) -> None:
        """Cancel this node's round from any thread, and make ``join`` raise ``error``."""
        if self._has_left:
            return
        self._error = error
        self._on_evicted(self._membership.incarnation, Cause(CauseKind.LEFT, text=clipped(str(error))))

    # --- helpers

    def _on_evicted(self, incarnation: Incarnation, cause: Cause) -> None:
        # An eviction during __init__ can be ignored, because the lighthouse repeats it in its first reply.
        if self._is_ready:
            with self._changed:
                self._session.record_eviction(incarnation, cause)
            self._session_thread.wake()

    def _count_round(self, number: int) -> None:
        continues = self._trained_rounds and number == self._last_round + 1
        self._last_round, self._trained_rounds = number, self._trained_rounds + 1 if continues else 0

    def _release_mismatch(self, formed: rendezvous_messages.RoundAssignment) -> str:
        releases = {node.name: node.offer.release for node in formed.nodes}
        # An earlier lighthouse drops all versions. That points to a node only if a launcher hosts it.
        if not releases[self.name] and self._options.launcher:
            releases = {self.name: self._options.release, "the node that hosts the lighthouse": ""}
        return describe_releases(releases)

    def _fixed_host(self) -> str:
        """Return node 0's host from the command line. After a takeover, a new node 0 may be anywhere."""
        fixed = self._options.fixed_address
        return fixed.host if fixed and Address(*current_address(fixed.host, fixed.port)) == fixed else ""

    def _hand_over(self) -> None:
        """Call this with the lock held."""
        reason = self._session.exclusion_reason
        self._changed.release()
        try:
            _log.warning("This node is excluded, because %s. It stays idle unless the job needs it", reason)
            self.hand_over()
        finally:
            self._changed.acquire()
        self._session.handed_over(time.monotonic())
        self._session_thread.wake()

    def _make_join_request(self) -> NodeOffer:
        options = self._options
        if self._port is not None:
            self._port.close()
        self._port = None if options.master_port else ReservedPort()
        port = self._port.port if self._port else options.master_port
        if self._has_left and self._port is not None:  # leave() may have closed only the previous port
            self._port.close()
        return NodeOffer(
            options.address,
            port,
            options.local_world_size,
            options.node_rank,
            options.limits,
            options.keep_alive_s,
            options.replica,
            options.has_default_keep_alive,
            options.launcher,
            options.host,
            release=options.release,
        )

    def _rejoin_if_evicted(self) -> None:
        if self._session.eviction_cause is None or self._has_left:
            return
        _log.warning("Rejoining the job: %s", self._session.cancel_reason)
        self._membership.leave(step=0)
        try:
            self._membership = self._become_member(self._observer)
        except LighthouseUnreachable:
            if self._error is None:
                raise
            raise self._error from None  # it explains why the lighthouse is gone
        with self._changed:
            self._last_round = 0
            self._session.rejoined(self._membership.token, self._membership.incarnation)
        if self._has_left:  # another thread called leave() during the rejoin
            self._membership.leave(step=0)

    def _raise_if_join_failed(self, began_at: float) -> None:
        session = self._session
        options = self._options
        now = time.monotonic()
        if self._has_left:
            raise RendezvousClosed(f"this node has left run {self.run_id!r}")
        if session.is_answered and session.end is not RunEnd.OPEN:
            text = f"run {self.run_id!r} has {session.end.name.lower()}: {session.end_reason}"
            raise RendezvousClosed(text, succeeded=session.end is RunEnd.SUCCEEDED)
        if (
            session.rejection is not None
            and now - session.first_rejected_at > REJECTION_RETRY_S + options.keep_alive_s
        ):
            raise LighthouseRejected(
                f"the lighthouse at {self._lighthouse_label} rejected this node: {session.rejection.text}"
            )
        silent_s = now - session.last_received_at
        if silent_s > options.connect_timeout_s:
            raise LighthouseUnreachable(explain_unreachable(self._lighthouse_label, silent_s))
        may_wait = options.waits_as_spare or session.has_handed_over
        if may_wait and session.waiting and session.waiting.reason is RoundReason.GOES_ON:
            self._spare_at = now
        began_at = max(began_at, self._spare_at)
        if now - began_at > options.join_timeout_s and session.is_answered:
            why = self.wait_reason()
            session.request_round(None, now)
            raise RendezvousTimeout(
                f"rendezvous {self.run_id!r} timed out after {now - began_at:.0f} s: {why}"
            )

    def _await_answer(self, timeout_s: float) -> None:
        """Wait up to ``timeout_s`` for the lighthouse to acknowledge this node's latest state."""
        self._session_thread.wake()
        deadline = time.monotonic() + timeout_s
        while not (self._session.is_answered or self._session.eviction_cause or self._has_left):
            wait_s = deadline - time.monotonic()
            if wait_s <= 0:
                return
            self._changed.wait(wait_s)


def _round_for_node(name: str, formed: rendezvous_messages.RoundAssignment) -> Round:
    nodes = tuple(
        [Node(n.name, n.offer.address, n.offer.local_world_size, n.offer.node_rank) for n in formed.nodes]
    )
    rank = next(index for index, node in enumerate(nodes) if node.name == name)
    master = formed.nodes[0].offer
    history = formed.history or NodeHistory()
    excluded = tuple(exclusion.node for exclusion in history.excluded)
    previous = formed.id.number - 1
    seniority = [n.offer.trained_rounds if n.offer.last_round == previous else 0 for n in formed.nodes]
    return Round(
        formed.id.number,
        formed.restart_count,
        rank,
        nodes,
        master.address,
        master.port,
        formed.purpose,
        excluded,
        history.actions,
        new_nodes=tuple(n.name for n in formed.nodes if n.offer.last_round not in (None, previous)),
        senior_rank=seniority.index(max(seniority)),
        reconnected=tuple(n.name for n in formed.nodes if n.offer.last_round == 0 and n.offer.trained_rounds),
        has_former_spare=any(n.offer.was_spare for n in formed.nodes),
        decision=formed.decision,
    )
