"""``Loop``: connects the loader, the model wrappers and the optimizers of one Manager.

It also decides which call in a training loop starts a step: taking a batch, ``zero_grad``, or ``backward``.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol
from weakref import WeakValueDictionary, ref

import torch

from procguard.errors import CollectiveMismatch, ProcGuardError

TURNS_MAX = 16
SKIP_TURN_WINDOW_STEPS = 32
"""The number of steps after healing during which a replica skips a turn to match its peers. See ``Turns``."""


class Share(NamedTuple):
    """This replica's share of a step's samples, which may differ from the shares of other replicas."""

    step: int
    """The number of the step that this share belongs to. Steps that did not commit are numbered too."""
    weight: float
    """Factor for this replica's gradients. The weights of all replicas sum to 1."""
    portion: float
    """Fraction of the loss terms, such as tokens, that this replica computes."""
    is_required: bool
    """Whether the step can only commit if it includes this replica's samples."""


class Turns:
    """Keeps replicas in the same turn when several optimizers train different models in separate steps.

    A turn is the step of one optimizer. A restarted training loop begins with its first model, even if the
    other replicas train another model next. Without a check, the gradients of two different models with the
    same shapes would be averaged together.
    """

    def __init__(self) -> None:
        self._optimizers: list[ref[Any]] = []
        self._healed_at: int | None = None

    def add(self, optimizer: Any) -> None:
        """Give an optimizer a turn, and remove earlier optimizers that train any of the same parameters."""
        own = _parameters(optimizer)
        kept = [each for each in self._optimizers if (other := each()) and not own & _parameters(other)]
        self._optimizers = [*kept, ref(optimizer)]

    def check(self, manager: Any, optimizer: Any, device: Any) -> None:
        """Fail the step unless all replicas are about to apply this optimizer."""
        if len(self._optimizers) < 2 or manager.errored() is not None or manager.num_participants() < 1:
            return
        turn = next((i for i, each in enumerate(self._optimizers) if each() is optimizer), -1) % TURNS_MAX
        counts = torch.zeros(TURNS_MAX, device=device)
        counts[turn] = 1
        manager.allreduce(counts, "sum").wait()
        counts[turn] = 0
        if manager.errored() is None and counts.any():
            text = "the replicas are in different turns: they stepped the optimizers of different models"
            manager.report_error(CollectiveMismatch(text, manager.quorum_id()))

    def stepped(self, manager: Any) -> None:
        """If the replicas stepped different optimizers and this replica healed recently, skip one turn."""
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
    """The methods of ``DistributedDataParallel`` that healing and commits call.

    ``trained`` returns the parameters' ``requires_grad`` flags, and ``train_those`` applies a peer's flags.
    ``step_counted`` is called after a step has committed.
    """

    def trained(self) -> bytes: ...

    def train_those(self, trained: bytes) -> None: ...

    def check_before_commit(self) -> None: ...

    def step_counted(self) -> None: ...


@dataclass
class Loop:
    """The state that the loader, the model wrappers and the optimizers of one Manager share."""

    models: WeakValueDictionary[int, WrappedModel] = field(default_factory=WeakValueDictionary)
    """The live wrappers by ``id``, in order of creation."""
    has_had_model: bool = False
    """Whether a wrapper was ever added. The first one registers the callbacks with the Manager."""
    schedulers: int = 0
    """The number of schedulers registered so far. Used to give each scheduler a unique state key."""
    has_optimizer: bool = False
    data_ranks: int = 1
    """Number of ranks in the replica that receive different batches."""
    batch_step: int | None = None
    """The step that was started by taking a batch. Reset to None when the loop calls ``zero_grad``."""
    share: Share | None = None
    streams: int = 0
    """The number of streaming loaders created so far. Used to give each loader a unique state key."""
    has_scaler: bool = False
    """Whether a ``GradScaler`` is in use, so that non-finite gradients are expected."""
    device: Any = "cpu"
    """Where the operands of collectives must be."""
    commits: int = 0
    """Steps that this process has committed itself. Only ``TrainingManager`` counts them."""
    has_asked_position: bool = False
    """Whether the script has read or set the job's current step or epoch."""
    is_in_iteration: bool = False
    """Whether ``TrainingManager.steps`` is running the training loop. If so, it starts each step."""
    is_counted: bool = False
    """Whether ProcGuard counts the training loop's epochs or steps for the script.

    True once the script has used ``loader.epochs`` or ``TrainingManager.steps``.
    """
    open_epochs: int = 0
    """How many ``for batch in loader`` and ``for epoch in loader.epochs(...)`` loops are running."""
    turns: Turns = field(default_factory=Turns)
    updates: Callable[[], Any] = field(default_factory=lambda: lambda: None)
    """Returns the object that commits for several optimizers (``PreparedStep``), or None if there is none."""

    def add_model(self, manager: Any, model: WrappedModel) -> None:
        """Include a wrapper in commits, and its ``requires_grad`` flags in healing."""
        if not self.has_had_model:
            self.has_had_model = True
            manager.register_state_dict_fn("trained parameters", self._load_trained, self._trained)
            if hasattr(manager, "check_before_commit"):
                manager.check_before_commit(self._check_models)
        self.models[id(model)] = model

    def step_counted(self) -> None:
        """Notify all wrappers that the step has committed."""
        for model in self.models.values():
            model.step_counted()

    def has_updates(self) -> bool:
        """Return whether any optimizer has stepped in the current step. False with a single optimizer."""
        return (step := self.updates()) is not None and step.has_updates

    def end_updates(self) -> None:
        """Commit a step in which only some optimizers stepped. Call at the end of a loop iteration."""
        if (step := self.updates()) is not None:
            step.end()

    def _check_models(self) -> None:
        for model in self.models.values():
            model.check_before_commit()

    def _trained(self) -> list[bytes]:
        return [model.trained() for model in self.models.values()]

    def _load_trained(self, trained: list[bytes]) -> None:
        for model, flags in zip(self.models.values(), trained, strict=False):
            model.train_those(flags)


def loop_of(manager: Any) -> Loop:
    """Return a Manager's ``Loop``. The first call creates it, as an attribute of the Manager."""
    loop: Loop = vars(manager).get("_torch_loop") or vars(manager).setdefault("_torch_loop", Loop())
    return loop


def share_of(manager: Any) -> Share:
    """Return this replica's share of the current step's samples. Waits for the quorum."""
    share, step = loop_of(manager).share, manager.steps_begun()
    if share is not None and share.step == step:
        return share
    equal = 1 / max(1, manager.num_participants())
    return Share(step, equal, equal, is_required=False)


def begin_step_for_batch(manager: Any) -> None:
    """Start a step before taking a batch, because the step's quorum decides which batch this replica gets."""
    manager.start_quorum()
    loop_of(manager).batch_step = manager.steps_begun()
    if getattr(manager, "use_async_quorum", False):
        manager.finish_healing()  # taking the batch has to wait for the quorum anyway


def begin_step(manager: Any) -> None:
    """Start a step, unless taking a batch has just started one."""
    loop = loop_of(manager)
    step, loop.batch_step = loop.batch_step, None
    if step is None or not manager.is_in_step() or step != manager.steps_begun():
        manager.start_quorum()


def lacks_step(manager: Any) -> bool:
    """Return whether a backward pass must start the step, as when ``zero_grad`` comes last in the loop."""
    return loop_of(manager).has_optimizer and not manager.is_in_step()


def begin_step_after_backward(manager: Any) -> None:
    """Start the step for gradients that are already computed."""
    manager.start_quorum()
    if manager.has_healed() and manager.is_participating():
        manager.report_error(ProcGuardError("this replica computed its gradients before it healed"))
