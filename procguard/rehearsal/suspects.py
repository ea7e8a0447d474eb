"""Names the script's variables that differ from the reference at a resume, the likeliest cause first.

A rehearsal records the variables at each optimizer update, in a run with faults and in a *reference* without.
A variable that returns to its initial value at a resume is probably missing from the saved state.

An update lists only the variables that have changed, with an empty value for one that is gone.
``run.by_rank(n)`` returns the updates of the attempt after ``n`` faults.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from procguard.rehearsal.numbering import first_resumed
from procguard.rehearsal.records import CHECKSUM, Run, Update


class Suspect(NamedTuple):
    label: str
    expected: str
    actual: str
    has_started_over: bool
    """Whether it has its value of the job's first update again."""
    is_periodic: bool
    """Whether it also starts over in the reference, as a batch index does."""
    is_constant: bool
    """Whether it never changes in the reference, as the number of the first epoch."""
    is_lasting: bool
    """Whether it still differs at the end of the attempt."""

    @property
    def doubts(self) -> tuple[bool, ...]:
        """A sort key with the reasons why this variable may be harmless, the strongest first."""
        return self.is_constant, not self.has_started_over, self.is_periodic, not self.is_lasting

    def __str__(self) -> str:
        if self.expected.startswith(CHECKSUM) or self.actual.startswith(CHECKSUM):
            return f"{self.label} has {'started over' if self.has_started_over else 'other contents'}."
        if self.has_started_over:
            return f"{self.label} was {self.expected}, and restarted at {self.actual}."
        return f"{self.label} was {self.expected}, and is {self.actual} after the resume."


def find_suspects(references: Sequence[Run], run: Run, faults: int) -> list[Suspect]:
    """Return the suspects of all ranks at the first ``faults`` resumes."""
    found: dict[str, Suspect] = {}
    for rank, expected in sorted(references[0].by_rank().items()):
        # A variable that differs even without a fault, such as a time, is no suspect. Until its first fault,
        # the run is another reference.
        noise = _differing(expected, run.by_rank().get(rank, []))
        noise |= _differing(expected, references[-1].by_rank().get(rank, []))
        for count in range(faults, 0, -1):
            for suspect in _at_resume(expected, run.by_rank(count).get(rank, [])):
                known = found.get(suspect.label)
                if suspect.label not in noise and (known is None or suspect.doubts < known.doubts):
                    found[suspect.label] = suspect
    return _without_members(sorted(found.values(), key=lambda suspect: suspect.doubts))


def _at_resume(expected: Sequence[Update], updates: Sequence[Update]) -> Iterator[Suspect]:
    if not updates:
        return
    history = defaultdict[str, list[str]](list)
    for update in expected:
        for label, value in update.variables.items():
            if value and history[label][-1:] != [value]:
                history[label].append(value)
    resumed = first_resumed(updates).number
    wanted = _values_at(expected, resumed)
    last = min(updates[-1].number, len(expected))
    lasting = dict(_values_at(expected, last).items() ^ _values_at(updates, last).items())
    for label, actual in _values_at(updates, resumed).items():
        if wanted.get(label, actual) != actual:
            initial, *later = history[label]
            yield Suspect(
                label,
                wanted[label],
                actual,
                has_started_over=actual == initial,
                is_periodic=initial in later,
                is_constant=not later,
                is_lasting=label in lasting,
            )


def _values_at(updates: Sequence[Update], number: int) -> dict[str, str]:
    values: dict[str, str] = {}
    for update in updates:
        if update.number <= number:
            values |= update.variables
    return {label: value for label, value in values.items() if value}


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
            # A label is an expression in backticks, followed by its file in parentheses.
            path = suspect.label.rpartition("` (")[0]
            prefixes += (f"{path}.", f"{path}[")
    return kept
