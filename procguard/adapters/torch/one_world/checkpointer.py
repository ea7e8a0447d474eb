"""``Checkpointer``: snapshots, checkpoints and automatic resume for a script without a Manager."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence, Sized
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from types import TracebackType
from typing import Any, cast

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader

from procguard.adapters.torch.checkpointing.settings import ScriptSettings
from procguard.adapters.torch.checkpointing.status import CheckpointStatus
from procguard.adapters.torch.model.parameter_groups import parameters_of
from procguard.adapters.torch.one_world.session import Session, checkpoint_options
from procguard.adapters.torch.replicas.gradients.optimizer import Optimizer
from procguard.adapters.torch.state.engines import DeepSpeedState, engine_state, unwrapped
from procguard.adapters.torch.state.job import JobState, ScriptObjects
from procguard.adapters.torch.state.model import ModelState
from procguard.env import TrainerSettings
from procguard.errors import UsageError
from procguard.snapshots.options import STOP_SIGNALS


class Checkpointer:
    """Checkpointing for a script that keeps its own ``torch.distributed`` world, with any parallelism.

    Create it on every rank, from the main thread, after ``init_process_group``. The constructor resumes from
    the newest intact snapshot or checkpoint, if there is one::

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
        state: other objects with ``state_dict`` and ``load_state_dict``, keyed by name, such as a scheduler,
            a ``GradScaler`` or a ``StatefulDataLoader``. Each rank's values are saved separately.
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
        checkpoint_every: int | timedelta | None = None,
        keep_checkpoints: int | None = None,
        keep_every: int | None = None,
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
        objects = dict(state or {})
        optimizers: list[Any] = list(optimizer) if isinstance(optimizer, (list, tuple)) else [optimizer]
        optimizers = [] if optimizer is None else optimizers
        is_deepspeed = isinstance(engine_state(model, optimizers), DeepSpeedState)
        _validate(model, [] if is_deepspeed else optimizers, objects, TrainerSettings.read())
        root = nn.Module() if model is None else unwrapped(model)
        # These scripts choose what to save, and may count on a restart to rebuild the caches of their model.
        discovered = ScriptObjects(lambda: {"model": root}, is_cautious=True)
        job = JobState(model, optimizers, discovered, declared=objects)
        settings = _settings_of(job.model, objects)
        with _keeping_training_mode(root):
            self._session = Session(options, job, settings, stop_signals=stop_signals, timeout=timeout)
            self._session.finish_resume()

    @property
    def step(self) -> int:
        """The number of completed steps, including those before a resume."""
        return self._session.step

    def end_step(self) -> None:
        """Advance ``step``, and take a snapshot if one is due. Call on all ranks at the end of each step.

        Raises:
            SystemExit: with code 143, after a stop was requested and the checkpoint was written.
            KeyboardInterrupt: after Ctrl-C, once the checkpoint was written. Training may continue.
            ReplicaGroupLost: another rank has failed.
        """
        self._session.end_step(self.step + 1, copies_in_background=True)

    def wait(self) -> None:
        """Wait until the last snapshot has been copied. ``optimizer.step()`` does so automatically.

        Only the copy from a GPU continues after ``end_step``. A change of the weights during that copy
        discards the snapshot, unless you call this method first.
        """
        self._session.wait()

    def request_stop(self) -> None:
        """Have all ranks save and exit in their next ``end_step``. Safe in any thread or signal handler."""
        self._session.request_stop()

    def status(self) -> CheckpointStatus:
        """Return the step and age of the newest snapshot and checkpoint, and the last error."""
        return self._session.status()

    def close(self) -> None:
        """Write the final checkpoint, and return when it is on disk. Call on all ranks.

        Raises:
            CheckpointError: the checkpoint could not be written.
        """
        self._session.close()

    def __enter__(self) -> Checkpointer:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if kind is None:
            self.close()
        else:
            self._session.close_after_error()


@contextmanager
def _keeping_training_mode(model: nn.Module) -> Iterator[None]:
    """A script may evaluate before it saves, and count on its restart to return to training mode."""
    modes = {module: module.training for module in model.modules()}
    yield
    if modes[model] and not model.training:
        for module, is_training in modes.items():
            module.training = is_training


def _settings_of(model: ModelState, objects: dict[str, Any]) -> ScriptSettings:
    settings = ScriptSettings()
    settings.add_training(model.model, model.optimizer)
    for name, each in objects.items():
        if isinstance(each, torch.optim.Optimizer):
            settings.add_optimizer(repr(name), each)
        elif hasattr(each, "optimizer"):
            settings.add_scheduler(repr(name), each)
        elif isinstance(each, DataLoader):
            settings.add(repr(name), partial(_loader_settings, repr(name), each))
    return settings


def _loader_settings(name: str, loader: DataLoader[Any]) -> dict[str, Any]:
    found = {f"batch_size of {name}": loader.batch_size}
    with suppress(TypeError, NotImplementedError):  # a stream has no length
        found[f"the length of the dataset of {name}"] = len(cast(Sized, loader.dataset))
    return found


def _validate(model: Any, optimizers: list[Any], objects: dict[str, Any], settings: TrainerSettings) -> None:
    are_optimizers = all(isinstance(each, torch.optim.Optimizer) for each in optimizers)
    has_only_state = model is None and objects and not optimizers
    if not (has_only_state or (isinstance(model, nn.Module) and are_optimizers)):
        kinds = ", ".join(type(each).__name__ for each in optimizers) or "nothing"
        raise UsageError(
            f"Checkpointer expects a module and one or more optimizers, got {type(model).__name__} and "
            f"{kinds}; call Checkpointer(directory, model, optimizer), or pass other objects as state={{...}}"
        )
    owned = [set(map(id, parameters_of(each))) for each in optimizers]
    if len(set().union(*owned)) < sum(map(len, owned)):
        raise UsageError("two of the optimizers share a parameter; pass one of them in the state dictionary")
    if any(isinstance(each, Optimizer) for each in optimizers):
        raise UsageError("the optimizer belongs to a Manager; pass checkpoint_dir to prepare() instead")
    if (settings.group_world_size or 1) > 1 and not dist.is_initialized():
        raise UsageError(
            f"WORLD_SIZE is {settings.group_world_size}, but torch.distributed is not initialized; call "
            "init_process_group() before you create the Checkpointer"
        )
    for name, each in objects.items():
        if not (isinstance(name, str) and hasattr(each, "state_dict") and hasattr(each, "load_state_dict")):
            raise UsageError(
                f"state[{name!r}] is a {type(each).__name__}; use a string as the key, and an object with "
                "state_dict() and load_state_dict()"
            )
