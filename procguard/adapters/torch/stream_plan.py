"""Decides which shard of a stream supplies which samples of a step. Does no I/O.

A few shards are read side by side, each in a slot called a *lane*. The samples of a step are numbered. The
first range of numbers comes from the first lane, the next range from the second lane, and so on. A rank gets
the same sample numbers in each step, so it keeps reading the same shards until the job's membership changes.
A plan depends only on the stream position after the last committed step, and on the number of samples in the
step.

A step is filled in rounds. In each round, the ranks read their lanes and report to each other how far they
got. If a shard ran out, the next shard takes over its lane, and another round reads the missing samples.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple


class Cursor(NamedTuple):
    """The first unread sample of a shard."""

    shard: int
    """Index into the epoch's shard order."""
    block: int = 0
    """The index of the block (a run of consecutive samples in the shard) that holds the sample."""
    offset: int = 0
    """Samples already used from that block."""
    state: bytes = b""
    """The dataset's encoded state at the start of that block. Empty for the first block."""


class Position(NamedTuple):
    """The progress of a whole stream. Its size depends on the number of lanes, not on the dataset."""

    epoch: int = 0
    opened: int = 0
    """The number of shards of this epoch that are open or finished."""
    cursors: tuple[Cursor, ...] = ()
    """The open shards. If more shards are open than there are lanes, the extra ones wait for a lane."""


class Report(NamedTuple):
    """The result of reading one lane."""

    samples: int
    cursor: Cursor | None
    """None if the shard is finished."""


class StepPlan:
    """Fills one step of ``size`` samples.

    Attributes:
        position: the position after the rounds so far.
        reads: for each lane, the numbers of the samples that it supplies in this round. Empty once the
            step is full.
    """

    def __init__(self, position: Position, shards: int, lanes: int, size: int) -> None:
        self.position = position
        self.reads: dict[int, list[int]] = {}
        self._shards, self._lanes, self._size = shards, lanes, size
        self._assign(list(range(size)))

    def advance(self, reports: Mapping[int, Report]) -> None:
        """Apply one report for each lane in ``reads``, and plan the next round."""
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
                lanes[lane], opened = Cursor(opened), opened + 1
        cursors = tuple(cursor for cursor in (*lanes, *waiting) if cursor is not None)
        self.position = Position(epoch, opened, cursors) if cursors else Position(epoch + 1)
        self._assign(missing)

    def _assign(self, missing: list[int]) -> None:
        self.reads = {}
        if not missing:
            return
        epoch, opened, cursors = self.position
        new = range(opened, min(self._shards, opened + self._lanes - len(cursors)))
        self.position = Position(epoch, opened + len(new), (*cursors, *map(Cursor, new)))
        lanes = min(self._lanes, len(self.position.cursors))
        for number in missing:
            self.reads.setdefault(number * lanes // self._size, []).append(number)
