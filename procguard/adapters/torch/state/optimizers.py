"""The optimizers whose state cannot be saved by the names of the model's parameters."""

from __future__ import annotations

from typing import Any, TypedDict

import torch
from torch import nn

from procguard.adapters.torch.model.optimizer_state import load_optimizer_state
from procguard.adapters.torch.model.parameter_groups import parameters_of
from procguard.adapters.torch.state.values import from_plain, to_plain


class OptimizerRecord(TypedDict):
    state: Any
    groups: list[dict[str, Any]]
    """The hyperparameters of a ``ZeroRedundancyOptimizer``, which it copies to its shard in each step."""


class OptimizersRecord(TypedDict):
    by_index: dict[int, OptimizerRecord]


def is_sharded(optimizer: Any) -> bool:
    """``state_dict`` of a ``ZeroRedundancyOptimizer`` would need a collective and all shards on one rank."""
    return hasattr(optimizer, "consolidate_state_dict") and hasattr(optimizer, "optim")


def divide(model: nn.Module, optimizers: list[Any]) -> tuple[list[Any], OtherOptimizers]:
    """Return the optimizers whose state can be saved by the model's parameter names, and the others."""
    free, named, others = set(map(id, model.parameters())), [], {}
    for index, optimizer in enumerate(optimizers):
        parameters = set(map(id, parameters_of(optimizer)))
        if isinstance(optimizer, torch.optim.Optimizer) and parameters <= free and not is_sharded(optimizer):
            free -= parameters
            named.append(optimizer)
        else:
            others[index] = optimizer
    return named, OtherOptimizers(others)


class OtherOptimizers:
    """Each rank saves its own state of these."""

    record_type = OptimizersRecord

    def __init__(self, optimizers: dict[int, Any]) -> None:
        self._optimizers = optimizers

    @property
    def has_shards(self) -> bool:
        return any(map(is_sharded, self._optimizers.values()))

    def save(self) -> OptimizersRecord:
        return OptimizersRecord(by_index={index: record_of(each) for index, each in self._optimizers.items()})

    def load(self, record: OptimizersRecord) -> list[str]:
        saved = record["by_index"]
        for index in saved.keys() & self._optimizers.keys():
            load_record(self._optimizers[index], saved[index])
        return [f"optimizer {index}" for index in sorted(saved.keys() ^ self._optimizers.keys())]


def record_of(optimizer: Any) -> OptimizerRecord:
    if not is_sharded(optimizer):
        return OptimizerRecord(state=to_plain(optimizer.state_dict()), groups=[])
    groups = [{key: each for key, each in one.items() if key != "params"} for one in optimizer.param_groups]
    return OptimizerRecord(state=to_plain(optimizer.optim.state_dict()), groups=groups)


def load_record(optimizer: Any, record: OptimizerRecord) -> None:
    local = optimizer.optim if is_sharded(optimizer) else optimizer
    state = from_plain(record["state"], local.state_dict)
    if isinstance(local, torch.optim.Optimizer):
        load_optimizer_state(local, state)
    else:
        local.load_state_dict(state)
    for group, saved in zip(optimizer.param_groups, record["groups"], strict=False):
        group.update(saved)
