"""Aborts a quorum's collectives after a failure. The ``fence`` module decides which quorum is affected.

- A *round* is one attempt at a training step.
- A *standing quorum* is a cached quorum that is reused across steps.
- An *epoch* is the generation number of the lighthouse server, not a training epoch.
- An *incarnation* is the ID that a replica gets each time it joins.
- The *failure-handling thread* is the background thread that delivers failure notifications (``Notice``).
"""

from __future__ import annotations

import logging
import threading
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Protocol

from procguard.client.console import internal_id, recovery_level
from procguard.client.healing.transport import CheckpointTransport
from procguard.client.step.fence import DEPARTURE_GRACE_S, Fence, Outcome
from procguard.containment.error_log import record_failed_step
from procguard.wire.diagnosis_messages import Abort
from procguard.wire.messages import Cause, Incarnation, Notice, Quorum, QuorumId, Regroup

_log = logging.getLogger(__name__)

FAILURES_KEPT_MAX = 1_000


class Abortable(Protocol):
    def abort(self, quorum_id: int) -> None:
        """Abort the current and future collectives of one quorum. Thread-safe."""


class FencedAbort:
    """Aborts the collectives and state transfers that a failure affects, and runs the failure callbacks.

    Thread-safe. Each abort targets a quorum ID, so a late abort cannot affect a newer quorum.

    Args:
        call_later: schedules a call on the failure-handling thread after a delay in seconds.
        request_replacement: tries to switch the current step from its standing quorum to a new quorum.
            Returns False if that is impossible, for example because the step has already run a collective.
    """

    def __init__(
        self,
        replica_id: str,
        pg: Abortable,
        transport: CheckpointTransport | None,
        get_committed_step: Callable[[], int],
        call_later: Callable[[float, Callable[[], None]], None],
        request_replacement: Callable[[], bool] = lambda: False,
    ) -> None:
        self._replica_id = replica_id
        self._pg = pg
        self._transport = transport
        self._get_committed_step = get_committed_step
        self._call_later = call_later
        self._request_replacement = request_replacement
        self._aborted_id = -1
        """The ID of the last aborted quorum, as ``QuorumId.packed``."""
        self._was_left_out = False
        """Set when this replica is evicted or misses a quorum, and cleared when it joins a quorum."""
        self._lock = threading.Lock()
        self._fence = Fence()
        self._callbacks: list[Callable[[Notice], None]] = []
        self._failures: deque[Notice] = deque(maxlen=FAILURES_KEPT_MAX)

    def on_failure(self, callback: Callable[[Notice], None]) -> None:
        """Register a callback for each peer that fails or leaves. It runs on the failure-handling thread."""
        self._callbacks.append(callback)

    def failures(self) -> list[Notice]:
        with self._lock:
            return list(self._failures)

    def begin_round(self) -> None:
        """Forget the previous round's quorum, so that later failures do not abort it."""
        with self._lock:
            self._fence.begin_round()

    def install(self, quorum: Quorum) -> bool:
        """Make ``quorum`` current. Return False if it was already invalidated or has lost a member."""
        with self._lock:
            self._was_left_out = False
            return self._fence.install(quorum, self._get_committed_step())

    def can_reuse(self, step: int) -> bool:
        with self._lock:
            return self._fence.can_reuse(step)

    def expects_healing(self, min_size: int) -> bool:
        """Return whether the next quorum is likely to include a joining replica that needs a peer's state."""
        with self._lock:
            return self._was_left_out or self._fence.expects_joiner(min_size)

    def was_aborted(self, quorum_id: int) -> bool:
        with self._lock:
            return self._aborted_id == quorum_id

    def abort_quorum(self, quorum_id: QuorumId, reason: str, *, keep_transfers: bool = False) -> None:
        """Abort the collectives and state transfers of ``quorum_id``, unless it is no longer current.

        ``StepDriver`` sets ``keep_transfers`` if a collective fails while a peer downloads this replica's
        state. Otherwise, a transfer that outlasts the collective's timeout could never finish.
        """
        with self._lock:
            current = self._fence.current
            if current is None or current.quorum_id != quorum_id:
                return
            self._fence.prevent_reuse()
            self._aborted_id = quorum_id.packed
            if self._transport is not None and not keep_transfers:
                self._transport.abort()
        # Call ``pg.abort`` outside the lock, because it runs callbacks that reenter this object.
        try:
            self._pg.abort(quorum_id.packed)
        except Exception as error:  # noqa: BLE001 - the failure-handling thread must survive a backend error
            record_failed_step(error)
            _log.exception("The process group could not abort quorum %s", quorum_id)
        _log.info("Quorum %s aborted: %s", quorum_id, reason)

    # --- FailureObserver, on the failure-handling thread --------------------------------------------

    def on_peers_failed(self, epoch: int, notices: tuple[Notice, ...]) -> None:
        """Notify the callbacks that peers have failed or left, and abort the affected quorum.

        The order matters:

        1. Try to replace the standing quorum with a new quorum. Replacement is possible only until the
           training step starts to communicate, so it comes first.
        2. Run the ``on_failure`` callbacks.
        3. If the quorum was not replaced, abort it. The abort comes last because it wakes the threads that
           are blocked in collectives, and those threads would delay the callbacks.
        """
        for notice in notices:
            kind = "Peer departure" if notice.left else "Peer failure"
            reason = f"replica {notice.replica_id}, {notice.cause}"
            outcome = self._receive(notice, epoch)
            is_replaced = outcome.abort is not None and self._try_replace_quorum(outcome.abort)
            if outcome.is_new:
                self._notify(notice)
            if not is_replaced:
                self._apply(outcome, reason)
            if outcome.is_new:
                suffix = internal_id(f" (incarnation {notice.incarnation})")
                _log.log(recovery_level(), "%s received: %s%s", kind, reason, suffix)

    def on_evicted(self, epoch: int, incarnation: Incarnation, cause: Cause) -> None:
        """Abort this replica's quorum after the lighthouse has evicted the replica.

        Rejoining is left to the training loop's next step, because a hung loop may have caused the eviction.
        """
        name = internal_id(f"incarnation {incarnation}", "membership")
        reason = f"this replica's {name} has ended: {cause}"
        self._was_left_out = True
        outcome = self._receive(
            Notice(self._replica_id, incarnation, cause, self._get_committed_step()), epoch
        )
        self._apply(outcome, reason)
        if outcome.is_new:
            _log.log(recovery_level(), "This replica was marked as failed: %s", cause)

    def excluded(self, quorum_id: QuorumId) -> None:
        """Handle a quorum that formed without this replica."""
        _log.log(recovery_level(), "A quorum formed without this replica, which did not request one in time")
        with self._lock:
            current = self._fence.current
            self._was_left_out = True
        if current is not None and current.quorum_id < quorum_id:
            self.abort_quorum(current.quorum_id, "a quorum formed without this replica")

    def aborted(self, abort: Abort) -> None:
        """Abort a quorum because the lighthouse has determined that its step cannot complete."""
        if not self.was_aborted(abort.quorum_id.packed):
            name = internal_id(f"quorum {abort.quorum_id}", "the step")
            _log.log(recovery_level(), "The lighthouse aborted %s: %s", name, abort.reason)
        self.abort_quorum(abort.quorum_id, abort.reason)

    def on_quorum_invalidated(self, regroup: Regroup) -> None:
        """Handle the invalidation of a standing quorum.

        This replica may already be blocked in a collective that its peers will never enter. If so, abort the
        step, but only after a grace period, in case the collective is about to complete.
        """
        with self._lock:
            quorum = self._fence.regroup(regroup, self._get_committed_step())
        if quorum is not None and not self._try_replace_quorum(quorum.quorum_id):
            self._call_later(
                DEPARTURE_GRACE_S, partial(self._abort_if_unfinished, quorum, self._get_committed_step())
            )

    def _try_replace_quorum(self, quorum_id: QuorumId) -> bool:
        """Try to switch the current step to a new quorum, and return whether a request was sent.

        If the step's quorum was aborted, the next request is left to the training loop. This replica may have
        been evicted for hanging, and a request from this thread would let it rejoin while it is still hung.
        """
        return not self.was_aborted(quorum_id.packed) and self._request_replacement()

    def _abort_if_unfinished(self, quorum: Quorum, step: int) -> None:
        with self._lock:
            is_unfinished = self._fence.current is quorum and self._get_committed_step() == step
        if is_unfinished:
            self.abort_quorum(quorum.quorum_id, "its other members requested a new quorum")

    def _receive(self, notice: Notice, epoch: int) -> Outcome:
        with self._lock:
            return self._fence.receive(notice, epoch, self._get_committed_step())

    def _apply(self, outcome: Outcome, reason: str) -> None:
        """Abort the quorum in ``outcome``. After a graceful departure, collectives get time to finish."""
        if outcome.abort is not None and outcome.after_s:
            self._call_later(outcome.after_s, partial(self.abort_quorum, outcome.abort, reason))
        elif outcome.abort is not None:
            self.abort_quorum(outcome.abort, reason)

    def _notify(self, notice: Notice) -> None:
        with self._lock:
            self._failures.append(notice)
        for callback in tuple(self._callbacks):
            try:
                callback(notice)
            except BaseException:  # noqa: BLE001 - even sys.exit() must not end this thread
                _log.exception("An on_failure callback raised; to exit the process, signal its main thread")
