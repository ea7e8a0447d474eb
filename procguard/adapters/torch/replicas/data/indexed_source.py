"""Reads the batches of a map-style dataset. Keeps the prefetched ones that a new quorum may still need.

``ElasticLoader`` requests batches by position, which a ``DataLoader`` cannot do. So a copy of the user's
loader gets ``ReadAhead`` as its batch sampler, which predicts the next positions. After a wrong prediction,
the source redirects it, and reads until the wanted batch arrives.

With ``seed_batches``, the random augmentations of a batch do not depend on which rank or worker loads it.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import torch
from torch.utils.data import BatchSampler, DataLoader, RandomSampler, SequentialSampler

from procguard.adapters.torch import internals
from procguard.adapters.torch.model.seeding import derived_seed, seed_host
from procguard.adapters.torch.replicas.data.batch_order import BatchPosition, ReadAhead
from procguard.adapters.torch.replicas.data.custom_order import CustomOrder
from procguard.adapters.torch.replicas.data.elastic_sampler import ElasticSampler
from procguard.client.step.replica import Replica
from procguard.errors import UsageError

COPIED_LOADER_OPTIONS = (
    *("num_workers", "collate_fn", "pin_memory", "timeout", "worker_init_fn", "multiprocessing_context"),
    *("generator", "prefetch_factor"),
)
TORCHDATA_SAMPLERS = "torchdata.stateful_dataloader.sampler"
"""The module that defines torchdata's versions of ``BatchSampler`` and ``RandomSampler``."""


class IndexedSource:
    """Loads the batches that an ``ElasticSampler`` assigns to this rank. ``options`` go to the sampler."""

    def __init__(self, manager: Replica, loader: DataLoader[Any], seed_batches: bool, **options: Any) -> None:
        self.sampler = _sampler_for(manager, loader, **options)
        self._restarts_workers = loader.num_workers > 0 and not loader.persistent_workers
        self._has_generator = loader.generator is not None
        self._root_seed = torch.initial_seed()
        self._iterator_key: tuple[int, int | None] = 0, None
        """The epoch, if workers restart in each, and the shuffling seed. A change recreates the iterator."""
        self._seeds_batches = seed_batches
        self._ahead = ReadAhead(self._request, self.sampler.after)
        copied = {name: getattr(loader, name) for name in COPIED_LOADER_OPTIONS}
        dataset: Any = _SeededDataset(loader.dataset) if seed_batches else loader.dataset
        self._loader = DataLoader(dataset, batch_sampler=self._ahead, **copied)
        self._batches: Iterator[Any] | None = None
        self._prefetched: dict[BatchPosition, Any] = {}

    def read(self, wanted: BatchPosition) -> Any:
        """Return the batch at a position, and drop any prefetched batch before it."""
        epoch = self.sampler.epoch if self._restarts_workers else 0
        step = self.sampler.manager.current_step()
        if self._iterator_key != (epoch, self.sampler.order_seed):
            self._iterator_key = epoch, self.sampler.order_seed
            self._stop()
        self._prefetched = {place: batch for place, batch in self._prefetched.items() if place >= wanted}
        self._ahead.seek(wanted, max(1, self.sampler.manager.num_participants()), self._prefetched)
        if self._batches is None:
            # Creating a ``DataLoader`` iterator advances the global RNG. Prevent that after step 0, so that a
            # restart does not change the random numbers that training uses.
            # The workers' seeds then come from the step, so that new workers do not repeat earlier ones.
            if step and not self._has_generator:
                self._loader.generator = torch.Generator().manual_seed(derived_seed(self._root_seed, step))
            with torch.random.fork_rng([], enabled=step > 0):
                self._batches = iter(self._loader)
            internals.keep_worker_queues_open(self._batches)
        while wanted not in self._prefetched:
            try:
                batch = next(self._batches)
            except BaseException:  # after an error, the iterator is dead or has skipped a batch
                self._batches = None
                self._ahead.clear_in_flight()
                raise
            if (place := self._ahead.pop_arrived()) >= wanted:
                self._prefetched[place] = batch
        return self._prefetched.pop(wanted)

    def begin_pass(self) -> None:
        """Stop non-persistent workers before a new epoch, so that new ones see changes to the dataset."""
        if self._restarts_workers:
            self._stop()

    def _stop(self) -> None:
        self._batches = None
        self._prefetched = {}
        self._ahead.clear_in_flight()

    def sample_ids(self, place: BatchPosition) -> list[int]:
        return self.sampler.samples(place)

    def state_dict(self) -> dict[str, str]:
        """Return an empty dict: the Manager's state already determines the position in the dataset."""
        return {}

    def load_state_dict(self, state_dict: dict[str, str]) -> None:
        if state_dict:
            raise UsageError(
                f"the saved loader state has the keys {list(state_dict)}, but the position in a map-style "
                "dataset is part of manager.state_dict(); restore that instead"
            )

    def _request(self, place: BatchPosition) -> list[int]:
        order = self.sampler.order
        indices = self.sampler.samples(place)
        if not self._seeds_batches:
            return indices
        return [derived_seed(order.seed, 0, order.batch_index(place)), *indices]


class _SeededDataset:
    """Seeds the RNGs before loading each batch. ``__getitems__`` receives ``[seed, *indices]``."""

    def __init__(self, dataset: Any) -> None:
        vars(self)["_dataset"] = dataset

    def __getitems__(self, request: list[int]) -> Any:
        seed, *indices = request
        seed_host(seed)
        if batched := getattr(self._dataset, "__getitems__", None):
            return batched(indices)
        return [self._dataset[index] for index in indices]

    # Forward attribute access to the wrapped dataset, because a ``worker_init_fn`` gets this wrapper from
    # ``get_worker_info().dataset``.
    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("_dataset"), name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._dataset, name, value)


def _sampler_for(manager: Replica, loader: DataLoader[Any], **options: Any) -> ElasticSampler:
    """Return an ``ElasticSampler`` with the loader's batch size and kind of order."""
    batches: Any = loader.batch_sampler
    dataset: Any = loader.dataset
    if batches is None:
        raise UsageError("the DataLoader has batch_size=None; set batch_size or batch_sampler")
    if isinstance(batches, CustomOrder):  # a front end has chosen the order
        custom = batches
    else:
        sampler, batch_size = split_batch_sampler(batches)
        if batch_size is not None and (shuffles := standard_shuffle(sampler, dataset)) is not None:
            return ElasticSampler(manager, dataset, batch_size, shuffle=shuffles, **options)
        custom = CustomOrder(sampler, options["seed"], batch_size)
    if options["global_batch_size"] is not None and not custom.has_equal_batches:
        raise UsageError(
            f"global_batch_size requires batches of one size, but those of {custom.name} differ; drop its "
            "incomplete batches, or pass a sampler and batch_size"
        )
    return ElasticSampler(manager, dataset, custom.batch_size, custom=custom, **options)


def with_sampling(loader: DataLoader[Any], **sampling: Any) -> DataLoader[Any]:
    """Return a loader with the same dataset and workers. ``sampling`` holds ``DataLoader`` arguments."""
    copied = {name: getattr(loader, name) for name in (*COPIED_LOADER_OPTIONS, "persistent_workers")}
    return DataLoader(loader.dataset, **sampling, **copied)


def split_batch_sampler(batches: Any) -> tuple[Any, int | None]:
    """Return the sampler and batch size of a standard ``BatchSampler``, or else ``batches`` and None."""
    if type(batches) is BatchSampler or type(batches).__module__ == TORCHDATA_SAMPLERS:
        return batches.sampler, batches.batch_size
    return batches, None


def standard_shuffle(sampler: Any, dataset: Any) -> bool | None:
    """Return True if a sampler permutes the dataset, False if it is sequential, and None for other orders."""
    is_random = isinstance(sampler, RandomSampler) or (
        (type(sampler).__module__, type(sampler).__name__) == (TORCHDATA_SAMPLERS, "RandomSampler")
    )
    if is_random and not sampler.replacement and sampler.num_samples == len(dataset):
        return True
    return False if isinstance(sampler, SequentialSampler) else None
