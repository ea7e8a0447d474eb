"""Lets a user's sampler define the order. Every rank draws the whole epoch, so that it can load any batch.

To *draw* an epoch is to run the sampler to its end, with seeds that depend only on the job's seed and the
epoch. All ranks therefore get the same indices. ``ElasticSampler`` then looks up each batch by its position.
Only a very long ``RandomSampler`` with replacement is drawn in blocks instead.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Iterator, Sequence, Sized
from itertools import chain
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.utils.data import RandomSampler

from procguard.adapters.torch.model.seeding import derived_seed, seeded
from procguard.adapters.torch.replicas.data.batch_order import EPOCH_CACHE_SIZE, BatchOrder, BatchPosition
from procguard.errors import UsageError

LAZY_LENGTH_THRESHOLD = 1 << 28
"""A longer ``RandomSampler`` with replacement is drawn lazily, in blocks."""
LENGTH_MAX = 1 << 32
"""The limit for any other sampler, whose epoch must fit in memory."""
LAZY_BLOCK_SIZE = 1 << 12


class _Epoch(NamedTuple):
    indices: Any
    bounds: Any
    """For a batch sampler, batch ``i`` is ``indices[bounds[i]:bounds[i + 1]]``. Otherwise None."""

    def checksum(self) -> int:
        return zlib.crc32(self.indices, 0 if self.bounds is None else zlib.crc32(self.bounds))


class WholeSteps:
    """Marks a batch sampler whose batches each count as ``batch_size`` samples, even if they are shorter.

    Lightning's ``DDPBatches`` is one: it reproduces a DDP job's batches, including an epoch's short last
    ones.
    """

    batch_size: int


class RankShare:
    """Marks a wrapper around a sampler that has already divided the data among ``ranks``.

    Such a sampler is normally rejected, because ``ElasticLoader`` would divide its output again.
    ``RankBatches`` makes that harmless: with two ranks, it yields each batch twice, and the rank gets one of
    the copies.
    """

    ranks: int


class CustomOrder:
    """Gives random access to a sampler's output in any epoch. Pass ``batch_size=None`` for a batch sampler.

    Attributes:
        batch_size: for a batch sampler, the size of the largest batch in the first epoch.
        length: ``len(sampler)``, which counts batches for a batch sampler, and otherwise samples.
        has_equal_batches: whether every batch counts as ``batch_size`` samples.
        size: the number of samples per epoch. For a batch sampler, this is ``len(sampler) * batch_size``.
    """

    def __init__(self, sampler: Any, seed: int, batch_size: int | None) -> None:
        self.source = sampler
        self._seed = seed
        self.yields_batches = batch_size is None
        self.name = type(sampler).__name__
        if not isinstance(sampler, Sized):
            raise UsageError(f"{self.name} has no __len__; define it as the length of one epoch")
        harmless_rank_counts = {1} | {
            layer.ranks for layer in sampler_chain(sampler) if isinstance(layer, RankShare)
        }
        for layer in sampler_chain(sampler):
            ranks = getattr(layer, "num_replicas", getattr(layer, "num_processes", 1))
            if ranks not in harmless_rank_counts:
                raise UsageError(
                    f"{type(layer).__name__} divides the data among {ranks} ranks, which ElasticLoader does "
                    "itself; pass a sampler over the whole dataset"
                )
        self.length = len(sampler)
        has_replacement = type(sampler) is RandomSampler and self.source.replacement
        self._is_lazy = has_replacement and self.length > LAZY_LENGTH_THRESHOLD
        if self._is_lazy and batch_size is not None:
            self.batch_size = batch_size
            self.size = self.length
            self.has_equal_batches = True
            self._checksum = zlib.crc32(repr(self.indices(0, 0, LAZY_BLOCK_SIZE)).encode())
            return
        if self.length > LENGTH_MAX:
            raise UsageError(
                f"{self.name} has {self.length:,} items per epoch, which every rank would hold in memory; "
                "make the epochs shorter and loop over more of them"
            )
        first = self._draw(0)
        self._epochs = {0: first}
        """The cache of drawn epochs."""
        self._checksum = first.checksum()
        if self._draw(0).checksum() != self._checksum:
            raise UsageError(
                f"{self.name} yields a different order each time, so replicas cannot agree on it; derive "
                "the order from set_epoch(epoch), a torch.Generator in the attribute 'generator', or the "
                "global random number generators"
            )
        self.batch_size = batch_size or int(np.diff(first.bounds).max(initial=1))
        if isinstance(sampler, WholeSteps):
            self.batch_size = sampler.batch_size
        self.size = self.length * (self.batch_size if self.yields_batches else 1)
        self.has_equal_batches = isinstance(sampler, WholeSteps) or self.size == len(first.indices)

    def __str__(self) -> str:
        """Describe the order. Replicas compare this text, so the checksum exposes differing samplers."""
        return f"{self.name} (first epoch {self._checksum:08x})"

    def reseed(self, seed: int) -> None:
        self._seed = seed
        self._epochs = {}

    def samples(self, order: BatchOrder, place: BatchPosition) -> list[int]:
        """Return the dataset indices of the batch at ``place``. ``order`` numbers all ranks' batches."""
        if not self.yields_batches:
            return order.samples(place, self.indices)
        epoch, batch = divmod(order.batch_index(place), self.length)
        return self.indices(epoch, *self.drawn_epoch(epoch).bounds[batch : batch + 2])

    def divide(self, shares: range, index: int, participants: int) -> Sequence[int] | None:
        """Return replica ``index``'s part of a fixed global batch, or None to divide the shares evenly.

        This is a hook for subclasses, such as the Transformers adapter's. ``shares`` numbers the step's units
        of data, each of which is one batch for every rank of a replica.
        """
        return None

    def items(self, epoch: int, seed: int) -> Iterable[Any]:
        """Set the sampler's epoch and seed, and return it for one iteration."""
        for layer in sampler_chain(self.source):
            if isinstance(getattr(layer, "generator", None), torch.Generator):
                # TRL's sampler reseeds its generator only the first time for an epoch. Trigger that now, so
                # that ``seed`` wins in every draw. A sampler that always reseeds gets its own seed below.
                if hasattr(layer, "set_epoch"):
                    layer.set_epoch(epoch)
                layer.generator.manual_seed(seed)
            if hasattr(layer, "set_epoch"):
                layer.set_epoch(epoch)
        items: Iterable[Any] = self.source
        return items

    def indices(self, epoch: int, first: int, end: int) -> list[int]:
        """Return the slice ``[first:end]`` of an epoch's dataset indices."""
        # With replacement, the indices are independent, so each block can be drawn from a seed of its own.
        if self._is_lazy:
            end = min(end, self.length)
            size = len(self.source.data_source)
            blocks = range(first // LAZY_BLOCK_SIZE, -(-end // LAZY_BLOCK_SIZE))
            generators = (np.random.RandomState([self._seed, epoch, block]) for block in blocks)
            drawn = np.concatenate(
                [generator.randint(size, size=LAZY_BLOCK_SIZE) for generator in generators]
            )
            return list(map(int, drawn[first % LAZY_BLOCK_SIZE :][: end - first]))
        indices: list[int] = self.drawn_epoch(epoch).indices[first:end].tolist()
        return indices

    def drawn_epoch(self, epoch: int) -> _Epoch:
        if epoch not in self._epochs:
            if len(self._epochs) >= EPOCH_CACHE_SIZE:
                del self._epochs[max(self._epochs, key=lambda kept: abs(kept - epoch))]
            self._epochs[epoch] = self._draw(epoch)
        return self._epochs[epoch]

    def _draw(self, epoch: int) -> _Epoch:
        seed = derived_seed(self._seed, epoch)
        with seeded(seed):
            items = self.items(epoch, seed)
            try:
                if self.yields_batches:
                    batches = [list(batch) for batch in items]
                    bounds = np.cumsum([0, *map(len, batches)], dtype=np.int64)
                    drawn = _Epoch(np.fromiter(chain(*batches), np.int64), bounds)
                    length = len(batches)
                else:
                    drawn = _Epoch(np.fromiter(items, np.int64), None)
                    length = len(drawn.indices)
            except (TypeError, ValueError) as error:
                raise UsageError(f"{self.name} must yield integer indices: {error}") from error
        if length != self.length:
            raise UsageError(
                f"{self.name} yields {length} items in epoch {epoch}, but its length was {self.length}; "
                "make all epochs equally long"
            )
        return drawn


def sampler_chain(sampler: Any) -> Iterator[Any]:
    """Yield a sampler and those that it wraps, from the outside in."""
    while sampler is not None:
        yield sampler
        sampler = getattr(sampler, "sampler", getattr(sampler, "batch_sampler", None))
