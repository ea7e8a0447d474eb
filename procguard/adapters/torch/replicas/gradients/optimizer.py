"""The fault-tolerant ``Optimizer`` wrapper. It subclasses PyTorch's, so that schedulers accept it.

``GradScaler.step`` sets the attributes ``found_inf`` and ``grad_scale`` on the optimizer during its call, so
their presence shows that a scaler is in use.

``loop_of(manager)`` is the state shared with the loader and the models. Its ``turns`` lists the optimizers.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import partial
from typing import Any, Protocol

import torch

from procguard.adapters.torch import internals
from procguard.adapters.torch.model.parameter_groups import local_tensors, parameters_of
from procguard.adapters.torch.replicas.gradients.averaged import wrapper_of
from procguard.adapters.torch.replicas.gradients.ddp import DistributedDataParallel
from procguard.adapters.torch.replicas.loop.state import begin_step, loop_of
from procguard.arrays.dtensors import local
from procguard.client.step.replica import Replica
from procguard.errors import UsageError


class SchedulerLike(Protocol):
    """A scheduler from ``torch.optim.lr_scheduler``, or any object with the same methods."""

    def step(self) -> None: ...

    def state_dict(self, *_: Any, **__: Any) -> dict[str, Any]: ...

    def load_state_dict(self, state_dict: dict[str, Any], *_: Any, **__: Any) -> None: ...


class Optimizer(torch.optim.Optimizer):
    """Applies an optimizer, and optionally a scheduler, only in steps that commit.

    ::

        adamw = torch.optim.AdamW(model.parameters())
        optimizer = Optimizer(manager, adamw, CosineAnnealingLR(adamw, T_max=STEPS))
        optimizer.zero_grad()            # starts a step
        loss(model(batch)).backward()    # averages gradients across replicas
        optimizer.step()                 # returns whether the step committed

    ``zero_grad`` may also come last in the loop.

    ``GradScaler.step`` accepts this optimizer if the Manager has ``use_async_quorum=False``. If the gradients
    overflow, the step still commits, but no replica updates its weights.

    ``scheduler`` advances once per committed step. Recovering replicas load its state from a peer
    automatically, but you must add it to your own checkpoints.

    Only one ``Optimizer`` wrapper may commit a step. With two torch optimizers, such as Muon and AdamW, wrap
    one of them, and step the other when the wrapper's ``step`` returns True.
    """

    _step_supports_amp_scaling = True
    """Otherwise ``GradScaler.step`` would skip ``step`` after an overflow, and the step would never end."""

    def __init__(
        self, manager: Replica, optim: torch.optim.Optimizer, scheduler: SchedulerLike | None = None
    ) -> None:
        self.manager = manager
        self.optim = optim
        self.scheduler = scheduler
        self._is_initializing = False
        loop_of(manager).turns.add(self)
        if scheduler is not None:
            _check_schedule(scheduler)
            register_scheduler(manager, scheduler)

    def zero_grad(self, set_to_none: bool = True, *args: Any, **kwargs: Any) -> Any:
        """Clear the gradients and start a step, unless ``ElasticLoader`` has just started one."""
        # The ``zero_grad`` that follows ``_is_state_initialization`` is not the loop's, and starts no step.
        was_initializing = self._is_initializing
        self._is_initializing = False
        if not was_initializing:
            self._begin_step()
        return self.optim.zero_grad(set_to_none, *args, **kwargs)

    def step(self, closure: Any = None, *args: Any, **kwargs: Any) -> bool:
        """Update the weights if the step commits, and return whether it did.

        Raises the errors of ``Manager.should_commit``, and ``UsageError`` if the gradients were not averaged.
        """
        if closure is not None:
            raise UsageError("optimizer closures are not supported; call step() without one")
        if args:  # otherwise omit the closure, which some optimizers do not take
            args = closure, *args
        update = partial(self.optim.step, *args, **kwargs)
        if "found_inf" in self.__dict__:
            if getattr(self.manager, "use_async_quorum", False):
                raise UsageError(
                    "with a GradScaler, a healing replica needs its peers' scale before its backward pass; "
                    "create the Manager with use_async_quorum=False"
                )
            loop_of(self.manager).has_scaler = True
        if self._is_state_initialization():
            self._is_initializing = True
            update()
            return False
        # A job with one process averages nothing, so ``ddp`` may hook only its first and last parameters.
        # Check a backward pass that has reached neither.
        loop_of(self.manager).models.before_update()
        if not self.manager.is_in_step():
            raise UsageError(self._no_step_message())
        # Unaveraged gradients would make the replicas diverge, unless the step has already failed.
        if (problem := self._misuse_message()) and self.manager.errored() is None:
            self.manager.report_error(UsageError(problem))
            raise UsageError(problem)
        loop_of(self.manager).models.on_step_ended()
        return self._commit(update)

    def _no_step_message(self) -> str:
        return (
            "no step is in progress; zero_grad() starts one. To use two torch optimizers, wrap "
            "only one, and step the other one yourself when optimizer.step() returns True"
        )

    def _commit(self, update: Callable[[], Any]) -> bool:
        loop = loop_of(self.manager)
        # In a loop that alternates between optimizers, all replicas must be about to step the same one.
        loop.turns.check(self.manager, self, loop.device)
        commits = self.manager.should_commit()
        if commits:
            loop.models.on_commit()
            self._apply(update)
            if self.scheduler is not None:
                self.scheduler.step()
        # If they were not, a replica that has just healed skips one turn to match its peers.
        loop.turns.resync_after_mismatch(self.manager)
        return commits

    def _ddp_wrappers(self) -> set[DistributedDataParallel]:
        """Return the DDP wrappers of the optimized models. Checks one trainable parameter per group."""
        trained = (next((p for p in group["params"] if p.requires_grad), None) for group in self.param_groups)
        found = {wrapper_of(parameter) for parameter in trained if parameter is not None}
        return {wrapper for wrapper in found if wrapper is not None}

    def _begin_step(self) -> None:
        # Do not start a step while the replica is stopping, because a final ``zero_grad`` would then make it
        # rejoin the job. If the training loop keeps running anyway, its next ``backward`` starts the step.
        if not (self._ddp_wrappers() and self.manager.should_stop()):
            begin_step(self.manager)

    def _is_state_initialization(self) -> bool:
        """Return whether this call of ``step`` only initializes the optimizer's state.

        To create state, ``torch.distributed.checkpoint`` steps with a zero rate and zero gradients.
        """
        if self.optim.state or any(group.get("lr", 1) != 0 for group in self.param_groups):
            return False
        # A real first step can have a zero rate too, as in a warm-up, but it has averaged its gradients.
        if self.manager.is_in_step() and all(wrapper.has_reduced() for wrapper in self._ddp_wrappers()):
            return False
        gradients = [parameter.grad for parameter in parameters_of(self) if parameter.requires_grad]
        return all(gradient is not None and not local(gradient).any() for gradient in gradients)

    def _misuse_message(self) -> str | None:
        if all(wrapper.has_reduced() for wrapper in self._ddp_wrappers()):
            return None
        return (
            "the gradients of this step were not averaged: its last backward() was skipped or ran inside "
            "no_sync(), or the parameters were replaced after wrapping (see prepare()). To skip a batch, "
            "call reduce_gradients() on the wrapped model instead of backward()"
        )

    def _apply(self, update: Callable[[], Any]) -> None:
        """Update the weights, and do the unscaling or skipping that ``GradScaler`` has left to ``step``."""
        found_inf = self.__dict__.get("found_inf")
        grad_scale = self.__dict__.get("grad_scale")
        if found_inf is None:  # no GradScaler, or a disabled one
            update()
        # A fused optimizer handles grad_scale and found_inf itself.
        elif internals.unscales_gradients_itself(self.optim):
            vars(self.optim).update(found_inf=found_inf, grad_scale=grad_scale)
            try:
                update()
            finally:
                del self.optim.found_inf, self.optim.grad_scale
        elif not found_inf.item():
            if grad_scale is not None:  # None if the training loop has called GradScaler.unscale_
                self._divide_gradients(grad_scale)
            update()

    def _divide_gradients(self, by: torch.Tensor) -> None:
        by_device: dict[torch.device, list[torch.Tensor]] = {}
        for gradient in local_tensors(
            [parameter.grad for parameter in parameters_of(self) if parameter.grad is not None]
        ):
            by_device.setdefault(gradient.device, []).append(gradient)
        with torch.no_grad():
            for device, gradients in by_device.items():
                internals.divide_all(gradients, by.to(device).reshape(()))

    def add_param_group(self, param_group: dict[str, Any], *args: Any, **kwargs: Any) -> Any:
        return self.optim.add_param_group(param_group, *args, **kwargs)

    def state_dict(self, *args: Any, **kwargs: Any) -> dict[str, Any]:
        state: dict[str, Any] = self.optim.state_dict(*args, **kwargs)
        return state

    def load_state_dict(self, state_dict: dict[str, Any], *args: Any, **kwargs: Any) -> Any:
        return self.optim.load_state_dict(state_dict, *args, **kwargs)

    def __getattr__(self, name: str) -> Any:
        if name == "optim":  # avoid infinite recursion before __init__ has run
            raise AttributeError(name)
        return getattr(self.optim, name)

    def __repr__(self) -> str:
        return f"Optimizer({self.optim!r})"

    def __getstate__(self) -> dict[str, Any]:
        raise UsageError("a fault-tolerant optimizer cannot be copied; save its state_dict()")


def _check_schedule(scheduler: Any) -> None:
    kind = type(scheduler).__name__
    for name in ("step", "state_dict", "load_state_dict"):
        if not callable(getattr(scheduler, name, None)):
            raise UsageError(
                f"scheduler is a {kind} without {name}(); use a scheduler from torch.optim.lr_scheduler"
            )
    if wanted := required_arguments(scheduler):
        raise UsageError(
            f"{kind}.step requires {wanted[0]!r}, which Optimizer cannot supply. Omit scheduler and "
            "include it in the Manager's state_dict. Step it yourself when optimizer.step() "
            "returns True, with a value that all replicas share, such as a loss that "
            "manager.allreduce has averaged before"
        )


def required_arguments(scheduler: Any) -> list[str]:
    """Return the names of the arguments that a scheduler's ``step`` needs, such as a metric."""
    step = getattr(scheduler, "step", None)
    parameters = inspect.signature(step).parameters.values() if callable(step) else ()
    return [
        p.name for p in parameters if p.default is p.empty and p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD)
    ]


def register_scheduler(manager: Any, scheduler: SchedulerLike) -> None:
    loop_of(manager).register(manager, "schedule", scheduler)
