"""The order in which ``Trainer`` draws samples, and the batches that it gives to each rank under torchrun.

A job has an ``order_seed`` if it began in this order. A job without one continues in ``ElasticLoader``'s own.

Three classes build on each other. ``TrainerDraws`` runs a sampler for any epoch. ``TrainerOrder`` gives
``ElasticSampler`` random access to the result. ``TorchrunOrder`` also cuts it into the steps of a torchrun
job. A *share* is one micro-batch for each rank of a replica.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import cycle, islice
from typing import Any

import torch
from torch.utils.data import RandomSampler, WeightedRandomSampler

from procguard.adapters.torch.replicas.data.batch_order import BatchOrder, BatchPosition
from procguard.adapters.torch.replicas.data.custom_order import CustomOrder, sampler_chain
from procguard.adapters.torch.replicas.data.generator_order import EpochStarts
from procguard.adapters.torch.replicas.data.global_batch import GlobalBatch
from procguard.adapters.torch.replicas.data.indexed_source import split_batch_sampler, standard_shuffle

COMPARED_BATCHES = 256
"""How many batches ``repeats_batches`` inspects."""


class TrainerDraws:
    """Iterates over a sampler as ``Trainer`` does, but in any epoch and as often as needed.

    Attributes:
        starts: set once the loader exists. Without it, a seek draws all earlier epochs.
    """

    def __init__(self, sampler: Any) -> None:
        self.source = sampler
        self._seed = 0
        chain = list(sampler_chain(sampler))
        self._shuffled = [layer for layer in chain if isinstance(layer, RandomSampler)]
        found = [getattr(layer, "generator", None) for layer in chain if layer not in self._shuffled]
        self._generators = [generator for generator in found if isinstance(generator, torch.Generator)]
        self._initial = self._states()
        self._next = 0, self._initial
        """An epoch, and the generators' states at its start."""
        self.starts: EpochStarts | None = None
        self._is_stateless: bool | None = None if self._generators else True

    def draw(self, epoch: int, seed: int) -> list[Any]:
        """Return the sampler's items in an epoch. If its generators carry state, replay earlier ones."""
        self._seed = seed
        if self._is_stateless is None:  # a sampler that seeds its generator needs no earlier epochs
            # The second pass starts where the first has left the generators.
            self._is_stateless = self._pass(0, self._initial) == self._pass(0, self._states())
        if self._is_stateless:
            return self._pass(epoch, self._initial)
        first, states = self._next
        if first > epoch:
            first = 0
            states = self._initial
        # ``starts`` keeps the generators' states at a recent epoch in the training state, under this key.
        key = f"{seed}-{len(self.source)}-{zlib.crc32(torch.cat(self._initial).numpy()):08x}"
        if self.starts is not None and (found := self.starts.find(key, first, epoch)):
            first, joined_states = found
            # ``set_state`` crashes on a view with an offset.
            states = [state.clone() for state in joined_states.split([*map(len, states)])]
        for number in range(first, epoch + 1):
            if self.starts is not None:
                self.starts.add(key, number, torch.cat(states))
            items = self._pass(number, states)
            states = self._states()
        self._next = epoch + 1, states
        return items

    def _states(self) -> list[torch.Tensor]:
        return [generator.get_state() for generator in self._generators]

    def _pass(self, epoch: int, states: list[torch.Tensor]) -> list[Any]:
        """Iterate over the sampler once, starting from these states of its generators."""
        for generator, state in zip(self._generators, states, strict=True):
            generator.set_state(state)
        for layer in sampler_chain(self.source):
            if hasattr(layer, "set_epoch"):
                layer.set_epoch(epoch)
        originals = [shuffled.generator for shuffled in self._shuffled]
        for shuffled in self._shuffled:  # like Accelerate's ``SeedableRandomSampler``
            shuffled.generator = torch.Generator().manual_seed(self._seed + epoch)
        try:
            # A batch sampler may reuse its list.
            return [list(item) if isinstance(item, list) else item for item in self.source]
        finally:
            for shuffled, generator in zip(self._shuffled, originals, strict=True):
                shuffled.generator = generator


class TrainerOrder(CustomOrder):
    """A sampler's epochs in ``Trainer``'s order, cut or extended to its ``len()``, which may be an estimate.

    Args:
        order_seed: returns the seed of the job, or None if it did not begin in ``Trainer``'s order.
    """

    def __init__(
        self, sampler: Any, seed: int, batch_size: int | None, order_seed: Callable[[], int | None]
    ) -> None:
        self.draws = TrainerDraws(sampler)
        self._order_seed: Callable[[], int | None] = lambda: None  # the checksum is the same in all releases
        super().__init__(sampler, seed, batch_size)
        self._order_seed = order_seed

    def items(self, epoch: int, seed: int) -> Iterable[Any]:
        order_seed = self._order_seed()
        items = super().items(epoch, seed) if order_seed is None else self.draws.draw(epoch, order_seed)
        return islice(cycle(items), self.length)

    def repeats_batches(self, ranks: int) -> bool:
        """Return whether a rank usually gets the same batch twice in a row."""
        if isinstance(self.source, (RandomSampler, WeightedRandomSampler)):
            return False
        batches = [tuple(self._batch(0, index)) for index in range(min(COMPARED_BATCHES, self._batches))]
        # Batches are dealt to the ranks in turn, so a rank's next batch is ``ranks`` positions later.
        repeated = sum(first == second for first, second in zip(batches, batches[ranks:], strict=False))
        return len(set(batches)) > 1 and 2 * repeated >= len(batches) - ranks > 0

    @property
    def _batches(self) -> int:
        return self.length if self.yields_batches else -(-self.length // self.batch_size)

    def _batch(self, epoch: int, index: int) -> list[int]:
        if self.yields_batches:
            return self.indices(epoch, *self.drawn_epoch(epoch).bounds[index : index + 2])
        return self.indices(epoch, index * self.batch_size, (index + 1) * self.batch_size)


@dataclass(frozen=True)
class Layout:
    """The shape of the torchrun job. A *lane* is the data of one of the launched replicas."""

    lanes: int
    ranks: int
    """The data-parallel ranks of one replica."""
    accumulation: int
    even_batches: bool = True
    """Accelerate's option to fill the last batches of an epoch with its first samples."""
    keeps_lanes: bool = False
    """Whether one replica must train on all of a lane's batches in a step."""
    repeats: int = 1
    """For how many consecutive micro-batches a lane gets the same samples."""

    @property
    def world_size(self) -> int:
        return self.lanes * self.ranks


class TorchrunOrder(TrainerOrder):
    """Gives each step the micro-batches that it has under torchrun, whichever replicas are alive.

    A step has ``accumulation * lanes`` shares, and share ``n`` belongs to lane ``n % lanes``. If the last
    step of an epoch has fewer micro-batches, its other shares are assigned to no replica.

    Attributes:
        batches_per_epoch: the micro-batches of one rank under torchrun.
    """

    def __init__(
        self, batches: Any, dataset: Any, seed: int, layout: Layout, order_seed: Callable[[], int | None]
    ) -> None:
        sampler, batch_size = split_batch_sampler(batches)
        super().__init__(sampler, seed, batch_size, order_seed)
        self.layout = layout
        self._samples_per_epoch = self.size
        self._shuffles = None if batch_size is None else standard_shuffle(sampler, dataset)
        """True for a plain shuffle, False for a sequential sampler, and None for any other order."""
        drops_last = getattr(batches, "drop_last", False)
        world_size = layout.world_size
        self._fills_batches = (
            world_size > 1 and layout.even_batches and getattr(batches, "batch_size", None) is not None
        )
        self.batches_per_epoch = len(batches) // world_size if drops_last else -(-len(batches) // world_size)
        self.steps_per_epoch = -(-self.batches_per_epoch // layout.accumulation)
        self.global_batch_size = layout.accumulation * world_size * self.batch_size
        # Round the epoch up to whole steps, so that no step spans two epochs.
        self.size = self.steps_per_epoch * self.global_batch_size
        self.has_equal_batches = True

    @property
    def _follows_torchrun(self) -> bool:
        return self._order_seed() is not None or self.layout.repeats > 1

    def locate(self, share: int) -> tuple[int, int]:
        """Return a share's epoch, and the index of its micro-batch in its lane."""
        return divmod(share // self.layout.lanes, self.steps_per_epoch * self.layout.accumulation)

    def samples(self, order: BatchOrder, place: BatchPosition) -> list[int]:
        """Return the dataset indices of this rank's micro-batch at ``place``."""
        # A job that began in ``ElasticLoader``'s order keeps it, or its epoch would repeat and skip samples.
        if not self._follows_torchrun:
            ranks = order.group_rank, order.group_world_size
            order = BatchOrder(
                self._samples_per_epoch, self.batch_size, 1, *ranks, bool(self._shuffles), order.seed
            )
            return super().samples(order, place) if self._shuffles is None else order.samples(place)
        epoch, index = divmod(order.batch_index(place), self.size // self.batch_size)
        if self._fills_batches and index >= self._batches - 1:
            # Like Accelerate, fill the epoch's last batches with its first samples.
            indices = self.drawn_epoch(epoch).indices
            own = self._batch(epoch, index) if index < self._batches else []
            first = 0 if own else index * self.batch_size - len(indices)
            return own + [int(indices[(first + n) % len(indices)]) for n in range(self.batch_size - len(own))]
        return self._batch(epoch, index % self._batches)

    def divide(self, shares: range, index: int, participants: int) -> Sequence[int]:
        """Return the shares of a step that go to replica number ``index`` of ``participants``."""
        used = [n for n in shares if not self._follows_torchrun or self.locate(n)[1] < self.batches_per_epoch]
        if not self.layout.keeps_lanes:
            return [used[n] for n in GlobalBatch(len(used)).shares_for(0, index, participants)]
        lanes = GlobalBatch(self.layout.lanes).shares_for(0, index, participants)
        return [share for share in used if share % self.layout.lanes in lanes]
