"""Wraps Lightning's private API for jobs with replicas: its loops, counters, callbacks and loggers.

Lightning expects to restore its progress counters only before training, but a *heal* (loading a peer's state)
happens within a step. Each counter is therefore set to the peer's value at the start of the step, plus the
local increments since: if it has gone from 10 to 11 here, and the peer began the step at 50, it becomes 51.

``ProcGuardStrategy`` (in ``strategy``) makes the calls. It loads state with ``resume`` before the first
epoch, and with ``heal`` afterward. Lightning counts each epoch and batch in four stages: ready, started,
processed and completed.
"""

from __future__ import annotations

import csv
import math
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from typing import Any

from lightning.fabric.utilities.init import _materialize_distributed_module
from lightning.pytorch import Trainer
from lightning.pytorch.callbacks import BaseFinetuning, ModelCheckpoint, Timer
from lightning.pytorch.callbacks.early_stopping import EarlyStoppingReason
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.loggers.csv_logs import ExperimentWriter
from lightning.pytorch.loops.loop import _Loop
from lightning.pytorch.loops.optimization.automatic import Closure
from lightning.pytorch.loops.progress import _BaseProgress
from lightning.pytorch.strategies import ParallelStrategy, SingleDeviceStrategy
from lightning.pytorch.trainer import call
from torch import Tensor

from procguard.adapters.lightning.checkpoint_file import MANAGER_KEY, AtomicCheckpointIO
from procguard.adapters.lightning.module_modes import load_modes, read_modes
from procguard.adapters.lightning.shared_timers import Interval
from procguard.adapters.torch.model import held_tensors
from procguard.arrays.dtensors import local
from procguard.snapshots.state_keys import REPLACED_TENSORS_KEY

LOOP_COUNTERS_KEY = MANAGER_KEY
LOGGER_STEP_KEY = "batches_that_stepped"
OPTIMIZER_PROGRESS_KEY = "epoch_loop.automatic_optimization.optim_progress"
EPOCH_PROGRESS_KEY = "epoch_progress"
MODEL_AND_OPTIMIZER_KEYS = ("state_dict", "optimizer_states")
REPLICA_LOCAL_KEYS = (
    "loops",
    "hyper_parameters",
    "hparams_name",
    "hparams_type",
    "datamodule_hyper_parameters",
)
METRICS_KEY = "callback_metrics"
"""The key of the latest metrics, which a healing replica needs if it missed a validation."""
VALIDATION_METRIC_NAMES_KEY = "validation_metrics"
MODES_KEY = "module_modes"
EARLY_STOP_KEY = "stopped_early"
REPLACED_WEIGHTS_KEY = "replaced_weights"
"""The key of any weights that a checkpoint hook saves in place of the module's, such as EMA weights."""


class BaseStrategy(SingleDeviceStrategy, ParallelStrategy):
    """Exposes the private parts of Lightning's ``Strategy`` under public names.

    Both base classes are needed: Lightning accepts compiled modules only with ``SingleDeviceStrategy``, and
    shards evaluation data across ranks only with ``ParallelStrategy``.
    """

    _checkpoint_io: Any

    def use_device(self, device: Any) -> None:
        self._root_device = device

    def use_mesh(self, mesh: Any) -> None:
        self.lightning_module._device_mesh = mesh

    @property
    def is_in_hook(self) -> bool:
        """Whether a ``LightningModule`` hook or a callback hook is running."""
        return self.lightning_module._current_fx_name is not None

    def count_steps(self, estimate: float) -> float:
        """Override this to replace Lightning's ``estimate`` of ``Trainer.estimated_stepping_batches``."""
        return estimate

    def materialize(self) -> None:
        """Allocate and initialize a model that was sharded on the meta device."""
        _materialize_distributed_module(self.model, self.root_device)

    def _setup_model(self, model: Any, *_: Any, **__: Any) -> Any:
        if self._layer_sync is not None and self.world_size > 1:
            model = self._layer_sync.apply(model)
        return self.wrap_model(model)

    @property
    def checkpoint_io(self) -> Any:
        if self._checkpoint_io is None:
            self._checkpoint_io = AtomicCheckpointIO()
        return super().checkpoint_io

    @checkpoint_io.setter
    def checkpoint_io(self, plugin: Any) -> None:
        # If a wrapper such as AsyncCheckpointIO has no inner plugin yet, give it one that writes atomically.
        if getattr(plugin, "checkpoint_io", plugin) is None:
            plugin.checkpoint_io = AtomicCheckpointIO()
        self._checkpoint_io = plugin


def _estimated_stepping_batches(trainer: Any, original: Any = Trainer.estimated_stepping_batches) -> Any:
    estimate = original.fget(trainer)
    strategy = trainer.strategy
    return strategy.count_steps(estimate) if isinstance(strategy, BaseStrategy) else estimate


# Patch estimated_stepping_batches, because Lightning derives it from len(loader) and offers no strategy hook
# to override it.
Trainer.estimated_stepping_batches = property(
    _estimated_stepping_batches, doc=Trainer.estimated_stepping_batches.__doc__
)


class TrainingLoops:
    """Reads, restores and drives the training loops of one ``Trainer``."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._fit = trainer.fit_loop
        self._epoch = trainer.fit_loop.epoch_loop
        self._progress = dict(_named_progress_trackers(self._fit))
        self._step_start_counters = self._counters()
        self._mid_epoch_counters: dict[str, Any] | None = None
        """Counters from a mid-epoch checkpoint, to load again after Lightning restarts the epoch."""
        self.has_validated = False
        """Whether a validation has run. Until then, the names of the validation metrics are unknown."""
        self._validation_metrics: set[str] = set()
        self._initial_modes: dict[str, bool] = {}
        self._limits = ""
        self._limits_at_early_stop: str | None = None
        """The limits of the training that ``EarlyStopping`` has ended."""

    def begin_training(self) -> None:
        """Record what the script has set up, before a checkpoint or a peer's state replaces it."""
        trainer = self._trainer
        self._initial_modes = read_modes(trainer.lightning_module)
        rules = [
            (callback.state_key, callback.patience, callback.min_delta, callback.stopping_threshold)
            for callback in trainer.early_stopping_callbacks
        ]
        self._limits = repr((trainer.max_epochs, trainer.max_steps, rules))

    def take_early_stop(self) -> bool:
        """Return whether ``EarlyStopping`` ended the loaded training, and the limits are still the same.

        An unchanged script then trains no further, but one with a higher ``patience`` continues.
        """
        stop = self._limits_at_early_stop
        self._limits_at_early_stop = None
        return stop == self._limits

    @property
    def epochs_done(self) -> int:
        done: int = self._fit.epoch_progress.current.processed
        return done

    def begin_step(self) -> None:
        """Snapshot the progress counters. Call this before fetching the first batch of a step."""
        self._step_start_counters = self._counters()
        if self._mid_epoch_counters is not None:
            resumed = self._mid_epoch_counters
            self._mid_epoch_counters = None
            self.load_state_dict(resumed)

    def end_training(self) -> None:
        """Snapshot the final progress counters.

        If a step limit ends training mid-epoch, the epoch is recorded as unfinished, so that a later run with
        a higher limit continues it.
        """
        self._step_start_counters = self._counters()
        reasons = {callback.stopping_reason for callback in self._trainer.early_stopping_callbacks}
        has_stopped = self._trainer.should_stop and reasons - {EarlyStoppingReason.NOT_STOPPED}
        self._limits_at_early_stop = self._limits if has_stopped else None
        if not self._epoch.batch_progress.is_last_batch:
            for counters in self._step_start_counters[EPOCH_PROGRESS_KEY].values():
                counters["processed"] = max(0, counters["started"] - 1)
                counters["completed"] = counters["processed"]

    def rewind_step(self) -> None:
        """Remove a failed step's ``zero_grad`` calls from Lightning's progress counters.

        This keeps the counters equal on all replicas.
        """
        optimizer = self._epoch.automatic_optimization.optim_progress.optimizer
        optimizer.zero_grad.load_state_dict(
            self._step_start_counters[OPTIMIZER_PROGRESS_KEY]["optimizer"]["zero_grad"]
        )

    @property
    def is_logging(self) -> bool:
        return bool(self._trainer._logger_connector.should_update_logs)

    def time_intervals(self) -> list[Interval]:
        """Return the checkpoint and validation intervals that are durations."""
        found = [
            Interval(callback, "_last_time_checked", callback._train_time_interval.total_seconds())
            for callback in self._trainer.callbacks
            if isinstance(callback, ModelCheckpoint) and callback._train_time_interval is not None
        ]
        if (seconds := self._trainer._val_check_time_interval) is not None:
            found.append(Interval(self._trainer, "_last_val_time", seconds))
        return found

    def validation_metrics(self) -> set[str]:
        """Return the names of all metrics that this replica or a peer has logged during validation."""
        for result in self._epoch.val_loop._results.values():
            self._validation_metrics.update(
                _metric_name(result.meta, on_step) for on_step in (None, True, False)
            )
        return self._validation_metrics

    def monitors_training_metric(self, config_or_callback: Any, is_plateau: bool) -> bool:
        """Return whether ``config_or_callback`` monitors a training metric, not a validation metric.

        Each replica trains on other batches, so such a metric would make the replicas decide differently.
        Pass a ``ReduceLROnPlateau`` scheduler config with ``is_plateau=True``, or an ``EarlyStopping``
        callback with ``is_plateau=False``.
        """
        metric = config_or_callback.monitor
        trainer = self._trainer
        trained = _logged_metadata(self._epoch._results, metric)
        if not trained:
            return False
        if not trainer.enable_validation:
            return True
        if is_plateau and config_or_callback.interval == "step":
            return True
        # Validation may log the same name. The monitor sees whichever value was logged last.
        reads_at_epoch_end = is_plateau or config_or_callback._check_on_train_epoch_end
        if reads_at_epoch_end:
            interval = getattr(trainer, "val_check_interval", None)  # missing if it is a duration
            validation_ends_each_epoch = interval == 1.0 and trainer.check_val_every_n_epoch == 1
            if not validation_ends_each_epoch:
                return True
            if any(logged.on_epoch for logged in trained):  # the epoch's mean is logged after the validation
                return True
        # The monitor reads right after a validation. Whether that logs the name is known once one has run.
        return self.has_validated and not _logged_metadata(self._epoch.val_loop._results, metric)

    def state_dict(self) -> dict[str, Any]:
        """Return the progress counters as of the start of the current step."""
        return self._step_start_counters

    def load_state_dict(self, peer: dict[str, Any]) -> None:
        """Load a peer's start-of-step counters, and add the increments made locally during this step."""
        counted = self._counters()
        for name, progress in self._progress.items():
            progress.load_state_dict(
                _rebase_counters(peer[name], counted[name], self._step_start_counters[name])
            )
        self._epoch._batches_that_stepped = (
            peer[LOGGER_STEP_KEY]
            + self._epoch._batches_that_stepped
            - self._step_start_counters[LOGGER_STEP_KEY]
        )
        self._step_start_counters = peer

    def healing_state(self) -> dict[str, Any]:
        """Return the state to send to a replica that is healing: checkpoint entries, metrics and counters."""
        state: dict[str, Any] = self._trainer._checkpoint_connector.dump_checkpoint(weights_only=False)
        return {name: part for name, part in state.items() if name not in REPLICA_LOCAL_KEYS} | {
            LOOP_COUNTERS_KEY: self.state_dict(),
            METRICS_KEY: dict(self._trainer._logger_connector._callback_metrics),
            VALIDATION_METRIC_NAMES_KEY: sorted(self.validation_metrics()),
            MODES_KEY: read_modes(self._trainer.lightning_module),
            REPLACED_TENSORS_KEY: list(map(held_tensors.replaced_in, self._optimizers_and_schedulers())),
        }

    def _optimizers_and_schedulers(self) -> list[Any]:
        schedulers = [config.scheduler for config in self._trainer.lr_scheduler_configs]
        return [*self._trainer.optimizers, *schedulers]

    def checkpoint_state(self) -> dict[str, Any]:
        """Return the ``Trainer`` state for ProcGuard's own checkpoints, excluding the model and optimizer."""
        state = self.healing_state()
        live = self._trainer.strategy.lightning_module_state_dict()
        replaced = {
            name: tensor
            for name, tensor in state["state_dict"].items()
            if not _is_same_tensor(tensor, live.get(name))
        }
        return {name: part for name, part in state.items() if name not in MODEL_AND_OPTIMIZER_KEYS} | {
            REPLACED_WEIGHTS_KEY: replaced,
            # Only what training has changed, so that an edit of the script's setup takes effect.
            MODES_KEY: dict(sorted(state[MODES_KEY].items() - self._initial_modes.items())),
            EARLY_STOP_KEY: self._limits_at_early_stop,
        }

    @property
    def resumes_within_epoch(self) -> bool:
        return self._mid_epoch_counters is not None

    def resume(self, state: dict[str, Any]) -> None:
        """Before the first epoch, load the state from a ProcGuard checkpoint or from a peer."""
        self._step_start_counters = self._counters()
        self.load(state)
        self._limits_at_early_stop = state.get(EARLY_STOP_KEY)
        epochs = state[LOOP_COUNTERS_KEY][EPOCH_PROGRESS_KEY]["total"]
        self._mid_epoch_counters = (
            state[LOOP_COUNTERS_KEY] if epochs["started"] > epochs["processed"] else None
        )

    def remove_sigterm_handler(self) -> None:
        """Remove Lightning's SIGTERM handler, which would exit without waiting for the other ranks."""
        self._trainer._signal_connector.teardown()

    def heal(self, state: dict[str, Any]) -> None:
        """Load a peer's state mid-epoch, and run ``on_train_epoch_start`` if the peer is in another epoch."""
        epoch = self.epochs_done
        self.load(state)
        if self.epochs_done != epoch:
            call._call_callback_hooks(self._trainer, "on_train_epoch_start")
            call._call_lightning_module_hook(self._trainer, "on_train_epoch_start")
            # The peer has already run these hooks, so its state includes their changes. Load that state once
            # more, to avoid applying the changes twice.
            self.load(state)

    def call_batch_start_hooks(self, batch: Any, batches_left: int) -> None:
        """Call ``on_train_batch_start`` during a retry.

        Args:
            batches_left: the number of batches that follow this one in the step.
        """
        arguments = "on_train_batch_start", batch, self._epoch.batch_idx - batches_left
        call._call_callback_hooks(self._trainer, *arguments)
        call._call_lightning_module_hook(self._trainer, *arguments)

    def run_gradient_hooks(self, optimizer: Any) -> None:
        """Call ``on_before_optimizer_step`` and clip the gradients, as Lightning does after the closure."""
        self._trainer.precision_plugin._after_closure(self._trainer.lightning_module, optimizer)

    def skip_gradient_hooks_once(self) -> None:
        """Make Lightning skip the hooks that ``run_gradient_hooks`` has already run in this step."""
        attributes = vars(self._trainer.precision_plugin)

        def skip(*_: Any, **__: Any) -> None:
            del attributes["_after_closure"]

        attributes["_after_closure"] = skip

    def load(self, state: dict[str, Any]) -> None:
        """Load the state from a ProcGuard checkpoint or from a peer, without calling epoch start hooks."""
        # A ProcGuard checkpoint has loaded the weights separately, but Lightning's hooks expect them here.
        if "state_dict" not in state:
            live = self._trainer.strategy.lightning_module_state_dict()
            live.update(state.get(REPLACED_WEIGHTS_KEY, {}))
            state = state | {"state_dict": live}
        trainer = self._trainer
        connector = self._trainer._checkpoint_connector
        for callback in trainer.checkpoint_callbacks:  # adopt the peer's checkpoint directory
            peer = state["callbacks"].get(callback.state_key, {})
            if "dirpath" in peer:
                callback.dirpath = peer["dirpath"]
            # Keep ModelCheckpoint from saving the loaded step a second time.
            callback._last_global_step_saved = state["global_step"]
        connector._loaded_checkpoint = state
        connector.restore_datamodule()
        connector.restore_model()
        connector.restore_callbacks()
        for callback in trainer.callbacks:
            if isinstance(callback, BaseFinetuning):  # on_fit_start restores the optimizer's param groups
                callback.on_fit_start(trainer, trainer.lightning_module)
        load_modes(trainer.lightning_module, state.get(MODES_KEY, {}))
        connector.restore_precision_plugin_state()
        replaced = dict(enumerate(state.get(REPLACED_TENSORS_KEY, ())))
        with ExitStack() as stack:
            for index, owner in enumerate(self._optimizers_and_schedulers()):
                stack.enter_context(held_tensors.loading_into_tensors(owner, replaced.get(index)))
            if "optimizer_states" in state:
                connector.restore_optimizers_and_schedulers()
            else:
                connector.restore_lr_schedulers()
        connector._loaded_checkpoint = {}
        trainer._logger_connector._callback_metrics.update(state[METRICS_KEY])
        self._validation_metrics = set(state.get(VALIDATION_METRIC_NAMES_KEY, ()))
        self.load_state_dict(state[LOOP_COUNTERS_KEY])

    def patch_callbacks(
        self,
        stop_all: Callable[[], None],
        is_path_taken: Callable[[Any, bool], bool],
        average_metrics: Callable[[Any, dict[str, Any], set[str]], None],
    ) -> None:
        """Patch ``Timer`` and ``ModelCheckpoint`` so that all replicas make the same decisions.

        Args:
            stop_all: stops all replicas. Called when the time limit is reached.
            is_path_taken: takes a checkpoint path and whether the file exists, and returns whether Lightning
                must choose another name.
            average_metrics: averages metrics across replicas before the top-k checkpoints are chosen.
        """

        def save_best(
            callback: Any, trainer: Any, monitor_candidates: dict[str, Any], *args: Any, **kwargs: Any
        ) -> Any:
            average_metrics(callback, monitor_candidates, self.validation_metrics())
            return type(callback)._save_topk_checkpoint(
                callback, trainer, monitor_candidates, *args, **kwargs
            )

        def file_exists(callback: Any, filepath: Any, *_: Any, **__: Any) -> bool:
            return is_path_taken(filepath, callback._fs.exists(filepath))

        def check_time(timer: Any, trainer: Any, *_: Any, **__: Any) -> None:
            if timer.time_remaining() <= 0 and self._fit._can_stop_early:
                stop_all()

        for callback in self._trainer.callbacks:
            if isinstance(callback, Timer):
                callback._check_time_remaining = partial(check_time, callback)
            if isinstance(callback, ModelCheckpoint):
                callback.file_exists = partial(file_exists, callback)
                callback._save_topk_checkpoint = partial(save_best, callback)

    def unpatch_callbacks(self) -> None:
        for callback in self._trainer.callbacks:
            for name in ("_check_time_remaining", "file_exists", "_save_topk_checkpoint"):
                vars(callback).pop(name, None)

    def wrap_validation(self, context: Callable[[], AbstractContextManager[None]]) -> None:
        """Run each validation, including the startup of its DataLoader workers, inside ``context()``."""
        validation = self._epoch.val_loop

        def run(*args: Any, **kwargs: Any) -> Any:
            with context():
                return type(validation).run(validation, *args, **kwargs)

        validation.run = run

    def loaders(self) -> list[Any]:
        return [*self._fit._combined_loader.flattened]

    def disable_prefetching(self) -> None:
        """Stop Lightning from prefetching a batch to detect the end of the epoch.

        Which batch comes next is known only after the current step. Use ``set_last_batch`` to signal the end
        of the epoch instead.
        """
        self._fit._data_fetcher.prefetch_batches = 0

    def set_last_batch(self, is_last: bool) -> None:
        """Tell Lightning whether the batch just fetched is the last one of the epoch.

        ``limit_train_batches`` can still end the epoch earlier.
        """
        fetcher = self._fit._data_fetcher
        progress = self._epoch.batch_progress
        trainer = self._fit.trainer
        if fetcher.length is not None:  # the fetcher has a length only with limit_train_batches
            # The fetcher ends the epoch when its count reaches the length. A heal has not moved that count.
            fetcher.fetched = fetcher.length if is_last else progress.current.ready
            is_last = fetcher.fetched >= fetcher.length
            # A float val_check_interval means validating at the end of the epoch, which may now come before
            # the limit. With ``inf``, Lightning goes by ``is_last_batch`` instead of counting batches.
            if isinstance(getattr(trainer, "val_check_interval", None), float):
                trainer.val_check_batch = math.inf
        fetcher.done = is_last
        progress.is_last_batch = is_last

    def fetch(self) -> Any:
        batch, _, _ = next(self._fit._combined_loader)
        batch = self._trainer.precision_plugin.convert_input(batch)
        batch = self._trainer.lightning_module._on_before_batch_transfer(batch, dataloader_idx=0)
        return self._trainer.strategy.batch_to_device(batch, dataloader_idx=0)

    def accumulate(self, batch: Any, batches_left: int, optimizer: Any) -> None:
        """Run ``training_step`` and ``backward`` on one batch of a step that is being retried.

        ``batch_idx`` already refers to the step's last batch, so ``batches_left`` is subtracted from it.
        """
        batch_idx = self._epoch.batch_idx - batches_left
        arguments = self._epoch._build_kwargs({}, batch, batch_idx)
        self._epoch.automatic_optimization._make_closure(arguments, optimizer, batch_idx)()

    def accumulate_extra_batch(self, batch: Any, optimizer: Any) -> Any:
        """Accumulate one more batch of the global batch without advancing ``batch_idx``. Return the loss."""
        loop = self._epoch.automatic_optimization
        arguments = self._epoch._build_kwargs({}, batch, self._epoch.batch_idx)
        return Closure(loop._make_step_fn(arguments), loop._make_backward_fn(optimizer))()

    def _counters(self) -> dict[str, Any]:
        found = {name: _fast_state_dict(progress) for name, progress in self._progress.items()}
        return found | {LOGGER_STEP_KEY: self._epoch._batches_that_stepped}


class SharedCSVWriter(ExperimentWriter):
    """Writes a ``CSVLogger``'s ``metrics.csv``, which all replicas share. One replica appends at a time."""

    def _check_log_dir_exists(self, *_: Any, **__: Any) -> None:
        """Do nothing. Lightning's implementation would delete the metrics that other replicas wrote."""

    def save(self, *args: Any, **kwargs: Any) -> Any:
        """Append the metrics, keeping the file's existing columns and adding new ones."""
        if self.metrics and self._fs.isfile(self.metrics_file_path):
            with self._fs.open(self.metrics_file_path, "r", newline="") as file:
                self.metrics_keys = next(csv.reader(file), [])
        return super().save(*args, **kwargs)


def share_log_directory(trainer: Any) -> None:
    """Let this replica share a log directory without deleting or rejecting the files of other replicas."""
    from lightning.pytorch.cli import SaveConfigCallback

    for logger in trainer.loggers:
        if isinstance(logger, CSVLogger) and not isinstance(logger._experiment, SharedCSVWriter):
            shared: Any = SharedCSVWriter(logger.log_dir)
            if logger._experiment is not None:  # the logger may already hold hyperparameters
                vars(shared).update(vars(logger._experiment))
            logger._experiment = shared
    for callback in trainer.callbacks:
        if isinstance(callback, SaveConfigCallback):  # LightningCLI: all replicas write the same config
            callback.overwrite = True


def has_version(logger: Any) -> bool:
    return logger._version is not None


def set_version(logger: Any, version: int | str) -> None:
    """Close the files of a TensorBoard or CSV logger, and redirect it to the directory for ``version``."""
    logger._version = version
    opened = logger._experiment
    if isinstance(logger, CSVLogger):
        logger._experiment = SharedCSVWriter(logger.log_dir)
        logger._experiment.hparams = getattr(opened, "hparams", {})
    elif opened is not None:
        logger._experiment = None
        opened.close()


def _is_same_tensor(value: Any, other: Any) -> bool:
    are_tensors = isinstance(value, Tensor) and isinstance(other, Tensor)
    return are_tensors and local(value).data_ptr() == local(other).data_ptr()


def _named_progress_trackers(loop: Any, prefix: str = "") -> Iterator[tuple[str, Any]]:
    for name, value in vars(loop).items():
        if isinstance(value, _BaseProgress):
            yield prefix + name, value
        elif isinstance(value, _Loop):
            yield from _named_progress_trackers(value, f"{prefix}{name}.")


def _logged_metadata(results: Any, metric: str) -> list[Any]:
    """Return the metadata of the results that were logged as ``metric``.

    With several data loaders, ``metric`` must include Lightning's ``/dataloader_idx_N`` suffix.
    """
    logged = [result.meta for result in results.values()]
    return [result for result in logged if metric in map(partial(_metric_name, result), (None, True, False))]


def _metric_name(meta: Any, on_step: bool | None) -> str:
    suffix = f"/dataloader_idx_{meta.dataloader_idx}" if meta.add_dataloader_idx else ""
    name: str = meta.name if on_step is None else meta.forked_name(on_step)
    return name if meta.dataloader_idx is None else name + suffix


def _fast_state_dict(progress: Any) -> dict[str, Any]:
    """A roughly 4x faster ``progress.state_dict()``. Speed matters because this runs every step."""
    return {
        name: _fast_state_dict(value) if isinstance(value, _BaseProgress) else value
        for name, value in vars(progress).items()
    }


def _rebase_counters(peer: Any, current: Any, at_step_start: Any) -> Any:
    """Return the peer's counters plus the local changes since the start of the step."""
    if isinstance(current, dict):
        return {name: _rebase_counters(peer[name], current[name], at_step_start[name]) for name in current}
    if isinstance(current, bool):
        return peer if current == at_step_start else current
    return peer + current - at_step_start
