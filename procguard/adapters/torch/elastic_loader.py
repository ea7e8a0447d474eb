"""``ElasticLoader``: a ``DataLoader`` whose workers read ahead, and which gives what the step is to have.

Workers read what comes next if nobody comes or goes. After a change some of that is another replica's: it is
kept as long as it may become ours again, and then dropped.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from torch.utils.data import BatchSampler, DataLoader, IterableDataset, RandomSampler, SequentialSampler

from procguard.adapters.torch.batch_order import Place, ReadAhead
from procguard.adapters.torch.elastic_sampler import ElasticSampler, Steps
from procguard.errors import UsageError

COPIED = (
    *("num_workers", "collate_fn", "pin_memory", "timeout", "worker_init_fn", "multiprocessing_context"),
    *("generator", "prefetch_factor"),
)
"""Of the given loader; the rest is about which samples come when, and that is ours."""


class ElasticLoader:
    """Assigns each sample of an epoch to exactly one committed step as replicas join and leave.

    ::

        loader = ElasticLoader(manager, DataLoader(dataset, 32, shuffle=True, num_workers=2))
        while loader.epoch < EPOCHS:
            for images, labels in loader:
                optimizer.zero_grad()
                ...

    Taking a batch starts a step if none is in progress. The samples of a failed step are redistributed.
    Workers persist across epochs and restart after an error.

    Args:
        manager: this rank's ``Manager``.
        loader: supplies the dataset, batch size, shuffling and worker settings. ``drop_last`` is ignored: the
            last batch of an epoch is filled with samples from the next.
        seed, batches_per_step, group_rank, group_world_size: see ``ElasticSampler``.

    Raises:
        UsageError: the loader has a custom sampler or an iterable dataset.
    """

    def __init__(
        self,
        manager: Steps,
        loader: DataLoader[Any],
        *,
        seed: int = 0,
        batches_per_step: int = 1,
        group_rank: int | None = None,
        group_world_size: int | None = None,
    ) -> None:
        batches = _batches_of(loader)
        self.sampler = ElasticSampler(
            manager,
            loader.dataset,
            batches.batch_size,
            shuffle=isinstance(batches.sampler, RandomSampler),
            seed=seed,
            batches_per_step=batches_per_step,
            group_rank=group_rank,
            group_world_size=group_world_size,
        )
        self._ahead = ReadAhead(self.sampler.order)
        copied = {name: getattr(loader, name) for name in COPIED}
        self._loader = DataLoader(loader.dataset, batch_sampler=self._ahead, **copied)
        self._batches: Iterator[Any] | None = None
        self._kept: dict[Place, Any] = {}

    @property
    def dataset(self) -> Any:
        """The dataset of the wrapped loader."""
        return self._loader.dataset

    @property
    def epoch(self) -> int:
        """The number of epochs whose samples have all been committed."""
        return self.sampler.epoch

    def __iter__(self) -> Iterator[Any]:
        """Yield this rank's batches until the end of the epoch."""
        for place in self.sampler.places():
            yield self._read(place)

    def take(self) -> Any:
        """Return this rank's next batch, continuing into the next epoch if necessary."""
        return self._read(self.sampler.take())

    def _read(self, wanted: Place) -> Any:
        self._kept = {place: batch for place, batch in self._kept.items() if place >= wanted}
        self._ahead.aim(wanted, max(1, self.sampler.manager.num_participants()), self._kept)
        if self._batches is None:
            self._batches = iter(self._loader)
        while wanted not in self._kept:
            try:
                batch = next(self._batches)
            except BaseException:  # it has gone past that batch, or has ended: begin anew
                self._batches = None
                self._ahead.forget()
                raise
            if (place := self._ahead.arrived()) >= wanted:
                self._kept[place] = batch
        return self._kept.pop(wanted)


def _batches_of(loader: DataLoader[Any]) -> Any:
    """How it makes batches, if that is in one of the two usual ways."""
    if not isinstance(loader, DataLoader):
        raise UsageError(f"the training data loader is a {type(loader).__name__}; use a DataLoader")
    if isinstance(loader.dataset, IterableDataset):
        raise UsageError(
            f"{type(loader.dataset).__name__} is an IterableDataset, which does not support "
            "indexing; use a dataset with __getitem__ and __len__"
        )
    batches = loader.batch_sampler
    if type(batches) is not BatchSampler:
        kind = type(batches).__name__
        raise UsageError(
            f"ElasticLoader does not support custom batch samplers (got {kind}); set batch_size instead"
        )
    sampler = batches.sampler
    draws = isinstance(sampler, RandomSampler) and (
        sampler.replacement or sampler.num_samples != len(loader.dataset)
    )
    if draws or not isinstance(sampler, (RandomSampler, SequentialSampler)):
        raise UsageError(
            f"ElasticLoader does not support custom samplers (got {type(sampler).__name__}); remove "
            "the sampler argument and set shuffle=True or False"
        )
    return batches
