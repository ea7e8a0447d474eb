"""Which samples are in which batch, whoever trains on it. Pure.

The epochs stand one after the other in one endless row of samples, each epoch in an order of its own. The row
is cut into shares of equal size: what one replica group trains on in one step. A step of n groups takes the
next n shares, and the Manager's count of committed batches says how many were taken before. So no sample is
left out or taken twice, whatever changes between two steps: who is there, who healed, which step counted.

A share may begin in one epoch and end in the next, so every batch is full.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np

ORDERS_KEPT = 2
"""An epoch's, and the next one's, which its last batch may reach into."""


class Place(NamedTuple):
    """A batch of one process."""

    share: int
    """Counted from the beginning of the job."""
    part: int = 0
    """Of the batches that the process takes in one step, when it accumulates gradients."""


class BatchOrder(NamedTuple):
    """The same on all processes, but for ``group_rank``."""

    dataset_size: int
    batch_size: int
    batches_per_step: int = 1
    group_rank: int = 0
    group_world_size: int = 1
    shuffle: bool = True
    seed: int = 0

    @property
    def share_size(self) -> int:
        """Samples of one replica group in one step."""
        return self.batch_size * self.batches_per_step * self.group_world_size

    def epochs_before(self, share: int) -> int:
        """Epochs of which every sample lies before this share."""
        return share * self.share_size // self.dataset_size

    def number(self, place: Place) -> int:
        """Return the job-wide index of a batch."""
        return (place.share * self.group_world_size + self.group_rank) * self.batches_per_step + place.part

    def samples(
        self, place: Place, of_epoch: Callable[[int, int, int], list[int]] | None = None
    ) -> list[int]:
        """Return indices into the dataset. ``of_epoch(epoch, first, end)`` replaces the built-in order."""
        start, found = self.number(place) * self.batch_size, list[int]()
        while len(found) < self.batch_size:
            epoch, first = divmod(start + len(found), self.dataset_size)
            missing = self.batch_size - len(found)
            found += (of_epoch or self._of_epoch)(epoch, first, first + missing)
        return found

    def after(self, place: Place, participants: int) -> Place:
        """The next batch of the same process, if the same replicas go on."""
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
    # Not numpy's newer generators: those may give another order in another version, and replicas may differ.
    return np.random.RandomState([seed, epoch]).permutation(size)


class ReadAhead:
    """The batches that a ``DataLoader`` is told to read: those that come next if nothing changes.

    It gives them in the order in which it was told. What arrives and was not asked for is the caller's to
    keep or to drop.
    """

    def __init__(self, samples: Callable[[Place], list[int]], after: Callable[[Place, int], Place]) -> None:
        self._samples = samples
        self._after = after
        self._under_way: deque[Place] = deque()
        self._next = Place(0)
        self._participants = 1

    def __iter__(self) -> Iterator[list[int]]:
        while True:
            place = self._next
            self._under_way.append(place)
            self._next = self._after(place, self._participants)
            yield self._samples(place)

    def aim(self, wanted: Place, participants: int, kept: dict[Place, Any]) -> None:
        """Read on from this batch, leaving out what is under way or ``kept``."""
        self._participants = participants
        while wanted in self._under_way or wanted in kept:
            wanted = self._after(wanted, participants)
        self._next = wanted

    def forget(self) -> None:
        """What is under way will not come."""
        self._under_way.clear()

    def arrived(self) -> Place:
        """Which batch the ``DataLoader`` has just given."""
        return self._under_way.popleft()
