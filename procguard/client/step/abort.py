"""The single place where a quorum's collectives are aborted. ``fence`` decides which quorum a failure aborts.

A *round* is one attempt at a step. A *standing quorum* is a quorum that is reused for many steps. An *epoch*
is the lighthouse's generation number, not a training epoch. An *incarnation* is the ID that a replica gets
each time it joins.

This module is called from the failure thread (notifications), the quorum thread (new rounds), the process
group's thread (backend errors) and the training loop. One lock protects its state. Each abort names its
quorum, so a late abort cannot affect a newer quorum.
"""

from __future__ import annotations

import logging
import threading
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Protocol

from procguard.client.checkpoint.transport import CheckpointTransport
from procguard.client.step.fence import DEPARTURE_GRACE_S, Fence, Outcome
from procguard.wire.diagnosis_messages import Abort
from procguard.wire.messages import Cause, Incarnation, Notice, Quorum, QuorumId, Regroup

_log = logging.getLogger(__name__)

FAILURES_KEPT_MAX = 1_000


class Abortable(Protocol):
    def abort(self, quorum_id: int) -> None:
        """Abort the current and future collectives of one quorum. Thread-safe."""


class FencedAbort:
    """Aborts the collectives and transfers that a failure affects, and runs the failure callbacks.

    Args:
        own_step: returns the number of steps that this replica has committed.
        call_later: schedules a call on the failure thread after a delay in seconds.
        request_replacement: requests another quorum for the current step without discarding the step. Returns
            True only if the step began in a standing quorum and has not used that quorum yet.
    """

    def __init__(
        self,
        replica_id: str,
        pg: Abortable,
        transport: CheckpointTransport | None,
        own_step: Callable[[], int],
        call_later: Callable[[float, Callable[[], None]], None],
        request_replacement: Callable[[], bool] = lambda: False,
    ) -> None:
        self._replica_id = replica_id
        self._pg = pg
        self._transport = transport
        self._own_step = own_step
        self._call_later = call_later
        self._request_replacement = request_replacement
        self._aborted_id = -1
        """The ID of the last quorum that was aborted, packed into one integer."""
        self._was_left_out = False
        """Since the last quorum formed, this replica was evicted or missed a quorum."""
        self._lock = threading.Lock()
        self._fence = Fence()
        self._callbacks: list[Callable[[Notice], None]] = []
        self._failures: deque[Notice] = deque(maxlen=FAILURES_KEPT_MAX)

    def on_failure(self, callback: Callable[[Notice], None]) -> None:
        """Call back, on the failure thread, once for each failure or departure."""
        self._callbacks.append(callback)

    def failures(self) -> list[Notice]:
        """Return the notifications received so far, oldest first."""
        with self._lock:
            return list(self._failures)

    def begin_round(self) -> None:
        """Stop treating the last quorum as the current one, so that later failures do not abort it."""
        with self._lock:
            self._fence.begin_round()

    def install(self, quorum: Quorum) -> bool:
        """Make a quorum the current one. Return False if it was invalidated or has lost a member."""
        with self._lock:
            self._was_left_out = False
            return self._fence.install(quorum, self._own_step())

    def can_reuse(self, step: int) -> bool:
        """Return whether the current quorum is a standing quorum that is still valid for this step."""
        with self._lock:
            return self._fence.can_reuse(step)

    def expects_healing(self, min_size: int) -> bool:
        """Return whether a peer or this replica is likely to join or rejoin in the next quorum."""
        with self._lock:
            return self._was_left_out or self._fence.expects_joiner(min_size)

    def has_ended(self, quorum_id: int) -> bool:
        """Return whether that quorum was aborted, which makes its process group unusable."""
        with self._lock:
            return self._aborted_id == quorum_id

    def end(self, quorum_id: QuorumId, reason: str, *, keep_transfers: bool = False) -> None:
        """Abort the collectives and transfers of ``quorum_id``, if it is still the current quorum."""
        with self._lock:
            current = self._fence.current
            if current is None or current.quorum_id != quorum_id:
                return
            self._fence.end()
            self._aborted_id = quorum_id.packed
            if self._transport is not None and not keep_transfers:
                self._transport.abort()
        # ``pg.abort`` runs callbacks that reenter this object, so it must be called outside the lock. That is
        # safe because the call names its quorum and cannot affect a newer one.
        try:
            self._pg.abort(quorum_id.packed)
        except Exception:  # noqa: BLE001 - the failure thread must survive a backend error
            _log.exception("The process group could not abort quorum %s", quorum_id)
        _log.info("Quorum %s aborted: %s", quorum_id, reason)

    # --- FailureObserver, on the failure thread -----------------------------------------------------

    def on_peers_failed(self, epoch: int, notices: tuple[Notice, ...]) -> None:
        """Handle failures and departures of peers.

        The ``on_failure`` callbacks run before the abort. The abort wakes other threads, which would delay
        the callbacks.

        If the current step has not used its standing quorum yet, nothing is aborted, and a new quorum is
        requested instead. That request is made before the callbacks run, so that the step cannot start to use
        the invalid quorum meanwhile.
        """
        for notice in notices:
            kind = "Peer departure" if notice.left else "Peer failure"
            reason = f"replica {notice.replica_id}, {notice.cause}"
            outcome = self._receive(notice, epoch)
            is_replaced = outcome.abort is not None and self._asks_instead_of(outcome.abort)
            if outcome.news:
                self._notify(notice)
            if not is_replaced:
                self._apply(outcome, reason)
            if outcome.news:
                _log.warning("%s received: %s (incarnation %s)", kind, reason, notice.incarnation)

    def on_evicted(self, epoch: int, incarnation: Incarnation, cause: Cause) -> None:
        """Handle the eviction of this replica.

        The replica rejoins only when the training loop starts its next step, because a hung loop may have
        caused the eviction.
        """
        reason = f"this replica's incarnation {incarnation} has ended: {cause}"
        self._was_left_out = True
        outcome = self._receive(Notice(self._replica_id, incarnation, cause, self._own_step()), epoch)
        self._apply(outcome, reason)
        if outcome.news:
            _log.warning("This replica was marked as failed: %s", cause)

    def excluded(self, quorum_id: QuorumId) -> None:
        """Handle a quorum that formed without this replica."""
        _log.warning("A quorum formed without this replica, which did not request one in time")
        with self._lock:
            current, self._was_left_out = self._fence.current, True
        if current is not None and current.quorum_id < quorum_id:
            self.end(current.quorum_id, "a quorum formed without this replica")

    def aborted(self, abort: Abort) -> None:
        """Abort a quorum because the lighthouse has determined that its step cannot complete."""
        if not self.has_ended(abort.quorum_id.packed):
            _log.warning("The lighthouse aborted quorum %s: %s", abort.quorum_id, abort.reason)
        self.end(abort.quorum_id, abort.reason)

    def regroup(self, regroup: Regroup) -> None:
        """Handle the invalidation of a standing quorum.

        If this replica has already used the quorum for a step that its peers will not join, abort that step.
        The abort follows a grace period, because the peers may have joined the step after all and be about to
        finish it.
        """
        with self._lock:
            quorum = self._fence.regroup(regroup, self._own_step())
        if quorum is not None and not self._asks_instead_of(quorum.quorum_id):
            self._call_later(DEPARTURE_GRACE_S, partial(self._end_if_unfinished, quorum, self._own_step()))

    def _asks_instead_of(self, quorum_id: QuorumId) -> bool:
        """Request another quorum for the current step, and return whether that was possible.

        No quorum is requested if ``quorum_id`` was aborted. This replica may have been evicted because its
        training loop hangs, and a new request would make its peers wait for it again.
        """
        return not self.has_ended(quorum_id.packed) and self._request_replacement()

    def _end_if_unfinished(self, quorum: Quorum, step: int) -> None:
        with self._lock:
            is_unfinished = self._fence.current is quorum and self._own_step() == step
        if is_unfinished:
            self.end(quorum.quorum_id, "its other members requested a new quorum")

    def _receive(self, notice: Notice, epoch: int) -> Outcome:
        with self._lock:
            return self._fence.receive(notice, epoch, self._own_step())

    def _apply(self, outcome: Outcome, reason: str) -> None:
        if outcome.abort is not None and outcome.after_s:
            self._call_later(outcome.after_s, partial(self.end, outcome.abort, reason))
        elif outcome.abort is not None:
            self.end(outcome.abort, reason)

    def _notify(self, notice: Notice) -> None:
        with self._lock:
            self._failures.append(notice)
        for callback in tuple(self._callbacks):
            try:
                callback(notice)
            except BaseException:  # noqa: BLE001 - even sys.exit() must not end this thread
                _log.exception("An on_failure callback raised; to exit the process, signal its main thread")
