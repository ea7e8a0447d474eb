"""The base class and helpers of ``ProcGuardTrainer`` that use private APIs of Transformers' ``Trainer``.

``ProcGuardTrainer`` sets the attributes that ``BaseTrainer`` declares, and defines ``on_prepared``.
``_manager`` is None outside ``train()``.

Trainer runs all steps as one long epoch, and ``_epochs`` emits the real epoch events. ``_writer`` lets one
elected replica write each checkpoint. ``_totals`` has the whole job's loss and work, and ``_held`` the
modules that the trainer holds outside the model. ``_late_commit`` postpones a step's commit if the script's
hooks may still repair non-finite gradients.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import fields
from functools import partial
from pathlib import Path
from typing import Any

from torch import Generator
from torch.serialization import register_package
from torch.utils.data import DataLoader
from transformers import Trainer
from transformers.trainer import TRAINER_STATE_NAME
from transformers.trainer_callback import ExportableState
from transformers.trainer_utils import rotate_checkpoints

from procguard.adapters.patching import replaced
from procguard.adapters.torch import ElasticLoader, TrainingManager
from procguard.adapters.torch.replicas.setup.builder import ReplicaBuilder
from procguard.adapters.torch.replicas.trainers.checkpoint_directory import staged
from procguard.adapters.torch.replicas.trainers.checkpoint_writer import CheckpointWriter
from procguard.adapters.transformers.epochs import Epochs, SkipEpochEnd
from procguard.adapters.transformers.held_modules import HeldModules
from procguard.adapters.transformers.late_commit import LateCommit
from procguard.adapters.transformers.totals import JobTotals
from procguard.adapters.transformers.training_data import TrainingData
from procguard.system.files import exists

LOSS_START_STEP_ATTRIBUTES = ("_own_losses_start_step", "_initial_global_step", "_globalstep_last_logged")
"""The attributes that hold the step at which a running average of the loss starts.

Transformers has ``_initial_global_step`` only from 5.19 on.
"""
LOCAL_FIELDS = {"is_local_process_zero", "is_world_process_zero", "stateful_callbacks"}
"""``TrainerState`` fields that are local to each replica or are rebuilt for each checkpoint."""

_LOWEST_PRIORITY = 10_007
"""Unusual, because PyTorch cannot sort two deserializers that have the same priority."""


def _restore_on_cpu(storage: Any, location: str) -> Any:
    return storage if location.startswith("cpu:") else None


# Before 5.18, Trainer resumes on several CPU ranks with ``map_location="cpu:0"``, which PyTorch rejects.
register_package(_LOWEST_PRIORITY, lambda storage: None, _restore_on_cpu)


class StopRequested(Exception):
    """Exits Trainer's loop when a stop is requested and the current step has failed to commit."""


class BaseTrainer(Trainer):
    """Overrides the private methods that run an epoch and write a checkpoint."""

    _manager: TrainingManager | None = None
    _loader: ElasticLoader
    _replica: ReplicaBuilder
    _writer: CheckpointWriter
    _totals: JobTotals
    _epochs: Epochs
    _data: TrainingData
    _has_stopped_early = False
    _held: HeldModules
    _late_commit: LateCommit
    control: Any
    _total_loss_scalar: float
    _own_losses_start_step: int
    _staging_dir: str | None = None

    def count_items(self, batches: list[Any], device: Any) -> Any:
        return self._get_num_items_in_batch(batches, device)

    def count_tokens(self, inputs: Any) -> int:
        """Return a batch's input token count, summed over ranks, or 0 if token counting is disabled."""
        before = self.state.num_input_tokens_seen
        super()._track_num_input_tokens(inputs)
        tokens = self.state.num_input_tokens_seen - before
        self.state.num_input_tokens_seen = before
        return int(tokens)

    def count_work(self, inputs: Any) -> None:
        """Add the floating-point operations and tokens of one batch to this replica's totals."""
        self.state.num_input_tokens_seen += self.count_tokens(inputs)
        flops = float(self.floating_point_ops(inputs))
        if self._manager is None:
            self.current_flos += flops
        else:
            self._totals.flops += flops

    def generate_inputs(self, batch: Any, number: int, buffer: Any) -> tuple[Any, Any]:
        """Return the inputs of micro-batch ``number`` and the new ``buffer``, for a trainer of TRL.

        TRL generates completions for several micro-batches together, and serves them from a buffer.
        """
        self._step = number
        self._buffered_inputs = buffer
        self.model.train()
        # Without ``ignore_data_skip``, TRL derives the number from the step if it has no buffer.
        with replaced(self.args.__dict__, {"ignore_data_skip": True}):
            return self._prepare_inputs(batch), self._buffered_inputs

    def using_inputs(self, inputs: Any) -> AbstractContextManager[None]:
        """Make ``training_step`` train on the result of ``generate_inputs``."""
        return replaced(self.__dict__, {"_prepare_inputs": lambda *_, **__: inputs})

    @property
    def loss_since_log(self) -> Any:
        """The sum of the losses since the last log entry."""
        return self._tr_loss

    def run_gradient_hooks(self, model: Any) -> Any:
        """Do what Trainer does between the backward pass and the update. Return the gradient norm."""
        norm = self._clip_grad_norm(model) if self.args.max_grad_norm > 0 else None
        norm = self._get_grad_norm(model, grad_norm=norm)
        self.control = self.callback_handler.on_pre_optimizer_step(self.args, self.state, self.control)
        return norm

    def own_losses(self) -> tuple[float, int]:
        """Return the total training loss and the step count for the steps that this process ran."""
        if not self._epochs.has_begun:
            return 0.0, 0
        steps = self.state.global_step - self._own_losses_start_step
        return self._total_loss_scalar + self._tr_loss.item(), steps

    def _track_num_input_tokens(self, *_: Any, **__: Any) -> None:
        """Do nothing, because ``JobTotals`` counts the input tokens."""

    def store_flos(self, *args: Any, **kwargs: Any) -> Any:
        if self._manager is not None:
            self.current_flos = self._totals.flops
            self._totals.flops = 0.0
        return super().store_flos(*args, **kwargs)

    def _prepare_for_training(
        self, max_steps: int, train_dataloader: Any, resume_from_checkpoint: Any, *args: Any, **kwargs: Any
    ) -> Any:
        prepared = super()._prepare_for_training(
            max_steps, self._loader, resume_from_checkpoint, *args, **kwargs
        )
        self.on_prepared(resume_from_checkpoint)
        self._own_losses_start_step = self.state.global_step
        return prepared

    def _run_epoch(self, *args: Any, **kwargs: Any) -> Any:
        # The loaded state may be that of a training that has finished or stopped early.
        if self._manager is not None and (self._epochs.is_at_limit or self._has_stopped_early):
            return None
        # On resume, Trainer iterates over its loader to skip batches. Pass an empty loader, because the real
        # batches come from ``get_batch_samples``. Give the loader its own ``Generator``, so that iterating
        # over it does not change the global random state.
        kwargs["train_dataloader"] = DataLoader([], generator=Generator())
        try:
            return super()._run_epoch(*args, **kwargs)
        except SkipEpochEnd:  # ``_epochs`` raises this to hide Trainer's duplicate ``on_epoch_end``
            pass
        except StopRequested:
            self.control.should_training_stop = True
            if not self._writer.requested:  # if a save was already requested at this step, do not repeat it
                self._save_checkpoint(kwargs["model"], kwargs["trial"])
        return None

    def _maybe_log_save_evaluate(self, tr_loss: Any, grad_norm: Any, *args: Any, **kwargs: Any) -> Any:
        """Log, save and evaluate, and end the epoch if a callback has requested that.

        The request is checked before the save, so that the checkpoint includes the epoch's end. It is checked
        again afterward, because ``on_evaluate`` may make it too.
        """
        if self._manager is not None:
            grad_norm = self._late_commit.end_step(grad_norm)
        args = tr_loss, grad_norm, *args
        self._end_epoch_if_requested()
        result = super()._maybe_log_save_evaluate(*args, **kwargs)
        if self._end_epoch_if_requested():
            result = super()._maybe_log_save_evaluate(*args, **kwargs)
            self.control.should_epoch_stop = False
        return result

    def _end_epoch_if_requested(self) -> bool:
        return self._manager is not None and self._epochs.end_if_requested(self._data.skip_to_epoch)

    def _save_checkpoint(self, model: Any, trial: Any, *args: Any, **kwargs: Any) -> Any:
        save = partial(super()._save_checkpoint, model, trial, *args, **kwargs)
        if self._manager is None:
            return save()
        output_dir = Path(self._get_output_dir(trial))
        # Trainer records the best checkpoint while it saves, which only one replica does. All need the path.
        if self.state.best_global_step:
            best = output_dir / f"checkpoint-{self.state.best_global_step}"
            is_being_written = self.state.best_global_step == self.state.global_step
            if is_being_written or self._writer.is_true_on_all_ranks(exists(best)):
                self.state.best_model_checkpoint = str(best)
        checkpoint_path = output_dir / f"checkpoint-{self.state.global_step}"
        # If all replicas have the same ``output_dir``, one elected replica writes for all.
        if self._writer.is_true_on_all_ranks(not self._totals.directories.differ):
            self._writer.save(checkpoint_path, partial(self._write, save, checkpoint_path))
            return None
        # This replica will look for the best model in its own directory, where no other replica writes.
        self._writer.requested.add(str(checkpoint_path))
        with self.manager.pause_progress("checkpoint"):
            return self._write(save, checkpoint_path)

    def _write(self, save: Callable[[], Any], checkpoint_path: Path) -> Any:
        """Have Trainer write a checkpoint to a staging directory, and then move it into place."""
        best = self.state.best_model_checkpoint
        is_first_rank = self._replica.rank == 0
        with staged(
            self.manager, self._loader, checkpoint_path, all_ranks=self._writer.all_ranks
        ) as directory:
            self._staging_dir = str(directory.parent)
            try:
                result = save()
            finally:
                self._staging_dir = None
            self._held.save(directory, self._replica.rank)
            # Restore the best checkpoint's path, which Trainer may have pointed at the staging directory.
            self.state.best_model_checkpoint = best
            if is_first_rank:
                self._epochs.save(directory)
                self.state.save_to_json(str(directory / TRAINER_STATE_NAME))
        if is_first_rank:
            rotate_checkpoints(str(checkpoint_path.parent), self.args.save_total_limit, best, use_mtime=True)
        if self.args.push_to_hub:
            self._push_from_checkpoint(str(checkpoint_path))
        return result

    def _get_output_dir(self, trial: Any, *args: Any, **kwargs: Any) -> str:
        return self._staging_dir or super()._get_output_dir(trial, *args, **kwargs)

    def _push_from_checkpoint(self, checkpoint_folder: str, *args: Any, **kwargs: Any) -> Any:
        """Skip the Hub upload while the checkpoint is in a temporary directory that is about to be moved."""
        if self._staging_dir is None:
            return super()._push_from_checkpoint(checkpoint_folder, *args, **kwargs)
        return None

    def _finalize_training(self, *args: Any, **kwargs: Any) -> Any:
        """Finish training without letting ``save_total_limit`` delete the last checkpoint.

        That checkpoint is needed to resume, and other replicas may still be waiting to see it on disk.
        """
        if self._manager is not None:
            self._manager.verify_final_weights()
        self._writer.finish(self._replica.options.timeout)
        if self._manager is not None:
            # Finish pending checkpoints before Trainer loads the best model's weights.
            self._manager.finish_checkpoints()
        # Trainer reports its total loss divided by the number of steps that this process ran, or before 5.19
        # by all steps. Adjust the total so that this division yields the mean loss of the whole job,
        # including the missed steps.
        loss, _ = self.own_losses()
        steps = self.state.global_step - vars(self).get("_initial_global_step", 0)
        self._total_loss_scalar += self._totals.mean_loss() * steps - loss
        with replaced(self.args.__dict__, {"save_total_limit": None}):
            return super()._finalize_training(*args, **kwargs)

    def _load_best_model(self, *args: Any, **kwargs: Any) -> Any:
        """Load the best checkpoint, if it is from an earlier step.

        A checkpoint of the current step holds the weights that the model already has, and another replica may
        still be writing its files.
        """
        if Path(self.state.best_model_checkpoint).name != f"checkpoint-{self.state.global_step}":
            return super()._load_best_model(*args, **kwargs)
        return None


def dump_progress(trainer: Any) -> str:
    """Serialize the ``TrainerState`` and the callbacks' states as JSON, as Transformers does."""
    names = [field.name for field in fields(trainer.state) if field.name not in LOCAL_FIELDS]
    state = {name: getattr(trainer.state, name) for name in names}
    callbacks = [callback.state()["attributes"] for callback in _stateful_callbacks(trainer)]
    return json.dumps([state, callbacks], default=_to_json_value)


def load_progress(trainer: Any, progress: str) -> None:
    """Load the output of ``dump_progress``. Both trainers must have the same callbacks."""
    state, callbacks = json.loads(progress)
    missed_steps = state["global_step"] - trainer.state.global_step
    # This process has no losses for the missed steps, so they must not count in its averages.
    for name in LOSS_START_STEP_ATTRIBUTES:
        if name in vars(trainer):
            vars(trainer)[name] += missed_steps
    if "_initial_num_input_tokens_seen" in vars(trainer):  # exclude missed steps from the throughput
        trainer._initial_num_input_tokens_seen += (
            state["num_input_tokens_seen"] - trainer.state.num_input_tokens_seen
        )
    vars(trainer.state).update(state)
    for callback, attributes in zip(_stateful_callbacks(trainer), callbacks, strict=True):
        vars(callback).update(attributes)


def _to_json_value(logged: Any) -> Any:
    return logged.tolist()


def _stateful_callbacks(trainer: Any) -> list[Any]:
    return [
        callback for callback in trainer.callback_handler.callbacks if isinstance(callback, ExportableState)
    ]
