"""The step state machine: decides when a rank reuses or requests a quorum, heals, commits and stops.

It does no I/O and reads no clock. ``StepDriver`` reports events and carries out the decisions, in order::

    next_round -> begin -> plan -> adopt -> record_load -> vote -> finish

``Formation`` calls ``plan`` and ``adopt`` after a quorum request, and ``record_load`` follows a heal. Methods
run on the training thread, except in the sections marked for the quorum and failure-handling threads.

A ``Round`` is one attempt at a step. Replicas A and B share a standing quorum, which has a nonzero sequence
number in ``Quorum.formation``. On A:

- Step 10: ``next_round`` copies the quorum from step 9, and sends nothing. ``vote`` commits.
- Step 11: B crashes in the all-reduce. ``Round.fail`` records the error, and ``vote`` discards the step.
- Step 11 again: after a failure, ``next_round`` calls for a request. ``adopt`` stores the quorum {A}.
- Step 20: B is back. ``plan`` finds that it is *behind*, so B heals, and only A is in ``contributors``.
- Step 100: the replicas are due to compare checksums of their states, so the round has a ``state_sum``.

A *trial* is a round that a replica runs alone and does not commit, in quarantine or as a rehearsal.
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
from procguard.client.step.seniority import Seniority
from procguard.client.step.stop import StopAgreement
from procguard.client.step.work import AwaitedFuture
from procguard.env import OnNonfinite
from procguard.errors import (
    CollectiveAborted,
    CollectiveError,
    CollectiveMismatch,
    ProcGuardError,
    QuorumAbandoned,
    UsageError,
)
from procguard.wire.divergence import StateChecksum, has_diverged
from procguard.wire.messages import STOP_DEADLINE_S, Notice, Participant, Quorum, QuorumId, StopScope

MISMATCHES_MAX = 3
"""``UsageError`` is raised after this many steps with mismatched collectives and no commit in between."""
STALLED_TIMEOUT_FRACTION = 0.75
"""A step is stalled once it exceeds its usual time by this fraction of the timeout, without any progress."""
FAILED_LOADS_MAX = 3
"""After this many consecutive failures of the user's ``load_state_dict``, its error is raised."""

_COMPLETED_FUTURE: Future[None] = Future()
_COMPLETED_FUTURE.set_result(None)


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
    """Whether the progress timeout is learned from the step times (``progress_timeout="auto"``)."""
    may_differ: tuple[str, ...] = ()
    """The state keys that are specific to each replica, and are neither compared nor healed."""
    authenticates: bool = False
    """Whether peers authenticate each other. This requires an encrypted connection to the lighthouse."""
    on_nonfinite: OnNonfinite = "ignore"


class QuorumTerms(NamedTuple):
    """The options that a replica sends in its quorum request. Changing any of them forces a new request."""

    allow_heal: bool = True
    shrink_only: bool = False
    settings: tuple[Any, ...] = ()
    """Values that must be identical on all replicas."""
    abstains: bool = False
    """Whether to leave this replica's gradients out of the average if enough others contribute."""
    wants_repeat: bool = False
    """Whether all replicas should compute the discarded step again, to check its gradients."""


@dataclass(slots=True)
class Round:
    """One attempt at a step. Fields are grouped by the thread that writes them."""

    # Set before the round begins.
    terms: QuorumTerms
    timeout: timedelta
    state_sum: StateChecksum | None = None
    """The checksum of this replica's state, if the replicas compare their states in this round."""
    can_reuse: bool = False
    """Whether this rank can reuse the last quorum. All ranks of the replica must agree."""
    compares_in: Quorum | None = None
    """The last quorum, if it is standing and its members compare their states in this round."""
    can_reuse_if_equal: bool = False
    """The value of ``can_reuse`` once that comparison has found no difference."""
    allows_standing_quorum: bool = True
    """False if several replicas committed the last step without an all-reduce. See ``next_round``."""
    waits_for_quorum: bool = False
    """Whether the training loop waits for the quorum, and heals, before it starts to compute."""
    may_read_state: bool = True
    """Whether the quorum thread can read the training state without racing with the training loop."""
    expects_healing: bool = False
    """Whether some replica is likely to heal in this round, so that a ``snapshot`` is worth taking."""
    began_at: float = 0.0
    is_rehearsal: bool = False
    is_prestarted: bool = False
    """Whether the round began at the end of a rehearsal, ahead of the loop's ``start_quorum`` call."""
    queued_cuda_work: Any = None
    """The CUDA work that was queued when the round began. It must finish before the state is read."""

    # Written by the quorum thread until ``formed`` completes, then by the training loop.
    number: int = 0
    """The sequence number of the quorum request, which is the same on all ranks of a replica."""
    broken_quorums: int = 0
    """The number of quorums in this round that failed before they were used."""
    quorum: Quorum | None = None
    plan: RecoveryPlan | None = None
    behind: bool = False
    snapshot: dict[str, Any] | Exception | None = None
    """This replica's state as read at the start of the step."""
    state: Any = None
    """A peer's state that was fetched and verified, but is not loaded yet."""

    # Written by the training loop, including its backward pass.
    has_awaited_quorum: bool = False
    """Whether the training loop has finished waiting for the quorum."""
    contributors: tuple[int, ...] | None = None
    pending: list[AwaitedFuture] = field(default_factory=list)
    totals: Any = None
    """An array that the commit barrier sums over the replicas."""
    has_reduced: bool = False
    has_healed: bool = False
    has_committed: bool = False

    # Written by any thread, under ``_lock``.
    formed: Future[None] = _COMPLETED_FUTURE
    """The future of this round's quorum request. Already complete if the round makes no request."""
    standing: bool = False
    """Whether the round reuses the standing quorum without sending a request."""
    in_use: bool = False
    error: Exception | None = None
    """The first error of this step, which prevents its commit."""
    concluded: bool = False
    _postponed_request: Callable[[Round], Future[None]] | None = None
    _lock: threading.Lock = field(default_factory=threading.Lock, repr=False)

    @property
    def is_trial(self) -> bool:
        return self.quorum is not None and self.quorum.is_trial

    @property
    def defers_healing(self) -> bool:
        """Whether this rank must postpone healing, because it cannot read its state safely in this step."""
        return self.terms.allow_heal and self.snapshot is None and not self.may_read_state

    @property
    def failed_while_behind(self) -> bool:
        """Whether user code raised before this replica had healed. Its stale state may be the cause."""
        return self.behind and self.error is not None and not isinstance(self.error, ProcGuardError)

    @property
    def seniority(self) -> Seniority | None:
        return Seniority(self.quorum, self.plan) if self.quorum and self.plan else None

    def admits_a_replica(self, step: int) -> bool:
        """Whether ``step`` is the first of a quorum in which a new process joins those that have trained."""
        if self.quorum is None or self.plan is None or self.plan.step != step:
            return False
        return Seniority(self.quorum, self.plan).is_joining_step

    @property
    def has_own_mismatch(self) -> bool:
        """Whether the collectives did not match, and no member that began later has to answer for it."""
        if not isinstance(self.error, CollectiveMismatch):
            return False
        seniority = self.seniority
        return seniority is None or not seniority.has_junior

    @property
    def failed_because_of_junior(self) -> bool:
        """Whether a collective has failed, and a member that began later has to answer for it."""
        if not isinstance(self.error, CollectiveError) or (seniority := self.seniority) is None:
            return False
        if isinstance(self.error, CollectiveMismatch):
            return seniority.has_junior
        return seniority.has_joining_peer

    def fail(self, error: Exception) -> bool:
        """Record an error. Returns False if the round has already failed or concluded."""
        with self._lock:
            if self.concluded or self.error is not None:
                return False
            self.error = error
            return True

    def pin_quorum(self) -> Future[None]:
        """Prevent ``replace_quorum`` from replacing this round's quorum, and return the ``formed`` future."""
        with self._lock:
            self.in_use = True
            if self._postponed_request is not None and not self.concluded:
                self.formed = self._postponed_request(self)
                self._postponed_request = None
            return self.formed

    def replace_quorum(self, request: Callable[[Round], Future[None]], *, postpone: bool = False) -> bool:
        """Request a new quorum instead of the standing one. Return False if it is too late to switch.

        With ``postpone``, the request is left to ``pin_quorum``.
        """
        with self._lock:
            if not self.standing or self.in_use or self.concluded or self.error is not None:
                return False
            self.standing = False
            self.can_reuse = False
            self.quorum = None
            self.plan = None
            self.contributors = None
            if postpone:
                self._postponed_request = request
            else:
                self.formed = request(self)
            return True

    def conclude(self) -> Exception | None:
        """Stop accepting errors, and return the first one."""
        with self._lock:
            self.concluded = True
            self.snapshot = None
            self.pending.clear()  # releases the gradients
            return self.error


class _Adopted(NamedTuple):
    """A quorum that this rank has used, and its plan for that quorum."""

    quorum: Quorum
    plan: RecoveryPlan


class StepMachine:
    """The step state machine of one rank."""

    def __init__(self, options: StepOptions, replica_id: str, group_rank: int, group_size: int) -> None:
        self.options = options
        self.is_grouped = group_size > 1
        self._replica_id = replica_id
        self._group_rank = group_rank
        self.round: Round | None = None
        """The current or most recent round."""
        self.steps_begun = 0
        self.stop = StopAgreement(replica_id)
        self.first_commit = 0
        """The ID of the quorum in which this process first committed a step, or 0. See ``seniority``."""
        self._mismatches = 0
        self._excused_failures = 0
        """The failed steps since the last commit that do not count toward ``max_retries``."""
        self._failed_loads = 0
        self._requires_blocking_heal = False
        self._has_new_state = False
        self._was_deferred = False
        """Whether a heal was postponed since the last commit.

        If so, allow one retry beyond ``max_retries``.
        """
        self._step_times_s = (0.0, 0.0)
        """The durations of the last two committed steps."""
        self._last_adopted: _Adopted | None = None
        """Owned by the quorum thread."""
        self.is_outvoted = False
        """Whether this replica's state differs from the majority's. Owned by the quorum thread."""

    # --- reuse or request ---------------------------------------------------------------------------

    def next_round(
        self,
        terms: QuorumTerms,
        timeout: timedelta,
        *,
        is_valid: bool,
        state_sum: StateChecksum | None = None,
    ) -> Round:
        """Prepare the next round. Unless its ``standing`` field is set, the caller must request a quorum.

        A quorum is reused only if the previous step committed. With several replicas, that step must also
        have run an all-reduce, which shows that the peers are still training. There are four results:

        - ``can_reuse`` and ``standing``: the replica's only rank reuses the quorum, and sends nothing.
        - ``can_reuse`` alone: this rank proposes the reuse to the replica's other ranks, in a request.
        - ``compares_in``: the members compare their states first. ``Formation`` then sets ``can_reuse``.
        - None of these: the lighthouse forms a new quorum.

        Args:
            is_valid: whether the previous quorum has neither expired nor been invalidated.
        """
        current = Round(terms, timeout, state_sum)
        last = self.round
        current.behind = last is None or last.behind  # provisional until the quorum is known
        had_outdated_replicas = last is not None and (
            last.plan.has_outdated_replicas if last.plan else last.expects_healing
        )
        current.expects_healing = (
            current.behind or had_outdated_replicas or self._has_new_state or state_sum is not None
        )
        if last is not None and last.has_committed and last.quorum is not None:
            current.allows_standing_quorum = last.has_reduced or len(last.quorum.participants) == 1
            # An older lighthouse grants a standing quorum although the weighted checksums differ.
            had_divergence = last.plan is not None and last.plan.divergence is not None
            was_standing = last.quorum.formation > 0
            peers_may_reuse = was_standing and current.allows_standing_quorum and not had_divergence
            this_rank_may_reuse = peers_may_reuse and is_valid and terms == last.terms
            if state_sum is None:
                current.can_reuse = this_rank_may_reuse
            elif peers_may_reuse:
                # A rank compares even if it cannot reuse the quorum, because its peers may wait for it.
                current.compares_in = last.quorum
                current.can_reuse_if_equal = this_rank_may_reuse
            if current.can_reuse and not self.is_grouped:
                current.standing = True
                current.number = last.number
                current.quorum = last.quorum
                current.plan = last.plan
                current.contributors = last.contributors
        heals_first = self._requires_blocking_heal or (last is not None and last.failed_while_behind)
        current.waits_for_quorum = not self.options.use_async_quorum or (
            heals_first and not current.can_reuse
        )
        return current

    def begin(self, current: Round, now: float) -> None:
        current.began_at = now
        self.round = current
        self._has_new_state = False
        self.steps_begun += 1

    def rehearsal_round(
        self, terms: QuorumTerms, timeout: timedelta, quorum: Quorum, plan: RecoveryPlan
    ) -> Round:
        current = Round(terms, timeout, is_rehearsal=True, quorum=quorum, plan=plan, behind=True)
        current.contributors = plan.contributors
        current.has_awaited_quorum = True
        return current

    def state_replaced(self) -> None:
        """Record that the state was replaced or is suspect. The next step requests a quorum and may heal."""
        self._has_new_state = True
        if self.round is not None:
            # ``next_round`` reuses a quorum only after a commit.
            self.round.has_committed = False
            self.round.is_prestarted = False

    # --- requests, on the quorum thread -------------------------------------------------------------

    def on_broken_quorum(self, current: Round, broken: Quorum) -> bool:
        """Handle a quorum that failed before it was used. Return whether to request another in this round.

        A single-rank replica can simply retry, because it has not computed anything with that quorum. The
        ranks of a multi-rank replica cannot retry independently, so they fail the step instead.

        A member whose state has diverged permanently reports that in its entry of the quorum, and then
        leaves. Such a quorum is kept too, because the next one would no longer contain the report.
        """
        current.broken_quorums += 1
        retries = not (self.is_grouped or any(map(has_diverged, broken.participants)))
        if not retries:
            current.fail(CollectiveAborted("the quorum was broken before its use", broken.quorum_id.packed))
        return retries

    def plan(self, current: Round, quorum: Quorum, local: tuple[int, int]) -> RecoveryPlan:
        """Return the recovery plan for ``quorum``: which replicas heal, and which contribute gradients.

        ``local`` is this rank's step number and the ID of the quorum in which it last committed.
        """
        if self._last_adopted is not None and is_same_standing_quorum(quorum, self._last_adopted.quorum):
            return self._last_adopted.plan  # do not replan: a reused quorum's step numbers are stale
        me = self._replica_id
        # The initial state sync is a heal, so it is skipped if ``allow_heal`` is False.
        init_sync = self.options.init_sync and current.terms.allow_heal
        plan = recovery_plan(quorum, me, self._group_rank, init_sync)
        ours = quorum.participants[plan.replica_rank]
        # The replica's entry has the lowest step of its ranks. If they differ, only a heal can align them.
        if self.is_grouped and (ours.step, ours.committed_in) != local and not plan.is_behind:
            raise ProcGuardError(
                f"rank {self._group_rank} of replica {me} is at step {local[0]}, another rank of it at step "
                f"{ours.step}, and no other replica has a newer state to heal from: start all ranks from one "
                "checkpoint"
            )
        return plan

    def adopt(self, current: Round, quorum: Quorum, plan: RecoveryPlan) -> None:
        """Make ``quorum`` and ``plan`` those of the round."""
        self._last_adopted = _Adopted(quorum, plan)
        current.plan = plan
        current.behind = plan.is_behind
        # Say that a bit flips on this replica. The next comparison outvotes it, and its requests repeat that
        # fact, so that no peer heals from it. A comparison without a difference clears it. In between, only a
        # one-step quorum updates it, because a standing quorum's plan may predate the last comparison.
        were_states_equal = current.state_sum is not None and plan.divergence is None
        if were_states_equal:
            self.is_outvoted = False
        elif plan.divergence or not quorum.formation:
            self.is_outvoted = plan.replica_rank in plan.outvoted
        # Ordering matters: this thread writes ``quorum`` and then reads ``error``, while other threads write
        # ``error`` and then read ``quorum``. At least one of them sees both and aborts the quorum.
        current.quorum = quorum

    def adopt_placeholder(
        self, current: Round, own_entry: Participant, failures: Sequence[Notice] | None
    ) -> None:
        """Make this the final round, because a stop was requested and no quorum formed in time.

        One replica must still save the final checkpoint, which is normally done by the first member of the
        quorum. This method therefore builds a placeholder quorum. If possible, the placeholder lists the
        surviving members of the last step. All replicas then agree on the first member, and only that member
        saves.

        If a peer may still be training, or the stop request is job-wide, the placeholder lists only this
        replica. Several replicas may then save, but a duplicate checkpoint is better than none.

        Args:
            own_entry: this replica's entry in the placeholder quorum.
            failures: the failure notifications received so far, or None if some peer may still be training.
        """
        members = [own_entry]
        if failures is not None and self._last_adopted is not None and own_entry.stops is StopScope.GROUP:
            last, plan = self._last_adopted
            gone = {(failure.replica_id, failure.incarnation) for failure in failures}
            peer = own_entry._replace(stops=StopScope.NONE, stop_reason="")
            for contributor in (
                last.participants[rank] for rank in plan.contributors if rank != plan.replica_rank
            ):
                if (contributor.replica_id, contributor.incarnation) not in gone:
                    members.append(
                        peer._replace(replica_id=contributor.replica_id, incarnation=contributor.incarnation)
                    )
        quorum = Quorum(QuorumId(0, 0), "", tuple(sorted(members, key=lambda peer: peer.replica_id)))
        current.plan = recovery_plan(quorum, own_entry.replica_id, self._group_rank, init_sync=False)
        current.quorum = quorum

    def adopt_trial(self, current: Round, trial: Quorum) -> None:
        """Run the round as a trial, because this replica is in quarantine.

        If the replica is also stopping, it must not save its outdated state as the final checkpoint. A
        replica that is behind never saves, so this method adds the former peers to the quorum as fake members
        that are one step ahead.
        """
        members = trial.participants
        (ours,) = members
        if ours.stops and self._last_adopted is not None:
            ahead = ours._replace(step=ours.step + 1, stops=StopScope.NONE, stop_reason="")
            names = {participant.replica_id for participant in self._last_adopted.quorum.participants}
            names.discard(ours.replica_id)
            members = (*[ahead._replace(replica_id=name) for name in sorted(names)], ours)
        quorum = trial._replace(participants=members)
        current.plan = recovery_plan(quorum, ours.replica_id, self._group_rank, init_sync=False)
        current.behind = current.plan.is_behind
        current.quorum = quorum

    # --- heal ---------------------------------------------------------------------------------------

    def require_blocking_heal(self) -> None:
        """From now on, wait for each new quorum and heal before the step starts to compute.

        Healing at the end of a step would undo any change that the loop made to the state in that step.
        """
        self._requires_blocking_heal = True

    def record_load(self, current: Round, *, succeeded: bool) -> bool:
        """Record an attempt to load the fetched state. Returns whether training can continue."""
        self._failed_loads = 0 if succeeded else self._failed_loads + 1
        current.behind = not succeeded
        current.has_healed = succeeded
        return self._failed_loads < FAILED_LOADS_MAX

    # --- commit -------------------------------------------------------------------------------------

    def contributors(self, current: Round) -> tuple[int, ...]:
        """Return the replica ranks whose gradients count."""
        if current.contributors is None:
            plan = current.plan
            options = self.options
            assert plan is not None
            ranks = plan.contributors
            # With a synchronous quorum, replicas heal before the step and can contribute to it, except for
            # those that are ``waiting`` to heal in a later step.
            if current.terms.allow_heal and not options.use_async_quorum:
                ranks = tuple(sorted({*range(plan.replica_world_size)} - {*plan.waiting}))
            # A replica that abstains requests a quorum for one step, so a standing quorum has none.
            if current.quorum is not None and not current.quorum.formation:
                willing = tuple([rank for rank in ranks if not abstains(current.quorum.participants[rank])])
                ranks = willing if len(willing) >= options.min_replica_size else ranks
            if options.world_size_mode is WorldSizeMode.FIXED_WITH_SPARES:
                ranks = ranks[: options.min_replica_size]
            current.contributors = ranks
        return current.contributors

    def batch_index(self, current: Round) -> int | None:
        """Return the index of this replica's batch within the step, or None if it does not contribute."""
        assert current.plan is not None and current.quorum is not None
        contributors = self.contributors(current)
        directive = current.quorum.directive
        if current.plan.replica_rank not in contributors:
            return None
        # On a retry, the lighthouse rotates the batches, to tell a bad batch from a faulty replica.
        shift = directive.batch_shift if directive else 0
        return (contributors.index(current.plan.replica_rank) + shift) % len(contributors)

    def vote(self, current: Round) -> bool:
        """Conclude the round and return whether it can commit on this rank."""
        error = current.conclude()
        plan = current.plan
        assert plan is not None
        # ``min_replica_size`` normally counts the replicas that contribute gradients. During the initial
        # sync, one replica contributes and all the others load its state, so count all members in that case.
        present = plan.replica_world_size if plan.is_initial_sync else len(self.contributors(current))
        return error is None and not current.behind and present >= self.options.min_replica_size

    def finish(self, current: Round, commits: bool, now: float) -> None:
        if commits:
            self._step_times_s = self._step_times_s[1], now - current.began_at
        current.has_committed = commits
        self._was_deferred = not commits and (
            self._was_deferred or bool(current.plan and current.plan.is_deferred)
        )
        if commits:
            self._mismatches = 0
            self._excused_failures = 0
            if not self.first_commit and current.quorum is not None:
                self.first_commit = current.quorum.quorum_id.packed
        elif current.failed_because_of_junior:
            self._excused_failures += 1
        elif current.has_own_mismatch:
            self._mismatches += 1

    @property
    def step_s(self) -> float:
        """The duration of the longer of the last two committed steps, or 0 before the first commit."""
        return max(self._step_times_s)

    def check_retries(self, current: Round, failures: int) -> None:
        """Raise if training should give up after ``failures`` consecutive failed steps."""
        if isinstance(current.error, QuorumAbandoned) or current.is_trial or self.stop.requested.scope:
            return
        if self._mismatches >= MISMATCHES_MAX:
            self._mismatches = 0
            raise UsageError(f"the replicas repeatedly called different collectives: {current.error}")
        allowed = self.options.max_retries
        counted_failures = failures - self._excused_failures
        if self._was_deferred:
            counted_failures -= 1
        if allowed is not None and counted_failures > allowed:
            raise ProcGuardError(
                f"{failures} steps in a row did not commit, more than max_retries={allowed} allows; the last "
                f"error was: {current.error}"
            )

    # --- blocked steps, on the failure-handling thread ----------------------------------------------

    def is_stalled(self, idle_s: float) -> bool:
        """Whether a step that has made no progress for ``idle_s`` may have made its peers time out."""
        timeout_s = self.options.timeout.total_seconds()
        return idle_s >= min(self._step_times_s) + STALLED_TIMEOUT_FRACTION * timeout_s

    def should_abandon(self, current: Round, waited_s: float) -> bool:
        """Whether to fail a round that has been blocked for ``waited_s``, so that this replica can stop.

        A collective can block for a long time on a peer that is saving, evaluating or hung. Failing the round
        unblocks this replica, which can then stop while it waits for the next quorum.
        """
        # The round has pending collectives. If even one has completed, the step is merely slow.
        have_peers_arrived = any(work.done() for work in tuple(current.pending))
        return not have_peers_arrived and waited_s >= STOP_DEADLINE_S + min(self._step_times_s)


def is_same_standing_quorum(first: Quorum, second: Quorum) -> bool:
    """Return whether two quorums are the same standing quorum.

    Compare the IDs and the sequence numbers (``formation``), because two quorums can share an ID.
    """
    return first.formation > 0 and (first.quorum_id, first.formation) == (second.quorum_id, second.formation)
