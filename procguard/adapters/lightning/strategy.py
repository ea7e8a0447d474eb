"""``ProcGuardStrategy``: what Lightning's ``Trainer`` calls, with one committed step for each of its steps.

Lightning counts a step when ``optimizer_step`` returns. So that is where a step which did not commit is taken
again, in a new quorum and on the batch that is ours there. Loops, schedulers, callbacks and loggers see only
steps that count.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from typing import Any

import torch
from lightning.pytorch.callbacks import BaseFinetuning, ModelCheckpoint, Timer
from lightning.pytorch.strategies import SingleDeviceStrategy
from lightning.pytorch.utilities.rank_zero import rank_zero_only

from procguard.adapters.lightning.checkpoint_file import OURS, WholeFiles, is_written
from procguard.adapters.lightning.internals import TrainingLoops
from procguard.adapters.lightning.refusals import COUNTED_IN_BATCHES, refuse_what_cannot_work
from procguard.adapters.lightning.shared_folder import share_folder
from procguard.adapters.lightning.train_loader import TrainLoader
from procguard.adapters.torch import DistributedDataParallel, ElasticLoader, Manager
from procguard.adapters.torch.trainer_manager import (
    PATIENCE,
    Succession,
    evaluation,
    join_for_trainer,
    resume,
    warn_of_nothing_saved,
)
from procguard.errors import UsageError

NOT_HEALED = ("loops", "hyper_parameters", "hparams_name", "hparams_type", "datamodule_hyper_parameters")
"""Parts of a checkpoint that each replica has of its own."""
METRICS = "callback_metrics"
"""In what heals others, the last ones: of a validation that the newcomer was not there for."""


class _StepVoided(Exception):
    """The gradients are not to be applied. Raised through the optimizer, which has changed nothing yet."""


class ProcGuardStrategy(SingleDeviceStrategy):
    """A fault-tolerant Lightning strategy. Each replica is one process with its own ``Trainer``.

    Example::

        trainer = Trainer(max_steps=10_000, strategy=ProcGuardStrategy(min_replica_size=2))
        trainer.fit(module, DataLoader(dataset, 32, shuffle=True, num_workers=2))

    Args:
        min_replica_size: The minimum number of replicas required to commit a step.
        pg: The process group. Defaults to NCCL on a GPU and Gloo otherwise.
        seed: The seed for shuffling. It must be the same on all replicas.
        **manager: Additional ``Manager`` arguments, such as ``timeout`` or ``check_state_every``.
    """

    strategy_name = "procguard"
    _checkpoint_io: Any

    def __init__(self, min_replica_size: int = 1, *, pg: Any = None, seed: int = 0, **manager: Any) -> None:
        super().__init__()
        self._min_replica_size = min_replica_size
        self._pg = pg
        self._seed = seed
        self._arguments = manager
        self._devices: list[torch.device] | None = None
        self._manager: Manager | None = None
        self._loops: TrainingLoops
        """While there is a Manager."""
        self._loaders: list[TrainLoader] = []
        self._batch: Any = None
        """What ``training_step`` is to have instead of what the loop gives it."""
        self._is_repeating = False
        """Whether this step has been voided, and is taken again."""
        self._logged_replicas = 0
        self._resumed: dict[str, Any] | None = None
        self._saved: list[tuple[Any, ...]] = []
        """Checkpoints of the last step, as long as they may be ours to write."""
        self._named: set[str] = set()
        """Where this replica has saved since the last step."""
        self._succession: Succession | None = None
        """Of those, if some were due; until the next step has committed."""

    @property
    def manager(self) -> Manager:
        """The ``Manager`` of this replica, while it trains."""
        if self._manager is None:
            raise UsageError("the Manager is available only while Trainer.fit runs")
        return self._manager

    # --- before and after ---------------------------------------------------------------------------

    @property
    def parallel_devices(self) -> list[torch.device] | None:
        """Those that the Trainer chose."""
        return self._devices

    @parallel_devices.setter
    def parallel_devices(self, devices: list[torch.device]) -> None:
        if len(devices) != 1:
            raise UsageError(
                f"ProcGuardStrategy supports one device per replica (got {len(devices)}); start one process "
                "per device, with Trainer(devices=[k])"
            )
        self._devices, self._root_device = devices, torch.device(devices[0])

    def setup_environment(self) -> None:
        super().setup_environment()
        trainer = self._trainer
        share_folder(trainer)
        if not trainer.training:
            return
        if int(os.environ.get("WORLD_SIZE", "1")) > 1:
            raise UsageError(
                "ProcGuardStrategy supports one process per replica (WORLD_SIZE=1); start replicas without "
                "torchrun"
            )
        if not self.lightning_module.automatic_optimization:
            raise UsageError(
                "ProcGuardStrategy requires automatic_optimization=True to retry uncommitted steps; for "
                "manual optimization, see docs/guides/custom-loop.md"
            )
        refuse_what_cannot_work(trainer)
        self._loops = TrainingLoops(trainer)
        self._manager = join_for_trainer(
            self._heal,
            self._healing_state,
            self.root_device,
            self._min_replica_size,
            self._pg,
            each_its_own=["callbacks", METRICS],
            **self._arguments,
        )
        self._loops.validate_within(partial(evaluation, self._manager, self.root_device))

    def _setup_model(self, model: Any) -> Any:
        return model if self._manager is None else DistributedDataParallel(self._manager, model)

    def on_train_start(self) -> None:
        """Go on in the data where the checkpoint was, if there was one."""
        for callback in self._trainer.callbacks:
            if isinstance(callback, Timer):  # Lightning's own answer would stop this replica alone
                callback._check_time_remaining = partial(self._stop_all_in_time, callback)
            if isinstance(callback, ModelCheckpoint):
                callback.file_exists = partial(self._is_taken, callback)
        saved, self._resumed = self._resumed, None
        if saved is None and not self._loops.epochs_done:
            return
        if saved is None or OURS not in saved:  # of an earlier fit() or another strategy: begin an epoch
            order = self._loaders[0].loader.sampler.order
            batches = -(-self._loops.epochs_done * order.dataset_size // order.share_size)
            saved = {OURS: {"step": self._trainer.global_step, "batches_committed": batches}}
        resume(self.manager, saved[OURS])

    def _stop_all_in_time(self, timer: Timer, trainer: Any) -> None:
        """Each replica has a clock of its own: whose time is up first has all stop after the same step."""
        if timer.time_remaining() <= 0 and trainer.fit_loop._can_stop_early:
            self.manager.request_stop("job", "the Trainer's time limit was reached")

    def teardown(self) -> None:
        self._resumed = None  # a validation may have loaded it
        if self._manager is not None:
            for callback in self._trainer.callbacks:
                vars(callback).pop("_check_time_remaining", None)
                vars(callback).pop("file_exists", None)
            self._manager.shutdown()
        self._manager, self._loaders = None, []
        self._saved, self._named, self._succession = [], set(), None
        super().teardown()

    # --- data ---------------------------------------------------------------------------------------

    def process_dataloader(self, dataloader: Any) -> Any:
        if not self._trainer.training:
            return dataloader  # each replica validates on all there is, and finds the same
        parts = self._trainer.accumulate_grad_batches
        elastic = ElasticLoader(self.manager, dataloader, seed=self._seed, batches_per_step=parts)
        return TrainLoader(elastic, self._begin_epoch, self._before_batch, self._after_batch)

    def _begin_epoch(self) -> None:
        self._loaders = self._loops.loaders()  # new ones, where the Trainer is to reload them
        self._loops.do_not_read_ahead()

    def _before_batch(self) -> None:
        if not self._is_repeating and not self.manager.is_in_step():
            self._loops.begin_step()

    def _after_batch(self) -> None:
        """The quorum stands: who writes and logs, and does the epoch end with this step?"""
        manager = self.manager
        self._take_rank(Succession(manager).rank)
        done = manager.batches_committed() + manager.num_participants()
        epochs = min(each.loader.sampler.order.epochs_before(done) for each in self._loaders)
        self._loops.tell_last(self._has_all_batches and epochs > self._loops.epochs_done)

    def _take_rank(self, rank: int) -> None:
        self.global_rank = rank_zero_only.rank = rank

    @property
    def _has_all_batches(self) -> bool:
        return all(each.loader.sampler.has_all_batches for each in self._loaders)

    # --- the step -----------------------------------------------------------------------------------

    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        if self._batch is not None:
            args = (self._batch, *args[1:])
        self._log_replicas()
        return super().training_step(*args, **kwargs)

    def _log_replicas(self) -> None:
        """When there are others, or the loggers write: ``log`` takes a fifth of a small model's step."""
        replicas = self.manager.num_participants()
        if replicas != self._logged_replicas or self._trainer._logger_connector.should_update_logs:
            self.lightning_module.log("replicas", float(replicas), prog_bar=True)
            self._logged_replicas = replicas

    def backward(self, closure_loss: Any, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
        with nullcontext() if self._has_all_batches else self.model.no_sync():
            return super().backward(closure_loss, optimizer, *args, **kwargs)

    def optimizer_step(
        self, optimizer: Any, closure: Callable[[], Any], model: Any = None, **kwargs: Any
    ) -> Any:
        """Take the step, as often as it needs to commit."""
        try:
            while True:
                try:
                    return super().optimizer_step(optimizer, partial(self._vote, closure), model, **kwargs)
                except _StepVoided:
                    if self.manager.should_stop():  # nobody may ever come to another one
                        self._trainer.should_stop = True
                        raise StopIteration from None  # by which Lightning's loops end
                    self._is_repeating = True
                    self._loops.begin_step_again()
                    self._batch = self._begin_again(optimizer)
        finally:
            self._batch, self._is_repeating = None, False

    def _vote(self, closure: Callable[[], Any]) -> Any:
        loss = closure()
        if loss is None:
            raise UsageError(
                "training_step returned None, but the other replicas need its gradients; return a loss for "
                "every batch"
            )
        self._refuse_own_metrics()
        self._write_what_is_ours()  # word of their writer's death may have come after the quorum without it
        if not self.manager.should_commit():
            raise _StepVoided
        self.model.step_counted()
        if self.manager.should_stop():
            self._trainer.should_stop = True
        self._saved, self._named, self._succession = [], set(), None
        return loss

    def validation_step(self, *args: Any, **kwargs: Any) -> Any:
        """What it finds is logged by the next replica where the first one has died meanwhile."""
        if self._manager is not None and Succession(self._manager).is_first_alive():
            self._take_rank(0)
        return super().validation_step(*args, **kwargs)

    def on_validation_end(self) -> None:
        if self._manager is not None:
            self._loops.has_validated = True

    def _refuse_own_metrics(self) -> None:
        """By what it finds on its own batches each replica would decide for itself."""
        plateaus = [each for each in self.lr_scheduler_configs if each.reduce_on_plateau]
        for each in (*plateaus, *self._trainer.early_stopping_callbacks):
            is_plateau = each in plateaus
            who = "ReduceLROnPlateau" if is_plateau else "EarlyStopping"
            if self._trainer._val_check_time_interval is not None:
                raise UsageError(
                    f"{who} does not support a time-based val_check_interval, because replicas would "
                    "validate at different steps; specify a number of batches: "
                    f"Trainer({COUNTED_IN_BATCHES['val_check_interval']})"
                )
            after_validation = not is_plateau and not each._check_on_train_epoch_end
            each_step = is_plateau and each.interval == "step"
            if self._loops.is_of_training(
                each.monitor, after_validation=after_validation, each_step=each_step
            ):
                raise UsageError(
                    f"{who} monitors {each.monitor!r}, a training metric that differs between replicas. "
                    "Monitor a metric that validation_step logs"
                )

    def all_gather(self, tensor: Any, *args: Any, **kwargs: Any) -> Any:
        """On a single device it returns what it was given, which is right for a validation."""
        if self._manager is not None and self._trainer.training:
            raise UsageError(
                "all_gather is not supported during training because replicas exchange only gradients. Use "
                "the local batch, and increase batch_size if necessary"
            )
        return super().all_gather(tensor, *args, **kwargs)

    def _begin_again(self, optimizer: Any) -> Any:
        """Do all of the step but its last batch, which is returned."""
        self._write_what_is_ours()  # now: the next quorum may be long in coming
        self._batch, ahead = None, self._trainer.accumulate_grad_batches
        while True:
            batch, ahead = self._fetch(), ahead - 1
            if self._has_all_batches:
                return batch
            self._loops.accumulate(batch, ahead, optimizer)

    def _fetch(self) -> Any:
        batch = self.precision_plugin.convert_input(self._loops.fetch())
        batch = self.lightning_module._on_before_batch_transfer(batch, dataloader_idx=0)
        return self.batch_to_device(batch, dataloader_idx=0)

    # --- state --------------------------------------------------------------------------------------

    def _healing_state(self) -> dict[str, Any]:
        """All that a checkpoint has, and the counters as they were when the step began."""
        state: dict[str, Any] = self._trainer._checkpoint_connector.dump_checkpoint(weights_only=False)
        return {name: part for name, part in state.items() if name not in NOT_HEALED} | {
            OURS: self._loops.state_dict(),
            METRICS: dict(self._trainer._logger_connector._callback_metrics),
        }

    def _heal(self, state: dict[str, Any]) -> None:
        for callback in self._trainer.checkpoint_callbacks:  # all write to the same place
            if "dirpath" in (theirs := state["callbacks"].get(callback.state_key, {})):
                callback.dirpath = theirs["dirpath"]
            callback._last_global_step_saved = state["global_step"]  # by them, not amid a step
        connector = self._trainer._checkpoint_connector
        connector._loaded_checkpoint = state
        connector.restore_datamodule()
        connector.restore_model()
        connector.restore_callbacks()
        for callback in self._trainer.callbacks:
            if isinstance(callback, BaseFinetuning):  # has the others' parameter groups for the optimizer
                callback.on_fit_start(self._trainer, self.lightning_module)
        connector.restore_precision_plugin_state()
        connector.restore_optimizers_and_schedulers()
        connector._loaded_checkpoint = {}
        self._trainer._logger_connector._callback_metrics.update(state[METRICS])
        self._loops.load_state_dict(state[OURS])
        self._saved, self._named, self._succession = [], set(), None

    @property
    def is_global_zero(self) -> bool:
        """Whether this replica writes checkpoints and logs. Another one takes over when it is gone."""
        return self.global_rank == 0

    def save_checkpoint(self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any = None) -> None:
        if self._manager is None:
            super().save_checkpoint(checkpoint, filepath, storage_options)
            if not self.is_global_zero:
                warn_of_nothing_saved(filepath)
            return
        checkpoint[OURS] = self._manager.state_dict()
        if self._succession is None:
            self._succession = Succession(self._manager, self._is_all_written)
        self._saved.append((checkpoint, filepath, storage_options))
        self._named.add(str(filepath))
        self._write_what_is_ours()

    def _write_what_is_ours(self) -> None:
        """Nothing was committed since, so it is still what to write."""
        if not self._saved or self._succession is None or not self._succession.is_ours():
            return
        self._take_rank(0)  # what follows, such as removing older ones, is ours, too
        self._succession.has_written = True
        with self.manager.pause_progress("checkpoint"):
            for checkpoint, filepath, storage_options in self._saved:
                self.checkpoint_io.save_checkpoint(checkpoint, filepath, storage_options)
        self._saved.clear()

    def _is_taken(self, callback: ModelCheckpoint, filepath: Any, trainer: Any) -> bool:
        """Whether a checkpoint needs another name. Lightning asks the first replica alone, and the others
        would take that of an earlier training's."""
        if str(filepath) in self._named:
            return True
        return callback._fs.exists(filepath) and not is_written(filepath, self.manager.state_dict())

    def _is_all_written(self) -> bool:
        return all(is_written(filepath, self.manager.state_dict()) for _, filepath, _ in self._saved)

    def on_train_end(self) -> None:
        """See the last checkpoint written."""
        succession = self._succession or Succession(self.manager)
        if self._saved:
            succession.await_writer(self._arguments.get("timeout", PATIENCE))
            self._write_what_is_ours()
        self.checkpoint_io.teardown()  # or others would hear that we left while it writes in the background
        self._take_rank(0 if succession.is_first_alive() else succession.rank)

    @property
    def checkpoint_io(self) -> Any:
        if self._checkpoint_io is None:
            self._checkpoint_io = WholeFiles()
        return super().checkpoint_io

    @checkpoint_io.setter
    def checkpoint_io(self, plugin: Any) -> None:
        if getattr(plugin, "checkpoint_io", plugin) is None:  # an AsyncCheckpointIO, as a rule
            plugin.checkpoint_io = WholeFiles()
        self._checkpoint_io = plugin

    def load_checkpoint(self, checkpoint_path: Any, weights_only: bool | None = None) -> dict[str, Any]:
        checkpoint: dict[str, Any] = super().load_checkpoint(checkpoint_path, weights_only)
        self._resumed = checkpoint
        return checkpoint

    @property
    def _trainer(self) -> Any:
        return self.lightning_module.trainer
