"""The model and optimizer wrappers that ``prepare`` returns.

The base classes in ``gradients`` do the averaging and the update. If ``prepare`` has a loader, ``sampler`` is
its schedule, and fetching a batch starts each step. Otherwise ``sampler`` is None, and the step starts in
``manager.steps()`` (see ``is_in_iteration``), in ``zero_grad`` or in the forward pass.

All optimizers of one ``prepare`` call share a ``PreparedStep``, which commits their updates together, and
then calls ``advance_scheduler``. A model's ``_averaged`` holds the parameters whose gradients it averages.
For speed, the base class *mutes* most gradients, which then do not call ``_on_gradient``.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.amp.grad_scaler import GradScaler

from procguard.adapters.torch import internals
from procguard.adapters.torch.model.parameter_groups import parameters_of
from procguard.adapters.torch.replicas.data.batch_schedule import BatchSchedule
from procguard.adapters.torch.replicas.gradients.ddp import DistributedDataParallel, WholeReplicaOptions
from procguard.adapters.torch.replicas.gradients.optimizer import Optimizer, SchedulerLike
from procguard.adapters.torch.replicas.loop.state import begin_step, loop_of
from procguard.adapters.torch.replicas.manager.training_manager import TrainingManager
from procguard.adapters.torch.replicas.verification.duplicate_data import DuplicateData
from procguard.adapters.torch.replicas.wrappers.prepared_step import PreparedStep
from procguard.arrays.dtensors import is_dtensor, local
from procguard.client.manager import Manager
from procguard.errors import UsageError


class PreparedModel(DistributedDataParallel):
    """A model whose gradients are averaged over all ranks of all replicas.

    The original model is ``module``, and its attributes are also available on this wrapper. A parameter that
    no rank used in a step has no gradient, as in a single process. ``prepare`` creates this wrapper.

    Args:
        overlaps: whether to overlap the gradient all-reduce with the backward pass.
        duplicates: a check that warns if all replicas train on the same batches.
    """

    _manager: Manager

    def __init__(
        self,
        manager: Manager,
        module: nn.Module,
        local_group: Any,
        sampler: BatchSchedule | None,
        *,
        overlaps: bool = True,
        duplicates: DuplicateData | None = None,
    ) -> None:
        super().__init__(manager, module, whole_replica=WholeReplicaOptions(local_group, overlaps))
        self.training = module.training
        self._sampler = sampler
        self._duplicates = duplicates
        # Require all replicas to use ``PreparedModel``, so that their gradient buckets have the same sizes.
        manager.require_alike("a model from prepare()")

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        output = super().forward(*args, **kwargs)
        if not torch.compiler.is_compiling() and self._duplicates is not None and torch.is_grad_enabled():
            self._duplicates.record_inputs((args, kwargs))
        return output

    def clip_grad_norm_(self, max_norm: float, norm_type: float = 2.0) -> torch.Tensor:
        """Clip the norm of all gradients and return it. Call on all ranks, after the last ``backward``.

        Unlike ``torch.nn.utils.clip_grad_norm_``, this accepts the mix of plain tensors and DTensors on
        different meshes that tensor parallelism produces.
        """
        by_layout: dict[Any, list[torch.Tensor]] = {}
        plain: dict[torch.dtype, list[torch.Tensor]] = {}
        gradients = []
        with torch.no_grad():
            for tensor in self._averaged.tensors:
                if type(tensor) is not nn.Parameter and is_dtensor(tensor):
                    # ``full_tensor`` below is a collective, so every rank must list the same parameters.
                    gradient = torch.zeros_like(tensor) if tensor.grad is None else tensor.grad
                    if tensor.grad is not None:
                        gradients.append(local(gradient))
                    by_layout.setdefault((tensor.device_mesh, tensor.placements), []).append(
                        torch.linalg.vector_norm(gradient, norm_type, dtype=_wide(gradient.dtype))
                    )
                elif (gradient := tensor.grad) is not None:
                    gradients.append(gradient)
                    plain.setdefault(gradient.dtype, []).append(gradient)
            if not (plain or by_layout):
                return torch.zeros((), device=self._averaged.tensors[0].device)
            norms = [torch.stack(norms).full_tensor() for norms in by_layout.values()]
            for dtype, group in plain.items():
                norms.append(torch.stack(internals.norms_of_all(group, norm_type, dtype=_wide(dtype))))
            total = torch.linalg.vector_norm(torch.cat(norms), norm_type)
            if gradients:
                internals.scale_all(gradients, (max_norm / (total + 1e-6)).clamp(max=1.0))
        return total

    def __getattr__(self, name: str) -> Any:
        return _getattr_or_forward(self, name)

    def __reduce_ex__(self, protocol: Any) -> tuple[Any, ...]:
        return ModelCopy, (self.module,)

    def _on_gradient(self, parameter: torch.Tensor) -> None:
        wants_all = self._duplicates is not None and self._duplicates.record_gradient(parameter.grad)
        super()._on_gradient(parameter)
        if wants_all:
            # This ends the muting, so that the next gradient calls this method too.
            self._arrivals.take()

    def _before_forward(self) -> None:
        # A step may exit or save, so a forward pass that only logs must not start one in mid-iteration.
        is_begun_elsewhere = self._sampler is not None or loop_of(self._manager).position.is_in_iteration
        if not (is_begun_elsewhere or self._manager.is_in_step()):
            begin_step(self._manager)

    def _is_accumulating(self) -> bool:
        # Only the step's last batch is averaged, so the script needs no ``no_sync``.
        if self._sampler is not None and not (self._manager.is_in_step() and self._sampler.has_all_batches):
            return True
        return super()._is_accumulating()


class ModelCopy(nn.Module):
    """A deep copy or pickle of a ``PreparedModel``: a local model with the same ``state_dict`` keys."""

    def __init__(self, module: nn.Module) -> None:
        super().__init__()
        self.module = module
        self.training = module.training

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        return self.module(*args, **kwargs)

    def __getattr__(self, name: str) -> Any:
        return _getattr_or_forward(self, name)


def _wide(dtype: torch.dtype) -> torch.dtype:
    return torch.promote_types(dtype, torch.float32)


def _getattr_or_forward(wrapper: nn.Module, name: str) -> Any:
    try:
        return nn.Module.__getattr__(wrapper, name)
    except AttributeError:
        if name == "module" or name.startswith("_"):
            raise
        return getattr(wrapper.module, name)


class PreparedOptimizer(Optimizer):
    """An ``Optimizer`` whose ``zero_grad`` may be called anywhere in the loop, any number of times."""

    manager: TrainingManager

    def __init__(
        self,
        manager: TrainingManager,
        optim: torch.optim.Optimizer,
        scheduler: SchedulerLike | None,
        scheduler_interval: str,
        shared: PreparedStep,
    ) -> None:
        super().__init__(manager, optim, None if scheduler_interval == "manual" else scheduler)
        self.scheduler = scheduler
        self.scheduler_interval = scheduler_interval
        self._prepared_step = shared  # keeps the gradient hooks alive if the script drops the model wrapper
        self._last_scheduler_position = (-1, 0)
        """Used to detect a training loop that calls ``scheduler.step()`` although this wrapper does so."""
        shared.optimizers.append(self)

    def step(self, closure: Any = None, *args: Any, **kwargs: Any) -> bool:
        """Update the weights if the step commits, and return whether it committed.

        With several optimizers, the last one to step commits. The earlier ones return whether they have made
        a provisional update, which a failed commit rolls back.
        """
        # ``GradScaler.step`` sets ``found_inf``. The scaler must be healed too, so find it on the call stack.
        if "found_inf" in self.__dict__ and (scaler := internals.find_caller(GradScaler, "step")) is not None:
            self._prepared_step.discovered.use_scaler(scaler)
        if self.manager.is_in_step():
            for model in self._optimized_models():
                # If the step has failed, run its skipped collectives, for which the replica's other ranks
                # wait.
                model.end_failed_step()
        return super().step(closure, *args, **kwargs)

    def step_all(self) -> bool:
        """Step all optimizers of the ``prepare`` call in order, and return whether the step committed.

        This commits before the first update, so it needs no copy of the state for a rollback.
        """
        return self._prepared_step.step_all()

    def _optimized_models(self) -> Collection[Any]:
        models = self._prepared_step.models
        return models if len(models) == 1 else [model for model in models if model in self._ddp_wrappers()]

    def _commit(self, update: Callable[[], Any]) -> bool:
        return self._prepared_step.step(self, partial(self._apply, update))

    def advance_scheduler(self, steps: int, epochs: int) -> None:
        if self.scheduler is not None and self.scheduler_interval != "manual":
            for _ in range(steps if self.scheduler_interval == "step" else epochs):
                self.scheduler.step()
            self._last_scheduler_position = self._scheduler_position()

    def _scheduler_position(self) -> tuple[int, int]:
        return self.manager.current_step(), getattr(self.scheduler, "last_epoch", 0)

    def _begin_step(self) -> None:
        in_iteration = loop_of(self.manager).position.is_in_iteration
        is_begun_elsewhere = self._prepared_step.sampler is not None or in_iteration
        if not (is_begun_elsewhere or self.manager.is_in_step()):
            self.manager.exit_if_stopped()  # exit now, before the training loop consumes another batch
            super()._begin_step()

    def _no_step_message(self) -> str:
        return (
            "no step is in progress; a batch of the loader starts one, or zero_grad() if there is no loader. "
            "Pass all optimizers to prepare() in a list. The step ends once each of them has stepped, so an "
            "optimizer that steps several times on one batch must come first"
        )

    def _misuse_message(self) -> str | None:
        """Return what the training loop has done wrong in this step, or None."""
        step, scheduler_epoch = self._scheduler_position()
        last_step, last_scheduler_epoch = self._last_scheduler_position
        sampler = self._prepared_step.sampler
        models = self._prepared_step.models
        if step == last_step and scheduler_epoch != last_scheduler_epoch:
            return (
                "scheduler.step() was called by the training loop, but optimizer.step() already advances the "
                "scheduler passed to prepare(); remove that call, or keep it and do not pass the scheduler"
            )
        if sampler is not None and not sampler.has_all_batches:
            return (
                f"optimizer.step() was called before the step had its {sampler.batches_in_step} "
                "batches; call it once after each loop over loader.micro_batches()"
            )
        if len(models) > 1:  # a step need not use every model
            used = self._parameters_with_grad()
            # ``others`` returns the parameters that a model does not average, so keep the models that own
            # one.
            models = [model for model in models if len(model._averaged.others(used)) < len(used)]
        if any(model.has_reduced() for model in models):
            unknown = loop_of(self.manager).models.not_averaged(parameters_of(self))
            return str(unknown_parameter_error(unknown[0])) if unknown else None
        return super()._misuse_message()

    def _parameters_with_grad(self) -> list[torch.Tensor]:
        return [
            parameter
            for parameter in parameters_of(self)
            if parameter.grad is not None and parameter.requires_grad
        ]


def unknown_parameter_error(parameter: torch.Tensor) -> UsageError:
    return UsageError(
        f"the optimizer has a parameter of shape {list(parameter.shape)} that is not in the model passed to "
        "prepare(); pass all trained modules in a list, with single parameters in an nn.ParameterList, and "
        "create the optimizer after fully_shard or parallelize_module"
    )
