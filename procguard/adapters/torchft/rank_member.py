"""Implements ``ManagerClient``'s quorum and commit calls for one rank of a replica group.

Each rank connects to the lighthouse (the server that forms quorums) and has its own monitor process, so a
crash of any rank is detected immediately. The ranks of a group still join quorums and commit steps together.
All ``ManagerClient`` objects of a rank share one ``RankMember``.

ProcGuard's protocol needs two values that torchft's API does not supply. Both are inferred from the sequence
of ``quorum`` and ``vote`` calls:

- The *round* number, which counts step attempts, including retries (``RoundCounter``).
- The ID of the quorum that committed the rank's current weights (``StateOrigin``).

In each step, torchft calls ``quorum``, all-reduces, and calls ``vote``. While steps commit, ``quorum`` reuses
the last quorum without the lighthouse. The protocol calls that a *standing* quorum (``can_stand``). When a
peer crashes, ``FencedAbort`` aborts the all-reduce, the vote fails, and the next call requests a new quorum.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from dataclasses import replace
from datetime import timedelta
from enum import Enum, auto
from typing import NamedTuple, Protocol

from procguard.adapters.torchft.connect import become_member
from procguard.adapters.torchft.messages import GroupDescription
from procguard.adapters.torchft.quorum_result import compute_quorum_result, weights_version
from procguard.adapters.torchft.results import QuorumResult, encode_member_data
from procguard.client.departure import leave_reason
from procguard.client.group.client import VotesMissing
from procguard.client.membership.membership import Membership
from procguard.client.step.abort import FencedAbort
from procguard.client.step.machine import (
    QuorumTerms,
    Round,
    StepMachine,
    StepOptions,
    is_same_standing_quorum,
)
from procguard.client.step.restart import check_restart
from procguard.errors import QuorumTimeout, ReplicaGroupLost
from procguard.wire.messages import Participant, Phase, Quorum, Rank, StopScope

QUORUM_REUSE_INTERVAL_MAX_S = 5.0
"""If two ``quorum`` calls are further apart than this, the second call requests a single-use quorum.

With infrequent calls, as in LocalSGD, replicas can drift minutes apart. Reusing the quorum would make them
wait for each other inside a collective, which could time out. A new quorum request acts as a barrier with its
own timeout.
"""


class Abortable(Protocol):
    """A process group wrapper whose collectives can be aborted by quorum ID."""

    begun: int
    """The number of all-reduces started so far."""

    def abort(self, quorum_id: int) -> None:
        """Abort the current and future collectives of this quorum only. Thread-safe."""
        ...


class QuorumRequest(NamedTuple):
    step: int
    checkpoint_metadata: str
    handle: str
    """torchft's ``reconfigure_handle``, with which peers connect to this rank's process group."""
    shrink_only: bool
    commit_failures: int
    init_sync: bool


class _EnteredQuorum(NamedTuple):
    """The last quorum that a rank joined, with the all-reduce count and the monotonic time at that moment."""

    quorum: Quorum
    result: QuorumResult
    begun: int
    joined_at: float


class RankMember:
    """One rank's lighthouse membership, from construction until ``leave``.

    Raises:
        LighthouseUnreachable, LighthouseRejected: the rank could not join within ``connect_timeout_s``.
    """

    def __init__(self, group: GroupDescription, group_rank: int, connect_timeout_s: float) -> None:
        self._clock: Callable[[], float] = time.monotonic
        self._group = group
        self._group_rank = group_rank
        self._machine = StepMachine(StepOptions(), group.replica_id, group_rank, group.world_size)
        self._lock = threading.Lock()
        self._rounds = RoundCounter()
        self._origin = StateOrigin()
        self._collectives: Abortable | None = None
        self._entered: _EnteredQuorum | None = None
        self._abort = FencedAbort(group.replica_id, self, None, lambda: self._origin.step, self._call_later)
        self._membership: Membership | None = None
        self._membership = become_member(group, group_rank, connect_timeout_s, self._abort)

    def abort_on_failure(self, collectives: Abortable) -> None:
        """Abort these collectives when a member of the current quorum fails."""
        self._collectives = collectives

    def abort(self, quorum_id: int) -> None:
        if self._collectives is not None:
            self._collectives.abort(quorum_id)

    @property
    def last_quorum(self) -> Quorum | None:
        return self._entered.quorum if self._entered is not None else None

    def quorum(self, request: QuorumRequest, timeout_s: float) -> QuorumResult:
        """Join the next quorum with all ranks of the group, or reuse the last one.

        Raises:
            QuorumTimeout, LighthouseRejected: no quorum formed.
            ReplicaGroupLost: another rank of the group has exited.
        """
        with self._lock:
            membership = self._member()
            last = self._entered
            membership.check_group()
            begun = self._collectives.begun if self._collectives is not None else 0
            current_round = self._next_round(membership, request, begun, timeout_s)
            if (quorum := current_round.quorum) is not None:
                # The quorum is reused without a request, but the round must still be counted.
                self._rounds.for_quorum()
                self._rounds.mark_quorum_formed()
            else:
                quorum = self._request_with_retry(current_round, request)
                current_round.quorum = quorum
            self._machine.begin(current_round, self._clock())
            membership.update_status(step=request.step, phase=Phase.COMPUTE)
            if last is not None and is_same_standing_quorum(quorum, last.quorum):
                # The steps that a reused quorum lists are stale.
                result = replace(last.result, max_step=request.step)
            else:
                result = compute_quorum_result(
                    quorum, self._group.replica_id, self._group_rank, request.init_sync
                )
            self._entered = _EnteredQuorum(quorum, result, begun, self._clock())
            self._origin.enter(quorum, result)
            return result

    def _next_round(
        self, membership: Membership, request: QuorumRequest, begun: int, timeout_s: float
    ) -> Round:
        """Have ``StepMachine`` decide whether the last quorum can be reused, which needs all four conditions.

        If so, the round of a single rank already has its ``quorum``. Several ranks must agree, so they only
        get ``can_reuse``, and propose that in a request which their group answers without the lighthouse.
        """
        machine = self._machine
        last = self._entered
        # 1. The last step ran an all-reduce, which shows that the peers are still training.
        if machine.round is not None and last is not None:
            machine.round.has_reduced = begun > last.begun
        # 2. No commit has failed, and the step has not jumped, as it does when a checkpoint is loaded.
        if request.commit_failures or request.step != self._origin.step:
            machine.state_replaced()
        # 3. The request is unchanged, except in the two fields that may differ in every step.
        terms = QuorumTerms(settings=request._replace(step=0, checkpoint_metadata=""))
        # 4. The quorum has neither expired nor been invalidated.
        is_valid = membership.is_lease_valid() and self._abort.can_reuse(request.step)
        return machine.next_round(terms, timedelta(seconds=timeout_s), is_valid=is_valid)

    def _request_with_retry(self, current_round: Round, request: QuorumRequest) -> Quorum:
        """Request a quorum, and handle the race in which a peer fails just as the quorum forms.

        A single-rank group requests another quorum. In a multi-rank group, the other ranks may already be
        using the quorum, so this rank aborts the quorum's collectives, which fails the step.
        """
        deadline = self._clock() + current_round.timeout.total_seconds()
        self._abort.begin_round()
        self._member().update_status(step=request.step, phase=Phase.QUORUM)
        while (left_s := deadline - self._clock()) > 0:
            quorum = self._request(current_round, request, left_s)
            if self._abort.install(quorum):
                return quorum
            if not self._machine.on_broken_quorum(current_round, quorum):
                self.abort(quorum.quorum_id.packed)
                return quorum
        raise QuorumTimeout("every quorum lost a member before it could be used")

    def _request(self, current_round: Round, request: QuorumRequest, timeout_s: float) -> Quorum:
        membership = self._member()
        group = self._group
        last = self._entered
        is_quick = last is not None and self._clock() - last.joined_at <= QUORUM_REUSE_INTERVAL_MAX_S
        participant = Participant(
            replica_id=group.replica_id,
            incarnation=membership.incarnation,
            round=self._rounds.for_quorum(),
            step=request.step,
            committed_in=self._origin.move_to(request.step),
            world_size=group.world_size,
            address=group.address,
            shrink_only=request.shrink_only,
            # A nonzero count requests a new quorum ID, which aborted process groups need to reconnect.
            commit_failures=request.commit_failures + current_round.broken_quorums,
            data=encode_member_data(group.store_address),
            ranks=(Rank(request.handle, request.checkpoint_metadata),),
            can_stand=membership.can_reuse_quorum and is_quick,
        )
        quorum = membership.quorum(
            participant, timeout_s, can_reuse=current_round.can_reuse and not current_round.broken_quorums
        )
        self._rounds.mark_quorum_formed()
        if last is None or quorum is not last.quorum:
            check_restart(quorum)  # warns of a rollback, and raises if the job has already ended
        return quorum

    def vote(self, step: int, commits: bool, timeout_s: float) -> bool:
        """Cast this rank's vote, and return whether the group commits the step.

        Raises:
            ReplicaGroupLost: another rank of the group has exited.
            TimeoutError: not all ranks voted in time. The call can be retried.
        """
        with self._lock:
            membership = self._member()
            try:
                committed = membership.vote(self._rounds.for_vote(), commits, timeout_s)
            except VotesMissing as error:
                group = self._group
                raise TimeoutError(  # no rank has exited, so the missing votes may still arrive
                    f"not all {group.world_size} ranks of replica {group.replica_id} voted on step {step} "
                    f"within {timeout_s:g} s"
                ) from error
            self._rounds.mark_vote_done()
            if self._machine.round is not None:
                self._machine.finish(self._machine.round, committed, self._clock())
            self._origin.record_vote(step, commits, committed)
            membership.update_status(step=self._origin.step)
            return committed

    def leave(self) -> None:
        """Leave gracefully. Idempotent."""
        membership = self._membership
        self._membership = None
        self._entered = None
        if membership is not None:
            membership.leave(self._origin.step, leave_reason(None, StopScope.NONE))

    def _member(self) -> Membership:
        if self._membership is None:
            raise ReplicaGroupLost(f"replica {self._group.replica_id} has been shut down")
        return self._membership

    def _call_later(self, delay_s: float, call: Callable[[], None]) -> None:
        if self._membership is not None:
            self._membership.call_later(delay_s, call)


class _RoundPhase(Enum):
    OPEN = auto()
    HAS_QUORUM = auto()
    DECIDED = auto()


class RoundCounter:
    """Generates round numbers. A round is one attempt at a step: a quorum request, then a commit vote.

    Ranks that make the same calls get the same numbers without communicating. The retry of a failed call gets
    the same number, so a rank that retries stays in sync with the others::

        call     quorum (times out)   quorum   vote   quorum   quorum   vote   vote
        number   1                    1        1      2        3        3      4
    """

    def __init__(self) -> None:
        self._number = 0
        self._phase = _RoundPhase.DECIDED

    def for_quorum(self) -> int:
        if self._phase is not _RoundPhase.OPEN:
            self._next()
        return self._number

    def mark_quorum_formed(self) -> None:
        self._phase = _RoundPhase.HAS_QUORUM

    def for_vote(self) -> int:
        if self._phase is _RoundPhase.DECIDED:
            self._next()
        return self._number

    def mark_vote_done(self) -> None:
        self._phase = _RoundPhase.DECIDED

    def _next(self) -> None:
        self._number += 1
        self._phase = _RoundPhase.OPEN


class StateOrigin:
    """Tracks the ID of the quorum that committed this rank's current weights.

    After a heal (loading state from a peer), the rank inherits the peer's quorum ID. torchft does not report
    when a heal completes, so a heal is assumed complete once the rank has voted to commit or has requested a
    quorum with the peer's step number. The ID is unknown for other weights, such as those from a checkpoint.
    """

    def __init__(self) -> None:
        self.step = 0
        self._committed_in = 0
        self._peer_version: tuple[int, int] | None = None
        self._quorum_id = 0

    def move_to(self, step: int) -> int:
        """Adopt the step that torchft reports. Return the ID of the quorum that committed it, or 0."""
        if step != self.step and self._peer_version is not None:
            peer_step, _ = self._peer_version
            if peer_step == step:
                self._finish_heal()
        if step != self.step:
            self.step = step
            self._committed_in = 0
        return self._committed_in

    def enter(self, quorum: Quorum, result: QuorumResult) -> None:
        self._quorum_id = quorum.quorum_id.packed
        source = result.recover_src_replica_rank
        self._peer_version = None if source is None else weights_version(quorum.participants[source])

    def record_vote(self, step: int, commits: bool, committed: bool) -> None:
        """Record this rank's vote (``commits``) and the group's decision (``committed``)."""
        if commits and self._peer_version is not None:
            self._finish_heal()
        if committed:
            self.step = step + 1
            self._committed_in = self._quorum_id

    def _finish_heal(self) -> None:
        assert self._peer_version is not None
        self.step, self._committed_in = self._peer_version
        self._peer_version = None


_members: dict[tuple[str, int], RankMember] = {}
_members_lock = threading.Lock()


def join_rank(group: GroupDescription, group_rank: int, timeout_s: float) -> RankMember:
    """Return this process's ``RankMember`` for the rank, creating it on first use."""
    with _members_lock:
        member = _members.get((group.run, group_rank))
        if member is None:
            member = RankMember(group, group_rank, timeout_s)
            _members[group.run, group_rank] = member
        return member


def last_known_member(address: str) -> Participant | None:
    """Look up a replica by its ``ManagerServer`` address in the last quorums that this process joined."""
    with _members_lock:
        quorums = [member.last_quorum for member in _members.values() if member.last_quorum]
    for quorum in sorted(quorums, key=lambda quorum: quorum.quorum_id, reverse=True):
        for participant in quorum.participants:
            if participant.address == address:
                return participant
    return None


def leave_ranks(run_id: str, *group_ranks: int) -> None:
    """Disconnect these ranks from the lighthouse. Ranks that belong to other processes are ignored.

    ``run_id`` is the random ID that the group's ``ManagerServer`` generated at startup.
    """
    with _members_lock:
        members = [_members.get((run_id, rank)) for rank in group_ranks]
    for member in members:
        if member is not None:
            member.leave()  # keep the registry entry, so that later calls fail instead of rejoining
