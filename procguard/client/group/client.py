"""A rank's talk with its group's server: blocking calls, repeated until they are answered.

The server may be replaced by another at another address at any time (``GroupCore``). So a request that is not
answered for a while is followed by a look at the lighthouse for where the server is now. One call at a time,
from any thread; ``lost`` ends it, from any thread too.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from math import inf
from typing import TypeVar

from procguard.client.membership.requests import describe_wait
from procguard.errors import ProtocolError, QuorumForgone, QuorumTimeout, ReplicaGroupLost, UsageError
from procguard.system.wakeup import Wakeup
from procguard.transport.base import MemberTransport
from procguard.wire.group_messages import (
    GROUP,
    GroupForgoes,
    GroupFormed,
    GroupGoesOn,
    GroupMessage,
    GroupWaiting,
    RankAsks,
    Stands,
    Verdict,
    Vote,
)
from procguard.wire.messages import Incarnation, Participant

RETRY_FIRST_S = 0.1
RETRY_LAST_S = 0.25
LOOKUP_AFTER = 2
"""Times that a request goes unanswered before the lighthouse is asked where the server is now."""
LOOKUP_TIMEOUT_S = 1.0
LOOKUP_AGAIN_TIMEOUT_S = 0.2
"""The same where there is one, which may merely be slow: nothing that it says is read meanwhile."""
RECEIVE_MAX = 100

VERDICT_GRACE_S = 2.0
"""After a rank has left."""

A = TypeVar("A", GroupFormed, Verdict)


class VotesMissing(ReplicaGroupLost):
    """Not all ranks have voted in time, and none is known to have ended."""


class GroupClient:
    """One rank's end.

    Args:
        name: of the group, in error messages.
        lookup: asks the lighthouse where the group's server is, for so many seconds; None: nobody knows yet.
        connect: opens a connection to a host and port.
    """

    def __init__(
        self,
        name: str,
        group_rank: int,
        lookup: Callable[[float], tuple[str, int] | None],
        connect: Callable[[str, int], MemberTransport],
        clock: Callable[[], float] = time.monotonic,
        pause: Callable[[float], object] = time.sleep,
    ) -> None:
        self._name = name
        self._group_rank = group_rank
        self._lookup = lookup
        self._connect = connect
        self._clock = clock
        self._pause = pause
        self._lock = threading.Lock()
        self._where: tuple[str, int] | None = None
        self._transport: MemberTransport | None = None
        self._last: Verdict | None = None
        self._formed: GroupFormed | None = None
        """The last quorum."""
        self._waiting: GroupWaiting | None = None
        self._loss: Exception | None = None
        self._departure: Exception | None = None
        self._departed_at = inf
        self._wakeup = Wakeup()

    def quorum(
        self, asks: Participant, epoch: int, timeout_s: float, waited_s: float = 0.0, *, goes_on: bool = False
    ) -> GroupFormed:
        """Ask, with the other ranks, to take part in the next quorum, or to go on in the last one.

        Args:
            waited_s: so much of the caller's time has passed before this call.
            goes_on: the last quorum stands, and this rank may take another step in it.

        Raises:
            QuorumTimeout: there was none in time; says what was missing.
            QuorumForgone: the group is stopping, and has withdrawn its request.
            ReplicaGroupLost: another rank has ended.
        """
        give_up_at = self._clock() + timeout_s
        with self._lock:
            self._waiting = None
            known = self._formed if goes_on else None
            stands = Stands(known.quorum.quorum_id, known.quorum.formation) if known else None

            def request() -> RankAsks:
                ttl_s = max(0.0, give_up_at - self._clock())
                return RankAsks(self._group_rank, ttl_s, epoch, asks, self._last, stands)

            def answers(message: GroupMessage) -> GroupFormed | None:
                if isinstance(message, GroupForgoes) and message.round == asks.round:
                    text = f"stop requested while waiting for a quorum: {self._describe_wait()}"
                    raise QuorumForgone(text, message.stops, message.reason)
                if not isinstance(message, GroupFormed | GroupGoesOn) or message.round != asks.round:
                    return None
                if isinstance(message, GroupGoesOn):
                    return known
                return message if message.epoch >= epoch else None

            formed = self._formed = self._talk(request, answers, give_up_at, lambda: self._departure)
        if formed is None:
            raise QuorumTimeout(f"no quorum within {timeout_s + waited_s:g} s: {self._describe_wait()}")
        return formed

    def vote(self, incarnation: Incarnation, round: int, commits: bool, timeout_s: float) -> bool:
        """Say whether the step of this round is complete here; whether it counts for the group.

        Raises:
            ReplicaGroupLost: another rank has ended; ``VotesMissing``: there was no verdict in time.
        """
        vote = Vote(self._group_rank, incarnation, round, commits)

        def answers(message: GroupMessage) -> Verdict | None:
            if not isinstance(message, Verdict) or message.incarnation != incarnation:
                return None
            return message if message.round == round else None

        with self._lock:
            verdict = self._talk(lambda: vote, answers, self._clock() + timeout_s, self._verdict_is_lost)
            if verdict is None:
                raise VotesMissing(
                    f"the ranks of replica {self._name} did not all vote on a step within {timeout_s:g} s: "
                    "restart the group"
                )
            self._last = verdict
        return verdict.commits

    def left(self, error: Exception) -> None:
        """Another rank has left in good order. This error ends every ``quorum``, present and future; a vote
        has a moment left, for that rank may have heard the verdict on the last step before us."""
        self._departure, self._departed_at = error, self._clock()
        self._wakeup.wake()

    def lost(self, error: Exception) -> None:
        """End every call, present and future, with this error."""
        if self._loss is None:
            self._loss = error
            self._wakeup.wake()

    def close(self) -> None:
        """Close the connection; a call in progress ends first."""
        self.lost(UsageError("this Manager is shut down"))
        with self._lock:
            if self._transport is not None:
                self._transport.close()
            self._wakeup.close()

    def _verdict_is_lost(self) -> Exception | None:
        return self._departure if self._clock() > self._departed_at + VERDICT_GRACE_S else None

    def _talk(
        self,
        request: Callable[[], GroupMessage],
        answers: Callable[[GroupMessage], A | None],
        give_up_at: float,
        problem: Callable[[], Exception | None] = lambda: None,
    ) -> A | None:
        """Repeat the request until one of its answers comes or time is over (None). Raises what there is."""
        retry_s, retry_at, unanswered = RETRY_FIRST_S, self._clock(), 0
        while True:
            if (error := self._loss or problem()) is not None:
                raise error
            now = self._clock()
            if now >= give_up_at:
                return None
            if self._transport is None or unanswered >= LOOKUP_AFTER:
                limit_s = LOOKUP_TIMEOUT_S if self._transport is None else LOOKUP_AGAIN_TIMEOUT_S
                self._find(min(limit_s, give_up_at - now))
                unanswered = 0
            if self._transport is None:
                self._pause(RETRY_FIRST_S)
                continue
            if now >= retry_at:
                self._transport.send(GROUP.encode(request()))
                unanswered += 1
                retry_at = self._clock() + retry_s
                retry_s = min(2 * retry_s, RETRY_LAST_S)
            for message in self._receive(self._transport, min(retry_at, give_up_at) - self._clock()):
                unanswered = 0
                if isinstance(message, GroupWaiting):
                    self._waiting = message
                answer = answers(message)
                if answer is not None:
                    return answer

    def _find(self, timeout_s: float) -> None:
        """Connect to where the server is now, if that is known and not where we are connected."""
        where = self._lookup(timeout_s)
        if where is None:
            return
        if self._transport is not None:
            self._transport.reconnect()  # drops undelivered requests, for which close() would wait
            if where == self._where:
                return
            self._transport.close()
        self._where, self._transport = where, self._connect(*where)

    def _receive(self, transport: MemberTransport, timeout_s: float) -> list[GroupMessage]:
        if transport.wait(max(0.0, timeout_s), (self._wakeup.fileno(),)):
            self._wakeup.clear()
        messages = []
        for frame in transport.receive(RECEIVE_MAX):
            with suppress(ProtocolError):  # of another version: the request times out and says so
                messages.append(GROUP.decode(frame))
        return messages

    def _describe_wait(self) -> str:
        waiting = self._waiting
        if waiting is None:
            keys = self._transport.explain() if self._transport else ""
            why = f": {keys}; all ranks of a replica use the same key" if keys else ""
            return f"rank 0 of replica {self._name} did not answer{why}"
        if waiting.ranks:
            missing = ", ".join(map(str, waiting.ranks))
            return f"waiting for ranks {missing} of replica {self._name}"
        return describe_wait(waiting.waiting)
