"""What all versions of the Transformers loop share: the state, the data position and the end of a step.

``Loop`` wraps methods of one Trainer. Each wrapper gets the ``original`` method as its first argument::

    _load_optimizer_and_scheduler()         # _before_own_checkpoint
    on_train_begin()                        # _begin_training
    for epoch in epochs:
        on_epoch_begin()                    # _begin_epoch
        iterator = iter(loader)             # the subclass has called _begin_batches
        for step in steps:
            get_batch_samples(iterator)     # _fetch: ends the previous step, which may be saved here
            on_step_begin()                 # _begin_step
            on_pre_optimizer_step()         # _begin_update
        on_epoch_end()                      # the subclass then calls _end_epoch, and finally _finish

A resume at batch 40 of epoch 3 has three stages, during which ``session.is_resuming`` is true:

1. ``_begin_training`` creates the ``TrainerSession``, which calls ``load``. The subclass skips to epoch 3.
2. ``_begin_epoch`` repeats the epoch's hooks, because they may set up something that no snapshot holds.
3. ``_return_to_position`` loads again, so that the hooks do not change the saved state twice.
   ``DataPosition`` then moves the loader to batch 40, by *replaying* the ``iter`` and ``next`` calls that it
   had seen inside ``fetching``.

The Trainer's *own* resume is ``resume_from_checkpoint``, which a script may use as well.

The subclasses are in ``transformers_single`` (up to Transformers 5.2) and ``transformers_split``.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any, TypedDict

from procguard.adapters.auto.companion_files import keep_companion_files
from procguard.adapters.auto.mode import Training
from procguard.adapters.patching import replaced
from procguard.adapters.torch.model.optimizer_state import optimizers_in
from procguard.adapters.torch.one_world.edits.arguments import transformers_arguments
from procguard.adapters.torch.one_world.edits.schedules import Schedules
from procguard.adapters.torch.one_world.edits.settings import TrainerScriptSettings
from procguard.adapters.torch.one_world.manager import OneWorldManager
from procguard.adapters.torch.one_world.trainer_session import (
    TrainerSession,
    named_by_class,
    with_progress,
    wrap,
)
from procguard.adapters.torch.one_world.transformers_best_model import (
    load_best_model,
    warn_of_deleted_best_model,
)
from procguard.adapters.torch.one_world.versions import Versions
from procguard.adapters.torch.state.data.position import DataPosition, for_other_ranks
from procguard.adapters.torch.state.data.records import PositionRecord
from procguard.adapters.torch.state.data.replay import Source
from procguard.adapters.torch.state.declared import Registered
from procguard.adapters.torch.state.job import Part, ScriptObjects
from procguard.adapters.torch.state.object_values import decoded, encoded
from procguard.client.progress import pause_progress, report_progress
from procguard.errors import CheckpointError, UsageError
from procguard.snapshots.state_keys import LOOP_PART
from procguard.system.logs import once_per_console

Method = Callable[..., Any]
VERSIONS = Versions.of("transformers")
NOT_RESTORED = (
    "accelerator",
    "callback_handler",
    "processing_class",
    "_memory_tracker",
    "model_wrapped",
)
"""Attributes of a Trainer that belong to the process, or that are saved in another way."""
ALWAYS_RESTORED_OF_STATE = (
    "best_metric",
    "best_global_step",
    "best_model_checkpoint",
    "log_history",
    "total_flos",
)
"""These may be unchanged in a snapshot, but differ in a later checkpoint that the script resumes."""
PROGRESS_BARS = ("ProgressCallback", "NotebookProgressCallback")

_log = logging.getLogger(__name__)
_log.addFilter(once_per_console)


def _exported_state(callbacks: list[Any]) -> Registered:
    """Return what the Trainer's own checkpoint holds of callbacks that implement ``ExportableState``."""
    exportable = sys.modules["transformers.trainer_callback"].ExportableState
    registered = Registered()
    for name, stateful in named_by_class(
        [callback for callback in callbacks if isinstance(callback, exportable)]
    ).items():
        registered.add(name, partial(_set_attributes, stateful), _ExportedAttributes(name, stateful).save)
    return registered


class _ExportedAttributes:
    """Calls a callback's ``state()``. A Trainer that does not save never calls it, so it may not work."""

    def __init__(self, name: str, callback: Any) -> None:
        self._name = name
        self._callback = callback
        self._has_worked = self._has_warned = False

    def save(self) -> Any:
        try:
            attributes = encoded(self._callback.state().get("attributes", {}))
        except Exception as error:
            problem = f"{self._name}.state() raised {error!r:.200}"
            if self._has_worked:  # an older snapshot resumes exactly, and this one would not
                raise CheckpointError(problem) from error
            if not self._has_warned:
                self._has_warned = True
                _log.warning("%s, so snapshots hold only the attributes that training changes", problem)
            return {}
        self._has_worked = True
        return attributes


def _set_attributes(callback: Any, saved: Any) -> None:
    for name, value in decoded(saved).items():
        setattr(callback, name, value)


class _LaterFields(TypedDict, total=False):
    """The checkpoints of earlier releases lack these."""

    batches_per_step: int


class LoopRecord(_LaterFields):
    epoch: int
    skipped: int
    """The batches of this epoch that ``resume_from_checkpoint`` has left out."""
    position: PositionRecord
    samples_per_batch: int
    """The batch size of all ranks together."""
    finished_at: int | None
    """The ``max_steps`` with which training has finished."""


class Loop:
    """The part of the job's state that is the Trainer's position, and the wrappers that follow the loop.

    A subclass moves the Trainer's counters to the saved position, and calls ``_begin_batches``,
    ``_end_epoch`` and ``_finish``.
    """

    HOOKS: tuple[str, ...] = (
        "_inner_training_loop",
        "_load_optimizer_and_scheduler",
        "_load_rng_state",
        "_load_best_model",
        "_evaluate",
        "_train_batch_size",
        "get_batch_samples",
        "callback_handler.on_train_begin",
        "callback_handler.on_epoch_begin",
        "callback_handler.on_step_begin",
        "callback_handler.on_pre_optimizer_step",
        "callback_handler.on_prediction_step",
    )
    ALWAYS_RESTORED: tuple[str, ...] = ("_globalstep_last_logged",)
    """Like ``ALWAYS_RESTORED_OF_STATE``, for the attributes of the Trainer."""

    record_type = LoopRecord
    _saved: LoopRecord

    def __init__(
        self,
        trainer: Any,
        training: Training,
        manager: OneWorldManager,
        patches: ExitStack,
        settings: TrainerScriptSettings,
    ) -> None:
        self._manager = manager
        self._settings = settings
        self._trainer = trainer
        self._training = training
        self._patches = patches
        self._position = DataPosition(report_progress)
        self._recording_iter = patches.enter_context(ExitStack())
        """Keeps ``fetching`` open around the Trainer's ``iter`` call, which has no hook of its own."""
        self._epoch = 0
        self._epoch_length = 0
        self._first_epoch = 0
        """The epoch at which this process begins to train."""
        self._skipped = 0
        """The batches of this epoch that the Trainer's own resume has left out."""
        self._batches = 0
        """The batches of this epoch that were fetched after the skipped ones."""
        self._step = 0
        self._script_model = trainer.model
        self._accumulation: int = trainer.args.gradient_accumulation_steps
        """The script's value, from which the Trainer derives its number of steps."""
        self._loader: Any = None
        self._deferred_hooks: Method | None = None
        self._iterator: Iterator[Any] | None = None
        """The restored iterator, which replaces the Trainer's own for the rest of the resumed epoch."""
        self._has_loaded = self._has_fetched = self._is_already_finished = False
        self._install(patches, trainer)

    @classmethod
    def require_hooks(cls, package: Any, trainer: Any) -> None:
        VERSIONS.require(package, trainer, cls.HOOKS)

    def _install(self, patches: ExitStack, trainer: Any) -> None:
        handler = trainer.callback_handler
        wrap(patches, trainer, "_load_optimizer_and_scheduler", self._before_own_checkpoint)
        wrap(patches, handler, "on_train_begin", self._begin_training)
        wrap(patches, trainer, "_evaluate", self._evaluate)
        wrap(patches, handler, "on_epoch_begin", self._begin_epoch)
        wrap(patches, trainer, "_load_rng_state", self._load_rng_state)
        wrap(patches, trainer, "get_batch_samples", self._fetch)
        wrap(patches, handler, "on_step_begin", self._begin_step)
        wrap(patches, handler, "on_pre_optimizer_step", self._begin_update)
        wrap(patches, handler, "on_prediction_step", with_progress)
        wrap(patches, trainer, "_load_best_model", self._load_best_model)

    def _before_own_checkpoint(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        """Record the script's settings before the Trainer's own resume replaces them, which is no edit."""
        self._record_optimization()
        return original(*args, **kwargs)

    def _record_optimization(self) -> None:
        self._settings.add_optimization(optimizers_in(self._trainer.optimizer), [self._roots()["scheduler"]])

    def _begin_training(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        trainer = self._trainer
        self._record_optimization()  # unless ``_before_own_checkpoint`` has done so
        self._settings.add("arguments", partial(transformers_arguments, trainer))
        self._settings.add_dataset("train_dataset", trainer.train_dataset)
        if trainer.args.auto_find_batch_size:
            self._settings.add_trait("the batch size that was found", trainer._train_batch_size)
        trainer.control = original(*args, **kwargs)
        self._max_steps = trainer.state.max_steps
        self._session = TrainerSession(
            self._training,
            self._manager,
            self._patches,
            trainer.model_wrapped,
            [trainer.optimizer],
            objects=self._script_objects(),
            parts=self._parts(),
            settings=self._settings,
            script_model=self._script_model,
            schedules=Schedules([self._roots()["scheduler"]], length=str(self._max_steps)),
        )
        with pause_progress("checkpoint"):
            keep_companion_files(trainer, self._training.directory)
            warn_of_deleted_best_model(trainer, self._training.catalog.directory)
        self._step = trainer.state.global_step
        return trainer.control

    def _script_objects(self) -> ScriptObjects:
        trainer = self._trainer
        excluded = [getattr(trainer, name, None) for name in NOT_RESTORED]
        excluded += [
            dataset for dataset in (trainer.train_dataset, trainer.eval_dataset) if isinstance(dataset, list)
        ]
        # Discovery skips the ``excluded`` objects, and saves these attributes even if they do not change.
        always = [(trainer, name) for name in self.ALWAYS_RESTORED]
        always += [(trainer.state, name) for name in ALWAYS_RESTORED_OF_STATE]
        if isinstance(adapters := getattr(trainer.model, "peft_config", None), dict):
            # A resume restores the base model, so a saved adapter must not name that of an edited script.
            always += [(adapter, "base_model_name_or_path") for adapter in adapters.values()]
        return ScriptObjects(self._roots, excluded, data=("data_collator",), always=always)

    def _parts(self) -> dict[str, Part]:
        return {"callbacks": _exported_state(self._trainer.callback_handler.callbacks), LOOP_PART: self}

    def _roots(self) -> dict[str, Any]:
        """Return the objects whose changed attributes are saved, by name."""
        trainer = self._trainer
        callbacks = named_by_class(trainer.callback_handler.callbacks)
        return {name: callback for name, callback in callbacks.items() if name not in PROGRESS_BARS} | {
            "trainer": trainer,
            "model": trainer.model,
            "scheduler": getattr(trainer.lr_scheduler, "scheduler", trainer.lr_scheduler),
            "scaler": trainer.accelerator.scaler,
            "data_collator": trainer.data_collator,
        }

    def _samples_per_batch(self) -> int:
        return int(self._trainer.args.world_size * self._trainer._train_batch_size)

    def _samples_per_step(self) -> tuple[int, int]:
        """Return the global batch size of the saved job, and that of this job."""
        saved = self._saved
        accumulation = self._accumulation
        before = saved["samples_per_batch"] * saved.get("batches_per_step", accumulation)
        return before, self._samples_per_batch() * accumulation

    @property
    def caveat(self) -> str:
        return self._position.caveat

    def save(self) -> LoopRecord:
        return {
            "epoch": self._epoch,
            "skipped": self._skipped,
            "position": self._position.save(self._batches, [self._loader] if self._batches else []),
            "samples_per_batch": self._samples_per_batch(),
            "batches_per_step": self._accumulation,
            "finished_at": self._max_steps if self._position.is_finished else None,
        }

    def load(self, saved: LoopRecord) -> list[str]:
        """Take the saved position, and convert it if the batch size or the number of ranks has changed."""
        self._saved = saved
        self._has_loaded = True
        self._first_epoch = saved["epoch"]
        self._skipped = saved["skipped"]
        before, now = self._samples_per_step()
        has_same_batches = before == now and saved["samples_per_batch"] == self._samples_per_batch()
        self._is_already_finished = self._leaves_no_steps(saved, has_same_batches=has_same_batches)
        if not has_same_batches:
            self._skipped = 0
            self._saved = {**saved, "position": self._rescaled_position(saved)}
        return []

    def _leaves_no_steps(self, saved: LoopRecord, *, has_same_batches: bool) -> bool:
        if saved["finished_at"] == self._max_steps:
            return True
        if has_same_batches:
            return bool(self._trainer.state.global_step >= self._max_steps)
        # Without ``args.max_steps``, the number of steps follows from the batch size, and cannot be compared.
        return saved["finished_at"] is not None and bool(self._trainer.args.max_steps <= 0)

    def _rescaled_position(self, saved: LoopRecord) -> PositionRecord:
        """Return the position after the same number of samples, rounded down to a whole step."""
        accumulation = self._trainer.args.gradient_accumulation_steps
        samples = (saved["skipped"] + saved["position"]["batches"]) * saved["samples_per_batch"]
        batches = samples // self._samples_per_batch() // accumulation * accumulation
        return for_other_ranks(saved["position"], batches)

    def _evaluate(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        """Evaluate, except in a resume: ``eval_on_start`` has had its evaluation before the restart."""
        return None if self._session.is_resuming else original(*args, **kwargs)

    def _load_rng_state(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        # The Trainer's own checkpoint must not overwrite the RNG state that ProcGuard has restored.
        if not self._has_loaded:
            return original(*args, **kwargs)
        return None

    @property
    def _is_epoch_already_trained(self) -> bool:
        return self._is_already_finished or self._epoch < self._first_epoch

    @property
    def _is_between_epochs(self) -> bool:
        """Whether the saved training had finished at the end of an epoch, so that the next has not begun."""
        saved = self._saved
        return saved["finished_at"] is not None and not (saved["skipped"] or saved["position"]["batches"])

    def _begin_epoch(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        if self._is_epoch_already_trained:
            return self._trainer.control
        if self._session.is_resuming and self._is_between_epochs:
            # These hooks have never run, so the return to the position must not undo them.
            self._deferred_hooks = partial(original, *args, **kwargs)
            return self._trainer.control
        with self._session.repeating_hooks():
            return original(*args, **kwargs)

    def _begin_batches(self, loader: Any, epoch_length: int) -> None:
        args = self._trainer.args
        is_first = self._epoch == self._first_epoch
        self._loader = loader
        self._epoch_length = epoch_length
        self._iterator = None
        self._batches = 0
        if not is_first:
            self._skipped = 0
        if self._session.is_resuming:
            self._batches = self._saved["position"]["batches"]
            # With this option, the Trainer would count the epoch's batches from 0. ``_return_to_position``
            # restores it.
            self._ignores_data_skip = args.ignore_data_skip
            args.ignore_data_skip = False
        self._position.follow([loader])
        self._position.begin_epoch()
        self._recording_iter.enter_context(self._position.fetching())  # until the loop has called ``iter``

    def _end_epoch(self) -> None:
        trainer = self._trainer
        if self._session.is_resuming:  # a new number of ranks can leave no step in this epoch
            self._return_to_position()
        # If training stops inside an epoch, keep the position, from which a longer training can continue.
        if not trainer.control.should_training_stop or self._skipped + self._batches >= self._epoch_length:
            self._epoch += 1
            self._batches = 0
            self._skipped = 0
            self._position.begin_epoch()

    def _fetch(self, original: Method, epoch_iterator: Iterator[Any], *args: Any, **kwargs: Any) -> Any:
        self._recording_iter.close()
        if self._session.is_resuming:
            self._return_to_position()
        self._end_step()
        batches = self._followed(epoch_iterator if self._iterator is None else self._iterator)
        result = original(batches, *args, **kwargs)
        # ``get_batch_samples`` returns the step's batches first.
        self._batches += len(result[0])
        self._has_fetched = True
        for batch in result[0]:
            self._session.batch_fetched(batch)
        return result

    def _followed(self, iterator: Iterator[Any]) -> Iterator[Any]:
        with suppress(StopIteration):
            while True:
                with self._position.fetching():
                    batch = next(iterator)
                yield batch

    def _iterate_resumed_epoch(self) -> Iterator[Any]:
        if self._position.layers.is_custom and hasattr(self._loader, "set_epoch"):
            self._loader.set_epoch(self._epoch)  # the replay has undone the Trainer's call
        iterator: Iterator[Any] = iter(self._loader)
        return iterator

    def _return_to_position(self) -> None:
        trainer = self._trainer
        self._recording_iter.close()
        with self._session.returning():
            # The replay may have to pass through earlier epochs first.
            source = Source(iterate=self._iterate_resumed_epoch, iterate_earlier=partial(iter, self._loader))
            self._iterator = self._position.return_to(self._saved["position"], [self._loader], source)
        trainer.args.ignore_data_skip = self._ignores_data_skip
        trainer.control.should_training_stop = False  # the script may have raised its limit
        before, now = self._samples_per_step()
        if before != now:
            _log.warning(
                "One step of all ranks had %d samples before the resume, and now has %d", before, now
            )
            if trainer.args.max_steps <= 0:
                self._keep_share_of_training(before / now)
        self._step = trainer.state.global_step
        if self._deferred_hooks is not None:
            trainer.control = self._deferred_hooks()

    def _keep_share_of_training(self, factor: float) -> None:
        """Scale the global step, so that the same share of training is done with a new batch size.

        The number of steps follows from the epochs, so it has changed, and the schedule with it.
        """
        state = self._trainer.state
        scheduler = self._roots()["scheduler"]
        state.global_step = self._trainer._globalstep_last_logged = int(state.global_step * factor)
        if hasattr(scheduler, "lr_lambdas"):
            scheduler.last_epoch = state.global_step
            self._session.schedules.finish_loading()

    def _end_step(self) -> None:
        if (step := self._trainer.state.global_step) != self._step:
            self._step = step
            self._session.step_ended(step)

    def _begin_step(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        # A step that has bypassed the wrappers above has no known data position.
        if not self._has_fetched or self._loader is None:
            raise self._replaced_loop_error()
        return original(*args, **kwargs)

    def _replaced_loop_error(self) -> UsageError:
        return UsageError(
            f"{type(self._trainer).__name__} replaces the Trainer's loop, so --auto-prepare cannot "
            "resume it. Run it without --auto-prepare, and with --max-restarts and its own checkpoints"
        )

    def _begin_update(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        self._session.update_began(self._trainer.state.global_step + 1)
        return original(*args, **kwargs)

    def _finish(self) -> None:
        # Before the Trainer loads the best model, so that a longer training can continue from the last one.
        self._position.is_finished = True
        self._end_step()
        self._session.close()
        if self._training.has_successor and not self._has_fetched:
            # A restarted script passes through a finished training on its way to a later one. The Trainer
            # would now delete the later training's checkpoints in the same ``output_dir``.
            self._patches.enter_context(replaced(vars(self._trainer.args), {"save_total_limit": None}))

    def _load_best_model(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        load = partial(original, *args, **kwargs)
        return load_best_model(
            load, self._trainer, self._training.directory, was_complete=not self._has_fetched
        )
