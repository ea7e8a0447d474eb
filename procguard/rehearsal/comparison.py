"""Compares the run that had faults with the references.

Whatever two references agree in is compared exactly. ``noise`` compares the rest by distance.

A *reference* is a rehearsal's run without faults. Runs are compared at each optimizer update, in *aspects*
such as the weights and the batch.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from procguard.rehearsal.numbering import first_resumed
from procguard.rehearsal.records import Run, Update

WEIGHTS = "weights"
BATCHES = "batches"
RATES = "learning rates"
LENGTH = "number of updates"
INITIAL_WEIGHTS = "initial weights"
_FIELDS = {WEIGHTS: "after", BATCHES: "batch", RATES: "rates"}


class Difference(NamedTuple):
    update: int
    rank: int
    aspects: list[str]
    """Names such as ``BATCHES``."""


def reproducible_aspects(references: Sequence[Run]) -> list[str]:
    """Return what the references have recorded and agree in. A single one agrees with itself."""
    first = references[0].by_rank()
    second = references[-1].by_rank()
    pairs = [pair for rank in first for pair in zip(first[rank], second.get(rank, ()), strict=False)]
    aspects = [
        aspect
        for aspect, field in _FIELDS.items()
        if any(getattr(update, field) for update, _ in pairs)
        and all(getattr(update, field) == getattr(other, field) for update, other in pairs)
    ]
    if lengths_of(references[0]) == lengths_of(references[-1]):
        aspects.append(LENGTH)
    if all(update.before == other.before for update, other in pairs if update.number == 1):
        aspects.append(INITIAL_WEIGHTS)
    return aspects


def lengths_of(run: Run) -> dict[int, int]:
    """Return the number of each rank's last update."""
    return {attempt.rank: attempt.updates[-1].number for attempt in run.attempts}


def first_difference(reference: Run, run: Run, faults: int, aspects: Sequence[str]) -> Difference | None:
    """Return the first update that differs on any rank, in the attempt after that many faults."""
    expected = reference.by_rank()
    by_rank = [
        _first_difference_of(rank, expected.get(rank, []), updates, aspects)
        for rank, updates in run.by_rank(faults).items()
    ]
    # One rank's other batch changes the weights of all ranks, so prefer the rank with more differences.
    return min(
        filter(None, by_rank), key=lambda found: (found.update, -len(found.aspects), found.rank), default=None
    )


def _first_difference_of(
    rank: int, expected: Sequence[Update], updates: Sequence[Update], aspects: Sequence[str]
) -> Difference | None:
    resumed = first_resumed(updates)  # the update with which the restarted process continued the job
    for update in updates:
        if update.number > len(expected):
            return None
        differing = [
            aspect
            for aspect, field in _FIELDS.items()
            if aspect in aspects and getattr(update, field) != getattr(expected[update.number - 1], field)
        ]
        # Behind a prefetcher, the last batch that was loaded may be one that the resume has skipped.
        is_doubtful = differing == [BATCHES] and update is resumed
        # If the weights are reproducible, they alone decide. The other aspects then only explain a
        # difference.
        if WEIGHTS in differing or (differing and WEIGHTS not in aspects and not is_doubtful):
            return Difference(update.number, rank, differing)
    return None


def repeated_updates(run: Run, faults: int) -> Iterator[tuple[Update, Update]]:
    """Yield each update that the resume after that many faults has repeated, after its earlier version."""
    for rank, updates in run.by_rank(faults).items():
        earlier = {
            update.number: update for count in range(faults) for update in run.by_rank(count).get(rank, [])
        }
        yield from ((earlier[update.number], update) for update in updates if update.number in earlier)
