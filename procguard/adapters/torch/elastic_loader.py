"""``ElasticLoader``: a ``DataLoader`` that follows the membership of the job."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from procguard.adapters.torch.batch_order import Place
from procguard.adapters.torch.batch_schedule import Steps
from procguard.adapters.torch.indexed_source import IndexedSource
from procguard.adapters.torch.micro_batches import MicroBatches
from procguard.adapters.torch.seeding import batch_seed, seed_all
from procguard.adapters.torch.stream_source import StreamSource
from procguard.errors import UsageError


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
        loader: supplies the dataset, batch size, sampler and worker settings. ``drop_last`` is ignored: the
            last batch of an epoch is filled with samples from the next.
        seed, batches_per_step, group_rank, group_world_size, global_batch_size: see ``ElasticSampler``.
        seed_micro_batches: seed Python, NumPy and PyTorch for each batch, from ``seed`` and the batch's
            position in the job.
        shuffle_buffer: for a stream, shuffle the shard order, and the samples in blocks of this size.
        open_shards: for a stream, the number of shards that the job reads in each step. Default: one for each
            batch of the step.
        skip_bad_batches: leave out a batch on which steps keep failing, instead of raising ``UsageError``.

    Raises:
        UsageError: replicas could not agree on the order of the data, or an argument is invalid.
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
        global_batch_size: int | None = None,
        seed_micro_batches: bool = False,
        shuffle_buffer: int = 0,
        open_shards: int | None = None,
        skip_bad_batches: bool = False,
    ) -> None:
        if not isinstance(loader, DataLoader):
            raise UsageError(f"the training data loader is a {type(loader).__name__}; use a DataLoader")
        options: dict[str, Any] = {
            "seed": seed,
            "batches_per_step": batches_per_step,
            "group_rank": group_rank,
            "group_world_size": group_world_size,
            "global_batch_size": global_batch_size,
        }
        self._source: IndexedSource | StreamSource
        if isinstance(loader.dataset, IterableDataset):
            options |= {"shuffle_buffer": shuffle_buffer, "open_shards": open_shards}
            self._source = StreamSource(manager, loader, seed_micro_batches, **options)
        elif shuffle_buffer or open_shards is not None:
            raise UsageError(
                f"shuffle_buffer and open_shards apply to an IterableDataset, not to a "
                f"{type(loader.dataset).__name__}; use DataLoader(..., shuffle=True) instead"
            )
        else:
            self._source = IndexedSource(manager, loader, seed_micro_batches, **options)
        self.sampler = self._source.sampler
        self.sampler.skips_bad_batches = skip_bad_batches
        self._dataset = loader.dataset
        self._seeds = seed_micro_batches
        self._peeked: dict[Place, Any] = {}
        self._peeked_in = 0

    @property
    def dataset(self) -> Any:
        """The dataset of the wrapped loader."""
        return self._dataset

    @property
    def epoch(self) -> int:
        """The number of epochs whose samples have all been committed."""
        return self.sampler.epoch

    @property
    def is_streaming(self) -> bool:
        """Whether the dataset is an ``IterableDataset``."""
        return isinstance(self._source, StreamSource)

    def state_dict(self) -> dict[str, str]:
        """Return the committed position of a stream, to save with ``manager.state_dict()``.

        It is the same on all ranks, and empty for a map-style dataset.
        """
        return self._source.state_dict()

    def load_state_dict(self, state_dict: dict[str, str]) -> None:
        """Restore the result of ``state_dict``. An empty dict starts a stream from its beginning."""
        self._source.load_state_dict(state_dict)

    def __iter__(self) -> Iterator[Any]:
        """Yield this rank's batches until the end of the epoch."""
        for place in self.sampler.places():
            yield self._deliver(place)

    def take(self) -> Any:
        """Return this rank's next batch, continuing into the next epoch if necessary."""
        return self._deliver(self.sampler.take())

    def micro_batches(self) -> MicroBatches:
        """Start a step if none is in progress, and return this rank's batches for it."""
        self.sampler.begin()
        return MicroBatches(self.sampler, self.take, self._peek)

    def _peek(self) -> list[Any]:
        places = self.sampler.step_places[self.sampler.batches_in_step - self.sampler.batches_left :]
        for place in places:
            batch = self._read(place)
            self._peeked[place] = batch
        return [self._peeked[place] for place in places]

    def _read(self, place: Place) -> Any:
        if self._peeked_in != (step := self.sampler.manager.steps_begun()):
            self._peeked, self._peeked_in = {}, step
        if place in self._peeked:
            return self._peeked.pop(place)
        try:
            return self._source.read(place)
        finally:
            if report := getattr(self.sampler.manager, "report_samples", None):
                report(self._source.identify(place))

    def _deliver(self, place: Place) -> Any:
        batch = self._read(place)
        if self._seeds:
            seed_all(batch_seed(self.sampler.order.seed, self.sampler.order.number(place)))
        return batch
