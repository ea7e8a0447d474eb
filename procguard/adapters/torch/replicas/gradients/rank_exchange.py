"""Hierarchical all-reduce of gradient buckets, for replicas with several ranks.

Each bucket is reduce-scattered within the replica, all-reduced shard by shard across replicas, and then
all-gathered within the replica.

A rank runs all intra-replica collectives even after it has detected a failure. The other ranks may not have
detected the failure yet, and would hang in any collective that this rank skipped.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist

from procguard.adapters.torch.groups.completion import Waiting
from procguard.arrays.complex_views import as_real
from procguard.system.cuda.threads import private_stream

BUCKETS_IN_FLIGHT = 3
"""The pipeline depth: bucket 0 is all-gathered when bucket 3 starts. This keeps the network busy."""


@dataclass
class _BucketInFlight:
    flat: torch.Tensor
    allreduce_shard: Callable[[torch.Tensor], Any]
    scatter: Any
    received: torch.Tensor | None = None
    """With Gloo, the all-to-all output: every rank's version of this rank's shard, not yet summed."""
    work: Any = None


class RankExchange:
    """Pipelines the buckets of one backward pass. With NCCL, only a side stream waits for the ranks.

    ``Reduction`` calls ``start`` for each full bucket, and ``finish`` after the last. The context ``waiting``
    tells the Manager that this rank waits for others, so that the time does not count as its compute time.
    """

    def __init__(self, group: Any, device: torch.device, waiting: Waiting) -> None:
        self._group = group
        self._waiting = waiting
        self._size = group.size()
        self._rank = group.rank()
        self._stream = private_stream(device.index, "rank exchange") if device.type == "cuda" else None
        self._uses_nccl = device.type == "cuda" and "nccl" in dist.get_backend_config(group)
        self._scattering: deque[_BucketInFlight] = deque()
        self._averaging: deque[_BucketInFlight] = deque()
        self._gathers: list[Any] = []

    def start(self, flat: torch.Tensor, allreduce_shard: Callable[[torch.Tensor], Any]) -> None:
        """Start a bucket's reduce-scatter, and advance the earlier buckets.

        ``flat`` must divide evenly among the ranks. ``allreduce_shard`` returns a ``Work`` or None.
        """
        with self._in_side_stream():
            if self._uses_nccl:
                scatter = getattr(dist, "reduce_scatter_single", None) or dist.reduce_scatter_tensor
                work = scatter(self._local_shard(flat), flat, group=self._group, async_op=True)
                self._scattering.append(_BucketInFlight(flat, allreduce_shard, work))
            else:  # use all-to-all, because Gloo implements reduce-scatter as a full all-reduce
                received = torch.empty_like(flat)
                work = dist.all_to_all_single(received, flat, group=self._group, async_op=True)
                self._scattering.append(_BucketInFlight(flat, allreduce_shard, work, received))
            # A wait for NCCL blocks only the stream. A wait for Gloo blocks the backward pass, so its newest
            # reduce-scatter stays in flight.
            while len(self._scattering) > (0 if self._uses_nccl else 1):
                self._average_next()
            if len(self._scattering) + len(self._averaging) > BUCKETS_IN_FLIGHT:
                self._gather_next()

    def poll(self) -> None:
        """Start the all-reduce of a bucket whose reduce-scatter has finished. Does not wait."""
        if self._scattering and self._scattering[0].scatter.is_completed():
            with self._in_side_stream():
                self._average_next()

    def finish(self) -> None:
        """Run the remaining stages. On a GPU, make the current stream wait for them."""
        with self._in_side_stream():
            while self._scattering:
                self._average_next()
            while self._averaging:
                self._gather_next()
            while self._gathers:
                self._wait(self._gathers.pop())
        if self._stream is not None:
            torch.cuda.current_stream(self._stream.device).wait_stream(self._stream)

    def _local_shard(self, flat: torch.Tensor) -> torch.Tensor:
        return flat.view(self._size, -1)[self._rank]

    def _average_next(self) -> None:
        transit = self._scattering.popleft()
        self._wait(transit.scatter)
        part = self._local_shard(transit.flat)
        if transit.received is not None:
            first, second, *others = transit.received.view(self._size, -1)
            torch.add(first, second, out=part)
            for other in others:
                part += other
        transit.scatter = None
        transit.received = None
        self._averaging.append(transit)
        transit.work = transit.allreduce_shard(part)

    def _gather_next(self) -> None:
        transit = self._averaging.popleft()
        if transit.work is not None:
            transit.work.synchronize()
        if self._uses_nccl:
            gather = getattr(dist, "all_gather_single", None) or dist.all_gather_into_tensor
            shard = self._local_shard(transit.flat)
            self._gathers.append(gather(transit.flat, shard, self._group, async_op=True))
            return
        # Broadcast each shard instead of using Gloo's all-gather, which copies the data twice.
        for rank, part in enumerate(transit.flat.view(self._size, -1)):
            source = dist.get_global_rank(self._group, rank)
            self._gathers.append(dist.broadcast(as_real(part), source, self._group, async_op=True))

    def _wait(self, work: Any) -> None:
        with nullcontext() if self._uses_nccl or work.is_completed() else self._waiting():
            work.wait()

    @contextmanager
    def _in_side_stream(self) -> Iterator[None]:
        if self._stream is None:
            yield
            return
        self._stream.wait_stream(torch.cuda.current_stream(self._stream.device))
        with torch.cuda.stream(self._stream):
            yield
