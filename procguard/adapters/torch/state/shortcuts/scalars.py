"""Reuses the copies of the scalars in a dataset's objects for as long as no attribute is assigned.

A loader copies its *cheap* members, the scalars and the RNGs, for every batch. A dataset of many parts has
thousands of objects, most of which hold only constants. As in ``settled``, a block of objects records the
items of its containers, and compares them by identity.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch import nn

from procguard.adapters.torch import internals
from procguard.adapters.torch.state import objects, rng
from procguard.adapters.torch.state.graph import Node
from procguard.adapters.torch.state.shortcuts.contents import Contents, are_same
from procguard.adapters.torch.state.values import SCALARS

BLOCK_OBJECTS = 32
SHORT_ITEMS = 8
"""A longer container is not searched for RNGs."""
_SEARCHED = (list, tuple, dict)


def holds_generator(value: Any) -> bool:
    """Return whether ``value`` is an RNG, or a short container with one."""
    is_short = type(value) in _SEARCHED and 0 < len(value) <= SHORT_ITEMS
    items = (value.values() if type(value) is dict else value) if is_short else (value,)
    return any(map(rng.is_generator, items))


class KnownScalars:
    """Covers the objects among ``nodes`` that have no RNG and no changed member.

    Args:
        changed: each object's live set of changed members, by path.
    """

    def __init__(self, nodes: list[Node], changed: Mapping[str, set[str]]) -> None:
        starts = range(0, len(nodes), BLOCK_OBJECTS)
        self._blocks = [_Block(nodes[start : start + BLOCK_OBJECTS], changed) for start in starts]
        self._joined: tuple[dict[str, dict[str, Any]], set[str]] = ({}, set())

    def read(self) -> tuple[dict[str, dict[str, Any]], set[str]]:
        """Return the scalars of the covered objects by path, and the paths of all covered objects.

        Several results can share their containers, which must not be changed.
        """
        outdated = [block for block in self._blocks if not block.is_current()]
        if not outdated:
            return self._joined
        for block in outdated:
            block.record()
        scalars: dict[str, dict[str, Any]] = {}
        covered = set[str]()
        for block in self._blocks:
            scalars |= block.scalars
            covered |= block.covered
        self._joined = scalars, covered
        return self._joined

    def release_replaced(self) -> None:
        """Stop keeping alive what the script has replaced, for a loader that is no longer read."""
        for block in self._blocks:
            if not block.is_current():
                block.clear()
                self._joined = {}, set()


class _Block:
    def __init__(self, nodes: list[Node], changed: Mapping[str, set[str]]) -> None:
        self._nodes = nodes
        self._changed = changed
        self.clear()

    def clear(self) -> None:
        self.scalars: dict[str, dict[str, Any]] = {}
        self.covered = set[str]()
        self._contents: Contents | None = None
        self._owners: list[Any] = []
        self._attributes: list[dict[str, Any]] = []
        self._long: list[Any] = []

    def is_current(self) -> bool:
        return (
            self._contents is not None
            and self._contents.are_unchanged()
            and are_same(map(vars, self._owners), self._attributes)
            and min(map(len, self._long), default=SHORT_ITEMS + 1) > SHORT_ITEMS
        )

    def record(self) -> None:
        self.clear()
        containers: list[Any] = []
        for node in self._nodes:
            owner = node.get()
            members = objects.members_of(owner) if _can_cover(owner) else None
            if members is None or self._changed[node.path] or any(map(holds_generator, members.values())):
                continue
            self.covered.add(node.path)
            self._owners.append(owner)
            containers += vars(owner), self._changed[node.path]
            if isinstance(owner, nn.Module):
                # A missing submodule or buffer is None, and so is a scalar.
                unsaved = internals.non_persistent_names_of(owner)
                containers += internals.children_of(owner), internals.buffers_of(owner), unsaved
            for member in members.values():
                if type(member) in (list, dict):
                    (containers if len(member) <= SHORT_ITEMS else self._long).append(member)
            if scalars := {key: member for key, member in members.items() if type(member) in SCALARS}:
                self.scalars[node.path] = scalars
        self._attributes = list(map(vars, self._owners))
        self._contents = Contents(containers)


def _can_cover(owner: Any) -> bool:
    is_scripted = isinstance(owner, nn.Module) and not isinstance(internals.children_of(owner), dict)
    return objects.has_only_dict(owner) and not is_scripted
