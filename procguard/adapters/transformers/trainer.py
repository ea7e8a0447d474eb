"""``ProcGuardTrainer``, a fault-tolerant subclass of Transformers' ``Trainer``.

Trainer never sees a failed step, so its gradient clipping, optimizer, scheduler and callbacks work unchanged.
Take two replicas, A and B, with ``gradient_accumulation_steps=4`` and a fixed global batch of 8 batches:

1. ``train`` joins the job. Trainer then calls ``set_initial_training_values``, which builds the loader, and
   (through ``BaseTrainer``) ``on_prepared``, which loads a checkpoint or a peer's state.
2. In each step, Trainer calls ``get_batch_samples``, which joins a quorum and queues A's 4 batches.
3. Trainer calls ``training_step`` 4 times. The last call averages the gradients and runs ``_commit``.
4. B crashes, so the commit fails. Still inside that call, ``_commit`` joins a new quorum, trains on all 8
   batches, and commits. Only then does Trainer update the weights.
5. B restarts and *heals*: the Manager passes A's ``_healing_state`` to B's ``_heal``.

The global batch is fixed by ``global_batch_size`` or ``auto_prepare``. Otherwise, A keeps its 4 batches in
the retry. ``loss_scale`` makes the gradient independent of which replica runs which batch.

One elected replica writes Trainer's checkpoints. The others keep each write pending until the next commit,
and ``_writer.flush`` performs it if that replica has failed.

``BaseTrainer`` (in ``internals``) overrides Trainer's private methods. It ends the loop on ``StopRequested``,
and skips it if ``_has_stopped_early`` is set.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Collection
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch

from procguard.adapters.patching import replaced
from procguard.adapters.torch import MicroBatches, TrainingManager
from procguard.adapters.torch.model import held_tensors
from procguard.adapters.torch.replicas.loop.state import loop_of
from procguard.adapters.torch.replicas.manager.manager_state import ManagerState
from procguard.adapters.torch.replicas.setup.builder import ReplicaBuilder, buffer_keys
from procguard.adapters.torch.replicas.trainers.checkpoint_directory import is_complete, resume, resume_from
from procguard.adapters.torch.replicas.trainers.checkpoint_writer import CheckpointWriter
from procguard.adapters.torch.replicas.trainers.evaluation import evaluation
from procguard.adapters.torch.replicas.trainers.own_collectives import OwnCollectives
from procguard.adapters.torch.replicas.wrappers.prepared import PreparedModel
from procguard.adapters.torch.state.model import ModelState
from procguard.adapters.transformers.callback_state import CallbackState, is_out_of_patience
from procguard.adapters.transformers.epochs import DeferredEpochStop, Epochs
from procguard.adapters.transformers.generations import Generations
from procguard.adapters.transformers.held_modules import HeldModules
from procguard.adapters.transformers.internals import (
    BaseTrainer,
    StopRequested,
    dump_progress,
    load_progress,
)
from procguard.adapters.transformers.late_commit import LateCommit
from procguard.adapters.transformers.libraries import (
    drops_last_on_several_ranks,
    gathers_negatives,
    generates_samples,
    without_completion_logs,
)
from procguard.adapters.transformers.loss_scale import job_divisor, lane_divisors, scaled_loss
from procguard.adapters.transformers.model_files import replacing_files
from procguard.adapters.transformers.totals import JobTotals
from procguard.adapters.transformers.training_data import TrainingData
from procguard.adapters.transformers.weights import Weights
from procguard.client.step.train_state import DEFAULT_PART, StateFns
from procguard.client.writer_election import WriterElection
from procguard.errors import UsageError

# Keys of the state dict that is sent to a healing replica. The spaces prevent clashes with submodule names.
PROGRESS = "progress of the trainer"
CALLBACKS = "state of the callbacks"
TOTALS = "totals of the job"
EPOCHS = "state of the epoch"
MODULES = "modules outside the model"
GENERATIONS = "generated samples"

MODEL_AND_OPTIMIZER_KEYS = ("model", "optimizer")
VERIFIED_STATE_KEYS = [f"{DEFAULT_PART}.{name}" for name in (*MODEL_AND_OPTIMIZER_KEYS, "schedule")]
FIELDS_FROM_TRAINING_ARGS = ("max_steps", "num_train_epochs", "logging_steps", "eval_steps", "save_steps")
BAD_OVERRIDE_ERROR = (
    "training_step is overridden and does not call super() once for each batch, so gradients would not be "
    "averaged. Override it in a Trainer subclass and list ProcGuardTrainer first: class Mine(Trainer), "
    "class Both(ProcGuardTrainer, Mine)"
)

_log = logging.getLogger(__name__)


@dataclass(slots=True)
class _QueuedBatch:
    """A micro-batch of the current step that this replica has yet to train on."""

    inputs: Any
    divisor: Any = None
    """Replaces the step's ``num_items_in_batch``, if that differs between the batches."""
    generated: Any = None
    """The samples that a trainer of TRL has generated from the prompts in ``inputs``."""


class ProcGuardTrainer(BaseTrainer):
    """A fault-tolerant ``transformers.Trainer``. Each replica is one process, or one ``torchrun`` job.

    Example::

        trainer = ProcGuardTrainer(model, args, train_dataset=dataset, min_replica_size=2, replicas=3)
        trainer.train()

    Args:
        *args: Passed to ``Trainer``.
        min_replica_size: The minimum number of replicas required to commit a step.
        replicas: The expected number of replicas, which determines the epoch length and the learning rate
            schedule. Defaults to the launcher's count, or else to ``min_replica_size``.
        pg: The process group. Defaults to NCCL on a GPU and Gloo otherwise.
        manager: Additional ``Manager`` arguments, such as ``timeout``. The defaults are ``prepare``'s.
        global_batch_size: Samples per step over all replicas, regardless of how many are alive. It replaces
            ``gradient_accumulation_steps``.
        seed_micro_batches: Seed the random number generators for each batch, so that dropout does not depend
            on which rank computes it.
        loader: Additional ``ElasticLoader`` arguments, such as ``shuffle_buffer``.
        checkpoint_dir: A directory for ProcGuard's built-in checkpoints, from which training resumes
            automatically. Put other checkpoint arguments, such as ``checkpoint_every``, in ``manager``.
        **kwargs: Passed to ``Trainer``.

    Raises:
        UsageError: From ``train``, if the configuration is not supported.
    """

    _has_peers = False
    _was_stopped = False
    _matches_torchrun = False
    """Whether to train on the batches of a ``torchrun`` job with the launched number of ranks.

    ``auto_prepare`` sets this (see ``mixing``). The script's batch size and accumulation then fix the global
    batch, unless it has ``global_batch_size``.
    """

    def __init__(
        self,
        *args: Any,
        min_replica_size: int = 1,
        replicas: int | None = None,
        pg: Any = None,
        manager: dict[str, Any] | None = None,
        global_batch_size: int | None = None,
        seed_micro_batches: bool = False,
        loader: dict[str, Any] | None = None,
        checkpoint_dir: str | os.PathLike[str] | None = None,
        **kwargs: Any,
    ) -> None:
        options = {"min_replica_size": min_replica_size, "pg": pg, "checkpoint_dir": checkpoint_dir}
        options |= {"global_batch_size": global_batch_size, "seed_micro_batches": seed_micro_batches}
        self._replica = ReplicaBuilder(options | (manager or {}) | (loader or {}))
        self._replicas = replicas
        self._reducer: Any = None
        self._batches: MicroBatches
        self._remaining_batches: list[_QueuedBatch] = []
        self._generations: Generations | None = None
        """Exists only for TRL's trainers that generate their own samples."""
        self._step_losses: list[Any] = []
        self._calls_left = 0
        """How often Trainer's loop has yet to call ``training_step`` in this step."""
        self._single_replica_error: str | None = None
        """Why this script cannot train with peers. Raised only once a peer is expected or joins."""
        self._is_nested = False
        """Whether ``training_step`` was called by this class rather than by Trainer's loop."""
        self._further_arguments: tuple[tuple[Any, ...], dict[str, Any]] = (), {}
        """What else Trainer's loop has passed to ``training_step``. Nested calls and retries need it too."""
        self._is_checkpoint_writer = True
        super().__init__(*args, **kwargs)

    @property
    def manager(self) -> TrainingManager:
        """The ``Manager`` of this replica, while it trains."""
        if self._manager is None:
            raise UsageError("the Manager is available only while train() runs")
        return self._manager

    def train(self, *args: Any, **kwargs: Any) -> Any:
        """Run ``Trainer.train``. ``max_steps`` counts committed steps."""
        reject_unsupported_options(self)
        replica = self._replica
        parts = self.args.gradient_accumulation_steps
        replica.options.check_accumulation("gradient_accumulation_steps", parts)
        replica.connect_ranks(self.args.device)
        if replica.ranks != self.args.world_size:
            raise UsageError(
                f"the replica has {replica.ranks} ranks, but TrainingArguments found {self.args.world_size}; "
                "launch it with torchrun, and set use_cpu=True to train on CPUs"
            )
        self._remaining_batches = []
        self._totals = JobTotals(self)
        self._callbacks = CallbackState(self)
        self._held = HeldModules(self)
        self._generations = None
        self._step_losses = []
        self._has_stopped_early = False
        self._late_commit = LateCommit(self)
        # The listed keys are healed, but may differ between replicas.
        manager = replica.join(
            self.args.device,
            self._heal,
            self._healing_state,
            [PROGRESS, CALLBACKS, TOTALS, EPOCHS, MODULES, GENERATIONS],
        )
        self._manager = manager
        self._collectives = OwnCollectives("gather", "gather_for_metrics", "reduce")
        self._has_peers = manager.has_peers
        self._writer = CheckpointWriter(
            manager, partial(is_complete, manager), self._set_replica_index, all_ranks=replica.ranks > 1
        )
        # ElasticLoader shards the training data, so Accelerate must not shard it again. Make
        # ``prepare_data_loader`` a no-op until Trainer has prepared the training loader, which it prepares
        # before any other loader.
        self.accelerator.prepare_data_loader = lambda data_loader, *_, **__: data_loader
        if self._matches_torchrun and self._expected_replicas > 1 and drops_last_on_several_ranks(self.args):
            self.args.dataloader_drop_last = True
        # Disable persistent DataLoader workers, which keep their RNG state between evaluations. A healed
        # replica has run fewer evaluations than its peers, so its results would differ from theirs.
        try:
            with replaced(self.args.__dict__, {"dataloader_persistent_workers": False}):
                return super().train(*args, **kwargs)
        finally:
            self.accelerator.__dict__.pop("prepare_data_loader", None)
            self._late_commit.close()
            self._was_stopped = manager.should_stop() and self.state.global_step < self.state.max_steps
            manager.shutdown()
            self._manager = None
            self._reducer = None
            del self._writer

    def hyperparameter_search(self, *args: Any, **kwargs: Any) -> Any:
        raise UsageError(
            "ProcGuardTrainer does not support hyperparameter_search; run the search with "
            "transformers.Trainer, then train with the result"
        )

    # --- setup --------------------------------------------------------------------------------------

    def get_resumed_dataloader(self, dataloader: Any, num_batches: int, *_: Any, **__: Any) -> Any:
        return dataloader  # the Manager restores the data position

    def set_initial_training_values(self, args: Any, dataloader: Any, *_: Any, **__: Any) -> tuple[Any, ...]:
        """Make Trainer run all steps as one long epoch. ``Epochs`` emits the real epoch events."""
        self.accelerator.__dict__.pop("prepare_data_loader", None)
        self._replica.detect_parallelism(self.model)
        data = TrainingData(self, self._replica, dataloader, self._expected_replicas, self._matches_torchrun)
        self._data = data
        self._loader = data.loader
        max_steps = data.max_steps()
        if data.torchrun_order is not None and generates_samples(self):
            self._generations = Generations(self, data.torchrun_order, self._loader.sampler)
        loop_of(self.manager).batches_can_move = not generates_samples(self)
        self.pop_callback(Epochs)
        self.pop_callback(DeferredEpochStop)
        self.add_callback(DeferredEpochStop)
        self._epochs = Epochs(self, data.steps_per_epoch(), self._held.train_begun)
        self.callback_handler.callbacks.insert(0, self._epochs)
        self.manager.require_alike(f"trainer: {max_steps} steps")
        counted = self._loader.sampler.order.share_size if data.global_batch_size is None else data.step_size
        batches = max_steps * args.gradient_accumulation_steps
        # Trainer expects: epochs, updates per epoch, examples, samples in all, total batch size, batches per
        # epoch, and steps in all.
        return 1, max_steps, data.size(), max_steps * counted, counted, batches, max_steps

    @property
    def _expected_replicas(self) -> int:
        return self._replicas or self.manager.expected_replicas

    @property
    def _replicas_with_samples(self) -> int:
        """How many replicas share a fixed global batch, including missing and undeclared ones."""
        fixed = self._loader.sampler.global_batch
        assert fixed is not None
        return min(fixed.shares, max(self._expected_replicas, self.manager.num_participants()))

    @property
    def _has_fixed_batch(self) -> bool:
        return self._loader.sampler.global_batch is not None

    def on_prepared(self, resume_from_checkpoint: Any) -> None:
        """Set up gradient averaging for the model that Trainer has wrapped, and restore the data position."""
        replica = self._replica
        data_ranks = self._replica.parallelism.data_ranks
        model = self.model_wrapped  # the model may be wrapped in DDP even with a single rank
        replica.detect_parallelism(model)
        replica.broadcast(model)
        if replica.parallelism.data_ranks != data_ranks:
            raise UsageError(
                f"the data was divided among {data_ranks} ranks, but parallelism_config leaves "
                f"{replica.parallelism.data_ranks} data-parallel ranks; use DDP or FSDP2 over all ranks"
            )
        self._check_support_for_peers()
        loop_of(self.manager).has_scaler = self.accelerator.scaler is not None
        # ``_reducer`` wraps the model only to install the gradient-averaging hooks.
        self._reducer = PreparedModel(self.manager, model, replica.parallelism.local_group, None)
        self._load_newest_state(resume_from_checkpoint)

    def _load_newest_state(self, resume_from_checkpoint: Any) -> None:
        """Complete Trainer's own resume. Then ``replica.start`` loads from ``checkpoint_dir`` or a peer."""
        replica = self._replica
        if resume_from_checkpoint:
            self._epochs.load(Path(resume_from_checkpoint))
            self._held.load(Path(resume_from_checkpoint), replica.rank)
            # Without ProcGuard's data position in the checkpoint, derive it from the step number.
            if not resume_from(self.manager, self._loader, Path(resume_from_checkpoint)):
                resume(self.manager, self._data.progress_at(self.state.global_step))
        self.manager.exclude_from_state_check(buffer_keys(self.model, "model"))
        self.manager.settings.add_scheduler("the scheduler", self.lr_scheduler)
        trained = ModelState(self.model, self.optimizer, replica.all_ranks, Weights(self.model))
        state = ManagerState(
            trained, self._loader.sampler, {DEFAULT_PART: ("transformers", self._other_state)}
        )
        has_healed = replica.start(
            self.manager, state, [self.optimizer], VERIFIED_STATE_KEYS, lambda: self._loader.epoch
        )
        # A peer that is still training overrides an early stop in the checkpoint.
        self._has_stopped_early &= not has_healed
        self._data.align_repeats()

    def _check_support_for_peers(self) -> None:
        """Find what limits this script to one replica, and raise if more are expected."""
        self._single_replica_error = self._data.single_replica_error
        if self._matches_torchrun and gathers_negatives(self):
            self._single_replica_error = (
                "the loss has gather_across_devices=True, which would cover only one replica's ranks; turn "
                "it off, or launch without --replicas"
            )
        if outside := self._held.trained_outside_model():
            self._single_replica_error = (
                f"the optimizer trains parameters that are not in the model ({outside}), so their gradients "
                "would not be averaged and checkpoint_dir could not save them; make their module an "
                "attribute of the model"
            )
            if self.manager.has_checkpoints:
                raise UsageError(self._single_replica_error)
        self._check_replicas(self._expected_replicas)

    def _check_replicas(self, count: int) -> None:
        if count > 1 and self._single_replica_error is not None:
            raise UsageError(self._single_replica_error)

    @property
    def _other_state(self) -> StateFns:
        """The functions that checkpoint all state other than the model and the optimizer."""
        return StateFns(self._resume, partial(self._healing_state, (*MODEL_AND_OPTIMIZER_KEYS, GENERATIONS)))

    def on_epoch_resumed(self) -> None:
        """Called when training resumes mid-epoch, before the callbacks' ``on_epoch_begin`` runs again."""
        if not self.manager.steps_begun():
            self._replica.before_epoch_hooks(self.manager, self.optimizer, self._other_state)

    # --- the step -----------------------------------------------------------------------------------

    def get_batch_samples(
        self, epoch_iterator: Any, num_batches: int, device: Any, *_: Any, **__: Any
    ) -> tuple[list[Any], Any]:
        """Start a step, and return its micro-batches and the loss divisor (``num_items_in_batch``).

        Trainer expects exactly ``gradient_accumulation_steps`` batches, so the list is padded or cut.
        """
        if self._remaining_batches:
            raise UsageError(BAD_OVERRIDE_ERROR)
        self._writer.flush()
        self._batches = self._loader.micro_batches()
        batches = self._batches.peek()
        self._remaining_batches = [*map(_QueuedBatch, batches)]
        self._check_replicas(self.manager.num_participants())
        self._step_losses = []
        self._writer.elect()
        self.state.is_world_process_zero = self.is_world_process_zero()
        self._totals.begin_step(batches, contributes=self._loader.sampler.contributes)
        divisor = self._choose_loss_divisor(batches, device)
        calls = self.args.gradient_accumulation_steps
        self._calls_left = calls
        padding = batches[:1] * (calls - len(batches))
        return padding + batches[:calls], divisor

    def _choose_loss_divisor(self, batches: list[Any], device: Any) -> Any:
        """Return the token count by which the model divides its summed loss, or None if it takes none."""
        tokens = self.count_items(batches, device)
        if tokens is None:
            return None
        if self.args.average_tokens_across_devices:  # every token of the job has the same weight
            fixed = self._batches if self._has_fixed_batch else None
            return job_divisor(tokens, self.manager, fixed, self._replica.parallelism.data_ranks)
        if (order := self._data.torchrun_order) is not None:
            # Each rank of torchrun divides by its own tokens. So if this replica also trains on the data
            # (the *lane*) of a missing one, those batches have another divisor.
            lanes = [order.layout.lane_of(place.share) for place in self._loader.sampler.step_places]
            divisors = lane_divisors(batches, lanes, partial(self.count_items, device=device))
            for queued, divisor in zip(self._remaining_batches, divisors, strict=True):
                queued.divisor = divisor
        return tokens

    def training_step(
        self, model: Any, inputs: Any, num_items_in_batch: Any = None, *args: Any, **kwargs: Any
    ) -> Any:
        """Train on one batch. The step's last call also trains on all remaining batches, and commits.

        With ``gradient_accumulation_steps=4``, Trainer makes 4 calls, whatever this replica has queued::

            queued   call 1    call 2    call 3   call 4
            a-b      padding   padding   a        b, commit
            a-f      a         b         c        d, nested calls for e and f, commit
        """
        if self._is_nested:
            return self._forward_and_backward(model, inputs, num_items_in_batch)
        self._further_arguments = args, kwargs
        is_padding = 0 < len(self._remaining_batches) < self._calls_left
        if is_padding:
            self._calls_left -= 1
            return torch.zeros((), device=self.args.device)
        loss = self._forward_and_backward(model, inputs, num_items_in_batch)
        self._calls_left -= 1
        self._step_losses.append(loss)
        if self._calls_left:  # with a fixed global batch, the last call returns the loss of the whole job
            return torch.zeros_like(loss) if self._has_fixed_batch else loss
        return self._commit(model, self._finish_batches(model, num_items_in_batch, self._step_losses))

    def _finish_batches(self, model: Any, num_items_in_batch: Any, losses: list[Any]) -> Any:
        """Train on the step's remaining batches, and return the loss to report to Trainer."""
        self._is_nested = True
        try:
            while left := len(self._remaining_batches):
                # Call self.training_step, so that a subclass's override also runs for these batches.
                inputs = self._remaining_batches[0].inputs
                losses.append(self.training_step(model, inputs, num_items_in_batch))
                if len(self._remaining_batches) != left - 1:
                    raise UsageError(BAD_OVERRIDE_ERROR)
        finally:
            self._is_nested = False
        if not self._has_fixed_batch:
            return losses[-1]
        return losses[-1].new_tensor(self._batches.average(sum(losses)))

    def _forward_and_backward(self, model: Any, inputs: Any, num_items_in_batch: Any) -> Any:
        """Run Trainer's own ``training_step`` on one batch. Only the step's last batch averages gradients."""
        if not self._remaining_batches:
            raise UsageError(BAD_OVERRIDE_ERROR)
        # A replica that is catching up never commits its first step, so it skips the expensive rewards.
        skips = self._generations is not None and self.manager.is_rehearsing()
        if self._generations is not None and self._remaining_batches[0].generated is None and not skips:
            self._generate_for_queue(self._generations)
        queued = self._remaining_batches.pop(0)
        if queued.divisor is not None:
            num_items_in_batch = queued.divisor
        # ``get_batch_samples`` has only peeked at the batches. This marks one as consumed.
        self._loader.take()
        if skips:
            return torch.zeros((), device=self.args.device)
        self.current_gradient_accumulation_steps: float = len(self._batches)
        with (
            self._reducer.no_sync() if self._remaining_batches else nullcontext(),
            self._reducer.splitting_graphs(),
            nullcontext() if queued.generated is None else self.using_inputs(queued.generated),
            self._collectives.watching(self.accelerator, has_peers=self.manager.has_peers),
        ):
            # ``weight`` is this replica's fraction of the step, or 0 if its gradients are ignored.
            if num_items_in_batch is not None and self._has_fixed_batch and self._batches.weight:
                return self._step_as_if_all_alive(model, inputs, num_items_in_batch)
            return self._original_step(model, inputs, num_items_in_batch)

    def _original_step(self, model: Any, inputs: Any, num_items_in_batch: Any) -> Any:
        args, kwargs = self._further_arguments
        return super().training_step(model, inputs, num_items_in_batch, *args, **kwargs)

    def _generate_for_queue(self, generations: Generations) -> None:
        prompts = [queued.inputs for queued in self._remaining_batches]
        for queued, generated in zip(self._remaining_batches, generations.inputs(prompts), strict=True):
            queued.generated = generated

    def _step_as_if_all_alive(self, model: Any, inputs: Any, divisor: Any) -> Any:
        """Show the model the counts that it gets with all replicas alive, and scale its loss to compensate.

        With one of two replicas down, this one has 8 batches and 1,000 tokens instead of 4 and 500, and
        ``factor`` is 1/2. The model sees 4 and 500, and each loss is halved. If the model divides by either
        count, the two changes cancel. If it ignores them, the halving makes up for twice as many batches.
        """
        factor = 1 / (self._batches.weight * self._replicas_with_samples)
        # Under torchrun, the divisor and ``num_processes`` cover the whole job. Trainer multiplies the loss
        # by ``num_processes``, so raising both by ``replicas`` cancels too.
        shows_job_totals = self._matches_torchrun and self.args.average_tokens_across_devices
        replicas = self._replicas_with_samples if shows_job_totals else 1
        if factor == replicas == 1:
            return self._original_step(model, inputs, divisor)
        self.current_gradient_accumulation_steps *= factor
        with scaled_loss(self.accelerator, factor, replicas):  # scales only the backward pass
            loss_to_log = self._original_step(model, inputs, divisor * (factor * replicas))
            return factor * loss_to_log

    def _commit(self, model: Any, loss: Any, run_hooks: Callable[[], None] | None = None) -> Any:
        """Retry the step until it commits, and return the loss of the attempt that did.

        If the gradients are non-finite, the script's hooks may yet repair them. This then returns without a
        commit, Trainer runs its clipping and those hooks, and ``LateCommit`` calls this again just before the
        update. It passes ``run_hooks``, with which a retry repeats the clipping and the hooks.
        """
        while True:
            if run_hooks is None and loop_of(self.manager).models.await_repair():
                self._late_commit.postpone(model, partial(self._commit, model, loss))
                return loss
            self._writer.flush()
            if self.manager.should_commit():
                break
            if self.manager.should_stop():  # stop retrying, because a new quorum may never form
                raise StopRequested
            model.zero_grad()
            _, count = self.get_batch_samples(None, 0, self.args.device)  # joins a new quorum
            if self._epochs.needs_step_hooks:  # a heal overwrote the state that ``on_step_begin`` had set
                self.control = self.callback_handler.on_step_begin(self.args, self.state, self.control)
            loss = self._finish_batches(model, count, [])
            if run_hooks is not None:
                run_hooks()
        self._reducer.on_commit()
        self._totals.commit_step()
        self._callbacks.step_committed()
        self._writer.clear()
        return loss

    # --- evaluation and logs ------------------------------------------------------------------------

    def evaluate(self, *args: Any, **kwargs: Any) -> Any:
        if self._manager is None:
            return super().evaluate(*args, **kwargs)
        with evaluation(self._manager, self.args.device):
            return super().evaluate(*args, **kwargs)

    def log(self, *args: Any, **kwargs: Any) -> Any:
        """Log only on the first live replica, to avoid duplicate entries."""
        if self._manager is not None:
            self.state.is_world_process_zero = (
                not self._replica.rank and WriterElection(self._manager).is_first_alive()
            )
        with nullcontext() if self.state.is_world_process_zero else without_completion_logs(self):
            return super().log(*args, **kwargs)

    # --- state --------------------------------------------------------------------------------------

    def _healing_state(self, exclude: Collection[str] = ()) -> dict[str, Any]:
        parts = {
            name: held_tensors.state_of(part)
            for name, part in self._stateful_objects().items()
            if name not in exclude
        }
        if self._generations is not None and GENERATIONS not in exclude:
            parts[GENERATIONS] = self._generations.serialized()
        parts[PROGRESS] = dump_progress(self)
        parts[TOTALS] = self._totals.state_dict()
        parts[EPOCHS] = self._epochs.state()
        if held := self._held.state_dict():
            parts[MODULES] = held
        return parts

    def _resume(self, state: dict[str, Any]) -> None:
        """Load a ProcGuard checkpoint, but keep the current values of ``FIELDS_FROM_TRAINING_ARGS``."""
        for name, part in self._stateful_objects().items():
            if name in state:
                held_tensors.load_state(part, state[name])
        self._held.load_state_dict(state.get(MODULES, {}))
        own = {name: getattr(self.state, name) for name in FIELDS_FROM_TRAINING_ARGS}
        load_progress(self, state[PROGRESS])
        self._epochs.resume(state.get(EPOCHS, {}))
        # A stop by ``EarlyStoppingCallback`` still holds, unless the user has since raised ``max_steps``.
        self._has_stopped_early = own["max_steps"] <= self.state.max_steps and is_out_of_patience(self)
        if TOTALS in state:
            self._totals.load_state_dict(state[TOTALS])
        for name, value in own.items():
            setattr(self.state, name, value)

    def _heal(self, state: dict[str, Any]) -> None:
        step = self.state.global_step
        self._load(state)
        if self._epochs.on_heal(state[EPOCHS], step):
            # ``on_heal`` has run the ``on_epoch_begin`` callbacks, but the peer's state already included
            # their effects. Load that state again, so that the effects are not applied twice.
            self._load(state)
        if self._generations is not None:
            self._generations.load(state.get(GENERATIONS, []))
        self._writer.on_healed()

    def _load(self, state: dict[str, Any]) -> None:
        for name, part in self._stateful_objects().items():
            held_tensors.load_state(part, state[name])
        self._held.load_state_dict(state.get(MODULES, {}))
        load_progress(self, state[PROGRESS])
        self._totals.load_state_dict(state[TOTALS])

    def _stateful_objects(self) -> dict[str, Any]:
        parts = {"model": Weights(self.model), "optimizer": self.optimizer, "schedule": self.lr_scheduler}
        parts[CALLBACKS] = self._callbacks
        scaler = self.accelerator.scaler
        return parts if scaler is None else parts | {"scaler": scaler}

    def _set_replica_index(self, rank: int) -> None:
        self._is_checkpoint_writer = rank == 0

    def is_world_process_zero(self, *_: Any, **__: Any) -> bool:
        """Whether this process writes checkpoints and logs. The role moves to another replica on failure."""
        return self._is_checkpoint_writer and self.args.process_index == 0

    def save_model(
        self, output_dir: str | None = None, _internal_call: bool = False, *args: Any, **kwargs: Any
    ) -> Any:
        """Save the model, and return once its files exist.

        Replicas cannot wait for each other, so each writes the same files.
        """
        if _internal_call or not self._has_peers:
            return super().save_model(output_dir, _internal_call, *args, **kwargs)
        if self._was_stopped and not self._is_checkpoint_writer:
            if self.args.process_index == 0:
                _log.warning(
                    "This replica was stopped and does not write %s, because the job may have continued "
                    "without it. Use the model that the other replicas save, or the last checkpoint",
                    output_dir or self.args.output_dir,
                )
            return None
        with replacing_files(Path(output_dir or self.args.output_dir)) as directory:
            result = super().save_model(str(directory), True, *args, **kwargs)
        if self.args.push_to_hub and self._is_checkpoint_writer:
            self.push_to_hub(commit_message="Model save", revision=self.args.hub_revision)
        return result


def reject_unsupported_options(trainer: Any) -> None:
    args = trainer.args
    checks = (
        (
            args.n_gpu > 1,
            f"ProcGuardTrainer uses one device per process (got {args.n_gpu}); launch the replica with "
            f"torchrun --nproc-per-node={args.n_gpu}, or set CUDA_VISIBLE_DEVICES",
        ),
        (
            trainer.is_deepspeed_enabled,
            "DeepSpeed is not supported because it updates the weights before the step commits; remove "
            "deepspeed from TrainingArguments",
        ),
        (
            "layerwise" in args.optim or "lomo" in args.optim,
            f"optim={str(args.optim.value)!r} is not supported because it updates the weights during the "
            "backward pass, before the step commits; use an optimizer such as 'galore_adamw' or "
            "'adamw_torch'",
        ),
        (
            args.auto_find_batch_size,
            "auto_find_batch_size=True is not supported because all replicas must use the same batch size; "
            "set per_device_train_batch_size and gradient_accumulation_steps instead",
        ),
        (
            args.train_sampling_strategy not in {"random", "sequential", "group_by_length"},
            f"train_sampling_strategy={args.train_sampling_strategy!r} is not supported because its batches "
            "cannot be redistributed when replicas join or leave; use 'random' or 'group_by_length'",
        ),
    )
    for is_requested, message in checks:
        if is_requested:
            raise UsageError(message)
