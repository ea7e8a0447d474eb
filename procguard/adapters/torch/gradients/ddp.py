"""A fault-tolerant ``DistributedDataParallel`` that averages gradients across replicas during ``backward``.

PyTorch's DDP with a communication hook would not work here. Its constructor needs a working process group. It
also rebuilds its buckets after the first step, so a restarted replica would not match its peers. Here, the
buckets depend only on the parameters, and all replicas reduce them in the same order.

A peer's failure never raises inside autograd. Instead, the affected gradients are zeroed, and
``should_commit`` returns False.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.utils.weak import WeakTensorKeyDictionary

from procguard.adapters.torch import internals
from procguard.adapters.torch.gradients.backward_end import NO_BACKWARD, after_backward
from procguard.adapters.torch.gradients.bucket import Bucket, buckets_of, layout_of, pad
from procguard.adapters.torch.gradients.launch_order import LaunchOrder
from procguard.adapters.torch.gradients.nonfinite import FiniteCheck
from procguard.adapters.torch.gradients.norms import GradientNorms
from procguard.adapters.torch.gradients.reduction import Reduction, num_extras_needed
from procguard.adapters.torch.gradients.running_statistics import RunningStatistics
from procguard.adapters.torch.loop.state import (
    backward_must_start_step,
    begin_step_after_backward,
    begin_step_before_forward,
    loop_of,
)
from procguard.adapters.torch.model.parallelism import (
    compute_device,
    ddp_modules,
    describe,
    fsdp_units,
    ranks_share_gradients,
)
from procguard.aliases import keep_old_names
from procguard.client.healing.shards import local
from procguard.client.step.replica import Replica
from procguard.errors import UsageError

FIRST_BUCKET_MB = 1.0
BUCKET_CAP_MB = 25.0
"""PyTorch's DDP defaults. The first bucket is small so that communication starts early."""
TARGET_BUCKET_COUNT, SMALL_BUCKET_MB = 8, 4.0
"""``prepare``'s bucket count and minimum size. Keeps the last bucket, which overlaps with nothing, small."""
MEBIBYTE = 1 << 20
_owners: Any = WeakTensorKeyDictionary()
"""Maps each parameter to its wrapper. Not a parameter attribute, which would get pickled with it."""


class WholeReplicaOptions(NamedTuple):
    """Options for a replica whose ranks all train one model and run backward in lockstep.

    Passing this enables three features: reordering buckets by gradient arrival, setting ``grad=None`` on
    unused parameters, and excluding a replica with non-finite gradients from the average.
    """

    local_group: Any
    """The process group for averaging within the replica. None if PyTorch's DDP or FSDP already does that."""
    overlaps: bool = True
    """Whether to overlap communication with the backward pass."""


class DistributedDataParallel(nn.Module):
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
        self._local_group: Any = whole_replica.local_group if whole_replica else None
        self._bucket_cap_bytes = bucket_cap_mb * MEBIBYTE
        parameters = list(module.parameters())
        self._all_parameters = [weakref.ref(parameter) for parameter in parameters]
        self._initially_frozen = [
            weakref.ref(parameter) for parameter in parameters if not parameter.requires_grad
        ]
        """The references are weak, so that a parameter is freed if the model drops it."""
        self._averaged = [parameter for parameter in parameters if parameter.requires_grad]
        """Trainable at construction or now. A restarted replica cannot know what was trained in between."""
        self._register_as_owner()
        loop_of(manager).device = compute_device(self._averaged[0])
        self._layout: list[tuple[object, ...]] = []
        self._buckets: list[Bucket] = []
        self._bucket_slots: dict[int, tuple[int, int]] = {}
        """Maps ``id(parameter)`` to ``(bucket index, index within the bucket)``."""
        self._units = fsdp_units(module)
        self._order = LaunchOrder() if self._spans_replica else None
        self._reduction: Reduction | None = None
        self._finished_reduction: Reduction | None = None
        """Kept until the commit, because a reduction may defer checks that need a GPU sync."""
        self._backward_id = NO_BACKWARD
        self._arrived: set[int] = set()  # IDs of the parameters whose hook has fired in this step
        self._stale = _StaleGradients()
        self._torch_wrappers = ddp_modules(module)
        # An inner torch DDP overwrites the gradients at the end of the backward pass.
        self._overlaps = not self._torch_wrappers and (whole_replica is None or whole_replica.overlaps)
        self._ranks_verified = self._spans_replica
        self._reduction_started_step = self._reduction_finished_step = 0  # as ``manager.steps_begun()``
        self._gave_gradients_to_frozen = False
        """A heal after the backward pass may unfreeze parameters, which then need the averaged gradients."""
        self._is_synchronizing = True
        self._statistics = RunningStatistics(module)
        self._norms = GradientNorms()
        self._finite: FiniteCheck | None = None
        description = describe(module)
        if getattr(manager, "on_nonfinite", "ignore") != "ignore":
            self._finite = FiniteCheck(manager, self._norms, ranks_finish_together=self._spans_replica)
            description += " with on_nonfinite='exclude'" if self._finite.exclusion_enabled else ""
        weakref.finalize(self, manager.require_alike(description)).atexit = False
        ready = weakref.WeakMethod(self._on_gradient)  # the hooks must not keep this wrapper alive
        for parameter in parameters:
            _register_grad_hook(parameter, partial(_call_if_alive, ready))
        loop_of(manager).models.add(manager, self, self._norms)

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
        before, self._is_synchronizing = self._is_synchronizing, False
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

    def check_before_commit(self) -> None:
        """Run the reduction's deferred checks. Raises ``UsageError`` if a gradient was not averaged."""
        self._run_deferred_checks()
        self._check_parameters()
        self._check_ranks()

    def on_commit(self) -> None:
        """Apply the averaged batch norm statistics. Call this after a step has committed."""
        if self.has_reduced():
            self._statistics.apply()
            if self._order is not None:
                self._order.commit()
                self._stale.on_commit(self._averaged)
        if self._gave_gradients_to_frozen:
            for parameter in self._averaged:
                if not parameter.requires_grad:
                    parameter.grad = None

    def has_reduced(self) -> bool:
        """Return whether this step's gradients have been averaged."""
        return self._reduction_finished_step == self._manager.steps_begun()

    def requires_grad_flags(self) -> bytes:
        """Return which parameters are being trained, as one ``requires_grad`` flag per byte."""
        known = [reference() for reference in self._all_parameters]
        return bytes(parameter is not None and parameter.requires_grad for parameter in known)

    def set_requires_grad_flags(self, trained: bytes) -> None:
        """Apply a peer's ``requires_grad`` flags, and clear the gradients of frozen parameters."""
        for reference, is_trained in zip(self._all_parameters, trained, strict=True):
            if (parameter := reference()) is not None:
                parameter.requires_grad_(bool(is_trained))
                if not is_trained:
                    parameter.grad = None

    def averages(self, parameter: torch.Tensor) -> bool:
        return id(parameter) in self._bucket_slots

    @property
    def _is_retired(self) -> bool:
        """Whether the Manager has shut down. The module is then local again, and may be wrapped again."""
        return getattr(self._manager, "is_shut_down", False)

    def _before_forward(self) -> None:
        begin_step_before_forward(self._manager)

    def _is_accumulating(self) -> bool:
        return not self._is_synchronizing

    def _on_gradient(self, parameter: torch.Tensor) -> None:
        self._stale.on_gradient(parameter)
        if self._is_accumulating():
            return
        if id(parameter) not in self._bucket_slots and wrapper_of(parameter) not in (None, self):
            return  # another wrapper averages this parameter
        self._arrived.add(id(parameter))
        if self._backward_id != internals.current_backward():
            if self._reduction is not None and self._reduction.step != self._manager.steps_begun():
                # ``forward`` normally abandons an earlier step's reduction, but not under ``torch.compile``.
                self._abandon_reduction()
            self._backward_id = internals.current_backward()
            after_backward(self._backward_ended)
        if not self._overlaps or (self._reduction is None and backward_must_start_step(self._manager)):
            return
        reduction = self._reduction = self._reduction or self._new_reduction()
        if reduction.is_gradient_pending(*self._bucket_slots[id(parameter)]):
            reduction.ready(*self._bucket_slots[id(parameter)])
        else:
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

    def _run_deferred_checks(self) -> None:
        finished, self._finished_reduction = self._finished_reduction, None
        if finished is not None and finished.step == self._manager.steps_begun():
            finished.sync_before_commit()

    def _check_parameters(self) -> None:
        """Raise if a parameter was replaced after wrapping, because its gradient would not be averaged."""
        arrived, self._arrived = self._arrived, set()
        if len(arrived) >= len(self._averaged):
            return
        present = dict(self.module.named_parameters())
        if {id(each) for each in self._averaged} <= {id(each) for each in present.values()}:
            return
        for name, parameter in present.items():
            if parameter.grad is not None and wrapper_of(parameter) is None:
                raise UsageError(
                    f"parameter {name!r} was replaced after the model was wrapped, so its gradient is not "
                    "averaged; apply fully_shard and similar changes first, then call "
                    "procguard.adapters.torch.prepare()"
                )

    def _check_ranks(self) -> None:
        ranks = loop_of(self._manager).data_ranks
        if ranks == 1 or self._ranks_verified:
            return
        shared = ranks_share_gradients(self.module, ranks, self._manager.errored() is not None)
        self._ranks_verified = bool(shared)
        if shared is False:
            raise UsageError(
                f"the loader splits the data across {ranks} ranks per replica, but DistributedDataParallel "
                "only averages each rank with the same rank of other replicas; use "
                "procguard.adapters.torch.prepare(). If the ranks hold different parts of one model, pass "
                "group_rank=0 and group_world_size=1 to the loader"
            )

    def _register_as_owner(self) -> None:
        if not self._averaged:
            raise UsageError(f"{type(self.module).__name__} has no parameter that requires a gradient")
        if any(wrapper_of(parameter) is not None for parameter in self._averaged):
            raise UsageError(
                f"a parameter of this {type(self.module).__name__} is in another "
                "DistributedDataParallel, and would be averaged twice; wrap one module that contains "
                "both, or delete the other wrapper first"
            )
        for parameter in self._averaged:
            _owners[parameter] = weakref.ref(self)

    def _track_unfrozen_parameters(self) -> None:
        """``_averaged`` must keep the model's order, because gradients arrive in the reverse of it."""
        frozen = [parameter for reference in self._initially_frozen if (parameter := reference()) is not None]
        changed = [each for each in frozen if each.requires_grad is not (id(each) in self._bucket_slots)]
        changed = [each for each in changed if wrapper_of(each) in (None, self)]
        if not changed:
            return
        if self._manager.use_async_quorum:
            raise UsageError(
                "a layer that was frozen when the model was wrapped now requires gradients, which a "
                "healing replica must know before its backward pass; create the Manager with "
                "use_async_quorum=False"
            )
        for parameter in changed:
            if parameter.requires_grad:
                _owners[parameter] = weakref.ref(self)
            else:
                del _owners[parameter]
        known = [parameter for reference in self._all_parameters if (parameter := reference()) is not None]
        self._averaged = [parameter for parameter in known if wrapper_of(parameter) is self]
        self._layout = []

    def _prepare_buckets(self) -> None:
        self._track_unfrozen_parameters()
        layout = layout_of(self._averaged)
        if layout != self._layout:
            self._layout = layout
            loop_of(self._manager).device = compute_device(self._averaged[0])
            self._buckets = self._new_buckets()
            self._bucket_slots = {
                id(parameter): (number, index)
                for number, bucket in enumerate(self._buckets)
                for index, parameter in enumerate(bucket.parameters)
            }
        for bucket in self._buckets:
            bucket.begin()

    def _new_buckets(self) -> list[Bucket]:
        parameters = sorted(self._averaged, key=lambda each: self._units.get(id(each), -1))
        ranks = 1 if self._local_group is None else self._local_group.size()
        cap_bytes = self._bucket_cap_bytes
        if self._spans_replica:
            total_bytes = sum(local(each).nbytes for each in parameters)
            cap_bytes = min(cap_bytes, max(SMALL_BUCKET_MB * MEBIBYTE, total_bytes / TARGET_BUCKET_COUNT))
        num_extras = num_extras_needed(self._finite, self._order, ranks)
        buckets = buckets_of(
            parameters, FIRST_BUCKET_MB * MEBIBYTE, cap_bytes, self._spans_replica, num_extras
        )
        if self._spans_replica:
            pad(buckets, ranks)
        return buckets

    def _abandon_reduction(self) -> None:
        self._backward_id = NO_BACKWARD
        reduction, self._reduction = self._reduction, None
        if reduction is not None:
            reduction.abort()

    def _backward_ended(self) -> None:
        # Each nested (reentrant) backward queues this callback, but it must run only once.
        if self._backward_id != NO_BACKWARD:
            self._backward_id = NO_BACKWARD
            self._finish()

    def _finish(self) -> None:
        if backward_must_start_step(self._manager):
            begin_step_after_backward(self._manager)
        reduction, self._reduction = self._reduction or self._new_reduction(), None
        if not self.has_reduced():
            self._stale.drop(self._averaged)
        reduction.finish()
        # Tracking stale gradients relies on hooks, which PyTorch's DDP does not fire when it sets gradients.
        if self._spans_replica and not self._torch_wrappers:
            self._stale.on_reduction(self._averaged)
        self._finished_reduction = reduction
        self._gave_gradients_to_frozen = reduction.is_non_participant
        self._reduction_finished_step = self._manager.steps_begun()


class _StaleGradients:
    """Removes the gradients that a discarded step left behind.

    A discarded step may give ``grad`` to a parameter that had none, and ``zero_grad(set_to_none=False)`` only
    zeroes that gradient. Weight decay and momentum would then change the parameter even if no step used it.
    """

    def __init__(self) -> None:
        self._committed: set[int] = set()
        self._uncommitted: set[int] = set()

    def on_gradient(self, parameter: torch.Tensor) -> None:
        self._uncommitted.discard(id(parameter))

    def on_reduction(self, parameters: Sequence[torch.Tensor]) -> None:
        self._uncommitted = set(map(id, parameters)) - self._committed

    def on_commit(self, parameters: Sequence[torch.Tensor]) -> None:
        self._committed, self._uncommitted = {id(each) for each in parameters if each.grad is not None}, set()

    def drop(self, parameters: Sequence[torch.Tensor]) -> None:
        """Reset the stale gradients. Call this before the step's first reduction finishes."""
        for parameter in parameters if self._uncommitted else ():
            if id(parameter) in self._uncommitted:
                parameter.grad = None


def wrapper_of(parameter: torch.Tensor) -> DistributedDataParallel | None:
    found = _owners.get(parameter)
    wrapper: DistributedDataParallel | None = found and found()
    return None if wrapper is None or wrapper._is_retired else wrapper


def _register_grad_hook(parameter: torch.Tensor, hook: Callable[[torch.Tensor], None]) -> None:
    """A frozen parameter may be unfrozen later. PyTorch rejects a hook on it, so unfreeze it briefly."""
    may_be_trained = parameter.is_floating_point() or parameter.is_complex()  # skip quantized weights
    if may_be_trained and not parameter.is_inference():
        is_trained = parameter.requires_grad
        parameter.requires_grad_().register_post_accumulate_grad_hook(hook)
        parameter.requires_grad_(is_trained)


def _call_if_alive(ready: weakref.WeakMethod[Any], parameter: torch.Tensor) -> None:
    if (present := ready()) is not None and not present.__self__._is_retired:
        present(parameter)


keep_old_names(__name__)
