"""Loads optimizer state without changing its dtypes, and combines the states of several optimizers."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import nullcontext
from typing import Any

import torch

from procguard.adapters.torch.model import held_tensors
from procguard.adapters.torch.model.optimizer_memory import AdoptedTensors, is_paged, move_to_paged_memory
from procguard.adapters.torch.model.parameter_groups import parameters_of


class OptimizerList:
    """Makes several optimizers with disjoint parameters look like a single optimizer, for checkpointing."""

    def __init__(self, optimizers: Sequence[torch.optim.Optimizer]) -> None:
        self.optimizers = optimizers

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        return [group for optimizer in self.optimizers for group in optimizer.param_groups]

    def state_dict(self) -> dict[str, Any]:
        state: dict[int, Any] = {}
        groups = []
        first = 0
        for optimizer in self.optimizers:
            own = optimizer.state_dict()
            state |= {first + index: values for index, values in own["state"].items()}
            groups += [
                group | {"params": [first + i for i in group["params"]]} for group in own["param_groups"]
            ]
            first += sum(len(group["params"]) for group in own["param_groups"])
        return {"state": state, "param_groups": groups}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        remaining = iter(state_dict["param_groups"])
        for optimizer in self.optimizers:
            groups = [next(remaining) for _ in optimizer.param_groups]
            indices = {index for group in groups for index in group["params"]}
            state = {index: values for index, values in state_dict["state"].items() if index in indices}
            optimizer.load_state_dict({"state": state, "param_groups": groups})


def optimizers_in(optimizer: Any) -> list[Any]:
    """Return the optimizers behind an ``OptimizerList`` or Accelerate's wrapper."""
    if isinstance(optimizer, OptimizerList):
        return list(optimizer.optimizers)
    return [getattr(optimizer, "optimizer", optimizer)]


def is_stock(optimizer: Any) -> bool:
    """Return whether the update is one of ``torch.optim``, whose state depends only on the gradients.

    Other optimizers may divide their work among the ranks, so that each rank has a different state.
    """
    return all(type(inner).step.__module__.startswith("torch.optim.") for inner in optimizers_in(optimizer))


def load_optimizer_state(
    optimizer: Any, state: dict[str, Any], converted: Collection[int] = (), *, is_placed: bool = False
) -> None:
    """Call ``load_state_dict``, without its conversion of all state to the dtype of the parameter.

    That would round the float32 master weights of a bfloat16 model, for example. The optimizer keeps the
    tensors that it has, and may adopt those of ``state`` for the rest.

    Args:
        converted: the indices of parameters whose own dtype has changed, and whose state must follow.
        is_placed: whether the tensors in host memory were also there when they were saved.
    """
    state, replaced = held_tensors.split_state(state)
    with held_tensors.loading_into_tensors(optimizer, replaced):
        _load_with_saved_dtypes(optimizer, state, converted, is_placed=is_placed)


def _load_with_saved_dtypes(
    optimizer: Any, state: dict[str, Any], converted: Collection[int], *, is_placed: bool
) -> None:
    owners = optimizers_in(optimizer)
    states = _states_by_owner(owners, state, converted)
    groups = [list(owner.param_groups) for owner in owners]
    # Inside ``with adopted``, the optimizer keeps suitable tensors instead of copying them, so that loading
    # needs no more device memory than training. bitsandbytes' *paged* state stays paged for that reason.
    adopted = AdoptedTensors()
    for owner, saved in zip(owners, states, strict=True):
        if is_paged(owner):
            move_to_paged_memory(owner, saved)
        for parameter, values in saved.items():
            adopted.add(owner, parameter, values, is_placed=is_placed)
    # ``converted`` needs the cast, which newer releases of PyTorch warn about unless it is requested.
    set_policy = getattr(torch.optim, "preserve_state_dtype_on_load", nullcontext)
    with adopted, set_policy(False):
        optimizer.load_state_dict(state)
    for owner, before, saved in zip(owners, groups, states, strict=True):
        _reuse_groups(owner.param_groups, before)
        for parameter, values in saved.items():
            if parameter in owner.state:
                owner.state[parameter] = _with_saved_dtypes(owner.state[parameter], values, parameter.dtype)


def _states_by_owner(
    owners: list[Any], state: dict[str, Any], skipped: Collection[int]
) -> list[dict[torch.Tensor, Any]]:
    """Return the saved state of each optimizer's parameters."""
    indices = (index for group in state.get("param_groups", ()) for index in group["params"])
    saved = {index: values for index, values in state.get("state", {}).items() if index not in skipped}
    return [
        {
            parameter: saved[index]
            for parameter, index in zip(parameters_of(owner), indices, strict=False)
            if index in saved
        }
        for owner in owners
    ]


def _reuse_groups(loaded: list[dict[str, Any]], before: list[dict[str, Any]]) -> None:
    """Move the loaded hyperparameters into the parameter groups from before the load.

    A load creates new dictionaries, but the script may hold the old ones to set its learning rate.
    """
    for index, (new, old) in enumerate(zip(loaded, before, strict=False)):
        if new is not old:
            old.clear()
            old.update(new)
            loaded[index] = old


def _with_saved_dtypes(loaded: Any, saved: Any, cast: torch.dtype) -> Any:
    """Return the nested state ``loaded``, with the ``saved`` version of each tensor that was cast."""
    if isinstance(loaded, torch.Tensor) and isinstance(saved, torch.Tensor):
        was_cast = loaded.dtype == cast != saved.dtype and loaded.shape == saved.shape
        return saved.detach().to(loaded.device) if was_cast else loaded
    if isinstance(loaded, dict) and isinstance(saved, dict):
        for key in loaded.keys() & saved.keys():
            loaded[key] = _with_saved_dtypes(loaded[key], saved[key], cast)
    elif type(loaded) in (list, tuple) and type(saved) is type(loaded) and len(saved) == len(loaded):
        return type(loaded)(_with_saved_dtypes(*pair, cast) for pair in zip(loaded, saved, strict=True))
    elif isinstance(loaded, str) and isinstance(saved, str):
        return saved  # PyTorch treats a string as a sequence, and garbles it
    return loaded
