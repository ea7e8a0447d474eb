"""Training loop state that a Manager's data loader, DDP wrappers and optimizers share.

This module also decides which call starts a step: fetching a batch, ``zero_grad``, or ``backward``. A step
begins by requesting a quorum, and ends when it commits (the update is applied) or is discarded. To *heal* is
to load a peer's state, typically after a restart.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol
from weakref import WeakValueDictionary, ref

import torch

from procguard.errors import CollectiveMismatch, ProcGuardError

DISTINCT_TURNS_MAX = 16
SKIP_TURN_WINDOW_STEPS = 32


class Contribution(NamedTuple):
    """How much this replica contributes to a step. Replicas may process different numbers of samples."""

    step: int
    """Identifies the step, as ``manager.steps_begun()``."""
    weight: float
    """Factor for this replica's gradients. The weights of all replicas sum to 1."""
    loss_fraction: float
    """This replica's fraction of all loss terms in the step, such as its fraction of the tokens."""
    is_required: bool
    """Whether the step must be discarded if this replica's gradients are unusable."""


class OptimizerTurns:
    """Keeps replicas in sync when a loop alternates between optimizers, each in its own step (a *turn*).

    For example, a GAN may train its discriminator in one step and its generator in the next. A restarted
    replica begins with the discriminator, even if its peers are about to train the generator. If the two
    models had the same shapes, their gradients would silently be averaged together.
    """

    def __init__(self) -> None:
        self._optimizers: list[ref[Any]] = []
        self._healed_at: int | None = None

    def add(self, optimizer: Any) -> None:
        """Register ``optimizer``, replacing any earlier optimizer that shares parameters with it."""
        own = _parameters(optimizer)
        kept = [each for each in self._optimizers if (other := each()) and not own & _parameters(other)]
        self._optimizers = [*kept, ref(optimizer)]

    def check(self, manager: Any, optimizer: Any, device: Any) -> None:
        """Fail the step unless all replicas are about to step the same optimizer."""
        if len(self._optimizers) < 2 or manager.errored() is not None or manager.num_participants() < 1:
            return
        turn = (
            next((i for i, each in enumerate(self._optimizers) if each() is optimizer), -1)
            % DISTINCT_TURNS_MAX
        )
        counts = torch.zeros(DISTINCT_TURNS_MAX, device=device)
        counts[turn] = 1
        manager.allreduce(counts, "sum").wait()
        counts[turn] = 0
        if manager.errored() is None and counts.any():
            text = "the replicas are in different turns: they stepped the optimizers of different models"
            manager.report_error(CollectiveMismatch(text, manager.quorum_id()))

    def resync_after_mismatch(self, manager: Any) -> None:
        """If ``check`` failed and this replica healed recently, skip one turn to match the peers."""
        if len(self._optimizers) < 2:
            return
        step = manager.current_step()
        if manager.has_healed():
            self._healed_at = step
        is_new = self._healed_at is not None and step < self._healed_at + SKIP_TURN_WINDOW_STEPS
        if is_new and isinstance(manager.errored(), CollectiveMismatch):
            manager.sit_out()


def _parameters(optimizer: Any) -> set[int]:
    return {id(each) for group in optimizer.param_groups for each in group["params"]}


class WrappedModel(Protocol):
    """The methods that ``Loop`` calls on ProcGuard's ``DistributedDataParallel`` wrapper.

    The ``requires_grad`` flags are encoded as one byte per parameter.
    """

    def requires_grad_flags(self) -> bytes: ...

    def set_requires_grad_flags(self, flags: bytes) -> None: ...

    def check_before_commit(self) -> None: ...

    def on_commit(self) -> None: ...


@dataclass
class Loop:
    models: WeakValueDictionary[int, WrappedModel] = field(default_factory=WeakValueDictionary)
    """Maps ``id(model)`` to each live DDP wrapper, in order of creation."""
    has_registered_callbacks: bool = False
    num_schedulers: int = 0
    """Used to give each LR scheduler a unique state dict key."""
    has_optimizer: bool = False
    data_ranks: int = 1
    """Number of ranks in the replica that receive different batches."""
    batch_step: int | None = None
    """Set when fetching a batch starts a step, so that the next ``zero_grad`` does not start another."""
    contribution: Contribution | None = None
    num_streams: int = 0
    """Used to give each streaming loader a unique state dict key."""
    has_scaler: bool = False
    """Whether a ``GradScaler`` is in use, so that non-finite gradients are expected."""
    device: Any = "cpu"
    """The device for tensors that are passed to collectives."""
    commits: int = 0
    """The number of steps that this process has committed. Only ``TrainingManager`` updates it."""
    script_tracks_progress: bool = False
    """Whether the script has read or set the job's step or epoch, presumably to resume its loop there."""
    is_in_iteration: bool = False
    """Whether the body of ``for step in manager.steps(...)`` is running. That iterator starts each step."""
    uses_managed_counter: bool = False
    """Whether the script loops over ``loader.epochs()`` or ``manager.steps()`` instead of its own counter."""
    num_active_loops: int = 0
    """How many ``for batch in loader`` and ``for epoch in loader.epochs(...)`` loops are running."""
    turns: OptimizerTurns = field(default_factory=OptimizerTurns)
    prepared_step: Callable[[], Any] = field(default_factory=lambda: lambda: None)
    """A weak reference to the ``PreparedStep`` that coordinates multiple optimizers, if there is one."""

    def add_model(self, manager: Any, model: WrappedModel) -> None:
        """Register a DDP wrapper. A replica that heals also loads the wrapper's ``requires_grad`` flags."""
        if not self.has_registered_callbacks:
            self.has_registered_callbacks = True
            manager.register_state_dict_fn(
                "trained parameters", self._load_requires_grad_flags, self._requires_grad_flags
            )
            if hasattr(manager, "check_before_commit"):
                manager.check_before_commit(self._check_models)
        self.models[id(model)] = model

    def notify_models_of_commit(self) -> None:
        for model in self.models.values():
            model.on_commit()

    def is_between_optimizer_steps(self) -> bool:
        """Return whether there are multiple optimizers and one has already stepped in this iteration."""
        return (step := self.prepared_step()) is not None and step.has_updates

    def end_updates(self) -> None:
        """At the end of a loop iteration, commit the step even if some of the optimizers did not step."""
        if (step := self.prepared_step()) is not None:
            step.end()

    def _check_models(self) -> None:
        for model in self.models.values():
            model.check_before_commit()

    def _requires_grad_flags(self) -> list[bytes]:
        return [model.requires_grad_flags() for model in self.models.values()]

    def _load_requires_grad_flags(self, flags_per_model: list[bytes]) -> None:
        for model, flags in zip(self.models.values(), flags_per_model, strict=False):
            model.set_requires_grad_flags(flags)


def loop_of(manager: Any) -> Loop:
    """Return a Manager's ``Loop``. The first call creates it, as an attribute of the Manager."""
    loop: Loop = vars(manager).get("_torch_loop") or vars(manager).setdefault("_torch_loop", Loop())
    return loop


def contribution_of(manager: Any) -> Contribution:
    """Return this replica's contribution to the current step. Blocks until the quorum has formed."""
    contribution, step = loop_of(manager).contribution, manager.steps_begun()
    if contribution is not None and contribution.step == step:
        return contribution
    equal = 1 / max(1, manager.num_participants())
    return Contribution(step, equal, equal, is_required=False)


def begin_step_for_batch(manager: Any) -> None:
    """Start a step before fetching a batch, because the quorum determines which batch this replica gets."""
    manager.start_quorum()
    loop_of(manager).batch_step = manager.steps_begun()
    if getattr(manager, "use_async_quorum", False):
        manager.finish_healing()  # blocking is fine: fetching the batch waits for the quorum anyway


def begin_step(manager: Any) -> None:
    """Start a step, unless fetching a batch has just started one."""
    loop = loop_of(manager)
    step, loop.batch_step = loop.batch_step, None
    if step is None or not manager.is_in_step() or step != manager.steps_begun():
        manager.start_quorum()


def backward_must_start_step(manager: Any) -> bool:
    """Return whether no step has started yet, as in loops that call ``zero_grad`` after ``backward``.

    Always False unless the script uses ProcGuard's ``Optimizer`` wrapper.
    """
    return loop_of(manager).has_optimizer and not manager.is_in_step()


def begin_step_after_backward(manager: Any) -> None:
    """Start a step after the backward pass.

    Starting the step may heal this replica, which replaces the weights and makes the gradients stale. If this
    replica heals and is also due to contribute its gradients to the average, the step fails.
    """
    manager.start_quorum()
    if manager.has_healed() and manager.is_participating():
        manager.report_error(ProcGuardError("this replica computed its gradients before it healed"))
