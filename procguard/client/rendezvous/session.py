"""The client side of the rendezvous protocol with the lighthouse server, as a state machine without I/O.

A node sends its entire state in one idempotent *report*, once per second, and the lighthouse replies with the
status of the run. The protocol therefore tolerates lost messages. ``LighthouseRendezvous`` makes the updates,
and ``SessionThread`` calls ``receive`` and ``time_passed``:

1. ``request_round`` puts an *offer* into the report. ``RoundFormed`` answers it, and the workers start.
2. The lighthouse restarts, and its status shows no round. The node adds a *claim*, its copy of the round.
3. Another node fails. The status now has a ``cancel_reason``, and the node requests the next round.
4. The lighthouse may *exclude* the node as faulty or drained. It stays registered, and reports when it has
   *handed over* its snapshots. In contrast, an *evicted* node counts as lost, and must register again.

An update that needs an answer goes through ``_change``, which increases the report's ``serial``. Any other
update must keep the serial, because a new one resets ``is_answered``, and makes this node ignore a round that
is just forming from its offer.
"""

from __future__ import annotations

from math import inf
from typing import Any

from procguard.client.membership.session import RETRY_DELAY_MIN_S, Reconnect, RetryTimer, ToLighthouse
from procguard.wire.legacy import cancel_cause_of
from procguard.wire.messages import Cause, HelloWanted, Incarnation, Rejected, Rejoin
from procguard.wire.protocol import Message
from procguard.wire.recovery_messages import AttemptReport
from procguard.wire.rendezvous_messages import (
    CancelCause,
    CancelKind,
    FailureOrigin,
    Finish,
    NodeOffer,
    NodeReport,
    RoundAssignment,
    RoundFormed,
    RoundReason,
    RoundWaiting,
    RunEnd,
    RunStatus,
    StoreAnswer,
    StoreOperation,
    StoreRequest,
)

RETRY_DELAY_MAX_S = 1.0
"""The longest interval between two reports. It is also the cap on the retry backoff."""
SILENCE_TIMEOUT_S = 2.5
"""Reconnect if the lighthouse sends nothing for this long."""
SILENCE_TIMEOUT_MAX_S = 10.0
"""The silence timeout doubles with each reconnect, up to this limit."""
_REASONS = {
    RoundReason.GOES_ON: "the job continues without this replica, which has too few nodes",
    RoundReason.LAST_CALL: "minimum reached, waiting for additional nodes",
    RoundReason.SETTLING: "the lighthouse is checking which nodes are alive",
}
"""Messages for the ``RoundReason`` members whose names are not self-explanatory."""


class NodeSession:
    """Tracks one node's report and the last known status of its run.

    ``token`` identifies the node's process. ``incarnation`` increases each time the node rejoins.
    """

    def __init__(self, name: str, token: bytes, incarnation: Incarnation, now: float) -> None:
        self.name = name
        self.round: RoundAssignment | None = None
        """The last round that this node was in."""
        self.status: RunStatus | None = None
        self.absences: dict[str, bool] = {}
        """For the nodes that dropped out of the round before ``round``, whether that was on request."""
        self._next_absences: dict[str, bool] = {}
        """The nodes that have dropped out of ``round``. They become ``absences`` with the next round."""
        self.rejection: Rejected | None = None
        """Set if the lighthouse rejected the current report."""
        self.first_rejected_at = inf
        self.eviction_cause: Cause | None = None
        self.last_received_at = now
        self.store_answer: StoreAnswer | None = None
        self._report = NodeReport(
            token,
            incarnation,
            serial=1,
            round=0,
            offer=None,
            finish=Finish.NOT_YET,
            failure="",
            end=RunEnd.OPEN,
            end_reason="",
            claim=None,
        )
        self._store_request: StoreRequest | None = None
        self._store_serial = 0
        self._was_spare = False
        self._store_send_at = inf
        self._report_timer = RetryTimer(RETRY_DELAY_MAX_S)
        self._silence_timeout_s = SILENCE_TIMEOUT_S
        self._reconnect_at = inf

    # --- updates from the node

    def rejoined(self, token: bytes, incarnation: Incarnation) -> None:
        self.eviction_cause = None
        self.round = None
        self._report = self._report._replace(token=token, incarnation=incarnation, claim=None)

    def record_eviction(self, incarnation: Incarnation, cause: Cause) -> None:
        if incarnation == self._report.incarnation and self.eviction_cause is None:
            self.eviction_cause = cause
            self._report_timer.due_at = inf
            self._reconnect_at = inf

    def request_round(self, offer: NodeOffer | None, now: float) -> None:
        """Request to join the next round, or withdraw the request if ``offer`` is None."""
        self._change(now, offer=offer, finish=Finish.NOT_YET, failure="")
        self._mark_spare()

    def _mark_spare(self) -> None:
        """Note in the offer whether this node has ever waited as a spare.

        The next report carries this, also to a new lighthouse that knows of no earlier round.
        """
        self._was_spare |= self.is_spare
        if self._was_spare and (offer := self._report.offer) is not None:
            self._report = self._report._replace(offer=offer._replace(was_spare=True))

    def workers_failed(self, text: str, now: float, kind: CancelKind = CancelKind.WORKER_FAILED) -> None:
        self._change(now, failure=text or "no reason given", failure_kind=kind)

    def restart_for(self, purpose: str, now: float) -> None:
        """End the round for a ``purpose`` that is not a failure, such as a drain."""
        self._change(now, purpose=purpose)

    def record_origin(self, origin: FailureOrigin) -> None:
        """Record where a failure began. It is sent with the failure or the next request for a round."""
        self._report = self._report._replace(origin=self._report.origin or origin)

    def record_attempt(self, attempt: AttemptReport) -> None:
        """Record how the last attempt went. It is sent with the next request for a round."""
        self._report = self._report._replace(attempt=attempt)

    def handed_over(self, now: float) -> None:
        """Report that the next round can get the snapshots of this excluded node."""
        if self._report.offer is not None:  # otherwise, a round has needed this node after all
            self._report = self._report._replace(has_handed_over=True)
            self._report_timer.due_at = now

    def request_status(self, now: float) -> None:
        """Make ``is_answered`` false until the lighthouse has sent its current status."""
        self._change(now)

    def record_steps(self, step: int, mirrored_step: int | None, *, is_saved: bool) -> None:
        """Record the node's progress. It is sent with the next periodic report."""
        self._report = self._report._replace(step=step, mirrored_step=mirrored_step, is_mirror_saved=is_saved)

    def finished(self, finish: Finish, now: float) -> None:
        self._change(now, finish=finish)

    def end_run(self, end: RunEnd, reason: str, now: float) -> None:
        """End the run for all nodes."""
        self._change(now, offer=None, end=end, end_reason=reason)

    def request_store(
        self,
        operation: StoreOperation,
        keys: tuple[str, ...],
        values: tuple[bytes, ...],
        amount: int,
        now: float,
    ) -> None:
        """Send a request to the current round's store. The result arrives in ``store_answer``."""
        self._store_serial += 1
        number = self.round.id.number if self.round else 0
        self._store_request = StoreRequest(
            self._report.token, number, self._store_serial, operation, keys, values, amount
        )
        self.store_answer = None
        self._store_send_at = now

    def _change(self, now: float, **fields: Any) -> None:
        """Change fields of the report, give it a new serial number, and send it immediately."""
        self._report = self._report._replace(serial=self._report.serial + 1, **fields)
        self.rejection = None
        self.first_rejected_at = inf
        self._report_timer.due_at = now
        self._report_timer.reset_delay()
        self._reconnect_at = min(self._reconnect_at, now + self._silence_timeout_s)

    # --- queries

    @property
    def is_answered(self) -> bool:
        """Whether the lighthouse has acknowledged the latest report."""
        return self.status is not None and self.status.answers >= self._report.serial

    @property
    def assignment(self) -> RoundAssignment | None:
        """The round that this node is assigned to. None while it waits to join the next one."""
        return self.round if self._report.offer is None else None

    @property
    def waiting(self) -> RoundWaiting | None:
        """The last known reason why the next round has not formed."""
        return self.status.waiting if self.status else None

    @property
    def is_spare(self) -> bool:
        """Whether this node waits for a round while the job continues without it."""
        is_waiting = self._report.offer is not None and self.is_answered
        waiting = self.waiting if is_waiting else None
        if waiting is None or not waiting.have:  # with no waiting node counted, the reason is only a default
            return False
        return waiting.reason is RoundReason.GOES_ON  # the job keeps training

    @property
    def exclusion_reason(self) -> str:
        """Why the job leaves this node out, or an empty string."""
        excluded = self.status.excluded if self.status and self.is_answered else ()
        return next((exclusion.reason for exclusion in excluded if exclusion.node == self.name), "")

    @property
    def has_handed_over(self) -> bool:
        """Whether this node has called ``handed_over`` since its last round."""
        return self._report.has_handed_over

    @property
    def end(self) -> RunEnd:
        """How the run has ended, or ``RunEnd.OPEN``."""
        return self.status.end if self.status else RunEnd.OPEN

    @property
    def end_reason(self) -> str:
        return self.status.end_reason if self.status else ""

    @property
    def has_succeeded(self) -> bool:
        """Whether the workers of every node have succeeded."""
        return self.end is RunEnd.SUCCEEDED

    @property
    def should_stop_waiting(self) -> bool:
        """Whether a restart, an eviction or a failed run makes it pointless to wait for the other nodes."""
        # A canceled round also restarts workers that have succeeded, unless they finished as ``FINAL``.
        runs_again = bool(self.cancel_reason) and self._report.finish is not Finish.FINAL
        return runs_again or self.eviction_cause is not None or self.end is RunEnd.FAILED

    @property
    def cancel_reason(self) -> str:
        """Why the current round was canceled, or "" if it is still valid."""
        if self.eviction_cause is not None:
            return f"the lighthouse evicted this node: {self.eviction_cause}"
        # A status with an earlier round is stale, or comes from a lighthouse that has yet to restore the
        # round.
        if self.round is None or self.status is None or self.status.round < self.round.id:
            return ""
        if self.status.end is RunEnd.FAILED:
            return f"the run has failed: {self.status.end_reason}"
        if self.status.round > self.round.id:
            return "the job continued without this node"
        return self.status.called_off

    @property
    def cancel_cause(self) -> CancelCause:
        status = self.status
        if self.eviction_cause or self.round is None or status is None or status.round != self.round.id:
            return CancelCause()
        # A lighthouse of an earlier release sends only the text, ``called_off``.
        return status.cancel_cause or cancel_cause_of(status.called_off)

    @property
    def cancel_purpose(self) -> str:
        status = self.status
        return status.purpose if status and self.round and status.round == self.round.id else ""

    @property
    def absent_nodes(self) -> dict[str, bool]:
        cause = self.cancel_cause
        # A node that drains itself is the cause while it is still there.
        is_absent = cause.kind in (CancelKind.NODE_LEFT, CancelKind.NODE_LOST) and not self.cancel_purpose
        return ({cause.node: cause.kind is CancelKind.NODE_LEFT} if is_absent else {}) | self._next_absences

    # --- messages from the lighthouse

    def receive(self, message: Message, now: float) -> None:
        self.last_received_at = now
        self._silence_timeout_s = SILENCE_TIMEOUT_S
        self._reconnect_at = now + SILENCE_TIMEOUT_S
        if isinstance(message, RoundFormed):
            self._on_round_formed(message)
        elif isinstance(message, RunStatus):
            self._on_run_status(message, now)
        elif isinstance(message, StoreAnswer):
            request = self._store_request
            if request is not None and (message.round, message.serial) == (request.round, request.serial):
                self.store_answer = message
                self._store_request = None
                self._store_send_at = inf
        elif isinstance(message, Rejected):
            self.rejection = message
            self.first_rejected_at = min(self.first_rejected_at, now)
        elif isinstance(message, Rejoin):
            self.record_eviction(message.incarnation, message.cause)
        # The lighthouse does not know this node yet. Retry soon, because registration is in progress.
        elif isinstance(message, HelloWanted):
            self._report_timer.due_at = min(self._report_timer.due_at, now + RETRY_DELAY_MIN_S)

    def _on_round_formed(self, formed: RoundFormed) -> None:
        # Accept only a round that was formed from the latest report, and not a late reply to an earlier
        # offer.
        own_entry = self.name, self._report.incarnation, self._report.serial
        if any((node.name, node.incarnation, node.serial) == own_entry for node in formed.round.nodes):
            if formed.round != self.round:
                self.absences = dict(formed.round.absences) | self._next_absences
                self._next_absences = {}
            self.round = formed.round
            self._report = self._report._replace(
                round=formed.round.id.number, offer=None, purpose="", origin=None, has_handed_over=False
            )

    def _on_run_status(self, status: RunStatus, now: float) -> None:
        if self.status is not None and status.epoch < self.status.epoch:
            return
        # ``answers`` is the serial number of the acknowledged report. A broadcast has 0, and must not reset
        # it.
        answers = max(status.answers, self.status.answers if self.status else 0)
        self.status = status._replace(answers=answers)
        if self.round is not None and status.round == self.round.id:
            # A node's first entry wins, because a restarted lighthouse does not know why that node has left.
            self._next_absences = dict(status.absences) | self._next_absences
        is_forgotten = self.round is not None and status.round < self.round.id
        claim = self.round if is_forgotten else None
        if claim is not None and self._report.claim is None:
            self._report_timer.due_at = now
        elif self.is_answered:
            self.rejection = None
            self.first_rejected_at = inf
            self._report_timer.due_at = now + RETRY_DELAY_MAX_S
        self._report = self._report._replace(claim=claim)
        self._mark_spare()

    # --- time

    def time_passed(self, now: float) -> tuple[ToLighthouse | Reconnect, ...]:
        """Return the messages to send at ``now``, and a ``Reconnect`` if the lighthouse has timed out."""
        effects: list[ToLighthouse | Reconnect] = []
        if now >= self._reconnect_at:
            effects.append(Reconnect())
            self._silence_timeout_s = min(2 * self._silence_timeout_s, SILENCE_TIMEOUT_MAX_S)
            self._reconnect_at = now + self._silence_timeout_s
            self._report_timer.due_at = now
            self._store_send_at = now if self._store_request else inf
        if now >= self._report_timer.due_at:
            effects.append(ToLighthouse(self._report))
            self._report_timer.schedule(now)
        if now >= self._store_send_at and self._store_request is not None:
            effects.append(ToLighthouse(self._store_request))
            self._store_send_at = now + RETRY_DELAY_MAX_S
        return tuple(effects)

    def next_deadline(self) -> float:
        """Return when to call ``time_passed`` next."""
        return min(self._report_timer.due_at, self._store_send_at, self._reconnect_at)


def describe_wait(waiting: RoundWaiting | None) -> str:
    """Describe why no round has formed, for an error message."""
    if waiting is None:
        return "the lighthouse did not answer"
    missing = f"; waiting for {', '.join(waiting.missing)}" if waiting.missing else ""
    is_full = not waiting.need
    if waiting.reason is RoundReason.GOES_ON and is_full:
        return "the job is full, so this node is a spare"
    reason = _REASONS.get(waiting.reason) or waiting.reason.name.lower().replace("_", " ")
    return f"{reason}: {waiting.have} of {waiting.need}{missing}"
