"""A state machine, without I/O, for a trainer's requests to the lighthouse: join, get a quorum, leave.

``lighthouse_client`` performs the effects that the methods return, and calls ``time_passed`` at
``next_deadline()``. Requests are idempotent and are retried with backoff, on a new connection if the
lighthouse stops responding.

Terms:

- A trainer registers by sending ``Hello``, and the lighthouse replies with ``Welcome``. The trainer registers
  again after an eviction or a lighthouse restart.
- An *incarnation* is the ID that a replica gets each time it joins the job.
- The *epoch* is the lighthouse's generation number, which increases when the lighthouse restarts.
- The *listener* is the monitor process that sends this trainer's heartbeats and receives notifications.
"""

from __future__ import annotations

from enum import Enum, auto
from math import inf
from typing import Any

from msgspec import Struct

from procguard.client.membership.session import Reconnect, RetryTimer, ToLighthouse
from procguard.wire.messages import (
    Ack,
    Cause,
    CauseKind,
    Claim,
    Drain,
    Hello,
    HelloWanted,
    Incarnation,
    Leave,
    LeaveReason,
    LookedUp,
    Lookup,
    Participant,
    Quorum,
    QuorumFormed,
    QuorumRequest,
    QuorumWaiting,
    Reason,
    Rejected,
    Rejection,
    Rejoin,
    StopScope,
    Welcome,
)
from procguard.wire.protocol import KIND_OF, Message

RETRY_DELAY_MAX_S = 0.25
SILENCE_TIMEOUT_S = 2.0
"""How long to wait for any reply before reconnecting. The timeout doubles after each reconnect.

The lighthouse normally responds to a pending request twice per second.
"""
SILENCE_TIMEOUT_MAX_S = 10.0
WITHDRAWAL_TIMEOUT_S = 0.5


class RequestKind(Enum):
    NONE = auto()
    JOIN = auto()
    QUORUM = auto()
    WITHDRAWAL = auto()
    LOOKUP = auto()
    """Requests the address of this replica group's rank 0."""
    LEAVE = auto()


_QUORUM_KINDS = RequestKind.QUORUM, RequestKind.WITHDRAWAL
_EXPECTED_ACK = {RequestKind.WITHDRAWAL: KIND_OF[QuorumRequest], RequestKind.LEAVE: KIND_OF[Leave]}


class NewIncarnation(Struct, frozen=True):
    """Tells the listener to start sending heartbeats for the incarnation in ``welcome``."""

    welcome: Welcome


class HeartbeatsLost(Struct, frozen=True):
    """The lighthouse evicted this replica for missed heartbeats, and the listener has not noticed."""


Effect = ToLighthouse | NewIncarnation | HeartbeatsLost | Reconnect


class Requests:
    """One trainer's requests. At most one is pending at a time.

    Args:
        hello: the trainer's registration message. Omit its ``claim`` (the incarnation to resume) and its
            ``topic`` (see ``join``), which this class fills in.
    """

    def __init__(self, hello: Hello) -> None:
        assert hello.claim is None and not hello.topic
        self.pending = RequestKind.NONE
        self.hello = hello
        self.welcome: Welcome | None = None
        self.epoch = 0
        """The highest epoch seen. Replies from a lower epoch are stale and are ignored.

        A lighthouse that has lost its saved epoch may restart with a lower one. Every ``Hello`` carries this
        value, so that such a lighthouse can skip ahead to a higher epoch.
        """
        self.quorum: Quorum | None = None
        self._last_quorum: Quorum | None = None
        self.waiting: QuorumWaiting | None = None
        self.drain: Drain | None = None
        """An operator's request to stop, if one arrived in place of a quorum."""
        self.group_address = ""
        """The address of this replica group's rank 0. Set by ``lookup``."""
        self.peer_step: int | None = None
        """The step that a peer could restore this replica to, or None if unknown.

        See ``LookedUp.peer_step``.
        """
        self.group_loss_cause: Cause | None = None
        """Set if a rank has exited or left, in which case the replica group cannot rejoin."""
        self.rejection: Rejected | None = None
        """The last rejection. It is permanent unless its reason is ``ID_IN_USE``."""
        self._first_welcome = 0, 0
        """The epoch and the notification sequence number at the time this process first joined.

        Earlier notifications are irrelevant to this process.
        """
        self._has_incarnation_ended = False
        self._ended_in_epoch = 0
        self._topic = b""
        self._participant: Participant | None = None
        self._expires_at = inf
        self._leave: Leave | None = None
        self._retry = RetryTimer(RETRY_DELAY_MAX_S)
        self._reconnect_at = inf
        self._silence_timeout_s = SILENCE_TIMEOUT_S
        self._effects: list[Effect] = []

    @property
    def done(self) -> bool:
        return self.pending is RequestKind.NONE

    @property
    def is_permanently_rejected(self) -> bool:
        return self.rejection is not None and self.rejection.reason is not Rejection.ID_IN_USE

    @property
    def has_incarnation_ended(self) -> bool:
        return self._has_incarnation_ended

    @property
    def is_silent(self) -> bool:
        """Whether the lighthouse has not responded for at least ``SILENCE_TIMEOUT_S``."""
        return self._silence_timeout_s > SILENCE_TIMEOUT_S

    @property
    def quorum_may_never_form(self) -> bool:
        """Whether the lighthouse is unresponsive, or too few replicas are alive to form a quorum."""
        if self.is_silent:
            return True
        waiting = self.waiting
        return waiting is not None and waiting.reason is Reason.TOO_FEW_REPLICAS and not waiting.missing

    def stop_deadline(self, now: float) -> float:
        """Return the time at which to stop waiting for the quorum, given a stop request at ``now``."""
        assert self._participant is not None
        return self._participant.stop_deadline(now)

    def join(self, now: float, topic: bytes = b"") -> tuple[Effect, ...]:
        """Register with the lighthouse. May be called again after joining.

        ``topic`` is the pub/sub topic that the listener subscribes to. The lighthouse watches that
        subscription to detect the exit of this process, and delays its ``Welcome`` until the listener has
        subscribed. Retries omit the topic, so that the join succeeds even if the listener never subscribes.
        """
        self.pending = RequestKind.JOIN
        self._topic = topic
        return self._start(now)

    def request_quorum(self, participant: Participant, ttl_s: float, now: float) -> tuple[Effect, ...]:
        """Request a quorum. The result is in ``self.quorum`` once ``done`` is true."""
        self.pending = RequestKind.QUORUM
        self.quorum = None
        self.waiting = None
        self.drain = None
        self._participant = participant
        self._expires_at = now + ttl_s
        return self._start(now)

    def withdraw(self, stop_scope: StopScope, now: float) -> tuple[Effect, ...]:
        """Cancel the pending quorum request.

        If the quorum has already formed, this replica still joins it, because the peers expect it to.

        Args:
            stop_scope: ``GROUP`` if this replica is stopping, or ``JOB`` if the whole job is stopping. In
                both cases, the peers do not wait for this replica.
        """
        assert self._participant is not None
        if self._has_incarnation_ended:
            self.clear_pending()
            return ()
        if self.is_silent:
            self._effects.append(Reconnect())  # drop queued requests that would precede the withdrawal
        self.pending = RequestKind.WITHDRAWAL
        self._participant = self._participant._replace(stops=stop_scope)
        self._expires_at = now  # a withdrawal is the same quorum request with a TTL of 0
        return self._start(now)

    def lookup(self, now: float) -> tuple[Effect, ...]:
        """Request the address of this replica group's rank 0, and retry until the lighthouse knows it."""
        self.pending = RequestKind.LOOKUP
        self.group_address = ""
        self.peer_step = None
        return self._start(now)

    def extend_deadline(self, seconds: float) -> None:
        """Extend the quorum request's deadline by the time for which this process was suspended."""
        if self.pending is RequestKind.QUORUM:
            self._expires_at += seconds

    def leave(
        self, step: int, now: float, reason: LeaveReason = LeaveReason.UNSTATED, is_main: bool | None = None
    ) -> tuple[Effect, ...]:
        """Notify the lighthouse that this replica is leaving.

        A replica that was already evicted sends the message only if it has a ``reason`` to report.
        """
        if self.welcome is None or (self._has_incarnation_ended and not reason):
            self.clear_pending()
            return ()
        self.pending = RequestKind.LEAVE
        self._leave = Leave(self.hello.token, self.welcome.incarnation, step, reason, is_main)
        return self._start(now)

    def clear_pending(self) -> None:
        self.pending = RequestKind.NONE
        self._retry.due_at = inf
        self._reconnect_at = inf

    def incarnation_ended(self, incarnation: Incarnation, epoch: int) -> tuple[Effect, ...]:
        """Handle the listener's report that ``incarnation`` ended during ``epoch``.

        The report is stale if the lighthouse has since restarted and accepted that incarnation again. In that
        case, the listener is told to resume its heartbeats.
        """
        welcome = self.welcome
        if welcome is not None and welcome.incarnation == incarnation:
            if welcome.epoch > epoch:
                self._effects.append(NewIncarnation(welcome))
            elif not self._has_incarnation_ended:
                self._has_incarnation_ended = True
                self._ended_in_epoch = epoch
        return self._flush()

    def receive(self, message: Message, now: float) -> tuple[Effect, ...]:
        if isinstance(message, Welcome):
            self._on_welcome(message, now)
        elif isinstance(message, QuorumFormed):
            self._on_quorum_formed(message)
        elif isinstance(message, QuorumWaiting):
            self.waiting = message
        elif isinstance(message, Drain):
            self.drain = message
        elif isinstance(message, LookedUp):
            self._on_lookup_reply(message)
        elif isinstance(message, Rejoin):
            self._on_rejoin(message, now)
        # ``HelloWanted`` means that the lighthouse does not know this process. Do not rejoin only to leave.
        elif (
            isinstance(message, HelloWanted)
            and self._has_incarnation_ended
            and self.pending is RequestKind.LEAVE
        ):
            self.clear_pending()
        elif isinstance(message, HelloWanted):
            self._send_hello()
        elif isinstance(message, Rejected):
            self.rejection = message
        elif isinstance(message, Ack) and message.kind == _EXPECTED_ACK.get(self.pending):
            self.clear_pending()
        if self.pending is not RequestKind.NONE:
            self._reset_silence(now)
        return self._flush()

    def time_passed(self, now: float) -> tuple[Effect, ...]:
        if now >= self._reconnect_at:
            self._effects.append(Reconnect())
            self._silence_timeout_s = min(2 * self._silence_timeout_s, SILENCE_TIMEOUT_MAX_S)
            self._reconnect_at = now + self._silence_timeout_s
            self._request(now)
        elif now >= self._retry.due_at:
            self._request(now)
        return self._flush()

    def next_deadline(self) -> float:
        return min(self._retry.due_at, self._reconnect_at)

    def _start(self, now: float) -> tuple[Effect, ...]:
        self._retry.reset_delay()
        self.rejection = None
        self._reset_silence(now)
        self._request(now)
        return self._flush()

    def _reset_silence(self, now: float) -> None:
        self._silence_timeout_s = SILENCE_TIMEOUT_S
        self._reconnect_at = now + SILENCE_TIMEOUT_S

    def _request(self, now: float) -> None:
        rejoins = self._has_incarnation_ended and self.pending is not RequestKind.LEAVE
        if self.welcome is None or rejoins or self.pending is RequestKind.JOIN:
            self._send_hello()
        elif self.pending in _QUORUM_KINDS:
            assert self._participant is not None
            participant = self._participant
            if participant.incarnation != self.welcome.incarnation:
                participant = participant._replace(incarnation=self.welcome.incarnation)
            ttl_s = max(0.0, self._expires_at - now)
            self._effects.append(ToLighthouse(QuorumRequest(self.hello.token, ttl_s, participant)))
        elif self.pending is RequestKind.LOOKUP:
            self._effects.append(ToLighthouse(Lookup(self.hello.token)))
        elif self.pending is RequestKind.LEAVE:
            assert self._leave is not None
            self._effects.append(ToLighthouse(self._leave))
        self._retry.schedule(now)

    def _send_hello(self, *, force_resume: bool = False) -> None:
        """Send a Hello that resumes the current incarnation, or requests a new one if it has ended.

        With ``force_resume``, try to resume the current incarnation even if it has ended.
        """
        hello = self.hello._replace(epoch=self.epoch, topic=self._topic)
        self._topic = b""
        if self.welcome is not None and (force_resume or not self._has_incarnation_ended):
            claim = self._last_quorum.claim if self._last_quorum else None
            hello = hello._replace(claim=Claim(self.welcome.incarnation, claim))
        self._effects.append(ToLighthouse(hello))

    def _on_welcome(self, welcome: Welcome, now: float) -> None:
        """Accept a registration, unless it answers a ``Hello`` that was delayed.

        Suppose that the lighthouse evicts incarnation 1 in epoch 5, and a ``Welcome`` for it arrives later:

        - From epoch 5, it predates the eviction, and is ignored.
        - From epoch 6, it comes from a restarted lighthouse that knows of no eviction. That *revives*
          incarnation 1. But if this trainer has meanwhile rejoined as incarnation 2, the new lighthouse has
          registered the wrong one, and must be corrected.
        """
        known = self.welcome
        if welcome.epoch < self.epoch:
            return
        if known is not None and welcome.incarnation < known.incarnation:
            # A lighthouse that has welcomed or evicted the newer incarnation already knows of it.
            is_from_new_lighthouse = welcome.epoch > max(known.epoch, self._ended_in_epoch)
            if is_from_new_lighthouse:
                self._send_hello(force_resume=True)
            return
        is_same_incarnation = known is not None and welcome.incarnation == known.incarnation
        is_revived = is_same_incarnation and self._has_incarnation_ended
        predates_eviction = is_revived and welcome.epoch <= self._ended_in_epoch
        if not predates_eviction:
            self._accept_welcome(welcome, now, starts_incarnation=is_revived or not is_same_incarnation)

    def _accept_welcome(self, welcome: Welcome, now: float, *, starts_incarnation: bool) -> None:
        self.epoch = welcome.epoch
        if self.welcome is not None:  # on a rejoin, also fetch the notifications missed in the meantime
            first_epoch, first_seq = self._first_welcome
            welcome = welcome._replace(seq=first_seq if welcome.epoch == first_epoch else 0)
        else:
            self._first_welcome = welcome.epoch, welcome.seq
        self.welcome = welcome
        self.rejection = None
        self._has_incarnation_ended = False
        if starts_incarnation:
            self._last_quorum = None
            self._effects.append(NewIncarnation(welcome))
        if self.pending is RequestKind.JOIN:
            self.clear_pending()
        elif self.pending is not RequestKind.NONE:
            self._request(now)

    def _on_rejoin(self, rejoin: Rejoin, now: float) -> None:
        """Record that this incarnation has ended, and rejoin if the pending request needs that."""
        if (
            self.welcome is None
            or rejoin.incarnation != self.welcome.incarnation
            or self._has_incarnation_ended
        ):
            return
        self._has_incarnation_ended = True
        self._ended_in_epoch = self.epoch
        if rejoin.cause.kind is CauseKind.HEARTBEAT_TIMEOUT:
            self._effects.append(HeartbeatsLost())
        # A *suspicion* is any cause after which the process may still be alive.
        if self.hello.group_world_size > 1 and not rejoin.cause.is_suspicion:
            self.group_loss_cause = rejoin.cause
        # Keep sending the departure, because its reason affects the job's outcome.
        if self.pending is RequestKind.LEAVE and self._leave is not None and self._leave.reason:
            return
        is_departing = self.pending in (RequestKind.WITHDRAWAL, RequestKind.LEAVE)
        if is_departing or self.group_loss_cause is not None:
            self.clear_pending()
        elif self.pending is not RequestKind.NONE:
            self._request(now)

    def _on_lookup_reply(self, found: LookedUp) -> None:
        is_current = self.welcome is not None and found.incarnation == self.welcome.incarnation
        if self.pending is RequestKind.LOOKUP and is_current:
            self.peer_step = found.peer_step
        if self.pending is RequestKind.LOOKUP and is_current and found.group_address:
            self.group_address = found.group_address
            self.clear_pending()

    def _on_quorum_formed(self, formed: QuorumFormed) -> None:
        if self.pending not in _QUORUM_KINDS or self.welcome is None:
            return
        if formed.epoch < self.epoch:
            # The lighthouse's epoch is lower than this trainer's. Send a Hello so that it catches up.
            self._send_hello()
            return
        assert self._participant is not None
        own_entry = (self.hello.replica_id, self.welcome.incarnation, self._participant.round)
        members = formed.quorum.participants
        if own_entry in [(p.replica_id, p.incarnation, p.round) for p in members]:
            self.quorum = formed.quorum
            self.epoch = formed.epoch
            # A *trial* quorum commits no step, so it must not be reported to a restarted lighthouse as the
            # last one.
            if not formed.quorum.is_trial:
                self._last_quorum = formed.quorum
            self.clear_pending()

    def _flush(self) -> tuple[Effect, ...]:
        effects, self._effects = self._effects, []
        return tuple(effects)


def describe_wait(waiting: QuorumWaiting | None) -> str:
    return str(waiting) if waiting else "the lighthouse did not answer"


def describe_rejection(refused: Rejected, replica_id: str) -> str:
    """Describe a rejection and how to fix it."""
    hints: dict[Any, str] = {
        Rejection.ID_IN_USE: (
            f" (pid {refused.pid} on {refused.host}); stop that process or use a replica_id other than "
            f"{replica_id!r}"
        ),
        Rejection.BURIED: "; restart the trainer",
    }
    return refused.text + hints.get(refused.reason, "")
