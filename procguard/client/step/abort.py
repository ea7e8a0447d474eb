"""Applying the fence: the one place where a collective is aborted, whoever asks for it.

Called on the failure thread (notices), the quorum thread (a new round), the process group's thread (an error
of its own) and the train loop's; one lock orders them. ``abort`` itself names the quorum, so the process
group cannot be hit by a blow meant for an earlier one.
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
    """Ends what a failure ends, and tells those who want to know.

    Args:
        replica_id: our own.
        own_step: steps committed by this replica.
        call_later: has the failure thread call something after a delay in seconds.
        ask_again: asks for another quorum for the step in progress, which loses nothing by it; False when the
            step was not begun in a standing quorum, or has used that.
    """

    def __init__(
        self,
        replica_id: str,
        pg: Abortable,
        transport: CheckpointTransport | None,
        own_step: Callable[[], int],
        call_later: Callable[[float, Callable[[], None]], None],
        ask_again: Callable[[], bool] = lambda: False,
    ) -> None:
        self._replica_id = replica_id
        self._pg = pg
        self._transport = transport
        self._own_step = own_step
        self._call_later = call_later
        self._ask_again = ask_again
        self._ended = -1
        """Packed id of the last quorum that was aborted."""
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
        """What was heard so far, oldest first."""
        with self._lock:
            return list(self._failures)

    def begin_round(self) -> None:
        """The quorum in use is done with: nothing aborts it any more."""
        with self._lock:
            self._fence.begin_round()

    def install(self, quorum: Quorum) -> bool:
        """Make a quorum the one in use; False when it, or a member of it, is known to be over."""
        with self._lock:
            self._was_left_out = False
            return self._fence.install(quorum, self._own_step())

    def goes_on(self, step: int) -> bool:
        """Whether the quorum in use stands, and may be used for this step, too."""
        with self._lock:
            return self._fence.goes_on(step)

    def expects_healing(self, min_size: int) -> bool:
        """Return whether the next quorum is likely to admit a replica, which may be this one."""
        with self._lock:
            return self._was_left_out or self._fence.expects_joiner(min_size)

    def has_ended(self, quorum_id: int) -> bool:
        """Whether that quorum was aborted: its process group is of no use to anybody any more."""
        with self._lock:
            return self._ended == quorum_id

    def end(self, quorum_id: QuorumId, why: str, *, keep_transfers: bool = False) -> None:
        """Abort that quorum's collectives and transfers, if it is still the one in use."""
        with self._lock:
            current = self._fence.current
            if current is None or current.quorum_id != quorum_id:
                return
            self._fence.end()
            self._ended = quorum_id.packed
            if self._transport is not None and not keep_transfers:
                self._transport.abort()
        # Outside the lock: it names its quorum, so it cannot hit another, and what it ends calls back here.
        try:
            self._pg.abort(quorum_id.packed)
        except Exception:  # noqa: BLE001  # the backend's own trouble; the failure thread must live to tell the next
            _log.exception("The process group could not abort quorum %s", quorum_id)
        _log.info("Quorum %s aborted: %s", quorum_id, why)

    # --- FailureObserver, on the failure thread -----------------------------------------------------

    def peers_over(self, epoch: int, notices: tuple[Notice, ...]) -> None:
        """Peers are over. Tell before the abort: what that sets free would compete with the telling. Only a
        step that has not used the quorum asks for another one before that, or it would use it."""
        for notice in notices:
            verb = "Peer departure" if notice.left else "Peer failure"
            why = f"replica {notice.replica_id}, {notice.cause}"
            outcome = self._judge(notice, epoch)
            asks_again = outcome.abort is not None and self._asks_instead_of(outcome.abort)
            if outcome.news:
                self._tell(notice)
            if not asks_again:
                self._carry_out(outcome, why)
            if outcome.news:
                _log.warning("%s received: %s (incarnation %s)", verb, why, notice.incarnation)

    def incarnation_over(self, epoch: int, incarnation: Incarnation, cause: Cause) -> None:
        """Our own incarnation is over: whoever goes on, goes on without it. Only the train loop's next step
        joins anew: it may be what has come to a halt."""
        why = f"this replica's incarnation {incarnation} has ended: {cause}"
        self._was_left_out = True
        outcome = self._judge(Notice(self._replica_id, incarnation, cause, self._own_step()), epoch)
        self._carry_out(outcome, why)
        if outcome.news:
            _log.warning("This replica was marked as failed: %s", cause)

    def excluded(self, quorum_id: QuorumId) -> None:
        """The others did not wait for us any longer."""
        _log.warning("A quorum formed without this replica, which did not request one in time")
        with self._lock:
            current, self._was_left_out = self._fence.current, True
        if current is not None and current.quorum_id < quorum_id:
            self.end(current.quorum_id, "a quorum formed without this replica")

    def aborted(self, abort: Abort) -> None:
        """The lighthouse has found that the step cannot complete."""
        if not self.has_ended(abort.quorum_id.packed):
            _log.warning("The lighthouse aborted quorum %s: %s", abort.quorum_id, abort.reason)
        self.end(abort.quorum_id, abort.reason)

    def regroup(self, regroup: Regroup) -> None:
        """The members of a standing quorum ask again. Who hears too late of it has begun a step to which the
        others do not come; unless they merely are about to finish it."""
        with self._lock:
            quorum = self._fence.regroup(regroup, self._own_step())
        if quorum is not None and not self._asks_instead_of(quorum.quorum_id):
            self._call_later(DEPARTURE_GRACE_S, partial(self._end_late, quorum, self._own_step()))

    def _asks_instead_of(self, quorum_id: QuorumId) -> bool:
        """Ask for another quorum for the step in progress; False when it cannot have one.

        One whose quorum was aborted cannot: this replica may have been given up because its train loop hangs,
        and the others would wait for it again.
        """
        return not self.has_ended(quorum_id.packed) and self._ask_again()

    def _end_late(self, quorum: Quorum, step: int) -> None:
        with self._lock:
            is_late = self._fence.current is quorum and self._own_step() == step
        if is_late:
            self.end(quorum.quorum_id, "its other members requested a new quorum")

    def _judge(self, notice: Notice, epoch: int) -> Outcome:
        with self._lock:
            return self._fence.receive(notice, epoch, self._own_step())

    def _carry_out(self, outcome: Outcome, why: str) -> None:
        if outcome.abort is not None and outcome.after_s:
            self._call_later(outcome.after_s, partial(self.end, outcome.abort, why))
        elif outcome.abort is not None:
            self.end(outcome.abort, why)

    def _tell(self, notice: Notice) -> None:
        with self._lock:
            self._failures.append(notice)
        for callback in tuple(self._callbacks):
            try:
                callback(notice)
            except BaseException:  # noqa: BLE001  # the user's code, sys.exit() too; the next notice must be told
                _log.exception("An on_failure callback raised; to exit the process, signal its main thread")
