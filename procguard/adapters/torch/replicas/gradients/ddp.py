"""A fault-tolerant ``DistributedDataParallel`` that averages gradients across replicas during ``backward``.

PyTorch's DDP with a communication hook would not work here. Its constructor needs a working process group. It
also rebuilds its buckets after the first step, so a restarted replica would not match its peers. Here, the
buckets depend only on the parameters, and all replicas reduce them in the same order.

A peer's failure never raises inside autograd. Instead, the affected gradients are zeroed, and
``should_commit`` returns False.

Take six parameters in two buckets, whose gradients arrive in the order ``[f e d] [c b a]``:

1. For ``f``, ``Arrivals`` calls ``_on_arrival``. That creates the pass's ``Reduction``, which *watches* ``d``
   and ``a``, because they completed their buckets last time. The others are *muted*: they cost no Python
   call.
2. ``e`` is only logged. The call for ``d`` records both, and starts the first bucket's all-reduce. Likewise,
   ``a`` starts the second.
3. At the end of the pass, ``_finish`` sends any bucket that is still incomplete, and waits.
4. ``optimizer.step()`` leads to ``check_before_commit``, and then to ``on_commit`` or ``_on_discard``. These
   calls, like ``_awaits_repair``, come through ``loop_of(manager).models``, which lists all wrappers.

A job with one process has nothing to send. The last section of the class handles it.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import nn

from procguard.adapters.torch import internals
from procguard.adapters.torch.groups.rank_values import all_gather_values
from procguard.adapters.torch.model.parallelism import (
    compute_device,
    ddp_modules,
    describe,
    fsdp_units,
    ranks_share_gradients,
)
from procguard.adapters.torch.replicas.gradients.arrivals import Arrivals
from procguard.adapters.torch.replicas.gradients.averaged import AveragedParameters
from procguard.adapters.torch.replicas.gradients.backward_end import NO_BACKWARD, after_backward
from procguard.adapters.torch.replicas.gradients.bucket import Bucket, buckets_of, layout_of, pad
from procguard.adapters.torch.replicas.gradients.launch_order import LaunchOrder
from procguard.adapters.torch.replicas.gradients.local_pass import LocalPass
from procguard.adapters.torch.replicas.gradients.nonfinite import FiniteCheck
from procguard.adapters.torch.replicas.gradients.norms import GradientNorms
from procguard.adapters.torch.replicas.gradients.reduction import Reduction, num_extras_needed
from procguard.adapters.torch.replicas.gradients.running_statistics import RunningStatistics
from procguard.adapters.torch.replicas.gradients.stale import StaleGradients
from procguard.adapters.torch.replicas.loop.state import (
    backward_must_start_step,
    begin_step_after_backward,
    begin_step_before_forward,
    loop_of,
)
from procguard.aliases import keep_old_names
from procguard.arrays.dtensors import is_dtensor, local
from procguard.client.step.replica import Replica
from procguard.errors import UsageError

FIRST_BUCKET_MB = 1.0
BUCKET_CAP_MB = 25.0
"""PyTorch's DDP defaults. The first bucket is small so that communication starts early."""
TARGET_BUCKET_COUNT = 8
SMALL_BUCKET_MB = 4.0
"""``prepare``'s bucket count and minimum size. Keeps the last bucket, which overlaps with nothing, small."""
MEBIBYTE = 1 << 20


class WholeReplicaOptions(NamedTuple):
    """Options for a replica whose ranks all train one model and run backward in lockstep.

    Passing this enables three features: reordering buckets by gradient arrival, setting ``grad=None`` on
    unused parameters, and excluding a replica with non-finite gradients from the average.
    """

    local_group: Any
    """The process group for averaging within the replica. None if PyTorch's DDP or FSDP already does that."""
    overlaps: bool = True
    """Whether to overlap communication with the backward pass."""


class DistributedDataParallel(internals.GraphSplittingModule):
    """Averages gradients across replicas during ``backward``.

    Rank i averages with rank i of every other replica. Gradients are not averaged within a replica, because
    its ranks may hold different parts of a model. To average within the replica too, use ``prepare``. A
    trainable parameter that a backward pass does not reach gets a zero gradient. ``Optimizer.step`` also
    averages batch norm statistics; other buffers stay local and are copied only by healing.

    Wrap the model with the same layers frozen on all replicas, including after a resume. You may freeze or
    unfreeze layers later, if all replicas do so before the same step. To unfreeze a layer that was initially
    frozen, create the Manager with ``use_async_quorum=False``, so that a healing replica learns of the change
    before its backward pass. After adding parameters, wrap the model again.

    Gradients are views of the communication buckets, so no second copy is kept.

    Args:
        manager: this rank's ``Manager``.
        module: the model, on its device, with any other parallelism already applied.
        bucket_cap_mb: bucket size in MiB.
        whole_replica: set by ``prepare``.

    Raises:
        UsageError: the model has no trainable parameter, or a parameter is already wrapped.
    """

    def __init__(
        self,
        manager: Replica,
        module: nn.Module,
        bucket_cap_mb: float = BUCKET_CAP_MB,
        *,
        whole_replica: WholeReplicaOptions | None = None,
    ) -> None:
        super().__init__()
        if not bucket_cap_mb > 0:
            raise UsageError(f"bucket_cap_mb is {bucket_cap_mb!r}; use a size in MiB above 0")
        self.module = module
        self._manager = manager
        self._spans_replica = whole_replica is not None
        """Whether all ranks of the replica train this model in lockstep. See ``WholeReplicaOptions``."""
        self._local_group: Any = whole_replica.local_group if whole_replica else None
        self._bucket_cap_bytes = bucket_cap_mb * MEBIBYTE
        self._averaged = AveragedParameters(self, module)
        loop_of(manager).device = compute_device(self._averaged.tensors[0])
        self._torch_wrappers = ddp_modules(module)
        # An inner torch DDP overwrites the gradients at the end of the backward pass.
        self._overlaps = not self._torch_wrappers and (whole_replica is None or whole_replica.overlaps)
        self._ranks_verified = self._spans_replica

        # The buckets, which are rebuilt when the trained parameters change
        self._layout: list[tuple[object, ...]] = []
        self._buckets: list[Bucket] = []
        self._bucket_slots: dict[int, tuple[int, int]] = {}
        """Maps ``id(parameter)`` to ``(bucket index, index within the bucket)``."""
        self._units = fsdp_units(module)
        self._order = LaunchOrder() if self._spans_replica else None

        # The running backward pass
        self._backward_id = NO_BACKWARD
        self._reduction: Reduction | None = None
        self._is_synchronizing = True  # False inside ``no_sync``
        self._pass_only_accumulates = False

        # The current step
        self._arrived: set[int] = set()  # IDs of the parameters whose hook has fired
        self._finished_reduction: Reduction | LocalPass | None = None
        """Kept until the commit, because a reduction may defer checks that need a GPU sync."""
        self._reduction_started_step = 0  # this and the next are values of ``manager.steps_begun()``
        self._reduction_finished_step = 0
        self._gave_gradients_to_frozen = False

        self._stale = StaleGradients()
        self._statistics = RunningStatistics(module)
        self._norms = GradientNorms()
        self._finite: FiniteCheck | None = None
        description = describe(module)
        if getattr(manager, "on_nonfinite", "ignore") != "ignore":
            self._finite = FiniteCheck(manager, self._norms, ranks_finish_together=self._spans_replica)
            description += " with on_nonfinite='exclude'" if self._finite.exclusion_enabled else ""
        # All replicas must have this description. ``require_alike`` returns a function that withdraws it.
        weakref.finalize(self, manager.require_alike(description)).atexit = False
        self._install_hooks()
        # A single compiled graph would deliver all gradients at its end, too late to overlap with anything.
        if self._overlaps and not self._is_sharded:
            self.split_graphs(self._bucket_bytes())
        loop_of(manager).models.add(manager, self, self._norms)

    def _install_hooks(self) -> None:
        """Hook the parameters. A job with one process hooks only as many as it needs to notice a pass."""
        parameters = self._averaged.including_frozen()
        trained = self._averaged.tensors
        is_one_rank = self._spans_replica and not (dist.is_initialized() and dist.get_world_size() > 1)
        self._is_sharded = any(map(is_dtensor, parameters))
        is_plain = not (self._torch_wrappers or self._is_sharded)
        self._is_single_process = is_one_rank and is_plain and not getattr(self._manager, "has_peers", True)
        """Whether the job is one process with a plain model, whose gradients are checked but not sent."""
        self._has_two_hooks = self._is_single_process and self._overlaps
        """Whether only the first and last trained parameters have hooks. See the last section."""
        self._overlaps &= not self._is_single_process
        self._arrivals = Arrivals(self._on_arrival)
        if self._has_two_hooks:  # a frozen parameter's hook costs nothing until it may be needed
            parameters = [trained[0], trained[-1], *self._averaged.others(parameters)]
        self._arrivals.hook(parameters)

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        """Call the wrapped module."""
        # A forward call during backward is activation recomputation, so it must not abandon the reduction.
        if not torch.compiler.is_compiling() and internals.current_backward() == NO_BACKWARD:
            self._abandon_reduction()
            if self.module.training and torch.is_grad_enabled() and not self._is_retired:
                self._before_forward()
        return self.module(*args, **kwargs)

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """Accumulate gradients in a ``with`` block. The first ``backward`` after it averages the sum."""
        before = self._is_synchronizing
        self._is_synchronizing = False
        try:
            with ExitStack() as stack:
                for wrapper in self._torch_wrappers:
                    stack.enter_context(wrapper.no_sync())
                yield
        finally:
            self._is_synchronizing = before

    def reduce_gradients(self) -> None:
        """Average the current gradients. Call this in a step that skips ``backward``.

        Peers wait for this replica's gradients in every step. Gradients accumulated under ``no_sync`` are
        included, and missing ones count as zeros.
        """
        if any(wrapper.process_group.size() > 1 for wrapper in self._torch_wrappers):
            raise UsageError(
                "reduce_gradients() cannot replace the backward pass of torch's DDP; call "
                "(0 * loss).backward() instead, or pass the plain module to prepare()"
            )
        self._abandon_reduction()
        self._finish()

    def has_reduced(self) -> bool:
        """Return whether this step's gradients have been averaged."""
        return self._reduction_finished_step == self._manager.steps_begun()

    def requires_grad_flags(self) -> bytes:
        """Return which parameters are being trained, as one ``requires_grad`` flag per byte."""
        return self._averaged.flags()

    def set_requires_grad_flags(self, trained: bytes) -> None:
        """Apply a peer's ``requires_grad`` flags, and clear the gradients of frozen parameters."""
        self._averaged.set_flags(trained)

    def averages(self, parameter: torch.Tensor) -> bool:
        return id(parameter) in self._averaged.ids

    @property
    def _is_retired(self) -> bool:
        """Whether the Manager has shut down. The module is then local again, and may be wrapped again."""
        return getattr(self._manager, "is_shut_down", False)

    def _before_forward(self) -> None:
        begin_step_before_forward(self._manager)

    def _is_accumulating(self) -> bool:
        return not self._is_synchronizing

    # --- during the backward pass -------------------------------------------------------------------

    def _on_arrival(self, key: int) -> None:
        if (parameter := self._averaged.find(key)) is not None and not self._is_retired:
            self._record_muted()
            self._on_gradient(parameter)

    def _on_gradient(self, parameter: torch.Tensor) -> None:
        """Handle a gradient that is not muted: start the pass's reduction, and send any complete bucket."""
        key = id(parameter)
        self._pass_only_accumulates = self._is_accumulating()
        if not self._pass_only_accumulates and self._backward_id != internals.current_backward():
            self._schedule_finish()
        sends_during_pass = self._overlaps and not self._pass_only_accumulates
        if self._reduction is None:
            # Starting a step may load a peer's weights, so that waits for ``_finish``, without overlap.
            if sends_during_pass and not backward_must_start_step(self._manager):
                self._reduction = self._new_reduction()
            watched = self._reduction.watched() if self._reduction else ()
            self._arrivals.select(self._averaged.ids, excepted=watched)  # for ``mute``, below
        reduction = self._reduction if sends_during_pass else None
        if reduction is not None:
            reduction.use_current_stream(parameter)
        self._record([key])
        # ``_record`` may have just turned the overlap off.
        if reduction is not None and self._overlaps:
            newly_watched = reduction.ready(*self._bucket_slots[key])
            self._arrivals.deselect(newly_watched)
        # ``_record_muted`` has ended the muting. Mute the selected parameters until the next call.
        self._arrivals.mute(arrived=parameter)

    def _schedule_finish(self) -> None:
        """At the first gradient of a backward pass, have autograd call ``_backward_ended`` at its end."""
        if self._reduction is not None and self._reduction.step != self._manager.steps_begun():
            # ``forward`` normally abandons an earlier step's reduction, but not under ``torch.compile``.
            self._abandon_reduction()
        self._backward_id = internals.current_backward()
        after_backward(self._backward_ended)

    def _record_muted(self) -> None:
        if keys := self._arrivals.take():
            self._record(keys)

    def _record(self, keys: list[int]) -> None:
        self._stale.on_gradients(keys)
        if self._pass_only_accumulates:
            return
        self._arrived.update(keys)
        reduction = self._reduction if self._overlaps else None
        if reduction is not None and not reduction.record(map(self._bucket_slots.__getitem__, keys)):
            self._overlaps = False
            reduction.retry(
                "a parameter received two gradients in one backward pass, as a shared layer does with "
                "use_reentrant=True; later steps will average gradients after backward instead"
            )

    def _new_reduction(self) -> Reduction:
        self._run_deferred_checks()
        self._prepare_buckets()
        self._reduction_started_step = self._manager.steps_begun()
        return Reduction(
            self._manager, self._buckets, self._statistics, self._local_group, self._finite, self._order
        )

    def _prepare_buckets(self) -> None:
        has_changed = self._averaged.update(self._manager)
        layout = layout_of(self._averaged.tensors)
        if has_changed or layout != self._layout:
            self._layout = layout
            loop_of(self._manager).device = compute_device(self._averaged.tensors[0])
            self._buckets = self._new_buckets()
            self._bucket_slots = {
                id(parameter): (number, index)
                for number, bucket in enumerate(self._buckets)
                for index, parameter in enumerate(bucket.parameters)
            }
        for bucket in self._buckets:
            bucket.begin()

    def _new_buckets(self) -> list[Bucket]:
        # FSDP delivers the gradients of one unit together, so keep them adjacent.
        parameters = sorted(self._averaged.tensors, key=lambda parameter: self._units.get(id(parameter), -1))
        ranks = 1 if self._local_group is None else self._local_group.size()
        num_extras = num_extras_needed(self._finite, self._order, ranks)
        buckets = buckets_of(
            parameters, FIRST_BUCKET_MB * MEBIBYTE, self._bucket_bytes(), self._spans_replica, num_extras
        )
        if self._spans_replica:
            pad(buckets, ranks)
        return buckets

    def _bucket_bytes(self) -> float:
        if not self._spans_replica:
            return self._bucket_cap_bytes
        total_bytes: int = sum(local(tensor).nbytes for tensor in self._averaged.tensors)
        return min(self._bucket_cap_bytes, max(SMALL_BUCKET_MB * MEBIBYTE, total_bytes / TARGET_BUCKET_COUNT))

    # --- at the end of the backward pass ------------------------------------------------------------

    def _backward_ended(self) -> None:
        # Each nested (reentrant) backward queues this callback, but it must run only once.
        if self._backward_id != NO_BACKWARD:
            self._backward_id = NO_BACKWARD
            self._finish()

    def _finish(self) -> None:
        """Complete the reduction of a backward pass, and start the step first if the loop has not."""
        self._record_muted()
        if backward_must_start_step(self._manager):
            begin_step_after_backward(self._manager)
        reduction: Reduction | LocalPass
        if self._is_single_process:
            self._run_deferred_checks()
            self._averaged.update(self._manager)
            reduction = LocalPass(self._manager, self._averaged.tensors, self._statistics, self._finite)
        else:
            reduction = self._reduction or self._new_reduction()
            self._reduction = None
        # Remove the gradients that only a discarded step has created, or else weight decay and momentum would
        # change an unused parameter.
        if not self.has_reduced():
            self._stale.drop()
        reduction.finish()
        # This step may be discarded too, so its new gradients count as stale until it commits. That relies on
        # hooks, which PyTorch's DDP does not fire when it sets gradients.
        if self._spans_replica and not (self._torch_wrappers or self._is_single_process):
            self._stale.mark(self._averaged.tensors)
        self._finished_reduction = reduction
        # A replica that is still loading a peer's state contributes nothing, and receives averages even for
        # frozen parameters, which that state may unfreeze. ``on_commit`` clears those that stay frozen.
        self._gave_gradients_to_frozen = reduction.is_non_participant
        self._reduction_finished_step = self._manager.steps_begun()

    def _abandon_reduction(self) -> None:
        self._backward_id = NO_BACKWARD
        reduction = self._reduction
        self._reduction = None
        self._record_muted()
        if reduction is not None:
            reduction.abort()

    # --- in optimizer.step() ------------------------------------------------------------------------

    def end_failed_step(self) -> None:
        """Run the intra-replica collectives that a failed step skipped, so that other ranks do not hang."""
        if self._local_group is None or self._manager.errored() is None or self.has_reduced():
            return
        if self._reduction_started_step != self._manager.steps_begun():
            self._abandon_reduction()
        elif self._reduction is None:
            return  # the reduction was abandoned midway, so it is unknown which collectives remain
        self._backward_id = NO_BACKWARD
        self._finish()

    def _awaits_repair(self) -> bool:
        """Return whether the step can commit only if the script replaces or drops its NaN gradients."""
        if self._finite is None or not loop_of(self._manager).script_may_repair:
            return False
        self._finish_missed_backward()
        self._run_deferred_checks()
        awaits = self._finite.awaits_repair
        return any(all_gather_values(awaits)) if self._is_sharded else awaits  # a NaN may be in one shard

    def check_before_commit(self) -> None:
        """Run the reduction's deferred checks. Raises ``UsageError`` if a gradient was not averaged."""
        self._finish_missed_backward()
        finished = self._finished_reduction
        # If only some gradients have changed since the check, another backward pass has missed both hooks.
        if self._has_two_hooks and isinstance(finished, LocalPass) and finished.may_be_outdated():
            self._hook_all_and_finish()
        self._run_deferred_checks()
        if self._finite is not None:
            self._finite.check_repair(self._averaged.tensors)
        self._check_parameters()
        self._check_ranks()

    def _run_deferred_checks(self) -> None:
        finished = self._finished_reduction
        self._finished_reduction = None
        if finished is not None and finished.step == self._manager.steps_begun():
            finished.sync_before_commit()

    def _check_parameters(self) -> None:
        arrived = self._arrived
        self._arrived = set()
        # A replaced parameter has no hook, so the search for one is needed only if a hook did not fire.
        expected = 1 if self._has_two_hooks else len(self._averaged.ids)
        if len(arrived) < expected:
            self._averaged.check_not_replaced(self.module)

    def _check_ranks(self) -> None:
        """Raise ``UsageError`` if the replica's ranks get different data, but do not average gradients."""
        ranks = loop_of(self._manager).data_ranks
        if ranks == 1 or self._ranks_verified:
            return
        # None means that this step could not tell, so the check runs again in the next step.
        shared = ranks_share_gradients(self.module, ranks, self._manager.errored() is not None)
        self._ranks_verified = bool(shared)
        if shared is False:
            raise UsageError(
                f"the loader splits the data across {ranks} ranks per replica, but DistributedDataParallel "
                "only averages each rank with the same rank of other replicas; use "
                "procguard.adapters.torch.prepare(). If the ranks hold different parts of one model, pass "
                "group_rank=0 and group_world_size=1 to the loader"
            )

    def on_commit(self) -> None:
        """Apply the averaged batch norm statistics. Call this after a step has committed."""
        if self.has_reduced():
            self._statistics.apply()
            if self._order is not None:
                self._order.commit()
                self._stale.on_commit(self._averaged.tensors)
        if self._gave_gradients_to_frozen:
            for parameter in self._averaged.tensors:
                if not parameter.requires_grad:
                    parameter.grad = None

    # --- a job with one process ---------------------------------------------------------------------

    # ``LocalPass`` replaces the reduction, and only checks for NaN. That should happen at the end of the
    # backward pass, before the script clips. Any hook suffices to notice a pass, so only the first and last
    # trained parameters get one. (With several trained models, ``prepare`` turns ``overlaps`` off, and all
    # do.) A pass that reaches neither, such as one through a middle layer alone, is found in
    # ``optimizer.step()``.

    def _finish_missed_backward(self) -> None:
        """Before an update, check the gradients of a backward pass that has reached no hook."""
        if not self._has_two_hooks:
            return
        if self._manager.is_in_step():
            is_due = not self.has_reduced()
        else:
            is_due = loop_of(self._manager).models.may_have_run_forward()
        if is_due and any(parameter.grad is not None for parameter in self.module.parameters()):
            self._hook_all_and_finish()

    def _hook_all_and_finish(self) -> None:
        """Check gradients that the few hooks have missed, and hook all parameters from now on."""
        if not (self._is_accumulating() or (self._manager.is_in_step() and self._manager.errored())):
            self._has_two_hooks = False
            self._arrivals.hook(self._averaged.including_frozen())
            self._finish()
            self._norms.clear()  # the script may have clipped or unscaled the gradients

    def _on_discard(self) -> None:
        """In a job with one process, mark a discarded step's new gradients, and watch for their reuse."""
        if self._is_single_process:
            self._record_muted()
            self._arrivals.hook(self._stale.mark(self._averaged.tensors))


keep_old_names(__name__)
