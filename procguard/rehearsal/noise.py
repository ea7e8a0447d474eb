"""Tells the effects of a resume from the noise of a job in which no two runs agree.

Samples of the gradients and of the model files are compared by their relative distance. The distance between
the two *references*, which had no faults, shows how much of that is noise. Noise has outliers: a rounding
error can flip an activation, and so change a gradient by a few percent. An effect must therefore be larger
than that, or recur in another update, or appear in a file without having appeared in the gradients.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate
from typing import NamedTuple

from procguard.rehearsal.comparison import repeated_updates
from procguard.rehearsal.records import Run, Update

JUMP_MIN = 0.1
"""No flipped activation explains this distance."""
SMALL_MAX = 0.01
"""One rounding to bfloat16 can explain this distance."""
NOISE_MIN = 1e-6
NOISE_FACTOR = 10
FILE_NOISE_FACTOR = 100
"""Among the many tensors of a model, some agree in both references by chance."""
NOISE_UPDATES = 5
"""The noise is measured over at least this many updates, since a single one can agree by chance."""


class Deviation(NamedTuple):
    """The relative distance between two samples, and the one that noise has caused in comparable samples."""

    subject: str
    distance: float
    noise: float

    def exceeds(self, factor: float, least: float = 0.0) -> bool:
        return self.distance > max(least, factor * max(NOISE_MIN, self.noise))


class Distances:
    """How far the run with faults is from the first reference, and from itself in the updates it repeated.

    Attributes:
        repeated: the updates that were repeated with the same weights, and so have only one step's noise.
        tensors: the tensors in the model files that all runs have written after the same update.
    """

    def __init__(self, references: Sequence[Run], run: Run) -> None:
        self._first = references[0]
        self._second = references[-1]
        self._run = run
        self._pairs = _paired(self._first, self._second)
        self._noises = _accumulated_noise(self._pairs)
        self._repeated_pairs = _with_same_weights(
            pair for faults in range(1, run.faults + 1) for pair in repeated_updates(run, faults)
        )
        self.repeated = self._compare_repeated()
        self._updates = list(self._compare_updates())
        self._drift = _overall_distance(_paired(self._first, run))
        self.tensors = list(self._compare_tensors())

    def effect(self) -> Deviation | None:
        """Return a deviation that noise does not explain."""
        effects = [found for found in self.repeated + self._updates if found.exceeds(NOISE_FACTOR, JUMP_MIN)]
        effects += self._recurring()
        effects += [found for found in self.tensors if found.exceeds(FILE_NOISE_FACTOR, SMALL_MAX)]
        return next(iter(effects), None)

    def is_close(self) -> bool:
        """Return whether the noise is small, and the gradients and the models have stayed within it."""
        gradients = Deviation("the gradients", self._drift, _overall_distance(self._pairs))
        is_within_noise = not any(found.exceeds(NOISE_FACTOR) for found in [gradients, *self.tensors])
        return bool(self.tensors) and self._drift <= SMALL_MAX and is_within_noise

    def _noise_up_to(self, update: int) -> float:
        return self._noises[min(update + NOISE_UPDATES, len(self._noises) - 1)]

    def _compare_repeated(self) -> list[Deviation]:
        alike = [(old, new) for old, new in _with_same_weights(self._pairs) if old.batch == new.batch]
        noise = max((_distance(old.gradients, new.gradients) for old, new in alike), default=0.0)
        return [_deviation(old, new, noise) for old, new in self._repeated_pairs]

    def _recurring(self) -> list[Deviation]:
        """Return the small deviations of repeated updates, if more than one update has them."""
        deviations = [
            _deviation(old, new, self._noise_up_to(new.number)) for old, new in self._repeated_pairs
        ]
        found = [deviation for deviation in deviations if deviation.exceeds(NOISE_FACTOR)]
        return found if len({deviation.subject for deviation in found}) > 1 else []

    def _compare_updates(self) -> Iterator[Deviation]:
        """Compare all updates with the reference. Runs drift apart, so earlier distances count as noise."""
        for rank, expected in self._first.by_rank().items():
            length = min(len(expected), len(self._second.by_rank().get(rank, [])))
            drift = 0.0
            for faults in range(self._run.faults + 1):
                for update in self._run.by_rank(faults).get(rank, []):
                    if update.number <= length:
                        noise = max(drift, self._noise_up_to(update.number))
                        deviation = _deviation(expected[update.number - 1], update, noise)
                        drift = max(drift, deviation.distance)
                        yield deviation

    def _compare_tensors(self) -> Iterator[Deviation]:
        runs = self._first, self._second, self._run
        for file in sorted(set.intersection(*(set(run.outputs) for run in runs))):
            if len({run.written_at.get(file) for run in runs}) > 1:
                continue
            first, second, actual = (run.outputs[file].samples for run in runs)
            for name in sorted(first.keys() & second.keys() & actual.keys()):
                noise = max(self._drift, _distance(first[name], second[name]))
                yield Deviation(f"{name} in {file}", _distance(first[name], actual[name]), noise)


def is_beyond_noise(first: float, second: float, actual: float) -> bool:
    """Return whether a number in a model file is far from those of the two references."""
    deviation = Deviation("a number", _distance([first], [actual]), _distance([first], [second]))
    return deviation.exceeds(FILE_NOISE_FACTOR, SMALL_MAX)


def _paired(reference: Run, run: Run) -> list[tuple[Update, Update]]:
    """Return each update of a run, after the same one of the reference."""
    expected = reference.by_rank()
    return [
        (expected[attempt.rank][update.number - 1], update)
        for attempt in run.attempts
        for update in attempt.updates
        if update.number <= len(expected.get(attempt.rank, []))
    ]


def _overall_distance(pairs: Iterable[tuple[Update, Update]]) -> float:
    """Compare all gradients as one sample, because a gradient near zero has a large relative error."""
    first: list[float] = []
    second: list[float] = []
    for old, new in pairs:
        if old.gradients and new.gradients:
            first += old.gradients
            second += new.gradients
    return _distance(first, second)


def _accumulated_noise(pairs: Sequence[tuple[Update, Update]]) -> list[float]:
    """Return the largest distance between the references on any rank, up to each update's number."""
    noises = [0.0] * (max((old.number for old, _ in pairs), default=0) + 1)
    for old, new in pairs:
        noises[old.number] = max(noises[old.number], _distance(old.gradients, new.gradients))
    return list(accumulate(noises, max))


def _with_same_weights(pairs: Iterable[tuple[Update, Update]]) -> list[tuple[Update, Update]]:
    return [(old, new) for old, new in pairs if old.before == new.before and old.gradients and new.gradients]


def _deviation(old: Update, new: Update, noise: float) -> Deviation:
    return Deviation(f"update {new.number}", _distance(old.gradients, new.gradients), noise)


def _distance(first: Sequence[float], second: Sequence[float]) -> float:
    if first == second or not (first and second):
        return 0.0
    if len(first) != len(second):  # as if other parameters are trained
        return 1.0
    return math.dist(first, second) / max(math.hypot(*first), math.hypot(*second))
