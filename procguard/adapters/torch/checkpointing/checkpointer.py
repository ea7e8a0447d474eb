"""``Checkpointer``: snapshots, checkpoints and automatic resume for a script without a Manager."""

from __future__ import annotations

import atexit
import logging
import os
import signal
import sys
from collections.abc import Mapping, Sequence, Sized
from contextlib import suppress
from datetime import timedelta
from functools import partial
from types import TracebackType
from typing import Any, cast
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch import nn
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.data import DataLoader

from procguard.adapters.torch.checkpointing.ctrl_c import CtrlC, warn_of_unfinished_step
from procguard.adapters.torch.checkpointing.engines import DeepSpeedState, Fsdp1State, engine_state
from procguard.adapters.torch.checkpointing.generators import restore_generators
from procguard.adapters.torch.checkpointing.model_state import ModelState
from procguard.adapters.torch.checkpointing.reader import Reader
from procguard.adapters.torch.checkpointing.resume import Resumed
from procguard.adapters.torch.checkpointing.settings import ScriptSettings
from procguard.adapters.torch.checkpointing.snapshotter import Snapshotter
from procguard.adapters.torch.checkpointing.status import CheckpointStatus
from procguard.adapters.torch.checkpointing.user_values import with_plain_values
from procguard.adapters.torch.gradients.optimizer import Optimizer
from procguard.adapters.torch.groups.rank_group import RankGroup
from procguard.adapters.torch.model.optimizer_state import OptimizerList, load_optimizer_state
from procguard.adapters.torch.model.parallelism import ddp_modules
from procguard.adapters.torch.model.parameter_groups import parameters_of
from procguard.client.progress import pause_progress, report_progress, set_hang_timeout
from procguard.client.step.train_state import StateFns
from procguard.client.step.work import require_positive_timedelta
from procguard.client.stop_signals import StopSignals
from procguard.client.stop_timer import stop_timer
from procguard.client.uncaught import install_exit_hook
from procguard.env import TrainerSettings
from procguard.errors import UsageError
from procguard.exit_codes import STOPPED
from procguard.snapshots.keeper import announce_directory
from procguard.snapshots.options import STOP_SIGNALS, CheckpointOptions
from procguard.snapshots.schedule import OVERHEAD

ENGINE_KEY = "procguard_engine"
"""The entry of ``state`` that holds a DeepSpeed engine or an FSDP1 model."""

_log = logging.getLogger(__name__)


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
            models can be resumed by another number of ranks. Omit it if ``state`` holds everything.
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

    _overhead = OVERHEAD
    _needs_every_rank = False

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
        install_exit_hook()
        options = CheckpointOptions.pop_from(
            {
                "checkpoint_dir": checkpoint_dir,
                "checkpoint_every": checkpoint_every,
                "keep_checkpoints": keep_checkpoints,
                "keep_every": keep_every,
                "snapshot_every": snapshot_every,
                "snapshot_buffers": snapshot_buffers,
            }
        )
        if options is None:
            raise UsageError(
                "checkpoint_dir is None; pass a directory, or use procguard-run --checkpoint-dir"
            )
        announce_directory(options.checkpoint_dir)
        objects, settings = dict(state or {}), TrainerSettings.read()
        optimizers: list[Any] = list(optimizer) if isinstance(optimizer, (list, tuple)) else [optimizer]
        optimizers = [] if optimizer is None else optimizers
        engine = engine_state(model, optimizers)
        _validate(model, [] if isinstance(engine, DeepSpeedState) else optimizers, objects, settings)
        timeout = require_positive_timedelta("timeout", settings.timeout or timeout)
        self._parts = {name: _state_functions(each) for name, each in objects.items()}
        self._signals, self._ctrl_c = StopSignals(stop_signals), CtrlC()
        self._step, self._pid = 0, os.getpid()
        self._wants_stop = self._is_closed = self._is_updating = False
        ranks = RankGroup(*((dist.get_rank(), dist.get_world_size()) if dist.is_initialized() else (0, 1)))
        self._ranks, self._model = ranks, _model_state(model, optimizers, engine, ranks.rank)
        self._settings = _settings_of(self._model, objects)
        if engine is not None:
            self._parts[ENGINE_KEY], optimizers = _state_functions(engine), []
        # An engine writes through ``.data`` and may skip ``optimizer.step``, so no hook can protect a copy.
        self._sees_updates = self._copies_in_background = bool(optimizers)
        self._snapshots = Snapshotter(
            options,
            ranks,
            self._model,
            self._state,
            self._settings,
            exits_on_restart=self._signals.handles(signal.SIGTERM),
            may_diverge=True,
            needs_every_rank=self._needs_every_rank,
            overhead=self._overhead,
        )
        with pause_progress("resume"):
            self._resume()
        self._trains_model = WeakKeyDictionary[Any, bool]()
        self._hooks = [each.register_step_pre_hook(self._before_update) for each in optimizers]
        self._hooks.append(register_optimizer_step_pre_hook(self._before_any_update))
        self._signals.install(lambda name: self.request_stop())
        if not self._snapshots.outlives_process:
            self._ctrl_c.install()
        self._timer = stop_timer(settings.stop_at, self.request_stop)
        atexit.register(self._at_exit)
        set_hang_timeout(self, timeout.total_seconds())

    @property
    def step(self) -> int:
        """The number of completed steps, including those before a resume."""
        return self._step

    def end_step(self) -> None:
        """Advance ``step``, and take a snapshot if one is due. Call on all ranks at the end of each step.

        Raises:
            SystemExit: with code 143, after a stop was requested and the checkpoint was written.
            KeyboardInterrupt: after Ctrl-C, once the checkpoint was written. Training may continue.
            ReplicaGroupLost: another rank has failed.
        """
        if self._is_closed:
            raise UsageError("this Checkpointer is closed")
        self._step, self._is_updating = self._step + 1, False
        self._report_step()
        self._settings.report()
        self._ctrl_c.step_ended()
        self._vote(self._step)
        is_stopping = self._snapshots.step_ended(self._step)
        if not self._copies_in_background:
            self._snapshots.wait()
        if not is_stopping:
            return
        if any(self._ranks.gather(self._wants_stop)):
            self._snapshots.announce_stop()
            self._close(has_failed=False)
            raise SystemExit(STOPPED)
        with pause_progress("checkpoint"):
            self._ctrl_c.save_and_raise(
                partial(self._snapshots.finish, self._step, has_failed=False, wait_for_ranks=True)
            )

    def wait(self) -> None:
        """Wait until the last snapshot has been copied. ``optimizer.step()`` does so automatically.

        Call it before you change parameters or optimizer state through ``.data``. ProcGuard cannot detect
        such changes, so they could corrupt a snapshot that is still being copied.
        """
        self._snapshots.wait()

    def request_stop(self) -> None:
        """Have all ranks save and exit in their next ``end_step``. Safe in any thread or signal handler."""
        self._wants_stop = True

    def status(self) -> CheckpointStatus:
        """Return the step and age of the newest snapshot and checkpoint, and the last error."""
        return self._snapshots.status()

    def close(self) -> None:
        """Write the final checkpoint, and return when it is on disk. Call on all ranks.

        Raises:
            CheckpointError: the checkpoint could not be written.
        """
        error = sys.exc_info()[1]  # a script may call this method in a ``finally`` block
        is_complete = error is None and not (self._wants_stop or self._ctrl_c.was_raised)
        self._is_updating |= isinstance(error, Exception) and not self._sees_updates
        if isinstance(error, Exception) and not (self._is_closed or self._is_updating):
            warn_of_unfinished_step(self._step)
        self._close(has_failed=self._ctrl_c.is_urgent, is_complete=is_complete)
        self._ctrl_c.raise_if_pending()

    def __enter__(self) -> Checkpointer:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if kind is None:
            self.close()
        else:
            self._close(has_failed=True)
            self._ctrl_c.raise_if_pending()

    def _vote(self, step: int) -> None:
        if not self._snapshots.is_voting:
            self._snapshots.vote(step, wants_stop=self._wants_stop or self._ctrl_c.is_pending)

    def _report_step(self) -> None:
        report_progress(self._step)

    def _at_exit(self) -> None:
        self._close(has_failed=hasattr(sys, "last_value"), waits=False)

    def _close(self, *, has_failed: bool, waits: bool = True, is_complete: bool = False) -> None:
        if self._is_closed or os.getpid() != self._pid:
            return
        self._is_closed = True
        set_hang_timeout(self, 0.0)
        if not has_failed:
            self._settings.report()
        elif self._ctrl_c.is_pending and not self._is_updating:  # Ctrl-C may have ended a loader's workers
            warn_of_unfinished_step(self._step)
            has_failed = waits = False
        if self._is_updating and not has_failed:
            _log.warning("The last update is not saved; call end_step() before you leave the loop")
        try:
            if not (has_failed and self._ctrl_c.is_urgent):
                with pause_progress("checkpoint"):
                    step = None if self._is_updating else self._step
                    self._snapshots.finish(
                        step,
                        has_failed=has_failed,
                        wait_for_ranks=waits,
                        is_complete=is_complete and step is not None,
                    )
        finally:
            atexit.unregister(self._at_exit)
            for hook in self._hooks:
                hook.remove()
            self._ctrl_c.close()
            self._timer.cancel()
            self._snapshots.close()
            self._signals.close()

    def _before_update(self, *_: Any) -> None:
        self._snapshots.wait()
        self._settings.report()
        self._is_updating = True

    def _before_any_update(self, optimizer: Any, *_: Any) -> None:
        """Also wait in optimizers that were not passed, because the changes of a fused one are invisible."""
        self._is_updating |= not self._sees_updates
        if optimizer not in self._trains_model:
            own = set(map(id, self._model.model.parameters()))
            self._trains_model[optimizer] = not own.isdisjoint(map(id, parameters_of(optimizer)))
        if self._trains_model[optimizer]:
            self._snapshots.wait()

    def _resume(self) -> None:
        with self._snapshots.files:
            self._snapshots.resume(self._read, self._load)

    def _state(self) -> dict[str, Any]:
        return {
            "progress": {"step": self._step},
            "state": {name: each.save() for name, each in self._parts.items()},
        }

    def _read(self, reader: Reader) -> dict[str, Any]:
        saved = reader.skeleton["state"].keys()
        for name in saved ^ self._parts.keys():
            if name == ENGINE_KEY:
                owner = "the checkpoint" if name in saved else "this job"
                raise self._snapshots.mismatch_error(f"only {owner} uses DeepSpeed or FSDP1")
            effect = "is not used" if name in saved else "is missing, and keeps its initial value"
            _log.warning("The state %r of the checkpoint %s", name, effect)
        return {
            "state": {
                name: reader.read(("state", name), each.save(), self._model)
                for name, each in self._parts.items()
                if name in saved
            }
        }

    def _load(self, resumed: Resumed) -> None:
        self._model.load_model(resumed.state)
        self._model.load_optimizer(resumed.state, resumed.reader.skeleton["model"])
        for name, value in resumed.state["state"].items():
            self._parts[name].load(value)
        self._step = resumed.reader.part.step
        restore_generators(resumed.state["rng"], self._step)


def _model_state(
    model: nn.Module | None, optimizers: list[Any], engine: DeepSpeedState | Fsdp1State | None, rank: int
) -> ModelState:
    """Return the part of the state whose layout ProcGuard knows. It may be empty."""
    if engine is None and model is not None:
        combined = optimizers[0] if len(optimizers) == 1 else OptimizerList(optimizers)
        return ModelState(model, combined, _ddp_group_ranks(model, rank))
    if isinstance(engine, DeepSpeedState) and engine.replicated:
        (module, holders), engine.saves_weights = engine.replicated, False
        return ModelState(module, OptimizerList([]), holders, is_whole_state=False)
    return ModelState(nn.Module(), OptimizerList([]), (rank,), is_whole_state=False)


def _state_functions(part: Any) -> StateFns:
    part = engine_state(part, []) or part
    if isinstance(part, torch.optim.Optimizer):
        return StateFns(partial(load_optimizer_state, part), part.state_dict)
    return with_plain_values(part.load_state_dict, part.state_dict)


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


def _ddp_group_ranks(model: nn.Module, rank: int) -> tuple[int, ...]:
    """Return the ranks that hold a copy of this rank's unsharded parameters, including this rank.

    Replication is detected only if a single DDP wrapper manages all parameters.
    """
    for wrapper in ddp_modules(model):
        has_all = len(list(wrapper.parameters())) == len(list(model.parameters()))
        if has_all and not wrapper.parameters_to_ignore:
            return tuple(sorted(dist.get_process_group_ranks(wrapper.process_group)))
    return (rank,)
