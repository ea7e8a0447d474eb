"""Everything that depends on Lightning's private names: its loops, counters, callbacks and CSV logger.

Lightning restores counters from a checkpoint before training begins, but a replica heals in the middle of a
step, with all loops running. The healing replica therefore takes the peer's counters from the start of that
step, and adds its own increments from within the step.
"""

from __future__ import annotations

import csv
import math
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

from lightning.fabric.utilities.init import _materialize_distributed_module
from lightning.pytorch import Trainer
from lightning.pytorch.callbacks import BaseFinetuning, ModelCheckpoint, Timer
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.loggers.csv_logs import ExperimentWriter
from lightning.pytorch.loops.loop import _Loop
from lightning.pytorch.loops.optimization.automatic import Closure
from lightning.pytorch.loops.progress import _BaseProgress
from lightning.pytorch.strategies import ParallelStrategy, SingleDeviceStrategy
from lightning.pytorch.trainer import call
from torch import Tensor

from procguard.adapters.lightning.checkpoint_file import MANAGER_KEY, AtomicCheckpointIO
from procguard.client.checkpoint.shards import local

STEPPED = "batches_that_stepped"
"""The key of the step counter that loggers use."""
OPTIMIZER = "epoch_loop.automatic_optimization.optim_progress"
EPOCHS = "epoch_progress"
TRAINED = ("state_dict", "optimizer_states")
"""The checkpoint keys of the weights and the optimizer states."""
NOT_HEALED = ("loops", "hyper_parameters", "hparams_name", "hparams_type", "datamodule_hyper_parameters")
"""Checkpoint entries that stay local to each replica."""
METRICS = "callback_metrics"
"""The state key of the latest metrics. A healing replica needs them if it missed a validation."""
VALIDATED = "validation_metrics"
"""The key of the metric names that validations have logged."""
REPLACED = "replaced_weights"
"""The key of weights that a checkpoint hook substitutes for the module's weights, such as averaged ones."""


class BaseStrategy(SingleDeviceStrategy, ParallelStrategy):
    """Gives public names to the private parts of ``Strategy``.

    It has two base classes, because Lightning accepts compiled modules only with ``SingleDeviceStrategy``,
    and divides evaluation data among ranks only with ``ParallelStrategy``.
    """

    _checkpoint_io: Any

    def use_device(self, device: Any) -> None:
        self._root_device = device

    def use_mesh(self, mesh: Any) -> None:
        self.lightning_module._device_mesh = mesh

    @property
    def is_in_hook(self) -> bool:
        """Whether a hook of the module or a callback is running."""
        return self.lightning_module._current_fx_name is not None

    def count_steps(self, estimate: float) -> float:
        """Return ``Trainer.estimated_stepping_batches``, given Lightning's own result."""
        return estimate

    def materialize(self) -> None:
        """Allocate and initialize a model that was sharded on the meta device."""
        _materialize_distributed_module(self.model, self.root_device)

    def _setup_model(self, model: Any) -> Any:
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
    estimate, strategy = original.fget(trainer), trainer.strategy
    return strategy.count_steps(estimate) if isinstance(strategy, BaseStrategy) else estimate


# Lightning derives the estimate from the length of the loader, and has no strategy hook for it.
Trainer.estimated_stepping_batches = property(
    _estimated_stepping_batches, doc=Trainer.estimated_stepping_batches.__doc__
)


class TrainingLoops:
    """Reads, restores and drives the training loops of one ``Trainer``."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._fit = trainer.fit_loop
        self._epoch = trainer.fit_loop.epoch_loop
        self._progress = dict(_progress(self._fit))
        self._at_step = self._counters()
        self._resumed: dict[str, Any] | None = None
        """The counters of a ProcGuard checkpoint taken within an epoch, kept until that epoch restarts."""
        self.has_validated = False
        """Whether a validation has run. Until then, the names of the validation metrics are unknown."""
        self._validation_metrics: set[str] = set()

    @property
    def epochs_done(self) -> int:
        """The number of completed epochs."""
        done: int = self._fit.epoch_progress.current.processed
        return done

    def begin_step(self) -> None:
        """Record the counters. Call this before fetching the first batch of a new step."""
        self._at_step = self._counters()
        if self._resumed is not None:
            resumed, self._resumed = self._resumed, None
            self.load_state_dict(resumed)

    def end_training(self) -> None:
        """Record the final counters.

        If a step limit ends training within an epoch, that epoch is recorded as unfinished. A later run with
        a higher limit then continues the epoch.
        """
        self._at_step = self._counters()
        if not self._epoch.batch_progress.is_last_batch:
            for counters in self._at_step[EPOCHS].values():
                counters["processed"] = counters["completed"] = max(0, counters["started"] - 1)

    def rewind_step(self) -> None:
        """Rewind the ``zero_grad`` counter after a failed step, so that it stays equal on all replicas."""
        optimizer = self._epoch.automatic_optimization.optim_progress.optimizer
        optimizer.zero_grad.load_state_dict(self._at_step[OPTIMIZER]["optimizer"]["zero_grad"])

    @property
    def is_logging(self) -> bool:
        return bool(self._trainer._logger_connector.should_update_logs)

    @property
    def validates_by_time(self) -> bool:
        return self._trainer._val_check_time_interval is not None

    def validation_metrics(self) -> set[str]:
        """Return the metric names that validations have logged, including the names loaded from a peer."""
        for each in self._epoch.val_loop._results.values():
            self._validation_metrics.update(
                _metric_name(each.meta, on_step) for on_step in (None, True, False)
            )
        return self._validation_metrics

    def monitors_training(self, reader: Any, is_plateau: bool) -> bool:
        """Whether a plateau scheduler or ``EarlyStopping`` would read a value that training logged.

        ``reader`` is the scheduler's config if ``is_plateau`` is True, and the callback otherwise.
        """
        metric, trainer = reader.monitor, self._trainer
        trained = _logged(self._epoch._results, metric)
        after_validation = not is_plateau and not reader._check_on_train_epoch_end
        if not trained or not trainer.enable_validation or (is_plateau and reader.interval == "step"):
            return bool(trained)
        validates_last = trainer.val_check_interval == 1.0 and trainer.check_val_every_n_epoch == 1
        if not after_validation and (not validates_last or any(each.on_epoch for each in trained)):
            return True
        return self.has_validated and not _logged(self._epoch.val_loop._results, metric)

    def state_dict(self) -> dict[str, Any]:
        """Return the counters as they were when the step began."""
        return self._at_step

    def load_state_dict(self, peer: dict[str, Any]) -> None:
        """Load a peer's counters from the start of this step, and add the local increments since then."""
        counted = self._counters()
        for name, progress in self._progress.items():
            progress.load_state_dict(_rebase_counters(peer[name], counted[name], self._at_step[name]))
        self._epoch._batches_that_stepped = (
            peer[STEPPED] + self._epoch._batches_that_stepped - self._at_step[STEPPED]
        )
        self._at_step = peer

    def healing_state(self) -> dict[str, Any]:
        """Return the state that a healing peer loads: checkpoint entries, metrics and counters."""
        state: dict[str, Any] = self._trainer._checkpoint_connector.dump_checkpoint(weights_only=False)
        return {name: part for name, part in state.items() if name not in NOT_HEALED} | {
            MANAGER_KEY: self.state_dict(),
            METRICS: dict(self._trainer._logger_connector._callback_metrics),
            VALIDATED: sorted(self.validation_metrics()),
        }

    def resuming_state(self) -> dict[str, Any]:
        """Return the state that ProcGuard saves in ``checkpoint_dir``, without the model and optimizer."""
        state, live = self.healing_state(), self._trainer.strategy.lightning_module_state_dict()
        replaced = {
            name: each for name, each in state["state_dict"].items() if not _is_same(each, live.get(name))
        }
        return {name: part for name, part in state.items() if name not in TRAINED} | {REPLACED: replaced}

    @property
    def resumes_within_epoch(self) -> bool:
        return self._resumed is not None

    def resume(self, state: dict[str, Any]) -> None:
        """Before the first epoch, load the state from a ProcGuard checkpoint or from a peer."""
        self._at_step = self._counters()
        self.load(state)
        epochs = state[MANAGER_KEY][EPOCHS]["total"]
        self._resumed = state[MANAGER_KEY] if epochs["started"] > epochs["processed"] else None

    def remove_sigterm_handler(self) -> None:
        """Remove Lightning's SIGTERM handler, which would exit without waiting for the other ranks."""
        self._trainer._signal_connector.teardown()

    def heal(self, state: dict[str, Any]) -> None:
        """Load a peer's state within an epoch. If that changes the epoch, call ``on_train_epoch_start``."""
        epoch = self.epochs_done
        self.load(state)
        if self.epochs_done != epoch:
            call._call_callback_hooks(self._trainer, "on_train_epoch_start")
            call._call_lightning_module_hook(self._trainer, "on_train_epoch_start")
            self.load(state)  # undo the hooks' changes, which the peer's state already includes

    def call_batch_start_hooks(self, batch: Any, ahead: int) -> None:
        """Call the ``on_train_batch_start`` hooks for a batch of a retried step.

        The batch's index is Lightning's current ``batch_idx`` minus ``ahead``.
        """
        arguments = "on_train_batch_start", batch, self._epoch.batch_idx - ahead
        call._call_callback_hooks(self._trainer, *arguments)
        call._call_lightning_module_hook(self._trainer, *arguments)

    def load(self, state: dict[str, Any]) -> None:
        """Load the state from a ProcGuard checkpoint or from a peer, without calling epoch start hooks."""
        if "state_dict" not in state:
            live = self._trainer.strategy.lightning_module_state_dict()
            live.update(state.get(REPLACED, {}))
            state = state | {"state_dict": live}
        trainer, connector = self._trainer, self._trainer._checkpoint_connector
        for callback in trainer.checkpoint_callbacks:  # all replicas use the same directory
            if "dirpath" in (peer := state["callbacks"].get(callback.state_key, {})):
                callback.dirpath = peer["dirpath"]
            callback._last_global_step_saved = state["global_step"]  # prevents a second save mid-step
        connector._loaded_checkpoint = state
        connector.restore_datamodule()
        connector.restore_model()
        connector.restore_callbacks()
        for callback in trainer.callbacks:
            if isinstance(callback, BaseFinetuning):  # restores the peer's optimizer parameter groups
                callback.on_fit_start(trainer, trainer.lightning_module)
        connector.restore_precision_plugin_state()
        if "optimizer_states" in state:
            connector.restore_optimizers_and_schedulers()
        else:
            connector.restore_lr_schedulers()
        connector._loaded_checkpoint = {}
        trainer._logger_connector._callback_metrics.update(state[METRICS])
        self._validation_metrics = set(state.get(VALIDATED, ()))
        self.load_state_dict(state[MANAGER_KEY])

    def patch_callbacks(
        self,
        stop_all: Callable[[], None],
        is_taken: Callable[[Any, bool], bool],
        average: Callable[[Any, dict[str, Any], set[str]], None],
    ) -> None:
        """Make the time limit, and the choice and names of checkpoints, the same on all replicas.

        Args:
            stop_all: asks all replicas to stop. It is called when the time limit is reached.
            is_taken: returns whether a checkpoint path is in use, given the path and whether it exists.
            average: averages metrics over the replicas before the best checkpoints are chosen.
        """

        def save_best(callback: Any, trainer: Any, metrics: dict[str, Any]) -> None:
            # average() is a collective, so this condition must have the same value on all replicas.
            if callback._train_time_interval is None and not self.validates_by_time:
                average(callback, metrics, self.validation_metrics())
            type(callback)._save_topk_checkpoint(callback, trainer, metrics)

        def check_time(timer: Any, trainer: Any) -> None:
            if timer.time_remaining() <= 0 and self._fit._can_stop_early:
                stop_all()

        for each in self._trainer.callbacks:
            if isinstance(each, Timer):
                each._check_time_remaining = partial(check_time, each)
            if isinstance(each, ModelCheckpoint):
                each.file_exists = lambda path, _, each=each: is_taken(path, each._fs.exists(path))
                each._save_topk_checkpoint = partial(save_best, each)

    def restore_callbacks(self) -> None:
        for callback in self._trainer.callbacks:
            for name in ("_check_time_remaining", "file_exists", "_save_topk_checkpoint"):
                vars(callback).pop(name, None)

    def validate_within(self, context: Callable[[], AbstractContextManager[None]]) -> None:
        """Run each validation inside ``context()``, which is entered before the loader workers start."""
        validation = self._epoch.val_loop

        def run() -> Any:
            with context():
                return type(validation).run(validation)

        validation.run = run

    def loaders(self) -> list[Any]:
        """Return the training loaders of the current epoch."""
        return [*self._fit._combined_loader.flattened]

    def disable_prefetching(self) -> None:
        """Disable the prefetching with which Lightning finds the last batch of a loader without a length.

        The next batch is known only after the current step, so ``set_last_batch`` marks the last one instead.
        """
        self._fit._data_fetcher.prefetch_batches = 0

    def set_last_batch(self, is_last: bool) -> None:
        """Tell Lightning whether the batch that was just fetched is the last one of a pass over the data.

        With ``limit_train_batches``, Lightning may end its epoch before that batch.
        """
        fetcher, progress, trainer = self._fit._data_fetcher, self._epoch.batch_progress, self._fit.trainer
        if fetcher.length is not None:  # the length is limit_train_batches
            fetcher.fetched = fetcher.length if is_last else progress.current.ready
            is_last = fetcher.fetched >= fetcher.length
            if isinstance(getattr(trainer, "val_check_interval", None), float):  # validate at the epoch's end
                trainer.val_check_batch = math.inf
        fetcher.done = progress.is_last_batch = is_last

    def fetch(self) -> Any:
        """Fetch the next batch and transfer it to the device, as the training loop does."""
        batch, _, _ = next(self._fit._combined_loader)
        batch = self._trainer.precision_plugin.convert_input(batch)
        batch = self._trainer.lightning_module._on_before_batch_transfer(batch, dataloader_idx=0)
        return self._trainer.strategy.batch_to_device(batch, dataloader_idx=0)

    def accumulate(self, batch: Any, ahead: int, optimizer: Any) -> None:
        """Run ``training_step`` and ``backward`` on a batch, whose index is ``batch_idx`` minus ``ahead``."""
        batch_idx = self._epoch.batch_idx - ahead
        arguments = self._epoch._build_kwargs({}, batch, batch_idx)
        self._epoch.automatic_optimization._make_closure(arguments, optimizer, batch_idx)()

    def accumulate_within(self, batch: Any, optimizer: Any) -> Any:
        """Accumulate the gradients of an extra batch without advancing ``batch_idx``, and return its loss."""
        loop = self._epoch.automatic_optimization
        arguments = self._epoch._build_kwargs({}, batch, self._epoch.batch_idx)
        return Closure(loop._make_step_fn(arguments), loop._make_backward_fn(optimizer))()

    def _counters(self) -> dict[str, Any]:
        found = {name: _fast_state_dict(progress) for name, progress in self._progress.items()}
        return found | {STEPPED: self._epoch._batches_that_stepped}


class SharedMetrics(ExperimentWriter):
    """Writes a ``CSVLogger``'s ``metrics.csv``, which all replicas share. One replica appends at a time."""

    def _check_log_dir_exists(self) -> None:
        """Do nothing, because Lightning's implementation would delete what other replicas wrote."""

    def save(self) -> None:
        """Append the metrics, keeping the file's existing columns and adding new ones."""
        if self.metrics and self._fs.isfile(self.metrics_file_path):
            with self._fs.open(self.metrics_file_path, "r", newline="") as file:
                self.metrics_keys = next(csv.reader(file), [])
        super().save()


def share_log_directory(trainer: Any) -> None:
    """Let this replica share a log directory without deleting or rejecting the files of other replicas."""
    from lightning.pytorch.cli import SaveConfigCallback

    for logger in trainer.loggers:
        if isinstance(logger, CSVLogger) and not isinstance(logger._experiment, SharedMetrics):
            shared: Any = SharedMetrics(logger.log_dir)
            if logger._experiment is not None:  # hyperparameters were logged before training
                vars(shared).update(vars(logger._experiment))
            logger._experiment = shared
    for callback in trainer.callbacks:
        if isinstance(callback, SaveConfigCallback):  # LightningCLI: all replicas write the same config
            callback.overwrite = True


def has_version(logger: Any) -> bool:
    """Return whether a TensorBoard or CSV logger has chosen its directory."""
    return logger._version is not None


def set_version(logger: Any, version: int | str) -> None:
    """Close a TensorBoard or CSV logger's files, and continue in the directory of another version."""
    logger._version, opened = version, logger._experiment
    if isinstance(logger, CSVLogger):
        logger._experiment = SharedMetrics(logger.log_dir)
        logger._experiment.hparams = getattr(opened, "hparams", {})
    elif opened is not None:
        logger._experiment = None
        opened.close()


def _is_same(value: Any, other: Any) -> bool:
    """Return whether two values of a state dict are views of one tensor."""
    are_tensors = isinstance(value, Tensor) and isinstance(other, Tensor)
    return are_tensors and local(value).data_ptr() == local(other).data_ptr()


def _progress(loop: Any, prefix: str = "") -> Iterator[tuple[str, Any]]:
    for name, value in vars(loop).items():
        if isinstance(value, _BaseProgress):
            yield prefix + name, value
        elif isinstance(value, _Loop):
            yield from _progress(value, f"{prefix}{name}.")


def _logged(results: Any, metric: str) -> list[Any]:
    """Return the metadata of the results that were logged as ``metric``.

    With several data loaders, ``metric`` must include Lightning's ``/dataloader_idx_N`` suffix.
    """
    logged = [each.meta for each in results.values()]
    return [each for each in logged if metric in map(partial(_metric_name, each), (None, True, False))]


def _metric_name(meta: Any, on_step: bool | None) -> str:
    suffix = f"/dataloader_idx_{meta.dataloader_idx}" if meta.add_dataloader_idx else ""
    name: str = meta.name if on_step is None else meta.forked_name(on_step)
    return name if meta.dataloader_idx is None else name + suffix


def _fast_state_dict(progress: Any) -> dict[str, Any]:
    """Return the same as ``progress.state_dict()``, about four times faster. This runs in every step."""
    return {
        name: _fast_state_dict(value) if isinstance(value, _BaseProgress) else value
        for name, value in vars(progress).items()
    }


def _rebase_counters(peer: Any, current: Any, at_step_start: Any) -> Any:
    """Return the peer's counters plus the increase of the local counters since ``at_step_start``."""
    if isinstance(current, dict):
        return {name: _rebase_counters(peer[name], current[name], at_step_start[name]) for name in current}
    if isinstance(current, bool):
        return peer if current == at_step_start else current
    return peer + current - at_step_start
