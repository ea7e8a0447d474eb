"""Transfers DTensors to a replica that heals (loads a peer's state).

Each rank sends its local shard and the layout; nothing is gathered. A device mesh holds process groups and
cannot be serialized, so the receiver rebuilds each DTensor on its own equivalent mesh. ``TrainState`` calls
``pack`` on the sender, and uses an ``Unpacker`` on the receiver.

This module never imports PyTorch: if a DTensor exists, PyTorch is already loaded.
"""

from __future__ import annotations

import sys
from collections import Counter
from typing import Any

from procguard.arrays.dtensors import (
    describe_sharding,
    distributed_like,  # release 13b36b59 defined it here
    dtensor_module,
    is_dtensor,
    local,
)
from procguard.errors import UsageError

_MARKER = "procguard.shard"


def pack(path: str, value: Any) -> Any:
    """Replace a DTensor with plain data that any checkpoint transport can send."""
    if not is_dtensor(value):
        return value
    return {
        _MARKER: _layout(value),
        "mesh": _mesh_key(value.device_mesh),
        "placements": [repr(placement) for placement in value.placements],
        "shape": list(value.shape),
        "stride": list(value.stride()),
        "local": local(value),
    }


def is_packed(value: Any) -> bool:
    return type(value) is dict and _MARKER in value


def needs_unpacking(value: Any) -> bool:
    """Return whether a value is a packed DTensor, or optimizer state whose GPU tensors can be reused."""
    return is_packed(value) or (_is_optimizer_state(value) and _uses_cuda())


def _uses_cuda() -> bool:
    return "torch" in sys.modules and bool(sys.modules["torch"].cuda.is_initialized())


def _is_optimizer_state(value: Any) -> bool:
    return type(value) is dict and value.keys() == {"state", "param_groups"}


class Unpacker:
    """Converts a state received from a peer back into DTensors.

    A GPU may have no room for a second copy of the state, so the shards and optimizer tensors that are
    already on the GPU are overwritten in place. Otherwise ``Optimizer.load_state_dict`` would allocate the
    new tensors before it frees the old ones.

    Args:
        local_state: this rank's current state, flattened into a mapping from key path to value.
    """

    def __init__(self, local_state: dict[str, Any]) -> None:
        self._local_state = local_state
        tensors = [value for value in local_state.values() if is_dtensor(value)]
        self._dtensor_by_mesh = {_mesh_key(tensor.device_mesh): tensor for tensor in tensors}
        self._placements = {
            repr(placement): placement for tensor in tensors for placement in tensor.placements
        }
        self._tensors_per_storage = Counter(
            _device_storage_ptr(value) for value in local_state.values() if hasattr(value, "untyped_storage")
        )
        self._optimizer_path_prefixes = tuple(
            f"{path}state." for path, value in local_state.items() if _is_optimizer_state(value)
        )
        self._device_copies: dict[int, Any] = {}
        self._writes: list[tuple[Any, Any]] = []

    def unpack(self, path: str, value: Any) -> Any:
        """Invert ``pack``. Raises ``UsageError`` if this rank shards the tensor differently."""
        own = self._local_state.get(path)
        theirs = value[_MARKER] if is_packed(value) else _layout(value)
        if own is not None and value is not None and _layout(own) != theirs:
            raise _mismatch(path, theirs, _layout(own))
        if not is_packed(value):
            is_tensor = type(own) is type(value) and hasattr(own, "untyped_storage")
            if is_tensor and path.startswith(self._optimizer_path_prefixes):
                return self._reuse_or_move(value, own, value.device)
            return value
        # Optimizer state is created lazily, so this rank may have no tensor at this path yet.
        api = dtensor_module()
        example = self._dtensor_by_mesh.get(value["mesh"])
        if example is None:
            raise _mismatch(path, theirs, "in a state dict without such a mesh")
        # Placements arrive as their ``repr``, so look them up among the usual ones and this rank's own.
        common = [api.Replicate(), api.Partial(), api.Partial("avg")]
        common += [api.Shard(dim) for dim in range(len(value["shape"]))]
        known = {repr(placement): placement for placement in common} | self._placements
        if not known.keys() >= set(value["placements"]):
            raise _mismatch(path, theirs, "in a state dict without such placements")
        # Build only the layout here, because ``from_local`` would move a shard that is offloaded to the CPU.
        layout = api.DTensor.from_local(
            value["local"].to("meta"),
            example.device_mesh,
            [known[name] for name in value["placements"]],
            run_check=False,
            shape=sys.modules["torch"].Size(value["shape"]),
            stride=tuple(value["stride"]),
        )
        device = local(example if own is None else own).device  # CPU if the shard is offloaded
        return distributed_like(layout, self._reuse_or_move(value["local"], local(own), device))

    def write(self) -> None:
        """Copy the peer's values into the reused tensors.

        Call it once, after the whole state is unpacked, so that a mismatch leaves this rank's state intact.
        """
        for own, fetched in self._writes:
            own.copy_(fetched)

    def _reuse_or_move(self, fetched: Any, own: Any, device: Any) -> Any:
        """Return ``own`` if ``write`` can fill it from ``fetched``, or else ``fetched`` on ``device``."""
        is_reusable = (
            own is not None and not own.is_cpu and (own.dtype, own.shape) == (fetched.dtype, fetched.shape)
        )
        # Do not overwrite tensors that share a storage, because they may be separate tensors on the peer.
        if is_reusable and self._tensors_per_storage[_device_storage_ptr(own)] == 1:
            self._writes.append((own.detach(), fetched))
            return own.detach()
        if id(fetched) not in self._device_copies:  # tied weights arrive as one tensor
            self._device_copies[id(fetched)] = fetched.to(device)
        return self._device_copies[id(fetched)]


def _device_storage_ptr(tensor: Any) -> int | None:
    shard = local(tensor)
    return None if shard.is_cpu else shard.untyped_storage().data_ptr()


def _mesh_key(mesh: Any) -> str:
    return repr((tuple(mesh.shape), mesh.mesh_dim_names, tuple(mesh.get_coordinate() or ())))


def _layout(value: Any) -> str:
    sharding = describe_sharding(value)
    return f"of shape {list(value.shape)} with {sharding}" if is_dtensor(value) else sharding


def _mismatch(path: str, theirs: str, ours: str) -> UsageError:
    return UsageError(
        f"cannot heal {path.strip('.')!r}: it is {theirs} on the peer, but {ours} on this replica; "
        "use the same device mesh and sharding on all replicas"
    )
