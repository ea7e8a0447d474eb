"""Plans which shards of a streaming dataset supply the samples of each step, identically on all ranks.

Several shards are read concurrently, each in a slot called a *lane*. The step's global batch is split evenly
across the lanes, and each rank has a fixed range of it, so a rank keeps reading the same lanes until replicas
join or leave. The next shard replaces an exhausted one, and the ranks read again until the batch is full.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple


class Cursor(NamedTuple):
    """The first unread sample of a shard."""

    shard: int
    """Index into the epoch's shard order."""
    block: int = 0
    offset: int = 0
    """The sample's index within its block (see ``shards``)."""
    state: bytes = b""
    """The dataset's encoded state at the start of that block. Empty for the first block."""


class Position(NamedTuple):
    """The read position of the whole stream. Its size is independent of the size of the dataset."""

    epoch: int = 0
    opened: int = 0
    """The number of shards opened so far in this epoch, including exhausted ones."""
    cursors: tuple[Cursor, ...] = ()
    """One cursor per open shard. If there are more open shards than lanes, the rest wait for a free lane."""


class Report(NamedTuple):
    """The result of reading one lane."""

    samples: int
    cursor: Cursor | None
    """The lane's new cursor, or None if its shard is exhausted."""


class StepPlan:
    """Plans the reads for one global batch of ``size`` samples.

    ``position`` follows the completed reads. ``reads`` maps each lane to the indices of the global batch that
    it must supply next, and is empty once the batch is full.
    """

    def __init__(self, position: Position, shards: int, lanes: int, size: int) -> None:
        self.position = position
        self.reads: dict[int, list[int]] = {}
        self._shards = shards
        self._lanes = lanes
        self._size = size
        self._assign(list(range(size)))

    def advance(self, reports: Mapping[int, Report]) -> None:
        """Apply the results of ``reads``, one report per lane, and plan reads for any missing samples."""
        epoch, opened, cursors = self.position
        lanes: list[Cursor | None] = list(cursors[: self._lanes])
        waiting = list(cursors[self._lanes :])
        missing: list[int] = []
        for lane, numbers in self.reads.items():
            count, lanes[lane] = reports[lane]
            missing += numbers[count:]
            if lanes[lane] is None and waiting:
                lanes[lane] = waiting.pop(0)
            elif lanes[lane] is None and opened < self._shards:
                lanes[lane] = Cursor(opened)
                opened = opened + 1
        cursors = tuple(cursor for cursor in (*lanes, *waiting) if cursor is not None)
        self.position = Position(epoch, opened, cursors) if cursors else Position(epoch + 1)
        self._assign(missing)

    def _assign(self, missing: list[int]) -> None:
        """Open shards for any free lanes, and divide the ``missing`` indices of the batch among the lanes."""
        self.reads = {}
        if not missing:
            return
        epoch, opened, cursors = self.position
        new = range(opened, min(self._shards, opened + self._lanes - len(cursors)))
        self.position = Position(epoch, opened + len(new), (*cursors, *map(Cursor, new)))
        lanes = min(self._lanes, len(self.position.cursors))
        for number in missing:
            self.reads.setdefault(number * lanes // self._size, []).append(number)
