"""The order in which ``Trainer`` draws samples, and the batches that it gives to each rank under torchrun.

Take 2 replicas with 2 ranks each, and an accumulation of 2. Under torchrun, Accelerate deals the sampler's
batches to the 4 ranks in turn, so the first step trains on batches 0 to 7::

                     lane 0 (ranks 0, 1)      lane 1 (ranks 2, 3)
    micro-batch 0    share 0: batches 0, 1    share 1: batches 2, 3
    micro-batch 1    share 2: batches 4, 5    share 3: batches 6, 7

A *lane* is a column, and a *share* is a cell. The second step has shares 4 to 7. In each step,
``ElasticSampler`` calls ``TorchrunOrder.divide`` for this replica's shares (all four if it is alone), and
``samples`` for the dataset indices of each. Those come from ``TrainerOrder``, which gives random access to
the epochs that ``TrainerDraws`` gets from the script's sampler.

A job records its ``order_seed`` at step 0. One that began in ``ElasticLoader``'s own order, as under an
earlier release, has none. It keeps that order, or its current epoch would repeat and skip samples.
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
        starts: keeps the generators' states at a recent epoch in the training state, so that a restart need
            not replay all earlier epochs. ``training_data`` sets it once the loader exists.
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
        return self._replay_until(epoch, seed)

    def _replay_until(self, epoch: int, seed: int) -> list[Any]:
        """Draw from the nearest epoch whose generator states are known, and return the items of ``epoch``."""
        first, states = self._next
        if first > epoch:
            first = 0
            states = self._initial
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

    The base class calls ``items`` and caches the result. It has ``drawn_epoch`` (all indices, and a batch
    sampler's ``bounds`` between batches), ``indices`` (a slice), ``length`` (the sampler's ``len()``), and
    ``size`` (how many samples ``ElasticSampler`` counts as one epoch).

    Args:
        order_seed: returns the seed of the job, or None if it did not begin in ``Trainer``'s order.
    """

    def __init__(
        self, sampler: Any, seed: int, batch_size: int | None, order_seed: Callable[[], int | None]
    ) -> None:
        self.draws = TrainerDraws(sampler)
        # The base constructor calls ``items`` for a checksum of epoch 0, which the replicas compare. Hide the
        # seed until then, so that a replica of an earlier release gets the same checksum.
        self._order_seed: Callable[[], int | None] = lambda: None
        super().__init__(sampler, seed, batch_size)
        self._order_seed = order_seed

    def items(self, epoch: int, seed: int) -> Iterable[Any]:
        order_seed = self._order_seed()
        items = super().items(epoch, seed) if order_seed is None else self.draws.draw(epoch, order_seed)
        return islice(cycle(items), self.length)

    def repeats_batches(self, ranks: int) -> bool:
        """Return whether a rank usually gets the same batch twice in a row.

        ``batch_plan`` then allows only one replica, because the trainer may keep state between the two.
        """
        if isinstance(self.source, (RandomSampler, WeightedRandomSampler)):
            return False
        batches = [tuple(self._batch(0, index)) for index in range(min(COMPARED_BATCHES, self._batch_count))]
        # Batches are dealt to the ranks in turn, so a rank's next batch is ``ranks`` positions later.
        repeated = sum(first == second for first, second in zip(batches, batches[ranks:], strict=False))
        pairs = len(batches) - ranks
        return len(set(batches)) > 1 and pairs > 0 and 2 * repeated >= pairs

    @property
    def _batch_count(self) -> int:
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
    """Whether one replica must train on all of a lane's batches in a step.

    It must if the loss is divided by the lane's token count, or if the batches share generated samples.
    """
    repeats: int = 1
    """For how many consecutive micro-batches a lane gets the same prompts, as in TRL's ``GRPOTrainer``."""

    @property
    def world_size(self) -> int:
        return self.lanes * self.ranks

    def lane_of(self, share: int) -> int:
        return share % self.lanes

    def micro_batch_of(self, share: int) -> int:
        """Return which of its lane's micro-batches in the step a share is."""
        return share // self.lanes % self.accumulation


class TorchrunOrder(TrainerOrder):
    """Gives each step the micro-batches that it has under torchrun, whichever replicas are alive.

    If the last step of an epoch has fewer micro-batches, its other shares are assigned to no replica.

    Attributes:
        batches_per_epoch: the micro-batches of one rank under torchrun.
    """

    def __init__(
        self, batches: Any, dataset: Any, seed: int, layout: Layout, order_seed: Callable[[], int | None]
    ) -> None:
        sampler, batch_size = split_batch_sampler(batches)
        super().__init__(sampler, seed, batch_size, order_seed)
        self.layout = layout
        self._unpadded_size = self.size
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
        # Repeated prompts stay in their lane only in this order, so they need it even without a seed.
        return self._order_seed() is not None or self.layout.repeats > 1

    def locate(self, share: int) -> tuple[int, int]:
        """Return a share's epoch, and the index of its micro-batch in its lane."""
        return divmod(share // self.layout.lanes, self.steps_per_epoch * self.layout.accumulation)

    def divide(self, shares: range, index: int, participants: int) -> Sequence[int]:
        """Return the shares of a step that go to replica number ``index`` of ``participants``."""
        used = [share for share in shares if not self._is_past_epoch_end(share)]
        if not self.layout.keeps_lanes:
            return [used[n] for n in _even_split(len(used), index, participants)]
        lanes = _even_split(self.layout.lanes, index, participants)
        return [share for share in used if self.layout.lane_of(share) in lanes]

    def _is_past_epoch_end(self, share: int) -> bool:
        if not self._follows_torchrun:
            return False
        _, micro_batch = self.locate(share)
        return micro_batch >= self.batches_per_epoch

    def samples(self, order: BatchOrder, place: BatchPosition) -> list[int]:
        """Return the dataset indices of the batch that rank ``order.group_rank`` has in ``place.share``."""
        if not self._follows_torchrun:
            return self._samples_in_elastic_order(order, place)
        epoch, index = divmod(order.batch_index(place), self.size // self.batch_size)
        if self._fills_batches and index >= self._batch_count - 1:
            return self._filled_batch(epoch, index)
        return self._batch(epoch, index % self._batch_count)

    def _filled_batch(self, epoch: int, index: int) -> list[int]:
        """Like Accelerate, fill the epoch's last batches with its first samples, so that each rank has one.

        With samples 0 to 9 in batches of 4, batch 2 is ``[8, 9, 0, 1]``, and batch 3 is ``[2, 3, 4, 5]``.
        """
        indices = self.drawn_epoch(epoch).indices
        own = self._batch(epoch, index) if index < self._batch_count else []
        already_reused = 0 if own else index * self.batch_size - len(indices)
        missing = self.batch_size - len(own)
        return own + [int(indices[(already_reused + n) % len(indices)]) for n in range(missing)]

    def _samples_in_elastic_order(self, order: BatchOrder, place: BatchPosition) -> list[int]:
        """Return a batch of a job without an ``order_seed``, whose epochs are not padded to whole steps."""
        unpadded = BatchOrder(
            dataset_size=self._unpadded_size,
            batch_size=self.batch_size,
            batches_per_step=1,
            group_rank=order.group_rank,
            group_world_size=order.group_world_size,
            shuffle=bool(self._shuffles),
            seed=order.seed,
        )
        has_custom_sampler = self._shuffles is None
        return super().samples(unpadded, place) if has_custom_sampler else unpadded.samples(place)


def _even_split(count: int, index: int, participants: int) -> range:
    """Cut ``range(count)`` into ``participants`` nearly equal pieces, and return piece ``index``."""
    return GlobalBatch(count).shares_for(step=0, index=index, participants=participants)
