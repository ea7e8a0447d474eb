"""One node's rendezvous protocol with the lighthouse, as a state machine without I/O.

A *round* is one rendezvous: a set of nodes that start their workers together.

The node sends its complete state as one report whenever the state changes. The report is retried until it is
answered, and then repeated once per second. The lighthouse answers each report, so the node learns of a new
or canceled round even if a message was lost. The same report informs a restarted lighthouse of the current
round.
"""

from __future__ import annotations

from math import inf
from typing import Any

from procguard.client.membership.session import RETRY_FIRST_S, Reconnect, RetryTimer, ToLighthouse
from procguard.wire.messages import Cause, HelloWanted, Incarnation, Rejected, Rejoin
from procguard.wire.protocol import Message
from procguard.wire.rendezvous_messages import (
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

RETRY_LAST_S = 1.0
"""The longest delay between retries, and the interval at which an answered report is repeated."""
SILENCE_FIRST_S = 2.5
"""How long the lighthouse may be silent before the first reconnect. It normally answers every report."""
SILENCE_LAST_S = 10.0
"""The allowed silence doubles with each reconnect, up to this limit."""
_REASONS = {
    RoundReason.LAST_CALL: "minimum reached, waiting for additional nodes",
    RoundReason.SETTLING: "the lighthouse is checking which nodes are alive",
}
"""Descriptions for the reasons whose names are not self-explanatory."""


class NodeSession:
    """A node's report to the lighthouse, and the last known status of its run.

    ``token`` identifies the node's process. ``incarnation`` increases each time the node rejoins.
    """

    def __init__(self, name: str, token: bytes, incarnation: Incarnation, now: float) -> None:
        self.name = name
        self.round: RoundAssignment | None = None
        """The last round that this node was in."""
        self.status: RunStatus | None = None
        self.refusal: Rejected | None = None
        """The rejection of the current report, if any."""
        self.refused_at = inf
        """When the current report was first rejected."""
        self.gone: Cause | None = None
        """Why the lighthouse evicted this node, if it has."""
        self.heard_at = now
        """When the last message from the lighthouse arrived."""
        self.store_answer: StoreAnswer | None = None
        self._report = NodeReport(token, incarnation, 1, 0, None, Finish.NOT_YET, "", RunEnd.OPEN, "", None)
        self._store_request: StoreRequest | None = None
        self._store_serial = 0
        self._store_at = inf
        self._report_timer = RetryTimer(RETRY_LAST_S)
        self._silence_s = SILENCE_FIRST_S
        self._silent_at = inf

    # --- updates from the node

    def rejoined(self, token: bytes, incarnation: Incarnation) -> None:
        """Record that the node has rejoined after an eviction."""
        self.gone = None
        self.round = None
        self._report = self._report._replace(token=token, incarnation=incarnation, claim=None)

    def is_over(self, incarnation: Incarnation, cause: Cause) -> None:
        """Record an eviction, as reported by the lighthouse or by this node's monitor process."""
        if incarnation == self._report.incarnation and self.gone is None:
            self.gone = cause
            self._report_timer.due_at = self._silent_at = inf

    def request_round(self, offer: NodeOffer | None, now: float) -> None:
        """Request a place in the next round, or withdraw the request if ``offer`` is None."""
        self._change(now, offer=offer, finish=Finish.NOT_YET, failure="")

    def workers_failed(self, text: str, now: float) -> None:
        self._change(now, failure=text or "no reason given")

    def finished(self, finish: Finish, now: float) -> None:
        self._change(now, finish=finish)

    def end_run(self, end: RunEnd, reason: str, now: float) -> None:
        """End the run for all nodes."""
        self._change(now, offer=None, end=end, end_reason=reason)

    def ask_store(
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
        self._store_at = now

    def _change(self, now: float, **fields: Any) -> None:
        self._report = self._report._replace(serial=self._report.serial + 1, **fields)
        self.refusal, self.refused_at = None, inf
        self._report_timer.due_at = now
        self._report_timer.reset_delay()
        self._silent_at = min(self._silent_at, now + self._silence_s)

    # --- queries

    @property
    def is_answered(self) -> bool:
        """Whether the lighthouse has acknowledged the latest report."""
        return self.status is not None and self.status.answers >= self._report.serial

    @property
    def place(self) -> RoundAssignment | None:
        """The node's round, or None while it is requesting a place in a new one."""
        return self.round if self._report.offer is None else None

    @property
    def waiting(self) -> RoundWaiting | None:
        """The last known reason why the next round has not formed."""
        return self.status.waiting if self.status else None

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
        """Whether to stop waiting for the other nodes to finish.

        True if the workers must restart, this node was evicted, or the run has failed.
        """
        runs_again = bool(self.called_off) and self._report.finish is not Finish.FOR_GOOD
        return runs_again or self.gone is not None or self.end is RunEnd.FAILED

    @property
    def called_off(self) -> str:
        """Why the current round was canceled, or "" if it is still valid."""
        if self.gone is not None:
            return f"the lighthouse evicted this node: {self.gone}"
        if self.round is None or self.status is None or self.status.round < self.round.id:
            return ""
        if self.status.end is RunEnd.FAILED:
            return f"the run has failed: {self.status.end_reason}"
        if self.status.round > self.round.id:
            return "the job continued without this node"
        return self.status.called_off

    # --- messages from the lighthouse

    def receive(self, message: Message, now: float) -> None:
        """Handle a message from the lighthouse."""
        self.heard_at = now
        self._silence_s = SILENCE_FIRST_S
        self._silent_at = now + SILENCE_FIRST_S
        if isinstance(message, RoundFormed):
            self._formed(message)
        elif isinstance(message, RunStatus):
            self._status(message, now)
        elif isinstance(message, StoreAnswer):
            request = self._store_request
            if request is not None and (message.round, message.serial) == (request.round, request.serial):
                self.store_answer, self._store_request, self._store_at = message, None, inf
        elif isinstance(message, Rejected):
            self.refusal = message
            self.refused_at = min(self.refused_at, now)
        elif isinstance(message, Rejoin):
            self.is_over(message.incarnation, message.cause)
        elif isinstance(message, HelloWanted):  # retry after the monitor process has registered this node
            self._report_timer.due_at = min(self._report_timer.due_at, now + RETRY_FIRST_S)

    def _formed(self, formed: RoundFormed) -> None:
        own_entry = self.name, self._report.incarnation, self._report.serial
        if any((node.name, node.incarnation, node.serial) == own_entry for node in formed.round.nodes):
            self.round = formed.round
            self._report = self._report._replace(round=formed.round.id.number, offer=None)

    def _status(self, status: RunStatus, now: float) -> None:
        if self.status is not None and status.epoch < self.status.epoch:
            return
        answers = max(status.answers, self.status.answers if self.status else 0)
        self.status = status._replace(answers=answers)
        is_forgotten = self.round is not None and status.round < self.round.id
        claim = self.round if is_forgotten else None
        if claim is not None and self._report.claim is None:
            self._report_timer.due_at = now
        elif self.is_answered:
            self.refusal, self.refused_at = None, inf
            self._report_timer.due_at = now + RETRY_LAST_S
        self._report = self._report._replace(claim=claim)

    # --- time

    def time_passed(self, now: float) -> tuple[ToLighthouse | Reconnect, ...]:
        """Return the actions that are due: messages to send, or a reconnect."""
        effects: list[ToLighthouse | Reconnect] = []
        if now >= self._silent_at:
            effects.append(Reconnect())
            self._silence_s = min(2 * self._silence_s, SILENCE_LAST_S)
            self._silent_at = now + self._silence_s
            self._report_timer.due_at = now
            self._store_at = now if self._store_request else inf
        if now >= self._report_timer.due_at:
            effects.append(ToLighthouse(self._report))
            self._report_timer.schedule(now)
        if now >= self._store_at and self._store_request is not None:
            effects.append(ToLighthouse(self._store_request))
            self._store_at = now + RETRY_LAST_S
        return tuple(effects)

    def next_deadline(self) -> float:
        """Return when ``time_passed`` is due."""
        return min(self._report_timer.due_at, self._store_at, self._silent_at)


def describe_wait(waiting: RoundWaiting | None) -> str:
    """Describe why no round has formed, for an error message."""
    if waiting is None:
        return "the lighthouse did not answer"
    missing = f"; waiting for {', '.join(waiting.missing)}" if waiting.missing else ""
    if waiting.reason is RoundReason.GOES_ON:
        return "the job is full, so this node is a spare"
    reason = _REASONS.get(waiting.reason) or waiting.reason.name.lower().replace("_", " ")
    return f"{reason}: {waiting.have} of {waiting.need}{missing}"
