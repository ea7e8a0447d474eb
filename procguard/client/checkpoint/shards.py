"""DTensors in a state dict. Each rank sends its local shard and the layout; nothing is gathered.

A device mesh holds process groups and cannot be sent, so the receiver rebuilds each DTensor on the matching
mesh of its own state. PyTorch is never imported here: a DTensor can only exist once its module is loaded.
"""

from __future__ import annotations

import sys
from typing import Any

from procguard.errors import UsageError

_MARKER = "procguard.shard"


def _module() -> Any:
    return sys.modules.get("torch.distributed.tensor" if _is_public() else "torch.distributed._tensor")


def _is_public() -> bool:
    return hasattr(sys.modules.get("torch.distributed.tensor"), "DTensor")  # since PyTorch 2.5


def is_dtensor(value: Any) -> bool:
    """Return whether ``value`` is a DTensor."""
    return hasattr(value, "placements") and isinstance(value, getattr(_module(), "DTensor", ()))


def local(value: Any) -> Any:
    """Return this rank's shard of a DTensor, sharing its memory, or any other value unchanged."""
    if not is_dtensor(value):
        return value
    with sys.modules["torch"].no_grad():
        shard = value.to_local()
    return shard.wait() if hasattr(shard, "wait") else shard  # the result of an asynchronous collective


def distributed_like(example: Any, shard: Any) -> Any:
    """Invert ``local``: return ``shard`` with the layout of ``example``, on the same device and memory."""
    if not is_dtensor(example):
        return shard
    return type(example)(shard, example._spec, requires_grad=False)  # from_local would undo CPU offloading


def describe_sharding(tensor: Any) -> str:
    """Describe how a tensor is distributed, identically on all ranks."""
    if not is_dtensor(tensor):
        return "not sharded"
    return f"{list(tensor.placements)} on a mesh of shape {list(tensor.device_mesh.shape)}"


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
    """Return whether ``pack`` made this value from a DTensor."""
    return type(value) is dict and _MARKER in value


class Unpacker:
    """Rebuilds a peer's DTensors, given the values of this rank's own state by path."""

    def __init__(self, own: dict[str, Any]) -> None:
        self._own = own
        tensors = [value for value in own.values() if is_dtensor(value)]
        self._meshes = {_mesh_key(tensor.device_mesh): tensor.device_mesh for tensor in tensors}
        self._placements = {repr(each): each for tensor in tensors for each in tensor.placements}

    def unpack(self, path: str, value: Any) -> Any:
        """Invert ``pack``. Raises ``UsageError`` if this rank shards the tensor differently."""
        own = self._own.get(path)
        theirs = value[_MARKER] if is_packed(value) else _layout(value)
        if own is not None and value is not None and _layout(own) != theirs:
            raise _mismatch(path, theirs, _layout(own))
        if not is_packed(value):
            return value
        # Optimizer state does not exist before the first step, so there may be no tensor to compare with.
        api, mesh = _module(), self._meshes.get(value["mesh"])
        if mesh is None:
            raise _mismatch(path, theirs, "in a state dict without such a mesh")
        common = [api.Replicate(), api.Partial(), api.Partial("avg")]
        common += [api.Shard(dim) for dim in range(len(value["shape"]))]
        known = {repr(each): each for each in common} | self._placements
        if not known.keys() >= set(value["placements"]):
            raise _mismatch(path, theirs, "in a state dict without such placements")
        return api.DTensor.from_local(
            value["local"],
            mesh,
            [known[name] for name in value["placements"]],
            run_check=False,
            shape=sys.modules["torch"].Size(value["shape"]),
            stride=tuple(value["stride"]),
        )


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
