"""Takes tensor subclasses apart and rebuilds them through PyTorch's flatten protocol, without pickle.

torchao keeps quantized weights and low-bit optimizer state in such tensors. A saved class is looked up among
those that the script has loaded, and is never imported.

A *wrapper* is such a tensor. It consists of *inner* tensors, and a *context* of other values.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import torch

from procguard.adapters.torch import internals
from procguard.adapters.torch.state.values import TYPE_KEY, Decoder, Encoder, tag_of
from procguard.arrays.dtensors import distributed_like, is_dtensor, local
from procguard.errors import UsageError

TAG = "tensor subclass"
INNER_KEY = "tensors"
_LIVE = "live value"
"""Replaces a value of the context that cannot be stored, such as a function."""


def is_wrapper(value: Any) -> bool:
    """Return whether ``value``, or its shard if it is a DTensor, keeps its data in other tensors."""
    if not hasattr(type(value), "__tensor_flatten__"):
        return False
    shard = internals.shard_and_spec(value)[0] if is_dtensor(value) else value
    if type(shard) is not torch.Tensor:  # ``local`` is slow, but unwraps the result of a pending collective
        shard = local(value)
    return hasattr(type(shard), "__tensor_unflatten__") and not shard.is_nested


def inner_tensors(tensor: Any) -> dict[str, Any]:
    shard = local(tensor)
    return {name: getattr(shard, name) for name in shard.__tensor_flatten__()[0]}


def plain_tensors(tensor: Any) -> Iterator[torch.Tensor]:
    """Yield the tensors that hold the data of any tensor."""
    if not is_wrapper(tensor):
        yield tensor
        return
    for inner in inner_tensors(tensor).values():
        yield from plain_tensors(inner)


def flatten(tensor: Any) -> dict[str, Any]:
    """Return the record of a wrapper. It shares the memory of the inner tensors."""
    shard = local(tensor)
    encoder = _ContextEncoder()
    return {
        TYPE_KEY: TAG,
        "class": _name_of(type(shard)),
        "shape": list(shard.shape),
        "stride": list(shard.stride()),
        "place": _place_of(tensor),
        "context": encoder.encode(shard.__tensor_flatten__()[1]),
        "context_classes": sorted(encoder.classes),
        INNER_KEY: inner_tensors(tensor),
    }


def unflatten(record: dict[str, Any], live: Any, parameter: Any) -> Any:
    """Rebuild a wrapper. ``live`` is the script's current value, and ``parameter`` the one it belongs to.

    Either may be None. Raises ``UsageError`` if the record does not fit this job.
    """
    like = live if isinstance(live, torch.Tensor) else parameter
    if record["place"] is not None and record["place"] != _place_of(like):
        raise UsageError(
            f"it holds shards of a {record['class']}, which cannot be divided among the ranks in another way"
        )
    kind, context = class_and_context(record, live)
    shape = torch.Size(record["shape"])
    stride = tuple(record["stride"])
    shard = kind.__tensor_unflatten__(record[INNER_KEY], context, shape, stride)
    return shard if record["place"] is None else distributed_like(like, shard)


def class_and_context(record: dict[str, Any], live: Any) -> tuple[Any, Any]:
    """Return what ``unflatten`` needs besides the inner tensors, or raise ``UsageError``."""
    name = record["class"]
    live_context = None
    if is_wrapper(live) and _name_of(kind := type(local(live))) == name:
        live_context = local(live).__tensor_flatten__()[1]
    elif (kind := _loaded_subclass(name)) is None:
        raise UsageError(f"it holds a {name}, which the script has not imported")
    decoder = _ContextDecoder([live_context, *map(_loaded_class, record["context_classes"])])
    try:
        return kind, decoder.decode(record["context"], live_context)
    except LookupError as error:
        raise UsageError(
            f"the context of a {name} holds a {error.args[0]}; let __tensor_flatten__ return only plain "
            "values, enums and dataclasses"
        ) from None


def describe(value: Any) -> str:
    """Describe how a tensor, or its saved form, holds its data."""
    record = flatten(value) if is_wrapper(value) else value
    if tag_of(record) != TAG:
        return "a plain tensor"
    inner = (
        f"{name} ({describe(inner)})" if is_wrapper(inner) or tag_of(inner) else f"{name} {list(inner.shape)}"
        for name, inner in record[INNER_KEY].items()
    )
    return f"a {record['class'].rpartition(':')[2]} of {', '.join(inner)}"


class _ContextEncoder(Encoder):
    def __init__(self) -> None:
        self.classes: set[str] = set()

    def encode_instance(self, value: Any, convert: Callable[[Any], Any]) -> Any:
        if isinstance(value, (torch.Tensor, np.ndarray, np.generic)):
            return value
        self.classes.add(_name_of(type(value)))
        return super().encode_instance(value, convert)

    def unsupported(self, value: Any) -> Any:
        return {TYPE_KEY: _LIVE, "class": type(value).__name__}


class _ContextDecoder(Decoder):
    def decode_instance(self, tag: str, saved: dict[str, Any], live: Any) -> Any:
        if tag != _LIVE:
            return super().decode_instance(tag, saved, live)
        if live is None:
            raise LookupError(saved["class"])
        return live


def _place_of(tensor: Any) -> str | None:
    """Describe this rank's place in a DTensor's mesh, or return None for another tensor.

    The inner tensors do not follow a DTensor's placements, so only the same rank can use them.
    """
    if not is_dtensor(tensor):
        return None
    mesh = tensor.device_mesh
    return f"{list(mesh.get_coordinate())} of {list(mesh.shape)}"


def _name_of(kind: type) -> str:
    return f"{kind.__module__}:{kind.__qualname__}"


def _loaded_subclass(name: str) -> Any:
    pending: list[type] = [torch.Tensor]
    for kind in pending:
        if _name_of(kind) == name:
            return kind
        pending += kind.__subclasses__()
    return None


def _loaded_class(name: str) -> Any:
    module, _, path = name.partition(":")
    found = sys.modules.get(module)
    for part in path.split("."):
        found = getattr(found, "__dict__", {}).get(part)
    return found if isinstance(found, type) else None
