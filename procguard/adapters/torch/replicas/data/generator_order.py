"""Reproduces the sample order of a ``DistributedSampler``, or of a ``DataLoader`` with a ``generator``.

``ElasticSampler.follow`` uses these orders, so that a job with replicas shuffles as the original script does.
Unlike PyTorch's samplers, they can return any slice of any epoch.
"""

from __future__ import annotations

import base64
import zlib
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.utils.data import DataLoader

from procguard.adapters.torch.model.seeding import SEED_MODULUS
from procguard.adapters.torch.replicas.data.batch_order import EPOCH_CACHE_SIZE
from procguard.adapters.torch.replicas.data.batch_schedule import BatchSchedule
from procguard.adapters.torch.replicas.data.custom_order import sampler_chain
from procguard.adapters.torch.replicas.loop.state import loop_of
from procguard.errors import UsageError


def generator_seed(loader: DataLoader[Any]) -> int | None:
    """Return a seed derived from the generator of a loader's sampler, or None if it has no generator."""
    found = (getattr(layer, "generator", None) for layer in sampler_chain(loader.batch_sampler))
    generator = next((generator for generator in found if isinstance(generator, torch.Generator)), None)
    if generator is None:
        return None
    seed = generator.initial_seed()
    state = generator.get_state()
    # The seed of an unused generator reproduces the script's order. It no longer describes a used generator,
    # so the state is hashed instead.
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


class EpochStarts:
    """Records the state of an order's generators at the start of a recent epoch, in ``Loop.order_states``.

    Each epoch of such an order depends on all earlier ones. A resumed or healed replica continues from the
    record, instead of drawing them again.
    """

    def __init__(self, schedule: BatchSchedule) -> None:
        self._schedule = schedule
        self._recorded = loop_of(schedule.manager).order_states
        self._ahead: dict[int, torch.Tensor] = {}
        """The states that are not recorded yet, because only prefetching has reached their epoch."""

    def add(self, order: str, epoch: int, state: torch.Tensor) -> None:
        self._ahead[epoch] = state
        for reached in sorted(epoch for epoch in self._ahead if epoch <= self._schedule.epoch):
            reached_state = self._ahead.pop(reached)
            self._recorded[order] = reached, base64.b64encode(reached_state.numpy()).decode()

    def find(self, order: str, after: int, up_to: int) -> tuple[int, torch.Tensor] | None:
        """Return the recorded epoch and its state, if the epoch is in this range."""
        epoch, state = self._recorded.get(order, (0, ""))
        if not after < epoch <= up_to:
            return None
        return epoch, torch.frombuffer(bytearray(base64.b64decode(state)), dtype=torch.uint8)


class GeneratorOrder:
    """Shuffles like ``DataLoader(shuffle=True, generator=torch.Generator().manual_seed(seed))``.

    Args:
        schedule: the loader's schedule, or just the dataset's size, which may also be passed as ``size``.
            Without a schedule, the order draws all earlier epochs again after a resume.
    """

    def __init__(
        self,
        loader: DataLoader[Any],
        schedule: BatchSchedule | int | None = None,
        seed: int | None = None,
        *,
        size: int | None = None,
    ) -> None:
        extent = size if schedule is None else schedule
        if seed is None or extent is None or (schedule is not None and size is not None):
            raise UsageError(
                f"GeneratorOrder got schedule={schedule!r}, size={size!r} and seed={seed!r}; pass a seed, "
                "and either a schedule or a size"
            )
        self._seed = seed
        self._starts = None
        if isinstance(extent, (int, np.integer)):
            self._size = int(extent)
        else:
            self._size = extent.order.dataset_size
            self._starts = EpochStarts(extent)
        self._seeds_workers = loader.generator is not None
        self._is_persistent = loader.persistent_workers
        self._generator = torch.Generator().manual_seed(seed)
        self._next_epoch = 0
        self._epochs: dict[int, torch.Tensor] = {}
        self._key = f"{seed}-{self._size}-{self._seeds_workers:d}-{self._is_persistent:d}"

    def of_epoch(self, epoch: int, first: int, end: int) -> list[int]:
        if epoch not in self._epochs:
            self._seek(epoch)
        while epoch not in self._epochs:
            if self._starts:
                self._starts.add(self._key, self._next_epoch, self._generator.get_state())
            self._epochs[self._next_epoch] = self._draw()
            # Cache one extra epoch, because prefetching runs ahead of the current step.
            self._epochs.pop(self._next_epoch - EPOCH_CACHE_SIZE - 1, None)
            self._next_epoch += 1
        indices: list[int] = self._epochs[epoch][first:end].tolist()
        return indices

    def _seek(self, epoch: int) -> None:
        """Move the generator to the latest known start of an epoch that is not after ``epoch``."""
        if epoch < self._next_epoch:
            self._generator.manual_seed(self._seed)
            self._next_epoch = 0
            self._epochs = {}
        if self._starts and (found := self._starts.find(self._key, self._next_epoch, epoch)):
            self._next_epoch, state = found
            self._epochs = {}
            self._generator.set_state(state)

    def _draw(self) -> torch.Tensor:
        generator = self._generator
        if self._seeds_workers and not (self._is_persistent and self._next_epoch):
            # A DataLoader draws its workers' base seed from the same generator.
            torch.empty((), dtype=torch.int64, device="cpu").random_(generator=generator)
        order = torch.randperm(self._size, generator=generator, device="cpu")
        # RandomSampler draws and discards a second permutation in each epoch. Advance the generator likewise.
        torch.randperm(self._size, generator=generator, device="cpu")
        return order


EpochPermutations = DistributedOrder | GeneratorOrder
"""``of_epoch(epoch, first, end)`` returns that slice of the epoch's permutation of the dataset indices."""
