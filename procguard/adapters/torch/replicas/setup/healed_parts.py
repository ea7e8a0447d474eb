"""Registers the model and optimizers of ``prepare()`` with the Manager, for heals and checkpoints."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
from torch import nn

from procguard.adapters.torch.model import held_tensors
from procguard.adapters.torch.model.optimizer_state import OptimizerList, load_optimizer_state
from procguard.adapters.torch.model.parameter_groups import restore_groups
from procguard.adapters.torch.replicas.manager.training_manager import TrainingManager
from procguard.adapters.torch.state.model import ModelState
from procguard.arrays.dtensors import is_dtensor
from procguard.errors import UsageError

ADDED_GROUPS_KEY = "added_groups"


def register_parts(
    manager: TrainingManager,
    model: nn.Module,
    optimizers: Sequence[torch.optim.Optimizer],
    *,
    restore_attributes: bool = False,
) -> tuple[Any, list[str]]:
    """Register the model and each optimizer as a part of the Manager's state.

    Return the optimizer or ``OptimizerList`` whose state is indexed by name, and the keys that it covers.

    A checkpoint indexes optimizer state by parameter name, which allows only one optimizer per parameter. If
    an optimizer shares parameters with an earlier one, its state is saved as a plain state dict.
    """
    weights = ModelState(model, OptimizerList([]), replicated_ranks=())
    # The model is loaded first, because an optimizer converts its state to the dtypes of the parameters.
    manager.register_plain_part("model", partial(_load_model, weights), partial(_model_state, weights))
    parameters = list(model.parameters())
    # A checkpoint saves the covered parts by parameter name, through ``ModelState``. For any other key, it
    # saves what the registered function returns, as a heal does for all keys.
    covered = ["model"]
    named = []
    seen = set[int]()
    for number, optimizer in enumerate(optimizers, 1):
        key = "optimizer" if number == 1 else f"optimizer {number}"
        held_tensors.watch(optimizer)
        save = partial(_optimizer_state, optimizer, parameters, len(optimizer.param_groups))
        manager.register_plain_part(key, partial(_load_optimizer, optimizer, parameters), save)
        own = {id(parameter): parameter for group in optimizer.param_groups for parameter in group["params"]}
        if seen.isdisjoint(own):
            covered.append(key)
            named.append(optimizer)
            seen.update(own)
        elif manager.has_checkpoints and not any(map(is_dtensor, own.values())):
            # This saves no state. It records the hyperparameters, so that a resume can report edits to them.
            manager.settings.add_optimizer(key, optimizer)
        elif manager.has_checkpoints:
            # The message gives the index in the script's list, while the keys count from 1.
            raise UsageError(
                f"optimizer {number - 1} shares sharded parameters with an earlier one, which checkpoint_dir "
                "cannot save; give each parameter to one optimizer"
            )
    if restore_attributes:
        manager._register_attributes(weights, optimizers)
    return named[0] if len(named) == 1 else OptimizerList(named), covered


def _model_state(weights: ModelState) -> dict[str, Any]:
    """Return the model's state. Buffers are cloned, since a forward pass may run while a peer reads them."""
    buffers = {id(buffer) for buffer in weights.model.buffers()}
    values = weights.model.state_dict(keep_vars=True)
    state: dict[str, Any] = {"parameters": {}, "buffers": {}}
    for name, value in values.items():
        if id(value) in buffers:
            state["buffers"][name] = value.detach().clone()
        else:
            state["parameters"][name] = value
    if changes := weights.changes_in(values):
        state["changes"] = changes
    return state


def _load_model(weights: ModelState, state: dict[str, Any]) -> None:
    weights.load_from_peer(state["parameters"] | state["buffers"], state.get("changes", {}))


def _optimizer_state(
    optimizer: Any, parameters: Sequence[torch.Tensor], num_initial_groups: int
) -> dict[str, Any]:
    """Return the optimizer's state dict, plus the groups added after ``prepare()``, as parameter indices."""
    state: dict[str, Any] = held_tensors.state_of(optimizer)
    if added := optimizer.param_groups[num_initial_groups:]:
        indices = {id(parameter): index for index, parameter in enumerate(parameters)}
        state[ADDED_GROUPS_KEY] = [
            [indices.get(id(parameter)) for parameter in group["params"]] for group in added
        ]
    return state


def _load_optimizer(optimizer: Any, parameters: Sequence[torch.Tensor], state: dict[str, Any]) -> None:
    state = dict(state)
    added = state.pop(ADDED_GROUPS_KEY, [])
    missing = len(state.get("param_groups", ())) - len(optimizer.param_groups)
    # A restarted script has not yet added the groups that the job added during training.
    if 0 < missing <= len(added):
        restore_groups(optimizer, [[parameters[index] for index in group] for group in added[-missing:]])
    load_optimizer_state(optimizer, state)
