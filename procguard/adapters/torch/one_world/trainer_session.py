"""``TrainerSession``, and the helpers with which the Transformers and Lightning front ends wrap a loop.

A ``Training`` is one of a script's calls of a trainer. Its ``number``, which selects its directory, is 0
until ``Placement`` has chosen it. ``Session`` does the saving and loading.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from typing import Any

import torch.distributed as dist
from torch import nn

from procguard.adapters.auto.mode import Training
from procguard.adapters.auto.trials import trials
from procguard.adapters.patching import replaced
from procguard.adapters.torch import internals
from procguard.adapters.torch.model.optimizer_state import optimizers_in
from procguard.adapters.torch.one_world.edits.schedules import Schedules
from procguard.adapters.torch.one_world.edits.settings import TrainerScriptSettings
from procguard.adapters.torch.one_world.manager import OneWorldManager
from procguard.adapters.torch.one_world.placement import Placement
from procguard.adapters.torch.one_world.session import Session, checkpoint_options, world_ranks
from procguard.adapters.torch.state import rng
from procguard.adapters.torch.state.job import JobState, Part, ScriptObjects
from procguard.client.progress import report_progress
from procguard.client.uncaught import install_exit_hook
from procguard.env import TrainerSettings
from procguard.errors import UsageError
from procguard.snapshots.schedule import OVERHEAD

TRAINER_OVERHEAD = OVERHEAD / 2
"""The fraction of training time for snapshots. The rest of ``OVERHEAD`` is for the loaders and the votes."""


class TrainerSession:
    """Saves one call of a framework's trainer, until ``patches`` closes.

    A resume at batch 40 of epoch 3 has these stages:

    1. The constructor loads the newest state.
    2. Inside ``repeating_hooks``, the framework runs the hooks that begin epoch 3 again. They may set up
       something that no snapshot holds. But they may also halve the learning rate a second time.
    3. ``returning`` therefore loads the state again. Inside it, the front end moves the loader to batch 40.

    Args:
        parts: the loop's own position under the name ``"loop"``, and what the framework's checkpoints hold.
        script_model: ``model`` without the wrappers that the framework adds in each call.
    """

    def __init__(
        self,
        training: Training,
        manager: OneWorldManager,
        patches: ExitStack,
        model: nn.Module,
        optimizers: Sequence[Any],
        *,
        objects: ScriptObjects,
        parts: Mapping[str, Part],
        settings: TrainerScriptSettings,
        script_model: nn.Module,
        schedules: Schedules,
    ) -> None:
        install_exit_hook()
        _require_joined_ranks()
        for module in filter(internals.is_fsdp_module, model.modules()):
            module.reshard()  # an evaluation leaves gathered weights behind
        self._training = training
        self.schedules = schedules
        self._is_on_gpu = any(parameter.is_cuda for parameter in model.parameters())
        """Only a snapshot's copy from a GPU overlaps with the next step."""
        self._optimizers = [inner for optimizer in optimizers for inner in optimizers_in(optimizer)]

        # Collect the state.
        objects = replace(objects, excluded=[manager, *optimizers, *objects.excluded, *schedules.excluded])
        if (trial := trials.running()) is not None:
            training.parts["trial"] = trial
        parts = {"registered": manager.registered, "schedules": schedules, **parts, **training.parts}
        state = JobState(model, self._optimizers, objects, parts=parts)
        settings.add_training(state.model.model, state.model.optimizer)

        # Choose the directory. ``Placement`` sets ``training.number``, on which ``training.options`` depends.
        group = world_ranks()
        if training.number:  # ``auto_find_batch_size`` has caught an error, and begins again
            training.end_with_error()
        placement = Placement(training, settings, script_model, group)
        arguments = training.options
        options = checkpoint_options(arguments)

        # Load the newest state in that directory.
        self._session = Session(
            options,
            state,
            settings,
            ranks=group,
            earlier_steps=training.earlier_steps,
            needs_every_rank=True,  # each rank has its own data position
            overhead=TRAINER_OVERHEAD,
            **arguments,
        )
        patches.push(self._exit)
        placement.record(self._session)
        manager.attach(self._session)
        training.steps = self._session.step

    @property
    def is_resuming(self) -> bool:
        """Whether a state was loaded, and the loop has not yet returned to its position."""
        return self._session.is_resuming

    @property
    def script_handlers(self) -> dict[int, Any]:
        """The signal handlers that run after a stop. See ``StopSignals``."""
        return self._session.signals.script_handlers

    @contextmanager
    def repeating_hooks(self) -> Iterator[None]:
        """Run the hooks that began the resumed epoch, for their effects on what a snapshot does not hold."""
        with ExitStack() as patches:
            patches.enter_context(replaced(vars(self._training), {"is_repeating": self.is_resuming}))
            for optimizer in self._optimizers if self.is_resuming else ():
                if hasattr(optimizer, "add_param_group"):  # the load has added the groups
                    wrap(patches, optimizer, "add_param_group", lambda *_, **__: None)
            yield

    @contextmanager
    def returning(self) -> Iterator[None]:
        """Undo the repeated hooks, and complete the resume once the block has repositioned the loader."""
        self._session.load_again()
        with rng.preserved():  # skipping batches draws random numbers
            yield
        self._session.finish_resume(has_replayed=True)
        self.schedules.finish_loading()

    def batch_fetched(self, batch: Any) -> None:
        self._session.batch_fetched(batch)

    def update_began(self, step: int) -> None:
        """Call on all ranks before the optimizer step that completes ``step``, if that is known."""
        self._session.vote(step)

    def step_ended(self, step: int) -> None:
        """Call on all ranks between two steps. ``step`` is the framework's own count."""
        # The session's count rises with each step, even if the framework's does not.
        self._training.steps = max(self._session.step + 1, step)
        self._training.owns_state = True  # it now keeps its directory even if it fails
        self._training.has_trained = True
        self._session.end_step(step, copies_in_background=self._is_on_gpu)

    def close(self) -> None:
        self._session.close()

    def _exit(self, kind: type[BaseException] | None, *_: Any) -> None:
        if kind is None:
            self._session.close()
        elif issubclass(kind, SystemExit):
            self._session.close_after_exit()
        else:
            self._session.close_after_error()


def _require_joined_ranks() -> None:
    if (ranks := TrainerSettings.read().group_world_size or 1) > 1 and not dist.is_initialized():
        raise UsageError(
            f"the job has {ranks} ranks, but the Trainer has not joined them, so each would train its "
            "own model. Give the Trainer a distributed strategy, such as DDP, or start a single rank"
        )


class _Wrapper(partial[Any]):
    """A wrapped function. A copy or a pickle of its owner gets the original one."""

    @property
    def __wrapped__(self) -> Any:
        return self.args[-1]

    def __reduce__(self) -> tuple[Any, ...]:
        return operator.getitem, ((self.__wrapped__,), 0)  # loads without ProcGuard


def wrap(patches: ExitStack, owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
    """Until ``patches`` closes, call ``wrapper(original, ...)`` in place of a function of one object."""
    replacement = _Wrapper(wrapper, getattr(owner, name))
    patches.enter_context(replaced(vars(owner), {name: replacement}))


def with_progress(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Wraps an evaluation step, so that a long evaluation is not taken for a hang."""
    report_progress()
    return original(*args, **kwargs)


def named_by_class(objects: Sequence[Any]) -> dict[str, Any]:
    """Name callbacks so that a restarted script may add or remove others."""
    named: dict[str, Any] = {}
    for instance in objects:
        name = type(instance).__name__
        while name in named:
            name += "'"
        named[name] = instance
    return named
