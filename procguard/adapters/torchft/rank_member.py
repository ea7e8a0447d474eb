"""One rank of a replica group as a member of the lighthouse: what torchft's ``ManagerClient`` asks of it.

Each rank is a member of its own right, with a token, a listener and a watcher, so the death of any of them is
heard at once, and a notice frees each of them by itself. What all ranks must do alike goes the way of every
ProcGuard group: one quorum request of all, one verdict of all votes (``client.group``).

torchft's callers neither count rounds nor know in which quorum a step was committed; both are derived here
from the calls. A process has one ``RankMember`` for each rank, however many clients ask for it.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from dataclasses import replace
from datetime import timedelta
from typing import NamedTuple, Protocol

from procguard.adapters.torchft.messages import GroupDescription
from procguard.adapters.torchft.quorum_result import result_of, state_of
from procguard.adapters.torchft.results import QuorumResult, packed
from procguard.client.departure import leave_reason
from procguard.client.group.client import VotesMissing
from procguard.client.membership.listener_supervisor import FailureObserver
from procguard.client.membership.membership import Membership
from procguard.client.step.abort import FencedAbort
from procguard.client.step.machine import Round, StepMachine, StepOptions, Terms, is_same_formation
from procguard.client.step.restart import check_restart
from procguard.errors import QuorumTimeout, ReplicaGroupLost
from procguard.wire.messages import Participant, Phase, Quorum, Rank, StopScope

Join = Callable[[GroupDescription, int, float, FailureObserver], Membership]

STANDING_STEP_MAX_S = 5.0
"""Between two quorums. Replicas that take longer, as with LocalSGD, may come minutes apart: they wait for
each other in a quorum, whose timeout is made for that, and not in a collective."""


class Abortable(Protocol):
    """Collectives that can be ended, those of one quorum at a time."""

    begun: int
    """How many there have been so far."""

    def abort(self, quorum_id: int) -> None:
        """End them, now and in future; of no other quorum. From any thread."""
        ...


class QuorumAsk(NamedTuple):
    """What a rank says of itself when it asks for a quorum."""

    step: int
    checkpoint_metadata: str
    handle: str
    shrink_only: bool
    commit_failures: int
    init_sync: bool


class _Entered(NamedTuple):
    """The last quorum that a rank was given."""

    quorum: Quorum
    result: QuorumResult
    begun: int
    """Collectives before it."""
    at: float


class RankMember:
    """One rank's place, from ``__init__`` (which joins) to ``leave``.

    Args:
        clock: in seconds; tells how long its steps take.

    Raises:
        LighthouseUnreachable, LighthouseRejected: it could not join within ``connect_timeout_s``.
    """

    def __init__(
        self,
        group: GroupDescription,
        group_rank: int,
        connect_timeout_s: float,
        join: Join,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._clock = clock
        self._group = group
        self._group_rank = group_rank
        self._machine = StepMachine(StepOptions(), group.replica_id, group_rank, group.world_size)
        self._lock = threading.Lock()
        self._rounds = Rounds()
        self._origin = StateOrigin()
        self._collectives: Abortable | None = None
        self._entered: _Entered | None = None
        self._abort = FencedAbort(group.replica_id, self, None, lambda: self._origin.step, self._call_later)
        self._membership: Membership | None = None
        self._membership = join(group, group_rank, connect_timeout_s, self._abort)

    def abort_on_failure(self, collectives: Abortable) -> None:
        """End these collectives when a member of the quorum in use fails."""
        self._collectives = collectives

    def abort(self, quorum_id: int) -> None:
        """Abort the collectives of one quorum."""
        if self._collectives is not None:
            self._collectives.abort(quorum_id)

    @property
    def last_quorum(self) -> Quorum | None:
        """The last one that it was in."""
        return self._entered.quorum if self._entered is not None else None

    def quorum(self, asks: QuorumAsk, timeout_s: float) -> QuorumResult:
        """Take part in the next quorum, with all ranks of the group. The last one may do, if it stands.

        Raises:
            QuorumTimeout, LighthouseRejected: there is none, and why.
            ReplicaGroupLost: another rank of the group has ended.
        """
        with self._lock:
            membership, machine, last = self._member(), self._machine, self._entered
            membership.check_group()
            begun = self._collectives.begun if self._collectives is not None else 0
            if machine.round is not None and last is not None:
                machine.round.has_reduced = begun > last.begun
            if asks.commit_failures or asks.step != self._origin.step:
                machine.state_replaced()
            terms = Terms(settings=asks._replace(step=0, checkpoint_metadata=""))
            is_valid = membership.may_go_on() and self._abort.goes_on(asks.step)
            this = machine.next_round(terms, timedelta(seconds=timeout_s), is_valid=is_valid)
            if this.quorum is not None:
                self._rounds.for_quorum()
                self._rounds.formed()
            quorum = this.quorum = this.quorum or self._form(this, asks)
            machine.begin(this, self._clock())
            membership.update_status(step=asks.step, phase=Phase.COMPUTE)
            if last is not None and is_same_formation(quorum, last.quorum):
                result = replace(last.result, max_step=asks.step)
            else:
                result = result_of(quorum, self._group.replica_id, self._group_rank, asks.init_sync)
            self._entered = _Entered(quorum, result, begun, self._clock())
            self._origin.enter(quorum, asks.step, result)
            return result

    def _form(self, this: Round, asks: QuorumAsk) -> Quorum:
        """Request quorums until the state machine keeps one."""
        give_up_at = self._clock() + this.timeout.total_seconds()
        self._abort.begin_round()
        self._member().update_status(step=asks.step, phase=Phase.QUORUM)
        while (left_s := give_up_at - self._clock()) > 0:
            quorum = self._request(this, asks, left_s)
            if self._abort.install(quorum):
                return quorum
            if not self._machine.replaces(this, quorum):
                self.abort(quorum.quorum_id.packed)
                return quorum
        raise QuorumTimeout("every quorum lost a member before it could be used")

    def _request(self, this: Round, asks: QuorumAsk, timeout_s: float) -> Quorum:
        membership, group, last = self._member(), self._group, self._entered
        is_quick = last is not None and self._clock() - last.at <= STANDING_STEP_MAX_S
        participant = Participant(
            replica_id=group.replica_id,
            incarnation=membership.incarnation,
            round=self._rounds.for_quorum(),
            step=asks.step,
            committed_in=self._origin.committed_in(asks.step),
            world_size=group.world_size,
            address=group.address,
            shrink_only=asks.shrink_only,
            commit_failures=asks.commit_failures + this.broken,
            data=packed(group.store_address),
            ranks=(Rank(asks.handle, asks.checkpoint_metadata),),
            can_stand=membership.can_stand and is_quick,
        )
        quorum = membership.quorum(participant, timeout_s, goes_on=this.reuses and not this.broken)
        self._rounds.formed()
        if last is None or quorum is not last.quorum:
            check_restart(quorum)
        return quorum

    def vote(self, step: int, commits: bool, timeout_s: float) -> bool:
        """Whether the step counts for the group, given whether it does for this rank.

        Raises:
            ReplicaGroupLost: another rank of the group has ended.
            TimeoutError: not all ranks voted in time. They may be asked again.
        """
        with self._lock:
            membership = self._member()
            try:
                verdict = membership.vote(self._rounds.for_vote(), commits, timeout_s)
            except VotesMissing as error:
                group = self._group
                raise TimeoutError(  # none has ended: it is late, and may yet vote
                    f"not all {group.world_size} ranks of replica {group.replica_id} voted on step {step} "
                    f"within {timeout_s:g} s"
                ) from error
            self._rounds.judged()
            if self._machine.round is not None:
                self._machine.finish(self._machine.round, verdict, self._clock())
            self._origin.judge(step, commits, verdict)
            membership.update_status(step=self._origin.step)
            return verdict

    def leave(self) -> None:
        """Leave in good order. Again: no difference."""
        membership, self._membership = self._membership, None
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


class Rounds:
    """Numbers a rank's rounds: at most one quorum and one verdict in each. Alike on ranks that are asked
    alike.

    A call that failed has used up nothing: it can be made again, in the same round as the other ranks.
    """

    def __init__(self) -> None:
        self._number = 0
        self._formed = self._judged = True

    def for_quorum(self) -> int:
        if self._formed or self._judged:
            self._next()
        return self._number

    def formed(self) -> None:
        self._formed = True

    def for_vote(self) -> int:
        if self._judged:
            self._next()
        return self._number

    def judged(self) -> None:
        self._judged = True

    def _next(self) -> None:
        self._number += 1
        self._formed = self._judged = False


class StateOrigin:
    """Of which quorum this rank's state is, which torchft's callers do not say.

    A step counts from the verdict; a state that was fetched is of its source's quorum, once it is voted for
    or the next call comes from its step. A step that comes from elsewhere (a checkpoint on disk) is of no
    quorum.
    """

    def __init__(self) -> None:
        self.step = 0
        self._committed_in = 0
        self._fetched: tuple[int, int] | None = None
        self._quorum_id = 0

    def committed_in(self, step: int) -> int:
        """The quorum in which ``step`` was committed, packed; 0: none that is known of."""
        if step != self.step and self._fetched is not None and self._fetched[0] == step:
            self._adopt()
        if step != self.step:
            self.step, self._committed_in = step, 0
        return self._committed_in

    def enter(self, quorum: Quorum, step: int, result: QuorumResult) -> None:
        """A quorum stands; perhaps its state is fetched now."""
        self._quorum_id = quorum.quorum_id.packed
        source = result.recover_src_replica_rank
        self._fetched = None if source is None else state_of(quorum.participants[source])

    def judge(self, step: int, commits: bool, verdict: bool) -> None:
        """The rank's vote and the verdict on ``step``."""
        if commits and self._fetched is not None:
            self._adopt()
        if verdict:
            self.step, self._committed_in = step + 1, self._quorum_id

    def _adopt(self) -> None:
        assert self._fetched is not None
        (self.step, self._committed_in), self._fetched = self._fetched, None


_members: dict[tuple[str, int], RankMember] = {}
_members_lock = threading.Lock()


def join_rank(group: GroupDescription, group_rank: int, timeout_s: float, join: Join) -> RankMember:
    """This process's member for that rank; joins if there is none yet."""
    with _members_lock:
        member = _members.get((group.run, group_rank))
        if member is None:
            member = _members[group.run, group_rank] = RankMember(group, group_rank, timeout_s, join)
        return member


def last_known_member(address: str) -> Participant | None:
    """The member whose manager is at this address, in the last quorum that this process was in."""
    with _members_lock:
        quorums = [member.last_quorum for member in _members.values() if member.last_quorum]
    for quorum in sorted(quorums, key=lambda quorum: quorum.quorum_id, reverse=True):
        for participant in quorum.participants:
            if participant.address == address:
                return participant
    return None


def leave_ranks(run: str, *group_ranks: int) -> None:
    """Leave those of them that this process has taken."""
    with _members_lock:
        members = [_members.get((run, rank)) for rank in group_ranks]
    for member in members:
        if member is not None:
            member.leave()  # and stays in the table, so that a later call is told so and does not join again
