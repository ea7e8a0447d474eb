"""Detects any change to the items of many containers, without a Python call for each.

``module_tree`` and ``settled`` use this to prove that what they cached for an earlier snapshot is still
valid.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import chain
from operator import is_
from typing import Any


class Contents:
    """The keys and values that some containers hold now. It does not see changes inside of those items."""

    def __init__(self, containers: list[Any]) -> None:
        self._containers = containers
        self._lengths = list(map(len, containers))
        self._filled = list(filter(None, containers))
        self._filled += [container.values() for container in self._filled if isinstance(container, dict)]
        self._items = list(chain.from_iterable(self._filled))

    def are_unchanged(self) -> bool:
        """Return whether the containers still hold the same objects.

        Compares by identity, because equality would confuse ``1`` with ``True``, and fail for tensors.
        """
        has_same_lengths = list(map(len, self._containers)) == self._lengths
        return has_same_lengths and are_same(chain.from_iterable(self._filled), self._items)


def are_same(first: Iterable[Any], second: Iterable[Any]) -> bool:
    """Return whether two iterables of the same length yield the same objects."""
    return all(map(is_, first, second))
