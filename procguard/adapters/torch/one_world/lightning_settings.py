"""Records the settings of a Lightning script, each just before ``ckpt_path`` would overwrite it.

A resume compares them with the saved job's settings, and reports the edits. What Lightning loads from its own
checkpoint is not an edit.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any

from torch.utils.data import DataLoader, SubsetRandomSampler

from procguard.adapters.torch.one_world.edits.arguments import LIGHTNING_TERMS, lightning_arguments
from procguard.adapters.torch.one_world.edits.schedules import Schedules
from procguard.adapters.torch.one_world.edits.settings import InitialModel, TrainerScriptSettings
from procguard.adapters.torch.one_world.trainer_session import wrap


class LightningSettings:
    def __init__(self, trainer: Any, patches: ExitStack) -> None:
        self._trainer = trainer
        connector = trainer._checkpoint_connector
        self._model = InitialModel(None, {})
        wrap(patches, connector, "_restore_modules_and_callbacks", self._restore_modules)
        wrap(patches, connector, "restore_training_state", self._restore_training)

    def _restore_modules(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        self._model = InitialModel.of(self._trainer.lightning_module)
        return original(*args, **kwargs)

    def _restore_training(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Record the settings of the optimizers, the schedulers and the Trainer.

        Lightning's Tuner also calls this, with its own optimizers, so the last call counts.
        """
        trainer = self._trainer
        self._settings = TrainerScriptSettings(LIGHTNING_TERMS, trainer.world_size, self._model)
        self._settings.add_optimization(trainer.optimizers, self._schedulers)
        self._settings.add("arguments", partial(lightning_arguments, trainer))
        return original(*args, **kwargs)

    @property
    def _schedulers(self) -> list[Any]:
        return [config.scheduler for config in self._trainer.lr_scheduler_configs]

    def with_data(self, loaders: Sequence[Any]) -> TrainerScriptSettings:
        """Add the settings of the training loaders, and return all settings."""
        if self._trainer.current_epoch:  # after ``ckpt_path``, the script may choose other data
            return self._settings
        for index, loader in enumerate(loaders):
            if isinstance(loader, DataLoader):
                name = f"train_dataloader {index}" if index else "train_dataloader"
                self._settings.add_dataset(f"the dataset of {name}", loader.dataset)
                if isinstance(sampler := _script_sampler(loader), SubsetRandomSampler):
                    self._settings.add_selection(f"the sampler of {name}", sampler)
                self._settings.add(name, partial(dict, {f"batch_size of {name}": loader.batch_size}))
        return self._settings

    def schedules(self) -> Schedules:
        trainer = self._trainer
        # These decide the number of steps. If one has changed, a resume restores only the base rates of the
        # saved schedule's arguments, so that the schedule fits the new length.
        length = [
            trainer.max_steps,
            trainer.max_epochs,
            trainer.num_training_batches,
            trainer.accumulate_grad_batches,
        ]
        return Schedules(self._schedulers, length=str(length))


def _script_sampler(loader: DataLoader[Any]) -> Any:
    """Return the sampler that the script has given to a loader.

    With several ranks, Lightning wraps a custom sampler in a dataset of its own sampler.
    """
    return getattr(getattr(loader.sampler, "dataset", None), "_sampler", loader.sampler)
