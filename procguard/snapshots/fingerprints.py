"""The fingerprint of the step after a snapshot, and its comparison with the repeat of that step. No I/O.

A *fingerprint* holds small samples of a step's batches, weights and gradients. After a failure, the job
resumes from the snapshot and repeats that step. If the two fingerprints differ, the snapshot probably lacks
some state. Each rank calls ``compare``, and ``describe`` turns all results into one line for the user.
"""

from __future__ import annotations

import math
from array import array
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from operator import sub

import msgspec

from procguard.system.text import join_names

TOLERANCE = 0.05
"""The relative difference that nondeterministic kernels may cause in one step."""
LOW_PRECISION_TOLERANCE = 0.6
"""In bfloat16, another order of summation can change a deep network's gradients by a third."""
SCALED_SHARE = 0.95
"""Gradients count as scaled if the change of their norm explains this share of their difference."""
RANKS_LISTED = 8

# A *distance* is a relative difference: 0 for equal values, or else a positive number or one of these.
_MISMATCH = math.inf
"""Exceeds every tolerance."""
_SPOILED = math.nan
"""The fault has affected the first attempt, so a difference does not show that state is missing."""

DATA = "data"
RNG = "RNG state"
RATES = "learning rates"
WEIGHTS = "weights"
GRADIENTS = "gradients"
UPDATE = "update"
_DIFFERENCES = {
    DATA: (
        "got other data",
        "Seed whatever splits, shuffles or augments the data, and keep its files unchanged",
    ),
    WEIGHTS: (
        "began with other weights",
        "Initialize or load the weights before ProcGuard resumes, not afterward",
    ),
    RATES: (
        "used another learning rate",
        "Save the scheduler. If the script computes the rate, it must count from the resumed step or batch",
    ),
    RNG: (
        "drew other random numbers",
        "The resume restores the generators, so do not reset them or draw from them between it and the first "
        "step. If the loop accumulates gradients by the batch index, begin that at checkpointer.first_batch",
    ),
    GRADIENTS: (
        "computed other gradients",
        "Save everything that the loss depends on, such as the data position, a counter, a generator, a "
        "loss scaler or a second model",
    ),
    UPDATE: ("made another update", "Save every optimizer and loss scaler"),
}
"""What a rank did and the likely fix. An earlier difference can cause the later ones."""
_FIX_FOR_SEEDED_DATA = (
    "Keep the data's files unchanged, and save whatever else chooses the samples, such as a generator or an "
    "iterator of the script's own"
)


class Update(msgspec.Struct, frozen=True):
    """One call of ``optimizer.step``. The bytes are float32 samples of the same elements."""

    optimizer: int
    """Its index among the job's optimizers, or -1 for another."""
    rng: int
    rates: bytes
    before: bytes
    gradients: bytes
    after: bytes


class Fingerprint(msgspec.Struct):
    """As much of one rank's step as has happened. New fields need defaults."""

    snapshot: str
    """The name of the snapshot that precedes the step."""
    batches: list[int] = []
    """Checksums of samples of the step's first batches."""
    updates: list[Update] = []
    next_rates: bytes | None = None
    """None until the step has ended. A scheduler's state shows only in the rates that it sets afterward."""
    has_raised: bool = False
    """Whether an exception ended the step."""


@dataclass
class Comparison:
    """One rank's result. The lists hold names such as ``DATA``."""

    equal: list[str] = field(default_factory=list)
    different: list[str] = field(default_factory=list)
    uncertain: list[str] = field(default_factory=list)
    """These differ, but the fault may have caused that, or it had no effect on the step."""
    noise: float = 0.0
    """The relative difference of the gradients or the update, if it is within the tolerance."""
    is_whole_step: bool = False
    """Whether the first attempt had completed the step."""
    may_have_other_data: bool = False
    """Whether the data differs, but is excused because the first attempt raised or was spoiled."""


def compare(
    first: Fingerprint, repeat: Fingerprint, tolerance: float, *, is_low_precision: bool = False
) -> Comparison:
    """Classify each recorded aspect of a step as equal, different or uncertain in its repeat."""
    tolerances = {GRADIENTS: tolerance, UPDATE: tolerance}
    if tolerance and is_low_precision and not _are_gradients_scaled(first, repeat):
        tolerances[GRADIENTS] = LOW_PRECISION_TOLERANCE
    result = Comparison(is_whole_step=first.next_rates is not None)
    distances = list(_distances(first, repeat))
    # In a step that the first attempt did not finish, the fault may have changed the numbers.
    for name, distance in distances:
        if not distance:
            result.equal.append(name)
        elif distance <= tolerances.get(name, 0.0):
            result.noise = distance
        elif _is_spoiled(distance) or (name in (WEIGHTS, GRADIENTS, UPDATE) and not result.is_whole_step):
            result.uncertain.append(name)
        else:
            result.different.append(name)
    excused = set()
    if GRADIENTS not in result.different and UPDATE not in result.different:
        excused.add(RNG)  # a logger may draw random numbers
    if any(_is_spoiled(distance) for _, distance in distances):  # a corrupt batch may have spoiled the step
        excused.add(DATA)
    # A corrupt batch may also have caused the exception.
    if first.has_raised and not first.updates:
        excused.add(DATA)
    result.may_have_other_data = DATA in excused and DATA in result.different
    result.uncertain += [name for name in result.different if name in excused]
    result.different = [name for name in result.different if name not in excused]
    return result


def _is_spoiled(distance: float) -> bool:
    return math.isnan(distance)


def _are_gradients_scaled(first: Fingerprint, repeat: Fingerprint) -> bool:
    """Return whether one factor explains nearly all of the difference, which rounding errors do not cause."""
    for old_update, new_update in zip(first.updates, repeat.updates, strict=False):
        old = _gradients(old_update)
        new = _gradients(new_update)
        if old != new and len(old) == len(new):
            return abs(math.hypot(*old) - math.hypot(*new)) > SCALED_SHARE * math.dist(old, new)
    return False


def _distances(first: Fingerprint, repeat: Fingerprint) -> Iterator[tuple[str, float]]:
    """Yield the distance of each thing that both attempts have recorded."""
    for old_batch, new_batch in zip(first.batches, repeat.batches, strict=False):
        yield DATA, _exact_distance(old_batch, new_batch)
    # A fault can make a loss scaler skip an update of the first attempt, but it cannot add one. So only an
    # update that the repeat lacks is evidence against the resume.
    repeat_lacks_update = len(repeat.updates) < len(first.updates)
    has_diverged = False
    for old, new in zip(first.updates, repeat.updates, strict=False):
        only_first_skipped = old.before == old.after and new.before != new.after
        if old.optimizer != new.optimizer or only_first_skipped:
            yield UPDATE, _MISMATCH if repeat_lacks_update else _SPOILED
            return  # the remaining updates do not correspond
        if old.rates:
            yield RATES, _exact_distance(old.rates, new.rates)
        if has_diverged:  # Adam can turn the smallest difference of a gradient into a large one
            continue
        for name, distance in _distances_of_update(old, new):
            yield name, distance
            if distance and name != RNG:
                has_diverged = True
                break
    has_first_ended = first.next_rates is not None  # otherwise, it failed before its remaining updates
    if repeat_lacks_update:
        yield UPDATE, _MISMATCH
    elif len(repeat.updates) > len(first.updates) and has_first_ended:
        yield UPDATE, _SPOILED
    elif first.next_rates:
        yield RATES, _exact_distance(first.next_rates, repeat.next_rates)


def _distances_of_update(old: Update, new: Update) -> Iterator[tuple[str, float]]:
    yield RNG, _exact_distance(old.rng, new.rng)
    if old.before:
        yield (
            WEIGHTS,
            0.0 if old.before == new.before else _distance(_floats(old.before), _floats(new.before)),
        )
    if old.gradients:
        yield (
            GRADIENTS,
            0.0 if old.gradients == new.gradients else _distance(_gradients(old), _gradients(new)),
        )
        yield UPDATE, 0.0 if old.after == new.after else _distance(_change(old), _change(new))


def _exact_distance(old: object, new: object) -> float:
    """Return the distance of two values that can only be equal or different, such as checksums."""
    return 0.0 if old == new else 1.0


def _floats(content: bytes) -> Sequence[float]:
    return array("f", content)


def _gradients(update: Update) -> Sequence[float]:
    return _floats(update.gradients)


def _change(update: Update) -> Sequence[float]:
    return list(map(sub, _floats(update.after), _floats(update.before)))


def _distance(old: Sequence[float], new: Sequence[float]) -> float:
    """Return the relative Euclidean distance between two samples."""
    if not all(map(math.isfinite, old)):
        return _SPOILED
    if len(old) != len(new) or not all(map(math.isfinite, new)):
        return _MISMATCH
    return math.dist(old, new) / (max(math.hypot(*old), math.hypot(*new)) or 1.0)


def describe(step: int, by_rank: Sequence[Comparison], *, is_seeded: bool = False) -> tuple[str, bool]:
    """Return the line for a resume from ``step``, and whether it reports a difference.

    ``is_seeded`` means that the script already seeds PyTorch, so the advice to do so would not help.
    """
    differing = {
        name: [rank for rank, comparison in enumerate(by_rank) if name in comparison.different]
        for name in _DIFFERENCES
    }
    # A corrupt batch can explain the failure of one rank, but not other data on several.
    suspects = [rank for rank, comparison in enumerate(by_rank) if comparison.may_have_other_data]
    if len(suspects) > 1:
        differing[DATA] = sorted({*differing[DATA], *suspects})
    for name, (effect, fix) in _DIFFERENCES.items():
        if ranks := differing[name]:
            noun = "ranks" if len(ranks) > 1 else "rank"
            subject = f"{noun} {join_names(list(map(str, ranks)), RANKS_LISTED)}"
            head = f"Resumed from step {step}, but step {step + 1} differs from the first attempt"
            advice = _FIX_FOR_SEEDED_DATA if name == DATA and is_seeded else fix
            return f"{head}: {subject} {effect}. {advice}.", True
    return f"Resumed from step {step}. {_agreement(step + 1, by_rank)}", False


def _agreement(step: int, by_rank: Sequence[Comparison]) -> str:
    """Describe how much of a step is proven equal, given that no rank has found a difference."""
    # Use the ranks that had finished the step. If there are none, use those that had recorded its start.
    finished = [comparison for comparison in by_rank if comparison.is_whole_step]
    compared = finished or [comparison for comparison in by_rank if comparison.equal]
    noise = max(comparison.noise for comparison in by_rank)
    unproven = {name for comparison in by_rank for name in comparison.uncertain}
    unproven.update((GRADIENTS, UPDATE) if noise else ())
    equal = [name for name in _DIFFERENCES if name not in unproven and all(name in c.equal for c in compared)]
    if not (compared and equal):
        return f"The first attempt left nothing that step {step} could be compared with."
    scope = f" on the {len(compared)} of {len(by_rank)} ranks that have its record"
    scope = "" if len(compared) == len(by_rank) else scope
    listed = " and ".join(filter(None, [", ".join(equal[:-1]), equal[-1]]))
    if not finished:
        return f"The start of step {step} matches the first attempt{scope} in its {listed}."
    if UPDATE in equal and not unproven:
        return f"The repeated step matches the first attempt{scope}."
    text = f"The repeated step matches the first attempt{scope} in its {listed}."
    if noise:
        text += (
            f" Its result differs by {100 * noise:.2g}%, which nondeterministic kernels or unsaved state can "
            "cause."
        )
    return text
