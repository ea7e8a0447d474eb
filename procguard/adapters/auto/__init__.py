"""``auto_prepare``: makes the Transformers and Lightning trainers of an unchanged script fault tolerant.

This module imports no framework. It patches a framework's ``Trainer`` once the script has imported it. A job
with replicas then gets ProcGuard's trainer or strategy. Any other job keeps the framework's own loop, which
``adapters.torch.one_world`` follows. ``mode`` decides which it is.

Both sets of patches are always installed, and each wrapper tests the mode when it is called. ``_followed``
and ``_follow_lightning`` act without replicas, and ``_once_per_directory`` acts with a Manager. A *training*
is one call of ``train`` or ``fit``. ``tracker_scope`` makes experiment trackers continue their runs after a
restart.
"""

from __future__ import annotations

import atexit
import importlib
import logging
import os
import weakref
from contextlib import suppress
from functools import wraps
from typing import Any

from procguard.adapters.auto.mode import ModeChoice
from procguard.adapters.auto.trackers import patch_trackers
from procguard.adapters.auto.trackers.scope import scope as tracker_scope
from procguard.adapters.auto.trials import trials
from procguard.adapters.tested_versions import warn_of_untested_versions
from procguard.client.on_success import can_defer
from procguard.client.script_exit import Ending, script_exit
from procguard.env import PREPARED_SUFFIX, TrainerSettings
from procguard.errors import UsageError
from procguard.system.after_import import after_import
from procguard.system.logs import once_per_console

__all__ = ["auto_prepare"]

_log = logging.getLogger(__name__)
_log.addFilter(once_per_console)


def auto_prepare(**options: Any) -> None:
    """Make every Transformers and Lightning ``Trainer`` that is created from now on fault tolerant.

    This is what ``procguard-run --auto-prepare`` does. It covers subclasses, such as TRL's, and
    ``LightningCLI``. A trainer that already uses ProcGuard is left as it is.

    Without replicas, training runs as it does under ``torchrun``, and ProcGuard only adds snapshots and an
    exact resume. With replicas, or with an option that ``Checkpointer`` lacks, a ``Manager`` runs each step.
    The global batch is then fixed at the size that it has under ``torchrun`` with as many ranks.

    Example::

        auto_prepare(checkpoint_dir="run1")
        SFTTrainer(model, args, train_dataset=dataset).train()

    Args:
        **options: Arguments of ``ProcGuardStrategy``, such as ``checkpoint_dir``, ``checkpoint_every`` or
            ``min_replica_size``, for both frameworks. Another call replaces them.
    """
    _patches.install()
    if TrainerSettings.read().seed_micro_batches:
        options.setdefault("seed_micro_batches", True)
    _patches.options = options
    _patches.finished = None
    _patches.mode = ModeChoice(options)
    tracker_scope.enable(options)


class _Patches:
    """The patches of the frameworks' ``Trainer`` classes, and the options that they apply."""

    def __init__(self) -> None:
        self.options: dict[str, Any] | None = None
        """The patches have no effect while this is None."""
        self.finished: weakref.ref[Any] | None = None
        """The trainer that has completed a training with these options."""
        self.mode = ModeChoice({})
        self._prepared = weakref.WeakValueDictionary[int, Any]()
        """The trainers that these patches have given a Manager, by their IDs."""
        self._is_installed = self._has_found_trainer = False

    def install(self) -> None:
        if not self._is_installed:
            self._is_installed = True
            after_import("transformers.trainer", self._patch_transformers)
            after_import("lightning.pytorch.trainer.trainer", self._patch_lightning)
            after_import("pytorch_lightning.trainer.trainer", self._patch_pytorch_lightning)
            after_import("optuna.trial", trials.patch)
            patch_trackers()
            atexit.register(self._at_exit)

    def _patch_transformers(self, module: Any) -> None:
        # Choose the class before any ``__init__`` runs, so that a subclass is constructed as usual.
        def create(cls: type, *args: Any, **kwargs: Any) -> Any:
            original = cls
            if self._is_one_world():
                self._prepare_one_world()
            elif self.options is not None:
                from procguard.adapters.transformers.mixing import fault_tolerant_class

                cls = fault_tolerant_class(cls, self.options)
                self._report("" if cls is original else f"{cls.__name__} now trains as a ProcGuardTrainer")
            trainer: Any = object.__new__(cls)
            if cls is not original:
                self._prepared[id(trainer)] = trainer
            return trainer

        # ``inspect.signature(Trainer)`` reads ``__new__``, and must still show the constructor's arguments.
        create.__wrapped__ = module.Trainer.__init__  # type: ignore[attr-defined]
        module.Trainer.__new__ = staticmethod(create)
        train = self._followed(module.Trainer.train, "transformers")
        module.Trainer.train = self._once_per_directory(train, can_continue=False)

    def _patch_lightning(self, module: Any) -> None:
        original = module.Trainer.__init__

        @wraps(original)  # LightningCLI derives its options from the signature
        def initialize(trainer: Any, *args: Any, **kwargs: Any) -> None:
            if self.options is not None and not self._is_one_world():
                from procguard.adapters.lightning.auto import replaced_arguments

                replaced = replaced_arguments(kwargs, self.options)
                kwargs |= replaced
                if replaced:
                    self._prepared[id(trainer)] = trainer
                self._report("Lightning's Trainer now uses ProcGuardStrategy" if replaced else "")
            original(trainer, *args, **kwargs)

        module.Trainer.__init__ = initialize
        module.Trainer.fit = self._once_per_directory(module.Trainer.fit, can_continue=True)
        self._follow_lightning(module.Trainer)

    def _follow_lightning(self, kind: Any) -> None:
        original_initialize = kind.__init__
        original_fit = kind.fit

        @wraps(original_initialize)
        def initialize(trainer: Any, *args: Any, **kwargs: Any) -> None:
            if not self._is_one_world():
                original_initialize(trainer, *args, **kwargs)
                return
            self._prepare_one_world()
            _one_world("lightning").initialize(original_initialize, trainer, *args, **kwargs)

        @wraps(original_fit)
        def fit(trainer: Any, *args: Any, **kwargs: Any) -> Any:
            if self._is_one_world():
                # Choose the devices again if the Trainer would ignore the launcher's other ranks.
                _one_world("lightning").use_all_ranks(trainer)
            return original_fit(trainer, *args, **kwargs)

        kind.__init__ = initialize
        kind.fit = fit
        if hasattr(kind, "_run"):  # otherwise ``initialize`` rejects this version
            kind._run = self._followed(kind._run, "lightning")

    def _is_one_world(self) -> bool:
        return self.options is not None and self.mode.is_one_world

    def _prepare_one_world(self) -> None:
        from procguard.adapters.torch.internals.loader_workers import protect_all_workers
        from procguard.adapters.torch.state.data.other_loaders import watch_loaders

        protect_all_workers()
        watch_loaders()  # the script may evaluate before it trains
        _one_world("edits.fingerprints").note_seed()
        self._report("")

    def _followed(self, original: Any, framework: str) -> Any:
        """Wrap a trainer's method, so that a job without replicas saves and resumes each training."""

        @wraps(original)
        def train(trainer: Any, *args: Any, **kwargs: Any) -> Any:
            if self._is_one_world():
                module = _one_world(framework)
                if module.is_training(trainer, *args, **kwargs):
                    with self.mode.next_training() as training, tracker_scope.following(training):
                        result = module.follow(original, trainer, training, *args, **kwargs)
                        # A training without a ``number`` has never begun its loop, and has no directory.
                        if framework == "lightning" and training is not None and training.number:
                            from procguard.adapters.auto.lightning_best_models import keep_best_models

                            # A later training may replace these files, which a restart needs again.
                            keep_best_models(trainer, training)
                        return result
                if framework == "transformers" or trainer.state.fn == "fit":  # not an evaluation
                    # This training is not resumed, so experiment trackers must not continue its runs after a
                    # restart.
                    with tracker_scope.suspended():
                        return original(trainer, *args, **kwargs)
            return original(trainer, *args, **kwargs)

        return train

    def _once_per_directory(self, original: Any, *, can_continue: bool) -> Any:
        """Wrap a trainer's method, so that a job with a Manager rejects a second training in its directory.

        ``can_continue`` means that a second call on the same trainer continues its training.
        """

        @wraps(original)
        def train(trainer: Any, *args: Any, **kwargs: Any) -> Any:
            if self.options is None or id(trainer) not in self._prepared:
                return original(trainer, *args, **kwargs)
            directory = self.options.get("checkpoint_dir") or TrainerSettings.read().checkpoint_dir
            if directory and self.finished and not (can_continue and self.finished() is trainer):
                raise UsageError(
                    f"the script starts a second training, which would resume the first one from "
                    f"{str(directory)!r}; run each as its own job, with its own --checkpoint-dir"
                )
            result = original(trainer, *args, **kwargs)
            self.finished = weakref.ref(trainer)
            return result

        return train

    def _patch_pytorch_lightning(self, module: Any) -> None:
        original = module.Trainer.fit

        @wraps(original)
        def fit(*args: Any, **kwargs: Any) -> Any:
            if self.options is not None and not self._is_one_world():
                raise UsageError(
                    "auto-prepare supports pytorch_lightning.Trainer only without replicas; remove "
                    "--replicas, or import lightning.pytorch, which has the same API (pip install lightning)"
                )
            self._report("")
            return original(*args, **kwargs)

        module.Trainer.fit = fit
        self._follow_lightning(module.Trainer)

    def _report(self, change: str) -> None:
        """Tell the launcher that a trainer was found, and log ``change`` unless it is empty."""
        self._has_found_trainer = True
        if not can_defer():  # ``_at_exit`` must not take ``raise SystemExit(1)`` for a success
            script_exit.watch_raised_exits()
        warn_of_untested_versions()
        if (departure := TrainerSettings.read().departure_file) is not None:
            with suppress(OSError):
                departure.with_suffix(PREPARED_SUFFIX).touch()
        if change and _is_first_rank():
            has_peers = (TrainerSettings.read().num_replica_groups or 1) > 1
            scope = ". The script's own collectives cover one replica" if has_peers else ""
            _log.warning("ProcGuard auto-prepare: %s, with a fixed global batch%s", change, scope)

    def _at_exit(self) -> None:
        ending = script_exit.ending()
        has_crashed = ending is Ending.FAILURE
        if self.options is not None and not has_crashed:
            tracker_scope.script_ended(is_certain=ending is Ending.SUCCESS)
            self.mode.check_at_exit(is_certain=ending is Ending.SUCCESS)
        if self.options is not None and not (self._has_found_trainer or has_crashed) and _is_first_rank():
            _log.warning(
                "ProcGuard auto-prepare found nothing to prepare: this process created no Transformers or "
                "Lightning Trainer. For a training loop of your own, use Checkpointer or call prepare() "
                "instead of using --auto-prepare"
            )


def _one_world(module: str) -> Any:
    """Import a module of ``one_world``.

    These modules import PyTorch, which must wait until the script has imported its framework.
    """
    return importlib.import_module(f"procguard.adapters.torch.one_world.{module}")


def _is_first_rank() -> bool:
    return os.environ.get("RANK", "0") == "0"


_patches = _Patches()
