"""Implements ``rounds.Rendezvous`` on top of the lighthouse, the server that coordinates the nodes.

A *run* is the whole job, or one replica of it. A *round* is one completed rendezvous, and each restart of the
workers begins a new one. A node's agent calls ``join`` to get a round, starts its workers, and reports how
they end. If the round is canceled, the agent calls ``join`` again.

The protocol itself is in ``NodeSession``. Most methods here follow one pattern: lock the session, change it,
wake the ``SessionThread`` that sends it to the lighthouse, and wait until the answer has arrived.
Independently of that, ``Membership`` sends the node's heartbeats.

A node can be outside a round in three ways:

- It is *evicted* if the lighthouse has marked it as failed. ``join`` then registers it again.
- It is a *spare* if the run is full. ``join`` waits until a place is free.
- It is *excluded* if it is faulty or drained. ``join`` first *hands over*, which makes the node's snapshots
  available to the next round, and then waits like a spare.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping

from procguard.client.membership.lighthouse_client import explain_unreachable
from procguard.client.membership.listener_supervisor import FailureObserver
from procguard.client.membership.membership import Membership
from procguard.client.rendezvous.assignment import release_mismatch, round_for_node
from procguard.client.rendezvous.node_options import NodeOptions
from procguard.client.rendezvous.rounds import Round, check_master_reachable
from procguard.client.rendezvous.session import SILENCE_TIMEOUT_S, NodeSession, describe_wait
from procguard.client.rendezvous.session_thread import EvictionObserver, SessionThread
from procguard.client.rendezvous.store_client import EXCHANGE_TIMEOUT_S, RoundCanceledError, StoreClient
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
from procguard.wire.messages import Cause, CauseKind, Incarnation, LeaveReason, clipped
from procguard.wire.recovery_messages import AttemptReport
from procguard.wire.rendezvous_messages import (
    CancelCause,
    CancelKind,
    FailureOrigin,
    Finish,
    NodeOffer,
    RoundAssignment,
    RoundReason,
    RunEnd,
    StoreOperation,
)

__all__ = ["LighthouseRendezvous", "RoundCanceledError"]

_log = logging.getLogger(__name__)

LISTENER_TIMEOUT_S = 5.0
REJECTION_RETRY_S = 5.0
"""How long to keep retrying after the lighthouse has rejected this node, in addition to ``keep_alive_s``.

The requested node rank may belong to a crashed node that the lighthouse has not evicted yet.
"""
POLL_INTERVAL_S = 0.5
CLOSE_TIMEOUT_S = 3.0
"""How long to wait for the lighthouse to acknowledge the end of a run."""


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
        """Called by ``join`` if this node is excluded. The next round forms once it has returned.

        The agent's ``RendezvousCalls`` sets it.
        """
        self._options = options
        self._lighthouse_label = lighthouse_label
        self._become_member = become_member
        self._port: ReservedPort | None = None
        """Keeps a port free for the workers' ``MASTER_PORT``."""
        self._has_left = False
        self._last_spare_at = 0.0
        """When this node was last seen waiting as a spare. The join timeout counts from then."""
        self._last_round = 0
        """The number of this node's last round, or 0 if the node is new or was evicted."""
        self._trained_rounds = 0
        """The node's consecutive rounds since its workers first reported a step."""
        self._error: Exception | None = None
        """The error that was passed to ``expel``."""
        self._is_initialized = False
        self._observer = EvictionObserver(self._on_evicted)
        self._membership = become_member(self._observer)
        membership = self._membership
        self._session = NodeSession(options.name, membership.token, membership.incarnation, time.monotonic())
        self._session_thread = SessionThread(self._session, connect())
        self._changed = self._session_thread.changed
        """Guards ``_session``, and is notified whenever the session changes."""
        self._store = StoreClient(self._session_thread, has_left=lambda: self._has_left)
        self._is_initialized = True

    # --- joining a round

    def join(self) -> Round:
        """Wait for the next round that this node can use, and return it."""
        began_at = time.monotonic()
        offer = self._make_join_request()
        while True:
            if self._error is not None:
                raise self._error
            self._rejoin_if_evicted()
            self._membership.await_listener(LISTENER_TIMEOUT_S)  # the process that sends the heartbeats
            with self._changed:
                # After ``leave`` on another thread, the session counts as evicted. Neither wait below would
                # run its check, and this loop would spin.
                if self._has_left:
                    self._raise_if_join_failed(began_at)
                assignment = self._await_assignment(offer, began_at)
                if assignment is not None:
                    fixed_host = self._fixed_host()
                    joined = self._enter_round(assignment, fixed_host)
                    if self._is_usable(joined, fixed_host):
                        break
                # Sit out a round without node 0. After an eviction, ``cancel_reason`` is already set.
                while not self._session.cancel_reason:
                    self._raise_if_join_failed(began_at)
                    self._changed.wait(POLL_INTERVAL_S)
        if problem := check_master_reachable(joined.nodes):
            _log.warning("The workers will be unable to connect: %s", problem)
        return joined

    def _is_usable(self, joined: Round, fixed_host: str) -> bool:
        """Return False for a round that lacks node 0 although the job depends on that node.

        With ``--master-addr gpu0``, the workers expect rank 0 on gpu0, so the other nodes wait for it. But if
        the round excludes nodes, gpu0 may be one of them. It then still hosts the lighthouse, and waiting
        would not bring it back. An exclusion has no node rank, so any exclusion counts.
        """
        needs_node_0 = bool(fixed_host) or self._options.needs_node_0
        return not needs_node_0 or _has_node_0(joined) or bool(joined.excluded)

    def wait_reason(self) -> str:
        silent_s = time.monotonic() - self._session.last_received_at
        if silent_s > SILENCE_TIMEOUT_S:
            return f"the lighthouse at {self._lighthouse_label} has not answered for {silent_s:.0f} s"
        if self._session.assignment is not None:
            return "node 0 is missing"
        if reason := self._session.exclusion_reason:
            return f"this node is excluded, because {reason}"
        return describe_wait(self._session.waiting)

    def _await_assignment(self, offer: NodeOffer, began_at: float) -> RoundAssignment | None:
        """Request a round and wait for it, with the lock held. Return None if an eviction comes first."""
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
        return self._session.assignment

    def _enter_round(self, assignment: RoundAssignment, fixed_host: str) -> Round:
        """Record that this node is in a new round, and return its view of that round."""
        joined = round_for_node(self._options.name, assignment)._replace(
            absences=tuple(self._session.absences.items()),
            release_mismatch=release_mismatch(self._options, assignment),
        )
        self._count_round(joined.number)
        if fixed_host and _has_node_0(joined):
            return joined._replace(master_addr=fixed_host)
        return joined

    def _count_round(self, number: int) -> None:
        """Update ``_trained_rounds``, which selects the node that writes the launch's report.

        The node that has trained the longest has seen the most of the launch.
        """
        if self._trained_rounds and number == self._last_round + 1:
            self._trained_rounds += 1
        else:
            self._trained_rounds = 0
        self._last_round = number

    def _fixed_host(self) -> str:
        """Return node 0's host from the command line, or "" if none was given or the lighthouse has moved.

        After another node has taken over the lighthouse, a new node 0 may be anywhere.
        """
        fixed = self._options.fixed_address
        return fixed.host if fixed and Address(*current_address(fixed.host, fixed.port)) == fixed else ""

    def _hand_over(self) -> None:
        """Run the ``hand_over`` callback of this excluded node, and report that it has returned.

        Call this with the lock held. The lock is released during the callback.
        """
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
        """Reserve a new master port unless one is configured, and return this node's request for a round."""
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
        """Raise if the ``join`` that started at ``began_at`` must stop waiting. Needs the lock."""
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
        job_trains_without_node = session.waiting and session.waiting.reason is RoundReason.GOES_ON
        # A spare may wait for as long as the job trains, so that time does not count toward the timeout.
        if may_wait and job_trains_without_node:
            self._last_spare_at = now
        began_at = max(began_at, self._last_spare_at)
        if now - began_at > options.join_timeout_s and session.is_answered:
            why = self.wait_reason()
            session.request_round(None, now)
            raise RendezvousTimeout(
                f"rendezvous {self.run_id!r} timed out after {now - began_at:.0f} s: {why}"
            )

    # --- during a round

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
        """End the round on all nodes for a ``purpose``, such as a drain. That does not count as a failure."""
        with self._changed:
            self._session.restart_for(purpose, time.monotonic())
            self._await_answer(self._options.connect_timeout_s)

    def cancel_purpose(self) -> str:
        with self._changed:
            return self._session.cancel_purpose

    @property
    def waiting_nodes(self) -> int:
        """How many nodes wait for a round. While one is running, they are its spares."""
        with self._changed:
            return self._session.waiting.have if self._session.waiting else 0

    def absent_nodes(self) -> dict[str, bool]:
        """Return the nodes that have dropped out of this round, and whether each has left on request."""
        with self._changed:
            return self._session.absent_nodes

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
        """Set what the next ``join`` reports about the last attempt, for the recovery policy."""
        with self._changed:
            self._session.record_attempt(report)

    def record_steps(self, step: int, mirrored_step: int | None, *, is_saved: bool) -> None:
        """Report the workers' step, and the step of the peer's snapshot that this node has a copy of.

        ``is_saved`` is whether the job has a checkpoint that is as recent as these copies.
        """
        with self._changed:
            if step > 0 and not self._trained_rounds:
                self._trained_rounds = 1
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
        """Run an operation on the current round's key-value store. See ``StoreClient.request``."""
        return self._store.request(operation, keys, values, amount, timeout_s=timeout_s)

    def exchange_values(self, topic: str, value: bytes) -> tuple[bytes, ...] | None:
        """Publish a value, and return the values of all nodes. See ``StoreClient.exchange_values``."""
        return self._store.exchange_values(topic, value)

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
        """Cancel this node's round from any thread, and make ``join`` raise ``error``.

        ``HostingThread``, which tracks the job's embedded lighthouse, calls this after a fatal error.
        """
        if self._has_left:
            return
        self._error = error
        self._on_evicted(self._membership.incarnation, Cause(CauseKind.LEFT, text=clipped(str(error))))

    # --- helpers

    def _on_evicted(self, incarnation: Incarnation, cause: Cause) -> None:
        # An eviction during __init__ can be ignored, because the lighthouse repeats it in its first reply.
        if self._is_initialized:
            with self._changed:
                self._session.record_eviction(incarnation, cause)
            self._session_thread.wake()

    def _await_answer(self, timeout_s: float) -> None:
        """Wait up to ``timeout_s`` for the lighthouse to acknowledge this node's latest state."""
        self._session_thread.wake()
        deadline = time.monotonic() + timeout_s
        while not (self._session.is_answered or self._session.eviction_cause or self._has_left):
            wait_s = deadline - time.monotonic()
            if wait_s <= 0:
                return
            self._changed.wait(wait_s)


def _has_node_0(joined: Round) -> bool:
    """Return whether the round's first node has requested node rank 0, or accepts any rank."""
    return not joined.nodes[0].node_rank
