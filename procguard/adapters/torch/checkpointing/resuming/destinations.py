"""Chooses the memory into which each saved tensor is read, so that a device holds it only once.

A ``TensorNode`` has the shape, dtype and sharding of a saved tensor, and a ``path`` is the tuple of keys that
leads to it in the state.
"""

from __future__ import annotations

import logging
from typing import Any

import torch

from procguard.adapters.torch.checkpointing.devices import CPU, DeviceMap
from procguard.adapters.torch.checkpointing.host_pages import populated
from procguard.adapters.torch.internals import EXTRA_STATE_SUFFIX
from procguard.adapters.torch.state import subclasses
from procguard.adapters.torch.state.model import ModelState
from procguard.adapters.torch.state.signatures import is_dense
from procguard.arrays.dtensors import is_dtensor
from procguard.errors import UsageError
from procguard.snapshots.format import Devices, KeyPath, TensorNode

_log = logging.getLogger(__name__)


class Destinations:
    """Provides the tensors for one read. ``live`` is always the script's current value, or None."""

    def __init__(self, model: ModelState, devices: Devices | None) -> None:
        self.model = model
        self.devices = DeviceMap(devices, model.parameters.values())
        self._has_warned = False

    def for_tensor(self, node: TensorNode, path: KeyPath, live: Any) -> torch.Tensor:
        """Return the live tensor if it may be overwritten, and otherwise a new one."""
        if self._may_overwrite(node, path, live):
            return live.detach()
        return populated(self._allocate(node, path, live))

    def _allocate(self, node: TensorNode, path: KeyPath, live: Any) -> torch.Tensor:
        parameter = self.model.parameter_at(path)
        like = live if _has_shape(live, node) else parameter
        # The load copies these into live tensors, so they need no device memory of their own.
        if self.model.is_read_to_host(path):
            return on_host(node, like)
        if (sharded := _sharded_like(node, like)) is not None:
            return sharded
        if parameter is not None and node.shape and _has_shape(like, node):
            # Fused optimizers need the strides of the parameter.
            device = self.devices.device_of(node.key, like)
            return torch.empty_like(like, dtype=dtype_named(node.dtype), device=device, requires_grad=False)
        return self._on_device(node, live)

    def for_inner_tensor(self, node: TensorNode, path: KeyPath, live: Any) -> torch.Tensor:
        """Return memory for a part of a tensor subclass, whose layout is unrelated to its parameter's."""
        if self._may_overwrite(node, path, live):
            return live.detach()
        return self._on_device(node, live)

    def _may_overwrite(self, node: TensorNode, path: KeyPath, live: Any) -> bool:
        if not _has_shape(live, node) or live.dtype != dtype_named(node.dtype):
            return False
        # The load would overwrite a parameter and its optimizer state anyway.
        if self.model.parameter_at(path) is not None:
            return True
        # These cannot be written in place. With a stride of 0, several elements share their memory.
        if not is_dense(live) or live.is_inference() or 0 in live.stride():
            return False
        if any(str(part).endswith(EXTRA_STATE_SUFFIX) for part in path):  # ``set_extra_state`` loads it
            return False
        # ``JobState`` lists the other entries whose live tensors a load overwrites or drops anyway.
        return any(path[: len(prefix)] == prefix for prefix in self.model.loaded_in_place)

    def _on_device(self, node: TensorNode, live: Any) -> torch.Tensor:
        device = self.devices.device_of(node.key, live)
        try:
            return torch.empty(node.shape, dtype=dtype_named(node.dtype), device=device)
        except torch.OutOfMemoryError:  # an object that copies its state needs no second one on the device
            if not self._has_warned:
                self._has_warned = True
                _log.warning(
                    "%s has no room for the saved %r, so load_state_dict gets it in host memory. It must "
                    "copy such tensors into its own",
                    device,
                    node.key,
                )
            return on_host(node, None)


def for_attribute(node: TensorNode, live: Any) -> torch.Tensor:
    """Allocate the tensor of a discovered attribute, which ``ObjectDecoder`` copies to its device."""
    return on_host(node, live if _has_shape(live, node) else None)


def on_host(node: TensorNode, like: Any) -> torch.Tensor:
    """Allocate a tensor in host memory. If ``like`` is a DTensor, allocate this rank's shard instead."""
    if (sharded := _sharded_like(node, like)) is not None:
        return sharded
    return torch.empty(node.shape, dtype=dtype_named(node.dtype), device=CPU)


def _has_shape(value: Any, node: TensorNode) -> bool:
    return (
        isinstance(value, torch.Tensor)
        and not subclasses.is_wrapper(value)
        and list(value.shape) == node.shape
    )


def _sharded_like(node: TensorNode, like: Any) -> torch.Tensor | None:
    if not is_dtensor(like):
        return None
    dtype = dtype_named(node.dtype)
    if node.shape and _has_shape(like, node):
        return torch.empty_like(like, dtype=dtype, requires_grad=False)
    # The tensor is not shaped like its parameter, as with a factored optimizer, so use its saved sharding.
    if node.sharding is None:
        return None
    from torch.distributed.tensor import Replicate, Shard, empty

    mesh = like.device_mesh
    sharding = node.sharding if len(node.sharding) == mesh.ndim else [None] * mesh.ndim
    placements = [Replicate() if dimension is None else Shard(dimension) for dimension in sharding]
    return empty(node.shape, dtype=dtype, device_mesh=mesh, placements=placements)


def dtype_named(name: str) -> torch.dtype:
    dtype = vars(torch).get(name)
    if not isinstance(dtype, torch.dtype):
        raise UsageError(f"it has tensors of dtype {name!r}, which this version of PyTorch lacks")
    return dtype
