"""Helpers for DTensors. This module never imports PyTorch: if a DTensor exists, PyTorch is already loaded."""

from __future__ import annotations

import sys
from typing import Any


def dtensor_module() -> Any:
    """Return the module that defines ``DTensor``, or None if it has not been imported."""
    return sys.modules.get(
        "torch.distributed.tensor" if _has_public_dtensor_api() else "torch.distributed._tensor"
    )


def _has_public_dtensor_api() -> bool:
    return hasattr(sys.modules.get("torch.distributed.tensor"), "DTensor")  # since PyTorch 2.5


def is_dtensor(value: Any) -> bool:
    return hasattr(value, "placements") and isinstance(value, getattr(dtensor_module(), "DTensor", ()))


def local(value: Any) -> Any:
    """Return a view of a DTensor's local shard. Other values are returned unchanged."""
    if not is_dtensor(value):
        return value
    with sys.modules["torch"].no_grad():
        shard = value.to_local()
    return shard.wait() if hasattr(shard, "wait") else shard  # an async collective may still be writing to it


def distributed_like(example: Any, shard: Any) -> Any:
    """If ``example`` is a DTensor, wrap ``shard`` in a DTensor with the same layout, without copying."""
    if not is_dtensor(example):
        return shard
    return type(example)(shard, example._spec, requires_grad=False)  # from_local would undo CPU offloading


def describe_sharding(tensor: Any) -> str:
    """Describe a tensor's placements and mesh shape. The result is the same on all ranks."""
    if not is_dtensor(tensor):
        return "not sharded"
    return f"{list(tensor.placements)} on a mesh of shape {list(tensor.device_mesh.shape)}"
