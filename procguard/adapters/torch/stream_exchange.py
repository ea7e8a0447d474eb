"""Shares the reports of one round of stream reads among all ranks of all replicas.

The number and sizes of the collectives follow from the exchanged values alone. A rank whose position is
outdated, because it has not healed yet, can therefore take part.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from procguard.adapters.torch.loop import loop_of
from procguard.adapters.torch.micro_batches import replica_group


class Update(NamedTuple):
    """What the reader of a lane publishes."""

    samples: int
    is_short: bool
    """The shard had fewer samples than requested, so another round follows."""
    is_finished: bool
    block: int
    offset: int
    state: bytes
    """Empty if the block has not changed."""


def exchange(manager: Any, ranks: int, lanes: int, own: dict[int, Update]) -> dict[int, Update] | None:
    """Return the updates of all lanes, or None on all ranks of this replica if the step has failed."""
    rows = [[0] * (len(Update._fields) + 1) for _ in range(lanes)]
    for lane, update in own.items():
        rows[lane] = [1, *map(int, update[:-1]), len(update.state)]
    table = _maximum(manager, ranks, torch.tensor(rows, dtype=torch.int64).flatten())
    if table is None:
        return None
    rows = table.view(lanes, -1).tolist()
    states = b""
    if any(row[-1] for row in rows):
        padded = b"".join(own[lane].state if lane in own else bytes(row[-1]) for lane, row in enumerate(rows))
        merged = _maximum(manager, ranks, torch.frombuffer(bytearray(padded), dtype=torch.uint8))
        if merged is None:
            return None
        states = merged.numpy().tobytes()
    updates, start = {}, 0
    for lane, (is_present, count, is_short, is_finished, block, offset, length) in enumerate(rows):
        if is_present:
            state = states[start : start + length]
            updates[lane] = Update(count, bool(is_short), bool(is_finished), block, offset, state)
        start += length
    return updates


def _maximum(manager: Any, ranks: int, values: torch.Tensor) -> torch.Tensor | None:
    """Take the maximum over all ranks. Unlike a sum, it tolerates duplicates from tensor-parallel ranks."""
    values = values.to(loop_of(manager).device)
    manager.allreduce(values, "max").wait()
    values = torch.cat([values, values.new_tensor([manager.errored() is not None])])
    if ranks > 1:  # comes second, so that the ranks also agree on a failure
        dist.all_reduce(values, dist.ReduceOp.MAX, group=replica_group())
    values = values.cpu()
    return None if values[-1] else values[:-1]
