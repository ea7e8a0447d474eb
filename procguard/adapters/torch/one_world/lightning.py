"""Follows the fit loop of a Lightning ``Trainer``, from either of its two packages.

``auto_prepare`` calls ``initialize`` for each new Trainer. For each ``fit``, it calls ``use_all_ranks``, and
then ``follow`` if ``is_training``. ``_Loop`` then wraps methods of that Trainer's loops, and each wrapper
gets the ``original`` method as its first argument. A step ends, and may be saved, just before the next step's
first batch is fetched.

A resume has three stages: ``_begin_training`` loads the state, ``_begin_epoch`` recreates the loaders and
repeats the epoch's hooks, and ``_begin_batches`` returns the loaders to the saved batch.

``DataPosition`` has to see each ``iter`` and ``next`` of the loaders inside ``fetching``, so that a resume
can repeat them. Lightning's fetcher starts and stops its profiler around each ``next``, which is why those
two methods are wrapped.

Saving and loading belong to ``TrainerSession``, whose constructor calls ``load`` if there is a saved state.
Its ``is_resuming`` is then true until the end of ``returning``, which loads the state again to undo the
repeated hooks. Lightning's ``restarting`` refers to its own resume from ``ckpt_path`` instead. Lightning
counts the batches that have begun as ``ready``: ``current`` in this epoch, and ``total`` in all.
"""

from __future__ import annotations

import inspect
import logging
import sys
from argparse import ArgumentParser
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, TypedDict

import torch

from procguard.adapters.auto.mode import Training
from procguard.adapters.patching import replaced
from procguard.adapters.torch.one_world.edits.fingerprints import note_seed
from procguard.adapters.torch.one_world.lightning_directories import ModelDirectories
from procguard.adapters.torch.one_world.lightning_hooks import CheckpointHooks
from procguard.adapters.torch.one_world.lightning_ranks import arguments_for_all_ranks
from procguard.adapters.torch.one_world.lightning_settings import LightningSettings
from procguard.adapters.torch.one_world.lightning_state import (
    Creation,
    EpochSums,
    averaged_tensors,
    clocks,
    create_loaders_again,
    creation_now,
    lasting_gradients,
    log_steps,
    showing_whole_epoch,
)
from procguard.adapters.torch.one_world.lightning_versions import FETCHER_HOOKS, HOOKS, require_hooks
from procguard.adapters.torch.one_world.manager import OneWorldManager, offering
from procguard.adapters.torch.one_world.trainer_session import (
    TrainerSession,
    named_by_class,
    with_progress,
    wrap,
)
from procguard.adapters.torch.state.data.position import DataPosition, for_other_ranks
from procguard.adapters.torch.state.data.recording.dataset_history import DatasetHistory
from procguard.adapters.torch.state.data.records import DatasetChanges, PositionRecord
from procguard.adapters.torch.state.data.replay import Source
from procguard.adapters.torch.state.job import ScriptObjects
from procguard.adapters.torch.state.object_values import decoded, encoded
from procguard.client.progress import report_progress
from procguard.snapshots.state_keys import LOOP_PART
from procguard.system.logs import once_per_console

Method = Callable[..., Any]

_log = logging.getLogger(__name__)
_log.addFilter(once_per_console)


def is_training(trainer: Any, *_: Any, **__: Any) -> bool:
    """Return whether this run is a training to follow. A ``ProcGuardStrategy`` saves its own training."""
    own = getattr(sys.modules.get("procguard.adapters.lightning.strategy"), "ProcGuardStrategy", ())
    return trainer.state.fn == "fit" and not trainer.fast_dev_run and not isinstance(trainer.strategy, own)


def follow(run: Method, trainer: Any, training: Training | None, *args: Any, **kwargs: Any) -> Any:
    """Call ``Trainer._run`` for ``fit``."""
    # The script can use ``trainer.strategy.manager`` as it can with replicas. ``training`` is None if this
    # ``fit`` is not saved.
    manager = OneWorldManager(lambda: trainer.global_step, has_checkpoints=training is not None)
    with offering(manager, trainer.strategy), ExitStack() as patches:
        if training is not None:
            require_hooks(trainer, HOOKS)
            training.continue_from(trainer.global_step)
            _Loop(trainer, training, manager, patches)
        return run(trainer, *args, **kwargs)


def initialize(original: Method, trainer: Any, *args: Any, **arguments: Any) -> None:
    """Call ``Trainer.__init__``, and keep the arguments that choose its devices for ``use_all_ranks``."""
    note_seed()
    arguments |= arguments_for_all_ranks(arguments, is_fitting=False)
    original(trainer, *args, **arguments)
    if missing := [name for name in ("_accelerator_connector", "_run") if not hasattr(trainer, name)]:
        require_hooks(trainer, missing)
    connector = trainer._accelerator_connector
    names = inspect.signature(type(connector)).parameters
    connector.procguard_arguments = {name: arguments[name] for name in names if name in arguments}


def use_all_ranks(trainer: Any) -> None:
    """Before ``fit``, choose the devices again if the Trainer would ignore the other ranks."""
    connector = trainer._accelerator_connector
    arguments = vars(connector).pop("procguard_arguments", None)
    if arguments is not None and (chosen := arguments_for_all_ranks(arguments, is_fitting=True)):
        trainer._accelerator_connector = type(connector)(**arguments | chosen)


def _loaders_of(loop: Any) -> list[Any]:
    return list(getattr(loop._combined_loader, "flattened", ()))


class _LaterFields(TypedDict, total=False):
    """The checkpoints of earlier releases lack these."""

    validation_created: Creation | None
    """None if the validation loaders are those from before training, which a restart creates too."""
    log_calls: dict[str, dict[str, Any]]
    keeps_iterator: bool
    """Whether ``train_dataloader`` has returned the same running generator again in its latest call."""
    epoch_began_at: int
    """The global step at the start of the current epoch."""
    dataset_changes: DatasetChanges


class LoopRecord(_LaterFields):
    progress: dict[str, Any]
    """The counters of Lightning's own loops."""
    should_stop: bool
    loaders_created: tuple[int, Any]
    """The epoch in which the script created its loaders, and the RNG state at that time."""
    numbers_before_loaders: list[dict[str, Any]]
    """The numeric attributes of the module and the data module at that time.

    ``train_dataloader`` may do ``self.stage += 1``, and must see the same value when a resume calls it again.
    """
    skipped: int
    """The batches of this epoch that ``ckpt_path`` has left out."""
    position: PositionRecord | None
    """None once training has finished."""
    ranks: int
    sums: Any
    """The sums of ``self.log(on_epoch=True)``."""
    gradients: list[Any]
    """Empty unless the module clears its gradients itself, and so may keep them across steps."""


class _Loop:
    """The part of the job's state that is Lightning's position, and the wrappers that follow the loop."""

    record_type = LoopRecord
    _saved: LoopRecord

    def __init__(
        self, trainer: Any, training: Training, manager: OneWorldManager, patches: ExitStack
    ) -> None:
        self._manager = manager
        self._trainer = trainer
        self._training = training
        self._patches = patches
        self._fit = trainer.fit_loop
        self._epoch_loop = trainer.fit_loop.epoch_loop
        self._position = DataPosition(report_progress)
        self._creation = Creation(epoch=0, rng=None, numbers=[])
        self._validation_creation: Creation | None = None
        self._datasets = DatasetHistory()
        self._dataset_changes: DatasetChanges = {}
        self._changes_to_restore: DatasetChanges = {}
        self._keeps_iterator = False
        self._epoch_began_at = 0
        self._skipped = self._total_batches = 0
        self._sums = EpochSums(trainer)
        self._settings = LightningSettings(trainer, patches)
        wrap(patches, self._fit, "setup_data", self._setup_data)
        wrap(patches, trainer, "_run_stage", self._run_stage)

    def _run_stage(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        # Lightning's Tuner runs the same loops before this point, and those runs must not be saved.
        patches = self._patches
        wrap(patches, self._fit, "on_run_start", self._begin_training)
        wrap(patches, self._fit, "on_advance_start", self._begin_epoch)
        wrap(patches, self._epoch_loop, "on_run_start", self._begin_batches)
        wrap(patches, self._epoch_loop, "advance", self._advance)
        wrap(patches, self._trainer._logger_connector, "on_batch_start", self._begin_batch)
        wrap(
            patches,
            self._epoch_loop._results,
            "update_metrics",
            torch.compiler.disable(self._sums.update_metrics),
        )
        wrap(patches, self._fit, "on_advance_end", self._sums.end_epoch)
        wrap(patches, self._trainer.precision_plugin, "_after_closure", self._begin_update)
        wrap(patches, self._epoch_loop.val_loop, "_evaluation_step", with_progress)
        wrap(patches, self._fit, "on_run_end", self._finish)
        return original(*args, **kwargs)

    def _setup_data(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        """Record the state from which the training loaders are created, and track their first ``iter``."""
        if self._fit._combined_loader is not None and not self._fit._should_reload_train_dl:
            return original(*args, **kwargs)
        self._creation = creation_now(self._trainer)
        with ExitStack() as stack:
            stack.enter_context(self._position.creating_loaders())
            wrap(stack, self._fit, "_load_combined_loader_states", partial(self._before_first_iter, stack))
            return original(*args, **kwargs)

    def _before_first_iter(
        self, rest_of_setup: ExitStack, original: Method, *args: Any, **kwargs: Any
    ) -> Any:
        layers = self._position.layers
        # A *hidden* iterator, such as a generator, has a position that cannot be read or reset.
        self._keeps_iterator = layers.belong_to(self._loaders) and bool(layers.kept_iterators().hidden)
        if self._trainer.reload_dataloaders_every_n_epochs:
            self._dataset_changes = self._datasets.before_tracking(self._loaders, self._changes_to_restore)
            self._changes_to_restore = {}
        self._position.follow(self._loaders)
        result = original(*args, **kwargs)
        self._position.begin_epoch()
        # Lightning calls ``iter`` later in ``setup_data``, so ``fetching`` stays open until that returns.
        rest_of_setup.enter_context(self._position.fetching())
        return result

    @property
    def caveat(self) -> str:
        return self._position.caveat

    def _setup_validation_data(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        validation = self._epoch_loop.val_loop
        if validation._combined_loader is None or validation._should_reload_val_dl:
            self._validation_creation = creation_now(self._trainer)
        with self._replacing_validation_loaders():
            return original(*args, **kwargs)

    @contextmanager
    def _replacing_validation_loaders(self) -> Iterator[None]:
        validation = self._epoch_loop.val_loop
        old = _loaders_of(validation)
        yield
        self._position.others_replaced(old, _loaders_of(validation))

    @property
    def _loaders(self) -> list[Any]:
        return _loaders_of(self._fit)

    def _begin_training(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        result = original(*args, **kwargs)
        trainer = self._trainer
        require_hooks(trainer, FETCHER_HOOKS)
        wrap(self._patches, self._epoch_loop.val_loop, "setup_data", self._setup_validation_data)
        # The Trainer's loops, connectors and loggers belong to the process, or are saved in another way.
        excluded = [*vars(trainer).values(), trainer.strategy, trainer.strategy.model, *trainer.loggers]
        # LightningCLI's callback holds its parser, which has no training state.
        members = [member for callback in trainer.callbacks for member in vars(callback).values()]
        excluded += [member for member in members if isinstance(member, ArgumentParser)]
        directories = ModelDirectories(trainer, self._training.catalog.directory, self._patches)
        objects = ScriptObjects(
            self._roots,
            excluded=excluded,
            data=("datamodule",),
            after_load=directories.after_load,
            always=[
                *((callback, "dirpath") for callback in trainer.checkpoint_callbacks),
                *averaged_tensors(trainer),
            ],
        )
        self._session = TrainerSession(
            self._training,
            self._manager,
            self._patches,
            trainer.strategy.model,
            # If ``configure_optimizers`` returns None, Lightning uses an optimizer without parameters.
            [optimizer for optimizer in trainer.optimizers if getattr(optimizer, "param_groups", True)],
            objects=objects,
            parts={
                LOOP_PART: self,
                "directories": directories,
                "hooks": CheckpointHooks(trainer),
                "clocks": clocks(trainer),
                "log_steps": log_steps(self._epoch_loop.val_loop),
            },
            settings=self._settings.with_data(self._loaders),
            script_model=trainer.lightning_module,
            schedules=self._settings.schedules(),
        )
        self._total_batches = self._epoch_loop.batch_progress.total.ready
        self._skip_lightnings_signal_handlers()
        return result

    def _skip_lightnings_signal_handlers(self) -> None:
        """Keep only the script's handlers. Lightning's start collectives, which the other ranks may not."""
        connector = self._trainer._signal_connector
        handlers = self._session.script_handlers
        for number, handler in handlers.items():
            if type(handler).__module__ == type(connector).__module__:
                handlers[number] = connector._original_handlers.get(number)

    def _roots(self) -> dict[str, Any]:
        """Return the objects whose changed attributes are saved, by name."""
        trainer = self._trainer
        callbacks = [
            callback for callback in trainer.callbacks if callback is not trainer.progress_bar_callback
        ]
        configs = enumerate(trainer.lr_scheduler_configs)
        return {
            "trainer.optimizers": trainer.optimizers,
            "trainer": trainer,
            "module": trainer.lightning_module,
            "datamodule": trainer.datamodule,
            "scaler": getattr(trainer.precision_plugin, "scaler", None),
            "precision": trainer.precision_plugin,
            "model averager": getattr(trainer.strategy, "_model_averager", None),
            "metrics": trainer._logger_connector,
            **{f"scheduler {index}": config.scheduler for index, config in configs},
            **named_by_class(callbacks),
        }

    def save(self) -> LoopRecord:
        trainer = self._trainer
        fetcher = self._fit._data_fetcher
        # ``fetcher.batches`` holds prefetched batches, which training has not received.
        batches = fetcher.fetched - len(getattr(fetcher, "batches", ())) - self._skipped
        sums, log_calls = self._sums.save()
        return {
            # Under "state_dict", Lightning keeps the loaders' states, which "position" holds instead.
            "progress": self._fit.state_dict() | {"state_dict": {}},
            "should_stop": bool(trainer.should_stop),
            "loaders_created": (self._creation["epoch"], self._creation["rng"]),
            "numbers_before_loaders": self._creation["numbers"],
            "validation_created": self._validation_creation,
            "dataset_changes": self._dataset_changes,
            "keeps_iterator": self._keeps_iterator,
            "epoch_began_at": self._epoch_began_at,
            "skipped": self._skipped,
            "position": None if self._position.is_finished else self._position.save(batches, self._loaders),
            "ranks": trainer.world_size,
            "sums": encoded(sums),
            "log_calls": log_calls,
            "gradients": lasting_gradients(trainer),
        }

    def load(self, saved: LoopRecord) -> list[str]:
        trainer = self._trainer
        self._saved = saved
        self._fit.load_state_dict(saved["progress"])
        loops = [self._fit, self._epoch_loop]
        # Lightning's own restart would guess which hooks had run. A snapshot is always between two batches.
        loops += [member for member in vars(self._epoch_loop).values() if hasattr(member, "restarting")]
        for loop in loops:
            loop._restarting = False
            if hasattr(loop, "on_iteration_done"):  # since Lightning 2.5, which has further flags
                loop.on_iteration_done()
        trainer.should_stop = saved["should_stop"]
        for parameter, gradient in zip(trainer.strategy.model.parameters(), saved["gradients"], strict=False):
            if gradient is not None and gradient.shape == parameter.shape:
                parameter.grad = gradient.to(parameter.device, copy=True)
        return []

    def _begin_epoch(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        if not self._session.is_resuming:
            self._epoch_began_at = self._trainer.global_step
        elif self._saved["position"] is None:
            # A finished training continues with a new epoch. Its hooks have never run and must not be undone,
            # so the resume ends before them.
            self._restore_loaders()
            with self._session.returning():
                self._sums.load({}, {})
            self._epoch_began_at = self._trainer.global_step
        else:  # in the middle of an epoch, so ``_begin_batches`` ends the resume
            self._restore_loaders()
            self._epoch_began_at = self._saved.get("epoch_began_at", self._trainer.global_step)
        # ``showing_whole_epoch`` only corrects the total of the progress bar.
        with self._session.repeating_hooks(), showing_whole_epoch(self._trainer, self._epoch_began_at):
            return original(*args, **kwargs)

    def _restore_loaders(self) -> None:
        trainer = self._trainer
        saved = self._saved
        epoch, rng_state = saved["loaders_created"]
        creation = Creation(epoch=epoch, rng=rng_state, numbers=saved["numbers_before_loaders"])
        if saved.get("keeps_iterator"):  # another setup would take a batch from it
            self._keeps_iterator = True
            self._creation = creation
            self._fit._last_train_dl_reload_epoch = epoch
        elif trainer.reload_dataloaders_every_n_epochs and epoch:
            # With another number of ranks, the script may have given the dataset another shard.
            if saved["ranks"] == trainer.world_size:
                self._changes_to_restore = saved.get("dataset_changes", {})
            create_loaders_again(trainer, self._fit, creation)
        if validation := saved.get("validation_created"):
            trainer.validating = True
            with self._replacing_validation_loaders():
                create_loaders_again(trainer, self._epoch_loop.val_loop, validation)
            trainer.training = True

    def _begin_batches(self, original: Method, data_fetcher: Any, *args: Any, **kwargs: Any) -> Any:
        """Begin the epoch's pass over the loaders. Which code calls ``iter`` for it depends on the case:

        - In ProcGuard's resume, ``_return_to_position`` does.
        - In epoch 0, and in Lightning's resume from ``ckpt_path``, ``setup_data`` already has.
        - Otherwise, ``original`` does.
        """
        is_from_ckpt_path = self._epoch_loop.restarting or getattr(self._fit, "is_resuming", False)
        with ExitStack() as stack:
            if self._session.is_resuming:
                # This keeps Lightning from calling ``iter``, which would take a batch from a generator.
                stack.enter_context(replaced(vars(self._epoch_loop), {"_restarting": True}))
            elif self._trainer.current_epoch > 0 and not is_from_ckpt_path:
                self._position.begin_epoch()
                stack.enter_context(self._position.fetching())
            result = original(data_fetcher, *args, **kwargs)
        self._skipped = self._epoch_loop.batch_progress.current.ready
        if self._session.is_resuming:
            with self._session.returning():
                self._return_to_position(data_fetcher)
            self._total_batches = self._epoch_loop.batch_progress.total.ready
        return result

    def _return_to_position(self, fetcher: Any) -> None:
        trainer = self._trainer
        saved = self._saved
        position = saved["position"]
        self._skipped = saved["skipped"]
        self._sums.load(decoded(saved["sums"]), saved.get("log_calls", {}))
        assert position is not None
        if saved["ranks"] != trainer.world_size:
            position = self._rescale_position(position, saved["ranks"])
        self._replay_fetches(fetcher, position)

    def _rescale_position(self, position: PositionRecord, saved_ranks: int) -> PositionRecord:
        """Convert the position, and Lightning's batch counters, to another number of ranks."""
        trainer = self._trainer
        _log.warning(
            "The job had %d ranks before the resume, and now has %d, which changes its global batch",
            saved_ranks,
            trainer.world_size,
        )
        # Keep the same fraction of the epoch, but leave it a batch, and resume at the start of a step.
        batches = min(position["batches"] * saved_ranks // trainer.world_size, self._fit.max_batches - 1)
        batches -= batches % trainer.accumulate_grad_batches
        position = for_other_ranks(position, batches)
        self._skipped = 0
        current = self._epoch_loop.batch_progress.current
        vars(current).update(dict.fromkeys(vars(current), batches))
        return position

    def _replay_fetches(self, fetcher: Any, position: PositionRecord) -> None:
        """Move the loaders to ``position`` through Lightning's fetcher, and correct its count of batches."""

        def fetches() -> Iterator[Any]:
            return iter(lambda: next(getattr(fetcher, "iterator_wrapper", fetcher)), None)

        def iterate() -> Iterator[Any]:
            iter(fetcher)
            return fetches()

        # If the setup's ``iter`` has prefetched a batch, ``begun`` lets the replay continue that iterator,
        # because a generator cannot start over.
        fetcher.fetched = len(getattr(fetcher, "batches", ()))
        begun = fetches() if fetcher.fetched else None
        # The replay may pass through earlier epochs, which Lightning begins in the same way.
        source = Source(iterate=iterate, iterate_earlier=iterate, begun=begun)
        self._position.return_to(position, self._loaders, source)
        # The repeated fetches have been counted. A stateful loader loads its position, and repeats none.
        fetcher.fetched += self._skipped + (0 if position["stateful"] is None else position["batches"])

    def _advance(self, original: Method, data_fetcher: Any, *args: Any, **kwargs: Any) -> Any:
        """Run one batch. First end the previous step, unless its gradients are still accumulating."""
        trainer = self._trainer
        engine = self._trainer.strategy.model
        # DeepSpeed accumulates by its own count of batches.
        if trainer.strategy.handles_gradient_accumulation and hasattr(engine, "micro_steps"):
            is_accumulating = engine.micro_steps % engine.gradient_accumulation_steps()
        else:
            is_accumulating = self._epoch_loop.batch_progress.current.ready % trainer.accumulate_grad_batches
        # A loop that ``ckpt_path`` has restarted may still owe a validation.
        if not (is_accumulating or self._epoch_loop.restarting or data_fetcher.done):
            self._end_step()
        with ExitStack() as patches:
            wrap(patches, data_fetcher, "_start_profiler", self._before_fetch)
            wrap(patches, data_fetcher, "_stop_profiler", self._after_fetch)
            self._open_fetch = patches.enter_context(ExitStack())
            return original(data_fetcher, *args, **kwargs)

    def _before_fetch(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        result = original(*args, **kwargs)
        self._open_fetch.enter_context(self._position.fetching())
        return result

    def _after_fetch(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        self._open_fetch.close()
        return original(*args, **kwargs)

    def _begin_batch(self, original: Method, batch: Any, *args: Any, **kwargs: Any) -> Any:
        """Pass a training batch to the resume check, which compares it after a restart."""
        if self._trainer.training:
            self._session.batch_fetched(batch)
        return original(batch, *args, **kwargs)

    def _begin_update(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        """Start the ranks' vote on a snapshot or a stop now, so that it overlaps with the update."""
        result = original(*args, **kwargs)
        # With manual optimization, a batch can have several updates, so its final step is not known yet.
        if self._trainer.lightning_module.automatic_optimization:
            self._session.update_began(self._trainer.global_step + 1)
        return result

    def _end_step(self) -> None:
        # A step can end only if a batch has run since the last one.
        if (total := self._epoch_loop.batch_progress.total.ready) != self._total_batches:
            self._total_batches = total
            self._session.step_ended(self._trainer.global_step)

    def _finish(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        self._position.is_finished = True
        if not self._session.is_resuming:
            self._end_step()
        self._session.close()
        return original(*args, **kwargs)
