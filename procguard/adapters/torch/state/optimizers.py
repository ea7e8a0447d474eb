"""The optimizers whose state cannot be saved by the names of the model's parameters.

These are sharded or custom optimizers, and those that share a parameter or train one outside the model.
``JobState`` saves them by their index, separately for each rank.

``LooseParameters`` saves the values of those outside parameters. Both classes implement ``job.Part``, whose
``load`` returns the names of what it could not restore.
"""

from __future__ import annotations

from typing import Any, TypedDict

import torch
from torch import nn

from procguard.adapters.torch.model import held_tensors
from procguard.adapters.torch.model.optimizer_state import load_optimizer_state
from procguard.adapters.torch.model.parameter_groups import parameters_of
from procguard.adapters.torch.state.signatures import is_dense
from procguard.adapters.torch.state.values import from_plain, to_plain
from procguard.snapshots.format import KeyPath

PARAMETER_STATE = ("state", "state")
"""Where an ``OptimizerRecord`` has the state of the parameters."""


class OptimizerRecord(TypedDict):
    state: Any
    groups: list[dict[str, Any]]
    """The hyperparameters of a ``ZeroRedundancyOptimizer``, which it copies to its shard in each step."""


class OptimizersRecord(TypedDict):
    by_index: dict[int, OptimizerRecord]
    added: dict[int, list[list[str]]]
    """The names of the model's parameters in each group that training has added."""


def is_sharded(optimizer: Any) -> bool:
    """Return whether this is a ``ZeroRedundancyOptimizer``.

    Its ``state_dict`` would need a collective, and all shards on one rank.
    """
    return hasattr(optimizer, "consolidate_state_dict") and hasattr(optimizer, "optim")


def divide(model: nn.Module, optimizers: list[Any]) -> tuple[list[Any], OtherOptimizers]:
    """Return the optimizers whose state can be saved by the model's parameter names, and the others."""
    free = set(map(id, model.parameters()))
    named = []
    others = {}
    for index, optimizer in enumerate(optimizers):
        parameters = set(map(id, parameters_of(optimizer)))
        if isinstance(optimizer, torch.optim.Optimizer) and parameters <= free and not is_sharded(optimizer):
            free -= parameters
            named.append(optimizer)
        else:
            others[index] = optimizer
    return named, OtherOptimizers(model, others)


class OtherOptimizers:
    """Saves this rank's state of the optimizers that ``divide`` has set apart."""

    record_type = OptimizersRecord

    def __init__(self, model: nn.Module, optimizers: dict[int, Any]) -> None:
        self._model = model
        self._optimizers = optimizers
        self._initial_groups = {index: len(optimizer.param_groups) for index, optimizer in optimizers.items()}
        for optimizer in optimizers.values():
            watch(optimizer)

    @property
    def has_shards(self) -> bool:
        return any(map(is_sharded, self._optimizers.values()))

    def overwritable_entries(self, prefix: KeyPath) -> set[KeyPath]:
        """Return the entries of the record at ``prefix`` whose live tensors a load would drop anyway."""
        return {(*prefix, "by_index", index, *PARAMETER_STATE) for index in self._optimizers}

    def save(self) -> OptimizersRecord:
        record = OptimizersRecord(by_index={}, added={})
        for index, optimizer in self._optimizers.items():
            record["by_index"][index] = record_of(optimizer)
            if added := optimizer.param_groups[self._initial_groups[index] :]:
                names = {id(parameter): name for name, parameter in self._model.named_parameters()}
                record["added"][index] = [
                    [names.get(id(parameter), "") for parameter in group["params"]] for group in added
                ]
        return record

    def load(self, record: OptimizersRecord) -> list[str]:
        saved = record["by_index"]
        parameters = dict(self._model.named_parameters())
        for index in sorted(saved.keys() & self._optimizers.keys()):
            optimizer = self._optimizers[index]
            # ``load_state_dict`` needs as many groups as were saved, so recreate those that training added.
            already_added = len(optimizer.param_groups) - self._initial_groups[index]
            for names in record["added"].get(index, [])[already_added:]:
                if all(name in parameters for name in names):
                    optimizer.add_param_group({"params": [parameters[name] for name in names]})
            load_record(optimizer, saved[index])
        return [f"optimizer {index}" for index in sorted(saved.keys() ^ self._optimizers.keys())]


class LooseParametersRecord(TypedDict):
    by_optimizer: list[list[Any]]


class LooseParameters:
    """What an optimizer trains and none of ``modules`` holds, such as a learned temperature."""

    record_type = LooseParametersRecord
    copies_tensors = True

    def __init__(self, modules: list[nn.Module], optimizers: list[Any]) -> None:
        self._modules = modules
        self._optimizers = optimizers

    def save(self) -> LooseParametersRecord:
        if not self._optimizers:
            return LooseParametersRecord(by_optimizer=[])
        held = {id(parameter) for module in self._modules for parameter in module.parameters()}
        return LooseParametersRecord(
            by_optimizer=[
                [
                    parameter.detach()
                    for parameter in parameters_of(optimizer)
                    if id(parameter) not in held and is_dense(parameter)
                ]
                for optimizer in self._optimizers
            ]
        )

    def load(self, record: LooseParametersRecord) -> list[str]:
        lost = []
        for live, saved in zip(self.save()["by_optimizer"], record["by_optimizer"], strict=False):
            if [tensor.shape for tensor in live] == [tensor.shape for tensor in saved]:
                for target, source in zip(live, saved, strict=True):
                    target.copy_(source)
            elif saved:
                lost.append("an optimizer's parameters outside of the model")
        return lost


def watch(optimizer: Any) -> None:
    held_tensors.watch(optimizer)
    if is_sharded(optimizer):
        held_tensors.watch(optimizer.optim)


def record_of(optimizer: Any) -> OptimizerRecord:
    if not is_sharded(optimizer):
        return OptimizerRecord(state=to_plain(held_tensors.state_of(optimizer)), groups=[])
    groups = [
        {key: value for key, value in group.items() if key != "params"} for group in optimizer.param_groups
    ]
    return OptimizerRecord(state=to_plain(held_tensors.state_of(optimizer.optim)), groups=groups)


def load_record(optimizer: Any, record: OptimizerRecord) -> None:
    local = optimizer.optim if is_sharded(optimizer) else optimizer
    state = from_plain(record["state"], local.state_dict)
    if isinstance(local, torch.optim.Optimizer):
        load_optimizer_state(local, state)
    else:
        held_tensors.load_state(local, state)
    # A shard shares its hyperparameters' tensors with the whole optimizer, so the same ones were replaced.
    with held_tensors.loading_into_tensors(optimizer, held_tensors.split_state(state)[1]):
        for group, saved in zip(optimizer.param_groups, record["groups"], strict=False):
            group.update(saved)
