"""Lists optimizers' parameters, and recreates the groups that a script added before it was restarted."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch

from procguard.arrays.dtensors import local


def parameters_of(*optimizers: Any) -> list[torch.Tensor]:
    parameters: list[torch.Tensor] = []
    for optimizer in optimizers:
        for group in optimizer.param_groups:
            parameters += group["params"]
    return parameters


def local_tensors(tensors: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    """Replace each DTensor with its local shard. Plain tensors cost no Python call."""
    return [
        tensor if type(tensor) in (torch.Tensor, torch.nn.Parameter) else local(tensor) for tensor in tensors
    ]


def restore_groups(optimizer: Any, groups: Sequence[Sequence[torch.Tensor]]) -> None:
    """Add the missing ``groups``, and make the script's own later ``add_param_group`` of each a no-op.

    The saved state loads only into the same groups. A restarted script may then repeat its call, and PyTorch
    would reject parameters that are already in a group.
    """
    optimizer = getattr(optimizer, "optimizer", optimizer)  # unwraps Accelerate's optimizer
    add = optimizer.add_param_group
    restored = [set(map(id, group)) for group in groups]
    for group in groups:
        add({"params": list(group)})

    def add_param_group(param_group: dict[str, Any], *args: Any, **kwargs: Any) -> Any:
        given = param_group["params"]
        if not isinstance(given, set):  # leave a set as it is, so that PyTorch still rejects it
            given = [given] if isinstance(given, torch.Tensor) else list(given)
            param_group["params"] = given
        identities = {id(entry[1] if isinstance(entry, tuple) else entry) for entry in given}
        if identities in restored:
            restored.remove(identities)
            return None
        return add(param_group, *args, **kwargs)

    optimizer.add_param_group = add_param_group
