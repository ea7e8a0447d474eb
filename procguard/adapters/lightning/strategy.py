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
from lightning.pytorch.utilities.rank_zero import rank_zero_only

from procguard.adapters.lightning.checkpoint_file import OURS, is_written
from procguard.adapters.lightning.internals import METRICS, BaseStrategy, TrainingLoops, share_folder
from procguard.adapters.lightning.refusals import COUNTED_IN_BATCHES, refuse_what_cannot_work
from procguard.adapters.lightning.train_loader import TrainLoader
from procguard.adapters.torch import DistributedDataParallel, ElasticLoader, Manager
from procguard.adapters.torch.trainer_manager import (
    PATIENCE,
    CheckpointWriter,
    Succession,
    evaluation,
    join_for_trainer,
    resume,
    warn_of_nothing_saved,
)
from procguard.errors import UsageError


class _StepVoided(Exception):
    """The gradients are not to be applied. Raised through the optimizer, which has changed nothing yet."""


class ProcGuardStrategy(BaseStrategy):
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

    def __init__(self, min_replica_size: int = 1, *, pg: Any = None, seed: int = 0, **manager: Any) -> None:
        super().__init__()
        self._min_replica_size = min_replica_size
        self._pg = pg
        self._seed = seed
        self._arguments = manager
        self._devices: list[torch.device] | None = None
        self._manager: Manager | None = None
        self._loops: TrainingLoops
        self._writer: CheckpointWriter
        self._loaders: list[TrainLoader] = []
        self._batch: Any = None
        """What ``training_step`` is to have instead of what the loop gives it."""
        self._is_repeating = False
        """Whether this step has been voided, and is taken again."""
        self._logged_replicas = 0
        self._resumed: dict[str, Any] | None = None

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
        self._devices = devices
        self.use_device(torch.device(devices[0]))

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
            self._loops.healing_state,
            self.root_device,
            self._min_replica_size,
            self._pg,
            each_its_own=["callbacks", METRICS],
            **self._arguments,
        )
        self._writer = CheckpointWriter(self._manager, self._is_written, self._take_rank)
        self._loops.validate_within(partial(evaluation, self._manager, self.root_device))

    def wrap_model(self, model: Any) -> Any:
        return model if self._manager is None else DistributedDataParallel(self._manager, model)

    def on_train_start(self) -> None:
        """Go on in the data where the checkpoint was, if there was one."""
        self._loops.patch_callbacks(self._stop_all, self._is_taken)
        saved, self._resumed = self._resumed, None
        if saved is None and not self._loops.epochs_done:
            return
        if saved is None or OURS not in saved:  # of an earlier fit() or another strategy: begin an epoch
            order = self._loaders[0].loader.sampler.order
            batches = -(-self._loops.epochs_done * order.dataset_size // order.share_size)
            saved = {OURS: {"step": self._trainer.global_step, "batches_committed": batches}}
        resume(self.manager, saved[OURS])

    def _stop_all(self) -> None:
        self.manager.request_stop("job", "the Trainer's time limit was reached")

    def teardown(self) -> None:
        self._resumed = None  # a validation may have loaded it
        if self._manager is not None:
            self._loops.restore_callbacks()
            self._manager.shutdown()
            del self._writer
        self._manager, self._loaders = None, []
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
        self._writer.elect()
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
        if replicas != self._logged_replicas or self._loops.is_logging:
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
        self._writer.flush()
        if not self.manager.should_commit():
            raise _StepVoided
        self.model.step_counted()
        if self.manager.should_stop():
            self._trainer.should_stop = True
        self._writer.clear()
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
            if self._loops.validates_by_time:
                raise UsageError(
                    f"{who} does not support a time-based val_check_interval, because replicas would "
                    "validate at different steps; specify a number of batches: "
                    f"Trainer({COUNTED_IN_BATCHES['val_check_interval']})"
                )
            if self._loops.monitors_training(each, is_plateau):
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
        self._writer.flush()
        self._batch, ahead = None, self._trainer.accumulate_grad_batches
        while True:
            batch, ahead = self._loops.fetch(), ahead - 1
            if self._has_all_batches:
                return batch
            self._loops.accumulate(batch, ahead, optimizer)

    # --- state --------------------------------------------------------------------------------------

    def _heal(self, state: dict[str, Any]) -> None:
        self._loops.heal(state)
        self._writer.clear()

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
        self._writer.save(
            filepath, partial(self.checkpoint_io.save_checkpoint, checkpoint, filepath, storage_options)
        )

    def _is_taken(self, filepath: Any, exists: bool) -> bool:
        """Whether a checkpoint needs another name. Lightning asks the first replica alone, and the others
        would take that of an earlier training's."""
        return str(filepath) in self._writer.requested or (exists and not self._is_written(filepath))

    def _is_written(self, filepath: Any) -> bool:
        return is_written(filepath, self.manager.state_dict())

    def on_train_end(self) -> None:
        """See the last checkpoint written."""
        self._writer.finish(self._arguments.get("timeout", PATIENCE))
        self.checkpoint_io.teardown()  # or others would hear that we left while it writes in the background

    def load_checkpoint(self, checkpoint_path: Any, weights_only: bool | None = None) -> dict[str, Any]:
        checkpoint: dict[str, Any] = super().load_checkpoint(checkpoint_path, weights_only)
        self._resumed = checkpoint
        return checkpoint

    @property
    def _trainer(self) -> Any:
        return self.lightning_module.trainer
