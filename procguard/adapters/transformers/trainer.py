"""``ProcGuardTrainer``: Transformers' ``Trainer``, with one committed step for each of its steps.

``training_step`` returns from the last batch of a step only when the step has committed. Until then it is
taken again, in a new quorum and on the batches that are ours there. What comes after it (clipping, the
optimizer, the schedule, callbacks, ``global_step``) needs no change.
"""

from __future__ import annotations

import json
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any

from procguard.adapters.torch import DistributedDataParallel, ElasticLoader, Manager
from procguard.adapters.torch.trainer_manager import (
    CheckpointWriter,
    Succession,
    evaluation,
    join_for_trainer,
    resume,
    warn_of_nothing_saved,
)
from procguard.adapters.transformers.epochs import Epochs
from procguard.adapters.transformers.internals import (
    OURS,
    BaseTrainer,
    Stopped,
    is_complete,
    progress_of,
    take_over,
)
from procguard.adapters.transformers.refusals import refuse_what_cannot_work
from procguard.adapters.transformers.weights import Weights
from procguard.errors import UsageError

PROGRESS = "progress of the trainer"
"""Its key in what heals others; with blanks, which no part of a model has in its name."""
NOT_ONCE = (
    "training_step is overridden and does not call super() once for each batch, so gradients would not be "
    "averaged. Override it in a Trainer subclass and list ProcGuardTrainer first: class Mine(Trainer), "
    "class Both(ProcGuardTrainer, Mine)"
)


class ProcGuardTrainer(BaseTrainer):
    """A fault-tolerant ``transformers.Trainer``. Each replica is one process with its own trainer.

    Example::

        trainer = ProcGuardTrainer(model, args, train_dataset=dataset, min_replica_size=2, replicas=3)
        trainer.train()

    Args:
        *args: Passed to ``Trainer``.
        min_replica_size: The minimum number of replicas required to commit a step.
        replicas: The expected number of replicas, which determines the epoch length and the learning rate
            schedule. Required unless ``TrainingArguments`` sets ``max_steps``.
        pg: The process group. Defaults to NCCL on a GPU and Gloo otherwise.
        manager: Additional ``Manager`` arguments, such as ``timeout`` or ``check_state_every``.
        **kwargs: Passed to ``Trainer``.

    Raises:
        UsageError: From ``train``, if the configuration is not supported.
    """

    def __init__(
        self,
        *args: Any,
        min_replica_size: int = 1,
        replicas: int | None = None,
        pg: Any = None,
        manager: dict[str, Any] | None = None,
        **kwargs: Any,
    ) -> None:
        self._min_replica_size = min_replica_size
        self._replicas = replicas
        self._pg = pg
        self._arguments = manager or {}
        self._reducer: Any = None
        self._parts_left = 0
        """Batches of this step that are still to come."""
        self._writes = True
        super().__init__(*args, **kwargs)

    @property
    def manager(self) -> Manager:
        """The ``Manager`` of this replica, while it trains."""
        if self._manager is None:
            raise UsageError("the Manager is available only while train() runs")
        return self._manager

    def train(self, *args: Any, **kwargs: Any) -> Any:
        """As ``Trainer.train``. ``max_steps`` counts committed steps."""
        refuse_what_cannot_work(self)
        self._parts_left = 0
        self._manager = join_for_trainer(
            self._heal,
            self._healing_state,
            self.args.device,
            self._min_replica_size,
            self._pg,
            each_its_own=[PROGRESS],
            **self._arguments,
        )
        self._writer = CheckpointWriter(self._manager, partial(is_complete, self._manager), self._take_rank)
        persistent = self.args.dataloader_persistent_workers
        # Those of an evaluation would draw on where the last one ended, and a replica that heals made fewer.
        self.args.dataloader_persistent_workers = False
        try:
            return super().train(*args, **kwargs)
        finally:
            self.args.dataloader_persistent_workers = persistent
            self._manager.shutdown()
            self._manager = self._reducer = None
            del self._writer

    def hyperparameter_search(self, *args: Any, **kwargs: Any) -> Any:
        raise UsageError(
            "ProcGuardTrainer does not support hyperparameter_search; run the search with "
            "transformers.Trainer, then train with the result"
        )

    # --- data ---------------------------------------------------------------------------------------

    def get_resumed_dataloader(self, dataloader: Any, num_batches: int) -> Any:
        return dataloader  # the Manager knows where it was

    def set_initial_training_values(self, args: Any, dataloader: Any) -> tuple[Any, ...]:
        """One epoch for the whole training; ``Epochs`` tells of the real ones."""
        parts = args.gradient_accumulation_steps
        seed = args.seed if args.data_seed is None else args.data_seed
        self._loader = ElasticLoader(self.manager, dataloader, seed=seed, batches_per_step=parts)
        order, max_steps = self._loader.sampler.order, args.max_steps
        steps_an_epoch = -(-order.dataset_size // (order.share_size * (self._replicas or 1)))
        if max_steps <= 0:
            if self._replicas is None:
                raise UsageError(
                    "the epoch length depends on the number of replicas; pass replicas=N, or set max_steps "
                    "in TrainingArguments"
                )
            max_steps = round(args.num_train_epochs * steps_an_epoch)
        self.pop_callback(Epochs)
        self.callback_handler.callbacks.insert(0, Epochs(self, steps_an_epoch))
        self.manager.require_alike(f"trainer: {max_steps} steps")
        samples = max_steps * order.share_size
        return (
            1,
            max_steps,
            order.dataset_size,
            samples,
            order.share_size,
            max_steps * order.batches_per_step,
            max_steps,
        )

    def on_prepared(self, resume_from_checkpoint: Any) -> None:
        # Its hooks on the parameters do all; the trainer is to see the model that it knows.
        self._reducer = DistributedDataParallel(self.manager, self.model)
        if resume_from_checkpoint is not None:
            path, step = Path(resume_from_checkpoint, OURS), self.state.global_step
            batches = step * (self._replicas or 1)  # of a checkpoint that Trainer has written
            saved = {"step": step, "batches_committed": batches}
            resume(self.manager, json.loads(path.read_text()) if path.exists() else saved)

    def get_batch_samples(self, epoch_iterator: Any, num_batches: int, device: Any) -> tuple[list[Any], Any]:
        """Begin a step, and fetch what it is to have."""
        if self._parts_left:
            raise UsageError(NOT_ONCE)
        self._writer.flush()
        self._parts_left = self.args.gradient_accumulation_steps
        batches = [self._loader.take() for _ in range(self._parts_left)]
        self._writer.elect()
        self.state.is_world_process_zero = self._writes
        count = self.count_items(batches, device)
        if self.args.average_tokens_across_devices and count is not None:
            count = count.float()
            self.manager.allreduce(count).wait()  # with the mean, each token weighs the same in the gradient
        return batches, count

    # --- the step -----------------------------------------------------------------------------------

    def training_step(self, model: Any, inputs: Any, num_items_in_batch: Any = None) -> Any:
        loss = self._forward_and_backward(model, inputs, num_items_in_batch)
        if self._parts_left:
            return loss
        while not self._commits():
            if self.manager.should_stop():  # nobody may ever come to another one
                raise Stopped
            model.zero_grad()
            batches, count = self.get_batch_samples(None, 0, self.args.device)
            for batch in batches:
                loss = self._forward_and_backward(model, batch, count)
        self._reducer.step_counted()
        self._writer.clear()
        return loss

    def _commits(self) -> bool:
        self._writer.flush()
        return self.manager.should_commit()

    def _forward_and_backward(self, model: Any, inputs: Any, num_items_in_batch: Any) -> Any:
        if not self._parts_left:
            raise UsageError(NOT_ONCE)
        self._parts_left -= 1
        with self._reducer.no_sync() if self._parts_left else nullcontext():
            return super().training_step(model, inputs, num_items_in_batch)

    # --- evaluation and logs ------------------------------------------------------------------------

    def evaluate(self, *args: Any, **kwargs: Any) -> Any:
        if self._manager is None:
            return super().evaluate(*args, **kwargs)
        with evaluation(self._manager, self.args.device):
            return super().evaluate(*args, **kwargs)

    def log(self, *args: Any, **kwargs: Any) -> None:
        """Another replica logs as soon as the one that did has died."""
        if self._manager is not None:
            self.state.is_world_process_zero = Succession(self._manager).is_first_alive()
        super().log(*args, **kwargs)

    # --- state --------------------------------------------------------------------------------------

    def _healing_state(self) -> dict[str, Any]:
        return {name: part.state_dict() for name, part in self._parts().items()} | {
            PROGRESS: progress_of(self)
        }

    def _heal(self, state: dict[str, Any]) -> None:
        for name, part in self._parts().items():
            part.load_state_dict(state[name])
        take_over(self, state[PROGRESS])
        self._writer.clear()

    def _parts(self) -> dict[str, Any]:
        parts = {"model": Weights(self.model), "optimizer": self.optimizer, "schedule": self.lr_scheduler}
        scaler = self.accelerator.scaler
        return parts if scaler is None else parts | {"scaler": scaler}

    def _take_rank(self, rank: int) -> None:
        self._writes = rank == 0

    def is_world_process_zero(self) -> bool:
        """Whether this replica writes checkpoints and logs. Another one takes over when it is gone."""
        return self._writes

    def save_model(self, output_dir: str | None = None, _internal_call: bool = False) -> None:
        if self._writes:
            super().save_model(output_dir, _internal_call)
        elif self._manager is None:
            warn_of_nothing_saved(output_dir or self.args.output_dir)
