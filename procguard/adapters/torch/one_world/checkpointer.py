"""``Checkpointer``: snapshots, checkpoints and automatic resume for a script without a Manager.

This class checks the script's arguments, and describes them as a ``JobState``, which a ``Session`` resumes
and saves. With ``loader=``, an ``EpochLoop`` ends the steps. Otherwise, the script calls ``end_step``.
"""

from __future__ import annotations

import operator
import os
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence, Sized
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from types import TracebackType
from typing import Any, NamedTuple, TypeVar, cast

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader

from procguard.adapters.torch.checkpointing.settings import ScriptSettings
from procguard.adapters.torch.checkpointing.status import CheckpointStatus
from procguard.adapters.torch.internals.loader_workers import protect_all_workers
from procguard.adapters.torch.model.parameter_groups import parameters_of
from procguard.adapters.torch.one_world.epochs.loop import EpochLoop
from procguard.adapters.torch.one_world.session import Session, checkpoint_options
from procguard.adapters.torch.replicas.gradients.optimizer import Optimizer
from procguard.adapters.torch.state.declared import UnusedEntries
from procguard.adapters.torch.state.engines import DeepSpeedState, engine_state, unwrapped
from procguard.adapters.torch.state.job import JobState, Part, ScriptObjects
from procguard.adapters.torch.state.model import ModelState
from procguard.adapters.torch.state.script import wrappers
from procguard.adapters.torch.state.script.accelerator import AcceleratorCounts, accelerator_of
from procguard.adapters.torch.state.script.forgotten import ForgottenState
from procguard.adapters.torch.state.script.rebuilt import GuardedHooks, UnchangedEntries
from procguard.adapters.torch.state.script.variables import has_state_dict, is_plain
from procguard.client.script_exit import script_exit
from procguard.env import TrainerSettings
from procguard.errors import UsageError
from procguard.snapshots.options import STOP_SIGNALS

Loader = TypeVar("Loader", bound=Iterable[Any])


class Checkpointer:
    """Checkpointing for a script that keeps its own ``torch.distributed`` world, with any parallelism.

    Create it on every rank, from the main thread, after ``init_process_group``. The constructor resumes from
    the newest intact snapshot or checkpoint, if there is one::

        state = {"scheduler": scheduler}
        with Checkpointer("checkpoints", model, optimizer, state, loader=loader) as checkpointer:
            for epoch in checkpointer.epochs(EPOCHS):
                train_one_epoch(model, loader)
                scheduler.step()

    A loop without a loader counts steps instead::

        with Checkpointer("checkpoints", model, optimizer, {"scheduler": scheduler}) as checkpointer:
            for step in range(checkpointer.step, STEPS):
                optimizer.zero_grad()
                loss(model(batch(step))).backward()
                optimizer.step()
                scheduler.step()
                checkpointer.end_step()

    Args:
        checkpoint_dir: a directory that all ranks share. Default: ``procguard-run --checkpoint-dir``.
        model: this rank's module, with its parallelism applied, or a DeepSpeed engine. Only DDP and FSDP2
            models can be resumed by another number of ranks. Omit it if ``state`` holds everything. The
            attributes of its modules are saved too, if training changes them.
        optimizer: an optimizer over parameters of ``model``, or a list of them with disjoint parameters. A
            DeepSpeed engine brings its own optimizer and scheduler.
        state: whatever else training changes, keyed by name: objects with ``state_dict`` and
            ``load_state_dict``, dictionaries, lists, namespaces and random number generators. They are
            restored in place. Each rank's values are saved separately. A value of None is ignored.
        loader: the object that the training loop iterates over inside ``epochs``, or a list of them. Pass an
            empty list if each epoch creates its loader, and see ``follow``.
        restore_attributes: whether a resume also restores the attributes of modules and optimizers, and the
            ``requires_grad`` flags, that training has changed. Pass False if the script rebuilds them itself.
        checkpoint_every, keep_checkpoints, keep_every, snapshot_every, snapshot_buffers: see ``prepare``.
        stop_signals: these signals make all ranks save a checkpoint at the same step and exit with code 143.
        timeout: ``procguard-run`` restarts the workers if they all hang for this long.

    Raises:
        UsageError: an argument is invalid, or the directory belongs to another model or a running job.
        CheckpointError: all checkpoints in the directory are damaged.
    """

    def __init__(
        self,
        checkpoint_dir: str | os.PathLike[str] | None = None,
        model: nn.Module | None = None,
        optimizer: torch.optim.Optimizer | Sequence[torch.optim.Optimizer] | None = None,
        state: Mapping[str, Any] | None = None,
        *,
        loader: Iterable[Any] | None = None,
        restore_attributes: bool = True,
        checkpoint_every: int | timedelta | None = None,
        keep_checkpoints: int | None = None,
        keep_every: int | timedelta | None = None,
        snapshot_every: int | None = None,
        snapshot_buffers: int | None = None,
        stop_signals: Sequence[str | int] = STOP_SIGNALS,
        timeout: timedelta = timedelta(minutes=10),
    ) -> None:
        options = checkpoint_options(
            {
                "checkpoint_dir": checkpoint_dir,
                "checkpoint_every": checkpoint_every,
                "keep_checkpoints": keep_checkpoints,
                "keep_every": keep_every,
                "snapshot_every": snapshot_every,
                "snapshot_buffers": snapshot_buffers,
            }
        )
        protect_all_workers()
        given = _unwrap_and_validate(model, optimizer, state, loader)
        declared = list(given.objects.values())
        # This only warns of objects that training changes, but that the script has not passed.
        self._forgotten = ForgottenState(
            given.root, [given.model, given.scaler, *given.optimizers, *declared]
        )
        loop = None if loader is None else EpochLoop(given.root, given.optimizers, declared, given.engine)
        self._loop = loop
        self._closes_itself = False
        discovered, parts = _further_state(given, state or {}, loop, restore_attributes=restore_attributes)
        with _keeping_training_mode(given.root) if loop is None else loop.following(given.loaders):
            job = JobState(given.model, given.optimizers, discovered, declared=given.objects, parts=parts)
            self._session = Session(
                options,
                job,
                _settings_of(job.model, given.objects, given.loaders),
                loads_again=loop is not None,
                # Each rank has its own data position, which no other rank's snapshot can replace.
                needs_every_rank=loop is not None,
                stop_signals=stop_signals,
                timeout=timeout,
            )
            self._session.may_only_evaluate = True
            # With a loop, the resume finishes only when the script has returned to its saved batch.
            if loop is None:
                self._session.finish_resume()
            else:
                loop.attach(self._session, self._forgotten)

    @property
    def step(self) -> int:
        """The number of completed steps, including those before a resume.

        With ``loader``, this counts this rank's batches that were followed by an update.
        """
        return self._session.step if self._loop is None else self._loop.step

    def epochs(self, start: int, stop: int | None = None, /) -> Iterator[int]:
        """Yield the epochs of ``range(start, stop)``, or of ``range(start)``, that are not yet complete.

        In a resumed epoch, the loader continues at the saved batch. Snapshots are taken, and the exceptions
        of ``end_step`` are raised, when the loop requests the first batch after an update. The end of the
        loop writes the final checkpoint, also after ``break`` or ``return``.
        """
        loop = self._require_loop("epochs()")
        start, stop = (0, start) if stop is None else (start, stop)
        for bound in (start, stop):
            if not hasattr(bound, "__index__"):
                raise UsageError(f"epochs() got {bound!r}; pass integers, as for range()")
        self._prepare_for_exit()
        self._session.may_only_evaluate = False
        return loop.epochs(operator.index(start), operator.index(stop))

    @property
    def first_batch(self) -> int:
        """The index at which the loader continues, for ``enumerate``. It is 0 after the resumed pass."""
        return self._require_loop("first_batch").loaders.first_batch

    def follow(self, loader: Loader) -> Loader:
        """Add a loader, and return it. One that is added during an epoch is followed for only that epoch."""
        self._require_loop("follow()").follow(loader)
        return loader

    def _require_loop(self, name: str) -> EpochLoop:
        if self._loop is None:
            raise UsageError(
                f"{name} needs a loader; call Checkpointer(..., loader=loader), or pass loader=[] if each "
                "epoch creates its own"
            )
        return self._loop

    def end_step(self) -> None:
        """Advance ``step``, and take a snapshot if one is due. Call on all ranks at the end of each step.

        With ``loader``, this does nothing, unless there is no optimizer whose updates would show the steps.

        Raises:
            SystemExit: with code 143, after a stop was requested and the checkpoint was written.
            KeyboardInterrupt: after Ctrl-C, once the checkpoint was written. Training may continue.
            ReplicaGroupLost: another rank has failed.
        """
        if self._loop is None:
            self._prepare_for_exit()
            self._forgotten.step_ended()
            self._session.end_step(self.step + 1, copies_in_background=True)
        else:
            self._loop.report_update()

    def _prepare_for_exit(self) -> None:
        """Outside a ``with`` block, an exit handler may have to decide whether the live state is complete."""
        if not self._closes_itself:
            script_exit.watch_raised_exits()

    def wait(self) -> None:
        """Wait until the last snapshot has been copied. ``optimizer.step()`` does so automatically.

        Only the copy from a GPU continues after ``end_step``. A change of the weights during that copy
        discards the snapshot, unless you call this method first.
        """
        self._session.wait()

    def request_stop(self) -> None:
        """Have all ranks save and exit when their step ends. Safe in any thread or signal handler."""
        self._session.request_stop()

    def status(self) -> CheckpointStatus:
        """Return the step and age of the newest snapshot and checkpoint, and the last error."""
        return self._session.status()

    def close(self) -> None:
        """Write the final checkpoint, and return when it is on disk. Call on all ranks.

        If the state has become impossible to read, this warns and writes the newest snapshot instead.

        Raises:
            CheckpointError: the checkpoint could not be written.
        """
        if self._loop is None:
            self._session.close()
        elif sys.exc_info()[1] is None:
            self._loop.leave()
        else:  # in ``finally`` or ``except``, the live state may be from mid-step, so keep the snapshot
            self._loop.close_after_error()

    def __enter__(self) -> Checkpointer:
        self._closes_itself = True
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if kind is None:
            self.close()
        else:
            (self._loop or self._session).close_after_error()


class _Given(NamedTuple):
    """The objects that the script has passed, without the wrappers of Accelerate and Fabric."""

    model: nn.Module | None
    root: nn.Module
    """The script's own module inside DDP or another wrapper. It is an empty module if there is no model."""
    engine: nn.Module | None
    """The model, if it is a DeepSpeed engine."""
    optimizers: list[Any]
    scaler: Any
    """The loss scaler that Accelerate or Fabric has created, or None."""
    objects: dict[str, Any]
    """The entries of ``state`` that are neither None nor one of the loaders."""
    loaders: list[Any]


def _unwrap_and_validate(model: Any, optimizer: Any, state: Mapping[str, Any] | None, loader: Any) -> _Given:
    loaders = _as_list(loader)
    model = wrappers.inner_model(model)
    objects = {
        name: value
        for name, value in (state or {}).items()
        if value is not None and id(value) not in map(id, loaders)
    }
    optimizers = [wrappers.inner_optimizer(given) for given in _as_list(optimizer)]
    is_deepspeed = isinstance(engine_state(model, optimizers), DeepSpeedState)
    _validate(model, [] if is_deepspeed else optimizers, objects, TrainerSettings.read())
    return _Given(
        model=model,
        root=nn.Module() if model is None else unwrapped(model),
        engine=model if is_deepspeed else None,
        optimizers=optimizers,
        scaler=wrappers.loss_scaler_of(_as_list(optimizer)),
        objects=objects,
        loaders=loaders,
    )


def _further_state(
    given: _Given, state: Mapping[str, Any], loop: EpochLoop | None, *, restore_attributes: bool
) -> tuple[ScriptObjects, dict[str, Part]]:
    """Return where to look for changed attributes, and the parts that are saved besides the given objects."""
    roots = {"model": given.root}
    if given.scaler is not None:
        roots["loss scaler"] = given.scaler
    entries = UnchangedEntries(given.root, declared=given.objects.values())
    # These scripts choose what to save, and may count on a restart to rebuild the caches of their model.
    discovered = ScriptObjects(
        lambda: roots, rebuilds_caches=True, is_restored=restore_attributes, after_load=entries.after_load
    )
    parts = loop.parts if loop else {}
    if (accelerator := accelerator_of(given.model, given.optimizers)) is not None:
        parts["accelerator"] = AcceleratorCounts(accelerator)
    # This part names the None entries of ``state`` that training has filled. The next two keep a resume from
    # undoing edits of a module's dictionaries, and from restoring a flag whose hook is missing.
    parts["unused_entries"] = UnusedEntries(state)
    if restore_attributes:
        parts |= {"unchanged_entries": entries, "guarded_hooks": GuardedHooks(given.root)}
    return discovered, parts


def _as_list(value: Any) -> list[Any]:
    if isinstance(value, (list, tuple)):
        return list(value)
    return [] if value is None else [value]


@contextmanager
def _keeping_training_mode(model: nn.Module) -> Iterator[None]:
    """Undo the block's switch of the model to evaluation mode, if it makes one.

    A script may evaluate before it saves, and count on its restart to return to training mode.
    """
    modes = {module: module.training for module in model.modules()}
    yield
    if modes[model] and not model.training:
        for module, is_training in modes.items():
            module.training = is_training


def _settings_of(model: ModelState, objects: dict[str, Any], loaders: list[Any]) -> ScriptSettings:
    """Record the script's initial settings, so that a resume can report edits."""
    settings = ScriptSettings()
    settings.add_training(model.model, model.optimizer)
    for name, value in objects.items():
        if isinstance(value, torch.optim.Optimizer):
            settings.add_optimizer(repr(name), value)
        elif not is_plain(value) and hasattr(scheduler := wrappers.inner_scheduler(value), "optimizer"):
            settings.add_scheduler(repr(name), scheduler)
        elif isinstance(value, DataLoader):
            settings.add(repr(name), partial(_loader_settings, repr(name), value))
    for index, given_loader in enumerate(loaders):
        if isinstance(given_loader, DataLoader):
            settings.add(f"loader {index}", _loader_settings(f"loader {index}", given_loader).copy)
    return settings


def _loader_settings(name: str, loader: DataLoader[Any]) -> dict[str, Any]:
    found = {f"batch_size of {name}": loader.batch_size}
    with suppress(TypeError, NotImplementedError):  # a stream has no length
        found[f"the length of the dataset of {name}"] = len(cast(Sized, loader.dataset))
    return found


def _validate(model: Any, optimizers: list[Any], objects: dict[str, Any], settings: TrainerSettings) -> None:
    are_optimizers = all(isinstance(optimizer, torch.optim.Optimizer) for optimizer in optimizers)
    has_only_state = model is None and objects and not optimizers
    if not (has_only_state or (isinstance(model, nn.Module) and are_optimizers)):
        kinds = ", ".join(type(optimizer).__name__ for optimizer in optimizers) or "nothing"
        raise UsageError(
            f"Checkpointer expects a module, such as an nn.ModuleList of several models, and "
            f"one or more optimizers, got {type(model).__name__} and "
            f"{kinds}; call Checkpointer(directory, model, optimizer), or pass other objects as state={{...}}"
        )
    owned = [set(map(id, parameters_of(optimizer))) for optimizer in optimizers]
    if len(set().union(*owned)) < sum(map(len, owned)):
        raise UsageError("two of the optimizers share a parameter; pass one of them in the state dictionary")
    if any(isinstance(optimizer, Optimizer) for optimizer in optimizers):
        raise UsageError("the optimizer belongs to a Manager; pass checkpoint_dir to prepare() instead")
    if (settings.group_world_size or 1) > 1 and not dist.is_initialized():
        raise UsageError(
            f"WORLD_SIZE is {settings.group_world_size}, but torch.distributed is not initialized; call "
            "init_process_group() before you create the Checkpointer"
        )
    for name, value in objects.items():
        if not (isinstance(name, str) and (has_state_dict(value) or is_plain(value))):
            raise UsageError(
                f"state[{name!r}] is a {type(value).__name__}; use a string as the key, and an object with "
                "state_dict() and load_state_dict() or a random number generator. Keep other values in a "
                "dictionary or a namespace, and pass that, or pass vars() of the object"
            )
