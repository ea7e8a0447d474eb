"""Exchanges values among all ranks of all replicas within a step. The result is None if the step fails.

Between replicas, there is only an all-reduce. To gather, each rank therefore fills its own slice of a zeroed
tensor, and all take the maximum.
"""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist

from procguard.adapters.torch.replicas.data.micro_batches import replica_group
from procguard.adapters.torch.replicas.loop.state import loop_of


def job_maximum(manager: Any, ranks_per_replica: int, values: torch.Tensor) -> torch.Tensor | None:
    """Return the elementwise maximum over the job. ``SUM`` would double-count tensor-parallel ranks.

    The reduction within the replica includes an error flag, so that all its ranks return None together.
    """
    values = values.to(loop_of(manager).device)
    manager.allreduce(values, "max").wait()
    values = torch.cat([values, values.new_tensor([manager.errored() is not None])])
    if ranks_per_replica > 1:
        dist.all_reduce(values, dist.ReduceOp.MAX, group=replica_group())
    values = values.cpu()
    return None if values[-1] else values[:-1]


def gather_bytes(manager: Any, rank: int, ranks: int, content: bytes) -> list[list[bytes]] | None:
    """Return every ``content``, by participating rank of the replica and then by rank."""
    replica = manager.participating_rank()
    own = torch.zeros(manager.num_participants() * ranks, dtype=torch.int64, device="cpu")
    if replica is not None:
        own[replica * ranks + rank] = len(content)
    if (lengths := job_maximum(manager, ranks, own)) is None:
        return None
    sizes = [*lengths.tolist(), 1]  # a collective needs at least one element
    own = torch.zeros(sum(sizes), dtype=torch.uint8, device="cpu")
    if replica is not None and content:
        part = torch.frombuffer(bytearray(content), dtype=torch.uint8)
        own.split(sizes)[replica * ranks + rank].copy_(part)
    if (merged := job_maximum(manager, ranks, own)) is None:
        return None
    parts = [piece.numpy().tobytes() for piece in merged.split(sizes)[:-1]]
    return [parts[start : start + ranks] for start in range(0, len(parts), ranks)]
