"""From the question to a configured process group: one round, on the quorum thread.

Ask, check the answer against the fence, configure the process group, then heal or let others heal. A quorum
that is broken before it is in use (a member known to be over, an abort during configure) is asked for again
at once: nothing has been computed in it, so no step is lost. The ranks of a larger group do not ask again
one by one: they vote the step down together, so that all keep to the same rounds.
"""

from __future__ import annotations

import logging
import secrets
import threading
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any

from procguard.client.checkpoint.device import QueuedWork
from procguard.client.checkpoint.transport import CheckpointTransport
from procguard.client.membership.membership import Membership
from procguard.client.step.abort import FencedAbort
from procguard.client.step.description import Description, all_check_steps, difference, secret_of
from procguard.client.step.heal_plan import RecoveryPlan, recovery_plan
from procguard.client.step.process_group import ProcessGroup, Work
from procguard.client.step.stop import StopAgreement
from procguard.client.step.train_state import Phases, Snapshot, TrainState
from procguard.errors import (
    CheckpointError,
    CollectiveAborted,
    CollectiveError,
    ProcGuardError,
    QuorumForgone,
    QuorumTimeout,
    UnsupportedState,
    UsageError,
)
from procguard.wire.divergence import StateSum, with_sum
from procguard.wire.messages import (
    BROKEN_QUORUM,
    Divergence,
    Participant,
    Phase,
    Quorum,
    QuorumId,
    Rank,
    StopScope,
)

_log = logging.getLogger(__name__)

STALL_SHARE = 0.5
"""Of the timeout: so long one side of a transfer may be silent. Peers wait for who heals in a collective that
lasts one timeout, so the rest of it is theirs, to finish the step without the newcomer."""

_FORMED: Future[None] = Future()
"""Of rounds that need not ask."""
_FORMED.set_result(None)


@dataclass
class Round:
    """All that belongs to one step's quorum, from ``start_quorum`` to ``should_commit``."""

    allow_heal: bool
    shrink_only: bool
    timeout: timedelta
    formed: Future[None] = field(default_factory=Future)
    state_sum: StateSum | None = None
    """Of this replica's state, where it is due to be compared."""
    number: int = 0
    """Of the quorum request: the same on all ranks of a group."""
    quorum: Quorum | None = None
    plan: RecoveryPlan | None = None
    state: Any = None
    """Fetched and verified, not yet loaded."""
    snapshot: Snapshot | None = None
    """This replica's state as read at the start of the step."""
    may_read_state: bool = True
    """The training loop is blocked, or guards its state itself, so the quorum thread may read the state."""
    has_healed: bool = False
    behind: bool = False
    """This replica's state is not the others' yet."""
    pending: list[Work] = field(default_factory=list)
    error: Exception | None = None
    """What went wrong first in this step; it does not commit."""
    concluded: bool = False
    may_stand: bool = True
    """A quorum that stands is of use: the last step has shown that all members came to it."""
    goes_on: bool = False
    """The last quorum stands, and as far as this rank knows the step can be taken in it."""
    standing: bool = False
    """Begun in a standing quorum, without asking."""
    in_use: bool = False
    """The train loop has seen or used the quorum, so that it cannot be exchanged any more."""
    is_known: bool = False
    """And there is one: nobody has to wait for it."""
    contributors: tuple[int, ...] | None = None
    """Replica ranks whose gradients count, once that was asked."""
    has_reduced: bool = False
    """There was a collective: it shows, once it is complete, that all members have come."""
    has_committed: bool = False
    queued: QueuedWork = field(default_factory=QueuedWork, repr=False)
    """What the train loop had queued on its device when the step began; then the state is there."""
    _lock: threading.Lock = field(default_factory=threading.Lock, repr=False)

    def fail(self, error: Exception) -> bool:
        """Note what went wrong; False when that changes nothing any more. From any thread."""
        with self._lock:
            if self.concluded or self.error is not None:
                return False
            self.error = error
            return True

    @property
    def shows_all(self) -> bool:
        """Whether it took all members to complete it: it had a collective, or there is one member."""
        return self.has_reduced or (self.quorum is not None and len(self.quorum.participants) == 1)

    def next(self, timeout: timedelta, *, may_read_state: bool = True) -> Round:
        """The round after this one, in the same quorum."""
        return Round(
            self.allow_heal,
            self.shrink_only,
            timeout,
            formed=_FORMED,
            number=self.number,
            quorum=self.quorum,
            plan=self.plan,
            standing=True,
            may_read_state=may_read_state,
        )

    def use(self) -> Future[None]:
        """Of its quorum, which is not exchanged for another one from now on. From any thread."""
        with self._lock:
            self.in_use = True
            return self.formed

    def reopen(self, ask: Callable[[], Future[None]]) -> bool:
        """Ask for another quorum, if this one stood and was not used yet. From any thread."""
        with self._lock:
            if not self.standing or self.in_use or self.concluded or self.error is not None:
                return False
            self.standing = False
            self.quorum = self.plan = None
            self.formed = ask()
            return True

    def conclude(self) -> Exception | None:
        """Close it: nothing can fail it from now on. Returns what did."""
        with self._lock:
            self.concluded = True
            self.snapshot = None
            self.pending.clear()  # the gradients are the train loop's again
            return self.error


class Formation:
    """Forms quorums for one replica.

    Args:
        host: the address peers reach this machine at.
        state: how far this replica is, and what others heal from.
        stop: whether it wants to end.
        diverged: told what each quorum shows of replicas that should be alike.
    """

    def __init__(
        self,
        membership: Membership,
        pg: ProcessGroup,
        transport: CheckpointTransport,
        abort: FencedAbort,
        phases: Phases,
        *,
        host: str,
        init_sync: bool,
        timeout: timedelta,
        quorum_retries: int,
        state: TrainState,
        stop: StopAgreement,
        diverged: Callable[[Divergence | None], None] = lambda divergence: None,
        authenticates: bool = False,
    ) -> None:
        self._authenticate = getattr(pg, "authenticate", None) if authenticates else None
        self._nonce = ""
        self._membership = membership
        self._pg = pg
        self._transport = transport
        self._abort = abort
        self._phases = phases
        self._host = host
        self._init_sync = init_sync
        self._timeout = timeout
        self._quorum_retries = quorum_retries
        self._state = state
        self._stop = stop
        self._diverged = diverged
        self.alike: list[str] = []
        """What all replicas of a quorum have to say the same of."""
        self.checks_steps = False
        """All members of the configured quorum can check step numbers in collectives."""
        self._rounds = 0
        self._configured = 0
        self._said_alike: tuple[str, ...] = ()
        self._last: Quorum | None = None
        self._standing: tuple[QuorumId, int, RecoveryPlan] | None = None
        """The last quorum that stood, by id and formation, and our part in it."""
        self._rank = membership.group_rank
        self.is_grouped = membership.group_world_size > 1

    def can_go_on(self, last: Round) -> bool:
        """Whether the next step may be taken in the quorum of the last one, as far as this side knows.

        Only after a step with a collective, which needs all members: else nothing shows that they come.
        """
        quorum = last.quorum
        if quorum is None or not quorum.formation or not last.has_committed:
            return False
        return last.shows_all and self._said_alike == tuple(self.alike) and self._membership.may_go_on()

    def description(self) -> bytes:
        """Return what this replica tells its peers about its model, data and process group."""
        return Description(self.alike, getattr(self._pg, "checks_steps", False), self._nonce).encode()

    def run(self, this: Round) -> None:
        """Form the quorum of this round. Raises what only the caller can mend, such as QuorumTimeout."""
        is_void = self._abort.has_ended(self._configured) and not self._state.progress.commit_failures
        broken = BROKEN_QUORUM if is_void else 0
        while True:
            try:
                quorum = self._ask(this, broken)
            except QuorumForgone as error:
                self._stop_without(this, error)
                return
            if not self._abort.install(quorum):
                _log.info("A member of quorum %s failed or left; requesting a new quorum", quorum.quorum_id)
            elif self._configure(this, quorum):
                break
            self._abort.begin_round()
            if self.is_grouped:
                self._void(this, quorum)
                return
            broken += BROKEN_QUORUM
        assert this.plan is not None
        self._diverged(this.plan.divergence)
        if this.error is not None:  # reported before there was a quorum to end, or by configure
            self._abort.end(quorum.quorum_id, str(this.error))
        elif this.allow_heal:
            self._exchange_state(this)
        if not this.behind:
            this.snapshot = None  # it may hold copies

    def _stop_without(self, this: Round, error: QuorumForgone) -> None:
        """Have this step not count, and be the last one."""
        _log.info("%s", error)
        this.fail(error)
        self._stop.want(StopScope(error.stops), error.reason)  # which the lighthouse may have told
        ours = self._participant(this, 0)
        others = self._others_to_save() if error.all_wait and ours.stops is StopScope.GROUP else []
        alike = ours._replace(stops=StopScope.NONE, stop_reason="")
        there = [alike._replace(replica_id=each.replica_id, incarnation=each.incarnation) for each in others]
        members = tuple(sorted([ours, *there], key=lambda each: each.replica_id))
        quorum = Quorum(QuorumId(0, 0), "", members)
        this.plan = recovery_plan(quorum, ours.replica_id, self._rank, init_sync=False)
        this.quorum = quorum

    def _others_to_save(self) -> list[Participant]:
        """Who has the state of the last step, too, and lives. It is as if they had come to this one, so that
        not each that stops takes itself for the first, who writes the checkpoint. Where somebody may have
        gone unheard, there is nobody: rather two write it than none."""
        if self._last is None or not self._membership.can_stand:
            return []
        me = self._membership.replica_id
        plan = recovery_plan(self._last, me, self._rank, self._init_sync)
        over = {(notice.replica_id, notice.incarnation) for notice in self._abort.failures()}
        members = [self._last.participants[rank] for rank in plan.contributors if rank != plan.replica_rank]
        return [each for each in members if (each.replica_id, each.incarnation) not in over]

    def _exchange_state(self, this: Round) -> None:
        """Let others heal, or heal. Raises what the user's state is at fault for."""
        assert this.quorum is not None
        try:
            self._let_heal(this)
            self._heal(this)
        except Exception as error:
            # The train loop hears of it; the others would wait for a state, and for collectives, in vain.
            self._abort.end(this.quorum.quorum_id, f"its state cannot be shared: {error}")
            raise

    def _ask(self, this: Round, broken: int) -> Quorum:
        timeout_s = this.timeout.total_seconds()
        self._rounds += 1
        this.number = self._rounds
        self._nonce = secrets.token_hex(16) if self._authenticate else ""
        for attempt in range(self._quorum_retries + 1):
            try:
                asks, goes_on = self._participant(this, broken), this.goes_on and not broken
                return self._membership.quorum(asks, timeout_s, goes_on=goes_on)
            except QuorumTimeout as error:
                if attempt == self._quorum_retries:
                    raise
                _log.warning("%s; retrying", error)
        raise AssertionError("quorum_retries is not negative")

    def _participant(self, this: Round, broken: int) -> Participant:
        progress, (stops, stop_reason) = self._state.progress, self._stop.wanted
        self._said_alike = tuple(self.alike)
        return Participant(
            replica_id=self._membership.replica_id,
            incarnation=self._membership.incarnation,
            round=this.number,
            step=progress.step,
            committed_in=progress.committed_in,
            world_size=self._membership.group_world_size,
            address=self._host,
            shrink_only=this.shrink_only,
            commit_failures=progress.commit_failures + broken,
            data=with_sum(self.description(), this.state_sum),
            ranks=(Rank(self._pg.handle(), self._transport.metadata()),),
            can_stand=self._membership.can_stand and this.may_stand,
            stops=stops,
            stop_reason=stop_reason,
        )

    def _configure(self, this: Round, quorum: Quorum) -> bool:
        """Connect to the others; False when the quorum was aborted meanwhile."""
        plan = self._plan(this, quorum)
        quorum_id = quorum.quorum_id.packed
        if quorum_id != self._configured and self._are_alike(this, quorum, plan):
            handles = [participant.ranks[self._rank].handle for participant in quorum.participants]
            if self._authenticate is not None:
                self._authenticate(secret := secret_of(quorum, self._rank))
                if not secret:
                    _log.warning("Collectives are not authenticated: a replica runs an older ProcGuard")
            try:
                self._pg.configure(handles, plan.replica_rank, quorum_id, self._timeout)
            except CollectiveAborted as error:
                _log.info("%s; requesting a new quorum", error)
                return False
            except CollectiveError as error:
                this.fail(error)
            else:
                self._configured = quorum_id
                self.checks_steps = all_check_steps(quorum)
        this.plan, this.behind = plan, plan.is_behind
        self._last = this.quorum = quorum  # before ``error`` is read: who reports one reads this after that
        return True

    def _are_alike(self, this: Round, quorum: Quorum, plan: RecoveryPlan) -> bool:
        """Whether all train the same. Who differs from those that are up to date has to go; the others lose
        this step, for a collective of different sizes can end the process (Gloo's does)."""
        example, ours = (quorum.participants[rank] for rank in (plan.up_to_date[0], plan.replica_rank))
        if found := difference(ours, example):
            raise UsageError(f"{found}; start all replicas with the same model, data and settings")
        different = next(filter(None, (difference(each, example) for each in quorum.participants)), "")
        if different:
            this.fail(CollectiveError(different, quorum.quorum_id.packed))
        return not different

    def _plan(self, this: Round, quorum: Quorum) -> RecoveryPlan:
        """Our part in it, as the rank of our group that we are."""
        known = self._standing
        if known is not None and (quorum.quorum_id, quorum.formation) == known[:2]:
            return known[2]  # our group goes on in it, and is further than it says
        me, size = self._membership.replica_id, self._membership.group_world_size
        for participant in quorum.participants:
            if len(participant.ranks) != size:
                raise UsageError(
                    f"replica {participant.replica_id} has {len(participant.ranks)} ranks, replica {me} has "
                    f"{size}: give all replica groups the same WORLD_SIZE"
                )
        init_sync = self._init_sync and this.allow_heal  # else each would wait for a state that nobody serves
        plan = recovery_plan(quorum, me, self._rank, init_sync)
        ours = quorum.participants[plan.replica_rank]
        progress = self._state.progress
        apart = (ours.step, ours.committed_in) != (progress.step, progress.committed_in)
        if self.is_grouped and apart and not plan.is_behind:
            raise ProcGuardError(
                f"rank {self._rank} of replica {me} is at step {progress.step}, another rank of it at step "
                f"{ours.step}, and no other replica has a newer state to heal from: start all ranks from one "
                "checkpoint"
            )
        self._standing = (quorum.quorum_id, quorum.formation, plan) if quorum.formation else None
        return plan

    def _void(self, this: Round, quorum: Quorum) -> None:
        """Take part in a broken quorum to no effect: the ranks of a group go through the same rounds."""
        plan = self._plan(this, quorum)
        this.fail(CollectiveAborted("the quorum was broken before its use", quorum.quorum_id.packed))
        this.plan, this.behind = plan, plan.is_behind
        this.quorum = quorum

    def _let_heal(self, this: Round) -> None:
        plan = this.plan
        assert plan is not None
        if not plan.healers:
            return
        if this.snapshot is None and not this.may_read_state:
            _log.info("The quorum changed during the step; peers will heal in the next step")
            self._transport.abort()
            return
        stall = self._timeout * STALL_SHARE
        try:
            with this.queued.done():
                state = self._state.save(stall.total_seconds(), this.snapshot)
                self._transport.send_checkpoint(list(plan.healers), plan.step, state, stall)
        except UnsupportedState:
            raise
        except CheckpointError as error:  # the quorum was aborted, or the train loop holds its state
            _log.warning("No state was served: %s", error)

    def _heal(self, this: Round) -> None:
        plan, quorum = this.plan, this.quorum
        assert plan is not None and quorum is not None
        if plan.source is None:
            return
        source = quorum.participants[plan.source]
        where = source.ranks[self._rank].checkpoint_metadata
        try:
            with self._phases.during(Phase.HEAL):
                this.state = self._transport.recv_checkpoint(
                    plan.source, where, plan.step, self._timeout * STALL_SHARE
                )
        except CheckpointError as error:
            _log.warning("Healing from %s failed; retrying in the next step: %s", source.replica_id, error)
        else:
            _log.info("Fetched the state of step %d from %s", plan.step, source.replica_id)
