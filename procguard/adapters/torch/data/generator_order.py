"""Reproduces the sample order of a ``DistributedSampler``, or of a ``DataLoader`` with a ``generator``."""

from __future__ import annotations

import zlib
from functools import lru_cache
from typing import Any, NamedTuple

import torch
from torch.utils.data import DataLoader

from procguard.adapters.torch.data.batch_order import EPOCH_CACHE_SIZE
from procguard.adapters.torch.data.custom_order import sampler_chain
from procguard.adapters.torch.model.seeding import SEED_MODULUS


def generator_seed(loader: DataLoader[Any]) -> int | None:
    """Return a seed derived from the generator of a loader's sampler, or None if it has no generator."""
    found = (getattr(each, "generator", None) for each in sampler_chain(loader.batch_sampler))
    generator = next((each for each in found if isinstance(each, torch.Generator)), None)
    if generator is None:
        return None
    seed, state = generator.initial_seed(), generator.get_state()
    is_unused = torch.equal(state, torch.Generator(generator.device).manual_seed(seed).get_state())
    return seed % SEED_MODULUS if is_unused else zlib.crc32(state.numpy())


class DistributedOrder(NamedTuple):
    """Shuffles like a ``DistributedSampler`` whose ``set_epoch`` is called in every epoch."""

    size: int
    seed: int

    def of_epoch(self, epoch: int, first: int, end: int) -> list[int]:
        indices: list[int] = _permutation(self.size, self.seed + epoch)[first:end].tolist()
        return indices


@lru_cache(maxsize=EPOCH_CACHE_SIZE)
def _permutation(size: int, seed: int) -> torch.Tensor:
    return torch.randperm(size, generator=torch.Generator().manual_seed(seed), device="cpu")


class GeneratorOrder:
    """Shuffles like ``DataLoader(shuffle=True, generator=torch.Generator().manual_seed(seed))``."""

    def __init__(self, loader: DataLoader[Any], size: int, seed: int) -> None:
        self._size, self._seed = size, seed
        self._seeds_workers = loader.generator is not None
        self._is_persistent = loader.persistent_workers
        self._generator, self._next_epoch = torch.Generator().manual_seed(seed), 0
        self._epochs: dict[int, torch.Tensor] = {}

    def of_epoch(self, epoch: int, first: int, end: int) -> list[int]:
        if epoch not in self._epochs and epoch < self._next_epoch:
            self._generator.manual_seed(self._seed)
            self._next_epoch, self._epochs = 0, {}
        while epoch not in self._epochs:
            self._epochs[self._next_epoch] = self._draw()
            # Cache one extra epoch, because prefetching runs ahead of the current step.
            self._epochs.pop(self._next_epoch - EPOCH_CACHE_SIZE - 1, None)
            self._next_epoch += 1
        indices: list[int] = self._epochs[epoch][first:end].tolist()
        return indices

    def _draw(self) -> torch.Tensor:
        generator = self._generator
        if self._seeds_workers and not (self._is_persistent and self._next_epoch):
            torch.empty((), dtype=torch.int64, device="cpu").random_(generator=generator)
        order = torch.randperm(self._size, generator=generator, device="cpu")
        # RandomSampler draws and discards a second permutation in each epoch. Advance the generator likewise.
        torch.randperm(self._size, generator=generator, device="cpu")
        return order


EpochPermutations = DistributedOrder | GeneratorOrder
"""``of_epoch(epoch, first, end)`` returns that slice of the epoch's permutation of the dataset indices."""
