"""``ProcGuardStrategy``, which makes Lightning's ``Trainer`` fault tolerant.

Lightning's loops, schedulers and loggers count only committed steps. During ``Trainer.fit``:

1. ``setup_environment`` joins the job through ``_replica``, a ``ReplicaBuilder``. ``on_train_start`` loads
   the newest state into Lightning's private loops, which ``_loops`` wraps.
2. Fetching a batch starts a step. A replica that is behind then *heals*: it loads a peer's state.
3. ``optimizer_step`` commits at the end of the optimizer's closure, the last point before the update.
4. If a peer has crashed, the commit fails, and the closure raises. ``optimizer_step`` rewinds Lightning's
   counters, fetches the batches that a new quorum assigns, and runs the closure again.

One replica writes Lightning's own checkpoints. The others keep each write pending until the next commit, so
that ``_writer.flush`` can run it if the writer has failed.

The base class in ``ranks`` connects the ranks of one replica. Its ``_set_replica_index`` sets Lightning's
global rank, which decides whether this replica logs and writes files.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from itertools import repeat
from math import inf
from typing import Any

from torch.utils.data import DataLoader

from procguard.adapters.lightning.checkpoint_file import MANAGER_KEY, is_written
from procguard.adapters.lightning.internals import (
    METRICS_KEY,
    MODEL_AND_OPTIMIZER_KEYS,
    MODES_KEY,
    VALIDATION_METRIC_NAMES_KEY,
    TrainingLoops,
    share_log_directory,
)
from procguard.adapters.lightning.job_metrics import average_metrics
from procguard.adapters.lightning.log_directories import LogDirectories
from procguard.adapters.lightning.ranks import ReplicaStrategy
from procguard.adapters.lightning.shared_timers import SharedTimers
from procguard.adapters.lightning.step_count import count_steps
from procguard.adapters.lightning.train_loader import TrainLoader
from procguard.adapters.lightning.unsupported_options import reject_unsupported_options
from procguard.adapters.torch import ElasticLoader, TrainingManager
from procguard.adapters.torch.groups.rank_values import all_gather_values
from procguard.adapters.torch.model.whole_tensors import gather, is_sharded
from procguard.adapters.torch.replicas.data.generator_order import generator_seed
from procguard.adapters.torch.replicas.loop.state import loop_of
from procguard.adapters.torch.replicas.manager.manager_state import ManagerState
from procguard.adapters.torch.replicas.setup.builder import ReplicaBuilder, buffer_keys
from procguard.adapters.torch.replicas.trainers.checkpoint_directory import resume
from procguard.adapters.torch.replicas.trainers.checkpoint_writer import CheckpointWriter, warn_save_skipped
from procguard.adapters.torch.replicas.trainers.evaluation import evaluation
from procguard.adapters.torch.replicas.trainers.own_collectives import OwnCollectives
from procguard.adapters.torch.replicas.wrappers.prepared import PreparedModel
from procguard.adapters.torch.state.model import ModelState
from procguard.client.membership.lone_membership import is_alone
from procguard.client.step.train_state import DEFAULT_PART, StateFns
from procguard.client.writer_election import WriterElection
from procguard.env import TrainerSettings
from procguard.errors import UsageError

DATA_POSITIONS_KEY = "procguard_data"
LOGGER_VERSIONS_KEY = "logger_versions"
VERIFIED_STATE_KEYS = [f"{DEFAULT_PART}.{name}" for name in (*MODEL_AND_OPTIMIZER_KEYS, "lr_schedulers")]
"""The state that must match the peer's after a heal: weights, optimizer states and LR schedulers."""

_log = logging.getLogger(__name__)


class _StepNotCommitted(Exception):
    """The step did not commit. Raised from the closure, before the optimizer has changed anything."""


class ProcGuardStrategy(ReplicaStrategy):
    """A fault-tolerant Lightning strategy. Each replica is one process, or one ``torchrun`` job.

    Within a replica, ranks average their gradients as in DDP. To use FSDP instead, apply ``fully_shard`` in
    ``configure_model``.

    Example::

        trainer = Trainer(max_steps=10_000, strategy=ProcGuardStrategy(min_replica_size=2))
        trainer.fit(module, DataLoader(dataset, 32, shuffle=True, num_workers=2))

    Args:
        min_replica_size: The minimum number of replicas required to commit a step.
        replicas: The expected number of replicas, which determines ``estimated_stepping_batches`` unless
            ``global_batch_size`` is set. Defaults to the number that the launcher started.
        pg: The process group. Defaults to NCCL on a GPU and Gloo otherwise.
        seed: The seed for shuffling. It must be the same on all replicas. If it is 0 and the loader has a
            ``generator``, the generator determines the order.
        global_batch_size: Samples per step over all replicas, regardless of how many are alive. It replaces
            ``accumulate_grad_batches``, and Lightning counts one batch per step.
        seed_micro_batches: Reseed the random number generators for each batch, so that dropout masks do not
            depend on which rank processes the batch.
        loader: Additional ``ElasticLoader`` arguments, such as ``shuffle_buffer``.
        checkpoint_dir: A directory for built-in checkpoints and automatic resume, as in ``prepare``. Pass the
            other checkpoint arguments of ``prepare``, such as ``checkpoint_every``, as keywords.
        **manager: Additional ``Manager`` arguments, such as ``timeout``. The defaults are ``prepare``'s.
    """

    strategy_name = "procguard"

    def __init__(
        self,
        min_replica_size: int = 1,
        *,
        replicas: int | None = None,
        pg: Any = None,
        seed: int = 0,
        global_batch_size: int | None = None,
        seed_micro_batches: bool = False,
        loader: dict[str, Any] | None = None,
        checkpoint_dir: str | os.PathLike[str] | None = None,
        **manager: Any,
    ) -> None:
        manager |= {"min_replica_size": min_replica_size, "pg": pg, "checkpoint_dir": checkpoint_dir}
        manager |= {"global_batch_size": global_batch_size, "seed_micro_batches": seed_micro_batches}
        super().__init__(ReplicaBuilder(manager | (loader or {})))
        if replicas is not None and (type(replicas) is not int or replicas < 1):
            raise UsageError(f"replicas is {replicas!r}; use an integer of at least 1")
        self._seed = seed
        self._replicas = replicas
        self._estimated_total_steps: float | None = None
        self._lr_schedule_steps = inf
        """The ``estimated_stepping_batches`` that the module read during setup to size its LR schedule."""
        self._log_directories: LogDirectories
        self._has_global_batch = self._replica.options.global_batch_size is not None
        self._manager: TrainingManager | None = None
        self._loops: TrainingLoops
        self._writer: CheckpointWriter
        self._loaders: list[TrainLoader] = []
        self._retry_batch: Any = None
        """During a retry, replaces the batch that Lightning passes to ``training_step``."""
        self._is_retrying = False
        self._has_healed = False
        """Whether a peer's state was loaded after ``on_train_batch_start`` ran for the current batch."""
        self._collectives = OwnCollectives("all_gather")
        """Warns that the script's own collectives cover only one replica."""
        self._logged_replicas = 0
        self._timers = SharedTimers()
        """Makes time-based checkpoints and validations fall on the same step on all replicas."""
        self._is_first_fit = True
        self._loaded_checkpoint: dict[str, Any] | None = None

    @property
    def manager(self) -> TrainingManager:
        """This replica's ``Manager``. Available only while ``Trainer.fit`` runs."""
        if self._manager is None:
            raise UsageError("the Manager is available only while Trainer.fit runs")
        return self._manager

    # --- setup and teardown -------------------------------------------------------------------------

    def setup_environment(self, *args: Any, **kwargs: Any) -> Any:
        result = super().setup_environment(*args, **kwargs)
        trainer = self._trainer
        self._log_directories = LogDirectories([] if self._replica.rank else trainer.loggers)
        share_log_directory(trainer)
        if not trainer.training:
            return result
        if not self.lightning_module.automatic_optimization:
            raise UsageError(
                "ProcGuardStrategy requires automatic_optimization=True to retry uncommitted steps; for "
                "manual optimization, see docs/guides/custom-loop.md"
            )
        self._check_options(trainer)
        self._loops = TrainingLoops(trainer)
        self._estimated_total_steps = None
        self._has_started_training = False
        # The listed keys are healed, but may differ between replicas.
        self._manager = self._replica.join(
            self.root_device,
            self._heal,
            self._healing_state,
            ["callbacks", METRICS_KEY, MODES_KEY, VALIDATION_METRIC_NAMES_KEY, LOGGER_VERSIONS_KEY],
        )
        loop_of(self._manager).has_scaler = getattr(self.precision_plugin, "scaler", None) is not None
        self._writer = CheckpointWriter(self._manager, self._is_written, self._set_replica_index)
        self._loops.wrap_validation(partial(evaluation, self._manager, self.root_device))
        return result

    def _check_options(self, trainer: Any) -> None:
        reject_unsupported_options(trainer)
        self._replica.options.check_accumulation("accumulate_grad_batches", trainer.accumulate_grad_batches)

    def setup(self, trainer: Any, *args: Any, **kwargs: Any) -> Any:
        result = super().setup(trainer, *args, **kwargs)
        self._lr_schedule_steps = inf if self._estimated_total_steps is None else self._estimated_total_steps
        return result

    def count_steps(self, estimate: float) -> float:
        """Correct Lightning's ``estimated_stepping_batches`` for data that is divided among replicas."""
        trainer = self._trainer
        if self._manager is None or trainer.max_epochs == -1 or trainer.train_dataloader is None:
            return estimate if self._estimated_total_steps is None else self._estimated_total_steps
        loaders = [entry.loader for entry in self._loops.loaders()]
        if any(loader.is_streaming for loader in loaders):
            return estimate
        orders = [loader.sampler.order for loader in loaders]
        fixed = self._replica.options.global_batch_size
        replicas = 1 if fixed else self._expected_replicas()
        # Each loader's samples per epoch and per step. ``share_size`` is one replica's samples per step.
        sizes = [(order.dataset_size, fixed or order.share_size * replicas) for order in orders]
        limit = trainer.limit_train_batches
        max_steps_per_epoch = limit // trainer.accumulate_grad_batches if isinstance(limit, int) else inf
        steps = count_steps(sizes, max(1, trainer.max_epochs), max_steps_per_epoch)
        self._estimated_total_steps = steps if trainer.max_steps == -1 else min(steps, trainer.max_steps)
        return self._estimated_total_steps

    def _expected_replicas(self) -> int:
        settings = TrainerSettings.read()
        options = self._replica.options
        if self._replicas or settings.num_replica_groups:
            return self._replicas or self.manager.expected_replicas
        min_replicas = options.min_replica_size
        if self._estimated_total_steps is None and not is_alone(
            settings, options.others.get("lighthouse_addr"), min_replicas
        ):
            _log.warning(
                "estimated_stepping_batches assumes %d replica(s). With more, training ends before the "
                "schedule does; pass replicas or global_batch_size to ProcGuardStrategy",
                min_replicas,
            )
        return min_replicas

    def wrap_model(self, model: Any) -> Any:
        group = self._replica.detect_parallelism(model).local_group
        self._replica.broadcast(model)
        return model if self._manager is None else PreparedModel(self._manager, model, group, None)

    def on_train_start(self, *_: Any, **__: Any) -> None:
        """Load the newest state from a checkpoint or a peer, before the first epoch's hooks."""
        self._loops.patch_callbacks(
            self._stop_all, self._is_path_taken, partial(average_metrics, self.manager)
        )
        self._restore_data_position()
        manager = self.manager
        loops = self._loops
        optimizer = self.optimizers[0]
        loops.begin_training()
        self._timers = SharedTimers(loops.time_intervals())
        if manager.stops_on_sigterm:
            loops.remove_sigterm_handler()
        self._load_newest_state(optimizer)
        # A resumed job that had stopped early must not train further, but a second ``fit`` call asks for
        # that.
        self._trainer.should_stop |= loops.take_early_stop() and self._is_first_fit
        self._is_first_fit = False
        # Lightning will run the epoch's start hooks again, although the loaded state has their effects.
        if loops.resumes_within_epoch:
            self._replica.before_epoch_hooks(manager, optimizer, StateFns(loops.load, loops.checkpoint_state))
        self._has_started_training = True
        self._trainer.should_stop |= self._trainer.global_step >= self._lr_schedule_steps

    def _load_newest_state(self, optimizer: Any) -> None:
        """Describe the state to the Manager. ``start`` then loads it from ``checkpoint_dir`` or a peer."""
        manager = self.manager
        loops = self._loops
        manager.exclude_from_state_check(buffer_keys(self.lightning_module, "state_dict"))
        for index, config in enumerate(self.lr_scheduler_configs):
            manager.settings.add_scheduler(f"scheduler {index}", config.scheduler)
        trained = ModelState(self.lightning_module, optimizer, self._replica.all_ranks)
        # A heal sends the whole state as ``DEFAULT_PART``. A checkpoint saves the model and the optimizer
        # through ``trained``, so it replaces that part with the rest.
        rest = StateFns(self._resume, lambda: loops.checkpoint_state() | self._logger_state())
        state = ManagerState(trained, self._loaders[0].loader.sampler, {DEFAULT_PART: ("lightning", rest)})
        self._replica.start(
            manager,
            state,
            self.optimizers,
            essential=VERIFIED_STATE_KEYS,
            epoch=lambda: self._loaders[0].loader.epoch,
        )

    def _restore_data_position(self) -> None:
        """Continue the data where ``fit(ckpt_path=...)`` or an earlier ``fit`` has left it."""
        saved = self._loaded_checkpoint
        self._loaded_checkpoint = None
        if saved is None and not self._loops.epochs_done:
            return
        # There is no saved data position in a second fit() call, or in a checkpoint written by another
        # strategy. Start at the beginning of an epoch.
        if saved is None or MANAGER_KEY not in saved:
            order = self._loaders[0].loader.sampler.order
            batches = -(-self._loops.epochs_done * order.dataset_size // order.share_size)
            saved = {MANAGER_KEY: {"step": self._trainer.global_step, "batches_committed": batches}}
        resume(self.manager, saved[MANAGER_KEY])
        for entry, position in zip(self._loaders, saved.get(DATA_POSITIONS_KEY) or repeat({}), strict=False):
            entry.loader.load_state_dict(position)

    def _stop_all(self) -> None:
        self.manager.request_stop("job", "the Trainer's time limit was reached")

    def teardown(self, *args: Any, **kwargs: Any) -> Any:
        self._loaded_checkpoint = None  # discard a checkpoint that was loaded only for validation
        if self._manager is not None:
            self._loops.unpatch_callbacks()
            self._timers.close()
            # Lightning exits with code 0 after SIGTERM, so report explicitly that training has not finished.
            self._manager.shutdown(finished=False if self._trainer.received_sigterm else None)
            del self._writer
        self._manager = None
        self._loaders = []
        return super().teardown(*args, **kwargs)

    # --- data ---------------------------------------------------------------------------------------

    def process_dataloader(self, dataloader: Any, *_: Any, **__: Any) -> Any:
        if not self._trainer.training:
            return dataloader  # every replica validates on the full data, so the results agree
        elastic = self._elastic_loader(dataloader)
        if elastic.is_streaming and self._trainer.reload_dataloaders_every_n_epochs:
            raise UsageError(
                "reloading an IterableDataset loses its position; set reload_dataloaders_every_n_epochs=0"
            )
        return TrainLoader(elastic, self._begin_epoch, self._before_batch, self._after_batch)

    def _elastic_loader(self, dataloader: Any) -> ElasticLoader:
        has_generator = isinstance(dataloader, DataLoader) and generator_seed(dataloader) is not None
        seed = self._seed or (None if has_generator else 0)
        return self._replica.loader(self.manager, dataloader, seed, self._trainer.accumulate_grad_batches)

    def _begin_epoch(self) -> None:
        self._loaders = self._loops.loaders()  # the Trainer may have reloaded the data loaders
        self._loops.disable_prefetching()
        if self._has_global_batch and len(self._loaders) > 1:
            raise UsageError(
                f"global_batch_size requires one training data loader (got {len(self._loaders)}); combine "
                "the datasets, for example with torch.utils.data.StackDataset"
            )

    def _before_batch(self) -> None:
        self._timers.hold()
        if not self._is_retrying and not self.manager.is_in_step():
            self._loops.begin_step()

    def _after_batch(self) -> None:
        """Elect the checkpoint writer, and determine whether this step ends the epoch.

        Both depend on the step's quorum, which is known only after the batch was fetched.
        """
        self._writer.elect()
        epochs = min(loader.epochs_after_step for loader in self._loaders)
        is_last_of_step = self._has_global_batch or self._has_all_batches
        ends_epoch = epochs > self._loops.epochs_done or self._ends_schedule
        self._loops.set_last_batch(is_last_of_step and ends_epoch)

    @property
    def _ends_schedule(self) -> bool:
        """Whether this is the last step of the LR schedule. Training then stops, even if data remains.

        Data remains if fewer replicas took part than expected.
        """
        # At ``max_steps``, Lightning stops on its own.
        last_step = self._lr_schedule_steps
        return bool(self._trainer.global_step + 1 == last_step and last_step != self._trainer.max_steps)

    @property
    def _has_all_batches(self) -> bool:
        return all(loader.loader.sampler.has_all_batches for loader in self._loaders)

    # --- the step -----------------------------------------------------------------------------------

    def on_train_batch_start(self, batch: Any, batch_idx: int, *_: Any, **__: Any) -> None:
        self._has_healed = False

    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        if self._retry_batch is not None:
            args = (self._retry_batch, *args[1:])
        self._log_replicas()
        with self._collectives.watching(self.lightning_module, has_peers=self.manager.has_peers):
            return super().training_step(*args, **kwargs)

    def _log_replicas(self) -> None:
        """Log the number of replicas, but only when it changes or the loggers are about to write.

        Calling ``log`` every step would cost about a fifth of a small model's step time.
        """
        replicas = self.manager.num_participants()
        if replicas != self._logged_replicas or self._loops.is_logging:
            self.lightning_module.log("replicas", float(replicas), prog_bar=True)
            self._logged_replicas = replicas

    def backward(self, closure_loss: Any, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
        if self._has_global_batch:
            closure_loss = closure_loss / self._loaders[0].loader.sampler.batches_in_step
        with nullcontext() if self._has_all_batches else self.model.no_sync():
            return super().backward(closure_loss, optimizer, *args, **kwargs)

    def optimizer_step(
        self, optimizer: Any, closure: Callable[[], Any], model: Any = None, *args: Any, **kwargs: Any
    ) -> Any:
        """Run the optimizer step, and retry it until it commits or training stops."""
        try:
            while True:
                try:
                    vote = partial(self._run_closure_and_commit, closure, optimizer)
                    return super().optimizer_step(optimizer, vote, model, *args, **kwargs)
                except _StepNotCommitted:
                    self.manager.exit_if_stopped()
                    if self.manager.should_stop():  # do not retry: a new quorum may never form
                        self._trainer.should_stop = True
                        raise StopIteration from None  # ends Lightning's loops
                    self._is_retrying = True
                    self._loops.rewind_step()
                    self._retry_batch = self._retry_step(optimizer)
        finally:
            self._retry_batch = None
            self._is_retrying = False

    def _run_closure_and_commit(self, closure: Callable[[], Any], optimizer: Any) -> Any:
        """Compute the step's gradients and commit, or raise ``_StepNotCommitted`` to prevent the update."""
        loss = self._compute_gradients(closure, optimizer)
        # The script's hooks may repair non-finite gradients. Lightning runs them after the closure, which is
        # too late for the commit, so run them now.
        gradients_need_repair = loop_of(self.manager).models.await_repair()
        if gradients_need_repair:
            self._loops.run_gradient_hooks(optimizer)
        self._reject_replica_local_metrics()
        self._timers.vote(self.manager, self.root_device)
        self._writer.flush()
        if not self.manager.should_commit():
            raise _StepNotCommitted
        if gradients_need_repair:
            self._loops.skip_gradient_hooks_once()
        self._after_commit()
        return loss

    def _compute_gradients(self, closure: Callable[[], Any], optimizer: Any) -> Any:
        loss = closure()
        self._retry_batch = None
        # Lightning counts one batch per step here, so this replica's further batches run inside the closure.
        while self._has_global_batch and loss is not None and not self._has_all_batches:
            loss = self._loops.accumulate_extra_batch(self._loops.fetch(), optimizer)
        if loss is None and (self.manager.has_peers or self._has_global_batch):
            raise UsageError(
                "training_step returned None, but the other replicas need its gradients; return a loss for "
                "every batch"
            )
        if loss is None:
            self.model.reduce_gradients()
        return loss

    def _after_commit(self) -> None:
        self._timers.release(self.broadcast)
        self.model.on_commit()
        self._log_directories.has_committed = True
        self._trainer.should_stop |= self._ends_schedule
        # Handle a stop request. A job with ``checkpoint_dir`` saves a checkpoint and exits during the next
        # step. Do not set ``Trainer.should_stop`` for such a job: Lightning would mark the epoch as finished,
        # and the job could not resume mid-epoch.
        if self.manager.should_stop() and not self.manager.has_checkpoints:
            self._trainer.should_stop = True
        self._writer.clear()

    def _retry_step(self, optimizer: Any) -> Any:
        """Redo gradient accumulation with new batches, and return the final batch for Lightning's closure."""
        self._writer.flush()
        self._retry_batch = None
        batches_left = self._trainer.accumulate_grad_batches
        while True:
            batch = self._loops.fetch()
            batches_left = batches_left - 1
            if self._has_healed:  # on_train_batch_start ran before the heal, so call it again
                self._loops.call_batch_start_hooks(batch, batches_left)
            if self._has_global_batch or self._has_all_batches:
                self._has_healed = False
                return batch
            self._loops.accumulate(batch, batches_left, optimizer)

    def validation_step(self, *args: Any, **kwargs: Any) -> Any:
        """Run a validation step, after making sure that a live replica can log the metrics.

        Lightning logs only on global rank 0, so that rank is reassigned to the first surviving replica.
        """
        if self._manager is not None and WriterElection(self._manager).is_first_alive():
            self._set_replica_index(0)
        return super().validation_step(*args, **kwargs)

    def on_validation_end(self, *_: Any, **__: Any) -> None:
        if self._manager is not None:
            self._loops.has_validated = True

    def _reject_replica_local_metrics(self) -> None:
        plateaus = [config for config in self.lr_scheduler_configs if config.reduce_on_plateau]
        for monitoring in (*plateaus, *self._trainer.early_stopping_callbacks):
            is_plateau = monitoring in plateaus
            component = "ReduceLROnPlateau" if is_plateau else "EarlyStopping"
            if self._loops.monitors_training_metric(monitoring, is_plateau):
                raise UsageError(
                    f"{component} monitors {monitoring.monitor!r}, a training metric that differs between "
                    "replicas. Monitor a metric that validation_step logs"
                )

    # --- state --------------------------------------------------------------------------------------

    def _logger_state(self) -> dict[str, Any]:
        return {LOGGER_VERSIONS_KEY: self._log_directories.state_dict()}

    def _healing_state(self) -> dict[str, Any]:
        return self._loops.healing_state() | self._logger_state()

    def _resume(self, state: dict[str, Any]) -> None:
        self._log_directories.load_state_dict(state.get(LOGGER_VERSIONS_KEY, []))
        self._loops.resume(state)

    def _heal(self, state: dict[str, Any]) -> None:
        self._log_directories.load_state_dict(state[LOGGER_VERSIONS_KEY])
        if self._has_started_training:
            self._loops.heal(state)
        else:
            self._loops.resume(state)
        self._writer.on_healed()
        self._has_healed = True

    def save_checkpoint(
        self,
        checkpoint: dict[str, Any],
        filepath: Any,
        storage_options: Any = None,
        *args: Any,
        **kwargs: Any,
    ) -> Any:
        if is_sharded(self.lightning_module):
            checkpoint = gather(checkpoint)
        if self._replica.rank:
            return None
        if self._manager is None:
            result = super().save_checkpoint(checkpoint, filepath, storage_options, *args, **kwargs)
            if not self.is_global_zero:
                warn_save_skipped(filepath)
            return result
        checkpoint[MANAGER_KEY] = self._manager.state_dict()
        checkpoint[DATA_POSITIONS_KEY] = [loader.loader.state_dict() for loader in self._loaders]
        write = partial(
            self.checkpoint_io.save_checkpoint, checkpoint, filepath, storage_options, *args, **kwargs
        )
        self._writer.save(filepath, write)
        return None

    def _is_path_taken(self, filepath: Any, exists: bool) -> bool:
        """Return whether Lightning must choose another name for a checkpoint because the path is in use.

        Lightning's own check runs only on global rank 0. This one runs on every replica, so that none of them
        reuses the name of an earlier run's checkpoint.
        """
        # A file that a peer has just written for this step is the same checkpoint, and keeps its name.
        is_taken = str(filepath) in self._writer.requested or (exists and not self._is_written(filepath))
        return bool(is_taken if self.world_size == 1 else all_gather_values(is_taken)[0])

    def _is_written(self, filepath: Any) -> bool:
        return is_written(filepath, self.manager.state_dict())

    def on_train_end(self, *_: Any, **__: Any) -> None:
        """Check that all replicas have the same final weights, and wait for the last checkpoint write."""
        self.manager.verify_final_weights()
        self._writer.finish(self._replica.options.timeout)
        self.checkpoint_io.teardown()  # finish background writes before peers learn that this replica left
        self._loops.end_training()
        self.manager.finish_checkpoints()
        # Wait for all ranks, because the first rank to leave reports the whole replica as finished.
        self.barrier()

    def load_checkpoint(
        self, checkpoint_path: Any, weights_only: bool | None = None, *args: Any, **kwargs: Any
    ) -> dict[str, Any]:
        checkpoint: dict[str, Any] = super().load_checkpoint(checkpoint_path, weights_only, *args, **kwargs)
        self._loaded_checkpoint = checkpoint
        return checkpoint

    @property
    def _trainer(self) -> Any:
        return self.lightning_module.trainer
