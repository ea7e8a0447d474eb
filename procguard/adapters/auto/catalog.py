"""``Catalog``: finds the place of each training in the job's directory, and records its identity.

A *training* is one call of a trainer, and a script may make several, as in a search. Each has a number and
its own directory. Its *identity* is the settings by which ``matching`` recognizes it after a restart.

Before each training, rank 0 calls ``find`` and then ``record``. Say that a search crashes in its third trial.
After the restart, ``find`` matches the trials to the numbers 1, 2 and 3, and gives the fourth a new number.

A job's only training is usually resumed even if its settings differ, since the script may be edited. That
is wrong for a search that crashed in its first trial and now draws another, but only a second training
reveals a search. So ``find`` remembers the differences in *essential* settings, and warns on its next call.
"""

from __future__ import annotations

import logging
import weakref
from typing import Any, NamedTuple

from procguard.adapters.auto.matching import Differences, choose
from procguard.errors import CheckpointError
from procguard.snapshots.directory import CheckpointDirectory
from procguard.snapshots.finished import has_finished
from procguard.snapshots.storage.locations import Location
from procguard.snapshots.trainings.files import (
    directory_of,
    read_identity,
    training_numbers,
    write_identity,
)
from procguard.snapshots.trainings.identity import Identity
from procguard.system.text import join_names

_log = logging.getLogger(__name__)


class Place(NamedTuple):
    """The number that a training gets, and what is known about the trainings around it."""

    number: int
    earlier_steps: int
    """The total steps of the trainings before it, or 0 if the catalog does not know them."""
    has_successor: bool
    """Whether an earlier process has begun a later training."""
    is_exact: bool = False
    """Whether the stored training has the same identity."""
    warning: str = ""


class Catalog:
    """The stored trainings of one job.

    Only rank 0 calls ``find`` and ``record``, so that the ranks cannot disagree.
    """

    def __init__(self, directory: Location) -> None:
        self.directory = directory
        self._stored: dict[int, Identity | None] = {}
        """The identities by number.

        None for a training that has not recorded one, which is known by its order.
        """
        self._last_model: weakref.ref[Any] | None = None
        self._ignored_differences: list[str] = []
        """The essential settings that differed when the job's only training was resumed."""

    def note_model(self, model: Any) -> bool:
        """Return whether the previous training had the same model object."""
        is_same = self._last_model is not None and self._last_model() is model
        self._last_model = weakref.ref(model)
        return is_same

    def find(self, own: Identity, differences_from: Differences, *, previous: int, may_retry: bool) -> Place:
        """Return the place of the stored training that ``own`` continues, or a new place.

        Args:
            differences_from: returns the settings in which ``own`` differs from a stored identity.
            previous: the number of the training that this process has run last, or 0.
            may_retry: whether that training raised an exception with the same model, so this may repeat it.
        """
        try:
            self._read()
            number = choose(
                own,
                differences_from,
                self._stored,
                previous=previous,
                may_retry=may_retry,
                has_first_finished=not previous and self._has_first_finished(),
            )
            earlier_steps = self._steps_before(number, previous)
        except OSError as error:
            if previous or self._stored:
                raise CheckpointError(f"cannot read the trainings in {self.directory}: {error}") from None
            return Place(1, 0, has_successor=False)  # the resume explains what is wrong with the directory
        warning = self._take_wrong_trial_warning() if number > 1 else ""
        if (expected := self._stored.get(previous + 1)) is not None:
            if number not in self._stored:
                self._log_new(number, previous + 1, differences_from(expected))
            elif number == 1:
                self._ignored_differences = [
                    name for name in differences_from(expected) if name in own.essential
                ]
        stored = self._stored.get(number)
        is_exact = stored is not None and not differences_from(stored)
        return Place(number, earlier_steps, number < max(self._stored), is_exact, warning)

    def record(self, number: int, identity: Identity, *, has_resumed: bool) -> None:
        """Store a training's identity. Call once the job has claimed the training's directory."""
        self._stored[number] = identity
        if not has_resumed:
            self._ignored_differences = []
        directory = directory_of(self.directory, number)
        try:
            write_identity(directory, identity)
        except OSError as error:
            _log.warning("A restart will know the training in %s only by its order: %s", directory, error)

    def is_like_its_predecessor(self, number: int) -> bool:
        """Return whether only the order tells a stored training from the one before it."""
        try:
            earlier = read_identity(directory_of(self.directory, number - 1))
            later = read_identity(directory_of(self.directory, number))
        except OSError:
            return False
        return earlier is None or later is None or earlier.settings == later.settings

    def _read(self) -> None:
        if not self._stored:
            self._stored = {
                number: read_identity(directory_of(self.directory, number))
                for number in training_numbers(self.directory)
            }

    def _has_first_finished(self) -> bool:
        directory = CheckpointDirectory(self.directory)
        return any(has_finished(directory, step) for step in directory.steps()[:1])

    def _steps_before(self, number: int, previous: int) -> int:
        """Return the steps before a training, including those of trainings that this process has skipped.

        The launcher needs a step that rises. The result is 0 if the catalog does not know them.
        """
        if (identity := self._stored.get(number)) is not None:
            return identity.earlier_steps
        if number - 1 == previous:
            return 0  # this process has run the predecessor, so the caller has counted the steps
        if (skipped := self._stored.get(number - 1)) is None:
            return 0
        steps = CheckpointDirectory(directory_of(self.directory, number - 1)).steps()
        return skipped.earlier_steps + max(steps, default=0)

    def _log_new(self, number: int, expected: int, names: list[str]) -> None:
        _log.warning(
            "This training starts from its own model, in %s. It does not resume %s, which differs in %s",
            directory_of(self.directory, number),
            directory_of(self.directory, expected),
            join_names(names),
        )

    def _take_wrong_trial_warning(self) -> str:
        names = self._ignored_differences
        self._ignored_differences = []
        if not names:
            return ""
        return (
            f"The first training was resumed although {join_names(names)} had changed, because the job "
            "had no other training yet. If it was a new trial of a search, discard its result."
        )
