"""What decides a loader's next samples: the global RNG state, and the attributes of its dataset and sampler.

At the start of an epoch, it is unknown which attributes will change, so ``read_all`` copies all of them. If
only ``dataset.calls`` has changed by the next snapshot, ``stored`` keeps only that attribute of the copy. A
restarted script has the other values anyway.

``LoaderTracker`` makes these calls. A *bookmark* is an ``IterableDataset``'s own state after some batch, and
includes such a copy.
"""

from __future__ import annotations

from procguard.adapters.torch.state import rng
from procguard.adapters.torch.state.attributes import Attributes, Selector
from procguard.adapters.torch.state.data.records import (
    Bookmark,
    RandomState,
)


class LoaderStates:
    """Copies and restores the ``RandomState`` of one loader in the main process."""

    def __init__(self, attributes: Attributes) -> None:
        self._attributes = attributes
        self._rng = rng.FrequentReader()

    def read_all(self) -> RandomState:
        self._attributes.find_changes()
        return self.read(lambda *_: True, declared=True)

    def read(self, selector: Selector, *, declared: bool) -> RandomState:
        """Copy the RNG state and the selected attributes. ``declared`` adds each ``state_dict()``."""
        return RandomState(
            rng=self._rng.read(), attributes=self._attributes.capture(selector, declared=declared)
        )

    def read_cheap(self, selector: Selector, *, declared: bool) -> RandomState:
        """Like ``read``, for a selector that suits ``Attributes.capture_cheap``."""
        return RandomState(
            rng=self._rng.read(), attributes=self._attributes.capture_cheap(selector, declared=declared)
        )

    def stored(self, state: RandomState) -> RandomState:
        """Keep the earlier values of all attributes that have changed by now, since a resume loads those."""
        return RandomState(
            rng=rng.compact(state["rng"]), attributes=self._attributes.changed_part(state["attributes"])
        )

    def stored_bookmark(self, bookmark: Bookmark | None) -> Bookmark | None:
        return None if bookmark is None else {**bookmark, "random": self.stored(bookmark["random"])}

    def restore(self, state: RandomState, *, iterated: bool) -> None:
        """Return to ``state``. Streams and samplers get a ``load_state_dict`` call only with ``iterated``.

        A resume advances them by repeating the epoch, so a position that is loaded before that counts twice.
        """
        self._attributes.apply(state["attributes"], iterated=iterated)
        self._rng.restore(state["rng"])
