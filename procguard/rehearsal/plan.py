"""Chooses the updates at which a rehearsal injects its faults.

An *update* is one optimizer step of the run without faults. The plan has a kill early in the job, two kills
around the end of an epoch if there is one, and a late preemption. Where possible, those three places are in
different epochs, so that the rehearsal resumes in each of them.

A ``Fault`` takes its kind, the update after which it happens, the update after which the last snapshot is
taken, and its epoch.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from itertools import pairwise
from math import gcd

from procguard.rehearsal.records import Fault, FaultKind, Update

UPDATES_MIN = 10
USUAL_PERIODS = 2 * 3 * 5
"""A counter that starts over goes unnoticed if the job resumes at a multiple of its period."""


def epochs_of(updates: Sequence[Update]) -> list[range]:
    """Return the numbers of each epoch's updates."""
    starts = [update.number for update in updates[1:] if update.begins_epoch]
    return [range(start, stop) for start, stop in pairwise([1, *starts, len(updates) + 1])]


def plan_faults(updates: Sequence[Update]) -> list[Fault]:
    """Spread the faults over a job of at least ``UPDATES_MIN`` updates, and leave time for late effects."""
    total = len(updates)
    epochs = epochs_of(updates)
    first_updates = [epoch.start for epoch in epochs]
    last_updates = {epoch[-1] for epoch in epochs}

    def epoch_of(update: int) -> int:
        return bisect_right(first_updates, update) if len(epochs) > 1 else 0

    def inside_an_epoch(allowed: range, share: float, other_than: int) -> int:
        """Choose an update near ``share`` of the job, if possible outside of the epoch ``other_than``."""

        def drawbacks(update: int) -> tuple[bool, bool, bool, float]:
            is_at_end = not last_updates.isdisjoint((update, update + 1))  # a stop can take a step
            is_periodic = gcd(update, USUAL_PERIODS) > 1
            return is_at_end, epoch_of(update) == other_than, is_periodic, abs(update - share * total)

        return min(allowed, key=drawbacks)

    # These bounds leave room for the first kill before the epoch's end, and for the preemption after it.
    ends = [epoch[-1] for epoch in epochs if 4 <= epoch[-1] <= total - 3]
    middle = min(ends, key=lambda end: abs(end - 0.6 * total), default=total // 2)
    # A job's first resume goes back one more step, to compare a whole one.
    resumed = inside_an_epoch(range(1, middle - 2), 0.3, epoch_of(middle))
    faults = [Fault(FaultKind.KILL, resumed + 2, resumed + 1, epoch_of(resumed))]
    if ends:
        # Both kills follow the same update. The first resume repeats the epoch's end, and the second begins
        # with the next epoch.
        faults.append(Fault(FaultKind.EPOCH_END, middle + 1, middle - 1, epoch_of(middle)))
        faults.append(Fault(FaultKind.EPOCH_START, middle + 1, middle, epoch_of(middle + 1)))
    stopped = inside_an_epoch(range(middle + 2, max(middle + 3, total - 2)), 0.75, epoch_of(middle))
    faults.append(Fault(FaultKind.PREEMPTION, stopped, stopped, epoch_of(stopped)))
    return faults
