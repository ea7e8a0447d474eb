"""Compares what a run had before each fault with what it has after the resume, and names what differs.

Both sides come from one run, so the comparison is exact even if no two runs agree. It covers the *window*
between two optimizer updates, in which a probe reads the state several times: where a step ends or a load is
complete, before the forward pass, and before the update. The last reading of BatchNorm's statistics already
has the noise of the repeated forward pass, so a variable is restored if the two windows share a value.

A preempted process stops in the middle of its window. For the variables that are the same in every run, the
*reference*, which had no faults, supplies the last reading.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from procguard.rehearsal.numbering import first_resumed
from procguard.rehearsal.records import CHECKSUM, Attempt, Kind, Run, Update

UPDATES_PER_STEP_MAX = 4
LOADER_RNG = "PyTorch's RNG state"
"""Each pass of a ``DataLoader`` draws a seed from it, whether or not it needs one."""


class Suspect(NamedTuple):
    """A variable that a resume has not restored."""

    label: str
    expected: str
    actual: str
    has_started_over: bool
    """Whether it has its value of the job's first step again."""
    is_periodic: bool
    """Whether it also starts over in the reference, as a batch index does."""
    is_per_epoch: bool
    """Whether the script sets it back before each epoch, as it does a meter."""
    is_constant: bool
    """Whether it never changes in the reference, as the number of the first epoch."""
    is_lasting: bool
    """Whether it still differs from the reference at the end of the attempt."""
    is_noisy: bool
    """Whether it differs between runs without a fault."""
    changes_each_step: bool
    holds_tensors: bool
    """Whether it is a container that had tensors before the fault, as a lazily created average does."""

    @property
    def kind(self) -> Kind:
        return Kind.of(self.expected)

    @property
    def is_bookkeeping(self) -> bool:
        """Whether it behaves like a running loss, a count within an epoch, or the seed of a loader's pass.

        If training depended on such a value, the rehearsal's own steps would be likely to show that.
        """
        if self.kind is Kind.GLOBAL_RNG:
            return self.label == LOADER_RNG and not self.changes_each_step
        if self.kind is Kind.TENSOR:  # a cache that the script fills again
            return not (self.is_noisy or self.is_lasting or self.changes_each_step)
        if self.kind is not Kind.PLAIN:
            return False
        if self.holds_tensors:
            return self.is_periodic
        if self.is_noisy:
            return self.changes_each_step or self.is_per_epoch
        return self.is_periodic or self.is_per_epoch or not self.is_lasting

    @property
    def is_count_or_table(self) -> bool:
        """Whether it is the same in every run, as a count of tokens or a sampler's timesteps are."""
        is_table = self.kind is Kind.TENSOR and not self.changes_each_step
        return (self.kind is Kind.PLAIN or is_table) and not (self.is_noisy or self.holds_tensors)

    @property
    def is_setting(self) -> bool:
        """Whether training never changes it, as an unused generator or a number that only a resume sets."""
        return self.is_constant and self.kind in (Kind.PLAIN, Kind.GENERATOR, Kind.GLOBAL_RNG)

    @property
    def doubts(self) -> tuple[bool, ...]:
        """A sort key with the reasons why this variable may be harmless, the strongest first."""
        return (
            not self.kind.is_model_state,
            self.is_constant,
            not self.has_started_over,
            self.is_periodic,
            not self.is_lasting,
        )

    def __str__(self) -> str:
        if self.expected.startswith(CHECKSUM) or self.actual.startswith(CHECKSUM):
            return f"{self.label} has {'started over' if self.has_started_over else 'other contents'}."
        if self.has_started_over:
            return f"{self.label} was {self.expected}, and restarted at {self.actual}."
        return f"{self.label} was {self.expected}, and is {self.actual} after the resume."


@dataclass
class StateComparison:
    """The result of one resume, on all ranks."""

    suspects: list[Suspect] = field(default_factory=list)
    restored: set[Kind] = field(default_factory=set)
    varying: set[str] = field(default_factory=set)
    """Labels of values that differ in every process, as a clock or an unseeded generator does."""
    unread: set[str] = field(default_factory=set)
    """Training state that the probes have not read at the same point on both sides."""


class _Window:
    """The readings of one process after that many updates, up to and including its next update."""

    def __init__(self, attempt: Attempt, updates: int) -> None:
        earlier = _accumulated(attempt.updates[:updates])
        readings = [reading for reading in attempt.readings if reading.updates == updates]
        self.between_steps = [earlier | reading.variables for reading in readings if not reading.is_forward]
        self.at_forwards = [earlier | reading.variables for reading in readings if reading.is_forward]
        self.at_update = _accumulated(attempt.updates[: updates + 1]) if attempt.updates[updates:] else {}

    def values(self, label: str) -> set[str]:
        return _values_in([*self.between_steps, *self.at_forwards, self.at_update], label)


def compare_state(references: Sequence[Run], run: Run, faults: int) -> StateComparison:
    """Compare the state across the resume that follows that many faults."""
    result = StateComparison()
    for rank, attempt in sorted(run.attempts_by_rank(faults).items()):
        step = first_resumed(attempt.updates).number - 1
        if not step:
            continue
        if before := _window_before(run, faults, rank, step):
            _Resume(references, run, attempt, before).compare(result)
        else:
            result.unread.add(f"the state of rank {rank}")
    return result


def _window_before(run: Run, faults: int, rank: int, step: int) -> _Window | None:
    """Return the rank's latest window after ``step``, among the attempts before that many faults."""
    for attempt in reversed(run.attempts):
        if attempt.rank == rank and attempt.faults < faults:
            for updates in range(len(attempt.updates), -1, -1):
                if attempt.step_after(updates) == step:
                    return _Window(attempt, updates)
    return None


def _epoch_starts(run: Run, rank: int) -> list[_Window]:
    """Return the rank's windows in which an epoch begins without a restart."""
    return [
        _Window(attempt, updates)
        for attempt in run.attempts
        if attempt.rank == rank
        for updates, update in enumerate(attempt.updates)
        if updates and update.begins_epoch
    ]


class _Resume:
    """One rank's windows on both sides of a fault, and what the references show about each variable."""

    def __init__(self, references: Sequence[Run], run: Run, attempt: Attempt, before: _Window) -> None:
        rank = attempt.rank
        resumed = first_resumed(attempt.updates)
        self._before = before
        self._after = _Window(attempt, attempt.updates.index(resumed))
        self._start = _Window(next(first for first in run.attempts if first.rank == rank), 0)
        self._epoch_starts = _epoch_starts(run, rank)
        self._before_on_rank_0 = _window_before(run, attempt.faults, 0, resumed.number - 1) or before
        expected = references[0].by_rank().get(rank, [])
        self._length = len(expected)
        self._history = _history_of(expected)
        self._reference = _accumulated(expected[: resumed.number])
        # Until its first fault, the run is another reference.
        self._noisy = _differing(expected, run.by_rank().get(rank, []))
        self._noisy |= _differing(expected, references[-1].by_rank().get(rank, []))
        last = min(attempt.updates[-1].number, len(expected))
        final = _accumulated(update for update in attempt.updates if update.number <= last)
        self._lasting = dict(_accumulated(expected[:last]).items() ^ final.items())

    def compare(self, result: StateComparison) -> None:
        for label, actual in self._after.at_update.items():
            expected = self._expected(label)
            # A variable that the reference lacks is set only by a resume, as the loaded checkpoint is.
            if not (expected and self._history[label]):
                continue
            kind = Kind.of(expected)
            if actual == expected or self._is_restored(label, kind):
                result.restored.add(kind)
            elif self._is_lost(label, kind):
                result.suspects.append(self._suspect(label, expected, actual))
            elif kind.is_model_state:
                result.unread.add(label)
            elif self._precedes_forward(label):  # anything else is a result of the repeated step
                result.varying.add(label)

    def _expected(self, label: str) -> str:
        """Return the value at the update, or else the last one that was read. It may be empty."""
        before = self._before
        if before.at_update:
            return before.at_update.get(label, "")
        if label not in self._noisy:
            return self._reference.get(label, "")
        readings = reversed([*before.between_steps, *before.at_forwards])
        return next(filter(None, (reading.get(label) for reading in readings)), "")

    def _is_exact_at_update(self, label: str, kind: Kind) -> bool:
        """Return whether the value at the update is known, and noise cannot have changed it."""
        if kind is Kind.OPTIMIZER and self._before.at_update:
            return True
        return label not in self._noisy

    def _is_restored(self, label: str, kind: Kind) -> bool:
        """Return whether a variable with another value at the update had the right one earlier."""
        after = self._after
        if self._is_exact_at_update(label, kind):
            # A loaded checkpoint can linger in a variable, where the saved one shared the live tensors.
            may_be_copy = kind in (Kind.PLAIN, Kind.TENSOR) and not self._has_started_over(label)
            if not (may_be_copy or kind is Kind.BUFFERS):
                return False
        known = self._before.values(label)
        if kind is Kind.BUFFERS:  # DDP overwrites them with those of rank 0, so a script saves only those
            known |= self._before_on_rank_0.values(label)
        readings = [*after.at_forwards, after.at_update]
        # A script can still reset a value after the load, so the forward pass is the better place.
        if not (self._before.at_forwards and after.at_forwards):
            readings += after.between_steps
        return not known.isdisjoint(_values_in(readings, label))

    def _is_lost(self, label: str, kind: Kind) -> bool:
        """Return whether the resume, and not noise or a clock, has caused a difference."""
        if kind is Kind.OPTIMIZER or self._is_exact_at_update(label, kind) or self._has_started_over(label):
            return True
        if kind is not Kind.TENSOR and not kind.is_model_state:
            return False
        before = self._before
        after = self._after
        pairs = [(before.at_forwards[:1], after.at_forwards[:1]), (before.between_steps, after.between_steps)]
        return any(_values_in(old, label) and _values_in(new, label) for old, new in pairs)

    def _precedes_forward(self, label: str) -> bool:
        forwards = self._after.at_forwards
        return not forwards or bool(forwards[0].get(label))

    def _has_started_over(self, label: str) -> bool:
        if label in self._noisy:
            return not self._after.values(label).isdisjoint(self._start.values(label))
        return self._history[label][:1] == [self._after.at_update[label]]

    def _is_per_epoch(self, label: str) -> bool:
        initial = _values_in(self._start.at_forwards[:1], label)
        found = [_values_in(window.at_forwards, label) for window in self._epoch_starts]
        return bool(found) and all(initial & values for values in found)

    def _suspect(self, label: str, expected: str, actual: str) -> Suspect:
        initial, *later = self._history[label]
        # By the update, the repeated step may have added to a sum that had started over.
        first_values = _values_in(self._start.at_forwards[:1], label) - self._before.values(label)
        restarted_at = first_values & _values_in(self._after.at_forwards[:1], label)
        return Suspect(
            label,
            expected,
            actual if actual == initial else min(restarted_at, default=actual),
            has_started_over=bool(restarted_at) or self._has_started_over(label),
            is_periodic=initial in later,
            is_per_epoch=self._is_per_epoch(label),
            is_constant=not later,
            is_lasting=label in self._lasting,
            is_noisy=label in self._noisy,
            changes_each_step=len(later) * UPDATES_PER_STEP_MAX >= self._length,
            holds_tensors=any(
                item.startswith(_member_prefixes(label)) and Kind.of(value) in (Kind.TENSOR, Kind.WEIGHTS)
                for item, value in self._reference.items()
            ),
        )


def ranked(suspects: Iterable[Suspect]) -> list[Suspect]:
    """Return each variable once, the likeliest cause first."""
    found: dict[str, Suspect] = {}
    for suspect in sorted(suspects, key=lambda suspect: suspect.doubts):
        found.setdefault(suspect.label, suspect)
    return _without_members(list(found.values()))


def _values_in(readings: Iterable[dict[str, str]], label: str) -> set[str]:
    return {reading[label] for reading in readings if reading.get(label)}


def _accumulated(updates: Iterable[Update]) -> dict[str, str]:
    """Return the variables at the last of a process's first updates, each of which lists only changes."""
    values: dict[str, str] = {}
    for update in updates:
        values |= update.variables
    return {label: value for label, value in values.items() if value}


def _history_of(updates: Sequence[Update]) -> defaultdict[str, list[str]]:
    history = defaultdict[str, list[str]](list)
    for update in updates:
        for label, value in update.variables.items():
            if value and history[label][-1:] != [value]:
                history[label].append(value)
    return history


def _differing(first: Sequence[Update], second: Sequence[Update]) -> set[str]:
    labels: set[str] = set()
    for update, other in zip(first, second, strict=False):
        labels.update(label for label, _ in update.variables.items() ^ other.variables.items())
    return labels


def _without_members(suspects: Sequence[Suspect]) -> list[Suspect]:
    """Drop the layers of a module and the items of a container, if their owner is named before them."""
    kept: list[Suspect] = []
    prefixes: tuple[str, ...] = ()
    for suspect in suspects:
        if not suspect.label.startswith(prefixes):
            kept.append(suspect)
            prefixes += _member_prefixes(suspect.label)
    return kept


def _member_prefixes(label: str) -> tuple[str, str]:
    """Return how the labels of a variable's members begin. A label is "`expression` (file)"."""
    path = label.rpartition("` (")[0]
    return f"{path}.", f"{path}["
