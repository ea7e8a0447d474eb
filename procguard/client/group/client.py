"""A rank's client for the group server, which coordinates the ranks of one replica.

Calls block and retry until they are answered. They are serialized by a lock, and another thread can interrupt
them with ``GroupClient.abort``. The server's address can change when the server restarts. If requests go
unanswered, the client asks the lighthouse (the job's quorum server) for the current address.

If the lighthouse evicts the replica, each rank rejoins the job during its next call, as a side effect of that
address lookup. If some ranks fail to rejoin, the calls of the other ranks raise an error, which causes the
whole replica to restart. A restart discards the replica's in-memory training state, so the wait for the
missing ranks has two possible limits:

- If another replica is *ahead* (at a later step), the restarted replica can load that replica's state. The
  call then normally raises after ``REJOIN_WAIT_S``. ``slow_rank_timeout_s`` can extend this wait.
- If no replica is ahead, a restart could lose training progress, so the call waits for its full timeout.

A *round* is one attempt at a training step. An *incarnation* is an ID that changes with each rejoin.

``core`` is the server's side. ``Membership`` creates this client, sets ``slow_rank_timeout_s``, and calls
``on_evicted`` and ``on_rank_left``.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from math import inf
from typing import NamedTuple, Protocol, TypeVar

from procguard.client.membership.requests import RETRY_DELAY_MAX_S, describe_wait
from procguard.client.membership.session import RETRY_DELAY_MIN_S, RetryTimer
from procguard.errors import ProtocolError, QuorumAbandoned, QuorumTimeout, ReplicaGroupLost, UsageError
from procguard.system.deadlines import SuspensionDetector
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

UNANSWERED_REQUESTS_BEFORE_LOOKUP = 2
LOOKUP_TIMEOUT_S = 1.0
CONNECTED_LOOKUP_TIMEOUT_S = 0.2
"""Short, because replies from the server are not processed during an address lookup."""
RECEIVE_MAX = 100

DECISION_GRACE_S = 2.0
"""How long ``vote`` keeps waiting for the commit decision after another rank has left."""
REJOIN_WAIT_S = 60.0
"""How long to wait for the other ranks to rejoin after an eviction."""
BLOCKED_REPORT_S = 2.0
"""After its step fails, a rank waits ``step_s + BLOCKED_REPORT_S`` seconds for the other ranks to vote.

The rank then assumes that they are stuck in a collective, and asks the lighthouse to evict the replica.
"""
# If the votes are still missing after ``10 + 3 * step_s`` seconds, the rank raises an error to restart the
# replica. This limit applies only if ``step_s`` (the usual step time) is known and another replica is ahead.
BLOCKED_RESTART_S = 10.0
BLOCKED_RESTART_STEPS = 3

ReplyT = TypeVar("ReplyT", GroupFormed, CommitDecision)


class VotesMissing(ReplicaGroupLost):
    """Not all ranks have voted in time, and none is known to have exited."""


class VoteWait(NamedTuple):
    """Inputs that determine how long ``GroupClient.vote`` waits for the other ranks."""

    extended_timeout_s: float = 0.0
    """The minimum wait if no other replica is ahead, since a restart could then lose training progress."""
    error: str = ""
    """The error with which the step failed on this rank, or empty."""
    step_s: float = 0.0
    """The usual step time, or 0 if it is unknown."""


class Member(Protocol):
    """This rank's connection to the lighthouse."""

    @property
    def incarnation(self) -> Incarnation: ...

    @property
    def peer_step(self) -> int | None: ...

    def set_request_count(self, number: int) -> None: ...

    def request_eviction(self, incarnation: Incarnation, text: str) -> None: ...


class _Eviction(NamedTuple):
    incarnation: Incarnation
    cause: Cause


class _Stopwatch:
    """Measures the duration of one call, excluding the time for which this process was suspended."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._began_at = clock()
        self._suspensions = SuspensionDetector(self._began_at)
        self.evicted_after_s = inf
        """The value of ``elapsed_s()`` when the eviction was first noticed."""

    def elapsed_s(self) -> float:
        now = self._clock()
        self._began_at += self._suspensions.tick(now)
        return now - self._began_at


class GroupClient:
    """One rank's connection to the group server.

    Args:
        name: the replica's name, for error messages.
        lookup: takes a timeout in seconds, and returns the server's address, or None if it is not known yet.
            After an eviction, it also rejoins the job.
        member: needed to rejoin the job after an eviction.
    """

    def __init__(
        self,
        name: str,
        group_rank: int,
        lookup: Callable[[float], tuple[str, int] | None],
        connect: Callable[[str, int], MemberTransport],
        member: Member,
        clock: Callable[[], float] = time.monotonic,
        pause: Callable[[float], object] = time.sleep,
    ) -> None:
        self._member = member
        self.slow_rank_timeout_s = 0.0
        """The minimum time to wait for the other ranks to rejoin after an eviction for lack of progress.

        A rank that seems hung may just be slow, and may still rejoin.
        """
        self._eviction: _Eviction | None = None
        """The most recent eviction. Cleared once the replica is in a quorum again."""
        self._step = 0
        self._name = name
        self._group_rank = group_rank
        self._rejoin_and_look_up = lookup
        self._connect = connect
        self._clock = clock
        self._pause = pause
        self._lock = threading.Lock()
        self._address: tuple[str, int] | None = None
        self._transport: MemberTransport | None = None
        # Requests repeat ``_last_decision`` and ``_reused_round``, the last round that reused a quorum, so
        # that a restarted server can recover the decisions of its predecessor.
        self._last_decision: CommitDecision | None = None
        self._last_quorum: GroupFormed | None = None
        self._reused_round = 0
        self._waiting: GroupWaiting | None = None
        self._abort_error: Exception | None = None
        self._rank_left_error: Exception | None = None
        self._rank_left_at = inf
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
        """Block until all ranks of the replica have requested a quorum and one is available.

        Args:
            epoch: ignore quorums from a lighthouse with a lower epoch (its restart counter).
            waited_s: the time that the caller has already waited, for the error message.
            can_reuse: whether the previous quorum may be returned again.

        Raises:
            QuorumTimeout: no quorum formed in time.
            QuorumAbandoned: the replica is stopping and no longer needs a quorum, so it withdrew the request.
            ReplicaGroupLost: another rank has exited.
        """
        stopwatch = _Stopwatch(self._clock)
        with self._lock:
            self._waiting = None
            self._step = participant.step
            self._member.set_request_count(participant.round)
            # To propose a reuse, the rank sends the last quorum's ID and sequence number. If all ranks do,
            # the server replies with ``GroupReusesQuorum``, and each returns its own copy.
            proposed = self._last_quorum if can_reuse else None
            proposed_id = (
                StandingId(proposed.quorum.quorum_id, proposed.quorum.formation) if proposed else None
            )

            def request() -> RankRequest:
                ttl_s = max(0.0, timeout_s - stopwatch.elapsed_s())
                current = participant._replace(incarnation=self._member.incarnation)
                # After a rejoin, the last quorum lists an incarnation that has ended, and cannot be reused.
                has_rejoined = current.incarnation != participant.incarnation
                proposal = None if has_rejoined else proposed_id
                return RankRequest(
                    self._group_rank, ttl_s, epoch, current, self._last_decision, proposal, self._reused_round
                )

            def remaining_s() -> float:
                if self._rank_left_error is not None:
                    raise self._rank_left_error
                # ``ranks`` lists the missing ranks. If there are none, all have rejoined and only the quorum
                # is pending.
                if self._waiting is None or self._waiting.ranks:
                    self._check_rejoin(stopwatch)
                return timeout_s - stopwatch.elapsed_s()

            def match_reply(message: GroupMessage) -> GroupFormed | None:
                if isinstance(message, GroupWithdrew) and message.round == participant.round:
                    text = f"stop requested while waiting for a quorum: {self._describe_wait()}"
                    raise QuorumAbandoned(text, message.stops, message.reason)
                if (
                    not isinstance(message, GroupFormed | GroupReusesQuorum)
                    or message.round != participant.round
                ):
                    return None
                if isinstance(message, GroupReusesQuorum):
                    self._reused_round = message.round
                    return proposed
                return message if message.epoch >= epoch else None

            formed = self._run_request(request, match_reply, remaining_s)
            self._last_quorum = formed
        if formed is None:
            raise QuorumTimeout(f"no quorum within {timeout_s + waited_s:g} s: {self._describe_wait()}")
        if self._eviction is not None:
            current = self._member.incarnation
            is_member = any(member.incarnation == current for member in formed.quorum.participants)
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
        """Vote on whether to commit a step, and return the decision of all ranks.

        The decision normally arrives immediately. Otherwise, these limits apply::

            Situation                          Limit                         Result
            another rank has left              DECISION_GRACE_S              ReplicaGroupLost
            this rank's step raised an error   BLOCKED_REPORT_S + 1 step     request an eviction, keep waiting
              and another replica is ahead     BLOCKED_RESTART_S + 3 steps   ReplicaGroupLost
            evicted, and a replica is ahead    REJOIN_WAIT_S                 ReplicaGroupLost
            another replica is ahead           timeout_s                     VotesMissing
            no replica is ahead                extended_timeout_s, if more   VotesMissing

        Raises:
            ReplicaGroupLost: another rank has exited.
            VotesMissing: there was no decision in time.
        """
        stopwatch = _Stopwatch(self._clock)
        extended_timeout_s, error, step_s = limits or VoteWait()
        blocked = f"failed with {error}, and the other ranks of the replica did not end the step"
        has_requested_eviction = False

        def report_blockage_and_build_vote() -> Vote:
            nonlocal has_requested_eviction
            if error and stopwatch.elapsed_s() > BLOCKED_REPORT_S + step_s:
                if not has_requested_eviction:
                    _log.warning(
                        "Rank %d %s; they may be waiting for it in a collective", self._group_rank, blocked
                    )
                has_requested_eviction = True
                self._member.request_eviction(incarnation, blocked)
            return Vote(self._group_rank, self._member.incarnation, round, commits, self._reused_round)

        def match_reply(message: GroupMessage) -> CommitDecision | None:
            return message if isinstance(message, CommitDecision) and message.round == round else None

        def remaining_s() -> float:
            if self._rank_left_error is not None and self._clock() > self._rank_left_at + DECISION_GRACE_S:
                raise self._rank_left_error
            self._check_rejoin(stopwatch)
            if not self._is_peer_ahead():
                return max(timeout_s, extended_timeout_s) - stopwatch.elapsed_s()
            restart_after_s = BLOCKED_RESTART_S + BLOCKED_RESTART_STEPS * step_s
            if has_requested_eviction and step_s and stopwatch.elapsed_s() > restart_after_s:
                raise ReplicaGroupLost(
                    f"rank {self._group_rank} of replica {self._name} {blocked}; restart all of its ranks"
                )
            return timeout_s - stopwatch.elapsed_s()

        with self._lock:
            decision = self._run_request(report_blockage_and_build_vote, match_reply, remaining_s)
            if decision is None:
                raise VotesMissing(
                    f"the ranks of replica {self._name} did not all vote on a step within "
                    f"{stopwatch.elapsed_s():.0f} s: restart the group"
                )
            self._last_decision = decision
        return decision.commits

    def on_evicted(self, incarnation: Incarnation, cause: Cause) -> None:
        """Record that the lighthouse evicted this replica, so that the next call rejoins. Thread-safe."""
        self._eviction = _Eviction(incarnation, cause)

    def on_rank_left(self, error: Exception) -> None:
        """Handle another rank's graceful exit. Pending and later ``quorum`` calls raise ``error``.

        ``vote`` raises only after ``DECISION_GRACE_S``: if the other rank exited because training is
        complete, the final commit decision may still be in flight to this rank.
        """
        now = self._clock()
        self._rank_left_error = error
        self._rank_left_at = now
        self._wakeup.wake()

    def abort(self, error: Exception) -> None:
        """Make pending and later calls raise ``error``."""
        if self._abort_error is None:
            self._abort_error = error
            self._wakeup.wake()

    def close(self) -> None:
        self.abort(UsageError("this Manager is shut down"))
        with self._lock:
            if self._transport is not None:
                self._transport.close()
            self._wakeup.close()

    def _is_peer_ahead(self) -> bool:
        return (self._member.peer_step or 0) > self._step

    def _check_rejoin(self, stopwatch: _Stopwatch) -> None:
        """Raise if the other ranks have not rejoined in time after an eviction, and a restart is safe."""
        if (eviction := self._eviction) is None:
            return
        stopwatch.evicted_after_s = min(stopwatch.evicted_after_s, stopwatch.elapsed_s())
        limit_s = max(
            REJOIN_WAIT_S, self.slow_rank_timeout_s if eviction.cause.kind is CauseKind.STALLED else 0.0
        )
        if stopwatch.elapsed_s() > stopwatch.evicted_after_s + limit_s and self._is_peer_ahead():
            raise ReplicaGroupLost(
                f"replica group {self._name} has failed ({eviction.cause}), and some ranks did not return "
                f"within {limit_s:g} s; restart all of its ranks"
            )

    def _run_request(
        self,
        request: Callable[[], GroupMessage],
        match_reply: Callable[[GroupMessage], ReplyT | None],
        remaining_s: Callable[[], float],
    ) -> ReplyT | None:
        """Retry a request until ``match_reply`` accepts a reply. Return None on a timeout."""
        retry = RetryTimer(RETRY_DELAY_MAX_S)
        unanswered = 0
        retry.due_at = self._clock()
        while True:
            if self._abort_error is not None:
                raise self._abort_error
            now = self._clock()
            deadline = now + remaining_s()
            if now >= deadline:
                return None
            if self._transport is None or unanswered >= UNANSWERED_REQUESTS_BEFORE_LOOKUP:
                limit_s = LOOKUP_TIMEOUT_S if self._transport is None else CONNECTED_LOOKUP_TIMEOUT_S
                self._lookup_and_connect(min(limit_s, deadline - now))
                unanswered = 0
            # The lookup rejoins the job, and refreshes ``peer_step``.
            elif self._eviction is not None and now >= retry.due_at:
                self._lookup_and_connect(min(CONNECTED_LOOKUP_TIMEOUT_S, deadline - now), reconnect=False)
            if self._transport is None:
                self._pause(RETRY_DELAY_MIN_S)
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

    def _lookup_and_connect(self, timeout_s: float, *, reconnect: bool = True) -> None:
        address = self._rejoin_and_look_up(timeout_s)
        if address is None or (address == self._address and not reconnect):
            return
        if self._transport is not None:
            self._transport.reconnect()  # drop unsent requests, or close() would block on them
            if address == self._address:
                return
            self._transport.close()
        self._transport = self._connect(*address)
        self._address = address

    def _receive(self, transport: MemberTransport, timeout_s: float) -> list[GroupMessage]:
        if transport.wait(max(0.0, timeout_s), (self._wakeup.fileno(),)):
            self._wakeup.clear()
        messages = []
        for frame in transport.receive(RECEIVE_MAX):
            with suppress(ProtocolError):  # ignore messages of another protocol version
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
