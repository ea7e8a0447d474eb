"""A rank's connection to its group's server: blocking calls that retry until they are answered.

The server can move to another address at any time (see ``GroupCore``), so after unanswered requests the
client asks the lighthouse for the server's address. Any thread may make a call, one at a time. Another thread
can interrupt that call with ``GroupClient.lost``.

If the lighthouse has evicted the replica, the address lookup also makes this rank rejoin the job. If the
other ranks never rejoin, the pending call raises an error, so that the group is restarted. The call fails
before its timeout only if another replica has a newer state from which the restarted group can heal.

A *round* is one attempt at a training step. It has at most one quorum and one commit decision.
An *incarnation* identifies one membership of a replica in the job. Each rejoin creates a new incarnation.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from math import inf
from typing import NamedTuple, Protocol, TypeVar

from procguard.client.membership.requests import RETRY_LAST_S, describe_wait
from procguard.client.membership.session import RETRY_FIRST_S, RetryTimer
from procguard.errors import ProtocolError, QuorumForgone, QuorumTimeout, ReplicaGroupLost, UsageError
from procguard.system.deadlines import Suspensions
from procguard.system.wakeup import Wakeup
from procguard.transport.base import MemberTransport
from procguard.wire.group_messages import (
    GROUP,
    CommitDecision,
    GroupFormed,
    GroupMessage,
    GroupReusesQuorum,
    GroupWaiting,
    GroupWithdrew,
    RankRequest,
    StandingId,
    Vote,
)
from procguard.wire.messages import Cause, CauseKind, Incarnation, Participant

_log = logging.getLogger(__name__)

LOOKUP_AFTER = 2
"""The number of unanswered requests after which the server's address is looked up again."""
LOOKUP_TIMEOUT_S = 1.0
LOOKUP_AGAIN_TIMEOUT_S = 0.2
"""The lookup timeout while connected. It is short because the server's replies are not read meanwhile."""
RECEIVE_MAX = 100

DECISION_GRACE_S = 2.0
"""How long a vote may still wait for the commit decision after a rank has left."""
REJOIN_WAIT_S = 60.0
"""How long the other ranks get to rejoin after an eviction, while the job continues without this replica."""
BLOCKED_S = 2.0
"""How long a rank whose step has failed waits for the other ranks' votes, in addition to one step time.

The rank then asks the lighthouse to evict its replica.
"""
# A rank whose step has failed waits for votes for BLOCKED_RESTART_S seconds plus BLOCKED_RESTART_STEPS step
# times. It then assumes that the other ranks are stuck in a collective that it skipped, and restarts its
# group. This limit applies only if the step time is known and the group can heal from another replica.
BLOCKED_RESTART_S, BLOCKED_RESTART_STEPS = 10.0, 3

A = TypeVar("A", GroupFormed, CommitDecision)


class VotesMissing(ReplicaGroupLost):
    """Not all ranks have voted in time, and none is known to have exited."""


class VoteWait(NamedTuple):
    """Determines how long a rank waits for the other ranks' votes."""

    limit_s: float = 0.0
    """The minimum vote timeout. It applies only while no other replica has a newer state to heal from."""
    error: str = ""
    """The error that this rank's training loop has reported in the step."""
    step_s: float = 0.0
    """The usual step time, or 0 if it is unknown."""


class Member(Protocol):
    """This rank's connection to the lighthouse."""

    @property
    def incarnation(self) -> Incarnation: ...

    @property
    def peer_step(self) -> int | None: ...

    def begin_round(self, number: int) -> None: ...

    def report_blocked(self, incarnation: Incarnation, text: str) -> None: ...


class _Eviction(NamedTuple):
    incarnation: Incarnation
    cause: Cause


class _Stopwatch:
    """Measures the duration of one call, excluding the time for which this process was suspended."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._began_at = clock()
        self._suspensions = Suspensions(self._began_at)
        self.evicted_after_s = inf
        """The elapsed time at which this call first saw that the replica was evicted."""

    def elapsed_s(self) -> float:
        now = self._clock()
        self._began_at += self._suspensions.since_last(now)
        return now - self._began_at


class GroupClient:
    """One rank's connection to its group's server.

    Args:
        name: the group's name, for error messages.
        lookup: given a timeout in seconds, returns the server's address, or None if it is not known yet.
        connect: opens a connection to a host and port.
        member: provides the replica's current incarnation. Without it, the replica never rejoins.
    """

    def __init__(
        self,
        name: str,
        group_rank: int,
        lookup: Callable[[float], tuple[str, int] | None],
        connect: Callable[[str, int], MemberTransport],
        clock: Callable[[], float] = time.monotonic,
        pause: Callable[[float], object] = time.sleep,
        member: Member | None = None,
    ) -> None:
        self._member = member
        self.left_behind_s = 0.0
        """The minimum wait for the other ranks to rejoin after an eviction for stalling.

        A rank that seems stalled may just be slow, and may still rejoin.
        """
        self._eviction: _Eviction | None = None
        """The last eviction, until the replica has a quorum again."""
        self._step = 0
        self._name = name
        self._group_rank = group_rank
        self._lookup = lookup
        self._connect = connect
        self._clock = clock
        self._pause = pause
        self._lock = threading.Lock()
        self._address: tuple[str, int] | None = None
        self._transport: MemberTransport | None = None
        self._last: CommitDecision | None = None
        self._formed: GroupFormed | None = None
        """The last quorum."""
        self._waiting: GroupWaiting | None = None
        self._loss: Exception | None = None
        self._departure: Exception | None = None
        self._departed_at = inf
        self._wakeup = Wakeup()

    def quorum(
        self,
        participant: Participant,
        epoch: int,
        timeout_s: float,
        waited_s: float = 0.0,
        *,
        can_reuse: bool = False,
    ) -> GroupFormed:
        """Request the next quorum, or the reuse of the last one, together with the other ranks.

        Args:
            epoch: the oldest lighthouse generation from which a new quorum is accepted.
            waited_s: the time that the caller has already waited, for the error message.
            can_reuse: this rank can reuse the last quorum.

        Raises:
            QuorumTimeout: no quorum formed in time. The message names what was missing.
            QuorumForgone: the group is stopping, and has withdrawn its request.
            ReplicaGroupLost: another rank has exited.
        """
        wait = _Stopwatch(self._clock)
        with self._lock:
            self._waiting, self._step = None, participant.step
            if self._member is not None:
                self._member.begin_round(participant.round)
            known = self._formed if can_reuse else None
            stands = StandingId(known.quorum.quorum_id, known.quorum.formation) if known else None

            def request() -> RankRequest:
                ttl_s = max(0.0, timeout_s - wait.elapsed_s())
                if self._member is None or self._member.incarnation == participant.incarnation:
                    return RankRequest(self._group_rank, ttl_s, epoch, participant, self._last, stands)
                rejoined = participant._replace(incarnation=self._member.incarnation)
                return RankRequest(self._group_rank, ttl_s, epoch, rejoined, self._last, None)

            def left_s() -> float:
                if self._departure is not None:
                    raise self._departure
                if self._waiting is None or self._waiting.ranks:
                    self._check_rejoin(wait)
                return timeout_s - wait.elapsed_s()

            def match_reply(message: GroupMessage) -> GroupFormed | None:
                if isinstance(message, GroupWithdrew) and message.round == participant.round:
                    text = f"stop requested while waiting for a quorum: {self._describe_wait()}"
                    raise QuorumForgone(text, message.stops, message.reason)
                if (
                    not isinstance(message, GroupFormed | GroupReusesQuorum)
                    or message.round != participant.round
                ):
                    return None
                if isinstance(message, GroupReusesQuorum):
                    return known
                return message if message.epoch >= epoch else None

            formed = self._formed = self._run_request(request, match_reply, left_s)
        if formed is None:
            raise QuorumTimeout(f"no quorum within {timeout_s + waited_s:g} s: {self._describe_wait()}")
        if self._eviction is not None and self._member is not None:
            current = self._member.incarnation
            is_member = any(each.incarnation == current for each in formed.quorum.participants)
            if is_member and current > self._eviction.incarnation:
                self._eviction = None
        return formed

    def vote(
        self,
        incarnation: Incarnation,
        round: int,
        commits: bool,
        timeout_s: float,
        limits: VoteWait | None = None,
    ) -> bool:
        """Submit this rank's vote on a round, and return the group's commit decision.

        Args:
            commits: whether this rank votes to commit the step.

        Raises:
            ReplicaGroupLost: another rank has exited.
            VotesMissing: there was no decision in time.
        """
        wait, (limit_s, error, step_s) = _Stopwatch(self._clock), limits or VoteWait()
        blocked = f"failed with {error}, and the other ranks of the replica did not end the step"
        is_blocked = False

        def request() -> Vote:
            nonlocal is_blocked
            if error and self._member is not None and wait.elapsed_s() > BLOCKED_S + step_s:
                if not is_blocked:
                    _log.warning(
                        "Rank %d %s; they may be waiting for it in a collective", self._group_rank, blocked
                    )
                is_blocked = True
                self._member.report_blocked(incarnation, blocked)
            return Vote(
                self._group_rank, self._member.incarnation if self._member else incarnation, round, commits
            )

        def match_reply(message: GroupMessage) -> CommitDecision | None:
            return message if isinstance(message, CommitDecision) and message.round == round else None

        def left_s() -> float:
            if self._departure is not None and self._clock() > self._departed_at + DECISION_GRACE_S:
                raise self._departure
            self._check_rejoin(wait)
            if not self._is_replaceable():
                return max(timeout_s, limit_s) - wait.elapsed_s()
            if (
                is_blocked
                and step_s
                and wait.elapsed_s() > BLOCKED_RESTART_S + BLOCKED_RESTART_STEPS * step_s
            ):
                raise ReplicaGroupLost(
                    f"rank {self._group_rank} of replica {self._name} {blocked}; restart all of its ranks"
                )
            return timeout_s - wait.elapsed_s()

        with self._lock:
            verdict = self._run_request(request, match_reply, left_s)
            if verdict is None:
                raise VotesMissing(
                    f"the ranks of replica {self._name} did not all vote on a step within "
                    f"{wait.elapsed_s():.0f} s: restart the group"
                )
            self._last = verdict
        return verdict.commits

    def evicted(self, incarnation: Incarnation, cause: Cause) -> None:
        """Record that the replica was evicted for a suspected failure. The next call rejoins. Thread-safe."""
        self._eviction = _Eviction(incarnation, cause)

    def left(self, error: Exception) -> None:
        """Record that another rank has left gracefully. Pending and later ``quorum`` calls raise ``error``.

        A pending ``vote`` raises only after ``DECISION_GRACE_S``. The other rank may have left because it
        received the last step's commit decision, and this rank may be about to receive that decision too.
        """
        self._departure, self._departed_at = error, self._clock()
        self._wakeup.wake()

    def lost(self, error: Exception) -> None:
        """Make pending and later calls raise ``error``."""
        if self._loss is None:
            self._loss = error
            self._wakeup.wake()

    def close(self) -> None:
        """Interrupt any pending call and close the connection."""
        self.lost(UsageError("this Manager is shut down"))
        with self._lock:
            if self._transport is not None:
                self._transport.close()
            self._wakeup.close()

    def _is_replaceable(self) -> bool:
        """Return whether another replica has a newer state, so that restarting this group loses nothing."""
        return self._member is not None and (self._member.peer_step or 0) > self._step

    def _check_rejoin(self, wait: _Stopwatch) -> None:
        """Raise if other ranks have not rejoined after an eviction, and a restart is safe."""
        if (eviction := self._eviction) is None:
            return
        wait.evicted_after_s = min(wait.evicted_after_s, wait.elapsed_s())
        limit_s = max(REJOIN_WAIT_S, self.left_behind_s if eviction.cause.kind is CauseKind.STALLED else 0.0)
        if wait.elapsed_s() > wait.evicted_after_s + limit_s and self._is_replaceable():
            raise ReplicaGroupLost(
                f"replica group {self._name} has failed ({eviction.cause}), and some ranks did not return "
                f"within {limit_s:g} s; restart all of its ranks"
            )

    def _run_request(
        self,
        request: Callable[[], GroupMessage],
        match_reply: Callable[[GroupMessage], A | None],
        left_s: Callable[[], float],
    ) -> A | None:
        """Retry a request until ``match_reply`` accepts a reply. Return None on a timeout."""
        retry, unanswered = RetryTimer(RETRY_LAST_S), 0
        retry.due_at = self._clock()
        while True:
            if self._loss is not None:
                raise self._loss
            now = self._clock()
            deadline = now + left_s()
            if now >= deadline:
                return None
            if self._transport is None or unanswered >= LOOKUP_AFTER:
                limit_s = LOOKUP_TIMEOUT_S if self._transport is None else LOOKUP_AGAIN_TIMEOUT_S
                self._find(min(limit_s, deadline - now))
                unanswered = 0
            elif self._eviction is not None and now >= retry.due_at:
                self._find(min(LOOKUP_AGAIN_TIMEOUT_S, deadline - now), reconnect=False)
            if self._transport is None:
                self._pause(RETRY_FIRST_S)
                continue
            if now >= retry.due_at:
                self._transport.send(GROUP.encode(request()))
                unanswered += 1
                retry.schedule(self._clock())
            for message in self._receive(self._transport, min(retry.due_at, deadline) - self._clock()):
                unanswered = 0
                if isinstance(message, GroupWaiting):
                    self._waiting = message
                answer = match_reply(message)
                if answer is not None:
                    return answer

    def _find(self, timeout_s: float, *, reconnect: bool = True) -> None:
        """Look up the server's address and, if it is known, connect or reconnect to it."""
        address = self._lookup(timeout_s)
        if address is None or (address == self._address and not reconnect):
            return
        if self._transport is not None:
            self._transport.reconnect()  # drops undelivered requests, for which close() would wait
            if address == self._address:
                return
            self._transport.close()
        self._address, self._transport = address, self._connect(*address)

    def _receive(self, transport: MemberTransport, timeout_s: float) -> list[GroupMessage]:
        if transport.wait(max(0.0, timeout_s), (self._wakeup.fileno(),)):
            self._wakeup.clear()
        messages = []
        for frame in transport.receive(RECEIVE_MAX):
            with suppress(ProtocolError):  # from another protocol version; the request will time out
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
