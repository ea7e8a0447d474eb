"""Finds the modules whose attributes are the same objects as at their last full comparison.

The objects of a dataset count as modules here, if there are many.

Such a module is *settled*, and ``Attributes`` skips it in its search for changes. Modules are checked in
blocks. A block records the items of all containers in its modules, and compares them by identity. Recording
takes time too, so a block that keeps changing pauses ever longer before it records again.
"""

from __future__ import annotations

import enum
from collections import OrderedDict
from typing import Any

import torch
from torch import nn

from procguard.adapters.torch import internals
from procguard.adapters.torch.state import objects
from procguard.adapters.torch.state.graph import NESTING_MAX, Node, ObjectGraph
from procguard.adapters.torch.state.shortcuts.contents import Contents, are_same
from procguard.adapters.torch.state.values import SCALARS
from procguard.containment.error_log import skipping_unusual_values

BLOCK_MODULES = 32
"""A change to one module has this many compared in full."""
ITEMS_MAX = 1024
PAUSE_MAX = 256
"""The most comparisons for which a block that keeps changing is not recorded."""
_MUTABLE = (dict, OrderedDict, list, set)
_IMMUTABLE = (tuple, frozenset, torch.Size)


class SettledModules:
    """Filters the objects of ``graph``. A module can settle only if its tensors are saved elsewhere."""

    def __init__(self, graph: ObjectGraph) -> None:
        modules: list[Node] = []
        self._others: list[Node] = []
        has_many_data = sum(node.is_data for node in graph.nodes.values()) > BLOCK_MODULES
        for node in graph.nodes.values():
            owner = node.get()
            is_saved = isinstance(owner, nn.Module) and graph.is_saved_by_caller(owner)
            if is_saved or (node.is_data and has_many_data):
                modules.append(node)
            else:
                self._others.append(node)
        starts = range(0, len(modules), BLOCK_MODULES)
        self._blocks = [_Block(graph, modules[start : start + BLOCK_MODULES]) for start in starts]

    def unsettled(self) -> list[Node]:
        """Return the objects that may have changed since the last call. The caller must compare them now."""
        return [*self._others, *(node for block in self._blocks for node in block.unsettled())]


class _Block:
    def __init__(self, graph: ObjectGraph, nodes: list[Node]) -> None:
        self._graph = graph
        self._nodes = nodes
        self._contents: Contents | None = None
        self._modules: list[Any] = []
        self._attributes: list[dict[str, Any]] = []
        self._uncovered: list[Node] = []
        """The modules whose changes an identity test could miss. They are always compared in full."""
        self._pause = self._next_pause = 0

    def unsettled(self) -> list[Node]:
        if self._contents is not None:
            if self._contents.are_unchanged() and are_same(map(vars, self._modules), self._attributes):
                self._next_pause = 0
                return self._uncovered
            self._contents = None
            self._modules = []
            self._attributes = []
            self._pause = self._next_pause
            self._next_pause = min(PAUSE_MAX, 4 * self._next_pause or 4)
        if self._pause:
            self._pause -= 1
        else:
            self._record()
        return self._nodes

    def _record(self) -> None:
        containers: list[Any] = []
        self._uncovered = []
        for node in self._nodes:
            own = []
            if (module := node.get()) is not None:
                with skipping_unusual_values():
                    own = self._containers_of(module, is_data=node.is_data)
            if own:
                self._modules.append(module)
                containers += own
            else:
                self._uncovered.append(node)
        self._attributes = list(map(vars, self._modules))
        self._contents = Contents(containers)

    def _containers_of(self, module: Any, *, is_data: bool) -> list[Any]:
        """Return the containers whose items decide all of a module's members, if there are such."""
        if isinstance(module, nn.Module):
            children = internals.children_of(module)
            unsaved = internals.non_persistent_names_of(module)
            # A tensor can change in place. ``unsaved`` names the buffers that the state dict omits.
            has_tensors = unsaved or any(isinstance(member, torch.Tensor) for member in vars(module).values())
            if has_tensors or not isinstance(children, dict):
                return []
            found = [vars(module), children, unsaved]
        elif objects.has_only_dict(module):
            found = [vars(module)]
        else:
            return []
        members = objects.members_of(module).values()
        return found if all(self._collect(member, found, 0, is_data) for member in members) else []

    def _collect(self, value: Any, found: list[Any], nesting: int, is_data: bool) -> bool:
        """Add the mutable containers in ``value``. Returns False if it can also change in other ways."""
        kind = type(value)
        if kind in SCALARS or isinstance(value, (enum.Enum, torch.dtype, torch.device)):
            return True
        if self._graph.path_of(value) is not None:
            # A record keeps its values alive, and a script may drop its own objects to free their memory.
            # A loader keeps its dataset alive anyway.
            is_of_library = objects.library_of(kind) is not None and not isinstance(value, nn.Module)
            return is_data or is_of_library or self._graph.is_saved_by_caller(value)
        if kind not in (*_MUTABLE, *_IMMUTABLE) or len(value) > ITEMS_MAX or nesting >= NESTING_MAX:
            return False
        if kind in _MUTABLE:
            found.append(value)
        items = [*value, *value.values()] if isinstance(value, dict) else value
        return all(self._collect(item, found, nesting + 1, is_data) for item in items)
