"""The step state machine: when to reuse or request a quorum, heal, commit and stop.

It does no I/O and reads no clock. ``driver`` (for the Manager and the simulator) and the torchft adapter pass
in what happened and carry out the decisions::

    next_round -> begin -> [replaces* -> plan -> adopt] -> [loaded] -> vote -> finish

A *round* is one attempt at a training step. A *standing quorum* is a quorum that is reused across steps. A
replica in *quarantine* is suspected of being faulty, and is kept out of its peers' quorums.

The training loop owns the machine. Section headings name the methods that run on other threads.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from datetime import timedelta
from enum import Enum
from typing import Any, NamedTuple

from procguard.client.step.description import abstains
from procguard.client.step.heal_plan import RecoveryPlan, recovery_plan
from procguard.client.step.stop import StopAgreement
from procguard.client.step.work import AwaitedFuture
from procguard.env import OnNonfinite
from procguard.errors import CollectiveAborted, CollectiveMismatch, ProcGuardError, QuorumForgone, UsageError
from procguard.wire.divergence import StateSum
from procguard.wire.messages import STOP_DEADLINE_S, Notice, Participant, Quorum, QuorumId, StopScope

MISMATCHES_MAX = 3
"""``UsageError`` is raised once this many steps since the last commit have had mismatched collectives."""
LOADS_MAX = 3
"""Once the user's ``load_state_dict`` has failed this many times in a row, its error is raised."""

_FORMED: Future[None] = Future()
_FORMED.set_result(None)


class WorldSizeMode(Enum):
    """How the number of replicas affects the global batch, as in torchft."""

    DYNAMIC = 0
    """The batch grows and shrinks with the quorum."""
    FIXED_WITH_SPARES = 1
    """``min_replica_size`` replicas contribute; further ones are spares and contribute zeros."""


class StepOptions(NamedTuple):
    """The Manager's arguments that affect a step."""

    min_replica_size: int = 1
    use_async_quorum: bool = True
    world_size_mode: WorldSizeMode = WorldSizeMode.DYNAMIC
    init_sync: bool = True
    timeout: timedelta = timedelta(seconds=60)
    quorum_timeout: timedelta = timedelta(minutes=10)
    quorum_retries: int = 0
    max_retries: int | None = None
    learns_progress: bool = False
    """Whether the Manager was given ``progress_timeout="auto"``, which adapts to the step time."""
    may_differ: tuple[str, ...] = ()
    """The state keys that are specific to each replica, and are neither compared nor healed."""
    authenticates: bool = False
    """The connection to the lighthouse is encrypted, so a quorum can carry a secret."""
    on_nonfinite: OnNonfinite = "ignore"


class Terms(NamedTuple):
    """A step's requirements for its quorum. Peers learn of a change only through a new request."""

    allow_heal: bool = True
    shrink_only: bool = False
    settings: tuple[Any, ...] = ()
    """Descriptions of the settings that must be identical on all replicas."""
    abstains: bool = False
    """Whether this replica withholds its gradients. Ignored if too few contributors would remain."""


@dataclass(slots=True)
class Round:
    """One attempt at a step. Fields are grouped by the thread that writes them."""

    # Set before the round begins.
    terms: Terms
    timeout: timedelta
    state_sum: StateSum | None = None
    """The checksum of this replica's state, if a comparison is due."""
    reuses: bool = False
    """Whether this rank can reuse the last quorum. A group reuses it only if all of its ranks can."""
    may_stand: bool = True
    """Whether this round may use a standing quorum.

    False if the last step committed without an all-reduce, in a quorum of several replicas.
    """
    blocks: bool = False
    """The training loop waits for the quorum and heals before it computes."""
    may_read_state: bool = True
    """Whether the quorum thread may read the training state.

    True if the training loop waits for the quorum, or if the loop locks the state while changing it.
    """
    expects_healing: bool = False
    """Whether some replica is likely to heal in this round.

    True if a replica was behind in the last quorum, this replica has just loaded a state, or the replicas
    compare their states in this round.
    """
    began_at: float = 0.0
    is_rehearsal: bool = False
    """The step runs outside any quorum, and does not commit."""
    is_held: bool = False
    """Whether the round began ahead of the training loop's next ``start_quorum`` call.

    That call then continues this round instead of beginning a new one.
    """
    queued: Any = None
    """The CUDA work that was queued when the round began. It must finish before the state is read."""

    # Written by the quorum thread until ``formed`` completes, then by the training loop.
    number: int = 0
    """The sequence number of the quorum request, which is the same on all ranks of a group."""
    broken: int = 0
    """The number of quorums in this round that failed before they were used."""
    quorum: Quorum | None = None
    plan: RecoveryPlan | None = None
    behind: bool = False
    """This replica has yet to load a peer's state."""
    snapshot: dict[str, Any] | Exception | None = None
    """This replica's state as read at the start of the step."""
    state: Any = None
    """A peer's state that was fetched and verified, but is not loaded yet."""

    # Written by the training loop, including its backward pass.
    is_known: bool = False
    """The quorum has formed, and the training loop no longer needs to wait for it."""
    contributors: tuple[int, ...] | None = None
    pending: list[AwaitedFuture] = field(default_factory=list)
    has_reduced: bool = False
    has_healed: bool = False
    has_committed: bool = False

    # Written by any thread, through ``fail``, ``use``, ``reopen`` and ``conclude``.
    formed: Future[None] = _FORMED
    """The future of this round's quorum request. Already complete if the round makes no request."""
    standing: bool = False
    """The step runs in the standing quorum, without a request."""
    in_use: bool = False
    error: Exception | None = None
    """The first error of this step, which prevents its commit."""
    concluded: bool = False
    _lock: threading.Lock = field(default_factory=threading.Lock, repr=False)

    @property
    def is_trial(self) -> bool:
        """Whether this replica runs the step alone and uncommitted, in quarantine or as a rehearsal."""
        return self.quorum is not None and self.quorum.is_trial

    @property
    def defers_healing(self) -> bool:
        """Whether healing must wait, because the state has no snapshot and cannot be read in this step."""
        return self.terms.allow_heal and self.snapshot is None and not self.may_read_state

    @property
    def failed_while_behind(self) -> bool:
        """Whether user code failed before this replica healed. The outdated state may be the cause."""
        return self.behind and self.error is not None and not isinstance(self.error, ProcGuardError)

    def fail(self, error: Exception) -> bool:
        """Record an error. Returns False if the round has already failed or concluded."""
        with self._lock:
            if self.concluded or self.error is not None:
                return False
            self.error = error
            return True

    def use(self) -> Future[None]:
        """Mark the quorum as used, so that ``reopen`` cannot replace it, and return its future."""
        with self._lock:
            self.in_use = True
            return self.formed

    def reopen(self, request: Callable[[Round], Future[None]]) -> bool:
        """Request a quorum in place of the standing quorum, unless the step has already used that one."""
        with self._lock:
            if not self.standing or self.in_use or self.concluded or self.error is not None:
                return False
            self.standing = self.reuses = False
            self.quorum = self.plan = self.contributors = None
            self.formed = request(self)
            return True

    def conclude(self) -> Exception | None:
        """Close the round to further errors, and return the first one."""
        with self._lock:
            self.concluded = True
            self.snapshot = None
            self.pending.clear()  # releases the gradients
            return self.error


class StepMachine:
    """Decides the steps of one rank."""

    def __init__(self, options: StepOptions, replica_id: str, group_rank: int, group_size: int) -> None:
        self.options = options
        self.is_grouped = group_size > 1
        self._replica_id, self._group_rank, self._group_size = replica_id, group_rank, group_size
        self.round: Round | None = None
        """The current or most recent round."""
        self.steps_begun = 0
        self.stop = StopAgreement(replica_id)
        self._mismatches = self._failed_loads = 0
        self._heals_first = self._has_new_state = False
        self._was_deferred = False
        """Whether healing was deferred since the last commit. If so, ``max_retries`` is raised by one."""
        self._step_times_s = (0.0, 0.0)
        """The durations of the last two committed steps."""
        self._last: tuple[Quorum, RecoveryPlan] | None = None
        """The last quorum that was adopted. Owned by the quorum thread."""

    # --- reuse or request ---------------------------------------------------------------------------

    def next_round(
        self, terms: Terms, timeout: timedelta, *, is_valid: bool, state_sum: StateSum | None = None
    ) -> Round:
        """Plan the next step. Unless the result is ``standing``, the caller must request a quorum.

        A quorum is reused only if the previous step committed in it. If the quorum has several members, that
        step must also have run an all-reduce. Otherwise nothing shows that the peers will join the next step.

        Args:
            is_valid: whether the last quorum is still usable: its lease has not expired, and no notification
                has invalidated it.
        """
        current, last = Round(terms, timeout, state_sum), self.round
        current.behind = last is None or last.behind  # until a quorum shows otherwise
        had_healers = last is not None and (last.plan.has_healers if last.plan else last.expects_healing)
        current.expects_healing = (
            current.behind or had_healers or self._has_new_state or state_sum is not None
        )
        if last is not None and last.has_committed and last.quorum is not None:
            current.may_stand = last.has_reduced or len(last.quorum.participants) == 1
            is_unchanged = terms == last.terms and state_sum is None
            current.reuses = current.may_stand and is_valid and is_unchanged and last.quorum.formation > 0
            if current.reuses and not self.is_grouped:
                current.standing = True
                current.number, current.quorum, current.plan = last.number, last.quorum, last.plan
                current.contributors = last.contributors
        heals_first = self._heals_first or (last is not None and last.failed_while_behind)
        current.blocks = not self.options.use_async_quorum or (heals_first and not current.reuses)
        return current

    def begin(self, current: Round, now: float) -> None:
        """Make a planned round the current one."""
        current.began_at = now
        self.round = current
        self._has_new_state = False
        self.steps_begun += 1

    def rehearsal(self, terms: Terms, timeout: timedelta, quorum: Quorum, plan: RecoveryPlan) -> Round:
        """Plan a joining replica's warm-up step, which runs alone and does not commit."""
        current = Round(terms, timeout, is_rehearsal=True, quorum=quorum, plan=plan, behind=True)
        current.contributors, current.is_known = plan.contributors, True
        return current

    def state_replaced(self) -> None:
        """Record an externally loaded state: the next step must request a quorum and heal if necessary."""
        self._has_new_state = True
        if self.round is not None:
            self.round.has_committed = self.round.is_held = False

    # --- requests, on the quorum thread -------------------------------------------------------------

    def replaces(self, current: Round, broken: Quorum) -> bool:
        """Return whether to request another quorum in place of one that failed before its use.

        Replacing it costs no step, because nothing has been computed in it. The ranks of a multi-rank group
        cannot replace a quorum independently of one another, so they all vote against the commit instead.
        """
        current.broken += 1
        if self.is_grouped:
            current.fail(CollectiveAborted("the quorum was broken before its use", broken.quorum_id.packed))
        return not self.is_grouped

    def plan(self, current: Round, quorum: Quorum, own: tuple[int, int]) -> RecoveryPlan:
        """Return a quorum's recovery plan, which lists the replicas that heal and those that contribute.

        ``own`` is this rank's step number and the ID of the quorum in which it last committed.
        """
        if self._last is not None and is_same_formation(quorum, self._last[0]):
            return self._last[1]  # a reused quorum has outdated step numbers, so keep its plan
        me, size = self._replica_id, self._group_size
        for participant in quorum.participants:
            if len(participant.ranks) != size:
                raise UsageError(
                    f"replica {participant.replica_id} has {len(participant.ranks)} ranks, replica {me} has "
                    f"{size}: give all replica groups the same WORLD_SIZE"
                )
        # Without allow_heal, no replica would serve the initial state.
        init_sync = self.options.init_sync and current.terms.allow_heal
        plan = recovery_plan(quorum, me, self._group_rank, init_sync)
        ours = quorum.participants[plan.replica_rank]
        if self.is_grouped and (ours.step, ours.committed_in) != own and not plan.is_behind:
            raise ProcGuardError(
                f"rank {self._group_rank} of replica {me} is at step {own[0]}, another rank of it at step "
                f"{ours.step}, and no other replica has a newer state to heal from: start all ranks from one "
                "checkpoint"
            )
        return plan

    def adopt(self, current: Round, quorum: Quorum, plan: RecoveryPlan) -> None:
        """Run the round in this quorum."""
        self._last = quorum, plan
        current.plan, current.behind = plan, plan.is_behind
        # Set ``quorum`` before the caller reads ``error``. Other threads set ``error`` and then read
        # ``quorum``, so at least one side sees both and aborts the quorum.
        current.quorum = quorum

    def forgo(self, current: Round, ours: Participant, failures: Sequence[Notice] | None) -> None:
        """Make this round the last one, because a stop was requested and no quorum formed in time.

        The round gets a local placeholder quorum, whose first member saves the final checkpoint. By default
        this replica is the only member, because a duplicate checkpoint is better than none.

        If ``failures`` is given and the stop request is for this replica rather than the whole job, the
        placeholder also includes the peers that contributed to the last step and have not failed. They have
        the same state, so one checkpoint is enough.

        Args:
            ours: this replica's entry for the placeholder quorum.
            failures: the failure notifications received so far. Pass None if a live peer may still be
                training instead of waiting for a quorum.
        """
        members = [ours]
        if failures is not None and self._last is not None and ours.stops is StopScope.GROUP:
            last, plan = self._last
            gone = {(each.replica_id, each.incarnation) for each in failures}
            peer = ours._replace(stops=StopScope.NONE, stop_reason="")
            for each in (last.participants[rank] for rank in plan.contributors if rank != plan.replica_rank):
                if (each.replica_id, each.incarnation) not in gone:
                    members.append(peer._replace(replica_id=each.replica_id, incarnation=each.incarnation))
        quorum = Quorum(QuorumId(0, 0), "", tuple(sorted(members, key=lambda each: each.replica_id)))
        current.plan = recovery_plan(quorum, ours.replica_id, self._group_rank, init_sync=False)
        current.quorum = quorum

    def adopt_trial(self, current: Round, trial: Quorum) -> None:
        """Run the round as a trial step, which a quarantined replica runs alone and does not commit.

        If this replica is stopping, its former peers are added to the trial quorum at a higher step. This
        replica then counts as behind, and does not save its outdated state as the final checkpoint.
        """
        (ours,) = members = trial.participants
        if ours.stops and self._last is not None:
            ahead = ours._replace(step=ours.step + 1, stops=StopScope.NONE, stop_reason="")
            names = {each.replica_id for each in self._last[0].participants} - {ours.replica_id}
            members = (*[ahead._replace(replica_id=name) for name in sorted(names)], ours)
        quorum = trial._replace(participants=members)
        current.plan = recovery_plan(quorum, ours.replica_id, self._group_rank, init_sync=False)
        current.behind = current.plan.is_behind
        current.quorum = quorum

    # --- heal ---------------------------------------------------------------------------------------

    def heal_first(self) -> None:
        """From now on, wait for each new quorum and heal before the step computes anything.

        Called when the training loop has assigned to its state during a step, which healing would overwrite.
        """
        self._heals_first = True

    def loaded(self, current: Round, *, succeeded: bool) -> bool:
        """Record an attempt to load the fetched state. Returns whether training can continue."""
        self._failed_loads = 0 if succeeded else self._failed_loads + 1
        current.behind, current.has_healed = not succeeded, succeeded
        return self._failed_loads < LOADS_MAX

    # --- commit -------------------------------------------------------------------------------------

    def contributors(self, current: Round) -> tuple[int, ...]:
        """Return the replica ranks whose gradients count."""
        if current.contributors is None:
            plan, options = current.plan, self.options
            assert plan is not None
            ranks = plan.contributors
            # With a synchronous quorum, replicas heal before the step and can contribute to it.
            if current.terms.allow_heal and not options.use_async_quorum:
                ranks = tuple(sorted({*range(plan.replica_world_size)} - {*plan.waiting}))
            if current.quorum is not None and not current.quorum.formation:
                willing = tuple([rank for rank in ranks if not abstains(current.quorum.participants[rank])])
                ranks = willing if len(willing) >= options.min_replica_size else ranks
            if options.world_size_mode is WorldSizeMode.FIXED_WITH_SPARES:
                ranks = ranks[: options.min_replica_size]
            current.contributors = ranks
        return current.contributors

    def batch_index(self, current: Round) -> int | None:
        """Return which of the step's batches this replica takes, or None if it contributes none."""
        assert current.plan is not None and current.quorum is not None
        contributors, directive = self.contributors(current), current.quorum.directive
        if current.plan.replica_rank not in contributors:
            return None
        shift = directive.batch_shift if directive else 0
        return (contributors.index(current.plan.replica_rank) + shift) % len(contributors)

    def vote(self, current: Round) -> bool:
        """Conclude the round and return whether it can commit on this rank."""
        error, plan = current.conclude(), current.plan
        assert plan is not None
        # In the first step, one replica contributes and the others only load its state.
        present = plan.replica_world_size if plan.initial else len(self.contributors(current))
        return error is None and not current.behind and present >= self.options.min_replica_size

    def finish(self, current: Round, commits: bool, now: float) -> None:
        """Record the group's decision."""
        if commits:
            self._step_times_s = self._step_times_s[1], now - current.began_at
        current.has_committed = commits
        self._was_deferred = not commits and (
            self._was_deferred or bool(current.plan and current.plan.is_deferred)
        )
        self._mismatches = 0 if commits else self._mismatches + isinstance(current.error, CollectiveMismatch)

    @property
    def step_s(self) -> float:
        """The duration of the longer of the last two committed steps, or 0 before the first commit."""
        return max(self._step_times_s)

    def check_retries(self, current: Round, failures: int) -> None:
        """Raise if training should not continue after this many consecutive failed steps."""
        if isinstance(current.error, QuorumForgone) or current.is_trial or self.stop.requested[0]:
            return
        if self._mismatches >= MISMATCHES_MAX:
            self._mismatches = 0
            raise UsageError(f"the replicas repeatedly called different collectives: {current.error}")
        if (allowed := self.options.max_retries) is not None and failures - self._was_deferred > allowed:
            raise ProcGuardError(
                f"{failures} steps in a row did not commit, more than max_retries={allowed} allows; the last "
                f"error was: {current.error}"
            )

    # --- stop, on the failure thread ----------------------------------------------------------------

    def abandons(self, current: Round, waited_s: float) -> bool:
        """Return whether a stopping replica should abandon a round after ``waited_s`` in its collectives.

        Replicas wait in a collective for a peer that is saving, evaluating or hung. A stop request cannot
        interrupt a collective. After abandoning the round, the replica waits for a quorum instead, and a stop
        request can interrupt that wait.
        """
        awaits_peer = not any(work.done() for work in tuple(current.pending))
        return awaits_peer and waited_s >= STOP_DEADLINE_S + min(self._step_times_s)


def is_same_formation(one: Quorum, other: Quorum) -> bool:
    """Return whether both are the same standing quorum.

    If the same members form a standing quorum again, its ID stays the same and ``formation`` increases.
    """
    return one.formation > 0 and (one.quorum_id, one.formation) == (other.quorum_id, other.formation)
