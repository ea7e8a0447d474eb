"""Maps each batch to its samples, independently of which replica trains on it. Does no I/O.

The epochs are concatenated into one endless sequence of samples, each epoch in its own order. The sequence is
cut into equal *shares*: the samples that one replica trains on in one step. A step with n replicas takes the
next n shares. The Manager's count of committed batches gives the number of shares that earlier steps used. No
sample is skipped or repeated when replicas join, leave or heal, or when a step fails.

A share may span two epochs, so every batch is full.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np

ORDERS_KEPT = 2
"""Cache the current epoch's order and the next one's, because a batch may span both."""


class Place(NamedTuple):
    """The position of one rank's batch in the job's data."""

    share: int
    """The index of the share, counted from the start of the job."""
    part: int = 0
    """The index of the batch within the step, with gradient accumulation."""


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
        """Return the number of epochs that are complete before this share."""
        return share * self.share_size // self.dataset_size

    def number(self, place: Place) -> int:
        """Return the job-wide index of a batch."""
        return (place.share * self.group_world_size + self.group_rank) * self.batches_per_step + place.part

    def samples(
        self, place: Place, of_epoch: Callable[[int, int, int], list[int]] | None = None
    ) -> list[int]:
        """Return the dataset indices of the batch at ``place``.

        If given, ``of_epoch(epoch, first, end)`` returns the slice ``[first:end]`` of an epoch's sample
        order, and replaces the built-in order.
        """
        start, found = self.number(place) * self.batch_size, list[int]()
        while len(found) < self.batch_size:
            epoch, first = divmod(start + len(found), self.dataset_size)
            missing = self.batch_size - len(found)
            found += (of_epoch or self._of_epoch)(epoch, first, first + missing)
        return found

    def after(self, place: Place, participants: int) -> Place:
        """Return this process's next batch, assuming that the participants do not change."""
        if place.part + 1 < self.batches_per_step:
            return Place(place.share, place.part + 1)
        return Place(place.share + participants)

    def _of_epoch(self, epoch: int, first: int, end: int) -> list[int]:
        if not self.shuffle:
            return [*range(first, min(end, self.dataset_size))]
        found: list[int] = shuffled(self.dataset_size, self.seed, epoch)[first:end].tolist()
        return found


@lru_cache(maxsize=ORDERS_KEPT)
def shuffled(size: int, seed: int, epoch: int) -> Any:
    """Return the permutation of ``range(size)`` for an epoch."""
    # Use RandomState, because replicas may run different NumPy versions. The output of the newer generators
    # may change between versions.
    return np.random.RandomState([seed, epoch]).permutation(size)


class ReadAhead:
    """A batch sampler that makes a ``DataLoader`` prefetch, on the assumption that the quorum stays the same.

    The ``DataLoader`` returns batches in the order requested. If a batch is not the one that the caller needs
    now, the caller stores it for later or drops it.

    Args:
        samples: returns the dataset indices of the batch at a position.
        after: returns the next batch's position, given the current position and the number of replicas.
    """

    def __init__(self, samples: Callable[[Place], list[int]], after: Callable[[Place, int], Place]) -> None:
        self._samples = samples
        self._after = after
        self._in_flight: deque[Place] = deque()
        self._next = Place(0)
        self._participants = 1

    def __iter__(self) -> Iterator[list[int]]:
        while True:
            place = self._next
            self._in_flight.append(place)
            self._next = self._after(place, self._participants)
            yield self._samples(place)

    def seek(self, wanted: Place, participants: int, kept: dict[Place, Any]) -> None:
        """Continue prefetching at ``wanted``. Skip batches that are in flight or stored in ``kept``."""
        self._participants = participants
        while wanted in self._in_flight or wanted in kept:
            wanted = self._after(wanted, participants)
        self._next = wanted

    def forget(self) -> None:
        """Forget the batches in flight, which will not arrive."""
        self._in_flight.clear()

    def arrived(self) -> Place:
        """Return the position of the batch that the ``DataLoader`` has just returned."""
        return self._in_flight.popleft()
