"""Chooses the *origin*: the instant from which a resume repeats the loop's ``iter`` and ``next`` calls.

Those calls are the *requests*, and repeating them is the *replay*. A later origin makes it shorter. Whether
the origin can move to the start of an epoch depends on the iterators that outlive the previous one:

1. ``for batch in loader`` leaves none. The origin moves.
2. A wrapper keeps ``self.it = iter(loader)``, and takes 100 batches per epoch. Such an attribute is a *slot*.
   The loader's tracker knows how far that *pass* (iteration) is, so the origin moves, and carries the pass
   over.
3. The loop reads an endless generator: ``while True: yield from loader``. Its position is *hidden*, and only
   a replay from its start restores it. The origin stays in the first epoch.
4. A wrapper's ``__iter__`` sets ``self.it = self.generate()``. This looks like case 3 until the epoch's
   ``iter`` replaces the old generator. The origin then moves after all.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Any

from procguard.adapters.torch.state.data.layers import Layers
from procguard.adapters.torch.state.data.origin import REREAD_MAX, Context, Origin
from procguard.adapters.torch.state.data.records import (
    Slot,
)
from procguard.adapters.torch.state.data.tracker import LoaderTracker
from procguard.adapters.torch.state.graph import getter_of


class OriginChoice:
    """Keeps the ``current`` origin of a ``DataPosition``, which passes on the training loop's calls."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self.layers = Layers([])
        """The loop's loaders and their wrappers."""
        self.current = Origin(context)
        self.earlier_trackers: list[LoaderTracker] = []
        """The loaders that were read last before the origin, whose state carries into their next pass."""
        self.begun_at_creation: list[LoaderTracker] = []
        """Loaders on which ``zip`` or the like called ``iter`` before the epoch, from ``DataPosition``."""
        self._has_new_layers = True
        self._has_used_iterator = False
        """Whether the current loaders have inherited a hidden iterator from those that they replace."""
        self._candidate: Origin | None = None
        """Becomes the origin if this epoch's ``iter`` replaces all of the ``_inherited`` iterators."""
        self._inherited: list[Callable[[], Any]] = []
        """Weak references to the hidden iterators that existed when this epoch began."""

    def follow(self, loaders: Sequence[Any]) -> None:
        """Find the wrappers and ``DataLoader`` objects inside ``loaders``, if these are new.

        Call before the first ``begin_epoch`` with these loaders.
        """
        if not self.layers.belong_to(loaders):
            before = self.layers.kept_iterators().hidden
            self.layers = Layers(loaders)
            after = self.layers.kept_iterators().hidden
            self._has_new_layers = True
            self._has_used_iterator = not set(map(id, before)).isdisjoint(map(id, after))

    def begin_epoch(self) -> None:
        slots, hidden = self.layers.kept_iterators()
        if not hidden:  # cases 1 and 2
            self._move_to(self._new_origin(slots))
            self.current.carry_over([self.layers.trackers[slot["loader"]] for slot in slots])
        elif self._can_keep_origin():  # case 3
            self.current.journal.begin_epoch()
        else:
            self._move_despite_hidden_iterator()
        # Case 4 shows only after ``iter``, but the state for its origin must be read now. A candidate takes
        # only the passes that this ``iter`` begins, so it would lack the pass in a slot.
        self._candidate = self._new_origin(slots=[]) if hidden and not slots else None
        self._inherited = list(map(getter_of, hidden))
        self._has_new_layers = False
        self.begun_at_creation.clear()

    def _can_keep_origin(self) -> bool:
        journal = self.current.journal
        # If no ``DataLoader`` has served the requests, a replay has to load every batch again.
        is_too_long = not journal.counts and journal.requests > REREAD_MAX
        return not (self._has_new_layers or is_too_long or self.current.is_truncated)

    def _move_despite_hidden_iterator(self) -> None:
        """Move to a *one-shot* origin: its iterator exists already, so a replay cannot start it over.

        That is exact for a new generator in the first epoch. If the loop has read the iterator before, the
        origin is *truncated*, and the job warns that a resume is not exact.
        """
        self._move_to(self._new_origin(slots=[], is_one_shot=True))
        self.current.is_truncated = self._has_used_iterator or not self._has_new_layers
        begun = dict.fromkeys(self.begun_at_creation)
        self.current.carry_over([tracker for tracker in begun if tracker.iterator() is not None])

    def request(self) -> AbstractContextManager[None]:
        return self.current.request() if self._candidate is None else self._first_request(self._candidate)

    @contextmanager
    def _first_request(self, candidate: Origin) -> Iterator[None]:
        """Record an epoch's ``iter``, and move the origin if no inherited iterator has survived it."""
        self._candidate = None
        journal = self.current.journal
        passes = len(journal.counts)
        with self.current.request():
            yield
        kept = set(map(id, self.layers.kept_iterators().hidden))
        if not any(id(get()) in kept for get in self._inherited):
            candidate.journal.take_first_request(journal, passes)
            self._move_to(candidate)
        self._inherited = []

    def _new_origin(self, slots: list[Slot], *, is_one_shot: bool = False) -> Origin:
        origin = Origin.of(self.layers, self._context, is_one_shot=is_one_shot)
        origin.slots = slots
        return origin

    def _move_to(self, origin: Origin) -> None:
        self.earlier_trackers = self.current.journal.trackers or self.earlier_trackers
        if self._has_new_layers:  # a new loader must not get the state of the one that it replaces
            self.earlier_trackers = [
                tracker for tracker in self.earlier_trackers if tracker in self.layers.trackers.values()
            ]
        self.current = origin

    def resume_at(self, origin: Origin) -> None:
        """Continue with the saved job's origin, which a replay has rebuilt."""
        self.current = origin
        self._candidate = None
        self._has_new_layers = False
