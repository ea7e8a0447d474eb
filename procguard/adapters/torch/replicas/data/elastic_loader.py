"""``ElasticLoader``: a ``DataLoader`` wrapper that redistributes the data as replicas join and leave.

It connects three objects. The *sampler* (a ``BatchSchedule``) decides which batch positions this rank gets.
The *source* loads the batch at a position, from a map-style dataset or a stream. ``EpochPasses`` decides when
a loop over the loader ends, and whether it is empty because the job has already completed that epoch.

A *share* is the samples that one replica trains on in one step. With ``global_batch_size``, a step instead
has a fixed number of shares, which the live replicas divide. A *place* names a share and a ``part``, which
is the batch's index in the gradient accumulation.

``self._loop`` is the state that the loader has in common with the model and optimizer wrappers. Its
``position`` knows how the script counts: ``uses_steps`` means with ``manager.steps()``. Its ``driver``, which
skips completed epochs, is None under a plain ``Manager``. Its ``recorder``, if any, keeps each step's
batches, so that a step with suspicious gradients can be repeated.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from procguard.adapters.torch import internals
from procguard.adapters.torch.model.seeding import batch_seed, seed_all
from procguard.adapters.torch.replicas.data.batch_order import BatchPosition
from procguard.adapters.torch.replicas.data.epoch_passes import EpochPasses
from procguard.adapters.torch.replicas.data.generator_order import GeneratorOrder, generator_seed
from procguard.adapters.torch.replicas.data.indexed_source import IndexedSource
from procguard.adapters.torch.replicas.data.micro_batches import MicroBatches
from procguard.adapters.torch.replicas.data.stream_source import StreamSource
from procguard.adapters.torch.replicas.loop.guesses import next_call_is_loop
from procguard.adapters.torch.replicas.loop.position import Counting
from procguard.adapters.torch.replicas.loop.state import loop_of
from procguard.client.step.replica import Replica
from procguard.errors import UsageError


class ElasticLoader:
    """Assigns each sample of an epoch to exactly one committed step as replicas join and leave.

    ::

        loader = ElasticLoader(manager, DataLoader(dataset, 32, shuffle=True, num_workers=2))
        for epoch in loader.epochs(EPOCHS):
            for images, labels in loader:
                optimizer.zero_grad()
                ...

    Fetching a batch starts a step if none is in progress. The samples of a failed step are redistributed.
    ``DataLoader`` workers restart after an error, and in each epoch unless ``persistent_workers=True``.

    Args:
        manager: this rank's ``Manager``.
        loader: supplies the dataset, batch size, sampler and worker settings. ``drop_last`` is ignored: the
            last batch of an epoch is filled with samples from the next.
        seed: seed of the sample order. None takes it from the loader's ``generator``, if there is one.
        batches_per_step, group_rank, group_world_size, global_batch_size: see ``ElasticSampler``.
        seed_micro_batches: seed Python, NumPy and PyTorch for each batch, from ``seed`` and the batch's
            global index.
        shuffle_buffer: for a stream (an ``IterableDataset``), the number of samples that are shuffled
            together. If nonzero, the order of the stream's *shards* (such as files) is shuffled too.
        open_shards: for a stream, how many shards the whole job reads concurrently. Defaults to the number of
            batches that all ranks together consume in a step.
        skip_bad_batches: skip a batch that repeatedly makes the step fail, instead of raising ``UsageError``.

    Attributes:
        original: the wrapped ``DataLoader``, for uses other than training, such as evaluation.

    Raises:
        UsageError: the loader's sample order could differ between replicas, or an argument is invalid.
    """

    def __init__(
        self,
        manager: Replica,
        loader: DataLoader[Any],
        *,
        seed: int | None = 0,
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
            "seed": seed or 0,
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
            # If the script has given the loader a ``generator``, make the sampler follow the order in which
            # the plain ``DataLoader`` would shuffle with it.
            order_seed = generator_seed(loader) if seed is None else None
            self._source = IndexedSource(manager, loader, seed_micro_batches, **options)
            if order_seed is not None:
                schedule: Any = weakref.proxy(self._source.sampler)  # avoids a reference cycle
                self._source.sampler.follow(order_seed, partial(GeneratorOrder, loader, schedule))
        self.sampler = self._source.sampler
        self.sampler.skips_bad_batches = skip_bad_batches
        self.original = loader
        self._passes = EpochPasses(self.sampler)
        self._loop = loop_of(manager)
        self._iterator: Callable[[], Any] = lambda: None
        self._seeds_batches = seed_micro_batches
        self._step_cache: dict[BatchPosition, Any] = {}
        """The current step's batches, for ``MicroBatches.peek()`` and for loops with several optimizers."""
        self._cached_attempt = 0

    @property
    def dataset(self) -> Any:
        return self.original.dataset

    @property
    def batch_size(self) -> int | None:
        """Samples per batch on one rank."""
        size: int | None = self.original.batch_size
        return size

    @property
    def epoch(self) -> int:
        """The number of epochs whose samples have all been committed."""
        # A script that reads the epoch probably continues there after a restart, instead of counting from 0.
        self._loop.guesses.on_read("epoch")
        return self.sampler.epoch

    def epochs(self, count: int) -> Iterator[int]:
        """Like ``range(count)``, but skips the epochs that the job has already completed.

        The iterator ends early after a graceful stop. If ``prepare()`` created this loader, the end of the
        loop also verifies that all replicas have the same weights.
        """
        return self._passes.epochs(count)

    def set_epoch(self, epoch: int) -> None:
        """Set the epoch of the next loop over this loader.

        That loop yields no batches if the job has already completed ``epoch`` without this process, as can
        happen after a restart.
        """
        self.sampler.set_epoch(epoch)

    def __len__(self) -> int:
        """Return the number of batches per epoch, assuming that no replica is missing.

        With ``global_batch_size``, return the number of steps per epoch instead.
        """
        if self.is_streaming:
            raise TypeError("a stream has no length")
        order = self.sampler.order
        return -(-order.dataset_size // (order.share_size * self._nominal_replicas)) * order.batches_per_step

    @property
    def _nominal_replicas(self) -> int:
        """The number of shares in a step when no replica is missing."""
        fixed = self.sampler.global_batch
        return getattr(self.sampler.manager, "expected_replicas", 1) if fixed is None else fixed.shares

    def __bool__(self) -> bool:
        # Without this method, ``if loader:`` would call ``__len__``, which raises for a stream.
        return True

    @property
    def is_streaming(self) -> bool:
        """Whether the dataset is an ``IterableDataset``."""
        return isinstance(self._source, StreamSource)

    def state_dict(self) -> dict[str, str]:
        """Return the read position of a streaming dataset as of the last committed step.

        Save it together with ``manager.state_dict()``. It is the same on all ranks, and empty for a map-style
        dataset.
        """
        return self._source.state_dict()

    def load_state_dict(self, state_dict: dict[str, str]) -> None:
        """Restore the result of ``state_dict``. An empty dict starts a stream from its beginning."""
        self._source.load_state_dict(state_dict)

    def __iter__(self) -> Iterator[Any]:
        """Yield this rank's batches until the end of the epoch.

        ``next(iter(loader))`` only peeks: the training loop still receives that batch.
        """
        batches = self._batches(None)
        self._iterator = weakref.ref(batches)
        return batches

    def enumerate(self, start: int = 0) -> Iterator[tuple[int, Any]]:
        """Like ``enumerate(loader)``, but all replicas get the same index, even after a restart.

        The index measures the job's progress through the epoch, on the same scale as ``len(loader)``. An
        index can repeat after a failed step, or while replicas are missing. For a streaming dataset, the
        index counts from the start of the job.
        """
        return self._batches(start)

    def _index(self, place: BatchPosition) -> int:
        """Return the index that ``enumerate`` yields with a batch."""
        sampler = self.sampler
        order = self.sampler.order
        if self.is_streaming:
            return sampler.manager.current_step() * order.batches_per_step + place.part
        samples_into_epoch = sampler.step_shares.start * order.share_size % order.dataset_size
        samples_per_full_step = order.share_size * self._nominal_replicas
        steps_into_epoch = samples_into_epoch // samples_per_full_step
        return steps_into_epoch * order.batches_per_step + place.part

    def _batches(self, start: int | None) -> Iterator[Any]:
        """Yield the batches of one pass. Unless ``start`` is None, yield each with its index.

        Only a loop may be empty to skip a completed epoch, so the form of the call matters::

            for batch in loader:                      a loop
            while batch := next(iterator, None):      a loop too, because it expects the iterator to end
            batch = next(iter(loader))                not a loop: it must get a batch
        """
        manager = self.sampler.manager
        script = self._loop.position
        by_next = internals.is_advanced_by_call()
        is_loop = not by_next or next_call_is_loop()
        if not by_next and self._loop.driver is not None and self._loop.driver.can_restart:
            # Warn about ``zip``, ``cycle`` or ``enumerate``, whose own position a restart would reset.
            self._loop.guesses.check_wrappers(self._iterator(), uses_steps=script.uses_steps)
        # ``MANAGED`` means that the script counts with ``epochs()``. Once it has looped, a lone ``next()``
        # only inspects the data, so it reads the original loader and starts no step.
        reads_original = not is_loop and script.counting is Counting.MANAGED and script.has_looped
        # No step can start after ``shutdown`` either, but the script may still evaluate on this data.
        if reads_original or getattr(manager, "is_shut_down", False):
            yield from self.original if start is None else enumerate(self.original, start)
            return
        with closing(self._passes.run_pass(is_loop=is_loop, by_next=by_next)) as places:
            for number, place in enumerate(places):
                if is_loop and not number:
                    self._source.begin_pass()
                batch = self._deliver(place)
                yield batch if start is None else (start + self._index(place), batch)

    def take(self) -> Any:
        """Return this rank's next batch, continuing into the next epoch if necessary."""
        # After ``print(next(iter(loader)))``, a step is open, and training must get that batch again. If the
        # step has batches left, this call is instead taken to continue a gradient accumulation.
        self._passes.undo_peek(is_loop=False)
        return self._deliver(self.sampler.take())

    def micro_batches(self) -> MicroBatches:
        """Start a step if none is in progress, and return this rank's batches for it."""
        # This loop covers the whole step, so it also needs a batch that an earlier ``next()`` has taken.
        self._passes.undo_peek(is_loop=True)
        self.sampler.begin()
        return MicroBatches(self.sampler, self.take, self._preload)

    def _preload(self) -> list[Any]:
        """Load the step's remaining batches without consuming them, for ``MicroBatches.peek()``."""
        places = self.sampler.step_places[self.sampler.batches_in_step - self.sampler.batches_left :]
        for place in places:
            self._step_cache[place] = self._read(place)
        return [self._step_cache[place] for place in places]

    def _read(self, place: BatchPosition) -> Any:
        """Load a batch, or take it from the step's cache. Report its samples, even if loading fails.

        If the step fails, the report lets another replica retry the batch, to test whether the data is bad.
        """
        if self._cached_attempt != (step := self.sampler.manager.steps_begun()):
            self._step_cache = {}
            self._cached_attempt = step
        # Each of several optimizers may loop over the step's batches, so they stay in the cache.
        has_several_optimizers = self._loop.prepared_step() is not None
        if place in self._step_cache:
            return self._step_cache[place] if has_several_optimizers else self._step_cache.pop(place)
        recorder = self._loop.recorder
        try:
            if recorder is None:
                batch = self._source.read(place)
            else:
                batch = recorder.read(self._source, place, is_stream=self.is_streaming)
            return self._step_cache.setdefault(place, batch) if has_several_optimizers else batch
        finally:
            if report := getattr(self.sampler.manager, "report_samples", None):
                samples = self._source.sample_ids(place)
                report(samples)
                if recorder is not None:
                    recorder.on_read(samples)

    def _deliver(self, place: BatchPosition) -> Any:
        batch = self._read(place)
        if self._seeds_batches:
            seed_all(batch_seed(self.sampler.order.seed, self.sampler.order.batch_index(place)))
        if self._loop.recorder is not None:
            self._loop.recorder.on_delivery()
        return batch
