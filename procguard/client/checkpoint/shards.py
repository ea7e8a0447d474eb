"""DTensors in a state dict. Each rank sends its local shard and the layout; nothing is gathered.

A device mesh holds process groups and cannot be sent, so the receiver rebuilds each DTensor on the matching
mesh of its own state. PyTorch is never imported here: if a DTensor exists, PyTorch is already loaded.
"""

from __future__ import annotations

import sys
from collections import Counter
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
    return shard.wait() if hasattr(shard, "wait") else shard  # an async collective may still be filling it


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


def needs_unpacking(value: Any) -> bool:
    """Return whether a state that contains this value must pass through ``Unpacker``."""
    return is_packed(value) or (_is_optimizer_state(value) and _uses_cuda())


def _uses_cuda() -> bool:
    return "torch" in sys.modules and bool(sys.modules["torch"].cuda.is_initialized())


def _is_optimizer_state(value: Any) -> bool:
    """Return whether ``value`` is an optimizer's state dict.

    ``Unpacker`` overwrites an optimizer's tensors in place. Otherwise ``Optimizer.load_state_dict`` would
    copy the fetched tensors to the device before it frees the old ones.
    """
    return type(value) is dict and value.keys() == {"state", "param_groups"}


class Unpacker:
    """Rebuilds a peer's DTensors, given the values of this rank's own state by path.

    A device may have no room for a second copy of the state. Shards and optimizer tensors that are already on
    the device are therefore reused, and ``write`` copies the peer's values into them.
    """

    def __init__(self, own: dict[str, Any]) -> None:
        self._own = own
        tensors = [value for value in own.values() if is_dtensor(value)]
        self._examples = {_mesh_key(tensor.device_mesh): tensor for tensor in tensors}
        """One of this rank's DTensors for each device mesh."""
        self._placements = {repr(each): each for tensor in tensors for each in tensor.placements}
        self._tensors_per_storage = Counter(
            _memory(value) for value in own.values() if hasattr(value, "untyped_storage")
        )
        """For each storage, the number of this rank's tensors that use it."""
        self._optimizers = tuple(f"{path}state." for path, each in own.items() if _is_optimizer_state(each))
        self._moved: dict[int, Any] = {}
        self._writes: list[tuple[Any, Any]] = []

    def unpack(self, path: str, value: Any) -> Any:
        """Invert ``pack``. Raises ``UsageError`` if this rank shards the tensor differently."""
        own = self._own.get(path)
        theirs = value[_MARKER] if is_packed(value) else _layout(value)
        if own is not None and value is not None and _layout(own) != theirs:
            raise _mismatch(path, theirs, _layout(own))
        if not is_packed(value):
            is_tensor = type(own) is type(value) and hasattr(own, "untyped_storage")
            return (
                self._placed(value, own, value.device)
                if is_tensor and path.startswith(self._optimizers)
                else value
            )
        # Optimizer state does not exist before the first step, so there may be no tensor to compare with.
        api, example = _module(), self._examples.get(value["mesh"])
        if example is None:
            raise _mismatch(path, theirs, "in a state dict without such a mesh")
        common = [api.Replicate(), api.Partial(), api.Partial("avg")]
        common += [api.Shard(dim) for dim in range(len(value["shape"]))]
        known = {repr(each): each for each in common} | self._placements
        if not known.keys() >= set(value["placements"]):
            raise _mismatch(path, theirs, "in a state dict without such placements")
        layout = api.DTensor.from_local(
            value["local"].to("meta"),
            example.device_mesh,
            [known[name] for name in value["placements"]],
            run_check=False,
            shape=sys.modules["torch"].Size(value["shape"]),
            stride=tuple(value["stride"]),
        )
        device = local(example if own is None else own).device  # the CPU if the shard is offloaded
        return distributed_like(layout, self._placed(value["local"], local(own), device))

    def write(self) -> None:
        """Fill the reused shards. Call it once the whole state was unpacked without an error."""
        for own, fetched in self._writes:
            own.copy_(fetched)

    def _placed(self, fetched: Any, own: Any, device: Any) -> Any:
        is_reusable = (
            own is not None and not own.is_cpu and (own.dtype, own.shape) == (fetched.dtype, fetched.shape)
        )
        # Do not reuse a tensor that shares its memory with another: the two may be distinct on the peer.
        if is_reusable and self._tensors_per_storage[_memory(own)] == 1:
            self._writes.append((own.detach(), fetched))
            return own.detach()
        if id(fetched) not in self._moved:  # tied weights arrive as one tensor
            self._moved[id(fetched)] = fetched.to(device)
        return self._moved[id(fetched)]


def _memory(tensor: Any) -> int | None:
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
