"""The trainer's requests to the lighthouse: join, ask for a quorum, leave. Pure, in the shape of ``session``.

Every request is repeated until it is answered, with a back-off: a reply can die in a connection that was cut
though it had been sent. Repeating is safe, because a round asked again gets the same answer. A lighthouse
that says nothing at all is asked on a new connection. What it needs first (a Hello because it restarted, or
because our incarnation is over) is done on the way, unasked.
"""

from __future__ import annotations

from enum import Enum, auto
from math import inf
from typing import Any

from msgspec import Struct

from procguard.client.membership.session import Reconnect, ToLighthouse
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

RETRY_FIRST_S = 0.1
RETRY_LAST_S = 0.25
SILENCE_FIRST_S = 2.0
"""A request in progress hears something twice a second, if only why it waits. Without a word for so long the
connection is dead, though nothing has said so: connect afresh."""
SILENCE_LAST_S = 10.0
WITHDRAWAL_TIMEOUT_S = 0.5


class RequestKind(Enum):
    NONE = auto()
    JOIN = auto()
    QUORUM = auto()
    WITHDRAWAL = auto()
    """Of the question for a quorum."""
    LOOKUP = auto()
    LEAVE = auto()


_ABOUT_QUORUM = RequestKind.QUORUM, RequestKind.WITHDRAWAL
_ACKNOWLEDGED = {RequestKind.WITHDRAWAL: KIND_OF[QuorumRequest], RequestKind.LEAVE: KIND_OF[Leave]}


class NewIncarnation(Struct, frozen=True):
    """The lighthouse gave a new incarnation: the listener must beat for it."""

    welcome: Welcome


class HeartbeatsLost(Struct, frozen=True):
    """The lighthouse had no heartbeats of us for too long, and our listener has not noticed."""


Effect = ToLighthouse | NewIncarnation | HeartbeatsLost | Reconnect


class Requests:
    """One trainer's requests, one at a time.

    Args:
        hello: who we are, without a claim.
    """

    def __init__(self, hello: Hello) -> None:
        assert hello.claim is None and not hello.topic
        self.pending = RequestKind.NONE
        self.hello = hello
        self.welcome: Welcome | None = None
        self.epoch = 0
        """The highest seen. A lighthouse of a lower one is not believed; our Hello raises it first."""
        self.quorum: Quorum | None = None
        self._last_quorum: Quorum | None = None
        self.waiting: QuorumWaiting | None = None
        self.drain: Drain | None = None
        """That our replica is to end was said instead of a quorum."""
        self.group_address = ""
        """Where our replica group's rank 0 serves; found by ``lookup``."""
        self.peer_step: int | None = None
        """From the last ``lookup``, if it was answered."""
        self.group_end: Cause | None = None
        """Why the replica group cannot rejoin: one of its ranks has exited or left."""
        self.refusal: Rejected | None = None
        """The last answer to Hello that was a no; for good unless it is ID_IN_USE."""
        self._first = 0, 0
        """Epoch and last notice of the first Welcome: what came before is not for us."""
        self._over = False
        self._over_since = 0
        """The epoch of the lighthouse that ended the present incarnation."""
        self._topic = b""
        self._asks: Participant | None = None
        self._expires_at = inf
        self._leave: Leave | None = None
        self._retry_at = inf
        self._retry_s = RETRY_FIRST_S
        self._silent_at = inf
        self._silence_s = SILENCE_FIRST_S
        self._effects: list[Effect] = []

    @property
    def done(self) -> bool:
        """The request is answered."""
        return self.pending is RequestKind.NONE

    @property
    def refused(self) -> bool:
        """The lighthouse said no, and asking again will not help."""
        return self.refusal is not None and self.refusal.reason is not Rejection.ID_IN_USE

    @property
    def incarnation_over(self) -> bool:
        """The present incarnation has ended; the next request would join anew."""
        return self._over

    @property
    def is_silent(self) -> bool:
        """The lighthouse has said nothing for seconds."""
        return self._silence_s > SILENCE_FIRST_S

    @property
    def is_in_vain(self) -> bool:
        """Nobody can say whether there will ever be a quorum: the lighthouse is silent, or all replicas that
        live are asking and are too few."""
        if self.is_silent:
            return True
        waiting = self.waiting
        return waiting is not None and waiting.reason is Reason.TOO_FEW_REPLICAS and not waiting.missing

    def stop_deadline(self, now: float) -> float:
        """Return when to withdraw the quorum request, for a stop that is requested now."""
        assert self._asks is not None
        return self._asks.stop_deadline(now)

    def join(self, now: float, topic: bytes = b"") -> tuple[Effect, ...]:
        """Say Hello until there is a Welcome; a member that is one already renews its lease by it.

        Args:
            topic: a session of ours subscribes to it. The first Hello names it, so that the lighthouse
                notices the end of this process from then on. Only the first one, because a lighthouse answers
                once it has seen the subscription, and that may be under way to a wrong port.
        """
        self.pending = RequestKind.JOIN
        self._topic = topic
        return self._start(now)

    def ask(self, asks: Participant, ttl_s: float, now: float) -> tuple[Effect, ...]:
        """Ask for a quorum; ``self.quorum`` holds it once ``done``. The incarnation is filled in here."""
        self.pending = RequestKind.QUORUM
        self.quorum = self.waiting = self.drain = None
        self._asks = asks
        self._expires_at = now + ttl_s
        return self._start(now)

    def withdraw(self, stops: StopScope, now: float) -> tuple[Effect, ...]:
        """Take the question for a quorum back, or others would get one with us, until that is acknowledged.
        An answer that was under way already counts: the others train with us.

        Args:
            stops: why; the others do not wait for who leaves.
        """
        assert self._asks is not None
        if self._over:
            self.give_up()
            return ()
        if self.is_silent:
            self._effects.append(Reconnect())  # drops the questions that nobody has taken, which come first
        self.pending = RequestKind.WITHDRAWAL
        self._asks = self._asks._replace(stops=stops)
        self._expires_at = now
        return self._start(now)

    def lookup(self, now: float) -> tuple[Effect, ...]:
        """Ask where rank 0 of our replica group serves, until that is known."""
        self.pending = RequestKind.LOOKUP
        self.group_address, self.peer_step = "", None
        return self._start(now)

    def extend(self, seconds: float) -> None:
        """Prolong the quorum request by time in which this process did not run."""
        if self.pending is RequestKind.QUORUM:
            self._expires_at += seconds

    def leave(self, step: int, now: float, reason: LeaveReason = LeaveReason.UNSTATED) -> tuple[Effect, ...]:
        """Announce the departure until it is acknowledged. After an eviction, that needs a reason."""
        if self.welcome is None or (self._over and not reason):
            self.give_up()
            return ()
        self.pending = RequestKind.LEAVE
        self._leave = Leave(self.hello.token, self.welcome.incarnation, step, reason)
        return self._start(now)

    def give_up(self) -> None:
        """Drop the request: nothing is repeated any more."""
        self.pending = RequestKind.NONE
        self._retry_at = self._silent_at = inf

    def incarnation_ended(self, incarnation: Incarnation, epoch: int) -> tuple[Effect, ...]:
        """Known from the listener, by the lighthouse of ``epoch``: do not claim this incarnation any more.

        A later lighthouse that has accepted our claim meanwhile is not bound by it (see ``fence``); then
        the listener, which has fallen silent, must beat again.
        """
        welcome = self.welcome
        if welcome is not None and welcome.incarnation == incarnation:
            if welcome.epoch > epoch:
                self._effects.append(NewIncarnation(welcome))
            elif not self._over:
                self._over = True
                self._over_since = epoch
        return self._flush()

    def receive(self, message: Message, now: float) -> tuple[Effect, ...]:
        """Take in an answer."""
        if isinstance(message, Welcome):
            self._welcome(message, now)
        elif isinstance(message, QuorumFormed):
            self._formed(message, now)
        elif isinstance(message, QuorumWaiting):
            self.waiting = message
        elif isinstance(message, Drain):
            self.drain = message
        elif isinstance(message, LookedUp):
            self._looked_up(message)
        elif isinstance(message, Rejoin):
            self._rejoin(message, now)
        elif isinstance(message, HelloWanted) and self._over and self.pending is RequestKind.LEAVE:
            self.give_up()
        elif isinstance(message, HelloWanted):
            self._hello(now)
        elif isinstance(message, Rejected):
            self.refusal = message
        elif isinstance(message, Ack) and message.kind == _ACKNOWLEDGED.get(self.pending):
            self.give_up()
        if self.pending is not RequestKind.NONE:
            self._reset_silence(now)
        return self._flush()

    def time_passed(self, now: float) -> tuple[Effect, ...]:
        """Repeat what is not answered."""
        if now >= self._silent_at:
            self._effects.append(Reconnect())
            self._silence_s = min(2 * self._silence_s, SILENCE_LAST_S)
            self._silent_at = now + self._silence_s
            self._request(now)
        elif now >= self._retry_at:
            self._request(now)
        return self._flush()

    def next_deadline(self) -> float:
        """When ``time_passed`` is due."""
        return min(self._retry_at, self._silent_at)

    def _start(self, now: float) -> tuple[Effect, ...]:
        self._retry_s = RETRY_FIRST_S
        self.refusal = None
        self._reset_silence(now)
        self._request(now)
        return self._flush()

    def _reset_silence(self, now: float) -> None:
        self._silence_s = SILENCE_FIRST_S
        self._silent_at = now + SILENCE_FIRST_S

    def _request(self, now: float) -> None:
        """Send what the request needs at this point, and again later."""
        rejoins = self._over and self.pending is not RequestKind.LEAVE
        if self.welcome is None or rejoins or self.pending is RequestKind.JOIN:
            self._hello(now)
        elif self.pending in _ABOUT_QUORUM:
            assert self._asks is not None
            asks = self._asks
            if asks.incarnation != self.welcome.incarnation:
                asks = asks._replace(incarnation=self.welcome.incarnation)
            ttl_s = max(0.0, self._expires_at - now)
            self._effects.append(ToLighthouse(QuorumRequest(self.hello.token, ttl_s, asks)))
        elif self.pending is RequestKind.LOOKUP:
            self._effects.append(ToLighthouse(Lookup(self.hello.token)))
        elif self.pending is RequestKind.LEAVE:
            assert self._leave is not None
            self._effects.append(ToLighthouse(self._leave))
        self._retry_at = now + self._retry_s
        self._retry_s = min(2 * self._retry_s, RETRY_LAST_S)

    def _hello(self, now: float) -> None:
        """Join, or go on with a claim where a restarted lighthouse has forgotten us."""
        self._send_hello(claims=not self._over)

    def _send_hello(self, *, claims: bool) -> None:
        hello = self.hello._replace(epoch=self.epoch, topic=self._topic)
        self._topic = b""
        if self.welcome is not None and claims:
            claim = self._last_quorum.claim if self._last_quorum else None
            hello = hello._replace(claim=Claim(self.welcome.incarnation, claim))
        self._effects.append(ToLighthouse(hello))

    def _welcome(self, welcome: Welcome, now: float) -> None:
        known = self.welcome
        if welcome.epoch < self.epoch:
            return
        if known is not None and welcome.incarnation < known.incarnation:
            if welcome.epoch > max(known.epoch, self._over_since):
                self._send_hello(claims=True)  # it adopted an earlier life, named in a Hello that was delayed
            return
        returns = self._over and known is not None and welcome.incarnation == known.incarnation
        if returns and welcome.epoch <= self._over_since:
            return  # an answer to what we said before it was over
        self.epoch = welcome.epoch
        if known is not None:  # the same incarnation goes on: it needs the notices published meanwhile
            welcome = welcome._replace(seq=self._first[1] if welcome.epoch == self._first[0] else 0)
        else:
            self._first = welcome.epoch, welcome.seq
        self.welcome = welcome
        self.refusal = None
        self._over = False
        if known is None or welcome.incarnation != known.incarnation or returns:
            self._last_quorum = None
            self._effects.append(NewIncarnation(welcome))
        if self.pending is RequestKind.JOIN:
            self.give_up()
        elif self.pending is not RequestKind.NONE:
            self._request(now)

    def _rejoin(self, rejoin: Rejoin, now: float) -> None:
        if self.welcome is None or rejoin.incarnation != self.welcome.incarnation or self._over:
            return
        self._over = True
        self._over_since = self.epoch
        if rejoin.cause.kind is CauseKind.HEARTBEAT_TIMEOUT:
            self._effects.append(HeartbeatsLost())
        if self.hello.group_world_size > 1 and not rejoin.cause.is_suspicion:
            self.group_end = rejoin.cause
        if self.pending is RequestKind.LEAVE and self._leave is not None and self._leave.reason:
            return
        if self.pending in _ACKNOWLEDGED or self.group_end is not None:
            self.give_up()
        elif self.pending is not RequestKind.NONE:
            self._request(now)

    def _looked_up(self, found: LookedUp) -> None:
        mine = self.welcome is not None and found.incarnation == self.welcome.incarnation
        if self.pending is RequestKind.LOOKUP and mine:
            self.peer_step = found.peer_step
        if self.pending is RequestKind.LOOKUP and mine and found.group_address:
            self.group_address = found.group_address
            self.give_up()

    def _formed(self, formed: QuorumFormed, now: float) -> None:
        if self.pending not in _ABOUT_QUORUM or self.welcome is None:
            return
        if formed.epoch < self.epoch:
            self._hello(now)  # it knows us from our listener, which has not seen what we have
            return
        assert self._asks is not None
        me = (self.hello.replica_id, self.welcome.incarnation, self._asks.round)
        members = formed.quorum.participants
        if me in [(p.replica_id, p.incarnation, p.round) for p in members]:
            self.quorum = formed.quorum
            self.epoch = formed.epoch
            if not formed.quorum.is_trial:
                self._last_quorum = formed.quorum
            self.give_up()

    def _flush(self) -> tuple[Effect, ...]:
        effects, self._effects = self._effects, []
        return tuple(effects) if effects else ()


def describe_wait(waiting: QuorumWaiting | None) -> str:
    """Why there is no quorum yet."""
    return str(waiting) if waiting else "the lighthouse did not answer"


def describe_refusal(refused: Rejected, replica_id: str) -> str:
    """What the lighthouse refused, and what to do about it."""
    remedies: dict[Any, str] = {
        Rejection.ID_IN_USE: (
            f" (pid {refused.pid} on {refused.host}); stop that process or use a replica_id other than "
            f"{replica_id!r}"
        ),
        Rejection.BURIED: "; restart the trainer",
    }
    return refused.text + remedies.get(refused.reason, "")
