"""``ElasticSampler``: assigns each sample of an epoch to exactly one committed step.

``BatchSchedule`` decides which positions of the job's sample order a rank gets. This subclass turns them into
dataset indices, by ProcGuard's own shuffling, by a user's sampler, or by an order that was passed to
``follow``.

For example, ``prepare`` calls ``follow(7, ...)`` for a script with ``DistributedSampler(seed=7)``. A new job
stores the 7 in its training state, as ``order_seed``, and shuffles as that sampler would. A job that resumes
from the checkpoint of an older release may have no ``order_seed``. It must keep its order, so it continues
with ProcGuard's own shuffling, from the *fallback* seed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence, Sized
from contextlib import nullcontext
from typing import Any

from torch.utils.data import Sampler

from procguard.adapters.torch.replicas.data.batch_order import BatchPosition
from procguard.adapters.torch.replicas.data.batch_schedule import BatchSchedule, batch_order
from procguard.adapters.torch.replicas.data.custom_order import CustomOrder
from procguard.adapters.torch.replicas.data.generator_order import EpochPermutations
from procguard.client.progress import slow_work
from procguard.client.step.replica import Replica

SLOW_SHUFFLE_SAMPLES = 100_000
"""Drawing the order of this many samples is declared as a pause."""


class ElasticSampler(BatchSchedule, Sampler[list[int]]):
    """Yields the sample indices of this rank's batches.

    Use it directly, or as the ``batch_sampler`` of a ``DataLoader`` with ``num_workers=0``. If you need
    ``num_workers > 0``, use ``ElasticLoader``. The position in the dataset is part of
    ``Manager.state_dict()``, so a restarted replica recovers it automatically.

    Args:
        manager: this rank's ``Manager``.
        dataset: the whole dataset, identical on all replicas.
        batch_size: samples per batch on one rank.
        shuffle: reshuffle every epoch.
        seed: seed for shuffling.
        batches_per_step: number of batches accumulated per step.
        group_rank: data-parallel rank within the replica. Default: ``RANK``, or 0.
        group_world_size: number of data-parallel ranks in the replica. Default: ``WORLD_SIZE``, or 1.
        global_batch_size: a fixed number of samples per step across all replicas, as an alternative to
            ``batches_per_step``. The number of batches that a rank accumulates (``batches_in_step``) then
            depends on how many replicas are alive.
        custom: the sample order of a user-defined sampler. Set by ``ElasticLoader``.

    Raises:
        UsageError: an argument is invalid, or the training loop skips batches.
    """

    def __init__(
        self,
        manager: Replica,
        dataset: Sized,
        batch_size: int,
        *,
        shuffle: bool = True,
        seed: int = 0,
        batches_per_step: int = 1,
        group_rank: int | None = None,
        group_world_size: int | None = None,
        global_batch_size: int | None = None,
        custom: CustomOrder | None = None,
    ) -> None:
        size = len(dataset) if custom is None else custom.size
        order = batch_order(size, batch_size, batches_per_step, group_rank, group_world_size, shuffle, seed)
        super().__init__(manager, order, global_batch_size, "" if custom is None else f", {custom}")
        self._custom = custom
        self._make_permutations: Callable[[int], EpochPermutations] | None = None
        self._built_from: tuple[int | None, int] = None, seed
        """The ``order_seed`` and fallback seed that the current order was built from."""
        self._batch_seed = seed
        """While ``order_seed`` shuffles, this seeds the random numbers of each batch."""
        self._fallback_seed = seed
        """Without an ``order_seed``, this does both."""
        self._permutations: EpochPermutations | None = None
        self._drawn_epoch = -1

    def follow(self, seed: int, draw: Callable[[int], EpochPermutations]) -> None:
        """Follow the order of another sampler, such as ``DistributedSampler``.

        ``draw(job_seed)`` returns its permutations. A job that is past step 0 keeps its seed.
        """
        manager: Any = self.manager
        self._make_permutations = draw
        if not manager.current_step():
            manager.order_seed = seed

    def fall_back_to(self, seed: int) -> None:
        """Use ``seed`` in a job that has no ``order_seed``, because it began without ``follow``."""
        self._fallback_seed = seed

    @property
    def order_seed(self) -> int | None:
        """The shuffling seed that all replicas share, or None if ``follow`` has not been called."""
        return None if self._make_permutations is None else getattr(self.manager, "order_seed", None)

    def __iter__(self) -> Iterator[list[int]]:
        for place in self.places():
            yield self.samples(place)

    def _divide(self, index: int, participants: int) -> Sequence[int]:
        """Return replica ``index``'s part of the step's data: an even one, unless ``custom`` decides."""
        own = None if self._custom is None else self._custom.divide(self.step_shares, index, participants)
        return super()._divide(index, participants) if own is None else own

    def samples(self, place: BatchPosition) -> list[int]:
        """Return the dataset indices of the batch at ``place``, a position in the job's sample order."""
        seed = self.order_seed
        # A heal or a resume can replace the job's seed, so rebuild the order when that changes.
        if (seed, self._fallback_seed) != self._built_from and self._make_permutations is not None:
            self._rebuild_order(seed, self._make_permutations)
        order = self.order
        # A batch may span two epochs, so take the epoch of its last sample.
        epoch = ((order.batch_index(place) + 1) * order.batch_size - 1) // order.dataset_size
        # Some orders have to replay the epochs in between.
        is_slow = abs(epoch - self._drawn_epoch) * order.dataset_size >= SLOW_SHUFFLE_SAMPLES
        self._drawn_epoch = epoch
        # ``slow_work`` suspends hang detection.
        with slow_work("shuffling") if is_slow else nullcontext():
            if self._custom is not None:
                return self._custom.samples(order, place)
            return order.samples(place, None if self._permutations is None else self._permutations.of_epoch)

    def _rebuild_order(self, job_seed: int | None, draw: Callable[[int], EpochPermutations]) -> None:
        self._built_from = (job_seed, self._fallback_seed)
        self._drawn_epoch = -1
        if job_seed is None:
            self.order = self.order._replace(seed=self._fallback_seed)
            self._permutations = None
        else:
            self.order = self.order._replace(seed=self._batch_seed)
            self._permutations = draw(job_seed)
        if self._custom is not None:
            self._custom.reseed(self.order.seed if job_seed is None else job_seed)
