"""Finds the state besides numbers and generators that a map-style dataset builds up in a loader's worker.

``workers`` runs this in each ``DataLoader`` worker, and sends the results to the trainer with each batch.
*Declared* state is what an object's ``state_dict()`` returns, and snapshots include it. A changed list is not
saved, and makes the job warn that a resume may be inexact.
"""

from __future__ import annotations

from collections import deque
from typing import Any

from procguard.adapters.torch.state import objects
from procguard.adapters.torch.state.attributes import Attributes

LIST_ITEMS_MAX = 1024


class WorkerChanges:
    """Compares a worker's copy of the dataset with its initial state.

    Most datasets change nothing, so this looks only after 1, 2, 4 and so on batches.

    Attributes:
        has_unsaved_list: whether a list of numbers has changed, such as the recent samples that an
            augmentation mixes in. Restoring it without the cache that it may describe would be unsafe.
    """

    def __init__(self, attributes: Attributes) -> None:
        self._attributes = attributes
        # The selector matches no attribute, which leaves the declared state.
        self._initial = attributes.capture(lambda *_: False, declared=True)
        self._lists = self._undeclared_lists()
        self._batches = 0
        self._has_state = False
        self.has_unsaved_list = False

    def after_batch(self) -> dict[str, Any]:
        """Return the results of ``state_dict()``, if loading changes them."""
        self._batches += 1
        if self._batches.bit_count() == 1:
            self._has_state |= self._attributes.has_other_declared_state(self._initial)
            lists = self._undeclared_lists()
            self.has_unsaved_list |= any(self._lists.get(place, now) != now for place, now in lists.items())
        if not self._has_state:
            return {}
        return self._attributes.capture(lambda *_: False, declared=True)["declared"]

    def _undeclared_lists(self) -> dict[tuple[str, str], list[Any]]:
        """Return copies of the short integer lists that no ``state_dict()`` covers, by owner and key."""
        declaring = tuple(f"{path}." for path in self._initial["declared"])
        return {
            (path, key): list(value)
            for path, node in self._attributes.graph.nodes.items()
            if not f"{path}.".startswith(declaring)
            for key, value in objects.members_of(node.get()).items()
            if _is_short_list_of_integers(value)
        }


def _is_short_list_of_integers(value: Any) -> bool:
    is_short = type(value) in (list, deque) and len(value) <= LIST_ITEMS_MAX
    return is_short and all(type(item) is int for item in value)
