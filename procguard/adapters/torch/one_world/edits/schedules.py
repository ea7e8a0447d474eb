"""Keeps the saved learning rate schedule in force, as the optimizer's state does for its own arguments.

Suppose that a user edits a script, and resumes its job. Discovery restores only what training has changed,
such as a scheduler's ``last_epoch``. The scheduler would keep its edited arguments, and would overwrite the
restored learning rate after one step. So this part saves those arguments. The edit decides what it restores:

- The training has the same length: all arguments, so the old schedule continues.
- It has another length, such as 5 epochs instead of 3: only the base rates, because the schedule must fit.
- The scheduler has another class: nothing. The base rates come from the restored optimizer.

A *stock* schedule is one that Transformers builds from ``lr_scheduler_type``.
"""

from __future__ import annotations

import re
import sys
import warnings
from collections.abc import Iterable, Iterator
from functools import partial
from math import inf
from typing import Any, TypedDict

from torch.optim.lr_scheduler import OneCycleLR

from procguard.adapters.torch import internals
from procguard.adapters.torch.checkpointing.settings import is_plain, scheduler_arguments
from procguard.adapters.torch.model import held_tensors
from procguard.adapters.torch.state.object_values import decoded, encoded

STOCK_MODULE = "transformers.optimization"
STOCK_FUNCTION = re.compile(r"_get_(\w+?)(_schedule\w*)?_lambda")
"""The functions behind ``lr_scheduler_type``. A checkpoint cannot name any others."""


class FunctionRecord(TypedDict):
    name: str
    keywords: dict[str, Any]


class ScheduleRecord(TypedDict):
    kind: str
    arguments: dict[str, Any]
    functions: list[FunctionRecord]
    """One per parameter group for a schedule of Transformers, and otherwise none."""


class SchedulesRecord(TypedDict):
    length: str
    schedules: list[ScheduleRecord]


class Schedules:
    """Saves the schedulers' arguments. ``length`` describes whatever decides the number of steps.

    Attributes:
        excluded: the objects that discovery must leave to this part.
    """

    record_type = SchedulesRecord

    def __init__(self, schedulers: Iterable[Any], length: str) -> None:
        self._length = length
        self._schedules = [_Schedule(scheduler) for scheduler in _with_nested(schedulers)]
        self._has_record = False
        self.excluded = [schedule.scheduler.lr_lambdas for schedule in self._schedules if schedule.is_stock]

    def save(self) -> SchedulesRecord:
        return SchedulesRecord(
            length=self._length, schedules=[schedule.save() for schedule in self._schedules]
        )

    def load(self, record: SchedulesRecord) -> list[str]:
        """Restore the arguments. Return the names of those that could not be restored."""
        saved = record["schedules"]
        lost = []
        saved_kinds = [entry["kind"] for entry in saved]
        self._has_record = saved_kinds == [schedule.kind for schedule in self._schedules]
        if self._has_record:
            for schedule, entry in zip(self._schedules, saved, strict=True):
                lost += schedule.load(entry, has_same_length=record["length"] == self._length)
        return lost

    def finish_loading(self) -> None:
        """Call once the optimizers and the schedulers' progress are final."""
        for schedule in self._schedules:
            if not self._has_record:
                schedule.use_base_rates_of_optimizer()
            schedule.update_rates()


class _Schedule:
    def __init__(self, scheduler: Any) -> None:
        self.scheduler = scheduler
        self.kind = type(scheduler).__name__
        self.is_stock = bool(stock_functions(scheduler))
        self._names = [*scheduler_arguments(scheduler), "base_lrs"]
        self._script_rates = list(getattr(scheduler, "base_lrs", ()))
        self._shares_base_rates = self._script_rates == self._initial_rates()
        """Whether the base rates are the groups' ``initial_lr``, which the optimizer's state holds."""
        self._is_stretched = False
        """Whether a new length of the training has made the schedule differ from the saved one."""

    def save(self) -> ScheduleRecord:
        values = vars(self.scheduler)
        names = [name for name in self._names if name in values and is_plain(values[name])]
        return ScheduleRecord(
            kind=self.kind,
            arguments={name: encoded(values[name]) for name in names},
            functions=stock_functions(self.scheduler),
        )

    def load(self, record: ScheduleRecord, *, has_same_length: bool) -> list[str]:
        values = vars(self.scheduler)
        functions = record["functions"]
        with held_tensors.keeping_tensors(self.scheduler):
            for name, saved in record["arguments"].items():
                if name in values and is_plain(values[name]) and (has_same_length or name == "base_lrs"):
                    values[name] = decoded(saved, values[name])
        if not has_same_length:
            self._is_stretched = record != self.save()
        elif self.is_stock and functions != stock_functions(self.scheduler):
            if not (functions and all(_stock_function(function["name"]) for function in functions)):
                return ["scheduler.lr_lambdas"]
            values["lr_lambdas"][:] = [
                partial(_stock_function(function["name"]), **function["keywords"]) for function in functions
            ]
        return []

    def use_base_rates_of_optimizer(self) -> None:
        """Take the base rates from the restored optimizer, because the checkpoint has no matching record.

        That is so for a checkpoint of an earlier release, or of another scheduler class.
        """
        is_unchanged = getattr(self.scheduler, "base_lrs", None) == self._script_rates
        if self._shares_base_rates and is_unchanged and None not in (rates := self._initial_rates()):
            self.scheduler.base_lrs = rates

    def update_rates(self) -> None:
        """Recompute the current rates if the length of the training has changed the schedule.

        The restored rate belongs to the old schedule. It is 0 if a finished training is extended.
        """
        scheduler = self.scheduler
        is_absolute = self.is_stock or type(scheduler) is OneCycleLR  # most others scale the previous rate
        if not (self._is_stretched and is_absolute):
            return
        # ``OneCycleLR.get_lr`` raises beyond the end of its schedule, where a shortened training can be.
        if scheduler.last_epoch > getattr(scheduler, "total_steps", inf):
            return
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # ``get_lr`` expects to be called by ``step``
            rates = scheduler.get_lr()
        for group, rate in zip(self._groups, rates, strict=False):
            group["lr"] = group["lr"].fill_(rate) if hasattr(group["lr"], "fill_") else rate
        scheduler.get_last_lr()[:] = [float(group["lr"]) for group in self._groups]

    @property
    def _groups(self) -> list[dict[str, Any]]:
        return getattr(getattr(self.scheduler, "optimizer", None), "param_groups", [])

    def _initial_rates(self) -> list[Any]:
        return [group.get("initial_lr") for group in self._groups]


def stock_functions(scheduler: Any) -> list[FunctionRecord]:
    """Describe a schedule of Transformers. For any other, return an empty list."""
    records = []
    for lr_lambda in getattr(scheduler, "lr_lambdas", ()):
        function = lr_lambda.func if isinstance(lr_lambda, partial) else lr_lambda
        keywords = lr_lambda.keywords if isinstance(lr_lambda, partial) else {}
        name = getattr(function, "__name__", "")
        if function is not _stock_function(name) or not is_plain(keywords):
            return []
        records.append(FunctionRecord(name=name, keywords=dict(keywords)))
    return records


def _stock_function(name: str) -> Any:
    return getattr(sys.modules.get(STOCK_MODULE), name, None) if STOCK_FUNCTION.fullmatch(name) else None


def _with_nested(schedulers: Iterable[Any]) -> Iterator[Any]:
    for scheduler in schedulers:
        if hasattr(scheduler, "__dict__"):
            yield scheduler
            yield from _with_nested(internals.nested_schedulers(scheduler))
