"""Converts between DTensors and the full tensors of a checkpoint file. Each conversion is a collective.

The Lightning and Accelerate adapters use this for their frameworks' own checkpoints of a sharded model.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from copy import copy
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from procguard.adapters.torch.model.parallelism import fsdp_modules
from procguard.arrays.dtensors import is_dtensor


def is_sharded(model: nn.Module) -> bool:
    return bool(fsdp_modules(model)) or any(is_dtensor(parameter) for parameter in model.parameters())


def gather(state: Any) -> Any:
    """Replace each DTensor in a nested state with a full CPU tensor on rank 0, and None on other ranks."""
    if is_dtensor(state):
        whole = state.detach().full_tensor()
        return whole.cpu() if dist.get_rank() == 0 else None
    if type(state) is list:
        return [gather(item) for item in state]
    if isinstance(state, dict):
        gathered = {key: gather(value) for key, value in state.items()}
        if any(gathered[key] is not value for key, value in state.items()):
            state = copy(state)  # ``copy`` preserves the dict's type and a state dict's ``_metadata``
            state.update(gathered)
    return state


@contextmanager
def saving_whole(models: Sequence[nn.Module], optimizers: Sequence[Any]) -> Iterator[None]:
    """Apply ``gather`` to the result of every ``state_dict()`` call in this context."""
    with ExitStack() as hooks:
        for owner in (*models, *optimizers):
            hook = owner.register_state_dict_post_hook(lambda _, state, *rest: state.update(gather(state)))
            hooks.enter_context(hook)
        yield


@contextmanager
def loading_whole(models: Sequence[nn.Module], optimizers: Sequence[Any]) -> Iterator[None]:
    """Make ``load_state_dict()`` accept full tensors in place of DTensors in this context."""
    with ExitStack() as hooks:
        for model in filter(is_sharded, models):
            hooks.enter_context(model.register_load_state_dict_pre_hook(_shard_model))
        for optimizer in optimizers:
            hooks.enter_context(optimizer.register_load_state_dict_pre_hook(_shard_optimizer))
        yield


def _shard_model(model: nn.Module, state: dict[str, Any], prefix: str, *rest: Any) -> None:
    for name, own in model.state_dict(prefix=prefix).items():
        if name in state:
            state[name] = _shard_like(own, state[name])


def _shard_optimizer(optimizer: Any, state: dict[str, Any]) -> dict[str, Any]:
    parameters = {
        index: parameter
        for saved, own in zip(state["param_groups"], optimizer.param_groups, strict=False)
        for index, parameter in zip(saved["params"], own["params"], strict=False)
    }
    if not any(map(is_dtensor, parameters.values())):
        return state
    sharded = {
        index: {name: _shard_like(parameters.get(index), value) for name, value in values.items()}
        for index, values in state["state"].items()
    }
    return state | {"state": sharded}


def _shard_like(reference: Any, value: Any) -> Any:
    is_whole = isinstance(value, torch.Tensor) and not is_dtensor(value)
    if not (is_dtensor(reference) and is_whole and value.shape == reference.shape):
        return value
    from torch.distributed.tensor import distribute_tensor  # imported lazily, because it is slow

    return distribute_tensor(value, reference.device_mesh, reference.placements)
