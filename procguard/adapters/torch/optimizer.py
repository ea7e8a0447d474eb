"""``Optimizer``: the train loop's two calls to the Manager, in the places where a loop calls its optimizer.

``zero_grad`` begins a step, ``step`` ends it: the wrapped optimizer changes the weights only if the step
counts on all replicas. It is an ``Optimizer`` of torch's, so that schedulers of the learning rate accept it;
what it does not do itself is the wrapped one's.

A schedule of the learning rate moves with the steps that count, so it belongs here. ``current_step()`` is no
measure for it: that moves when a replica heals, too, which brings another replica's schedule with it.
"""

from __future__ import annotations

import inspect
from typing import Any, Protocol
from weakref import WeakKeyDictionary

import torch

from procguard.adapters.torch.ddp import DistributedDataParallel, step_counted, wrapper_of
from procguard.adapters.torch.loop import begin_step, loop_of
from procguard.client.checkpoint.shards import local
from procguard.errors import UsageError


class Commits(Protocol):
    """Of the Manager, what is needed here."""

    def start_quorum(self) -> None: ...

    def is_in_step(self) -> bool: ...

    def should_stop(self) -> bool: ...

    def should_commit(self) -> bool: ...

    def errored(self) -> Exception | None: ...

    def report_error(self, error: Exception) -> None: ...


class Schedule(Protocol):
    """One of ``torch.optim.lr_scheduler``, or what can do the same."""

    def step(self) -> None: ...

    def state_dict(self) -> dict[str, Any]: ...

    def load_state_dict(self, state_dict: dict[str, Any]) -> None: ...


class Optimizer(torch.optim.Optimizer):
    """Wraps an optimizer, and the schedule of its learning rate if there is one.

    ::

        adamw = torch.optim.AdamW(model.parameters())
        optimizer = Optimizer(manager, adamw, CosineAnnealingLR(adamw, T_max=STEPS))
        optimizer.zero_grad()            # asks for a quorum, which forms while the forward pass runs
        loss(model(batch)).backward()
        optimizer.step()                 # applied on all replicas, or on none

    Under AMP it goes into ``GradScaler.step`` as any optimizer does. A step whose gradients overflowed
    counts, and leaves the weights as they are; all replicas find the same, for they share the gradients.
    That takes a ``Manager(use_async_quorum=False)``: a replica that heals has to have the others' scale
    before its backward pass.

    ``scheduler`` is stepped once for each step that counts, and a replica that heals takes over the others':
    it need not be in the Manager's ``state_dict``. In checkpoints on disk you save it yourself.

    A step has one ``Optimizer``. Where two of torch's belong together, as Muon and AdamW do, wrap one, and
    step the other one when ``step`` returns True.

    Raises, in ``step``, what ``Manager.should_commit`` raises, and UsageError where a
    ``DistributedDataParallel`` has not averaged the gradients.
    """

    _step_supports_amp_scaling = True
    """So ``GradScaler.step`` always calls ``step``, with ``grad_scale`` and ``found_inf`` set. Else it would
    leave out a step that overflowed, and the Manager would never hear of its end."""

    def __init__(
        self, manager: Commits, optim: torch.optim.Optimizer, scheduler: Schedule | None = None
    ) -> None:
        self.manager = manager
        self.optim = optim
        self.scheduler = scheduler
        self._is_initializing = False
        loop_of(manager).has_optimizer = True
        if scheduler is not None:
            _check_schedule(scheduler)
            _let_heal(manager, scheduler)

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Begin a step, unless ``ElasticLoader`` has just done so for its batch."""
        was_initializing, self._is_initializing = self._is_initializing, False
        if not was_initializing:
            self._begin_step()
        self.optim.zero_grad(set_to_none)

    def step(self, closure: Any = None) -> bool:
        """End the step: change the weights if it counts. Returns whether it does."""
        if closure is not None:
            raise UsageError(
                "an optimizer whose closure computes the gradients again cannot be shared between replicas; "
                "call step() without one"
            )
        if "found_inf" in self.__dict__ and getattr(self.manager, "use_async_quorum", False):
            raise UsageError(
                "with a GradScaler a replica that heals needs the others' scale before its backward pass; "
                "make the Manager with use_async_quorum=False"
            )
        if self._is_state_initialization():
            self._is_initializing = True
            self.optim.step()
            return False
        if not self.manager.is_in_step():
            raise UsageError(
                "there is no step to end. zero_grad() begins one, and a step has one Optimizer: where two "
                "torch optimizers belong together, give it one of them, and step the other one yourself when "
                "optimizer.step() returns True"
            )
        if (problem := self._problem()) and self.manager.errored() is None:
            self.manager.report_error(UsageError(problem))
            raise UsageError(problem)
        commits = self.manager.should_commit()
        if commits:
            step_counted(self.manager)
            self._apply()
            if self.scheduler is not None:
                self.scheduler.step()
        return commits

    def _wrappers(self) -> set[DistributedDataParallel]:
        """What averages the gradients, as the first parameter of each group tells."""
        trained = (next((p for p in group["params"] if p.requires_grad), None) for group in self.param_groups)
        found = {wrapper_of(parameter) for parameter in trained if parameter is not None}
        return {wrapper for wrapper in found if wrapper is not None}

    def _begin_step(self) -> None:
        # A trailing zero_grad must not rejoin a job that has stopped. If training continues, backward does.
        if not (self._wrappers() and self.manager.should_stop()):
            begin_step(self.manager)

    def _is_state_initialization(self) -> bool:
        """Recognize how ``torch.distributed.checkpoint`` creates optimizer state: it calls ``step`` with zero
        gradients and a zero learning rate, and then ``zero_grad``. Neither is part of a training step."""
        if self.optim.state or any(group.get("lr", 1) != 0 for group in self.param_groups):
            return False
        if self.manager.is_in_step() and all(wrapper.has_reduced() for wrapper in self._wrappers()):
            return False
        gradients = [p.grad for group in self.param_groups for p in group["params"] if p.requires_grad]
        return all(gradient is not None and not local(gradient).any() for gradient in gradients)

    def _problem(self) -> str | None:
        """Return why the training loop's use of this step is invalid, if it is."""
        if all(wrapper.has_reduced() for wrapper in self._wrappers()):
            return None
        return (
            "the gradients of this step were not averaged: its last backward() was skipped or ran inside "
            "no_sync(), or the parameters were replaced after wrapping (see prepare()). To skip a batch, "
            "call reduce_gradients() on the wrapped model instead of backward()"
        )

    def _apply(self) -> None:
        found_inf, grad_scale = (self.__dict__.get(name) for name in ("found_inf", "grad_scale"))
        if found_inf is None:  # no GradScaler, or a disabled one
            self.optim.step()
        elif getattr(self.optim, "_step_supports_amp_scaling", False):  # a fused one does all by itself
            vars(self.optim).update(found_inf=found_inf, grad_scale=grad_scale)
            try:
                self.optim.step()
            finally:
                del self.optim.found_inf, self.optim.grad_scale
        elif not found_inf.item():
            if grad_scale is not None:  # None: the train loop has called GradScaler.unscale_ itself
                self._divide_gradients(grad_scale)
            self.optim.step()

    def _divide_gradients(self, by: torch.Tensor) -> None:
        with torch.no_grad():
            for group in self.optim.param_groups:
                for parameter in group["params"]:
                    if parameter.grad is not None:
                        local(parameter.grad).div_(by.to(parameter.grad.device))

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        self.optim.add_param_group(param_group)

    def state_dict(self) -> dict[str, Any]:
        state: dict[str, Any] = self.optim.state_dict()
        return state

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self.optim.load_state_dict(state_dict)

    def __getattr__(self, name: str) -> Any:
        """``param_groups``, ``state``, ``defaults`` and whatever else the wrapped one has."""
        if name == "optim":  # asked for before there is one, as by a copy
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
            raise UsageError(f"scheduler is a {kind} without {name}(); give one of torch.optim.lr_scheduler")
    wanted = [p.name for p in inspect.signature(scheduler.step).parameters.values() if _is_required(p)]
    if wanted:
        raise UsageError(
            f"{kind}.step wants {wanted[0]!r}, which Optimizer does not know. Leave scheduler out, and keep "
            "it in the Manager's state_dict. Step it yourself when optimizer.step() returns True, with a "
            "value that all replicas share, such as a loss that manager.allreduce has averaged before"
        )


def _is_required(parameter: inspect.Parameter) -> bool:
    catches_all = parameter.kind in (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)
    return parameter.default is parameter.empty and not catches_all


_schedules: WeakKeyDictionary[Any, int] = WeakKeyDictionary()
"""How many each Manager has: a replica that heals finds its own by their order."""


def _let_heal(manager: Any, scheduler: Schedule) -> None:
    """Make it a part of the state that others fetch."""
    number = _schedules[manager] = _schedules.get(manager, 0) + 1
    manager.register_state_dict_fn(f"schedule {number}", scheduler.load_state_dict, scheduler.state_dict)
