"""The ``Checkpointer`` of an observed training loop."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from procguard.adapters.observers.attributes import Attributes
from procguard.adapters.observers.choice import LOOP_KEY, Training
from procguard.adapters.observers.ddp_state import DdpState
from procguard.adapters.observers.manager import OneWorldManager
from procguard.adapters.patching import replaced
from procguard.adapters.torch import internals
from procguard.adapters.torch.checkpointing.checkpointer import Checkpointer
from procguard.adapters.torch.checkpointing.engines import engine_state, local_tensors
from procguard.adapters.torch.checkpointing.generators import generator_state, restore_generators
from procguard.adapters.torch.checkpointing.model_state import fingerprint
from procguard.adapters.torch.checkpointing.resume import Resumed
from procguard.adapters.torch.model.optimizer_state import optimizers_in
from procguard.adapters.torch.model.parameter_groups import parameters_of
from procguard.client.healing.shards import local
from procguard.client.progress import pause_progress, report_progress
from procguard.env import TrainerSettings
from procguard.errors import UsageError
from procguard.snapshots.schedule import OVERHEAD
from procguard.system.logs import once_per_console

_log = logging.getLogger(__name__)
_log.addFilter(once_per_console)


def wrap(patches: ExitStack, owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
    """Until ``patches`` closes, call ``wrapper(original, ...)`` in place of a function of one object."""
    original = getattr(owner, name)
    replacement = partial(wrapper, original)
    replacement.__wrapped__ = original  # type: ignore[attr-defined]
    patches.enter_context(replaced(vars(owner), {name: replacement}))


def with_progress(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Wraps an evaluation step, so that a long evaluation is not taken for a hang."""
    report_progress()
    return original(*args, **kwargs)


class ObservedTraining(Checkpointer):
    """Saves a framework's training. The constructor loads the newest state, and ``returning`` completes that.

    Args:
        training: this training's options, and its place among those of the script.
        attributes: the arguments of ``Attributes``, for everything except the model and the optimizers.
        read_loop, load_loop: get and set the loop's own counters and its ``DataPosition``.

    Attributes:
        is_resuming: whether a state was loaded, and the loop has not yet returned to its position.
    """

    _overhead = OVERHEAD / 2
    """Following the loaders and the ranks' votes also take time, and the total must stay within 3%."""
    _needs_every_rank = True
    """Even with DDP, the weights stay exact only if a lost node's ranks get their own state back."""

    def __init__(
        self,
        training: Training,
        manager: OneWorldManager,
        model: nn.Module,
        optimizers: Sequence[Any],
        attributes: dict[str, Any],
        read_loop: Callable[[], dict[str, Any]],
        load_loop: Callable[[dict[str, Any]], None],
    ) -> None:
        if (ranks := TrainerSettings.read().group_world_size or 1) > 1 and not dist.is_initialized():
            raise UsageError(
                f"the job has {ranks} ranks, but the Trainer has not joined them, so each would train its "
                "own model. Give the Trainer a distributed strategy, such as DDP, or start a single rank"
            )
        for module in filter(internals.is_fsdp_module, model.modules()):
            module.reshard()  # an evaluation leaves gathered weights behind
        self._training = training
        self._module, self._lost = model, list[str]()
        self._resumed: Resumed | None = None
        self._optimizers = [inner for each in optimizers for inner in optimizers_in(each)]
        own, others = self._optimizers, dict[str, Any]()
        if engine_state(model, own) is None:
            own, others = _divide_optimizers(model, own)
        known = [manager, *optimizers, *self._optimizers, *attributes.pop("known")]
        self._attributes = Attributes(model=model, known=known, **attributes)
        self._ddp = DdpState(model)
        state = {
            "ddp": self._ddp,
            "trainable": _state(self._read_trainable, self._load_trainable),
            "attributes": _state(self._attributes.state_dict, self._load_attributes),
            "registered": manager.registered,
            LOOP_KEY: _state(read_loop, load_loop),
        }
        super().__init__(model=model, optimizer=own or None, state=others | state, **training.options)
        self._copies_in_background = False  # a callback may change the weights through ``.data``
        self._snapshots.announce_earlier_steps(training.earlier_steps)
        manager.attach(self)

    @property
    def is_resuming(self) -> bool:
        return self._resumed is not None

    def update_began(self, step: int) -> None:
        """Call on all ranks before the optimizer step that completes ``step``, if that is known.

        The ranks' vote then overlaps with the update. At the end of the step, it would be a barrier.
        """
        self._vote(max(self._step + 1, step))

    def step_ended(self, step: int) -> None:
        """Call on all ranks between two steps. ``step`` is the framework's own count."""
        self._ddp.step_ended()
        self._step = max(self._step, step - 1)
        self.end_step()

    def _report_step(self) -> None:
        self._training.steps = self._step
        report_progress(self._training.earlier_steps + self._step)

    @contextmanager
    def repeating_hooks(self) -> Iterator[None]:
        """Run the hooks that began the resumed epoch, for their effects on what a snapshot does not hold."""
        with ExitStack() as patches:
            for optimizer in self._optimizers if self.is_resuming else ():
                if hasattr(optimizer, "add_param_group"):  # the load has added the groups
                    wrap(patches, optimizer, "add_param_group", lambda *_, **__: None)
            yield

    @contextmanager
    def returning(self) -> Iterator[None]:
        """Undo what hooks have changed since the load. The caller then returns to its data position."""
        assert self._resumed is not None
        resumed, self._resumed = self._resumed, None
        with pause_progress("resume"), self._snapshots.files:
            # The loaded state shares its memory with the weights, so it has changed if they have.
            if self._weights_signature() != self._loaded_weights:
                resumed = resumed._replace(state=self._snapshots.read_state(self._read, resumed.reader))
            super()._load(resumed)
        generators, attributes = generator_state(), resumed.state["state"].get("attributes", {})
        yield
        self._load_attributes(attributes)
        restore_generators(generators, 0)
        if self._lost:
            _log.warning(
                "These attributes had changed during training, and cannot be restored: %s. If training "
                "depends on them, its result differs from a run without a restart. Create such objects "
                "before training starts and change them in place, or keep them in an object that has "
                "state_dict() and load_state_dict()",
                ", ".join(self._lost),
            )

    def _resume(self) -> None:
        self._snapshots.resume(self._read, self._load)  # ``returning`` or ``close`` closes the files

    def _load(self, resumed: Resumed) -> None:
        if LOOP_KEY not in resumed.state["state"]:
            raise UsageError("a Checkpointer or a Manager wrote it, not --auto-prepare")
        super()._load(resumed)
        self._training.steps = self._step
        self._resumed, self._loaded_weights = resumed, self._weights_signature()

    def _weights_signature(self) -> int:
        states = [each for one in self._optimizers for each in getattr(one, "state", {}).values()]
        tensors = [*local_tensors(self._module).values(), *internals.tree_leaves(states)]
        return fingerprint(local(each) for each in tensors if isinstance(each, torch.Tensor))

    def _load_attributes(self, state: dict[str, Any]) -> None:
        self._lost = self._attributes.load_state_dict(state)

    def _read_trainable(self) -> bytes:
        return bytes(each.requires_grad for each in self._module.parameters())

    def _load_trainable(self, flags: bytes) -> None:
        if len(parameters := list(self._module.parameters())) == len(flags):
            for parameter, flag in zip(parameters, flags, strict=True):
                if parameter.requires_grad != flag:
                    parameter.requires_grad_(bool(flag))


def _state(read: Callable[[], Any], load: Callable[[Any], object]) -> Any:
    return SimpleNamespace(state_dict=read, load_state_dict=load)


def _divide_optimizers(model: nn.Module, optimizers: list[Any]) -> tuple[list[Any], dict[str, Any]]:
    """Return the optimizers whose state can be saved by the model's parameter names, and the others."""
    free, own, others = set(map(id, model.parameters())), [], {}
    for index, optimizer in enumerate(optimizers):
        parameters = set(map(id, parameters_of(optimizer)))
        if hasattr(optimizer, "consolidate_state_dict"):  # ZeroRedundancyOptimizer
            others[f"optimizer {index}"] = optimizer.optim
            others[f"groups {index}"] = _state(
                partial(_read_groups, optimizer), partial(_load_groups, optimizer)
            )
        elif isinstance(optimizer, torch.optim.Optimizer) and parameters <= free:
            free -= parameters
            own.append(optimizer)
        else:
            others[f"optimizer {index}"] = optimizer
    return own, others


def _read_groups(optimizer: Any) -> list[dict[str, Any]]:
    return [{key: each for key, each in group.items() if key != "params"} for group in optimizer.param_groups]


def _load_groups(optimizer: Any, groups: list[dict[str, Any]]) -> None:
    for group, saved in zip(optimizer.param_groups, groups, strict=True):
        group.update(saved)


def named_by_class(objects: Sequence[Any]) -> dict[str, Any]:
    """Name callbacks so that a restarted script may add or remove others."""
    named: dict[str, Any] = {}
    for each in objects:
        name = type(each).__name__
        while name in named:
            name += "'"
        named[name] = each
    return named
