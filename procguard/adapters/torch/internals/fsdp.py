"""The private API of FSDP.

A name with ``fsdp1`` is for ``FullyShardedDataParallel``. The others are for ``fully_shard`` (FSDP2).
"""

from __future__ import annotations

from typing import Any

import torch


def fsdp1_shard(module: Any) -> Any:
    """Return this rank's part of the flat parameter of an FSDP1 wrapper, or None if it has none."""
    handle = vars(module).get("_handle")
    return None if handle is None else getattr(handle.flat_param, "_local_shard", handle.flat_param)


def is_fsdp1_flattened(tensor: torch.Tensor) -> bool:
    return getattr(tensor, "_fsdp_flattened", False)


def is_fsdp1_view(value: Any) -> bool:
    """Return whether ``value`` is a view of a flat parameter, which FSDP1 sets as a plain attribute."""
    return isinstance(value, torch.Tensor) and (
        is_fsdp1_flattened(value) or getattr(value._base, "_is_flat_param", False)
    )


def reshard_fsdp1(module: Any) -> None:
    from torch.distributed.fsdp._runtime_utils import _reshard

    handle = vars(module).get("_handle")
    if handle and hasattr(handle.flat_param, "_full_param_padded") and not handle.needs_unshard():
        _reshard(module, handle, True)


def is_fsdp_module(module: Any) -> bool:
    return hasattr(module, "_get_fsdp_state")


def fsdp_parameter_groups(module: Any) -> list[Any]:
    state = module._get_fsdp_state()
    groups = state._fsdp_param_groups if hasattr(state, "_fsdp_param_groups") else [state._fsdp_param_group]
    return [group for group in groups if group is not None]


def fsdp_parameters(group: Any) -> list[Any]:
    # FSDP's ``sharded_param`` references are stale from a load by assignment until the next forward pass.
    return [getattr(param._module_info.module, param._module_info.param_name) for param in group.fsdp_params]
