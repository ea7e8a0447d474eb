"""Records the settings that a script starts with, and reports those that were edited before a resume.

A checkpoint's state overwrites the arguments of optimizers and schedulers. Comparing with that state would
mistake a scheduler's work for an edit, so each checkpoint also holds the values from before training.
"""

from __future__ import annotations

import inspect
import json
import logging
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import nn

from procguard.adapters.torch import internals
from procguard.containment.parts import WARNINGS
from procguard.system.logs import once_per_console

SETTINGS_KEY = "settings"
TORCH_SEED = "the seed of PyTorch"
DATA_SEED = "the seed of the sample order"
RANDOM_SEEDS_FROM = 2**32
"""Without ``torch.manual_seed``, each process has a random 64-bit seed, which is not a setting."""
_NOT_SETTINGS = (
    "self",
    "optimizer",
    "last_epoch",
    "last_batch_iteration",
    "verbose",
    "params",
    "param_names",
    "initial_lr",
)

_log = logging.getLogger(__name__)
_log.addFilter(once_per_console)


class ScriptSettings:
    """The settings of one rank, as text by name. Add each object before a checkpoint is loaded into it."""

    def __init__(self) -> None:
        self._readers: dict[str, Callable[[], Mapping[str, Any]]] = {}
        self._own: dict[str, str] = {}
        """The values with which this script began."""
        self._saved: dict[str, str] = {}
        """The values with which the saved job began, from ``load`` until ``report``."""
        self._overridden: dict[str, str] = {}
        """The recorded values that the checkpoint keeps in force. The next resume reports them again."""
        self._encoded: str | None = None
        self._logs = False

    def add(self, name: str, read: Callable[[], Mapping[str, Any]]) -> None:
        """Record the values that ``read`` returns now. Only the first call for a ``name`` counts."""
        if name not in self._readers:
            self._readers[name] = read
            self._encoded = None
            self._own |= _as_text(read())

    def add_training(self, model: nn.Module, optimizer: Any) -> None:
        self.add("model", partial(_model_settings, model))
        self.add_optimizer("the optimizer", optimizer)

    def add_optimizer(self, name: str, optimizer: Any) -> None:
        self.add(name, partial(_optimizer_settings, name, optimizer))

    def add_scheduler(self, name: str, scheduler: Any) -> None:
        self.add(name, partial(_scheduler_settings, name, scheduler))

    def encode(self) -> str:
        """Return the entry of a checkpoint. It is one string, so that a snapshot need not traverse it."""
        if self._encoded is None:
            self._encoded = json.dumps(self._saved | self._own | self._overridden)
        return self._encoded

    def load(self, encoded: str | None, *, is_same_rank: bool, logs: bool) -> None:
        """Take the entry of the loaded checkpoint, which is None if an earlier release wrote it."""
        saved = json.loads(encoded or "{}")
        # Scripts often seed each rank differently, so another rank's seed does not show an edit.
        may_differ = () if is_same_rank else (TORCH_SEED, DATA_SEED)
        self._saved = {name: value for name, value in saved.items() if name not in may_differ}
        self._logs = logs
        self._encoded = None

    @WARNINGS.function()
    def report(self) -> None:
        """Log the edits, once. Call when the script's setup has had the chance to apply them."""
        saved, self._saved = self._saved, {}
        if not (edited := [name for name in self._own if name in saved and self._differs(name, saved[name])]):
            return
        live = {name: text for read in self._readers.values() for name, text in _as_text(read()).items()}
        # An edit is overridden if the load has replaced the script's value.
        self._overridden = {name: saved[name] for name in edited if live.get(name) != self._own[name]}
        self._encoded = None
        if self._logs:
            applied = [name for name in edited if name not in self._overridden]
            self._log_edits(saved, applied, list(self._overridden))

    def _differs(self, name: str, saved: str) -> bool:
        return saved != self._own[name]

    def _log_edits(self, saved: Mapping[str, str], applied: list[str], overridden: list[str]) -> None:
        def describe(names: Any) -> str:
            return "; ".join(f"{name} was {saved[name]} and is now {self._own[name]}" for name in names)

        if applied:
            _log.warning("The script has changed, and continues with its new values: %s", describe(applied))
        if overridden:
            _log.warning(
                "The script has changed, but the checkpoint overrides its new values: %s. To apply them, "
                "assign them to optimizer.param_groups or the scheduler's attributes after prepare() or "
                "Checkpointer(). With a scheduler, a new lr also goes into each group's initial_lr and "
                "scheduler.base_lrs. To start over with them, as a new seed requires, choose another "
                "checkpoint directory",
                describe(overridden),
            )


def _model_settings(model: nn.Module) -> dict[str, Any]:
    dtypes = sorted({str(parameter.dtype) for parameter in model.parameters()})
    seed = torch.initial_seed()
    return {"the model's dtype": " and ".join(dtypes)} | (
        {TORCH_SEED: seed} if seed < RANDOM_SEEDS_FROM else {}
    )


def _optimizer_settings(name: str, optimizer: Any) -> dict[str, Any]:
    found = {}
    for index, group in enumerate(optimizer.param_groups):
        # A scheduler changes ``lr``, and keeps the script's value as ``initial_lr``.
        values = group | ({"lr": group["initial_lr"]} if "initial_lr" in group else {})
        for key in values:
            if key not in _NOT_SETTINGS:
                found[f"{key} in group {index} of {name}"] = values[key]
    return found


def scheduler_arguments(scheduler: Any) -> dict[str, Any]:
    """Return the attributes that are named like constructor arguments. The others hold its progress."""
    arguments = set[str]()
    for kind in type(scheduler).__mro__[:-1]:
        with suppress(TypeError, ValueError):
            arguments.update(inspect.signature(vars(kind).get("__init__", object)).parameters)
    arguments.difference_update(_NOT_SETTINGS)
    attributes = getattr(scheduler, "__dict__", {})
    return {
        key: value
        for key, value in attributes.items()
        if key in internals.SCHEDULE_ATTRS or key in arguments or key.removesuffix("s") in arguments
    }


def _scheduler_settings(name: str, scheduler: Any) -> dict[str, Any]:
    attributes = getattr(scheduler, "__dict__", {})
    values = scheduler_arguments(scheduler)
    for function in attributes.get("lr_lambdas", ()):  # as in the schedules of Transformers
        if isinstance(function, partial):
            values |= function.keywords
    found = {f"{key} of {name}": value for key, value in values.items()}
    for index, inner in enumerate(internals.nested_schedulers(scheduler) if attributes else ()):
        found |= _scheduler_settings(f"part {index} of {name}", inner)
    return found | {f"the class of {name}": type(scheduler).__name__}


def _as_text(values: Mapping[str, Any]) -> dict[str, str]:
    """Return the values as text, without those that have no stable text, such as functions."""
    found = {}
    for name, value in values.items():
        with suppress(TypeError, RecursionError):
            found[name] = str(_plain(value))
    return found


def is_plain(value: Any) -> bool:
    """Return whether a value consists only of scalars and containers."""
    return bool(_as_text({"value": value}))


def _plain(value: Any) -> Any:
    if isinstance(value, (torch.Tensor, np.generic)) and not value.shape:
        value = value.item()
    if isinstance(value, float) and value.is_integer():
        return int(value)  # 0 and 0.0 are the same setting
    if value is None or type(value) in (bool, int, float, str) or isinstance(value, torch.dtype):
        return value
    if isinstance(value, (list, tuple)):
        return [_plain(item) for item in value]
    if isinstance(value, dict):
        return {_plain(key): _plain(item) for key, item in value.items()}
    raise TypeError
