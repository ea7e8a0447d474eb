"""Keeps ``ElasticLoader`` from dividing a sampler among a replica's ranks if it has divided itself.

A script's own sampler may already give each rank different batches. The ranks detect that by comparing
checksums of their first batches. Each batch is then repeated once per rank, so that whichever copy
``ElasticLoader`` assigns to a rank is the right one.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from itertools import islice
from typing import Any

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

from procguard.adapters.torch.groups.rank_values import all_gather_values
from procguard.adapters.torch.model.seeding import seeded
from procguard.adapters.torch.replicas.data.custom_order import (
    CustomOrder,
    RankShare,
    WholeSteps,
    sampler_chain,
)
from procguard.adapters.torch.replicas.data.indexed_source import (
    split_batch_sampler,
    standard_shuffle,
    with_sampling,
)
from procguard.errors import UsageError

COMPARED_BATCHES = 64


class RankBatches(RankShare):
    """Yields each of this rank's batches once per rank, so that dividing them returns the rank's own."""

    def __init__(self, batches: Any, ranks: int) -> None:
        self.batch_sampler = batches
        self.ranks = ranks

    def __len__(self) -> int:
        return len(self.batch_sampler) * self.ranks

    def __iter__(self) -> Iterator[list[int]]:
        return (list(batch) for batch in self.batch_sampler for _ in range(self.ranks))


def with_rank_batches(loader: Any, ranks: int) -> Any:
    """Return ``loader``, or a copy with ``RankBatches`` if the ranks draw different ones. Collective."""
    if ranks == 1 or not (dist.is_initialized() and _has_own_order(loader)):
        return loader
    batches = loader.batch_sampler
    checksums, lengths = zip(*all_gather_values([_checksum(batches), len(batches)]), strict=True)
    if len(set(checksums)) == 1:
        return loader
    if len(set(lengths)) > 1:
        raise UsageError(
            f"{type(batches).__name__} gives the ranks different numbers of batches ({list(lengths)}); pad "
            "or cut their shares to one length"
        )
    return with_sampling(loader, batch_sampler=RankBatches(batches, ranks))


def _has_own_order(loader: Any) -> bool:
    """Return whether the sampler is the script's own. Those of PyTorch and ProcGuard need no comparison."""
    if not isinstance(loader, DataLoader) or isinstance(loader.dataset, IterableDataset):
        return False
    batches = loader.batch_sampler
    if not hasattr(batches, "__len__") or isinstance(batches, (CustomOrder, RankShare, WholeSteps)):
        return False
    sampler, batch_size = split_batch_sampler(batches)
    is_standard = batch_size is not None and standard_shuffle(sampler, loader.dataset) is not None
    return hasattr(sampler, "__len__") and not (is_standard or type(sampler) is DistributedSampler)


def _checksum(batches: Any) -> int:
    """Return a checksum of a batch sampler's first batches.

    Draw with one seed on all ranks, so that only a dependence on the rank makes a difference.
    """
    found = [getattr(layer, "generator", None) for layer in sampler_chain(batches)]
    states = {
        generator: generator.get_state() for generator in found if isinstance(generator, torch.Generator)
    }
    try:
        for generator in states:
            generator.manual_seed(0)
        with seeded(0):
            return zlib.crc32(repr([list(batch) for batch in islice(batches, COMPARED_BATCHES)]).encode())
    finally:
        for generator, state in states.items():
            generator.set_state(state)
