"""A deterministic sample order for elastic data loading, independent of the number of replicas.

The epochs are concatenated into one endless sequence of samples, which is cut into equal *shares*. A share is
the data that one replica consumes in one step. For example, if 10 shares have been committed, a step with
three replicas trains on shares 10, 11 and 12. No sample is skipped or repeated when replicas join or leave,
or when a step fails. A share may span two epochs, so every batch is full.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np

EPOCH_CACHE_SIZE = 2
"""The number of epoch permutations to cache. A batch may span two epochs."""


class BatchPosition(NamedTuple):
    """Identifies one of a rank's batches."""

    share: int
    """The index of the share, counted from the start of the job."""
    part: int = 0
    """The micro-batch index within the share, for gradient accumulation."""


class BatchOrder(NamedTuple):
    """The parameters of the sample order. All except ``group_rank`` are identical on all processes."""

    dataset_size: int
    batch_size: int
    batches_per_step: int = 1
    group_rank: int = 0
    group_world_size: int = 1
    shuffle: bool = True
    seed: int = 0

    @property
    def share_size(self) -> int:
        """The number of samples per replica and step."""
        return self.batch_size * self.batches_per_step * self.group_world_size

    def epochs_before(self, share: int) -> int:
        """Return how many epochs are complete when ``share`` begins."""
        return share * self.share_size // self.dataset_size

    def batch_index(self, place: BatchPosition) -> int:
        """Return the batch's index among the batches of all ranks, from the start of the job."""
        return (place.share * self.group_world_size + self.group_rank) * self.batches_per_step + place.part

    def samples(
        self, place: BatchPosition, epoch_slice: Callable[[int, int, int], list[int]] | None = None
    ) -> list[int]:
        """Return a batch's dataset indices. ``epoch_slice(epoch, start, stop)`` replaces the order."""
        start = self.batch_index(place) * self.batch_size
        found = list[int]()
        while len(found) < self.batch_size:
            epoch, first = divmod(start + len(found), self.dataset_size)
            missing = self.batch_size - len(found)
            found += (epoch_slice or self._default_epoch_slice)(epoch, first, first + missing)
        return found

    def after(self, place: BatchPosition, participants: int) -> BatchPosition:
        """Return this rank's next position, if every step has ``participants`` replicas."""
        if place.part + 1 < self.batches_per_step:
            return BatchPosition(place.share, place.part + 1)
        return BatchPosition(place.share + participants)

    def _default_epoch_slice(self, epoch: int, first: int, end: int) -> list[int]:
        if not self.shuffle:
            return [*range(first, min(end, self.dataset_size))]
        found: list[int] = shuffled(self.dataset_size, self.seed, epoch)[first:end].tolist()
        return found


@lru_cache(maxsize=EPOCH_CACHE_SIZE)
def shuffled(size: int, seed: int, epoch: int) -> Any:
    # Replicas may run different NumPy versions, and only the legacy RandomState is stable across them.
    return np.random.RandomState([seed, epoch]).permutation(size)


class ReadAhead:
    """An endless batch sampler that makes a ``DataLoader`` prefetch the batches this rank is likely to need.

    The prediction assumes that the set of replicas stays the same. After a misprediction, call ``seek``.
    """

    def __init__(
        self,
        samples: Callable[[BatchPosition], list[int]],
        after: Callable[[BatchPosition, int], BatchPosition],
    ) -> None:
        self._samples = samples
        self._after = after
        self._in_flight: deque[BatchPosition] = deque()
        self._next = BatchPosition(0)
        self._participants = 1

    def __iter__(self) -> Iterator[list[int]]:
        while True:
            place = self._next
            self._in_flight.append(place)
            self._next = self._after(place, self._participants)
            yield self._samples(place)

    def seek(self, wanted: BatchPosition, participants: int, cached: dict[BatchPosition, Any]) -> None:
        """Continue prefetching from ``wanted``, skipping batches that are in flight or already cached."""
        self._participants = participants
        while wanted in self._in_flight or wanted in cached:
            wanted = self._after(wanted, participants)
        self._next = wanted

    def clear_in_flight(self) -> None:
        self._in_flight.clear()

    def pop_arrived(self) -> BatchPosition:
        """Return the position of the batch that the ``DataLoader`` has just yielded.

        Call once per batch. Relies on the ``DataLoader`` yielding batches in the order requested.
        """
        return self._in_flight.popleft()
