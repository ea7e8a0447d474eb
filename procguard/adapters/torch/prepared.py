"""The model and optimizer wrappers that ``prepare`` returns."""

from __future__ import annotations

from typing import Any

import torch
from torch import nn

from procguard.adapters.torch.batch_schedule import BatchSchedule
from procguard.adapters.torch.ddp import DistributedDataParallel
from procguard.adapters.torch.optimizer import Optimizer, Schedule
from procguard.adapters.torch.training_manager import TrainingManager
from procguard.client.checkpoint.shards import is_dtensor, local
from procguard.client.manager import Manager
from procguard.errors import UsageError


class PreparedModel(DistributedDataParallel):
    """A model whose gradients are averaged over all ranks of all replicas.

    The original model is ``module``, and its attributes are also available on this wrapper. A parameter that
    no rank used in a step has no gradient, as in a single process.
    """

    _tracks_use = _spans_replica = True
    _manager: Manager

    def __init__(
        self, manager: Manager, module: nn.Module, local_group: Any, sampler: BatchSchedule | None
    ) -> None:
        super().__init__(manager, module)
        self.training = module.training
        self._local_group = local_group
        self._sampler = sampler
        self._ranks_verified = True
        # These buckets differ in size from those of the base class.
        manager.require_alike("a model from prepare()")

    def clip_grad_norm_(self, max_norm: float, norm_type: float = 2.0) -> torch.Tensor:
        """Clip the norm of all gradients and return it. Call on all ranks, after the last ``backward``.

        Unlike ``torch.nn.utils.clip_grad_norm_``, this accepts the mix of plain tensors and DTensors on
        different meshes that tensor parallelism produces.
        """
        by_layout: dict[Any, list[torch.Tensor]] = {}
        with torch.no_grad():
            for each in self._reduced:
                layout = (each.device_mesh, each.placements) if is_dtensor(each) else None
                gradient = torch.zeros_like(each) if each.grad is None else each.grad
                dtype = torch.promote_types(gradient.dtype, torch.float32)
                by_layout.setdefault(layout, []).append(
                    torch.linalg.vector_norm(gradient, norm_type, dtype=dtype)
                )
            stacks = [torch.stack(norms) for norms in by_layout.values()]
            norms = torch.cat([each.full_tensor() if is_dtensor(each) else each for each in stacks])
            total = torch.linalg.vector_norm(norms, norm_type)
            factor = (max_norm / (total + 1e-6)).clamp(max=1.0)
            for each in self._reduced:
                if each.grad is not None:
                    local(each.grad).mul_(factor)
        return total

    def __getattr__(self, name: str) -> Any:
        try:
            return super().__getattr__(name)
        except AttributeError:
            if name == "module" or name.startswith("_"):
                raise
            return getattr(self.module, name)

    def _before_forward(self) -> None:
        super()._before_forward()
        is_training = self.module.training and torch.is_grad_enabled()
        if is_training and self._sampler is None and not self._manager.is_in_step():
            self._manager.start_quorum()

    def _is_accumulating(self) -> bool:
        if self._sampler is not None and not (self._manager.is_in_step() and self._sampler.has_all_batches):
            return True
        return super()._is_accumulating()


class PreparedOptimizer(Optimizer):
    """An ``Optimizer`` whose ``zero_grad`` may be called anywhere in the loop, any number of times."""

    manager: Manager

    def __init__(
        self, manager: Manager, optim: torch.optim.Optimizer, scheduler: Schedule | None, model: PreparedModel
    ) -> None:
        super().__init__(manager, optim, scheduler)
        self._model = model  # keeps the gradient hooks alive if the loop only uses the original model
        self._last_position = (-1, 0)

    def step(self, closure: Any = None) -> bool:
        """Apply the optimizer and the scheduler if the step commits. Returns whether it did."""
        if self.manager.is_in_step():
            self._model.end_failed_step()
        committed = super().step(closure)
        if committed:
            self._last_position = self._position()
        return committed

    def _position(self) -> tuple[int, int]:
        return self.manager.current_step(), getattr(self.scheduler, "last_epoch", 0)

    def _begin_step(self) -> None:
        if self._model._sampler is None and not self.manager.is_in_step():
            if isinstance(self.manager, TrainingManager):
                self.manager.exit_if_stopped()  # before the loop draws the next step's batch
            super()._begin_step()

    def _problem(self) -> str | None:
        position, sampler = self._position(), self._model._sampler
        if position[0] == self._last_position[0] and position != self._last_position:
            return (
                "scheduler.step() was called by the training loop, but optimizer.step() already advances the "
                "scheduler passed to prepare(); remove that call"
            )
        if sampler is not None and not sampler.has_all_batches:
            return (
                f"optimizer.step() was called before the step had its {sampler.batches_in_step} "
                "batches; call it once after each loop over loader.micro_batches()"
            )
        if self._model.has_reduced():
            for group in self.param_groups:
                for each in group["params"]:
                    if each.grad is not None and not self._model.averages(each) and each.requires_grad:
                        return str(foreign_parameter(each))
        return super()._problem()


def foreign_parameter(parameter: torch.Tensor) -> UsageError:
    """Return the error for an optimized parameter whose gradient would not be averaged."""
    return UsageError(
        f"the optimizer has a parameter of shape {list(parameter.shape)} that is not in the model passed to "
        "prepare(); put all trained parameters in one module, and create the optimizer after fully_shard or "
        "parallelize_module"
    )
