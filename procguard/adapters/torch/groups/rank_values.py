"""Exchanges small values between the ranks of one replica, or of a job without replicas, without pickle."""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist
from msgspec import msgpack


def all_gather_values(value: Any) -> list[Any]:
    """Return each rank's value, in rank order. All ranks of the default process group must call this.

    Use this instead of ``all_gather_object``, which unpickles what it receives. Values may contain None,
    booleans, numbers, strings, lists and dicts. Tuples arrive as lists.
    """
    # The backend configuration has the form "cpu:gloo,cuda:nccl". NCCL cannot send CPU tensors.
    devices = [pair.partition(":")[0] for pair in dist.get_backend_config().split(",")]
    device = "cpu" if "cpu" in devices else devices[0]
    data = msgpack.encode(value)
    lengths = [int(length) for length in _all_gather(torch.tensor([len(data)], device=device))]
    padded = torch.frombuffer(bytearray(data.ljust(max(lengths), b"\0")), dtype=torch.uint8)
    parts = _all_gather(padded.to(device))
    return [
        msgpack.decode(bytes(part[:length].tolist())) for part, length in zip(parts, lengths, strict=True)
    ]


def _all_gather(tensor: torch.Tensor) -> list[torch.Tensor]:
    parts = [torch.empty_like(tensor) for _ in range(dist.get_world_size())]
    dist.all_gather(parts, tensor)
    return parts
