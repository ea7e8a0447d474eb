"""The ``Manager`` methods that a training loop calls within a step: collectives, queries and state hooks.

The base class ``StepDriver`` starts and ends steps. ``Manager`` adds the connection to the lighthouse.

Suppose that a step's quorum has the *members* A, B and C, and that C heals in it. Only the gradients of A and
B count. They are the *participants* (torchft's word), which ``StepMachine`` calls *contributors*. All three
call ``allreduce``: C sends zeros, and each divides the sum by 2.

Most other methods forward to an object of ``StepDriver``: ``_state`` has the state dicts and counters,
``_abort`` the peers' failures, ``_recorder`` the step's report to the lighthouse, and ``_formation`` the
features that all members support. ``_machine.round``, or ``_round``, is the latest attempt at a step. Three
accessors return it with a guarantee: ``_last_round`` that it exists, ``_current_round`` that it is in
progress, and ``_formed_round`` that it has its quorum.

A *rehearsal* here is a local dry run of a step, with which a joining replica warms up without stalling its
peers. It is unrelated to ``--rehearse``. The round after it is *prestarted*: it has begun, but the loop has
yet to call ``start_quorum``.

A *quarantined* replica is one that the lighthouse has excluded as faulty. It runs *trial* steps alone, which
never commit.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import AbstractContextManager
from datetime import timedelta
from functools import cached_property, partial
from typing import Any

from procguard.aliases import keep_old_names
from procguard.client.healing.device import finish_writes
from procguard.client.step.catch_up import peers_of
from procguard.client.step.driver import StepDriver
from procguard.client.step.machine import Round, StepOptions, WorldSizeMode
from procguard.client.step.process_group import Work
from procguard.client.step.work import (
    CompletedWork,
    ManagedWork,
    WrappedFuture,
    counter_like,
    divide_in_place,
    fill_zeros,
    floating_point_views,
    is_finite,
    op_name,
    timeout_or_default,
    writable_view,
)
from procguard.containment.error_log import record_failed_step
from procguard.env import OnNonfinite
from procguard.errors import CollectiveError, ProcGuardError, UsageError, without_frames
from procguard.wire.messages import Divergence, Notice, Participant, Phase

__all__ = ["Replica", "StepOptions", "WorldSizeMode"]

_log = logging.getLogger(__name__)


class Replica(StepDriver):
    """The training loop's interface to one rank of a replica."""

    def allreduce(
        self,
        buffers: Any,
        op: Any = "avg",
        *,
        on_lost: Callable[[], None] | None = None,
        should_quantize: bool = False,
    ) -> Work:
        """Reduce arrays, tensors or DTensors in place across replicas. Thread-safe.

        Spare replicas and healing replicas contribute zeros. The returned work never raises: after
        a failure or timeout, ``should_commit`` returns False. By default, the collective works on a temporary
        copy, so a failure leaves the buffers unchanged.

        Args:
            buffers: one array or tensor, or a sequence of them. Each rank reduces its shard of a DTensor.
            op: "sum", "avg", "max", "min", or the matching ``ReduceOp``. "avg" divides by the number of
                participants, not counting those that ``on_nonfinite`` excludes.
            on_lost: pass this callback to avoid the temporary copy. A failed collective may then keep writing
                to ``buffers``, so the caller must never use them again. ``on_lost`` is called after such a
                failure, so that the caller can allocate new buffers. It runs on the thread that waits for the
                work or calls ``should_commit``.
            should_quantize: ignored, and accepted only for compatibility with torchft. The buffers are always
                reduced in their own precision.

        Raises:
            UsageError: the buffers or ``op`` are unsupported. The step does not commit.
        """
        current = self._current_round("allreduce")
        if current.error is not None or current.is_rehearsal:
            return CompletedWork(buffers, self._pg.foreign_future)
        if not current.has_awaited_quorum:
            self.wait_quorum()
        if current.error is not None:
            return CompletedWork(buffers, self._pg.foreign_future)
        views: Sequence[Any] = buffers if isinstance(buffers, (list, tuple)) else [buffers]
        views = [writable_view(buffer) for buffer in views]
        op = op_name(op)
        try:
            if not self.is_participating():
                # With a batch, this replica counts in its peers' divisor, so zeros would bias the average.
                if op == "avg" and self.batch_number() is not None:
                    raise ProcGuardError("this replica could not heal, so the average would lack its share")
                fill_zeros(views)
            count = None  # if set, the all-reduce also counts the replicas with finite gradients in it
            if op == "avg" and self.on_nonfinite != "ignore":
                count = self._apply_nonfinite_policy(views)
            # A quarantined replica has no peers to reduce with. Unlike a rehearsal, it needs the check above,
            # because its step tests whether it is still faulty.
            if current.is_trial:
                return CompletedWork(buffers, self._pg.foreign_future)
            extra: dict[str, Any] = {} if on_lost is None else {"in_place": True}
            # The backend then verifies that all members of the collective are at the same step.
            if self._formation.checks_steps:
                extra["step"] = self.current_step()
            # Sum and divide later, because the backend's average would count the replicas that contribute
            # zeros.
            work = self._pg.allreduce(
                views if count is None else [*views, count], "sum" if op == "avg" else op, **extra
            )
        except UsageError as error:
            # Fail the step, so that it cannot commit with unreduced buffers if the caller catches the error.
            self._fail(current, UsageError(str(error)))
            raise
        except Exception as error:  # noqa: BLE001 - backend errors and read-only buffers fail the step
            record_failed_step(error)
            self._fail(
                current, without_frames(error), from_training_loop=not isinstance(error, ProcGuardError)
            )
            return CompletedWork(buffers, self._pg.foreign_future)
        divisor = len(self._contributors()) if op == "avg" else 1
        finish = partial(_divide, views, divisor) if divisor > 1 else None
        if count is not None:
            finish = partial(self._divide_by_count, current, views, count)
        managed = ManagedWork(
            work,
            buffers,
            timeout=self._options.timeout,
            finish=finish,
            on_error=partial(self._fail, current),
            wait_context=partial(self._phases.during, Phase.COLLECTIVE),
            convert=self._pg.foreign_future,
            replace_buffers=on_lost,
        )
        current.pending.append(managed)
        current.has_reduced = current.has_reduced or bool(views)
        return managed

    def _apply_nonfinite_policy(self, buffers: Sequence[Any]) -> Any:
        """Check the buffers for NaN and infinity, and apply the ``on_nonfinite`` policy.

        For "exclude", returns a one-element buffer whose all-reduced sum is the divisor for the average.
        """
        checked = floating_point_views(buffers)
        is_included = all(map(is_finite, checked))
        excludes = self.on_nonfinite == "exclude"
        if not is_included:
            action = "they are excluded" if excludes else "on_nonfinite='exclude' would exclude them"
            step = self.current_step()
            _log.warning("Replica %s has non-finite values in step %d; %s", self._replica_id, step, action)
        if not excludes or not checked:
            return None
        if not is_included:
            self.report_nonfinite()
            fill_zeros(buffers)
        return counter_like(checked[0], int(is_included and self.is_participating()))

    def _divide_by_count(self, current: Round, buffers: Sequence[Any], count: Any) -> None:
        if included := int(count[0]):
            _divide(buffers, included)
        else:
            self._fail(
                current, FloatingPointError("non-finite values on all replicas"), from_training_loop=True
            )

    def reduce_between_steps(self, buffer: Any, op: str, timeout: timedelta | None = None) -> bool:
        """All-reduce ``buffer`` in place without starting a step.

        Returns False on failure instead of raising.

        Uses the quorum of the current or most recent step, so replicas that joined later do not participate.
        All replicas must call this at the same point in the training loop.
        """
        current = self._round
        limit = timeout or self._options.timeout
        if current is None or self._closed:
            return False
        trains_with_peers = not (current.is_prestarted or current.is_trial)
        if not trains_with_peers or current.error is not None:
            return False
        request_error = current.formed.exception()  # waits for the quorum
        if request_error is not None or current.quorum is None:
            return False
        # A replica that failed to commit the last step cannot take part in the all-reduce. Abort the quorum
        # so that the peers do not wait for this replica.
        if current.concluded and not current.has_committed:
            self._abort.abort_quorum(
                current.quorum.quorum_id, "this replica has no part in an exchange between steps"
            )
        if self._abort.was_aborted(current.quorum.quorum_id.packed):
            return False
        # Keep a failure notification from replacing the quorum during the collective.
        current.pin_quorum()
        extra: dict[str, Any] = {"step": self.current_step()} if self._formation.checks_steps else {}
        try:
            with self._phases.during(Phase.COLLECTIVE):
                self._pg.allreduce([buffer], op, **extra).wait(limit)
        except CollectiveError as error:
            _log.info("An exchange between steps failed: %s", error)
            self._abort.abort_quorum(current.quorum.quorum_id, "an exchange between steps failed")
            return False
        return True

    def heal_again(self, reason: str) -> None:
        """Discard the current step, and load a peer's state in the next one.

        Does not count toward quarantine.
        """
        self._fail(self._current_round("heal_again"), ProcGuardError(reason), is_routine=True)
        self.distrust_state()

    def distrust_state(self) -> None:
        """Force a heal when the next step starts, even if this replica is not behind its peers."""
        # At the same step, the state from the later quorum wins, so 0 makes this one look outdated.
        self._state.progress = self._state.progress._replace(committed_in=0)
        self._machine.state_replaced()

    def abandon_step(self) -> None:
        """Discard the current step at the next ``start_quorum``, without reporting a failure.

        Call this method if a step was started but will not be completed, for example because the script
        fetched a batch only to inspect it.
        """
        self._current_round("abandon_step").fail(ProcGuardError("the step was abandoned"))

    def sit_out(self) -> None:
        """Make the next iteration of the training loop a dry run, which neither communicates nor commits.

        Use this to advance this replica's loop by one iteration when it is out of phase with its peers, for
        example in a loop that alternates between two models. The peers wait until the dry run is over.
        """
        quorum = self._last_round("sit_out").quorum
        if quorum is not None and len(quorum.participants) > 1:
            self._rehearse_next_step(quorum)

    @cached_property
    def on_nonfinite(self) -> OnNonfinite:
        """What happens to NaN and infinite gradients: "ignore", "warn" or "exclude"."""
        return self._options.on_nonfinite

    def report_nonfinite(self) -> None:
        """Report that this replica's gradients were excluded from this step as non-finite. Thread-safe.

        A replica that reports non-finite gradients in several consecutive steps is quarantined, unless the
        other replicas report them too.
        """
        self._recorder.mark_nonfinite()

    def report_samples(self, indices: Sequence[int]) -> None:
        """Record the dataset indices of this step's batch.

        If the step fails with ``report_error``, another replica retries the batch to find out whether the
        data is at fault (see ``bad_batches``). For the retry to work, the script must train on the batch that
        ``batch_number()`` assigns to this replica in each step.
        """
        self._recorder.add_samples(indices)

    def bad_batches(self, suspected: bool = False) -> dict[int, str]:
        """Return this step's bad batches as ``{batch number: description}``. Waits for the quorum.

        A batch is bad if it fails regardless of which replica runs it. All replicas get the same result.

        Args:
            suspected: also include batches that keep failing while the whole job makes no progress. In that
                case the data may not be at fault.
        """
        quorum = self._formed_round().quorum
        bad = quorum.directive.bad_batches if quorum and quorum.directive else ()
        first = self.batches_committed()
        return {
            batch.number: batch.text
            for batch in bad
            if batch.number >= first and (batch.is_certain or suspected)
        }

    def wrap_future(self, future: Any, default: Any, timeout: timedelta | None = None) -> Any:
        """Return a future that, on error, fails the current step and resolves to ``default``.

        ``should_commit`` waits for it, as for a collective.

        Args:
            future: a ``concurrent.futures`` future or, with a torch process group, a ``torch.futures`` one.
                The result has the same type.
            default: the value after an error.
            timeout: how long to wait for ``future`` before the step fails. Default: the Manager's
                ``timeout``.
        """
        current = self._round
        wrapped = WrappedFuture(
            future,
            default,
            timeout=timeout_or_default(self._options.timeout, "timeout", timeout),
            on_error=partial(self._fail, current) if current else lambda error: None,
            wait_context=partial(self._phases.during, Phase.COLLECTIVE),
        )
        if current is not None:
            current.pending.append(wrapped)
        plain = wrapped.get_future()
        return plain if isinstance(future, Future) else self._pg.foreign_future(plain, default)

    def has_healed(self) -> bool:
        """Return whether this replica loaded a peer's state in the current or most recent step."""
        return self._round is not None and self._round.has_healed

    def is_rehearsing(self) -> bool:
        """Return whether this is a local, uncommitted warm-up step before joining the job.

        See ``catch_up``.
        """
        return self._round is not None and self._round.is_rehearsal

    def batches_committed(self) -> int:
        """Return the number of batches in all committed steps, summed over replicas."""
        return self._state.progress.batches

    def batch_number(self) -> int | None:
        """Return the job-wide index of this replica's batch in this step. Waits for the quorum.

        Selecting data by this index neither skips nor repeats samples. Returns None for a spare replica, and
        for a replica that heals during the step. A replica that was assigned an index keeps it even if
        healing fails, so use ``is_participating`` to check whether this replica's gradients count.
        """
        index = self._machine.batch_index(self._formed_round())
        return None if index is None else self.batches_committed() + index

    def num_participants(self) -> int:
        """Return the number of participating replicas, or 0 before the first step. Waits for the quorum."""
        return 0 if self._machine.round is None else len(self._machine.contributors(self._formed_round()))

    def participating_rank(self) -> int | None:
        """Return this replica's rank among the participants, or None. Waits for the quorum."""
        if self._machine.round is None:
            return None
        current = self._last_round("participating_rank")
        if not current.has_awaited_quorum:
            self.wait_quorum()
        me = self._plan().replica_rank
        contributors = self._machine.contributors(current)
        return None if current.behind or me not in contributors else contributors.index(me)

    def members(self) -> tuple[Participant, ...]:
        """Return the replicas that will be up to date after this step. Waits for the quorum.

        They are ordered by rank, with replicas that heal in this step or have diverged last. Empty before the
        first step.
        """
        if self._round is None:
            return ()
        self.wait_quorum()
        return self._members_of(self._round)

    def _members_of(self, current: Round) -> tuple[Participant, ...]:
        quorum = current.quorum
        plan = current.plan
        assert quorum is not None and plan is not None
        # ``outvoted`` replicas differ from the majority's state, and ``waiting`` ones heal in a later step.
        ranks = dict.fromkeys((*plan.contributors, *range(plan.replica_world_size)))
        ordered = sorted(ranks, key=plan.outvoted.__contains__) if plan.outvoted else ranks
        return tuple([quorum.participants[rank] for rank in ordered if rank not in plan.waiting])

    def quorum_id(self) -> int:
        """Return the ID of this step's quorum. Waits for the quorum.

        The ID changes when the quorum's membership changes, and after any member has failed to commit a step.
        """
        quorum = self._formed_round().quorum
        assert quorum is not None
        return quorum.quorum_id.packed

    def is_participating(self) -> bool:
        """Return whether this replica contributes gradients to this step. Waits for the quorum."""
        return self.participating_rank() is not None

    def is_in_step(self) -> bool:
        """Return whether ``start_quorum`` was called and ``should_commit`` has not finished."""
        current = self._machine.round
        return current is not None and not (current.concluded or current.is_prestarted)

    def has_voted(self) -> bool:
        """Return whether any step of this process has reached ``should_commit``."""
        return self._has_voted

    def steps_begun(self) -> int:
        """Return the number of steps started, including those that did not commit."""
        machine = self._machine
        if machine.round is not None and machine.round.is_prestarted:
            return machine.steps_begun - 1  # the training loop has not started that round yet
        return machine.steps_begun

    @property
    def use_async_quorum(self) -> bool:
        """Whether the quorum forms during the forward pass."""
        return self._options.use_async_quorum

    _use_async_quorum = use_async_quorum  # torchft's DiLoCo reads this name

    def replica_id(self) -> str:
        """The name of this replica."""
        return self._replica_id

    def listening_pids(self) -> list[int]:
        """Return the PIDs of the helper processes that receive failure notifications for this rank.

        There is typically one, or none if ``proactive_recovery`` is off.
        """
        return self._membership.listening_pids

    def errored(self) -> Exception | None:
        """Return the first error of this step, or None."""
        current = self._machine.round
        return current.error if current else None

    def failures(self) -> list[Notice]:
        """Return the notifications of peer failures and departures, oldest first."""
        return self._abort.failures()

    def receives_peer_failures(self) -> bool:
        """Return whether this replica currently receives notifications of peer failures.

        This requires ``proactive_recovery`` and a reachable lighthouse.
        """
        return self._membership.can_reuse_quorum and not self._membership.is_lighthouse_unreachable

    def on_failure(self, callback: Callable[[Notice], None]) -> None:
        """Call ``callback`` on a background thread whenever a peer fails or leaves.

        The callback must return quickly, because pending collectives are aborted only after it returns.
        Exceptions are logged.
        """
        self._abort.on_failure(callback)

    def divergences(self) -> list[Divergence]:
        """Return the divergences between replicas that ``check_state_every`` has detected, oldest first."""
        return self._state_check.divergences()

    def on_divergence(self, callback: Callable[[Divergence], None]) -> None:
        """Call ``callback`` on a background thread when replicas have diverged.

        The callback runs on every replica of the quorum. Exceptions are logged.
        """
        self._state_check.on_divergence(callback)

    def register_state_dict_fn(
        self, key: str, load_state_dict: Callable[[Any], None], state_dict: Callable[[], Any]
    ) -> None:
        """Register additional state under ``key``, to be transferred when a replica heals.

        If ``catch_up`` has already fetched a peer's state, ``load_state_dict`` is called immediately.
        """
        self._state.register(key, load_state_dict, state_dict)
        self._state.load_pending_parts()

    @property
    def order_seed(self) -> int | None:
        """The data loader's shuffle seed, if it was chosen at random. Healing copies it from the peer."""
        return self._state.order_seed

    @order_seed.setter
    def order_seed(self, seed: int) -> None:
        self._state.order_seed = seed

    @property
    def share_offset(self) -> int:
        """How far a change of ``global_batch_size`` has moved the data position. Healing copies it."""
        return self._state.share_offset

    def exclude_from_state_check(self, keys: Sequence[str]) -> None:
        """Exclude state dict keys from the comparison that ``check_state_every`` enables.

        Healing still overwrites these keys with the peer's values. In contrast, the keys in the Manager's
        ``may_differ`` argument are neither compared nor overwritten.
        """
        self._state_check.exclude(keys)

    def check_before_commit(self, check: Callable[[], None]) -> None:
        """Call ``check`` in every ``should_commit``.

        If ``check`` raises ``UsageError``, the step fails and ``should_commit`` raises that error.
        """
        self._commit_checks.append(check)

    def disallow_state_dict_read(self) -> None:
        """Block peers from reading this replica's state while the training loop modifies it.

        Within a step, this first waits for the peers that are already downloading the state.
        """
        current = self._round
        if current is not None and current.has_awaited_quorum and not current.concluded:
            # They read the live tensors, which streaming DiLoCo updates before the commit.
            peers = len(current.plan.destinations) if current.plan else 0
            if peers and (await_transfers := getattr(self._transport, "await_transfers", None)):
                with self._phases.during(Phase.HEAL):
                    await_transfers(peers, self._options.timeout)
        self._state.disallow_read()

    def allow_state_dict_read(self) -> None:
        """Undo ``disallow_state_dict_read``."""
        self._state.allow_read()

    def state_dict(self) -> dict[str, int]:
        """Return the step and batch counters. Save them in checkpoints along with the model."""
        return self._state.export_progress()

    def load_state_dict(self, state_dict: dict[str, int]) -> None:
        """Restore the counters returned by ``state_dict``."""
        self._state.load_progress(state_dict)
        self._state.cache_peer_state(None)
        self._state_replaced()
        if self._catch_up_quorum is not None and peers_of(self._catch_up_quorum):
            # This replica has fetched a running job's state at startup (``catch_up``), and the script has now
            # loaded a checkpoint over it. It must heal again, but warms up first to avoid stalling the peers.
            self._rehearse_next_step(self._catch_up_quorum)

    def require_alike(self, description: str) -> Callable[[], None]:
        """Require ``description`` to be identical on all replicas.

        Use this for settings such as the model's shapes, and call it in the same order on every replica. A
        replica that disagrees with the up-to-date replicas raises ``UsageError``, and the others continue.
        Returns a function that removes the requirement.
        """
        line = description.replace("\n", " ")
        self._required_settings.append(line)
        return partial(self._required_settings.remove, line)

    def report_progress(self) -> None:
        """Report progress from inside a long step, like ``procguard.client.report_progress``."""
        self._progress.report()

    def pause_progress(self, why: str) -> AbstractContextManager[None]:
        """Suspend hang detection in a ``with`` block, like ``procguard.client.pause_progress``."""
        return self._progress.pause(why)

    def waiting_for_peers(self) -> AbstractContextManager[None]:
        """Count the time in a ``with`` block as waiting in a collective rather than as compute time."""
        return self._phases.during(Phase.COLLECTIVE)

    @property
    def confirms_steps(self) -> bool:
        """Whether ``should_commit`` waits at a barrier for all replicas, instead of deciding on its own."""
        return self._pg.confirms_steps and self._formation.checks_steps

    def _formed_round(self) -> Round:
        current = self._last_round("wait_quorum")
        if not current.has_awaited_quorum:
            self.wait_quorum()
        return current

    def _contributors(self) -> tuple[int, ...]:
        assert self._machine.round is not None
        return self._machine.contributors(self._machine.round)


def _divide(buffers: Sequence[Any], divisor: int) -> None:
    divide_in_place(buffers, divisor)
    finish_writes(buffers)


keep_old_names(__name__)
