"""Lists what differs from the saved job in one message, in the terms of a Trainer's user.

A front end adds the script's settings by name, such as "max_epochs" or "hparams.dropout". It adds the
Trainer's and the module's as the group "arguments". The base class keeps their initial values as text in
``_own``, and a function that reads each group's live values in ``_readers``. They have two uses:

- Before the load, ``identity`` and ``differences`` tell the trainings of one script apart, such as the
  *trials* of a hyperparameter search. Further *traits* of the model and the data count only for this.
- After the load, ``_log_edits`` reports the user's edits. A higher "max_epochs" is *applied*. A new learning
  rate is *overridden*, because the checkpoint has replaced it.

The *base model* is the name and checksums of the weights that the script starts from.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple, TypeVar

import msgspec
from torch import nn

from procguard.adapters.auto.matching import TRIAL
from procguard.adapters.torch.checkpointing.settings import DATA_SEED, ScriptSettings
from procguard.adapters.torch.model.optimizer_state import OptimizerList
from procguard.adapters.torch.one_world.edits.fingerprints import BaseModel, describe_dataset
from procguard.adapters.torch.one_world.edits.schedules import STOCK_FUNCTION, stock_functions
from procguard.adapters.torch.one_world.edits.traits import STRUCTURE, model_traits, selection_of
from procguard.containment.error_log import record_skipped_value
from procguard.snapshots.trainings.identity import Identity
from procguard.system.decoding import resolved
from procguard.system.logs import once_per_console

BASE_MODEL = "the base model"
RANKS = "the number of ranks"
OPTIMIZERS = "the optimizer's class"
LENGTHS = ("max_epochs", "max_steps", "num_train_epochs")

T = TypeVar("T")

_log = logging.getLogger(__name__)
_log.addFilter(once_per_console)


@dataclass(frozen=True)
class Terms:
    """The words of one framework."""

    step_hook: str
    """The first hook of a callback whose changes a resume does not undo."""
    labels: Mapping[str, str]
    """The framework's names for the settings of its optimizer and scheduler."""


class InitialModel(NamedTuple):
    """A model as the script has built it, before the framework loads or shards it."""

    base_model: str | None
    traits: dict[str, str]

    @classmethod
    def of(cls, model: nn.Module) -> InitialModel:
        return cls(describe_base_model(model), _unless_unusual(partial(model_traits, model)) or {})


class TrainerScriptSettings(ScriptSettings):
    """The initial settings of one call of a Transformers or Lightning trainer.

    Add everything before the framework loads a checkpoint of its own, which is not an edit.
    """

    def __init__(self, terms: Terms, ranks: int, model: InitialModel) -> None:
        super().__init__()
        self._terms = terms
        self.add(RANKS, lambda: {RANKS: ranks})
        self._model_traits = model.traits
        self._other_traits: dict[str, str] = {}
        """What counts for the identity, but not for the message about edits."""
        if model.base_model is not None:  # it has no live value, because the checkpoint replaces it
            self._own[BASE_MODEL] = model.base_model

    def add_optimization(self, optimizers: Sequence[Any], schedulers: Sequence[Any]) -> None:
        with_groups = [optimizer for optimizer in optimizers if hasattr(optimizer, "param_groups")]
        self.add_optimizer("the optimizer", OptimizerList(with_groups))
        self._other_traits[OPTIMIZERS] = " and ".join(type(optimizer).__name__ for optimizer in optimizers)
        for index, scheduler in enumerate(schedulers):
            name = f"scheduler {index}" if index else "the scheduler"
            self.add_scheduler(name, scheduler)
            self.add(f"the type of {name}", partial(_schedule_type, name, scheduler))

    def add_dataset(self, name: str, dataset: Any) -> None:
        if (description := _unless_unusual(partial(describe_dataset, dataset))) is not None:
            self.add(name, lambda: {name: description})
        self.add_selection(name, dataset)

    def add_trait(self, name: str, value: object) -> None:
        self._other_traits[name] = str(value)

    def add_selection(self, name: str, source: Any) -> None:
        """Record which samples a dataset or sampler holds."""
        if (selection := _unless_unusual(partial(selection_of, source))) is not None:
            self._other_traits[f"the samples of {name}"] = selection

    def identity(self, trial: str | None, *, is_model_new: bool) -> Identity:
        """Return what tells this training from others.

        A model that is not new comes from the previous training. Its weights are then a result of training,
        and no choice of the script, so the model is left out.
        """
        settings = self._own | self._other_traits
        if is_model_new:
            settings |= self._model_traits
        else:
            settings.pop(BASE_MODEL, None)
        if trial is not None:
            settings[TRIAL] = trial
        # A different *essential* setting suggests another trial. So does any other difference in a job with
        # several trainings, unless the setting is *adjustable* between launches. See ``auto.matching``.
        essential = [TRIAL, STRUCTURE, OPTIMIZERS, *self._readers["the optimizer"]()]
        return Identity(settings, essential, self._adjustable(settings), int(self._own[RANKS]))

    def _adjustable(self, settings: Mapping[str, str]) -> list[str]:
        """Return the names of the Trainer's arguments, the schedule's, and possible copies of the length."""
        # Trainings that differ in a module's hyperparameters or in their seed are separate experiments.
        arguments = {name for name in self._readers["arguments"]() if "hparams." not in name} - {DATA_SEED}
        # A module may keep the length under any name, so only its value shows a copy. An unrelated setting is
        # mistaken for one only if it equals a length in both of the compared trainings.
        lengths = {settings.get(name) for name in LENGTHS}
        return [
            name
            for name, value in settings.items()
            if name in arguments or "scheduler" in name or value in lengths
        ]

    def differences(self, own: Identity, stored: Identity) -> list[str]:
        """Return the settings that both identities have, with different values."""
        names = [name for name, value in own.settings.items() if stored.settings.get(name, value) != value]
        if BASE_MODEL in names and not self._differs(BASE_MODEL, stored.settings[BASE_MODEL]):
            names.remove(BASE_MODEL)
        if (TRIAL in own.settings) != (TRIAL in stored.settings):
            names.append(TRIAL)
        return names

    def _differs(self, name: str, saved: str) -> bool:
        if name == BASE_MODEL:
            return _decoded(self._own[name]).differs_from(_decoded(saved))
        return super()._differs(name, saved)

    def _log_edits(self, saved: Mapping[str, str], applied: list[str], overridden: list[str]) -> None:
        if RANKS in applied:  # that has its own warning, and many values are derived from it
            applied = []
        has_new_hparams = any("hparams" in name for name in applied)
        # A module's hyperparameters usually repeat the arguments of its optimizer.
        kept = {(saved[name], self._own[name]) for name in overridden}
        applied = [
            name for name in applied if "hparams" not in name or (saved[name], self._own[name]) not in kept
        ]
        if not (applied or overridden):
            return
        sentences = ["The script has changed since this job was saved."]
        if overridden:
            changes = self._listed(saved, overridden)
            sentences += [f"The checkpoint overrides these changes, so the old values stay: {changes}."]
        if applied:
            sentences += [f"These new values apply: {self._listed(saved, applied)}."]
        if has_new_hparams:
            sentences += [
                "Code that reads a hyperparameter during training gets the edited one, and a buffer or an "
                "optimizer that was built from it keeps the saved one."
            ]
        sentences += ["To start over with all changes, choose another --checkpoint-dir."]
        if any("optimizer" in name or "scheduler" in name for name in overridden):
            sentences += [
                "To change the optimizer or the schedule of this job, assign the values in a callback's "
                f'{self._terms.step_hook}. See "Run an edited script" in docs/guides/unchanged-scripts.md.'
            ]
        _log.warning("%s", " ".join(sentences))

    def _listed(self, saved: Mapping[str, str], names: list[str]) -> str:
        return "; ".join(dict.fromkeys(self._describe(name, saved[name]) for name in names))

    def _describe(self, name: str, saved: str) -> str:
        own = self._own[name]
        if name == BASE_MODEL:
            saved, own = (repr(_decoded(setting).name) for setting in (saved, own))
            if saved == own:
                return "the frozen weights of the model differ from the saved ones"
        label = re.sub(r" in group \d+", "", name)
        return f"{self._terms.labels.get(label, label)} was {saved} and is now {own}"


def describe_base_model(model: nn.Module) -> str | None:
    return _unless_unusual(lambda: msgspec.json.encode(BaseModel.of(model)).decode())


def _decoded(base_model: str) -> BaseModel:
    return msgspec.json.decode(base_model, type=resolved(BaseModel))


def _unless_unusual(describe: Callable[[], T]) -> T | None:
    try:
        return describe()
    except Exception as error:  # noqa: BLE001  # an unusual tensor or dataset must not end a healthy job
        record_skipped_value(error)
        _log.debug("An edit of the model or the data will not be reported", exc_info=True)
        return None


def _schedule_type(name: str, scheduler: Any) -> dict[str, str]:
    return {
        f"the type of {name}": STOCK_FUNCTION.sub(r"\1", function["name"])
        for function in stock_functions(scheduler)
    }
