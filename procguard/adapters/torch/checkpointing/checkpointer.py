"""``Checkpointer``: snapshots, checkpoints and automatic resume for a script without a Manager."""

from __future__ import annotations

import atexit
import logging
import os
import signal
import sys
from collections.abc import Mapping, Sequence
from datetime import timedelta
from types import TracebackType
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from procguard.adapters.torch.checkpointing.generators import restore_generators
from procguard.adapters.torch.checkpointing.model_state import ModelState
from procguard.adapters.torch.checkpointing.reader import Reader
from procguard.adapters.torch.checkpointing.resume import Resumed
from procguard.adapters.torch.checkpointing.snapshotter import CheckpointStatus, Snapshotter
from procguard.adapters.torch.gradients.optimizer import Optimizer
from procguard.adapters.torch.groups.rank_group import RankGroup
from procguard.adapters.torch.model.parallelism import ddp_modules
from procguard.client.progress import pause_progress, report_progress
from procguard.client.stop_signals import StopSignals
from procguard.client.stop_timer import stop_timer
from procguard.client.uncaught import install_exit_hook
from procguard.env import TrainerSettings
from procguard.errors import UsageError
from procguard.exit_codes import STOPPED
from procguard.snapshots.keeper import announce_directory
from procguard.snapshots.options import STOP_SIGNALS, CheckpointOptions

_log = logging.getLogger(__name__)


class Checkpointer:
    """Checkpointing for a script that uses plain PyTorch DDP, FSDP2 or pipeline parallelism.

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
        model: this rank's module, with its parallelism applied.
        optimizer: an optimizer over parameters of ``model``.
        state: other objects with ``state_dict`` and ``load_state_dict``, keyed by name, such as a scheduler,
            a ``GradScaler`` or a ``StatefulDataLoader``. Each rank's values are saved separately.
        checkpoint_every, keep_checkpoints, snapshot_every, snapshot_buffers: see ``prepare``.
        stop_signals: these signals make all ranks save a checkpoint at the same step and exit with code 143.

    Raises:
        UsageError: an argument is invalid, or the directory belongs to another model or a running job.
        CheckpointError: all checkpoints in the directory are damaged.
    """

    def __init__(
        self,
        checkpoint_dir: str | os.PathLike[str] | None = None,
        model: nn.Module | None = None,
        optimizer: torch.optim.Optimizer | None = None,
        state: Mapping[str, Any] | None = None,
        *,
        checkpoint_every: int | timedelta | None = None,
        keep_checkpoints: int | None = None,
        snapshot_every: int | None = None,
        snapshot_buffers: int | None = None,
        stop_signals: Sequence[str | int] = STOP_SIGNALS,
    ) -> None:
        install_exit_hook()
        options = CheckpointOptions.pop_from(
            {
                "checkpoint_dir": checkpoint_dir,
                "checkpoint_every": checkpoint_every,
                "keep_checkpoints": keep_checkpoints,
                "snapshot_every": snapshot_every,
                "snapshot_buffers": snapshot_buffers,
            }
        )
        if options is None:
            raise UsageError(
                "checkpoint_dir is None; pass a directory, or use procguard-run --checkpoint-dir"
            )
        announce_directory(options.checkpoint_dir)
        self._objects, settings = dict(state or {}), TrainerSettings.read()
        _validate(model, optimizer, self._objects, settings)
        assert model is not None and optimizer is not None
        self._signals = StopSignals(stop_signals)
        self._step, self._pid = 0, os.getpid()
        self._wants_stop = self._is_closed = self._is_updating = False
        ranks = RankGroup(*((dist.get_rank(), dist.get_world_size()) if dist.is_initialized() else (0, 1)))
        self._model = ModelState(model, optimizer, _ddp_group_ranks(model, ranks.rank))
        self._snapshots = Snapshotter(
            options, ranks, self._model, self._state, exits_on_restart=self._signals.handles(signal.SIGTERM)
        )
        with pause_progress("resume"), self._snapshots.files:
            self._snapshots.resume(self._read, self._load)
        self._hook = optimizer.register_step_pre_hook(self._before_update)
        self._signals.install(lambda name: self.request_stop())
        self._timer = stop_timer(settings.stop_at, self.request_stop)
        atexit.register(self._at_exit)

    @property
    def step(self) -> int:
        """The number of completed steps, including those before a resume."""
        return self._step

    def end_step(self) -> None:
        """Advance ``step``, and take a snapshot if one is due. Call on all ranks at the end of each step.

        Raises:
            SystemExit: with code 143, after a stop was requested and the checkpoint was written.
            ReplicaGroupLost: another rank has failed.
        """
        if self._is_closed:
            raise UsageError("this Checkpointer is closed")
        self._step, self._is_updating = self._step + 1, False
        report_progress(self._step)
        self._snapshots.vote(self._step, wants_stop=self._wants_stop)
        if self._snapshots.step_ended(self._step):
            self._snapshots.announce_stop()
            self.close()
            raise SystemExit(STOPPED)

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
        self._close(has_failed=False)

    def __enter__(self) -> Checkpointer:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._close(has_failed=kind is not None)

    def _at_exit(self) -> None:
        self._close(has_failed=hasattr(sys, "last_value"), waits=False)

    def _close(self, *, has_failed: bool, waits: bool = True) -> None:
        if self._is_closed or os.getpid() != self._pid:
            return
        self._is_closed = True
        if self._is_updating and not has_failed:
            _log.warning("The last update is not saved; call end_step() before you leave the loop")
        try:
            with pause_progress("checkpoint"):
                step = None if self._is_updating else self._step
                self._snapshots.finish(step, has_failed=has_failed, wait_for_ranks=waits)
        finally:
            atexit.unregister(self._at_exit)
            self._hook.remove()
            self._timer.cancel()
            self._snapshots.close()
            self._signals.close()

    def _before_update(self, *_: Any) -> None:
        self._snapshots.wait()
        self._is_updating = True

    def _state(self) -> dict[str, Any]:
        return {
            "progress": {"step": self._step},
            "state": {name: each.state_dict() for name, each in self._objects.items()},
        }

    def _read(self, reader: Reader) -> dict[str, Any]:
        saved = reader.skeleton["state"].keys()
        for name in saved ^ self._objects.keys():
            effect = "is not used" if name in saved else "is missing, and keeps its initial value"
            _log.warning("The state %r of the checkpoint %s", name, effect)
        return {
            "state": {
                name: reader.read(("state", name), each.state_dict(), self._model)
                for name, each in self._objects.items()
                if name in saved
            }
        }

    def _load(self, resumed: Resumed) -> None:
        self._model.load_model(resumed.state)
        self._model.load_optimizer(resumed.state)
        for name, value in resumed.state["state"].items():
            self._objects[name].load_state_dict(value)
        self._step = resumed.reader.part.step
        restore_generators(resumed.state["rng"], self._step)


def _validate(model: Any, optimizer: Any, objects: dict[str, Any], settings: TrainerSettings) -> None:
    if not isinstance(model, nn.Module) or not isinstance(optimizer, torch.optim.Optimizer):
        raise UsageError(
            f"Checkpointer expects a module and an optimizer, got {type(model).__name__} and "
            f"{type(optimizer).__name__}; call Checkpointer(directory, model, optimizer)"
        )
    if isinstance(optimizer, Optimizer):
        raise UsageError("the optimizer belongs to a Manager; pass checkpoint_dir to prepare() instead")
    if any(type(module).__name__ == "FullyShardedDataParallel" for module in model.modules()):
        raise UsageError("FullyShardedDataParallel (FSDP1) is not supported; use fully_shard")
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
