"""Loads optimizer state without changing its dtypes, and combines the states of several optimizers."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any

import torch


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


def load_optimizer_state(optimizer: Any, state: dict[str, Any], converted: Collection[int] = ()) -> None:
    """Call ``load_state_dict``, and undo its conversion of all state to the dtype of the parameter.

    That would round the float32 master weights of a bfloat16 model, for example. ``converted`` lists the
    indices of parameters whose own dtype has changed, and whose state must follow.
    """
    indices = [index for group in state.get("param_groups", ()) for index in group["params"]]
    saved = {index: values for index, values in state.get("state", {}).items() if index not in converted}
    groups = [list(inner.param_groups) for inner in optimizers_in(optimizer)]
    optimizer.load_state_dict(state)
    for inner, before in zip(optimizers_in(optimizer), groups, strict=True):
        _reuse_groups(inner.param_groups, before)
    owners = [
        (inner, parameter)
        for inner in optimizers_in(optimizer)
        for group in inner.param_groups
        for parameter in group["params"]
    ]
    for index, (owner, parameter) in zip(indices, owners, strict=False):
        if index in saved and parameter in owner.state:
            owner.state[parameter] = _with_saved_dtypes(owner.state[parameter], saved[index], parameter.dtype)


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
        return saved.detach().to(loaded.device, copy=True) if was_cast else loaded
    if isinstance(loaded, dict) and isinstance(saved, dict):
        for key in loaded.keys() & saved.keys():
            loaded[key] = _with_saved_dtypes(loaded[key], saved[key], cast)
    elif type(loaded) in (list, tuple) and type(saved) is type(loaded) and len(saved) == len(loaded):
        return type(loaded)(_with_saved_dtypes(*pair, cast) for pair in zip(loaded, saved, strict=True))
    elif isinstance(loaded, str) and isinstance(saved, str):
        return saved  # PyTorch treats a string as a sequence, and garbles it
    return loaded
